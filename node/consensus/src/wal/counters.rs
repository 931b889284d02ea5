//! Flush statistics of the log, used by `/status`, the metrics, and the decision to transfer leadership.

use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use quorumfs_proto::measure::Distribution;

#[derive(Debug, Default)]
pub struct Counters {
    pub flushes: AtomicU64,
    /// Durations of the flushes, in nanoseconds.
    pub flush_times: Distribution,
    /// Number of entries in each flush that had any.
    pub flush_entries: Distribution,
    /// Start of the flush in progress.
    flush_began: Mutex<Option<Instant>>,
    /// The longest flush that ended since the last query.
    slowest_ms: AtomicU64,
    /// Whether the reserve for a full disk exists.
    pub reserve_held: AtomicBool,
    /// Whether the writer waits for space on the disk.
    pub disk_full: AtomicBool,
    /// Whether a vote waits to be written.
    pub vote_waits: AtomicBool,
}

impl Counters {
    /// Measures a flush until the returned guard is dropped.
    pub fn measure_flush(&self) -> impl Sized {
        let began = *self.flush_began.lock().insert(Instant::now());
        DropGuard::new(began, |began| {
            let took = began.elapsed();
            self.flush_times.record_duration(took);
            self.slowest_ms
                .fetch_max(took.as_millis() as u64, Ordering::Relaxed);
            *self.flush_began.lock() = None;
        })
    }

    /// Returns the longest flush in milliseconds since the last call, including the one in progress.
    pub fn take_slowest_flush_ms(&self) -> u64 {
        let in_flight = self
            .flush_began
            .lock()
            .map_or(0, |began| began.elapsed().as_millis() as u64);
        self.slowest_ms.swap(0, Ordering::Relaxed).max(in_flight)
    }
}
