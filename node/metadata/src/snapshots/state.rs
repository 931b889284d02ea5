//! The snapshots, their locks and their settings in memory.
//!
//! Invariant: the state equals the rows that [`SnapshotCatalog::load`] reads.

use std::sync::Arc;

use imbl::OrdMap;
use quorumfs_proto::snapshot::{Snapshot, SnapshotId, SnapshotSettings};

use super::retention::RetentionRecord;
use super::tables::{SnapshotLocks, Snapshots};
use crate::fault::StorageFault;
use crate::store::overlay::Layers;
use crate::tables::{Retention, SnapshotCounter, SnapshotLock, SnapshotSettingsRow, SnapshotState};

#[derive(Clone)]
pub(crate) struct SnapshotCatalog {
    /// The snapshots, oldest first.
    pub(super) by_id: OrdMap<SnapshotId, Snapshot>,
    pub(super) counter: SnapshotCounter,
    pub(super) locks: OrdMap<SnapshotId, SnapshotLock>,
    pub(super) settings: SnapshotSettings,
    pub(super) retention: Arc<RetentionRecord>,
}

impl SnapshotCatalog {
    pub(crate) fn load(layers: &Layers) -> Result<SnapshotCatalog, StorageFault> {
        Ok(SnapshotCatalog {
            by_id: layers.all::<Snapshots, _>()?,
            counter: layers.get::<SnapshotState>(&())?.unwrap_or_default(),
            locks: layers.all::<SnapshotLocks, _>()?,
            settings: layers
                .get::<SnapshotSettingsRow>(&())?
                .unwrap_or(SnapshotSettings::UPGRADED),
            retention: Arc::new(layers.get::<Retention>(&())?.unwrap_or_default()),
        })
    }

    pub(crate) fn get(&self, id: SnapshotId) -> Option<&Snapshot> {
        self.by_id.get(&id)
    }

    /// Returns the newest snapshot whose ID is at most `id`.
    pub(crate) fn newest_through(&self, id: SnapshotId) -> Option<&Snapshot> {
        self.by_id.get_prev(&id).map(|(_, snapshot)| snapshot)
    }

    /// Returns the IDs of the snapshots, oldest first.
    pub(crate) fn ids(&self) -> impl Iterator<Item = SnapshotId> {
        self.by_id.keys().copied()
    }

    pub(crate) fn count(&self) -> usize {
        self.by_id.len()
    }

    /// Returns the ID of the snapshot that was created last, which may have been deleted since.
    pub(crate) fn last_id(&self) -> SnapshotId {
        self.counter.last
    }

    #[cfg(test)]
    pub(crate) fn has_locks(&self) -> bool {
        !self.locks.is_empty()
    }
}
