//! Keeps the queue of a slow link short by limiting the bytes that a connection has sent and its peer has not
//! acknowledged.
//!
//! TCP fills whatever buffer it finds, and the buffer of a slow link holds seconds. Heartbeats and progress
//! reports would wait there until the leader is replaced and healthy peers count as stalled. So the window
//! shrinks while the round trip exceeds its minimum by [`QUEUE_TIME`], and grows otherwise. On a fast link it
//! soon grows beyond what TCP uses. Below that delay, a busy connection on a slow link still gives up the
//! part of its window that brings no throughput ([`Trimming`]).
//!
//! A queue that stays long although the window is at its minimum belongs to other applications. The
//! connection then tolerates a longer queue for a while, so that those applications do not get the whole
//! link.
//!
//! This module does no I/O: samples and the time are arguments.

use std::time::Duration;

use tokio::time::Instant;

use crate::path::MINIMUM_LIFETIME;
use crate::socket::Sample;
use crate::trimming::Trimming;

/// The queueing delay at which a link counts as congested: far below the shortest silence that causes an
/// election or counts as a stall.
const QUEUE_TIME: Duration = Duration::from_millis(150);
/// The queueing delay above which a window is trimmed, and the bytes in flight above which the link is too
/// fast to need that.
const TRIMMED_QUEUE_TIME: Duration = Duration::from_millis(30);
const TRIMMED_BYTES_MAX: usize = 512 << 10;
/// Enough packets for TCP to notice the loss of one without a timeout.
const BYTES_MIN: usize = 6 << 10;
const INITIAL_BYTES: usize = 16 << 10;
const BYTES_MAX: usize = 32 << 20;
/// On a path whose minimum round trip is at least this long, the window doubles with each round trip as in
/// TCP slow start, unless there was recent congestion.
const LONG_ROUND_TRIP: Duration = Duration::from_millis(5);
/// If the link is still congested after this time at the minimum, the tolerated delay is multiplied by
/// [`TOLERANCE_FACTOR`].
const AT_MINIMUM_TIME_MAX: Duration = Duration::from_secs(4);
const TOLERANCE_FACTOR: u32 = 4;
/// The time for which congestion, and a raised tolerance, are remembered.
const MEMORY: Duration = Duration::from_secs(60);

/// The window of one connection.
#[derive(Debug)]
pub(crate) struct SendWindow {
    bytes: usize,
    congested_at: Option<Instant>,
    /// The start of the current congestion with the window at its minimum.
    at_minimum_since: Option<Instant>,
    /// The tolerated queueing delay, and when it was raised above [`QUEUE_TIME`].
    raised: Option<(Duration, Instant)>,
    /// Whether a round trip has been near the minimum since the tolerance was raised.
    has_seen_short_queue: bool,
    trimming: Option<Trimming>,
}

impl SendWindow {
    pub(crate) const INITIAL: SendWindow = SendWindow {
        bytes: INITIAL_BYTES,
        congested_at: None,
        at_minimum_since: None,
        raised: None,
        has_seen_short_queue: false,
        trimming: None,
    };

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adjusts the window after the peer has acknowledged `acknowledged` of the `in_flight` bytes.
    pub(crate) fn adjust(&mut self, acknowledged: usize, in_flight: usize, sample: &Sample, now: Instant) {
        self.has_seen_short_queue |= sample.round_trip <= sample.min_round_trip + QUEUE_TIME / 2;
        // If the delay never went away, the path may have become longer. Its old minimum then has to expire
        // first.
        let lifetime = if self.has_seen_short_queue {
            MEMORY
        } else {
            MINIMUM_LIFETIME
        };
        self.raised.take_if(|(_, at)| now - *at > lifetime);
        let tolerated = self.raised.map_or(QUEUE_TIME, |(delay, _)| delay);
        if sample.round_trip <= sample.min_round_trip + tolerated {
            self.at_minimum_since = None;
            let bytes = if self.is_to_be_trimmed(in_flight, sample) {
                let trimming = self.trimming.get_or_insert_with(|| Trimming::new(now));
                let window = self.bytes.min(TRIMMED_BYTES_MAX);
                // A step must not cause congestion, even if all connections on the link make it together.
                let factor_max = (sample.min_round_trip + tolerated).div_duration_f64(sample.round_trip);
                let adjusted = trimming.adjust(window, acknowledged, sample.round_trip, now);
                adjusted.min((window as f64 * factor_max) as usize)
            } else {
                self.trimming = None;
                self.bytes + acknowledged / self.growth_divisor(sample, now)
            };
            self.bytes = bytes.clamp(BYTES_MIN, BYTES_MAX);
            return;
        }
        self.congested_at = Some(now);
        self.trimming = None;
        // This halves the window with each round trip. A connection that had little in flight has not caused
        // the queue.
        let used = self.bytes.min(in_flight.max(INITIAL_BYTES));
        self.bytes = used.saturating_sub(acknowledged / 2).max(BYTES_MIN);
        if self.bytes == BYTES_MIN && now - *self.at_minimum_since.get_or_insert(now) > AT_MINIMUM_TIME_MAX {
            self.at_minimum_since = None;
            self.raised = Some((tolerated * TOLERANCE_FACTOR, now));
            self.has_seen_short_queue = false;
            // With round trips this long, cautious growth would not get far before the tolerance expires.
            self.congested_at = None;
        }
    }

    fn is_to_be_trimmed(&self, in_flight: usize, sample: &Sample) -> bool {
        // The throughput of a connection that has little to send says nothing about its window.
        let busy_bytes_min = self.bytes.min(TRIMMED_BYTES_MAX / 2) / 2;
        (busy_bytes_min..TRIMMED_BYTES_MAX).contains(&in_flight)
            && sample.round_trip > sample.min_round_trip + TRIMMED_QUEUE_TIME
            && self.raised.is_none()
    }

    /// Returns how many acknowledged bytes make the window grow by one. A traffic shaper lets a burst of a
    /// few hundred kilobytes pass without any delay, and a window that had grown by that much would then fill
    /// its queue.
    fn growth_divisor(&self, sample: &Sample, now: Instant) -> usize {
        if self.congested_at.is_some_and(|at| now - at < MEMORY) {
            16
        } else if sample.min_round_trip < LONG_ROUND_TRIP {
            4
        } else {
            1
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The throughput of all connections in bytes per second, and the longest queueing delay after the first
    /// ten seconds.
    struct Outcome {
        bytes_per_s: f64,
        delay_max_s: f64,
    }

    /// Runs `connections` for five minutes over a link of `mbit`, on which other traffic causes a queueing
    /// delay of `foreign_s`.
    fn share_link(connections: usize, mbit: f64, base_s: f64, foreign_s: f64) -> Outcome {
        let mut windows = Vec::from_iter((0..connections).map(|_| SendWindow::INITIAL));
        let began = Instant::now();
        let step = Duration::from_millis(10);
        let rate = mbit * 1e6 / 8.0;
        let mut total = 0.0;
        let mut delay_max_s = 0.0_f64;
        for number in 0..30_000 {
            let in_flight: usize = windows.iter().map(SendWindow::bytes).sum();
            let round_trip_s = (in_flight as f64 / rate + foreign_s).max(base_s + foreign_s);
            let sample = Sample {
                min_round_trip: Duration::from_secs_f64(base_s),
                round_trip: Duration::from_secs_f64(round_trip_s),
                acknowledged_bytes: 0,
                segment_bytes: 1_448,
            };
            for window in &mut windows {
                let acknowledged = window.bytes() as f64 * step.as_secs_f64() / round_trip_s;
                total += acknowledged;
                window.adjust(
                    acknowledged as usize,
                    window.bytes(),
                    &sample,
                    began + step * number,
                );
            }
            if number > 1_000 {
                delay_max_s = delay_max_s.max(round_trip_s - base_s);
            }
        }
        Outcome {
            bytes_per_s: total / 300.0,
            delay_max_s,
        }
    }

    #[test]
    fn link_is_filled_with_short_queue() {
        for mbit in [2.0, 10.0, 100.0, 1_000.0] {
            for (connections, base_s) in [(1, 0.000_2), (5, 0.000_2), (1, 0.04), (5, 0.04)] {
                let outcome = share_link(connections, mbit, base_s, 0.0);
                let case = format!("{connections} connections, {mbit} Mbit/s, {base_s} s");
                assert!(outcome.bytes_per_s > 0.99 * mbit * 1e6 / 8.0, "{case}");
                assert!(outcome.delay_max_s < 0.2, "{case}: {}", outcome.delay_max_s);
            }
        }
    }

    #[test]
    fn sole_connection_keeps_queue_delay_low() {
        for mbit in [2.0, 10.0] {
            let delay_max_s = share_link(1, mbit, 0.000_2, 0.0).delay_max_s;
            assert!(
                2.0 * delay_max_s < QUEUE_TIME.as_secs_f64(),
                "{mbit} Mbit/s: {delay_max_s}"
            );
        }
    }

    #[test]
    fn competing_traffic_leaves_a_share() {
        for foreign_s in [0.05, 0.3, 1.0] {
            let share = share_link(1, 10.0, 0.002, foreign_s).bytes_per_s / 1.25e6;
            assert!(share > 0.2, "{foreign_s} s: {share}");
        }
    }

    #[test]
    fn a_path_that_has_become_longer_closes_the_window_only_once() {
        let mut window = SendWindow::INITIAL;
        let began = Instant::now();
        let sample = Sample {
            min_round_trip: Duration::from_millis(4),
            round_trip: Duration::from_millis(200),
            acknowledged_bytes: 0,
            segment_bytes: 1_448,
        };
        for round in 0..2_500 {
            let in_flight = window.bytes().min(250_000);
            assert!(round < 50 || in_flight == 250_000, "round {round}: {in_flight}");
            window.adjust(in_flight, in_flight, &sample, began + sample.round_trip * round);
        }
    }

    #[test]
    fn tolerance_is_bounded_on_slow_link() {
        assert!(share_link(12, 2.0, 0.000_2, 0.0).delay_max_s < 0.7);
    }
}
