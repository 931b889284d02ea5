//! Limits the write-back queue to the amount that this mount has been measured to commit in one second.
//!
//! A mount that recalls a lease waits for the whole queue, and a crash loses it. A queue of fixed size would
//! drain in a moment on a fast network and in half a minute on a slow one.
//!
//! Each put and each command gives a lower bound on the throughput, and raises the limit accordingly. A late
//! commit halves the limit.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use quorumfs_proto::limits::{QUEUE_BYTES_MAX, QUEUE_ENTRIES_MAX};

/// The time in which the queue should be committed.
const DRAIN_TIME: Duration = Duration::from_secs(1);
/// The limits before the first measurement: the bytes sent in a second at 2 Mbit/s, and about as many entries
/// as fit into one command.
const BYTES_AT_FIRST: u64 = 256 << 10;
const ENTRIES_AT_FIRST: u64 = 128;
/// The limits are not halved below these, so that there are still commits to measure.
const BYTES_MIN: u64 = 64 << 10;
const ENTRIES_MIN: u64 = 16;

/// The current limits. Concurrent updates may lose a measurement, which is harmless.
#[derive(Debug)]
pub(crate) struct DrainLimit {
    bytes: AtomicU64,
    entries: AtomicU64,
}

impl Default for DrainLimit {
    fn default() -> DrainLimit {
        DrainLimit {
            bytes: AtomicU64::new(BYTES_AT_FIRST),
            entries: AtomicU64::new(ENTRIES_AT_FIRST),
        }
    }
}

impl DrainLimit {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    pub(crate) fn entries(&self) -> usize {
        self.entries.load(Relaxed) as usize
    }

    /// Records that `bytes` and `entries` reached the cluster within `time`.
    pub(crate) fn measured(&self, bytes: u64, entries: u64, time: Duration) {
        let per_drain_time = |amount: u64| (amount as f64 * DRAIN_TIME.div_duration_f64(time)) as u64;
        self.bytes
            .fetch_max(per_drain_time(bytes).min(QUEUE_BYTES_MAX), Relaxed);
        self.entries
            .fetch_max(per_drain_time(entries).min(QUEUE_ENTRIES_MAX as u64), Relaxed);
    }

    /// Records that an entry was committed `delay` after its commit was due.
    pub(crate) fn committed_after(&self, delay: Duration) {
        if delay > DRAIN_TIME {
            self.bytes.store((self.bytes() / 2).max(BYTES_MIN), Relaxed);
            self.entries
                .store((self.entries() as u64 / 2).max(ENTRIES_MIN), Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_follows_the_measured_rate() {
        let limit = DrainLimit::default();
        assert_eq!((limit.bytes(), limit.entries()), (256 << 10, 128));
        limit.measured(1 << 20, 100, Duration::from_millis(500));
        assert_eq!((limit.bytes(), limit.entries()), (2 << 20, 200));
        limit.measured(10, 1, Duration::from_millis(100));
        limit.committed_after(Duration::from_millis(900));
        assert_eq!(limit.bytes(), 2 << 20, "a small commit shows no upper bound");
        limit.committed_after(Duration::from_secs(3));
        assert_eq!((limit.bytes(), limit.entries()), (1 << 20, 100));
        limit.measured(1, 0, Duration::ZERO);
        assert_eq!((limit.bytes(), limit.entries()), (QUEUE_BYTES_MAX, 100));
    }
}
