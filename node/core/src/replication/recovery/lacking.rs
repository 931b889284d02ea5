//! Lists the chunks that this node lacks, using the recovery ledger instead of a metadata scan.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorumfs_proto::ChunkId;

use super::Recovery;
use crate::replication::placement::Layout;

impl Recovery {
    /// Returns at most `max` chunks that were referenced up to log index `through_index`, that `layout` assigns to this node, and
    /// that it does not have. Unflushed chunks count as present. So do lost chunks, because waiting for them is futile and would
    /// leave all other data under-replicated.
    ///
    /// Returns `None` unless a full pass has run since this node began preparing for `layout`, and all entries applied since then
    /// have been processed.
    pub fn lacking(&self, layout: &Layout, through_index: u64, max: usize) -> Option<BTreeSet<ChunkId>> {
        self.note_members();
        // Pointer equality shows that the placement has not changed since the last full pass.
        let snapshot = self.placement.snapshot();
        let compared_under = self.compared_under.lock().clone()?;
        if !Arc::ptr_eq(&snapshot, &compared_under) || !snapshot.includes(layout) {
            return None;
        }
        if self.consensus.effects_through() < through_index {
            return None;
        }
        let (sent, dropped) = self.consensus.effects_sent_and_dropped();
        if self.effects_handled.load(Ordering::Acquire) < sent || self.walking.load(Ordering::Acquire) {
            return None;
        }
        self.remove_arrived(max);
        let own = self.consensus.id();
        let mut ledger = self.ledger.lock();
        ledger.note_dropped_effects(dropped);
        if ledger.walk_requested().is_some() {
            self.pass_wakeup.notify_one();
            return None;
        }
        let missing = ledger.obtainable_where(|id| layout.is_holder(id, own), max);
        Some(missing)
    }
}
