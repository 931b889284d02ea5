//! Limits what deletions add to the history once the metadata reserve is nearly used up.
//!
//! Deleting a file that a snapshot contains takes more metadata than it frees. Without a limit, a large tree
//! would take the space that is needed to delete the snapshot. Restores stop at the same point, and ordinary
//! deletions must work after them, so the history may still grow a little.

use parking_lot::Mutex;

/// The number of rows by which the history may still grow. Most of a row only moves there, so they add about
/// a MiB.
const LAST_ROWS: u64 = 4096;

/// The number of rows at which the history is full, if the reserve is nearly used up.
#[derive(Default)]
pub(super) struct HistoryLimit(Mutex<Option<u64>>);

impl HistoryLimit {
    /// Whether a history of `rows` may not grow. The first call of a shortage sets the limit.
    pub(super) fn is_exceeded(&self, rows: u64) -> bool {
        rows > *self.0.lock().get_or_insert(rows + LAST_ROWS)
    }

    /// Ends the shortage.
    pub(super) fn lift(&self) {
        *self.0.lock() = None;
    }
}
