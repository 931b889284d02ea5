//! Derives the rate and the interval of the scrub from the settings and the amount of data. Does no I/O.
//!
//! A value that is set is used as it is. By default, the scrub runs for 2 % of the time, but covers all data
//! every 30 days.

use std::time::Duration;

/// The default rate, which scrubs 1 TiB within a day and uses a thirtieth of a CPU core.
pub(super) const MIB_PER_S_DEFAULT: u64 = 16;
/// A higher limit does not make a hard disk faster, so it does not shorten the interval.
const DISK_BYTES_PER_S: u64 = 100 << 20;
/// The default rate rises until a pass fits into a week, and thus into 30 days when it yields to clients.
const PASS_S_MAX: u64 = 7 * 86_400;
const SHORT_PASS_S: u64 = 5;
/// The interval as a multiple of the duration of a pass.
const INTERVAL_PASSES: u64 = 50;
const INTERVAL_S_MAX: u64 = 30 * 86_400;

/// The settings of the scrub.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScrubPolicy {
    pub(super) bytes_per_s: Option<u64>,
    pub(super) interval_s: Option<u64>,
}

impl ScrubPolicy {
    /// The default interval of short passes.
    pub const SHORT_INTERVAL: Duration = Duration::from_secs(60);

    /// Returns the rate limit of a pass over `bytes`.
    pub fn bytes_per_s(&self, bytes: u64) -> u64 {
        self.bytes_per_s
            .unwrap_or((bytes / PASS_S_MAX).max(MIB_PER_S_DEFAULT << 20))
    }

    /// Whether a pass over `bytes` costs so little that it may as well be repeated.
    pub fn is_short(&self, bytes: u64) -> bool {
        self.pass_s(bytes) <= SHORT_PASS_S
    }

    /// Returns the time between the starts of two passes over `bytes`.
    pub fn interval(&self, bytes: u64) -> Duration {
        match self.interval_s {
            Some(seconds) => Duration::from_secs(seconds),
            None if self.is_short(bytes) => Self::SHORT_INTERVAL,
            None => Duration::from_secs((self.pass_s(bytes) * INTERVAL_PASSES).min(INTERVAL_S_MAX)),
        }
    }

    fn pass_s(&self, bytes: u64) -> u64 {
        bytes.div_ceil(self.bytes_per_s(bytes).min(DISK_BYTES_PER_S))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_follow_the_data() {
        let policy = ScrubPolicy::default();
        let intervals = [0, 80 << 20, 1 << 30, 1 << 40].map(|bytes| policy.interval(bytes).as_secs());
        assert_eq!(intervals, [60, 60, 3_200, INTERVAL_S_MAX]);
        assert_eq!(policy.bytes_per_s(1 << 40), 16 << 20);
        assert_eq!((100_u64 << 40) / policy.bytes_per_s(100 << 40), PASS_S_MAX);
    }

    #[test]
    fn settings_take_precedence() {
        let policy = ScrubPolicy {
            bytes_per_s: Some(1 << 20),
            interval_s: Some(7),
        };
        assert_eq!(policy.interval(100 << 40).as_secs(), 7);
        assert_eq!(policy.bytes_per_s(100 << 40), 1 << 20);
    }
}
