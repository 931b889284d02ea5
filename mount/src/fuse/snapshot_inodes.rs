//! Assigns kernel inode numbers to the directories in snapshots.
//!
//! `a/.snapshots/X/b` and `a/b/.snapshots/X` are the same directory, but the kernel allows a directory only
//! one location, and would move it, along with the processes in it, to wherever it was last seen. So each
//! `.snapshots/NAME`, called an entrance, gets its own tag, which replaces the snapshot id in the numbers of
//! all directories below it. Files need no tag, because they may have several names.
//!
//! Rarely used entrances are evicted. Their numbers then become stale, and the kernel looks up the path
//! again.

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
/// Maximum number of tracked entrances: about 6 MiB.
const ENTRANCES_MAX: usize = 64 << 10;

/// The mapping between entrances and their tags.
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
            // A random start makes file handles from an earlier mount stale, instead of leading into a
            // different snapshot.
            given: RandomState::new().hash_one(()) >> 1,
        }))
    }
}

/// Returns the entrance tag in `number`, if it has one.
pub fn entrance_of(number: INodeNo) -> Option<SnapshotId> {
    InodeNumber(number.0)
        .snapshot()
        .filter(|tag| TAGS.contains(&tag.0))
}

impl Entrances {
    /// Returns the kernel's number for `directory`, found at `place`. `directory` either lies in a snapshot
    /// or is a `.snapshots` directory.
    pub fn number(&self, directory: InodeNumber, place: &EntryLocation) -> INodeNo {
        let (EntryLocation::In(from, _) | EntryLocation::Itself(from) | EntryLocation::Above(from)) = place;
        let tag = match directory.snapshot() {
            Some(SnapshotId::LIST) => SnapshotId::LIST,
            _ => entrance_of(*from).unwrap_or_else(|| self.0.lock().enter(directory)),
        };
        INodeNo(directory.in_snapshot(tag).0)
    }

    /// Returns the cluster's number of an entrance or a directory below it, or `Stale` if the entrance is
    /// unknown or was evicted. Returns `None` if `number` has no entrance tag.
    pub fn to_cluster(&self, number: INodeNo) -> Option<Result<InodeNumber, FsError>> {
        let snapshot = self.top(entrance_of(number)?).and_then(InodeNumber::snapshot);
        Some(
            snapshot
                .map(|id| InodeNumber(number.0).in_snapshot(id))
                .ok_or(FsError::Stale),
        )
    }

    /// Returns the directory `.snapshots` above `number`, if `number` is itself an entrance.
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
    fn each_entrance_has_its_own_number() {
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
