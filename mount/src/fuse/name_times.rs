//! Limits how long the kernel caches names, so that a recall never waits long for them to expire.
//!
//! Invalidating a name needs the lock of its directory. The holder of that lock may be waiting for another
//! mount, which in turn waits for the invalidation. Expiry breaks this cycle. Names are cached for a few
//! milliseconds in directories that other mounts are changing, and elsewhere just long enough that a
//! directory scan does not look up each name twice.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use foldhash::fast::RandomState;
use fuser::INodeNo;

/// Maximum cache time of a name. An election takes about as long, so waiting for the expiry does not delay a
/// failover.
const CALM: Duration = Duration::from_millis(300);
/// Maximum cache time of a name in a directory with a recent recall.
const CONTENDED: Duration = Duration::from_millis(5);
/// Time after the last recall for which a directory counts as contended.
const CONTENDED_FOR: Duration = Duration::from_secs(2);
/// Allowance for the kernel's timer, which starts only when the caller resumes and counts in ticks of up to
/// 10 ms.
const LATE: Duration = Duration::from_millis(15);
/// Names are still invalidated for this long after their expiry, because a caller on a busy machine may
/// exceed [`LATE`].
const GRACE: Duration = Duration::from_millis(500);
/// The table is not pruned below this number of directories.
const DIRECTORIES_MIN: usize = 1 << 10;

/// The expiry of the cached names in each directory.
#[derive(Debug, Default)]
pub struct NameTimes {
    directories: HashMap<INodeNo, Times, RandomState>,
    /// The table size that triggers the next pruning.
    prune_at: usize,
    last: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Times {
    /// When the last cached name expires.
    expiry: Option<Instant>,
    recalled: Option<Instant>,
}

impl Times {
    fn keeps_any(&self, now: Instant) -> bool {
        self.expiry.is_some_and(|expiry| expiry + GRACE > now)
    }

    fn is_contended(&self, now: Instant) -> bool {
        self.recalled
            .is_some_and(|recalled| now.saturating_duration_since(recalled) < CONTENDED_FOR)
    }
}

impl NameTimes {
    /// Returns how long the kernel may cache a name in `directory`. `covered` is the remaining time of its
    /// lease.
    pub fn keep(&mut self, directory: INodeNo, covered: Duration, now: Instant) -> Duration {
        if covered.is_zero() {
            return covered;
        }
        let times = self.times(directory, now);
        let kept = covered.min(if times.is_contended(now) { CONTENDED } else { CALM });
        let expiry = now + kept + LATE;
        times.expiry = times.expiry.max(Some(expiry));
        self.last = self.last.max(Some(expiry));
        kept
    }

    /// Records a recall in these directories. Returns when their last cached name expires.
    pub fn recalled(&mut self, directories: impl Iterator<Item = INodeNo>, now: Instant) -> Instant {
        let mut expiry = now;
        for directory in directories {
            let times = self.times(directory, now);
            times.recalled = Some(now);
            expiry = expiry.max(times.expiry.unwrap_or(now));
        }
        expiry
    }

    /// Whether a cached name in `directory` may still be valid.
    pub fn keeps_any(&self, directory: INodeNo, now: Instant) -> bool {
        self.directories
            .get(&directory)
            .is_some_and(|times| times.keeps_any(now))
    }

    /// Returns the time at which the last cached name expires.
    pub fn all_expired(&self) -> Instant {
        self.last.unwrap_or_else(Instant::now)
    }

    fn times(&mut self, directory: INodeNo, now: Instant) -> &mut Times {
        if self.directories.len() > self.prune_at.max(DIRECTORIES_MIN) {
            self.directories
                .retain(|_, times| times.is_contended(now) || times.keeps_any(now));
            self.prune_at = 2 * self.directories.len();
        }
        self.directories.entry(directory).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(2);
    const BUSY: INodeNo = INodeNo(7);
    const OTHER: INodeNo = INodeNo(8);

    #[test]
    fn directory_is_tracked_until_last_expiry() {
        let mut times = NameTimes::default();
        let start = Instant::now();
        let expired = start + times.keep(BUSY, LEASE, start) + LATE;
        assert!(times.keeps_any(BUSY, expired));
        assert!(!times.keeps_any(BUSY, expired + GRACE));
        assert!(!times.keeps_any(OTHER, start));
    }

    #[test]
    fn names_expire_soon_where_others_change_them() {
        let mut times = NameTimes::default();
        let start = Instant::now();
        assert_eq!(times.keep(BUSY, LEASE, start), CALM);
        assert_eq!(
            times.keep(OTHER, CONTENDED, start),
            CONTENDED,
            "not longer than the lease"
        );
        assert_eq!(times.keep(OTHER, Duration::ZERO, start), Duration::ZERO);
        assert_eq!(times.recalled([BUSY].into_iter(), start), start + CALM + LATE);
        let later = start + CALM + LATE;
        assert_eq!(times.keep(BUSY, LEASE, later), CONTENDED);
        assert_eq!(times.keep(OTHER, LEASE, later), CALM);
        assert_eq!(
            times.recalled([BUSY].into_iter(), later),
            later + CONTENDED + LATE
        );
        assert_eq!(times.all_expired(), later + CALM + LATE);
        assert_eq!(times.keep(BUSY, LEASE, later + CONTENDED_FOR), CALM);
    }

    #[test]
    fn directories_of_which_nothing_is_kept_are_dropped() {
        let mut times = NameTimes::default();
        let start = Instant::now();
        for number in 0..100 * DIRECTORIES_MIN as u32 {
            times.keep(INodeNo(number.into()), LEASE, start + number * CALM / 100);
            assert!(
                times.directories.len() <= 2 * DIRECTORIES_MIN,
                "{}",
                times.directories.len()
            );
        }
    }
}
