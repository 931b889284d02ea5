//! A set of numbers, stored as ranges. The ranges are ascending, and neither empty nor adjacent, so equal
//! sets compare equal.

use std::ops::Range;

/// A set of positions in the list of snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ranges(Vec<(u32, u32)>);

impl From<Range<u32>> for Ranges {
    fn from(range: Range<u32>) -> Ranges {
        let mut ranges = Ranges::default();
        ranges.insert(range);
        ranges
    }
}

impl Ranges {
    pub(super) fn insert(&mut self, mut new: Range<u32>) {
        if new.is_empty() {
            return;
        }
        let first = self.0.partition_point(|(_, end)| *end < new.start);
        let after = self.0.partition_point(|(start, _)| *start <= new.end);
        for (start, end) in self.0.drain(first..after) {
            new = new.start.min(start)..new.end.max(end);
        }
        self.0.insert(first, (new.start, new.end));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Range<u32>> {
        self.0.iter().map(|(start, end)| *start..*end)
    }

    /// Returns how many numbers the set contains.
    pub(super) fn size(&self) -> u32 {
        self.0.iter().map(|(start, end)| end - start).sum()
    }

    pub(super) fn contains(&self, number: u32) -> bool {
        self.iter().any(|range| range.contains(&number))
    }

    pub(super) fn add(&mut self, other: &Ranges) {
        other.iter().for_each(|range| self.insert(range));
    }
}
