//! The log index of the last change of each inode that changed recently.
//!
//! Invariant: [`RecentChanges::is_current`] is true only if the inode was not changed after the given index,
//! as far as changes were recorded. Changes that were dropped to bound the memory count as changes of all
//! inodes.

use std::collections::VecDeque;

use quorumfs_proto::{InodeNumber, Name};

use crate::Map;

/// A bounded record of the log index at which each inode last changed.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "comparable", derive(PartialEq, Eq, Hash))]
pub struct RecentChanges {
    last: Map<InodeNumber, u64>,
    /// In the order in which they were recorded.
    order: VecDeque<(InodeNumber, u64)>,
    /// All inodes may have changed up to this index.
    floor: u64,
    changes_max: usize,
}

impl RecentChanges {
    /// Creates a record of at most `changes_max` changes. All inodes may have changed up to the index
    /// `floor`.
    pub fn new(changes_max: usize, floor: u64) -> RecentChanges {
        RecentChanges {
            last: Map::new(),
            order: VecDeque::new(),
            floor,
            changes_max,
        }
    }

    /// Records that the entry at `index` changed `inode`.
    pub fn record(&mut self, inode: InodeNumber, index: u64) {
        let last = self.last.entry(inode).or_default();
        if *last >= index {
            return;
        }
        *last = index;
        self.order.push_back((inode, index));
        while self.order.len() > self.changes_max
            && let Some((oldest, changed)) = self.order.pop_front()
        {
            self.floor = self.floor.max(changed);
            if self.last.get(&oldest) == Some(&changed) {
                self.last.remove(&oldest);
            }
        }
    }

    /// Whether the state at `index` is known to include the last change of `inode`. False if the record does
    /// not reach back that far.
    pub fn is_current(&self, inode: InodeNumber, index: u64) -> bool {
        self.last_change(inode) <= index
    }

    /// Returns the index after which `inode` has not changed.
    fn last_change(&self, inode: InodeNumber) -> u64 {
        self.floor
            .max(self.last.get(&inode.leased_as()).copied().unwrap_or(0))
    }

    /// Begins a record of the names that change in `directory` from now on.
    pub fn watch_names(&self, directory: InodeNumber) -> ChangedNames {
        ChangedNames {
            complete_after: self.last_change(directory),
            names: Vec::new(),
        }
    }
}

/// The names that recalls have changed in a directory while a listing of it was in flight. The listing is
/// still valid for all other names.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "comparable", derive(PartialEq, Eq, Hash))]
pub struct ChangedNames {
    complete_after: u64,
    names: Vec<(u64, Name)>,
}

impl ChangedNames {
    /// Records that the entry at `index` changed `name`.
    pub fn record(&mut self, index: u64, name: &Name) {
        self.names.push((index, name.clone()));
    }

    /// Returns the number of recorded changes.
    pub fn count(&self) -> usize {
        self.names.len()
    }

    /// Returns the names that have changed after `index`, or `None` if the record does not reach back that
    /// far.
    pub fn after(self, index: u64) -> Option<Vec<Name>> {
        let later = self.names.into_iter().filter(|(at, _)| *at > index);
        (self.complete_after <= index).then(|| later.map(|(_, name)| name).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_is_current_from_the_last_change_on() {
        let one = InodeNumber(1);
        let other = InodeNumber(2);
        let mut changes = RecentChanges::new(10, 4);
        assert!(
            !changes.is_current(one, 3),
            "it may have changed before the record began"
        );
        assert!(changes.is_current(one, 4));
        changes.record(one, 7);
        changes.record(one, 6);
        assert!(!changes.is_current(one, 6));
        assert!(changes.is_current(one, 7));
        assert!(changes.is_current(other, 6));
    }

    #[test]
    fn dropped_changes_count_for_all_inodes() {
        let mut changes = RecentChanges::new(3, 0);
        for index in 1..=9 {
            changes.record(InodeNumber(index % 5), index);
        }
        assert!(changes.last.len() <= 3 && changes.order.len() == 3);
        assert!(!changes.is_current(InodeNumber(100), 5));
        assert!(changes.is_current(InodeNumber(100), 6));
        assert!(!changes.is_current(InodeNumber(4), 8));
    }
}
