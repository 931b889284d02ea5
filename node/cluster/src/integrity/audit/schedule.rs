//! Decides when to run an audit. This module does no I/O and reads no clock.
//!
//! The leader starts audits, and other nodes request them from it. Besides the regular interval, an audit is
//! due when a new leader or a recently started node has not been audited yet, and when a node finds
//! inconsistent rows. Audits are spaced out, because each one reads all metadata.

use std::time::{Duration, Instant};

/// The delay before a new leader is audited. [`SPACING`] limits the rate if leaders change frequently.
const AFTER_CHANGE: Duration = Duration::from_secs(30);
/// The delay before a started node requests an audit. It is longer than a new leader's delay, because the
/// leader's audit covers all nodes.
const AFTER_START: Duration = Duration::from_secs(60);
/// Minimum time between audits, unless the configured interval is shorter.
const SPACING: Duration = Duration::from_secs(60);
/// Minimum time between audits, as a multiple of the time that this node needed for its last digest.
const SPACING_DIGESTS: u32 = 20;

/// The next action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Begin an audit.
    Begin,
    /// Request an audit from the leader.
    AskLeader,
}

/// The situation of this node.
#[derive(Clone, Copy, Debug)]
pub struct AuditState {
    /// The current term, if this node is the leader.
    pub leads_in: Option<u64>,
    /// The log index of this node's last audit, and the time its digest took in milliseconds.
    pub last: Option<(u64, u64)>,
    /// Whether an audit is in progress on this node.
    pub is_comparing: bool,
    /// The interval of audits without a cause, which is longer if the metadata is large.
    pub routine_interval: Duration,
}

/// The schedule of audits.
#[derive(Debug)]
pub struct Schedule {
    /// The configured interval.
    interval: Duration,
    /// The term in which this node is the leader, and the time at which it took over.
    leads_since: Option<(u64, Instant)>,
    began: Instant,
    /// The log index of the last audit, and the time at which it was observed.
    seen: Option<(u64, Instant)>,
    /// The time of the last action.
    stepped: Option<Instant>,
    suspects: bool,
}

impl Schedule {
    /// Creates the schedule of a node that starts at `now`.
    pub fn new(interval: Duration, now: Instant) -> Schedule {
        Schedule {
            interval,
            leads_since: None,
            began: now,
            seen: None,
            stepped: None,
            suspects: false,
        }
    }

    /// Records that rows of this node's metadata contradict each other.
    pub fn suspect(&mut self) {
        self.suspects = true;
    }

    /// Returns the action that is due at `now`.
    pub fn next(&mut self, state: AuditState, now: Instant) -> Option<Action> {
        let AuditState {
            leads_in,
            last,
            is_comparing,
            routine_interval,
        } = state;
        self.leads_since = leads_in.map(|term| match self.leads_since {
            Some((same, since)) if same == term => (same, since),
            _ => (term, now),
        });
        if let Some((index, _)) = last
            && self.seen.map(|(seen, _)| seen) != Some(index)
        {
            self.seen = Some((index, now));
            self.suspects = false;
        }
        let seen_at = self.seen.map(|(_, at)| at);
        let digest = Duration::from_millis(last.map_or(0, |(_, digest_ms)| digest_ms));
        let spacing = SPACING.max(digest * SPACING_DIGESTS).min(self.interval);
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now.duration_since(at) < spacing);
        if is_comparing || is_recent(seen_at) || is_recent(self.stepped) {
            return None;
        }
        let not_compared_since = |since: Instant| seen_at.is_none_or(|at| at < since);
        let has_reason = self.suspects
            || match self.leads_since {
                Some((_, since)) => {
                    let last = seen_at.max(self.stepped).unwrap_or(self.began);
                    now.duration_since(last) >= routine_interval
                        || now.duration_since(since) >= AFTER_CHANGE && not_compared_since(since)
                }
                None => now.duration_since(self.began) >= AFTER_START && seen_at.is_none(),
            };
        if !has_reason {
            return None;
        }
        self.stepped = Some(now);
        Some(match self.leads_since {
            Some(_) => Action::Begin,
            None => Action::AskLeader,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(6 * 3600);

    fn state(leads_in: Option<u64>, last: Option<(u64, u64)>) -> AuditState {
        AuditState {
            leads_in,
            last,
            is_comparing: false,
            routine_interval: INTERVAL,
        }
    }

    /// Returns the seconds, up to `until_s`, at which an action is due in this situation.
    fn steps(
        schedule: &mut Schedule,
        start: Instant,
        seconds: std::ops::Range<u64>,
        of: AuditState,
    ) -> Vec<(u64, Action)> {
        let at = |second| start + Duration::from_secs(second);
        let steps = seconds.filter_map(|second| Some((second, schedule.next(of, at(second))?)));
        steps.collect()
    }

    #[test]
    fn a_new_leader_is_compared_once_and_then_at_the_interval() {
        let start = Instant::now();
        let mut schedule = Schedule::new(INTERVAL, start);
        let leads = state(Some(3), None);
        assert_eq!(steps(&mut schedule, start, 0..31, leads), [(30, Action::Begin)]);
        let compared = state(Some(3), Some((7, 10)));
        let hours = steps(&mut schedule, start, 31..40_000, compared);
        assert_eq!(hours, [(31 + 6 * 3600, Action::Begin)]);
        let again = state(Some(5), Some((9, 10)));
        assert_eq!(
            steps(&mut schedule, start, 40_000..40_200, again),
            [],
            "the audit that was seen when the term began is new enough"
        );
        let third = state(Some(6), Some((9, 10)));
        assert_eq!(
            steps(&mut schedule, start, 40_200..40_290, third),
            [(40_230, Action::Begin)]
        );
    }

    #[test]
    fn starting_node_requests_audit() {
        let start = Instant::now();
        let follows = state(None, None);
        let mut schedule = Schedule::new(INTERVAL, start);
        let asked = steps(&mut schedule, start, 0..125, follows);
        assert_eq!(
            asked,
            [(60, Action::AskLeader), (120, Action::AskLeader)],
            "until it is heard"
        );
        let mut schedule = Schedule::new(INTERVAL, start);
        assert_eq!(steps(&mut schedule, start, 0..50, follows), []);
        let compares = AuditState {
            is_comparing: true,
            ..follows
        };
        assert_eq!(
            steps(&mut schedule, start, 50..5_000, compares),
            [],
            "one at a time"
        );
        let compared = state(None, Some((7, 10)));
        assert_eq!(steps(&mut schedule, start, 5_000..100_000, compared), []);
    }

    #[test]
    fn audits_for_inconsistent_rows_are_paced() {
        let start = Instant::now();
        let mut schedule = Schedule::new(INTERVAL, start);
        let compared = state(None, Some((7, 10_000)));
        assert_eq!(steps(&mut schedule, start, 0..1, compared), []);
        schedule.suspect();
        let asked = steps(&mut schedule, start, 1..500, compared);
        assert_eq!(asked, [(200, Action::AskLeader), (400, Action::AskLeader)]);
        let again = state(None, Some((8, 10_000)));
        assert_eq!(
            steps(&mut schedule, start, 500..2_000, again),
            [],
            "an audit answers it"
        );
    }
}
