//! Records the observed time and the state of the schedule ([`crate::snapshots::retention`]). Nothing is written below [`level::SPACE`].

use std::sync::Arc;

use quorumfs_proto::snapshot::SnapshotId;

use crate::apply::writer::RowWriter;
use crate::limits::level;
use crate::snapshots::retention::{ClockReading, RetentionRecord, ScheduleState};
use crate::tables::Retention;

impl RowWriter {
    /// Applies [`crate::LogBody::ObserveTime`].
    pub(crate) fn observe_time(&mut self, reading: ClockReading, state: &ScheduleState) {
        self.change_retention(|record| {
            record.clock.recorded = Some(reading);
            record.state = state.clone();
        });
    }

    /// Records the observed time of a snapshot that is about to be created.
    pub(crate) fn note_snapshot_time(&mut self, id: SnapshotId) {
        let skew_s = self.summary.retention.clock.skew_s(self.now);
        if skew_s != self.summary.retention.skew_of(id) {
            let older = self.summary.snapshots.clone();
            self.change_retention(|record| record.note_snapshot(older.keys().copied(), id, skew_s));
        }
    }

    fn change_retention(&mut self, change: impl FnOnce(&mut RetentionRecord)) {
        if self.summary.feature_level >= level::SPACE {
            change(Arc::make_mut(&mut self.summary.retention));
            let record = self.summary.retention.clone();
            self.put::<Retention>(&(), &record);
        }
    }
}
