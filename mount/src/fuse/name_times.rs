//! How long the kernel may keep names, so that it never takes long until those of a directory have lapsed.
//!
//! A name can be invalidated only under its directory's lock. Whoever holds that lock may wait for a call that waits for another
//! mount, which waits for this one to forget the name. So the kernel is told to keep names for a moment only: where other
//! mounts change names all the time, for a few milliseconds, elsewhere for long enough that a program which looks at a
//! directory does not ask twice for each name.
//!
//! This module does not know the kernel.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use foldhash::fast::RandomState;
use fuser::INodeNo;

/// Longest time that a name is kept. A new leader is elected meanwhile, so nobody waits for it then.
const CALM: Duration = Duration::from_millis(300);
/// Longest time that a name is kept in a directory of which names were recalled a moment ago.
const CONTENDED: Duration = Duration::from_millis(5);
/// Time after the last recall for which a directory counts as contended.
const CONTENDED_FOR: Duration = Duration::from_secs(2);
/// The kernel counts from when the program that asked goes on, in ticks of up to 10 ms.
const LATE: Duration = Duration::from_millis(15);
/// For this time after their expiry names are still invalidated, because a program on a busy machine may continue later than [`LATE`].
const GRACE: Duration = Duration::from_millis(500);
/// Number of directories beyond which those are dropped of which no name is kept any more.
const DIRECTORIES_MIN: usize = 1 << 10;

/// See the module documentation.
#[derive(Debug, Default)]
pub struct NameTimes {
    directories: HashMap<INodeNo, Times, RandomState>,
    /// Number of directories at which to look for those that can be dropped.
    looks_at: usize,
    last: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Times {
    /// When the last name lapses.
    lapsed: Option<Instant>,
    recalled: Option<Instant>,
}

impl Times {
    fn keeps_any(&self, now: Instant) -> bool {
        self.lapsed.is_some_and(|lapsed| lapsed + GRACE > now)
    }

    fn is_contended(&self, now: Instant) -> bool {
        self.recalled
            .is_some_and(|recalled| now.saturating_duration_since(recalled) < CONTENDED_FOR)
    }
}

impl NameTimes {
    /// Returns how long the kernel may keep a name in `directory` that a lease covers for `covered`.
    pub fn keep(&mut self, directory: INodeNo, covered: Duration, now: Instant) -> Duration {
        if covered.is_zero() {
            return covered;
        }
        let times = self.times(directory, now);
        let kept = covered.min(if times.is_contended(now) { CONTENDED } else { CALM });
        let lapsed = now + kept + LATE;
        times.lapsed = times.lapsed.max(Some(lapsed));
        self.last = self.last.max(Some(lapsed));
        kept
    }

    /// Notes that names of these directories are recalled. Returns when all names have lapsed that the kernel keeps of them.
    pub fn recalled(&mut self, directories: impl Iterator<Item = INodeNo>, now: Instant) -> Instant {
        let mut lapsed = now;
        for directory in directories {
            let times = self.times(directory, now);
            times.recalled = Some(now);
            lapsed = lapsed.max(times.lapsed.unwrap_or(now));
        }
        lapsed
    }

    /// Whether a name that the kernel was told in `directory` may not have expired yet.
    pub fn keeps_any(&self, directory: INodeNo, now: Instant) -> bool {
        self.directories
            .get(&directory)
            .is_some_and(|times| times.keeps_any(now))
    }

    /// Returns when all names have lapsed that the kernel keeps.
    pub fn all_expired(&self) -> Instant {
        self.last.unwrap_or_else(Instant::now)
    }

    fn times(&mut self, directory: INodeNo, now: Instant) -> &mut Times {
        if self.directories.len() > self.looks_at.max(DIRECTORIES_MIN) {
            self.directories
                .retain(|_, times| times.is_contended(now) || times.keeps_any(now));
            self.looks_at = 2 * self.directories.len();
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
    fn a_directory_has_names_in_the_kernel_until_the_last_one_expires() {
        let (mut times, start) = (NameTimes::default(), Instant::now());
        let expired = start + times.keep(BUSY, LEASE, start) + LATE;
        assert!(times.keeps_any(BUSY, expired));
        assert!(!times.keeps_any(BUSY, expired + GRACE));
        assert!(!times.keeps_any(OTHER, start));
    }

    #[test]
    fn names_lapse_soon_where_others_change_them() {
        let (mut times, start) = (NameTimes::default(), Instant::now());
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
        let (mut times, start) = (NameTimes::default(), Instant::now());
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
