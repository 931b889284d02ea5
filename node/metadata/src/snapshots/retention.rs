//! The replicated state of snapshot retention, above all the *observed time*: seconds that the cluster has
//! itself seen pass.
//!
//! Observed time begins at the date of its first record. The leader counts it with a clock that nobody can
//! set, and records it periodically and whenever the date jumps. Snapshots and their locks age by it, so a
//! wrong date neither ends nor prolongs them.
//!
//! This module reads no clock and no table.

use quorumfs_proto::Timestamp;
use quorumfs_proto::snapshot::{Schedule, SnapshotId};
use serde::{Deserialize, Serialize};

/// One moment on both clocks, in seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockReading {
    /// The command time, since 1970.
    pub date_s: i64,
    /// The observed time.
    pub observed_s: i64,
}

impl ClockReading {
    /// Returns how far the date is ahead of the observed time.
    pub fn skew_s(self) -> i64 {
        self.date_s.saturating_sub(self.observed_s)
    }
}

/// Derives the observed time from the command time and the last record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedClock {
    /// The last record. Before the first one, the observed time equals the date.
    pub recorded: Option<ClockReading>,
}

impl ObservedClock {
    /// The interval at which the leader records the time.
    pub const RECORD_INTERVAL_S: i64 = 1800;

    /// Returns the observed time at the command time `now`. A date before the last record, or at least two
    /// recording intervals after it, indicates a jump or an outage, and does not advance the observed time.
    pub fn at(self, now: Timestamp) -> i64 {
        let Some(recorded) = self.recorded else {
            return now.seconds;
        };
        let since_s = now.seconds.saturating_sub(recorded.date_s);
        if (0..2 * Self::RECORD_INTERVAL_S).contains(&since_s) {
            recorded.observed_s.saturating_add(since_s)
        } else {
            recorded.observed_s
        }
    }

    /// Returns how far the command time `now` is ahead of the observed time. This is constant between jumps
    /// of the date.
    pub fn skew_s(self, now: Timestamp) -> i64 {
        now.seconds.saturating_sub(self.at(now))
    }
}

/// The facts about the schedule that one leader leaves for the next.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleState {
    /// The last schedule that was not off. Its snapshots still expire by it.
    pub last_schedule: Option<Schedule>,
    /// Since when the schedule is off, or owes a snapshot that it cannot take.
    pub stalled_since: Option<ClockReading>,
    /// Since when space is short.
    pub short_since: Option<ClockReading>,
}

/// The row `retention` of the table `meta`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionRecord {
    /// The observed time.
    pub clock: ObservedClock,
    /// The state of the schedule.
    pub state: ScheduleState,
    /// The skews at which snapshots were taken, sorted by ID. Each entry applies from its ID up to the next
    /// entry.
    skews: Vec<(SnapshotId, i64)>,
}

impl RetentionRecord {
    /// Returns how far the date was ahead of the observed time when a snapshot was taken.
    pub fn skew_of(&self, id: SnapshotId) -> i64 {
        let begun = self.skews.partition_point(|(from, _)| *from <= id);
        self.skews[..begun].last().map_or(0, |(_, skew_s)| *skew_s)
    }

    /// Records the skew of the `new` snapshot, and forgets the skews that none of the `older` ones has.
    pub fn note_snapshot(&mut self, older: impl Iterator<Item = SnapshotId>, new: SnapshotId, skew_s: i64) {
        let mut skews = Vec::from_iter(older.map(|id| (id, self.skew_of(id))));
        skews.push((new, skew_s));
        skews.dedup_by_key(|(_, skew_s)| *skew_s);
        self.skews = skews;
    }
}
