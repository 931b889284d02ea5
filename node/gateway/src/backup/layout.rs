//! Computes the ranges of a file that a backup stream must carry, omitting holes and data that the receiver
//! already has.
//!
//! Two versions have the same bytes where their extents reference the same part of the same chunk, because a
//! chunk never changes.
//!
//! Invariant: every byte of the file that is in neither list of a [`Layout`] is zero. The lists may overlap.

use std::collections::VecDeque;
use std::ops::Range;

use quorumfs_proto::limits::EXTENTS_REPLY_MAX;
use quorumfs_proto::{Attributes, Extent, Query};

use crate::files::access::Access;

/// Sent ranges begin at multiples of this, which also satisfies tar's blocks of 512 bytes.
const BLOCK_BYTES: u64 = 4096;
/// Maximum number of sent ranges. Beyond it, ranges that are close to each other are joined.
const SENT_RANGES_MAX: usize = 256 << 10;
/// Maximum number of kept ranges. Any further unchanged data is sent again.
const KEPT_RANGES_MAX: usize = 64 << 10;

/// The ranges from which the receiver assembles a file. Both lists are sorted.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Layout {
    /// The ranges that the stream carries.
    pub(super) sent: Vec<Range<u64>>,
    /// The ranges that are the same in the earlier version.
    pub(super) kept: Vec<Range<u64>>,
    /// Sent ranges are merged if the gap between them is at most this large.
    gap_bytes: u64,
}

impl Layout {
    /// Returns the layout of a file that is sent with all of its bytes.
    pub(super) fn whole(size: u64) -> Layout {
        Layout {
            sent: Vec::from_iter((size > 0).then_some(0..size)),
            ..Layout::default()
        }
    }

    /// Returns the layout of `file` for a receiver that has `earlier`.
    pub(super) async fn of(
        access: &Access,
        file: &Attributes,
        earlier: Option<&Attributes>,
    ) -> anyhow::Result<Layout> {
        let mut layout = Layout::default();
        let mut new = Extents::of(file);
        let mut old = earlier.map(Extents::of);
        let mut at = 0;
        while let Some(extent) = new.first_from(access, at).await? {
            let before = match &mut old {
                Some(old) => old.first_from(access, extent.file_offset).await?,
                None => None,
            };
            at = layout.add(extent, before, file.size);
        }
        Ok(layout)
    }

    /// Returns the number of bytes that the stream carries.
    pub(super) fn sent_bytes(&self) -> u64 {
        self.sent.iter().map(|range| range.end - range.start).sum()
    }

    /// Adds `extent` up to the next extent boundary in either version, and returns the offset reached.
    /// `before` is the earlier version's first extent at or after the start of `extent`.
    fn add(&mut self, extent: Extent, before: Option<Extent>, size: u64) -> u64 {
        let (start, end) = (extent.file_offset, extent.file_end());
        let (end, is_same) = match before {
            Some(before) if before.file_offset == start => (
                end.min(before.file_end()),
                (before.chunk, before.chunk_offset) == (extent.chunk, extent.chunk_offset),
            ),
            Some(before) => (end.min(before.file_offset), false),
            None => (end, false),
        };
        if is_same && self.kept.len() < KEPT_RANGES_MAX {
            push(&mut self.kept, start..end, 0);
            return end;
        }
        let blocks = start - start % BLOCK_BYTES..end.next_multiple_of(BLOCK_BYTES).min(size);
        push(&mut self.sent, blocks, self.gap_bytes);
        while self.sent.len() > SENT_RANGES_MAX {
            self.gap_bytes = (2 * self.gap_bytes).max(BLOCK_BYTES);
            for range in std::mem::take(&mut self.sent) {
                push(&mut self.sent, range, self.gap_bytes);
            }
        }
        end
    }
}

/// Appends `range`, or extends the last range if at most `gap_bytes` lie between them.
fn push(ranges: &mut Vec<Range<u64>>, range: Range<u64>, gap_bytes: u64) {
    match ranges.last_mut() {
        Some(last) if range.start <= last.end.saturating_add(gap_bytes) => last.end = range.end,
        _ => ranges.push(range),
    }
}

/// The extents of a file in a snapshot, with one page in memory.
struct Extents<'a> {
    file: &'a Attributes,
    page: VecDeque<Extent>,
    known_to: u64,
}

impl Extents<'_> {
    fn of(file: &Attributes) -> Extents<'_> {
        Extents {
            file,
            page: VecDeque::new(),
            known_to: 0,
        }
    }

    /// Returns the first extent, or part of one, from `offset` on. The offset must not decrease between
    /// calls.
    async fn first_from(&mut self, access: &Access, offset: u64) -> anyhow::Result<Option<Extent>> {
        let size = self.file.size;
        loop {
            while let Some(first) = self.page.front() {
                match first.within(offset..size) {
                    None => self.page.pop_front(),
                    found => return Ok(found),
                };
            }
            let from = self.known_to.max(offset);
            if from >= size {
                return Ok(None);
            }
            let query = Query::extents(self.file.inode, from, size, EXTENTS_REPLY_MAX);
            let page = access.query(query).await?;
            self.page = page.extents.into();
            self.known_to = page.known_to;
        }
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::{ChunkId, SessionId};

    use super::*;

    #[test]
    fn scattered_data_is_covered_by_a_bounded_number_of_ranges() {
        let mut layout = Layout::default();
        let count = SENT_RANGES_MAX as u64 + 10;
        let offset = |number: u64| number * 5 * BLOCK_BYTES + (number / 2) * (1 << 20) + 7;
        for number in 0..count {
            let chunk = ChunkId {
                session: SessionId(1),
                counter: number,
            };
            layout.add(
                Extent {
                    file_offset: offset(number),
                    length: 1,
                    chunk,
                    chunk_offset: 0,
                },
                None,
                1 << 50,
            );
        }
        assert_eq!(layout.sent.len() as u64, count / 2);
        assert!((0..count).all(|number| layout.sent[number as usize / 2].contains(&offset(number))));
    }
}
