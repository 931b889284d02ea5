//! How long each session has made no call, and which evicted sessions have not called since.
//!
//! Invariant: time passes only while this node runs and leads a quorum, and each leader starts from zero. No
//! other lock is taken under the lock of the table.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_proto::SessionId;

#[derive(Clone, Copy, Debug, Default)]
struct Record {
    calls: u64,
    /// `None` until time passes after the last call, which may have come at the very end of that step.
    silence: Option<Duration>,
    is_evicted: bool,
}

/// The presence of all open sessions.
#[derive(Debug, Default)]
pub struct Presence(Mutex<BTreeMap<SessionId, Record>>);

impl Presence {
    /// Records a call of `session`.
    pub fn heard(&self, session: SessionId) {
        let mut records = self.0.lock();
        let record = records.entry(session).or_default();
        *record = Record {
            calls: record.calls + 1,
            ..Record::default()
        };
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Adds `step` to the silence of the `living` sessions, and forgets all others.
    pub(super) fn pass_time(&self, step: Duration, living: impl Iterator<Item = SessionId>) {
        let mut records = self.0.lock();
        let later = living.map(|session| {
            let record = records.get(&session).copied().unwrap_or_default();
            let silence = Some(record.silence.map_or(Duration::ZERO, |silence| silence + step));
            (session, Record { silence, ..record })
        });
        *records = later.collect();
    }

    /// Returns the sessions that have been silent for at least `time` and were not evicted meanwhile, with
    /// their silences.
    pub(crate) fn silent_for(&self, time: Duration) -> Vec<(SessionId, Duration)> {
        let records = self.0.lock();
        let silent = records
            .iter()
            .filter(|(_, record)| !record.is_evicted && record.silence >= Some(time));
        silent
            .filter_map(|(session, record)| Some((*session, record.silence?)))
            .collect()
    }

    /// Returns the number of calls of `session` so far.
    pub(crate) fn calls(&self, session: SessionId) -> u64 {
        self.0.lock().get(&session).map_or(0, |record| record.calls)
    }

    /// Records an eviction that was proposed when `session` had made this number of `calls`.
    pub(crate) fn evicted(&self, session: SessionId, calls: u64) {
        if let Some(record) = self.0.lock().get_mut(&session) {
            record.is_evicted = record.calls == calls;
        }
    }

    /// Whether `session` must validate its files before it can change one, and has not begun to.
    pub(crate) fn is_absent(&self, session: SessionId) -> bool {
        self.0
            .lock()
            .get(&session)
            .is_some_and(|record| record.is_evicted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNT: SessionId = SessionId(1);
    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn absence_lasts_from_eviction_to_call() {
        let presence = Presence::default();
        for _ in 0..3 {
            presence.pass_time(SECOND, [MOUNT].into_iter());
        }
        assert_eq!(presence.silent_for(SECOND), [(MOUNT, 2 * SECOND)]);
        assert!(!presence.is_absent(MOUNT));
        presence.evicted(MOUNT, 0);
        assert!(presence.is_absent(MOUNT) && presence.silent_for(SECOND).is_empty());
        presence.heard(MOUNT);
        presence.evicted(MOUNT, 0);
        assert!(!presence.is_absent(MOUNT), "it has called since the proposal");
    }
}
