//! Finds the parts of live files that are worth laying out in file order, from a stream of their extents.
//!
//! Files are judged in aligned windows of the size of a chunk. Invariant: extents that were just laid out are
//! not chosen again.

use std::collections::BTreeMap;

use quorumfs_proto::limits::{CHUNK_BYTES_MAX, COMMAND_EXTENTS_MAX};
use quorumfs_proto::{Extent, InodeNumber};

use super::busy::BusyFiles;
use super::census::DEAD_PART;

const WINDOW_BYTES: u64 = CHUNK_BYTES_MAX as u64;
/// The number of fragments that is worth a new chunk and a command.
const FRAGMENTS_MIN: usize = if cfg!(test) { 3 } else { 32 };
/// The same for a file that is being written. Random overwrites of 4 KiB reach it when they have replaced
/// half of the window.
const BUSY_FRAGMENTS_MIN: usize = 192;
/// The lower threshold for a large amount of data that was not written in file order, and so is scattered
/// over the disk.
const SCATTERED_FRAGMENTS_MIN: usize = 8;
const SCATTERED_BYTES_MIN: u64 = WINDOW_BYTES / 4;
/// Copying this many bytes is always a fair price for one fragment less.
const BYTES_PER_FRAGMENT: u64 = 8 << 10;
/// Maximum number of chosen extents, which bounds the memory of a plan.
const CHOSEN_EXTENTS_MAX: usize = if cfg!(test) { 8 } else { 128 << 10 };

#[derive(Default)]
pub(super) struct Windows {
    from: Option<(InodeNumber, u64)>,
    bytes_left: u64,
    chosen_extents: usize,
    current: Option<(InodeNumber, u64)>,
    extents: Vec<Extent>,
    /// The start of the first window that is left to the next survey.
    pub(super) goes_on_at: Option<(InodeNumber, u64)>,
    /// The extents to gather into each new chunk.
    pub(super) chosen: Vec<(InodeNumber, Vec<Extent>)>,
}

impl Windows {
    pub(super) fn new(from: Option<(InodeNumber, u64)>, bytes_max: u64) -> Windows {
        Windows {
            from,
            bytes_left: bytes_max,
            ..Windows::default()
        }
    }

    pub(super) fn add(&mut self, inode: InodeNumber, extent: Extent, busy: &mut BusyFiles) {
        let start = extent.file_offset - extent.file_offset % WINDOW_BYTES;
        for start in [start, start + WINDOW_BYTES] {
            let Some(part) = extent.within(start..start + WINDOW_BYTES) else {
                return;
            };
            if self.current != Some((inode, start)) || self.extents.len() == COMMAND_EXTENTS_MAX {
                self.close(busy);
                self.current = Some((inode, start));
            }
            if self.goes_on_at.is_none() && Some((inode, part.file_offset)) >= self.from {
                self.extents.push(part);
            }
        }
    }

    /// Judges the window whose extents were added last.
    pub(super) fn close(&mut self, busy: &mut BusyFiles) {
        keep_worthwhile(&mut self.extents);
        let (Some((inode, _)), Some(first)) = (self.current, self.extents.first()) else {
            return;
        };
        if self.bytes_left > 0 && self.extents.len() < BUSY_FRAGMENTS_MIN && busy.postpones(inode) {
            return self.extents.clear();
        }
        if self.bytes_left > 0 && self.chosen_extents < CHOSEN_EXTENTS_MAX {
            self.bytes_left = self.bytes_left.saturating_sub(bytes_of(&self.extents));
            self.chosen_extents += self.extents.len();
            self.chosen.push((inode, self.extents.clone()));
        } else if !self.chosen.is_empty() {
            self.goes_on_at = Some((inode, first.file_offset));
        }
        self.extents.clear();
    }
}

/// Reduces the extents of a window to those that are worth gathering, which may be none.
pub(super) fn keep_worthwhile(extents: &mut Vec<Extent>) {
    loop {
        // Nothing improves for extents that are neighbours in their chunk, and cannot be merged because they
        // are apart in the file.
        let is_settled = |one: &Extent, next: &Extent| {
            (one.chunk, one.chunk_offset + one.length) == (next.chunk, next.chunk_offset)
                && one.file_end() < next.file_offset
        };
        let fragments = extents.chunk_by(is_settled).count();
        let bytes = bytes_of(extents);
        let is_scattered = fragments >= SCATTERED_FRAGMENTS_MIN
            && bytes >= SCATTERED_BYTES_MIN
            && !extents.is_sorted_by_key(|extent| extent.chunk);
        if fragments < FRAGMENTS_MIN && !is_scattered {
            return extents.clear();
        }
        if bytes <= fragments as u64 * BYTES_PER_FRAGMENT {
            return;
        }
        // A chunk that has nearly all of the data stays. Otherwise it would be copied again after every few
        // small writes.
        let mut shares = BTreeMap::new();
        for extent in extents.iter() {
            *shares.entry(extent.chunk).or_insert(0) += u64::from(extent.length);
        }
        match shares
            .into_iter()
            .find(|(_, share)| bytes - share < bytes / u64::from(DEAD_PART))
        {
            Some((main, _)) => extents.retain(|extent| extent.chunk != main),
            None => return,
        }
    }
}

fn bytes_of(extents: &[Extent]) -> u64 {
    extents.iter().map(|extent| u64::from(extent.length)).sum()
}
