//! Searches for the smallest window with which a connection keeps its throughput.
//!
//! A round trip also includes the time that acknowledgements spend in queues. For a connection in the middle
//! of a replication chain, those queues are built by the connections before and after it. A window based on
//! round trips alone would shrink in response until its own link is half idle. Round trips cannot show which
//! connection causes a queue, but throughput can: a window that only fills its own queue can shrink without
//! losing throughput.
//!
//! This module does no I/O: the time is an argument.

use std::time::Duration;

use tokio::time::Instant;

/// The minimum time over which the throughput is measured: a few dozen packets at 2 Mbit/s.
const PERIOD_MIN: Duration = Duration::from_millis(200);
/// The factor by which the throughput must change to count as the effect of a step.
const SIGNIFICANT_FACTOR: f64 = 1.08;

/// The search of one connection.
#[derive(Debug)]
pub(crate) struct Trimming {
    period_began: Instant,
    acknowledged: usize,
    /// The throughput of the previous period, and the step that followed it.
    previous: Option<(f64, Step)>,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Up,
    Down,
}

impl Trimming {
    pub(crate) fn new(now: Instant) -> Trimming {
        Trimming {
            period_began: now,
            acknowledged: 0,
            previous: None,
        }
    }

    /// Records `acknowledged` bytes, and returns the new window size. `window` is the current size.
    pub(crate) fn adjust(
        &mut self,
        window: usize,
        acknowledged: usize,
        round_trip: Duration,
        now: Instant,
    ) -> usize {
        self.acknowledged += acknowledged;
        let period = now - self.period_began;
        // A step takes a round trip to have an effect.
        if period < PERIOD_MIN.max(2 * round_trip) {
            return window;
        }
        self.period_began = now;
        let rate = std::mem::take(&mut self.acknowledged) as f64 / period.as_secs_f64();
        let step = match self.previous {
            Some((before, Step::Up)) if rate <= before * SIGNIFICANT_FACTOR => Step::Down,
            Some((before, Step::Down)) if rate >= before / SIGNIFICANT_FACTOR => Step::Down,
            _ => Step::Up,
        };
        self.previous = Some((rate, step));
        match step {
            Step::Up => window + window / 3,
            Step::Down => window - window / 4,
        }
    }
}
