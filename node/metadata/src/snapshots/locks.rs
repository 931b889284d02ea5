//! Decides whether a snapshot is locked.
//!
//! The end of a lock is stored in observed time ([`super::retention`]), so a wrong date neither ends nor
//! prolongs it. It is converted to a date whenever it is read.

use quorumfs_proto::Timestamp;
use quorumfs_proto::snapshot::{SnapshotDetails, SnapshotId, SnapshotSettings, SnapshotStatus};

use super::retention::RetentionRecord;
use crate::view::View;

impl View {
    /// Returns the end of a snapshot's lock, if it is locked. Only a record of the observed time ends a lock,
    /// because the time between records follows small jumps of the date. The leader logs a record as soon as
    /// the returned date has come.
    pub fn locked_until(&self, id: SnapshotId) -> Option<Timestamp> {
        let ends_s = self.summary.snapshots.locks.get(&id)?.ends_s;
        let clock = self.summary.snapshots.retention.clock;
        let has_ended = clock
            .recorded
            .is_some_and(|recorded| recorded.observed_s >= ends_s);
        (!has_ended).then(|| Timestamp::from_seconds(ends_s.saturating_add(clock.skew_s(self.last_stamp()))))
    }

    /// Returns the snapshot settings.
    pub fn snapshot_settings(&self) -> SnapshotSettings {
        self.summary.snapshots.settings
    }

    /// Returns the settings and the locks. The leader adds its time, protection and space.
    pub fn snapshot_details(&self) -> SnapshotDetails {
        let status = |id| SnapshotStatus {
            locked_until: self.locked_until(id),
            ..SnapshotStatus::default()
        };
        SnapshotDetails {
            now: self.last_stamp(),
            settings: self.snapshot_settings(),
            states: self
                .summary
                .snapshots
                .by_id
                .keys()
                .map(|id| (*id, status(*id)))
                .collect(),
        }
    }

    /// Returns the observed time and the state of the schedule.
    pub fn retention(&self) -> &RetentionRecord {
        &self.summary.snapshots.retention
    }
}
