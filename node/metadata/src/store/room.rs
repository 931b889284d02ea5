//! Decides whether a flush fits on the disk, because redb does not survive a full disk during a commit.
//!
//! An estimate of one page for each row decides while there is space. It is many times too high for rows that
//! share their pages, as those of a deleted folder do. A flush that fails it is therefore *rehearsed*: it is
//! committed to a second instance of the database, which keeps its writes in memory and counts them.
//!
//! Invariant: a flush that makes the rows grow leaves [`FLUSH_MARGIN_BYTES`] free. That space is for the
//! flushes of deletions, and for the copy that then [shrinks](super::shrink) the file.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorumfs_blocks::disk::reserve::FLUSH_MARGIN_BYTES;

use super::database::Database;
use super::files::{available_bytes, require_space};
use super::overlay::Overlay;
use super::{MetadataStore, write_rows};
use crate::fault::StorageFault;

/// Minimum number of bytes that redb writes for a changed row.
const PAGE_BYTES: u64 = 4096;
/// The space that every write leaves for the filesystem's own records.
pub(super) const LAST_BYTES: u64 = 512 << 10;
/// With a small page cache, a rehearsal writes early, and so ends soon if it does not fit.
const REHEARSAL_CACHE_BYTES: usize = 8 << 20;

/// Estimates what a commit of `rows` with `bytes` in all writes to a database of `file_bytes`.
pub(super) fn written_bytes_max(rows: u64, bytes: u64, file_bytes: u64) -> u64 {
    // redb copies each changed page, in the worst case the entire file. New rows need additional pages, which
    // are two thirds full.
    (rows * PAGE_BYTES).min(file_bytes) + bytes * 2
}

/// Estimates what a flush of `overlay` writes to a large database.
pub(super) fn page_bytes(overlay: &Overlay) -> u64 {
    written_bytes_max(overlay.row_count(), overlay.bytes(), u64::MAX)
}

impl MetadataStore {
    /// Returns the free space that suffices to flush everything that has been applied.
    pub fn unflushed_bytes_max(&self) -> Result<u64, StorageFault> {
        let layers = self.state.lock().view.layers.clone();
        let overlays = layers.frozen.iter().chain([&layers.active]);
        let rows = overlays.clone().map(|overlay| overlay.row_count()).sum();
        self.flush_bytes_max(rows, overlays.map(|overlay| overlay.bytes()).sum())
    }

    fn flush_bytes_max(&self, rows: u64, bytes: u64) -> Result<u64, StorageFault> {
        Ok(written_bytes_max(rows, bytes, self.file_bytes()?) + FLUSH_MARGIN_BYTES)
    }

    /// Fails with [`StorageFault::NoSpace`] unless `frozen` can be written. No commit may run meanwhile.
    pub(super) fn check_space(&self, frozen: &Overlay) -> Result<(), StorageFault> {
        let needed_bytes = self.flush_bytes_max(frozen.row_count(), frozen.bytes())?;
        match require_space(&self.path, frozen.bytes(), needed_bytes) {
            Err(refusal @ StorageFault::NoSpace { .. }) => {
                let needed_bytes = self.rehearsed_bytes(frozen).ok_or(refusal)?;
                require_space(&self.path, 0, needed_bytes)
            }
            checked => checked,
        }
    }

    /// Returns the free space that writing `frozen` needs; `None` if that is more than there is, or unknown.
    fn rehearsed_bytes(&self, frozen: &Overlay) -> Option<u64> {
        let limit_bytes = available_bytes(&self.path, 0, 0).ok()?.checked_sub(LAST_BYTES)?;
        let left_bytes = Arc::new(AtomicU64::new(limit_bytes));
        let cache_bytes = self.options.cache_bytes.min(REHEARSAL_CACHE_BYTES);
        let database = Database::rehearse(&self.path, cache_bytes, left_bytes.clone()).ok()?;
        let growth_bytes = write_rows(&database, frozen).ok()?;
        let written_bytes = limit_bytes - left_bytes.load(Ordering::Relaxed);
        let margin_bytes = if growth_bytes < 0 {
            LAST_BYTES
        } else {
            FLUSH_MARGIN_BYTES
        };
        // The real commit chooses other pages, and also writes their checksums.
        Some(written_bytes + written_bytes / 8 + margin_bytes)
    }
}
