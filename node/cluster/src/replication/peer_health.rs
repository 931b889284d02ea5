//! Derives a peer's health state from probe results. Does no I/O: results and times are arguments.
//!
//! A peer is unhealthy after [`FAILURES_MAX`] consecutive failures, and healthy after one success. Until
//! either happens, its state is unknown.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

use itertools::Itertools as _;
use quorumfs_api::health::HealthState;

/// Number of consecutive failures that makes a peer unhealthy.
pub const FAILURES_MAX: u32 = 3;
/// Number of response times to keep: 21 minutes' worth at the default probe interval.
const WINDOW_PROBES: usize = 256;
/// Number of recent response times from which the minimum is taken: one minute's worth at the default probe
/// interval.
const MINIMUM_WINDOW_PROBES: usize = 12;
/// Number of response times needed for a minimum. The first one includes the setup of the connection.
const MINIMUM_PROBES_MIN: usize = 3;
/// Maximum length of a stored error message, in bytes.
const REASON_BYTES_MAX: usize = 200;

/// A change of the peer's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// The peer is reachable. The value is how long it was unhealthy, or `None` if its state was unknown.
    BecameHealthy(Option<Duration>),
    /// The peer is unreachable. The value is the error of the last probe.
    BecameUnhealthy(String),
}

/// The period that consecutive probes with the same outcome span. Nothing is known about the time before or
/// after it. The default is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Streak {
    /// The time since the first of these probes.
    pub first_age: Duration,
    /// The time since the last of them.
    pub last_age: Duration,
}

/// The probe statistics and health state of one peer.
#[derive(Clone, Debug)]
pub(crate) struct PeerHealth {
    pub state: HealthState,
    /// When the peer entered that state.
    pub since: Instant,
    pub failures_in_row: u32,
    /// When the first of these failures ended.
    pub failing_since: Option<Instant>,
    pub probes: u64,
    pub failures: u64,
    pub last_success: Option<Instant>,
    /// The reason for the last failed probe.
    pub last_error: Option<String>,
    pub times: ResponseTimes,
    /// When the first and the last probe of the latest [`Streak`] ended.
    streak: Range<Instant>,
    /// A longer pause between two probes ends a streak, because this node has not run meanwhile.
    round: Duration,
}

impl PeerHealth {
    /// Returns the state at `now`, before any probe. Probes normally follow each other within a `round`.
    pub fn new(now: Instant, round: Duration) -> PeerHealth {
        PeerHealth {
            state: HealthState::Unknown,
            since: now,
            failures_in_row: 0,
            failing_since: None,
            probes: 0,
            failures: 0,
            last_success: None,
            last_error: None,
            times: ResponseTimes::default(),
            streak: now..now,
            round,
        }
    }

    /// Returns the latest probes that confirm the state. It is empty while the probes of a healthy peer fail.
    pub fn streak(&self, now: Instant) -> Streak {
        if (1..FAILURES_MAX).contains(&self.failures_in_row) {
            return Streak::default();
        }
        Streak {
            first_age: now.saturating_duration_since(self.streak.start),
            last_age: now.saturating_duration_since(self.streak.end),
        }
    }

    /// Records a probe that ended at `now`: its duration, or why it failed.
    pub fn record(&mut self, now: Instant, outcome: Result<Duration, String>) -> Option<Change> {
        self.probes += 1;
        let before = self.state;
        let has_same_outcome = outcome.is_err() == (self.failures_in_row > 0);
        if !has_same_outcome || now.saturating_duration_since(self.streak.end) > self.round {
            self.streak.start = now;
        }
        self.streak.end = now;
        self.failing_since = outcome.is_err().then(|| self.failing_since.unwrap_or(now));
        match outcome {
            Ok(time) => {
                self.failures_in_row = 0;
                self.last_success = Some(now);
                self.times.add(time);
                self.state = HealthState::Healthy;
            }
            Err(reason) => {
                self.failures += 1;
                self.failures_in_row = self.failures_in_row.saturating_add(1);
                self.last_error = Some(reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].to_string());
                if self.failures_in_row >= FAILURES_MAX {
                    self.state = HealthState::Unhealthy;
                }
            }
        }
        if self.state == before {
            return None;
        }
        let lasted = now.saturating_duration_since(self.since);
        self.since = now;
        match self.state {
            HealthState::Healthy => Some(Change::BecameHealthy(
                (before == HealthState::Unhealthy).then_some(lasted),
            )),
            HealthState::Unhealthy => Some(Change::BecameUnhealthy(
                self.last_error.clone().unwrap_or_default(),
            )),
            HealthState::Unknown => None,
        }
    }
}

/// A bounded window of the latest response times of one peer.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResponseTimes {
    latest_us: VecDeque<u64>,
}

impl ResponseTimes {
    fn add(&mut self, time: Duration) {
        if self.latest_us.len() == WINDOW_PROBES {
            self.latest_us.pop_front();
        }
        self.latest_us.push_back(time.as_micros() as u64);
    }

    /// Returns the number of samples.
    pub fn count(&self) -> usize {
        self.latest_us.len()
    }

    /// Returns the latest response time, in microseconds.
    pub fn last_us(&self) -> Option<u64> {
        self.latest_us.back().copied()
    }

    /// Returns the shortest of the recent times, which has the least queueing delay in it; `None` until there
    /// are `MINIMUM_PROBES_MIN` samples.
    pub fn recent_minimum(&self) -> Option<Duration> {
        if self.count() < MINIMUM_PROBES_MIN {
            return None;
        }
        let recent = self.latest_us.iter().rev().take(MINIMUM_WINDOW_PROBES);
        recent.min().copied().map(Duration::from_micros)
    }

    /// Returns the mean, in microseconds.
    pub fn mean_us(&self) -> Option<u64> {
        self.latest_us
            .iter()
            .sum::<u64>()
            .checked_div(self.count() as u64)
    }

    /// Returns the 99th percentile, in microseconds.
    pub fn p99_us(&self) -> Option<u64> {
        self.latest_us
            .iter()
            .sorted()
            .nth_back(self.count() / 100)
            .copied()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const ROUND: Duration = Duration::from_secs(7);

    fn fails(peer: &mut PeerHealth, now: Instant, reason: &str) -> Option<Change> {
        peer.record(now, Err(reason.to_string()))
    }

    #[test]
    fn three_failures_in_a_row_make_unhealthy_and_one_success_heals() {
        let start = Instant::now();
        let mut peer = PeerHealth::new(start, ROUND);
        assert_eq!(peer.state, HealthState::Unknown);
        assert_eq!(
            peer.record(start + SECOND, Ok(SECOND)),
            Some(Change::BecameHealthy(None))
        );
        assert_eq!(fails(&mut peer, start + 2 * SECOND, "a"), None);
        assert_eq!(fails(&mut peer, start + 3 * SECOND, "b"), None);
        assert_eq!(peer.state, HealthState::Healthy, "two are not three");
        assert_eq!(peer.since, start + SECOND);
        assert_eq!(
            fails(&mut peer, start + 4 * SECOND, "c"),
            Some(Change::BecameUnhealthy("c".to_string()))
        );
        assert_eq!((peer.failures_in_row, (peer.probes, peer.failures)), (3, (4, 3)));
        assert_eq!(fails(&mut peer, start + 5 * SECOND, "d"), None, "told once");
        assert_eq!(peer.since, start + 4 * SECOND);
        assert_eq!(
            peer.record(start + 9 * SECOND, Ok(SECOND)),
            Some(Change::BecameHealthy(Some(5 * SECOND)))
        );
        assert_eq!(
            (peer.failures_in_row, peer.last_error.as_deref()),
            (0, Some("d")),
            "the count begins anew, the reason is kept"
        );
    }

    #[test]
    fn a_streak_ends_with_another_outcome_or_a_pause() {
        let start = Instant::now();
        let mut peer = PeerHealth::new(start, ROUND);
        let probes = [
            (0, true, 0),
            (5, true, 5),
            (10, true, 10),
            // This node was stopped.
            (40, true, 0),
            (45, true, 5),
            (50, false, 0),
            (55, false, 0),
            (60, false, 10),
            (65, true, 0),
        ];
        for (second, succeeds, length_s) in probes {
            let now = start + second * SECOND;
            peer.record(now, succeeds.then_some(SECOND).ok_or_else(String::new));
            let streak = peer.streak(now + SECOND);
            assert_eq!(
                streak.first_age - streak.last_age,
                length_s * SECOND,
                "at {second} s"
            );
        }
    }

    #[test]
    fn failures_that_are_not_in_a_row_do_not_count() {
        let start = Instant::now();
        let mut peer = PeerHealth::new(start, ROUND);
        for round in 0..50u32 {
            let outcome = if round % 3 == 2 {
                Ok(SECOND)
            } else {
                Err(String::new())
            };
            peer.record(start + round * SECOND, outcome);
            assert_ne!(peer.state, HealthState::Unhealthy, "round {round}");
        }
    }

    #[test]
    fn unknown_peer_gets_three_attempts() {
        let start = Instant::now();
        let mut peer = PeerHealth::new(start, ROUND);
        fails(&mut peer, start, "refused");
        fails(&mut peer, start, "refused");
        assert_eq!(peer.state, HealthState::Unknown);
        assert_matches!(
            fails(&mut peer, start, "refused"),
            Some(Change::BecameUnhealthy(_))
        );
    }

    #[test]
    fn response_times_are_of_a_bounded_window() {
        let mut times = ResponseTimes::default();
        assert_eq!(
            (times.last_us(), times.mean_us(), times.p99_us()),
            (None, None, None)
        );
        times.add(Duration::from_micros(7));
        assert_eq!(
            (times.last_us(), times.mean_us(), times.p99_us()),
            (Some(7), Some(7), Some(7))
        );
        // Values older than the window do not count: 256 times from 1 to 256 remain.
        for us in (1..=1000).rev() {
            times.add(Duration::from_micros(us));
        }
        assert_eq!(times.count(), WINDOW_PROBES);
        assert_eq!(times.last_us(), Some(1));
        assert_eq!(times.mean_us(), Some(128));
        // ceil(256 * 0.99) = 254
        assert_eq!(times.p99_us(), Some(254));
    }

    #[test]
    fn the_minimum_needs_several_probes_and_forgets_old_ones() {
        let mut times = ResponseTimes::default();
        times.add(SECOND);
        assert_eq!(times.recent_minimum(), None);
        (1..MINIMUM_WINDOW_PROBES).for_each(|_| times.add(2 * SECOND));
        assert_eq!(times.recent_minimum(), Some(SECOND));
        times.add(3 * SECOND);
        assert_eq!(times.recent_minimum(), Some(2 * SECOND));
    }

    #[test]
    fn a_long_reason_is_cut_between_characters() {
        let mut peer = PeerHealth::new(Instant::now(), ROUND);
        fails(&mut peer, Instant::now(), &"ä".repeat(150));
        assert_eq!(peer.last_error.as_deref().unwrap().len(), 200);
        let mut peer = PeerHealth::new(Instant::now(), ROUND);
        fails(&mut peer, Instant::now(), &format!("x{}", "ä".repeat(150)));
        assert_eq!(peer.last_error.as_deref().unwrap().len(), 199);
    }
}
