//! The cluster's used and free space, as users and background tasks see it. Every number derives from one
//! [`Forecast`](quorumfs_planner::capacity::Forecast).
//!
//! A capacity is the free space plus the space that the cluster uses, so it excludes unrelated files on the same disks.

use std::sync::atomic::Ordering;

use quorumfs_planner::space::{Claims, SpaceView};
use quorumfs_proto::limits::QUEUE_BYTES_MAX;

use super::SpaceMonitor;

pub use quorumfs_api::status::ClusterSpace;

impl SpaceMonitor {
    /// Returns the space of the cluster.
    pub fn figures(&self) -> ClusterSpace {
        let (forecast, reserved_bytes) = (self.view().present.forecast, self.reserved_bytes());
        let available_bytes = forecast.available_bytes(reserved_bytes);
        let used_bytes = self.judge(SpaceView::stored_bytes) + reserved_bytes.min(forecast.data_bytes);
        ClusterSpace {
            capacity_bytes: used_bytes.saturating_add(available_bytes),
            available_bytes,
            used_bytes,
            fully_replicated_bytes: forecast.replicated_bytes.saturating_sub(reserved_bytes),
            limiting_node: forecast.limiting_slot,
            witness_available_bytes: forecast.witness_bytes,
            needs_witness: forecast.needs_witness,
        }
    }

    /// Returns the cluster's capacity and free space, in bytes.
    pub fn cluster_bytes(&self) -> (u64, u64) {
        let figures = self.figures();
        (figures.capacity_bytes, figures.available_bytes)
    }

    /// Returns what uses or claims the space.
    pub fn claims(&self) -> Claims {
        Claims {
            referenced_bytes: self.recovery.referenced_bytes(),
            reclaimable_bytes: self.reclaimable_bytes.load(Ordering::Relaxed),
            reserved_bytes: self.reserved_bytes(),
            queue_bytes: self.sessions() * QUEUE_BYTES_MAX,
            accepted_bytes: self.accepted_bytes(),
        }
    }

    /// Applies one of the planner's rules to what is known now.
    pub fn judge<T>(&self, rule: impl FnOnce(&SpaceView, &Claims) -> T) -> T {
        rule(&self.view(), &self.claims())
    }

    /// Like [`SpaceMonitor::cluster_bytes`], but counts the space of unprotected snapshots as free if writes can have it.
    pub fn usable_bytes(&self) -> (u64, u64) {
        let (capacity_bytes, free_bytes) = self.cluster_bytes();
        let reclaimable_bytes = self.judge(SpaceView::reclaimable_bytes);
        (
            capacity_bytes,
            capacity_bytes.min(free_bytes.saturating_add(reclaimable_bytes)),
        )
    }

    /// Records how many bytes only unprotected snapshots retain.
    pub fn set_reclaimable(&self, bytes: u64) {
        self.reclaimable_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns a number that grows by the space that is freed, even if writes take that space immediately.
    pub fn supplied_bytes(&self) -> u64 {
        self.view()
            .present
            .forecast
            .data_bytes
            .saturating_add(self.own().accepted_before)
    }
}
