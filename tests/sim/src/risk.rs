//! Tracks which acknowledged operations of a mount may legitimately be lost or late, judging by the faults
//! that have struck it so far.
//!
//! Deferring must be invisible until a mount crashes or could be evicted. A checker takes a [`Receipt`] when
//! an operation returns, and later asks the receipt which guarantees still apply. A risk is always recorded
//! before its consequences can be observed.
//!
//! After a crash, the operations since the last `fsync` may be lost, but only as a suffix. After a possible
//! eviction they may take effect late or fail with EIO, and a quota may be exceeded, but their data must
//! exist in place or below `/quorumfs-recovered`.
//!
//! A mount counts as possibly evicted once it has spent 9 s either stopped or partitioned from a node that
//! can reach a quorum. That is the eviction time of 15 s, less the time that TCP needs to recover and a
//! margin. Outages less than 4 s apart count as one.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_proto::limits::KEEP_ALIVE_INTERVAL_MS;

use crate::trace::tell_fault;

/// The cluster evicts a mount that makes no progress for this long.
pub const EVICTION_TIME: Duration = Duration::from_secs(15);
/// A mount whose link has healed may stay silent for this long: TCP retransmits at intervals of up to 3.2 s.
pub const RECOVERY_TIME: Duration = Duration::from_secs(4);
/// Covers the time from a mount's last message to the start of an outage, and clocks that run at different
/// rates.
const MARGIN: Duration = Duration::from_secs(2);
const SESSION_TIMEOUT: Duration = Duration::from_secs(60);
/// A mount that is in contact learns of a change to one of its open files within this time.
pub const NOTICE_TIME: Duration = Duration::from_millis(KEEP_ALIVE_INTERVAL_MS).saturating_add(MARGIN);

/// An outage that may have ended a mount's tenure.
#[derive(Clone, Copy, Debug)]
pub struct Absence {
    /// The mount has had the time to learn of all earlier changes.
    pub since: Duration,
    /// The time by which its connections have recovered.
    pub reachable_at: Duration,
    pub ends_session: bool,
    /// Whether an administrator has ended the session.
    pub is_fence: bool,
}

/// Orders events that happen at the same simulated time.
pub fn next_sequence() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Relaxed)
}

#[derive(Debug, Default)]
struct State {
    /// Operations with a lower sequence number were committed, as a successful `fsync` has shown.
    synced_before: u64,
    has_crashed: bool,
    is_away: bool,
    /// The first and the latest time at which the mount was away, in the latest outage.
    outage: Option<(Duration, Duration)>,
    /// The maximum time for which the cluster may not have heard from the mount.
    silence_max: Duration,
    was_away_for_a_day: bool,
    /// The start of any further absence.
    informed_until: Duration,
    absences: Vec<Absence>,
}

/// The faults that have struck one mount process.
#[derive(Debug)]
pub struct Risk {
    defers: bool,
    state: Mutex<State>,
}

impl Risk {
    pub fn new(defers: bool) -> &'static Risk {
        let state = Mutex::default();
        Box::leak(Box::new(Risk { defers, state }))
    }

    /// Records whether the mount is stopped or partitioned at `now`. Outages with too little time between
    /// them to recover count as one.
    pub fn observe(&self, is_away: bool, now: Duration) {
        let was_evictable = self.may_be_evicted();
        let mut state = self.state.lock();
        state.is_away = is_away;
        if !is_away || state.has_crashed {
            return;
        }
        let start = match state.outage {
            Some((start, latest)) if now <= latest + RECOVERY_TIME => start,
            _ => now,
        };
        state.outage = Some((start, now));
        let silence = now - start + RECOVERY_TIME + MARGIN;
        state.silence_max = state.silence_max.max(silence);
        // An outage prolongs an absence from which the mount has not recovered.
        let earlier = state.absences.pop_if(|last| last.reachable_at >= now);
        if earlier.is_some() || silence >= EVICTION_TIME {
            let absence = Absence {
                since: state.informed_until,
                reachable_at: now + RECOVERY_TIME,
                ends_session: silence >= SESSION_TIMEOUT || earlier.is_some_and(|last| last.ends_session),
                is_fence: earlier.is_some_and(|last| last.is_fence),
            };
            state.absences.push(absence);
        }
        drop(state);
        if !was_evictable && self.may_be_evicted() {
            tell_fault("a mount has been away for so long that it may be evicted");
        }
    }

    /// Records that the mount knows all changes up to `time`, because it starts then.
    pub fn note_start(&self, time: Duration) {
        self.state.lock().informed_until = time;
    }

    /// Records that neither the mount nor the cluster has had a fault for the [`NOTICE_TIME`] before `now`.
    pub fn note_contact(&self, now: Duration) {
        self.state.lock().informed_until = now - NOTICE_TIME;
    }

    pub fn absences(&self) -> Vec<Absence> {
        self.state.lock().absences.clone()
    }

    pub fn note_crash(&self) {
        self.state.lock().has_crashed = true;
    }

    /// Records that an administrator is about to end the session, which has the consequences of its expiry.
    pub fn note_end_of_session(&self, now: Duration) {
        let mut state = self.state.lock();
        state.silence_max = state.silence_max.max(SESSION_TIMEOUT);
        let absence = Absence {
            since: state.informed_until,
            reachable_at: now + RECOVERY_TIME,
            ends_session: true,
            is_fence: true,
        };
        state.absences.push(absence);
    }

    pub fn note_day_away(&self) {
        self.state.lock().was_away_for_a_day = true;
    }

    /// Records a successful `fsync` that began at the sequence number `began`.
    pub fn note_sync(&self, began: u64) {
        // After an eviction, `fsync` succeeds even if operations on unrelated files were rejected.
        if !self.may_be_evicted() {
            let mut state = self.state.lock();
            state.synced_before = state.synced_before.max(began);
        }
    }

    pub fn defers(&self) -> bool {
        self.defers
    }

    /// Whether the mount is stopped, partitioned or dead right now.
    pub fn is_away(&self) -> bool {
        let state = self.state.lock();
        state.is_away || state.has_crashed
    }

    pub fn has_crashed(&self) -> bool {
        self.state.lock().has_crashed
    }

    pub fn may_be_evicted(&self) -> bool {
        self.state.lock().silence_max >= EVICTION_TIME
    }

    pub fn may_have_lost_session(&self) -> bool {
        self.state.lock().silence_max >= SESSION_TIMEOUT
    }

    /// Whether the mount's own timeouts may have expired.
    pub fn was_away_for_a_day(&self) -> bool {
        self.state.lock().was_away_for_a_day
    }

    /// Returns the receipt for an operation that has just returned successfully.
    pub fn receipt(&'static self) -> Receipt {
        Receipt {
            risk: self,
            sequence: next_sequence(),
        }
    }
}

/// Proof that an operation has returned successfully on some mount.
#[derive(Clone, Copy, Debug)]
pub struct Receipt {
    pub risk: &'static Risk,
    pub sequence: u64,
}

impl Receipt {
    fn is_durable(self) -> bool {
        !self.risk.defers || self.sequence < self.risk.state.lock().synced_before
    }

    /// Whether the data must exist somewhere: only a crash before an `fsync` may lose it.
    pub fn must_survive(self) -> bool {
        self.is_durable() || !self.risk.has_crashed()
    }

    /// Whether every mount must see the operation as having taken effect before it returned.
    pub fn is_binding(self) -> bool {
        self.is_durable() || !(self.risk.has_crashed() || self.risk.may_be_evicted())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_outages(outages_s: &[(u64, u64)]) -> &'static Risk {
        let risk = Risk::new(true);
        for second in outages_s.iter().flat_map(|(start, end)| *start..=*end) {
            risk.observe(true, Duration::from_secs(second));
        }
        risk
    }

    #[test]
    fn outages_add_up_only_if_the_mount_cannot_recover_between_them() {
        assert!(!after_outages(&[(0, 8)]).may_be_evicted());
        assert!(!after_outages(&[(0, 6), (11, 17)]).may_be_evicted());
        assert!(after_outages(&[(0, 4), (7, 11)]).may_be_evicted());
    }

    #[test]
    fn a_crash_excuses_only_operations_after_the_last_fsync() {
        let risk = Risk::new(true);
        let synced = risk.receipt();
        risk.note_sync(next_sequence());
        let unsynced = risk.receipt();
        assert!(unsynced.is_binding());
        risk.note_crash();
        assert!(synced.is_binding() && !unsynced.must_survive());
    }
}
