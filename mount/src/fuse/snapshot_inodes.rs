//! The kernel's numbers for the directories of snapshots.
//!
//! `a/.snapshots/X/b` and `a/b/.snapshots/X` are one directory, and to the kernel a directory has one place: it would move it
//! to where it was seen last, with the programs in it. So each `.snapshots/NAME` is an entrance with a tag of its own, which all
//! directories below it have in place of the number of their snapshot. Files may have many names, and need none.
//!
//! The entrances that were used least are forgotten. Their numbers are stale then, and the kernel looks the path up again.

use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;

use fuser::INodeNo;
use parking_lot::Mutex;
use quick_cache::unsync::Cache;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{FsError, InodeNumber};

use super::inode_map::MOVED_TAGS_FROM;
use super::places::EntryLocation;

const TAGS: Range<u32> = SnapshotId::LIST.0 + 1..MOVED_TAGS_FROM;
/// Most entrances remembered: about 6 MiB.
const ENTRANCES_MAX: usize = 64 << 10;

/// See the module documentation.
pub struct Entrances(Mutex<Table>);

struct Table {
    tops: Cache<SnapshotId, InodeNumber>,
    tags: Cache<InodeNumber, SnapshotId>,
    given: u64,
}

impl Default for Entrances {
    fn default() -> Entrances {
        Entrances(Mutex::new(Table {
            tops: Cache::new(ENTRANCES_MAX),
            tags: Cache::new(ENTRANCES_MAX),
            // So that a file handle from an earlier mount is stale, and does not lead into another snapshot.
            given: RandomState::new().hash_one(()) >> 1,
        }))
    }
}

/// Returns the tag of the entrance below which the kernel's `number` is, if it is below one.
pub fn entrance_of(number: INodeNo) -> Option<SnapshotId> {
    InodeNumber(number.0)
        .snapshot()
        .filter(|tag| TAGS.contains(&tag.0))
}

impl Entrances {
    /// Returns the kernel's number for `directory`, of a snapshot or a list of them, which it has found at `place`.
    pub fn number(&self, directory: InodeNumber, place: &EntryLocation) -> INodeNo {
        let (EntryLocation::In(from, _) | EntryLocation::Itself(from) | EntryLocation::Above(from)) = place;
        let tag = match directory.snapshot() {
            Some(SnapshotId::LIST) => SnapshotId::LIST,
            _ => entrance_of(*from).unwrap_or_else(|| self.0.lock().enter(directory)),
        };
        INodeNo(directory.in_snapshot(tag).0)
    }

    /// Returns the cluster's number of a directory below an entrance; `None` for other numbers.
    pub fn to_cluster(&self, number: INodeNo) -> Option<Result<InodeNumber, FsError>> {
        let snapshot = self.top(entrance_of(number)?).and_then(InodeNumber::snapshot);
        Some(
            snapshot
                .map(|id| InodeNumber(number.0).in_snapshot(id))
                .ok_or(FsError::Stale),
        )
    }

    /// Returns the directory `.snapshots` above `number`, if that is an entrance itself.
    pub fn list_above(&self, number: INodeNo) -> Option<InodeNumber> {
        let top = self.top(entrance_of(number)?)?;
        (top.in_present() == InodeNumber(number.0).in_present()).then(|| top.in_snapshot(SnapshotId::LIST))
    }

    fn top(&self, tag: SnapshotId) -> Option<InodeNumber> {
        self.0.lock().tops.get(&tag).copied()
    }
}

impl Table {
    fn enter(&mut self, top: InodeNumber) -> SnapshotId {
        if let Some(tag) = self
            .tags
            .get(&top)
            .filter(|tag| self.tops.get(*tag) == Some(&top))
        {
            return *tag;
        }
        loop {
            self.given += 1;
            let tag = SnapshotId(TAGS.start + (self.given % TAGS.len() as u64) as u32);
            if self.tops.peek(&tag).is_none() {
                self.tops.insert(tag, top);
                self.tags.insert(top, tag);
                return tag;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_a_number_for_each_entrance_and_leaves_by_that_one() {
        let entrances = Entrances::default();
        let [outer, inner] = [2, 3].map(|number| InodeNumber(number).in_snapshot(SnapshotId(7)));
        let list = |directory: InodeNumber| directory.in_snapshot(SnapshotId::LIST);
        let enter = |top| entrances.number(top, &EntryLocation::In(INodeNo(list(top).0), "X".into()));
        let below = entrances.number(inner, &EntryLocation::In(enter(outer), "inner".into()));
        assert_ne!(below, enter(inner));
        for number in [below, enter(inner)] {
            assert_eq!(entrances.to_cluster(number), Some(Ok(inner)));
        }
        assert_eq!(
            entrances.number(outer, &EntryLocation::Above(below)),
            enter(outer)
        );
        assert_eq!(entrances.list_above(below), None);
        assert_eq!(entrances.list_above(enter(inner)), Some(list(inner)));
        assert_eq!(Entrances::default().to_cluster(below), Some(Err(FsError::Stale)));
    }
}
