//! Counts the observed time ([`ObservedClock`]) between its records. Every node counts, so that a change of
//! leader loses nothing.
//!
//! This module reads no clock: callers pass in the command time and the time since boot.

use quorumfs_metadata::{ClockReading, ObservedClock};
use quorumfs_proto::Timestamp;

/// A smaller difference between the date and the counted time is rounding or drift, not a jump.
const JUMP_MIN_S: i64 = 5;

/// One node's count.
#[derive(Default)]
pub(super) struct Stopwatch {
    /// The record from which the count continues, and the observed time at which this machine booted.
    start: Option<(ObservedClock, i64)>,
    /// The last record that this node has proposed.
    pub(super) proposed: Option<ClockReading>,
}

impl Stopwatch {
    /// Returns the current time on both clocks.
    pub(super) fn read(&mut self, clock: ObservedClock, now: Timestamp, uptime_s: i64) -> ClockReading {
        let is_continued =
            |known| clock.recorded.is_some() && (known == clock || clock.recorded == self.proposed);
        let booted_s = match self.start {
            Some((known, booted_s)) if is_continued(known) => booted_s,
            _ => clock.at(now) - uptime_s,
        };
        self.start = Some((clock, booted_s));
        let counted_s = booted_s + uptime_s;
        let by_date_s = now.seconds - clock.recorded.map_or(0, ClockReading::skew_s);
        ClockReading {
            date_s: now.seconds,
            observed_s: if (by_date_s - counted_s).abs() < JUMP_MIN_S {
                by_date_s
            } else {
                counted_s
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jumps_and_long_outages_do_not_count() {
        let clock = ObservedClock {
            recorded: Some(ClockReading {
                date_s: 9000,
                observed_s: 1000,
            }),
        };
        let read = |watch: &mut Stopwatch, seconds, uptime_s| {
            watch
                .read(
                    clock,
                    Timestamp {
                        seconds,
                        nanoseconds: 0,
                    },
                    uptime_s,
                )
                .observed_s
        };
        let watch = &mut Stopwatch::default();
        assert_eq!(read(watch, 9100, 7), 1100, "a restart");
        assert_eq!(read(watch, 9111, 17), 1111, "rounding");
        assert_eq!(read(watch, 9700, 27), 1120, "a jump ahead");
        assert_eq!(read(watch, 50, 37), 1130, "a jump back");
        assert_eq!(read(watch, 99_100, 90_007), 91_100, "a day without a leader");
        assert_eq!(
            read(&mut Stopwatch::default(), 99_100, 7),
            1000,
            "a start with an unknown date"
        );
    }
}
