//! Decides whether a snapshot is locked.
//!
//! A lock never expires before the cluster has observed its duration passing, so setting a clock ahead does not end it. Observed time
//! is logged in steps and is slightly behind when a lock is set, so the date must have passed as well.

use quorumfs_proto::Timestamp;
use quorumfs_proto::snapshot::{SnapshotId, SnapshotSettings};

use super::summary::Summary;
use super::tables::SnapshotLock;
use super::view::View;

/// Maximum time for which a lock waits for its date after its duration has passed. Without this limit, a lock that was set while the
/// clock was a century ahead would last for a century.
const DATE_WAIT_MAX_S: u64 = 86_400;

impl Summary {
    pub(super) fn observed_s(&self) -> u64 {
        self.last_stamp.seconds.unsigned_abs()
    }

    fn is_active(&self, lock: &SnapshotLock) -> bool {
        let overdue_s = self.observed_s().checked_sub(lock.observed_s);
        overdue_s.is_none_or(|overdue_s| self.last_stamp < lock.until && overdue_s < DATE_WAIT_MAX_S)
    }

    pub(super) fn active_lock(&self, id: SnapshotId) -> Option<&SnapshotLock> {
        self.snapshot_locks.get(&id).filter(|lock| self.is_active(lock))
    }

    pub(super) fn locked_until(&self, id: SnapshotId) -> Option<Timestamp> {
        self.active_lock(id).map(|lock| lock.until)
    }
}

impl View {
    /// Returns the date of a snapshot's lock, or `None` if it is not locked. After downtime, the date can be in the past.
    pub fn locked_until(&self, id: SnapshotId) -> Option<Timestamp> {
        self.summary.locked_until(id)
    }

    /// Returns the date and the observed time that the log must reach for the next lock to expire.
    pub fn next_lock_end(&self) -> Option<(Timestamp, u64)> {
        let locks = self.summary.snapshot_locks.values();
        let next = locks
            .filter(|lock| self.summary.is_active(lock))
            .min_by_key(|lock| lock.observed_s);
        next.map(|lock| (lock.until, lock.observed_s))
    }

    /// Returns the snapshot settings.
    pub fn snapshot_settings(&self) -> SnapshotSettings {
        self.summary.snapshot_settings
    }
}
