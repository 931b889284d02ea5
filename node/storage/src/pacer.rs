//! Paces the background jobs of one disk, so that together they leave as much of its time to clients as one
//! job would.
//!
//! After each step, a job books the time that it has worked, and up to as much again for clients. It then
//! rests until its own [`Pace`] allows the next step and the booked time is over. A step that uses several
//! disks is booked on the one that it reads first.
//!
//! Invariants:
//! - A job that runs alone keeps its own pace, and no job ever exceeds it.
//! - A long rest is not booked, so a slow job does not stall the others.
//! - Other jobs leave a job at least one of [`PARTS_MAX`] parts of the time.
//! - Recovery only [claims](Pacer::claim) the disk, and never waits for it.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Bounds the delay by other jobs, because a delayed job may be the one that frees space.
const PARTS_MAX: u32 = 8;

/// How far ahead a disk can be booked, and thus how long a job that has ended can delay others.
const BOOKED_MAX: Duration = Duration::from_secs(5);

/// Maximum unused time that a [`RateLimit`] carries over, which limits the burst after a delay.
const SLACK: Duration = Duration::from_millis(100);

/// How fast a job runs while it has the disk to itself.
pub enum Pace<'a> {
    /// The job works for one of this many parts of the time.
    Share(u32),
    /// The job has this limit, and its step has processed this many bytes.
    Rate(&'a mut RateLimit, u64),
}

/// The pacer of one disk.
#[derive(Default)]
pub struct Pacer {
    booked_until: Mutex<Option<Instant>>,
}

impl Pacer {
    /// Books a step that has `worked` until now, and waits until the job may make the next one.
    #[quorumfs_macros::compiled_once]
    pub async fn rest(&self, worked: Duration, pace: Pace<'_>) {
        tokio::time::sleep(self.book(Instant::now(), worked, pace)).await;
    }

    /// Books a step that has `worked` until `now`, and returns how long the job must rest.
    pub(super) fn book(&self, now: Instant, worked: Duration, pace: Pace<'_>) -> Duration {
        let own_rest = match pace {
            Pace::Share(parts) => worked * (parts - 1),
            Pace::Rate(limit, bytes) => limit.charge(now, bytes),
        };
        let mut booked_until = self.booked_until.lock();
        // As far as the step has used time that was booked already, it is booked after that time.
        let overlap = booked_until.map_or(Duration::ZERO, |until| until + worked - now);
        let booked = (overlap + own_rest.min(worked)).min(BOOKED_MAX);
        *booked_until = Some(now + booked);
        own_rest.max(booked.min(worked * (PARTS_MAX - 1)))
    }

    /// Makes the other jobs give way to urgent work that has `worked` until `now`. Concurrent claims do not
    /// add up.
    pub fn claim(&self, now: Instant, worked: Duration) {
        let mut booked_until = self.booked_until.lock();
        *booked_until = (*booked_until).max(Some(now + worked.min(BOOKED_MAX)));
    }
}

/// Limits the bytes per second of one job on all disks together.
pub struct RateLimit {
    bytes_per_s: u64,
    next: Option<Instant>,
}

impl RateLimit {
    /// Creates a limit of `bytes_per_s`, at least 1.
    pub fn new(bytes_per_s: u64) -> RateLimit {
        RateLimit {
            bytes_per_s: bytes_per_s.max(1),
            next: None,
        }
    }

    /// Charges `bytes` at `now`, and returns how long the job must wait before it processes more.
    pub fn charge(&mut self, now: Instant, bytes: u64) -> Duration {
        let earliest = now.checked_sub(SLACK).unwrap_or(now);
        let begin = self.next.map_or(now, |next| next.max(earliest));
        let end = begin + Duration::from_secs_f64(bytes as f64 / self.bytes_per_s as f64);
        self.next = Some(end);
        end - now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(100);

    /// Runs jobs with these shares on one disk for the time of 1000 steps, and returns how many each has
    /// made.
    fn steps<const JOBS: usize>(shares: [u32; JOBS]) -> [u32; JOBS] {
        let pacer = Pacer::default();
        let start = Instant::now();
        let mut due = [start; JOBS];
        let mut counts = [0; JOBS];
        loop {
            let job = (0..JOBS).min_by_key(|job| due[*job]).unwrap();
            if due[job] >= start + 1000 * STEP {
                return counts;
            }
            let now = due[job] + STEP;
            due[job] = now + pacer.book(now, STEP, Pace::Share(shares[job]));
            counts[job] += 1;
        }
    }

    #[test]
    fn lone_job_keeps_its_pace() {
        for parts in [1, 2, 4, 20] {
            assert_eq!(steps([parts]), [1000 / parts]);
        }
    }

    #[test]
    fn jobs_share_half_the_time() {
        for count in steps([2, 2, 2]) {
            assert!(count.abs_diff(500 / 3) <= 2, "{count}");
        }
    }

    #[test]
    fn crowded_jobs_keep_a_minimum() {
        assert!(steps([2; 10]).iter().all(|count| *count >= 1000 / PARTS_MAX));
    }

    #[test]
    fn long_rest_stalls_no_other_job() {
        let pacer = Pacer::default();
        let now = Instant::now();
        let rest = pacer.book(now, STEP, Pace::Rate(&mut RateLimit::new(1), 60));
        assert_eq!(rest, Duration::from_secs(60));
        assert_eq!(pacer.book(now + 2 * STEP, STEP, Pace::Share(2)), STEP);
    }

    #[test]
    fn jobs_give_way_to_claims() {
        let pacer = Pacer::default();
        let now = Instant::now();
        for _ in 0..32 {
            pacer.claim(now, STEP);
        }
        assert_eq!(pacer.book(now, STEP, Pace::Share(2)), 3 * STEP);
        pacer.claim(now, 100 * BOOKED_MAX);
        assert_eq!(pacer.book(now + BOOKED_MAX + STEP, STEP, Pace::Share(2)), STEP);
    }

    #[test]
    fn limit_spreads_bytes_over_time() {
        let mut limit = RateLimit::new(1000);
        let start = Instant::now();
        assert_eq!(limit.charge(start, 500), 5 * STEP);
        assert_eq!(limit.charge(start, 500), 10 * STEP);
        assert_eq!(limit.charge(start + 6 * STEP, 100), 5 * STEP);
        // Idle time is not saved up, except for the slack.
        assert_eq!(limit.charge(start + 100 * STEP, 0), Duration::ZERO);
        assert_eq!(limit.charge(start + 100 * STEP, 1000), 9 * STEP);
    }
}
