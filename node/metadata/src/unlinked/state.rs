//! How far sessions have replied about unlinked inodes, and how far those have been freed.
//!
//! Invariant: the reply marks equal the rows that [`UnlinkedState::load`] reads.

use quorumfs_proto::{InodeNumber, SessionId};

use super::marks::MarkTable;
use crate::fault::StorageFault;
use crate::store::overlay::{KeyRange, Layers};
use crate::tables::Marks;

#[derive(Clone)]
pub(crate) struct UnlinkedState {
    /// For each live session, the log index up to which it has reported the unlinked inodes that it holds.
    pub(super) marks: MarkTable,
    /// Lower bounds on the keys in `unlinked_queue` and `reclaimable`, which let scans skip unflushed
    /// tombstones. They never affect what a scan finds, so they may differ between nodes. A restart resets
    /// them to the lowest key.
    pub(super) queue_from: (u64, InodeNumber),
    pub(super) reclaimable_from: InodeNumber,
}

impl UnlinkedState {
    pub(crate) fn load(
        layers: &Layers,
        living: impl Iterator<Item = SessionId>,
    ) -> Result<UnlinkedState, StorageFault> {
        let mut marks = MarkTable::default();
        for session in living {
            marks.opened(session, layers.get::<Marks>(&session)?);
        }
        Ok(UnlinkedState {
            marks,
            queue_from: (0, InodeNumber(0)),
            reclaimable_from: InodeNumber(0),
        })
    }

    /// Returns the key range of `UnlinkedQueue` that may still contain rows.
    pub(super) fn queued(&self) -> KeyRange {
        KeyRange::ALL.starting_at(&self.queue_from)
    }

    /// Returns the key range of `Reclaimable` that may still contain rows.
    pub(super) fn reclaimable(&self) -> KeyRange {
        KeyRange::ALL.starting_at(&self.reclaimable_from)
    }
}
