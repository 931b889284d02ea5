//! Flush statistics of the log, used by `/status`, the metrics, and the decision to transfer leadership.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use quorumfs_proto::measure::Distribution;

#[derive(Debug, Default)]
pub struct Counters {
    pub flushes: AtomicU64,
    /// Number of entries that all flushes have written.
    pub entries_flushed: AtomicU64,
    /// Durations of the flushes, in nanoseconds.
    pub flush_times: Distribution,
    /// Number of entries in each flush that had any.
    pub flush_entries: Distribution,
    /// Start of the flush in progress, in milliseconds since `epoch`, plus one; 0 if there is none.
    flush_began: AtomicU64,
    /// The longest flush that ended since the last query.
    slowest_ms: AtomicU64,
    /// Whether the reserve for a full disk exists.
    pub reserve_held: AtomicBool,
    /// Whether the writer waits for space on the disk.
    pub disk_full: AtomicBool,
    epoch: std::sync::OnceLock<Instant>,
}

impl Counters {
    fn now_ms(&self) -> u64 {
        self.epoch.get_or_init(Instant::now).elapsed().as_millis() as u64
    }

    /// Measures a flush until the returned guard is dropped.
    pub fn measure_flush(&self) -> FlushMeasured<'_> {
        self.flush_began.store(self.now_ms() + 1, Ordering::Relaxed);
        FlushMeasured {
            counters: self,
            began: Instant::now(),
        }
    }

    /// Returns the longest flush in milliseconds since the last call, including the one in progress.
    pub fn take_slowest_flush_ms(&self) -> u64 {
        let began = self.flush_began.load(Ordering::Relaxed);
        let in_flight = if began == 0 {
            0
        } else {
            (self.now_ms() + 1).saturating_sub(began)
        };
        self.slowest_ms.swap(0, Ordering::Relaxed).max(in_flight)
    }
}

/// A flush in progress.
pub struct FlushMeasured<'a> {
    counters: &'a Counters,
    began: Instant,
}

impl Drop for FlushMeasured<'_> {
    fn drop(&mut self) {
        let counters = self.counters;
        counters.flush_times.record_duration(self.began.elapsed());
        let began = counters.flush_began.swap(0, Ordering::Relaxed);
        let took_ms = (counters.now_ms() + 1).saturating_sub(began);
        counters.slowest_ms.fetch_max(took_ms, Ordering::Relaxed);
    }
}
