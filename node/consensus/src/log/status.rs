//! Statistics of the log: sizes, counts and flush durations.

use std::sync::atomic::Ordering;

use quorumfs_proto::measure::HistogramSnapshot;
use serde::Serialize;

use super::LogStore;

/// The log's part of the status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct LogStatus {
    /// Bytes used in all log files, excluding preallocated space.
    pub bytes: u64,
    /// Number of flushes since the start.
    pub flushes: u64,
    /// Number of entries in these flushes.
    pub entries_flushed: u64,
    /// Whether the reserve for a full disk exists.
    pub reserve_held: bool,
    /// Whether writing waits for space on the disk.
    pub disk_full: bool,
}

impl LogStore {
    /// Returns the log's part of the status.
    pub fn status(&self) -> LogStatus {
        let counters = &self.0.shared.counters;
        LogStatus {
            bytes: self.0.shared.memory.lock().wal_bytes(),
            flushes: counters.flushes.load(Ordering::Relaxed),
            entries_flushed: counters.entries_flushed.load(Ordering::Relaxed),
            reserve_held: counters.reserve_held.load(Ordering::Relaxed),
            disk_full: counters.disk_full.load(Ordering::Relaxed),
        }
    }

    /// Returns the log's approximate memory use, in bytes.
    pub fn resident_bytes(&self) -> u64 {
        self.0.shared.memory.lock().resident_bytes()
    }

    /// Returns the distributions of the durations of flushes (nanoseconds) and of the number of entries in each.
    pub fn flush_distributions(&self) -> (HistogramSnapshot, HistogramSnapshot) {
        let counters = &self.0.shared.counters;
        (counters.flush_times.snapshot(), counters.flush_entries.snapshot())
    }

    /// Returns the longest flush in milliseconds since the last call, including the one in progress.
    pub fn take_slowest_flush_ms(&self) -> u64 {
        self.0.shared.counters.take_slowest_flush_ms()
    }

    /// Returns the weight of the log on disk and in memory; see [`LogMemory::weight_bytes`](crate::wal::memory::LogMemory::weight_bytes).
    pub fn weight_bytes(&self) -> u64 {
        self.0.shared.memory.lock().weight_bytes()
    }

    /// Returns the size of the files that have entries after `index`.
    pub fn bytes_after(&self, index: Option<u64>) -> u64 {
        self.0.shared.memory.lock().bytes_after(index)
    }
}
