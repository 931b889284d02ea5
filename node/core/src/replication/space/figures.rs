//! The cluster's used and free space, as users and background tasks see it. Every number derives from one
//! [`Forecast`](quorumfs_planner::capacity::Forecast).
//!
//! A capacity is the free space plus the space that the cluster uses, so it excludes unrelated files on the same disks.

use std::sync::atomic::Ordering;

use serde::Serialize;

use super::SpaceMonitor;

/// The free space that is assumed on a lost disk. Its size is unknown, and too low a guess would delete snapshots.
const LOST_DISK_BYTES: u64 = 1 << 56;

/// The space of the whole cluster, in bytes of file data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[schema(as = StatusClusterSpace)]
pub struct ClusterSpace {
    /// Used plus free space, in bytes.
    pub capacity_bytes: u64,
    /// Bytes available for new file data: `fully_replicated_bytes`, or if that is 0, what fits until writes fail.
    pub available_bytes: u64,
    /// Bytes that files and snapshots use or have reserved.
    pub used_bytes: u64,
    /// Bytes that fit before a full node costs new data a replica, or a witness must store it.
    pub fully_replicated_bytes: u64,
    /// The data node that is full or will fill first.
    pub limiting_node: Option<u16>,
    /// Bytes that the witnesses can still take in place of an absent node; null if no witness is reachable.
    pub witness_available_bytes: Option<u64>,
    /// Whether so many data nodes are unreachable that writes depend on a witness.
    pub needs_witness: bool,
}

impl SpaceMonitor {
    /// Returns the space of the cluster.
    pub fn figures(&self) -> ClusterSpace {
        let (forecast, reserved_bytes) = (self.reports().forecast, self.reserved_bytes());
        let available_bytes = forecast.available_bytes(reserved_bytes);
        let used_bytes = self.stored_bytes(forecast.stored_bytes) + reserved_bytes.min(forecast.data_bytes);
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

    /// Like [`SpaceMonitor::cluster_bytes`], but counts all that fits until too many data members are full. One full node, a small
    /// witness or a lost disk does not make this low.
    pub fn quorum_bytes(&self) -> (u64, u64) {
        let reports = self.reports();
        let mut forecast = reports.forecast;
        if reports.is_bound_by_lost_disk(|| self.recovery.referenced_bytes()) {
            forecast.data_bytes = forecast.data_bytes.saturating_add(LOST_DISK_BYTES);
        }
        (
            self.stored_bytes(forecast.stored_bytes)
                .saturating_add(forecast.data_bytes),
            forecast.data_bytes.saturating_sub(self.reserved_bytes()),
        )
    }

    /// Like [`SpaceMonitor::cluster_bytes`], but counts the space of unprotected snapshots as free if writes can have it.
    pub fn usable_bytes(&self) -> (u64, u64) {
        let (capacity_bytes, free_bytes) = self.cluster_bytes();
        if self.is_bound_elsewhere() {
            return (capacity_bytes, free_bytes);
        }
        let reclaimable_bytes = self.reclaimable_bytes.load(Ordering::Relaxed);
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
        self.reports()
            .forecast
            .data_bytes
            .saturating_add(self.own().accepted_before)
    }

    /// Returns the file data in the cluster. The `reported_bytes` omit what silent and incomplete members should hold, and the
    /// metadata omits chunks that are not committed or not swept yet.
    fn stored_bytes(&self, reported_bytes: u64) -> u64 {
        reported_bytes.max(self.recovery.referenced_bytes())
    }
}
