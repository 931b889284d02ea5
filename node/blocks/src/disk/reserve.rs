//! Divides the last free space of a disk among the stores, and sizes the log, on which that division depends.
//!
//! Invariant: the chunk store never takes the space that a restore needs, not even in order to free space.
//!
//! New data leaves 1/16 of the disk free for the log, the metadata and deletes: at least 23 MiB, at most
//! 256 MiB, and 48 MiB under a filesystem quota. The rewriting of segments may use 5/8 of that reserve and
//! compaction 3/8, so both work on a full disk. Both always leave what a restore needs, which is the size of
//! a log file plus 5 MiB.

use super::{DiskSpace, QUOTA_RESERVE_BYTES};

/// An upper bound on the bytes that the database's own metadata adds to a flush.
pub const FLUSH_MARGIN_BYTES: u64 = 4 << 20;
/// The default limit of the reserve.
pub const BYTES_MAX: u64 = 256 << 20;
/// Maximum size of a log file. Even an empty log occupies two files.
pub const LOG_FILE_BYTES_MAX: u64 = 16 << 20;
/// The space for the rows that a restore changes between two flushes.
const RESTORE_ROWS_BYTES: u64 = 1 << 20;
/// The space in which compaction and the rewriting of segments work on a full disk.
const WORKING_BYTES_MIN: u64 = 10 << 20;

/// Returns the unit of the log's bounds on a disk of `capacity_bytes`: the log takes several units, and a
/// small disk must have space for data.
pub fn log_unit_bytes(capacity_bytes: u64) -> u64 {
    (capacity_bytes / 64).clamp(8 << 20, 64 << 20)
}

/// Returns the free space that a restore needs: a new log file and a flush of the metadata must fit.
pub fn needed_for_restores(log_file_bytes: u64, flush_bytes: u64) -> u64 {
    log_file_bytes + flush_bytes
}

/// Returns the free space that other commands need if they increase disk usage.
pub fn needed_for_commands(log_file_bytes: u64, overlay_bytes: u64) -> u64 {
    2 * log_file_bytes + overlay_bytes
}

/// The bytes that each kind of write to the chunk store leaves free, in descending order.
#[derive(Clone, Copy, Debug)]
pub struct Reserve {
    /// Left by new data.
    pub after_writes: u64,
    /// Left by the compaction of chunks.
    pub after_compaction: u64,
    /// Left by the rewriting of sparse segments.
    pub after_moves: u64,
}

impl Reserve {
    /// Returns the reserve of `disk`. The limit `bytes_max` takes precedence, for a store that has no log
    /// beside it.
    pub fn of(disk: &DiskSpace, bytes_max: u64) -> Reserve {
        let log_file_bytes = log_unit_bytes(disk.capacity_bytes).min(LOG_FILE_BYTES_MAX);
        let for_restores = needed_for_restores(log_file_bytes, FLUSH_MARGIN_BYTES + RESTORE_ROWS_BYTES);
        let share = if disk.is_under_quota {
            QUOTA_RESERVE_BYTES
        } else {
            disk.capacity_bytes / 16
        };
        let after_writes = share.max(for_restores + WORKING_BYTES_MIN).min(bytes_max);
        let after_moves = for_restores
            .min(after_writes.saturating_sub(WORKING_BYTES_MIN))
            .max(after_writes / 8 * 3);
        Reserve {
            after_writes,
            after_compaction: after_moves + (after_writes - after_moves) * 2 / 5,
            after_moves,
        }
    }
}
