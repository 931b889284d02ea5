//! Gives back the space of deleted rows, by copying the others into a new file in bounded steps. redb's own
//! compaction would need a pause of all readers.
//!
//! Invariants, which hold under the lock for flushes:
//! - The copy has only rows of the database, and all of those before its cursor, because every flush writes
//!   to both.
//! - A fault of the copy only discards the copy. An unfinished one is removed at the next start.
//! - Both files have the same state when the copy takes the name, and no flush follows until that is durable.

use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorumfs_blocks::disk::within_quota;

use super::check::CheckCursor;
use super::database::Database;
use super::files::{TemporaryFile, available_bytes, require_space, sync_directory_of, sync_file};
use super::overlay::{Base, Overlay};
use super::room::{LAST_BYTES, written_bytes_max};
use super::{MetadataStore, write_rows};
use crate::fault::StorageFault;

/// A smaller file is not worth a copy.
const FILE_BYTES_MIN: u64 = 16 << 20;
/// The most that a file without deleted rows takes per byte of its rows: pages may be half full, and redb
/// doubles the file when it grows.
const FILE_PER_ROW_BYTE: u64 = 5;
/// The most that a copy usually takes per byte of its rows.
const COPY_PER_ROW_BYTE: u64 = 2;
/// For this time after a copy has failed, the next one needs a further free byte per byte of its rows. Each
/// attempt may fill the disk, so one that cannot succeed must not be repeated at once.
const FAILURE_TIME: Duration = Duration::from_secs(600);
/// Even on a full disk, a copy must give back this much, and a quarter of the file.
const GAIN_BYTES_MIN: u64 = 2 << 20;

/// What the lock for flushes protects.
#[derive(Default)]
pub(super) struct Shrinking {
    /// The number of rows for which the file has grown.
    rows_max: u64,
    /// A lower bound on the bytes of all rows, which saves reading them while a copy cannot fit.
    row_bytes_min: i64,
    /// The bytes that must be deleted before the next copy, because even a new file may have much slack.
    due_removal_bytes: i64,
    /// The unfinished copy, or the reason why a flush has discarded it.
    copy: Option<Result<Draft, StorageFault>>,
    /// When recent copies have failed.
    failures: Vec<Instant>,
    /// Whether a power failure could bring the replaced file back.
    has_new_name: bool,
}

impl Shrinking {
    /// Discards what is known about a file that a Raft snapshot replaces.
    pub(super) fn forget_file(&mut self) {
        *self = Shrinking {
            has_new_name: self.has_new_name,
            ..Shrinking::default()
        };
    }

    /// Records by how many bytes a flush has made the rows grow.
    pub(super) fn note_growth(&mut self, bytes: i64) {
        self.row_bytes_min += bytes;
        self.due_removal_bytes += bytes.min(0);
    }

    /// Returns the number of copies that have failed within [`FAILURE_TIME`], and forgets the others.
    fn count_failures(&mut self) -> u64 {
        self.failures.retain(|at| at.elapsed() < FAILURE_TIME);
        self.failures.len() as u64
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

    /// Whether a copy fits on the disk, and would give back space. Unlike [`MetadataStore::shrunk_bytes`],
    /// this measures the rows, and reads at most as much as is free. It is meant for a disk that is nearly
    /// full, where an estimate that is too high would keep it so. Blocks.
    pub fn has_space_to_shrink(&self) -> Result<bool, StorageFault> {
        let file = std::fs::metadata(&self.path);
        let file = file.map_err(StorageFault::io("get the size of the metadata database"))?;
        let occupied_bytes = file.blocks() * 512;
        let useful_bytes = occupied_bytes.saturating_sub(GAIN_BYTES_MIN.max(occupied_bytes / 4));
        let free_bytes = available_bytes(&self.path, 0, 0)?.saturating_sub(2 * LAST_BYTES);
        let (base, known_bytes, failures) = {
            let mut shrinking = self.flushing.lock();
            if shrinking.due_removal_bytes > 0 {
                return Ok(false);
            }
            (self.base(), shrinking.row_bytes_min, shrinking.count_failures())
        };
        let row_bytes_max =
            (useful_bytes / COPY_PER_ROW_BYTE).min(free_bytes / (COPY_PER_ROW_BYTE + failures));
        if known_bytes.max(0) >= row_bytes_max as i64 {
            return Ok(false);
        }
        // Reading beyond the limit keeps each small deletion from causing another measurement.
        let read = base.visit(None, 2 * row_bytes_max, |_, _, _| {})?;
        let mut shrinking = self.flushing.lock();
        if Arc::ptr_eq(base.database(), self.base().database()) {
            shrinking.row_bytes_min += read.bytes as i64 - known_bytes;
        }
        Ok(read.bytes < row_bytes_max)
    }

    /// Copies about `bytes_max` further bytes of rows. Returns `true` once the copy has replaced the file.
    /// Blocks, and makes a flush wait.
    ///
    /// # Errors
    /// Any [`StorageFault`], also if a flush has needed the space of the copy. The store is as before, and
    /// the next call begins again.
    pub fn shrink(&self, bytes_max: u64) -> Result<bool, StorageFault> {
        let mut shrinking = self.flushing.lock();
        let copied = self.copy_slice(&mut shrinking, bytes_max);
        if copied.is_err() {
            shrinking.failures.retain(|at| at.elapsed() < FAILURE_TIME);
            shrinking.failures.push(Instant::now());
        }
        copied
    }

    fn copy_slice(&self, shrinking: &mut Shrinking, bytes_max: u64) -> Result<bool, StorageFault> {
        let mut copy = match shrinking.copy.take() {
            Some(copy) => copy?,
            None => self.begin_copy()?,
        };
        let mut rows = Overlay::new();
        let read = self
            .base()
            .visit(copy.cursor.take(), bytes_max, |table, key, value| {
                rows.set(table, key.into(), Some(value.into()));
            })?;
        // These rows are neighbours, so they share their pages. The overlay's bytes include more for each
        // row than redb adds.
        let slice_bytes = rows.bytes() + read.bytes;
        require_space(&self.path, read.bytes, slice_bytes + LAST_BYTES)?;
        write_rows(&copy.database, &rows)?;
        copy.cursor = read.next;
        if copy.cursor.is_some() {
            shrinking.copy = Some(Ok(copy));
            return Ok(false);
        }
        sync_file(&copy.file.0)?;
        let base = Arc::new(Base::open(Arc::new(copy.database))?);
        let rows_max = base.row_count()?;
        within_quota(|| std::fs::rename(&copy.file.0, &self.path))
            .map_err(StorageFault::io("put the smaller metadata database in place"))?;
        *shrinking = Shrinking {
            rows_max,
            row_bytes_min: shrinking.row_bytes_min,
            due_removal_bytes: shrinking.row_bytes_min / 4,
            copy: None,
            failures: Vec::new(),
            has_new_name: true,
        };
        self.adopt_corruption_of(base.database());
        let replaced = std::mem::replace(&mut self.state.lock().view.layers.base, base);
        drop(replaced);
        Ok(true)
    }

    fn begin_copy(&self) -> Result<Draft, StorageFault> {
        require_space(&self.path, 0, 2 * LAST_BYTES)?;
        let file = self.temporary_file();
        Ok(Draft {
            database: Database::create(&file.0, self.options.cache_bytes)?,
            file,
            cursor: None,
        })
    }

    /// Writes a flush to the copy, if it then fits into the database too.
    fn write_to_copy(&self, copy: Draft, frozen: &Overlay) -> Result<Draft, StorageFault> {
        let copy_bytes = std::fs::metadata(&copy.file.0).map_or(u64::MAX, |file| file.len());
        let needed_bytes = written_bytes_max(frozen.row_count(), frozen.bytes(), copy_bytes);
        require_space(&self.path, frozen.bytes(), needed_bytes + LAST_BYTES)?;
        write_rows(&copy.database, frozen)?;
        self.check_space(frozen)?;
        Ok(copy)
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
        shrinking.copy = copy.map(|copy| self.write_to_copy(copy?, frozen));
        if matches!(shrinking.copy, Some(Ok(_))) {
            Ok(())
        } else {
            self.check_space(frozen)
        }
    }
}
