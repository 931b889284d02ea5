//! Estimates the offset of this node's clock from NTP samples. Does no I/O.
//!
//! For each server, the sample with the smallest error bound is used. That is usually the one with the
//! shortest delay, because longer delays may be asymmetric. Among the servers that agree with a majority, the
//! one with the shortest delay wins, so one wrong server out of three is tolerated. While the servers are
//! unreachable, the last estimate is kept until it is too old, and its uncertainty grows with the possible
//! clock drift.

use std::time::{Duration, Instant};

use quorumfs_api::health::ClockState;

/// Above this offset a clock is skewed.
const SKEWED_US_MIN: u64 = 1_000_000;
/// A skewed clock counts as synchronized again below this lower offset, so that its state does not flap.
const STRAIGHT_US_MAX: u64 = 500_000;
/// After this many failed rounds in a row the last estimate is discarded (as in chrony and ntpd).
const FAILED_ROUNDS_MAX: u32 = 8;
/// Possible drift of an ordinary quartz clock.
const DRIFT_PPM: u64 = 15;

/// One response from an NTP server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sample {
    /// Name and address of the server.
    pub server: String,
    /// The value to add to this node's clock to get the server's time, in microseconds.
    pub offset_us: i64,
    /// Round-trip time excluding the server's processing time, in microseconds.
    pub delay_us: u64,
    /// Possible error of the server's clock, in microseconds: half its root delay plus its root dispersion.
    pub root_us: u64,
    /// The server's distance from a reference clock: 1 to 15.
    pub stratum: u8,
    /// Time of arrival.
    pub at: Instant,
}

impl Sample {
    /// Returns the possible error of `offset_us` at `now`, in microseconds.
    pub fn uncertainty_us(&self, now: Instant) -> u64 {
        let age = now.saturating_duration_since(self.at);
        let drift = u64::try_from(age.as_micros() * u128::from(DRIFT_PPM) / 1_000_000).unwrap_or(u64::MAX);
        (self.delay_us / 2)
            .saturating_add(self.root_us)
            .saturating_add(drift)
    }

    /// Whether the two samples agree within their error bounds. If not, this node's clock was set between
    /// them.
    pub fn fits(&self, newer: &Sample) -> bool {
        let apart = self.offset_us.abs_diff(newer.offset_us);
        apart
            <= self
                .uncertainty_us(newer.at)
                .saturating_add(newer.uncertainty_us(newer.at))
    }

    fn agrees_with(&self, other: &Sample) -> bool {
        self.offset_us.abs_diff(other.offset_us)
            <= self
                .uncertainty_us(self.at)
                .saturating_add(other.uncertainty_us(other.at))
    }
}

/// Returns the estimate with the shortest delay among those that agree with a majority, or among all if there
/// is no majority.
pub fn best_estimate(estimates: Vec<Sample>) -> Option<Sample> {
    let is_outlier =
        |one: &Sample| estimates.iter().filter(|other| one.agrees_with(other)).count() <= estimates.len() / 2;
    estimates
        .iter()
        .min_by_key(|one| (is_outlier(one), one.delay_us))
        .cloned()
}

/// The estimate of this node's clock over several rounds.
#[derive(Default)]
pub(super) struct ClockFilter {
    pub state: ClockState,
    /// The sample that the last successful round selected, which may be from an earlier round.
    pub selected: Option<Sample>,
    /// Why the last round failed, if it did.
    pub reason: Option<String>,
    pub rounds: u64,
    pub failed_rounds: u64,
    failed_in_row: u32,
}

impl ClockFilter {
    /// Returns the state before the first round. `off` means that no server is configured.
    pub fn new(off: bool) -> ClockFilter {
        let mut filter = ClockFilter::default();
        if !off {
            filter.state = ClockState::Unsynchronized;
            filter.reason = Some("no NTP server has been queried yet".to_string());
        }
        filter
    }

    /// Records the result of a round. Returns whether it is worth reporting: the state has changed, or it was
    /// the first round.
    pub fn record(&mut self, round: Result<Sample, String>) -> bool {
        self.rounds += 1;
        let before = self.state;
        match round {
            Ok(estimate) => {
                let offset_us = estimate.offset_us.unsigned_abs();
                let skewed = match before {
                    ClockState::Skewed => offset_us >= STRAIGHT_US_MAX,
                    _ => offset_us > SKEWED_US_MIN,
                };
                self.state = if skewed {
                    ClockState::Skewed
                } else {
                    ClockState::Synchronized
                };
                self.selected = Some(estimate);
                self.reason = None;
                self.failed_in_row = 0;
            }
            Err(reason) => {
                self.failed_rounds += 1;
                self.failed_in_row = self.failed_in_row.saturating_add(1);
                self.reason = Some(reason);
                if self.selected.is_none() || self.failed_in_row >= FAILED_ROUNDS_MAX {
                    self.state = ClockState::Unsynchronized;
                }
            }
        }
        self.state != before || self.rounds == 1
    }

    /// Returns the result of the last successful round; `None` if it is too old.
    pub fn estimate(&self) -> Option<&Sample> {
        if self.state == ClockState::Unsynchronized {
            None
        } else {
            self.selected.as_ref()
        }
    }

    /// Returns the pause before the next round: `interval`, or up to four times that while the servers do not
    /// respond.
    pub fn pause(&self, interval: Duration) -> Duration {
        interval * (1 << self.failed_in_row.saturating_sub(1).min(2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn estimate(server: &str, offset_us: i64, delay_us: u64) -> Sample {
        Sample {
            server: server.to_string(),
            offset_us,
            delay_us,
            root_us: 100,
            stratum: 2,
            at: Instant::now(),
        }
    }

    #[test]
    fn uncertainty_includes_delay_and_age() {
        let one = estimate("a", 0, 400);
        let at = one.at;
        assert_eq!(one.uncertainty_us(at), 200 + 100);
        assert_eq!(
            one.uncertainty_us(at + Duration::from_secs(1000)),
            300 + 15_000,
            "15 ppm of 1000 s"
        );
    }

    #[test]
    fn of_three_servers_one_may_lie_however_near_it_is() {
        let lying = estimate("liar", 5_000_000, 10);
        let best = best_estimate(vec![
            lying.clone(),
            estimate("a", 120, 800),
            estimate("b", 90, 600),
        ]);
        assert_eq!(best.unwrap().server, "b");
        // When two clocks disagree, it is unknown which is right, so the nearer one is used.
        let best = best_estimate(vec![lying, estimate("a", 120, 800)]);
        assert_eq!(best.unwrap().server, "liar");
        assert_eq!(best_estimate(Vec::new()), None);
    }

    #[test]
    fn skew_is_symmetric_and_stable() {
        let mut filter = ClockFilter::new(false);
        assert_eq!(filter.state, ClockState::Unsynchronized);
        assert!(filter.record(Ok(estimate("a", 999_000, 10))));
        assert_eq!(filter.state, ClockState::Synchronized);
        assert!(filter.record(Ok(estimate("a", -1_000_001, 10))));
        assert_eq!(filter.state, ClockState::Skewed);
        assert!(
            !filter.record(Ok(estimate("a", 999_000, 10))),
            "still skewed, told once"
        );
        assert_eq!(filter.state, ClockState::Skewed);
        assert!(filter.record(Ok(estimate("a", 400_000, 10))));
        assert_eq!(filter.state, ClockState::Synchronized);
    }

    #[test]
    fn server_silence_is_reported_once() {
        let mut silent = ClockFilter::new(false);
        assert!(
            silent.record(Err("nobody".to_string())),
            "the first round is told"
        );
        for _ in 0..20 {
            assert!(!silent.record(Err("nobody".to_string())));
        }
        assert_eq!(
            (silent.state, silent.reason.as_deref()),
            (ClockState::Unsynchronized, Some("nobody"))
        );

        let mut lost = ClockFilter::new(false);
        lost.record(Ok(estimate("a", 5, 10)));
        for _ in 0..7 {
            assert!(!lost.record(Err("gone".to_string())));
            assert_eq!(lost.state, ClockState::Synchronized);
        }
        assert!(lost.record(Err("gone".to_string())));
        assert_eq!(lost.state, ClockState::Unsynchronized);
        assert_eq!(lost.estimate(), None);
        assert!(lost.record(Ok(estimate("a", 5, 10))));
        assert_eq!(
            (lost.state, (lost.rounds, lost.failed_rounds)),
            (ClockState::Synchronized, (10, 8))
        );
    }

    #[test]
    fn polling_backs_off_without_responses() {
        let interval = Duration::from_secs(64);
        let mut filter = ClockFilter::new(false);
        assert_eq!(filter.pause(interval), interval);
        let pauses: Vec<u64> = (0..6)
            .map(|_| {
                filter.record(Err(String::new()));
                filter.pause(interval).as_secs()
            })
            .collect();
        assert_eq!(pauses, [64, 128, 256, 256, 256, 256]);
    }
}
