//! The in-memory copy of the table `omissions`, which `apply` consults for every change while a directory is
//! excluded.

use imbl::OrdMap;
use quorumfs_proto::InodeNumber;
use quorumfs_proto::snapshot::SnapshotId;

use super::tables::Omissions;
use crate::fault::StorageFault;
use crate::store::overlay::Layers;
use crate::tables::{OPEN_END, OmissionKey, OmissionRecord};

/// All exclusions and purges that still matter.
#[derive(Clone)]
pub(crate) struct OmissionIndex {
    pub(super) records: OrdMap<OmissionKey, OmissionRecord>,
    /// Snapshots with a higher number omit nothing. This never drops below an existing snapshot that it has
    /// covered.
    through: SnapshotId,
}

impl OmissionIndex {
    pub(crate) fn load(layers: &Layers) -> Result<OmissionIndex, StorageFault> {
        Ok(OmissionIndex::new(layers.all::<Omissions, _>()?))
    }

    pub(super) fn new(records: OrdMap<OmissionKey, OmissionRecord>) -> OmissionIndex {
        let ends = records.values().map(|record| record.snapshots.end());
        OmissionIndex {
            through: ends.max().unwrap_or_default(),
            records,
        }
    }

    pub(super) fn insert(&mut self, key: OmissionKey, record: OmissionRecord) {
        self.through = self.through.max(record.snapshots.end());
        self.records.insert(key, record);
    }

    /// Returns the number of exclusions and purges.
    pub(crate) fn count(&self) -> usize {
        self.records.len()
    }

    /// Returns the ID above which snapshots omit nothing.
    pub(crate) fn through(&self) -> SnapshotId {
        self.through
    }

    /// Whether any exclusion is in force.
    pub(crate) fn has_exclusions(&self) -> bool {
        self.through == OPEN_END
    }

    /// Returns the directory's own exclusion from a snapshot. [`OPEN_END`] selects the exclusion that is in
    /// force.
    pub(crate) fn exclusion_of(&self, directory: InodeNumber, id: SnapshotId) -> Option<OmissionKey> {
        if id > self.through {
            return None;
        }
        let key = |index| OmissionKey { directory, index };
        self.records
            .range(key(0)..=key(u64::MAX))
            .find(|(_, record)| record.name.is_none() && record.snapshots.contains(id))
            .map(|(key, _)| *key)
    }

    /// Whether an inode's mark applies to a snapshot. The start of the exclusion is irrelevant: an earlier
    /// snapshot that has the inode reads an earlier version of its record.
    pub(crate) fn covers(&self, mark: Option<OmissionKey>, id: SnapshotId) -> bool {
        mark.and_then(|key| self.records.get(&key))
            .is_some_and(|record| id <= record.snapshots.end())
    }
}
