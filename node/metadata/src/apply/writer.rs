//! Reads and writes rows for a batch, and keeps the undo log that rolls back a rejected mutation.

use std::sync::Arc;

use quorumfs_proto::{InodeNumber, SessionId, Timestamp};

use crate::command::{Applied, ApplyResult, Effects, TooFragmented};
use crate::fault::StorageFault;
use crate::snapshots::apply::saving::Saving;
use crate::snapshots::tables::History;
use crate::store::overlay::{Cell, Direction, KeyRange, Layers};
use crate::store::summary::Summary;
use crate::tables::{Inodes, Record as _, RowKey, RowOf, Rows, Table};

/// A row that was written, and its previous cell in the active overlay.
pub(crate) struct Change {
    pub(crate) table: Table,
    pub(crate) key: RowKey,
    pub(crate) previous: Option<Cell>,
}

/// A batch's private, writable copy of the state.
pub(crate) struct RowWriter {
    pub(crate) layers: Layers,
    pub(crate) summary: Summary,
    /// The index of the entry that is being applied.
    pub(crate) index: u64,
    /// All writes since the batch began, in order.
    pub(crate) undo_log: Vec<Change>,
    /// Set by a mutation that stopped because it would replace too many extents.
    pub(crate) too_fragmented: Option<TooFragmented>,
    /// The sessions to notify about a file's locks, because their request was granted or dropped, or another session wants a lock.
    pub(crate) lock_news: Vec<(SessionId, InodeNumber)>,
    /// The copy-on-write state of the current entry.
    pub(crate) saving: Saving,
}

/// A savepoint to which a [`RowWriter`] can be rolled back.
pub(crate) struct Mark {
    undo_length: usize,
    lock_news_length: usize,
    summary: Summary,
}

impl RowWriter {
    pub(crate) fn new(layers: Layers, summary: Summary) -> RowWriter {
        RowWriter {
            layers,
            summary,
            index: 0,
            undo_log: Vec::new(),
            too_fragmented: None,
            lock_news: Vec::new(),
            saving: Saving::default(),
        }
    }

    pub(crate) fn get<R: Rows>(&self, key: &R::Key) -> Result<Option<R::Value>, StorageFault> {
        self.layers.get::<R>(key)
    }

    /// Returns the keys and values of at most `max` rows.
    pub(crate) fn collect<R: Rows>(
        &self,
        range: KeyRange,
        max: usize,
    ) -> Result<Vec<RowOf<R>>, StorageFault> {
        self.layers.scan::<R>(range, Direction::Up)?.take(max).collect()
    }

    /// Returns at most `max` keys. Values, which may be large, are not read.
    pub(crate) fn collect_keys<R: Rows>(
        &self,
        range: KeyRange,
        max: usize,
    ) -> Result<Vec<R::Key>, StorageFault> {
        let keys = self.layers.scan_keys::<R>(range, Direction::Up)?;
        keys.take(max).collect()
    }

    pub(crate) fn put<R: Rows>(&mut self, key: &R::Key, value: &R::Value) {
        let encoded = value.encode(self.summary.feature_level);
        self.set(R::TABLE, R::key(key), Some(Arc::from(&encoded[..])));
    }

    pub(crate) fn remove<R: Rows>(&mut self, key: &R::Key) {
        self.set(R::TABLE, R::key(key), None);
    }

    pub(crate) fn set(&mut self, table: Table, key: RowKey, cell: Cell) {
        if table.has_history()
            && !self.summary.snapshots.is_empty()
            && let Some((key, before)) =
                self.saving
                    .entry_for(&self.layers, &self.summary, (table, &key), &cell)
        {
            self.put::<History>(&key, &before);
        }
        if matches!(table, Table::Dirents | Table::Inodes)
            && let Err(fault) = self.keep_sorted(table, &key, &cell)
        {
            self.saving.fault = Some(fault);
        }
        let previous = Arc::make_mut(&mut self.layers.active).set(table, key.clone(), cell);
        if matches!(table, Table::Inodes | Table::Xattrs)
            && let Err(fault) = self.keep_summarized(&key)
        {
            self.saving.fault = Some(fault);
        }
        self.undo_log.push(Change { table, key, previous });
    }

    /// Sets the root directory's timestamps that are still unset. The root is created before any time is known, so this happens
    /// when the feature level first allows it.
    pub(crate) fn initialize_root_times(&mut self, now: Timestamp) -> Result<(), StorageFault> {
        let Some(mut root) = self.get::<Inodes>(&InodeNumber::ROOT)? else {
            return Err(StorageFault::inconsistent("there is no root directory"));
        };
        let times = [
            &mut root.attributes.atime,
            &mut root.attributes.mtime,
            &mut root.attributes.ctime,
            &mut root.attributes.birth_time,
        ];
        for time in times.into_iter().filter(|time| **time == Timestamp::default()) {
            *time = now;
        }
        self.put::<Inodes>(&InodeNumber::ROOT, &root);
        Ok(())
    }

    pub(crate) fn mark(&self) -> Mark {
        Mark {
            undo_length: self.undo_log.len(),
            lock_news_length: self.lock_news.len(),
            summary: self.summary.clone(),
        }
    }

    pub(crate) fn roll_back(&mut self, mark: Mark) {
        let active = Arc::make_mut(&mut self.layers.active);
        for change in self.undo_log.drain(mark.undo_length..).rev() {
            active.restore(change.table, change.key, change.previous);
        }
        self.lock_news.truncate(mark.lock_news_length);
        self.summary = mark.summary;
    }
}

/// Returns a result without side effects on the chunk store or on leases.
pub(crate) fn without_effects(result: ApplyResult) -> Applied {
    Applied {
        result,
        effects: Effects::default(),
    }
}
