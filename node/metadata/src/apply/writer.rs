//! Reads and writes rows for a batch, and keeps the undo log that rolls back a rejected mutation.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use quorumfs_proto::{InodeNumber, SessionId, Timestamp};

use crate::command::{Effects, TooFragmented};
use crate::fault::{Failure, StorageFault};
use crate::store::overlay::Cell;
use crate::tables::{ExtentRecord, Record as _, RowKey, Rows, Table};
use crate::view::View;

/// A row that was written, and its previous cell in the active overlay.
pub(crate) struct Change {
    pub(crate) table: Table,
    pub(crate) key: RowKey,
    previous: Option<Cell>,
}

/// The snapshots that must not see a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeptFor {
    All,
    /// Only snapshots older than this log index, at which the inode lost its last name. Newer snapshots must not retain its data.
    Before(u64),
    /// No snapshot. Used for access times and most quota recounts, since otherwise one `grep -r` would copy every inode.
    None,
}

/// A batch's private, writable copy of the state. It dereferences to a view that includes its writes.
pub(crate) struct RowWriter {
    pub(crate) view: View,
    /// The index of the entry that is being applied.
    pub(crate) index: u64,
    /// The effective time of that entry.
    pub(crate) now: Timestamp,
    /// The side effects of that entry.
    pub(crate) effects: Effects,
    /// All writes since the batch began, in order.
    pub(crate) undo_log: Vec<Change>,
    /// Set by a mutation that stopped because it would replace too many extents.
    pub(crate) too_fragmented: Option<TooFragmented>,
    /// The sessions to notify about a file's locks, because their request was granted or dropped, or another session wants a lock.
    pub(crate) lock_news: Vec<(SessionId, InodeNumber)>,
    /// The snapshots that must not see the current changes.
    pub(crate) kept_for: KeptFor,
    /// The extents that the entry has saved for snapshots: each is one more reference to its chunk.
    pub(crate) saved_extents: Vec<ExtentRecord>,
    /// A fault from reading a row. Row writes cannot return errors, so it is reported at the end of the entry.
    pub(crate) fault: Option<StorageFault>,
}

impl Deref for RowWriter {
    type Target = View;

    fn deref(&self) -> &View {
        &self.view
    }
}

impl DerefMut for RowWriter {
    fn deref_mut(&mut self) -> &mut View {
        &mut self.view
    }
}

impl RowWriter {
    pub(crate) fn new(view: View) -> RowWriter {
        RowWriter {
            view,
            index: 0,
            now: Timestamp::default(),
            effects: Effects::default(),
            undo_log: Vec::new(),
            too_fragmented: None,
            lock_news: Vec::new(),
            kept_for: KeptFor::All,
            saved_extents: Vec::new(),
            fault: None,
        }
    }

    pub(crate) fn put<R: Rows>(&mut self, key: &R::Key, value: &R::Value) {
        let encoded = value.encode(self.summary.feature_level);
        self.set(R::TABLE, R::key(key), Some(Arc::from(&encoded[..])));
    }

    pub(crate) fn remove<R: Rows>(&mut self, key: &R::Key) {
        self.set(R::TABLE, R::key(key), None);
    }

    /// Writes a row, or removes it if `value` is the default, which readers assume for an absent row.
    pub(crate) fn put_or_remove<R: Rows<Value: Default + PartialEq>>(
        &mut self,
        key: &R::Key,
        value: &R::Value,
    ) {
        if *value == R::Value::default() {
            self.remove::<R>(key);
        } else {
            self.put::<R>(key, value);
        }
    }

    /// Like [`RowWriter::remove`], but writes no tombstone for an absent row. Returns whether the row existed.
    pub(crate) fn remove_existing<R: Rows>(&mut self, key: &R::Key) -> Result<bool, StorageFault> {
        let exists = self.contains::<R>(key)?;
        if exists {
            self.remove::<R>(key);
        }
        Ok(exists)
    }

    fn set(&mut self, table: Table, key: RowKey, cell: Cell) {
        if table.has_history()
            && !self.summary.snapshots.is_empty()
            && let Err(fault) = self.save_for_snapshots(table, &key, &cell)
        {
            self.fault = Some(fault);
        }
        if matches!(table, Table::Dirents | Table::Inodes)
            && let Err(fault) = self.keep_sorted(table, &key, &cell)
        {
            self.fault = Some(fault);
        }
        let previous = Arc::make_mut(&mut self.layers.active).set(table, key.clone(), cell);
        if matches!(table, Table::Inodes | Table::Xattrs)
            && let Err(fault) = self.keep_summarized(&key)
        {
            self.fault = Some(fault);
        }
        self.undo_log.push(Change { table, key, previous });
    }

    /// Runs `work`, and rolls back its writes if it fails.
    pub(crate) fn atomically<T>(
        &mut self,
        work: impl FnOnce(&mut RowWriter) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let (undo_length, lock_news_length) = (self.undo_log.len(), self.lock_news.len());
        let summary = self.summary.clone();
        let result = work(self);
        if result.is_err() {
            let active = Arc::make_mut(&mut self.view.layers.active);
            for change in self.undo_log.drain(undo_length..).rev() {
                active.restore(change.table, change.key, change.previous);
            }
            self.lock_news.truncate(lock_news_length);
            self.summary = summary;
        }
        result
    }
}
