//! Finds the extents of a range of a file.

use std::ops::Range;

use quorumfs_proto::InodeNumber;
use quorumfs_proto::chunk::Extent;
use quorumfs_proto::limits::CHUNK_BYTES_MAX;

use crate::fault::Failure;
use crate::store::overlay::KeyRange;
use crate::tables::{Extents, InodeRecord, NO_CHUNK};
use crate::view::View;

/// Maximum number of extents that one call skips because they are truncated or not part of the snapshot being
/// read.
const CUT_OFF_EXTENTS_PASSED_MAX: usize = 100_000;

impl View {
    /// Returns up to `max` data extents of the file that overlap `range`, and the offset up to which the list
    /// is complete.
    pub(crate) fn content_within(
        &self,
        record: &InodeRecord,
        range: Range<u64>,
        max: usize,
    ) -> Result<(Vec<Extent>, u64), Failure> {
        let (mut extents, known_to) = self.extents_within(record, range, max)?;
        extents.retain(|extent| extent.chunk != NO_CHUNK);
        Ok((extents, known_to))
    }

    /// Like [`View::content_within`], but includes extents that only reserve space.
    pub(crate) fn extents_within(
        &self,
        record: &InodeRecord,
        range: Range<u64>,
        max: usize,
    ) -> Result<(Vec<Extent>, u64), Failure> {
        let snapshot = self.summary.snapshot_of(record.attributes.inode)?;
        let mut extents = Vec::new();
        if range.is_empty() || record.attributes.allocated_bytes == 0 {
            return Ok((extents, range.end));
        }
        let inode = record.attributes.inode.in_present();
        let below = |offset| KeyRange::prefix(&inode).before(&(inode, offset));
        let (before, from, to) = match snapshot {
            None => (
                self.layers.last::<Extents>(below(range.start))?,
                range.start,
                range.end,
            ),
            // Snapshots can be scanned only forwards, so start one chunk early. No data extent is longer than
            // that.
            Some(_) => (
                None,
                range.start.saturating_sub(CHUNK_BYTES_MAX.into()),
                range.end.min(record.attributes.size),
            ),
        };
        let before = before.map(|(key, extent)| Ok((key, Some(extent))));
        let within = below(to).starting_at(&(inode, from));
        let mut passed_over = 0;
        for row in before
            .into_iter()
            .chain(self.scan_at::<Extents>(snapshot, within)?)
        {
            let ((_, offset), row) = row?;
            let Some(row) = row else {
                if passed_over == CUT_OFF_EXTENTS_PASSED_MAX {
                    return Ok((extents, offset));
                }
                passed_over += usize::from(offset >= range.start);
                continue;
            };
            let extent = row.at(offset);
            if extent.file_end() <= range.start {
                continue;
            }
            if extents.len() == max || passed_over == CUT_OFF_EXTENTS_PASSED_MAX {
                return Ok((extents, offset));
            }
            match record.is_cut_off(offset, &row) {
                true => passed_over += 1,
                false => extents.push(extent),
            }
        }
        Ok((extents, range.end))
    }

    /// Executes [`quorumfs_proto::Query::Unchanged`].
    pub(crate) fn is_unchanged(
        &self,
        inode: InodeNumber,
        version: u64,
        range: &Range<u64>,
    ) -> Result<bool, Failure> {
        /// A range with more extents than this is treated as changed.
        const EXTENTS_MAX: usize = 1 << 16;
        let record = self.inode(inode)?;
        if record.overwritten <= version {
            return Ok(true);
        }
        // The overwrite may have been elsewhere. Compaction can only make an extent look newer.
        let mut covered = range.start;
        for extent in self.extents_within(&record, range.clone(), EXTENTS_MAX)?.0 {
            let row = self.get::<Extents>(&(inode, extent.file_offset))?;
            if extent.file_offset > covered || row.is_none_or(|row| row.version > version) {
                return Ok(false);
            }
            covered = extent.file_end();
        }
        Ok(covered >= range.end)
    }

    /// Returns the total bytes that fallocate has reserved and that have not been written yet.
    pub fn reserved_bytes(&self) -> u64 {
        self.summary.reserved_bytes
    }

    /// Whether all of `range` in the file is reserved by fallocate and still unwritten. Always false if it
    /// spans more than 64 extents.
    pub fn is_reserved(&self, inode: InodeNumber, range: Range<u64>) -> Result<bool, Failure> {
        /// A range with more extents than this is treated as not reserved.
        const EXTENTS_MAX: usize = 64;
        let (extents, known_to) = self.extents_within(&self.inode(inode)?, range.clone(), EXTENTS_MAX)?;
        let mut at = range.start;
        for extent in extents {
            if extent.chunk != NO_CHUNK || extent.file_offset > at {
                return Ok(false);
            }
            at = extent.file_end();
        }
        Ok(at >= range.end && known_to >= range.end)
    }

    /// Returns a lower bound of the space that fallocate(2) of `range` needs. It is exact if the call
    /// `extends` the file, unless the range has many extents.
    pub fn bytes_to_allocate(
        &self,
        inode: InodeNumber,
        range: Range<u64>,
        extends: bool,
    ) -> Result<u64, Failure> {
        const EXTENTS_MAX: usize = 1024;
        let record = self.inode(inode)?;
        let within = range.start..record.attributes.size.clamp(range.start, range.end);
        let (extents, known_to) = self.extents_within(&record, within.clone(), EXTENTS_MAX)?;
        let overlap = |extent: &Extent| {
            let start = extent.file_offset.max(within.start);
            extent.file_end().min(within.end).saturating_sub(start)
        };
        let seen_bytes: u64 = extents.iter().map(overlap).sum();
        let hole_bytes = known_to.saturating_sub(within.start).saturating_sub(seen_bytes);
        let added_bytes = if extends { range.end - within.end } else { 0 };
        let excess_bytes = (range.end - range.start).saturating_sub(record.attributes.allocated_bytes);
        Ok(excess_bytes.max(hole_bytes + added_bytes))
    }
}
