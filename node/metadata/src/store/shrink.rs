//! Gives back the space of deleted rows, by copying the others into a new file in bounded steps. redb's own
//! compaction would need a pause of all readers.
//!
//! Invariants, which hold under the lock for flushes:
//! - The copy has only rows of the database, and all of those before its cursor, because every flush writes
//!   to both.
//! - A fault of the copy only discards the copy. An unfinished one is removed at the next start.
//! - Both files have the same state when the copy takes the name, and no flush follows until that is durable.

use std::sync::Arc;

use quorumfs_blocks::disk::within_quota;

use super::check::CheckCursor;
use super::database::Database;
use super::files::{TemporaryFile, require_space, sync_directory_of, sync_file};
use super::overlay::{Base, Overlay};
use super::{MetadataStore, write_rows};
use crate::fault::StorageFault;

/// A smaller file is not worth a copy.
const FILE_BYTES_MIN: u64 = 16 << 20;
/// The most that a file without deleted rows takes per byte of its rows: pages may be half full, and redb
/// doubles the file when it grows.
const FILE_PER_ROW_BYTE: u64 = 5;

/// What the lock for flushes protects.
#[derive(Default)]
pub(super) struct Shrinking {
    /// The number of rows for which the file has grown.
    rows_max: u64,
    copy: Option<Draft>,
    /// Whether a power failure could bring the replaced file back.
    has_new_name: bool,
}

impl Shrinking {
    /// Discards what is known about a file that a Raft snapshot replaces.
    pub(super) fn forget_file(&mut self) {
        (self.rows_max, self.copy) = (0, None);
    }
}

struct Draft {
    database: Database,
    file: TemporaryFile,
    cursor: Option<CheckCursor>,
}

impl MetadataStore {
    /// Records that all rows have `bytes`, which reveals the deletions from before the store was opened.
    pub fn note_row_bytes(&self, bytes: u64) -> Result<(), StorageFault> {
        let mut shrinking = self.flushing.lock();
        let excess = self.file_bytes()? / (bytes * FILE_PER_ROW_BYTE).max(1);
        shrinking.rows_max = shrinking.rows_max.max(self.base().row_count()? * excess);
        Ok(())
    }

    /// Returns about how large a copy would be, if the file is large and has lost half of its rows.
    pub fn shrunk_bytes(&self) -> Result<Option<u64>, StorageFault> {
        let rows_max = self.flushing.lock().rows_max;
        let rows = self.base().row_count()?;
        if rows * 2 > rows_max {
            return Ok(None);
        }
        let file_bytes = self.file_bytes()?;
        Ok((file_bytes >= FILE_BYTES_MIN).then(|| file_bytes / (rows_max / rows.max(1)).max(1)))
    }

    /// Copies about `bytes_max` further bytes of rows. Returns `true` once the copy has replaced the file.
    /// Blocks, and makes a flush wait.
    ///
    /// # Errors
    /// Any [`StorageFault`]. The store is as before, and the next call begins again.
    pub fn shrink(&self, bytes_max: u64) -> Result<bool, StorageFault> {
        let mut shrinking = self.flushing.lock();
        let mut copy = match shrinking.copy.take() {
            Some(copy) => copy,
            None => self.begin_copy()?,
        };
        let mut rows = Overlay::new();
        let read = self
            .base()
            .visit(copy.cursor.take(), bytes_max, |table, key, value| {
                rows.set(table, key.into(), Some(value.into()));
            })?;
        self.write_to_copy(&copy, &rows)?;
        copy.cursor = read.next;
        if copy.cursor.is_some() {
            shrinking.copy = Some(copy);
            return Ok(false);
        }
        sync_file(&copy.file.0)?;
        let base = Arc::new(Base::open(Arc::new(copy.database))?);
        let rows_max = base.row_count()?;
        within_quota(|| std::fs::rename(&copy.file.0, &self.path))
            .map_err(StorageFault::io("put the smaller metadata database in place"))?;
        *shrinking = Shrinking {
            rows_max,
            copy: None,
            has_new_name: true,
        };
        self.adopt_corruption_of(base.database());
        let replaced = std::mem::replace(&mut self.state.lock().view.layers.base, base);
        drop(replaced);
        Ok(true)
    }

    fn begin_copy(&self) -> Result<Draft, StorageFault> {
        require_space(&self.path, 0, self.unflushed_bytes_max()?)?;
        let file = self.temporary_file();
        Ok(Draft {
            database: Database::create(&file.0, self.options.cache_bytes)?,
            file,
            cursor: None,
        })
    }

    /// Leaves the space that the next flush needs.
    fn write_to_copy(&self, copy: &Draft, rows: &Overlay) -> Result<(), StorageFault> {
        let needed_bytes = self.flush_bytes_max(rows.row_count(), rows.bytes())?;
        require_space(
            &self.path,
            rows.bytes(),
            needed_bytes + self.unflushed_bytes_max()?,
        )?;
        write_rows(&copy.database, rows)
    }

    /// Prepares the flush of `frozen`, which gets the space of the copy if it needs that.
    pub(super) fn prepare_flush(
        &self,
        shrinking: &mut Shrinking,
        frozen: &Overlay,
    ) -> Result<(), StorageFault> {
        if shrinking.has_new_name {
            sync_directory_of(&self.path)?;
            shrinking.has_new_name = false;
        }
        shrinking.rows_max = shrinking.rows_max.max(self.base().row_count()?);
        let copy = shrinking.copy.take();
        let copy = copy.filter(|copy| self.write_to_copy(copy, frozen).is_ok());
        self.check_space(frozen)?;
        shrinking.copy = copy;
        Ok(())
    }
}
