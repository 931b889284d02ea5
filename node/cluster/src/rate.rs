//! A throughput meter. It does not read the clock: times are arguments.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Window of a [`RateMeter`].
const RATE_WINDOW_MS: u64 = 5_000;
/// Minimum time span of a rate, so that work that has just begun does not show an inflated rate.
const RATE_SPAN_MS_MIN: u64 = 1_000;
/// Work within this interval is merged into one entry, which bounds a meter's memory.
const RATE_STEP_MS: u64 = 100;

/// Measures bytes per second over the last seconds.
#[derive(Debug, Default)]
pub struct RateMeter {
    steps: VecDeque<(Instant, u64)>,
}

impl RateMeter {
    /// Records that `bytes` were processed at `now`.
    pub fn add(&mut self, now: Instant, bytes: u64) {
        match self.steps.back_mut() {
            Some((at, sum)) if now.saturating_duration_since(*at) < Duration::from_millis(RATE_STEP_MS) => {
                *sum += bytes;
            }
            _ => self.steps.push_back((now, bytes)),
        }
        self.forget(now);
    }

    /// Returns the rate at `now` in bytes per second; 0 if nothing was done recently.
    pub fn bytes_per_s(&mut self, now: Instant) -> u64 {
        self.forget(now);
        let Some((first, _)) = self.steps.front() else {
            return 0;
        };
        let bytes: u64 = self.steps.iter().map(|(_, bytes)| bytes).sum();
        let over = now
            .saturating_duration_since(*first)
            .max(Duration::from_millis(RATE_SPAN_MS_MIN));
        (bytes as f64 / over.as_secs_f64()) as u64
    }

    fn forget(&mut self, now: Instant) {
        self.steps
            .retain(|(at, _)| now - *at <= Duration::from_millis(RATE_WINDOW_MS));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_covers_recent_seconds() {
        let mut meter = RateMeter::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!(meter.bytes_per_s(at(0)), 0);
        for ms in (0..2000).step_by(10) {
            meter.add(at(ms), 1000);
        }
        assert_eq!(meter.bytes_per_s(at(2000)), 100_000);
        assert!(meter.steps.len() <= 21);
        assert_eq!(meter.bytes_per_s(at(8000)), 0);
    }
}
