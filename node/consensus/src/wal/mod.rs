//! The write-ahead log, which makes log entries and votes durable.
//!
//! Every operation that was reported as flushed survives a crash, or else opening fails with
//! [`WalError::CorruptBelowWatermark`]: a node must not vote with a log that has lost entries. Of the
//! operations that were not yet reported, a prefix survives.
//!
//! - [`frame`] encodes batches and records.
//! - [`files`] creates and recovers the files, and manages the reserve.
//! - [`memory`] indexes all entries and caches the newest; `footprint` estimates their memory.
//! - `counters` keeps flush statistics.
//! - [`writer`] does group commit: it drains the queue, writes and flushes once, and notifies the waiting
//!   operations. It uses [`direct`] where the filesystem supports that.
//!
//! This module stores entries and votes without interpreting them.

pub mod counters;
pub mod direct;
pub mod files;
mod footprint;
pub mod frame;
pub mod memory;
pub mod writer;

use std::io;
use std::path::PathBuf;

/// Why the log cannot be opened. Each message includes its cause.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// Flushed bytes are corrupt. The node may have lost votes or acknowledged entries, so it must not vote
    /// under this incarnation again.
    #[error("log file {file} is corrupt at byte {offset}, within data that had been flushed")]
    CorruptBelowWatermark {
        /// Path of the log file.
        file: PathBuf,
        /// Offset in the file.
        offset: u64,
    },
    /// A required file is missing.
    #[error("log file {file} is missing")]
    Missing {
        /// Path of the log file.
        file: PathBuf,
    },
    /// Intact records contradict each other, which indicates a bug in the version that wrote them.
    #[error("log file {file}: {reason}")]
    Inconsistent {
        /// Path of the log file.
        file: PathBuf,
        /// How they contradict each other.
        reason: String,
    },
    /// A newer version wrote the file. Nothing is changed.
    #[error("log file {file} was written by a newer version ({reason})")]
    UnknownVersion {
        /// Path of the log file.
        file: PathBuf,
        /// The format, record kind or feature level that is unknown.
        reason: String,
    },
    /// A system call failed.
    #[error("cannot {doing} {path}: {error}")]
    Io {
        /// The action that failed.
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The I/O error.
        error: io::Error,
    },
}

/// Where the log writer runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriterContext {
    /// On a dedicated thread.
    Thread,
    /// As a task of the runtime that opens the log, if that is multi-threaded and direct writes work;
    /// otherwise on a thread. The log must be closed before it is reopened.
    Runtime,
}

/// Options of the log.
#[derive(Clone, Debug)]
pub struct WalOptions {
    /// Where the writer runs.
    pub place: WriterContext,
    /// Size of each file. Purging removes whole files.
    pub file_bytes: u64,
    /// Maximum number of entries in a file: each has a slot in memory.
    pub file_entries_max: u64,
    /// Maximum memory for written entries that are cached for replication and apply.
    pub cache_bytes_max: u64,
    /// Maximum number of bytes accepted and not yet flushed; above it appending waits for the disk.
    pub unflushed_bytes_max: u64,
    /// Simulates a slow disk: additional duration of each flush, in milliseconds.
    #[cfg(test)]
    pub flush_delay_ms: std::sync::Arc<std::sync::atomic::AtomicU64>,
}

impl Default for WalOptions {
    fn default() -> WalOptions {
        WalOptions {
            place: WriterContext::Thread,
            file_bytes: 64 << 20,
            file_entries_max: 256 << 10,
            // Holds about a second of writes at full speed. A follower that is further behind is served from
            // disk.
            cache_bytes_max: 32 << 20,
            // Twice the admission limit, because a follower may receive entries that successive leaders
            // admitted.
            unflushed_bytes_max: 128 << 20,
            #[cfg(test)]
            flush_delay_ms: std::sync::Arc::default(),
        }
    }
}
