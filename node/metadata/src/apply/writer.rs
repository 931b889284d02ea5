//! Reads and writes rows for a batch, and keeps the undo log that rolls back a rejected mutation.
//!
//! Invariant: only `apply` has the view mutably. A feature writes rows through the undo log, and changes its
//! own part of the summary.

use std::ops::Deref;
use std::sync::Arc;

use quorumfs_proto::scope::Owner;
use quorumfs_proto::{InodeNumber, SessionId, Timestamp};

use crate::backups::state::BackupState;
use crate::command::{Effects, TooFragmented};
use crate::fault::{Failure, StorageFault};
use crate::identities::state::IdentityState;
use crate::journal::state::Recording;
use crate::objects::state::ObjectState;
use crate::omissions::index::OmissionIndex;
use crate::quotas::state::QuotaState;
use crate::sessions::state::SessionState;
use crate::snapshots::state::SnapshotCatalog;
use crate::store::overlay::Cell;
use crate::tables::{ExtentRecord, Meta, Position, Record as _, RowKey, Rows, Table};
use crate::tokens::TokenId;
use crate::tokens::linked_directories::LinkedDirectories;
use crate::tokens::scope_index::ScopeIndex;
use crate::unlinked::state::UnlinkedState;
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
    /// Only snapshots older than this log index, at which the inode lost its last name. Newer snapshots must
    /// not retain its data.
    Before(u64),
    /// No snapshot. Used for access times and most quota recounts, since otherwise one `grep -r` would copy
    /// every inode.
    None,
}

/// A batch's private, writable copy of the state. It dereferences to a view that includes its writes.
pub(crate) struct RowWriter {
    pub(super) view: View,
    /// The index of the entry that is being applied.
    pub(crate) index: u64,
    /// The effective time of that entry.
    pub(crate) now: Timestamp,
    /// The side effects of that entry.
    pub(crate) effects: Effects,
    /// All writes since the batch began, in order.
    undo_log: Vec<Change>,
    /// Set by a mutation that stopped because it would replace too many extents.
    pub(super) too_fragmented: Option<TooFragmented>,
    /// The sessions to notify about a file's locks, because their request was granted or dropped, or another
    /// session wants a lock.
    pub(crate) lock_news: Vec<(SessionId, InodeNumber)>,
    /// The snapshots that must not see the current changes.
    pub(crate) kept_for: KeptFor,
    /// The extents that the entry has saved for snapshots: each is one more reference to its chunk.
    pub(crate) saved_extents: Vec<ExtentRecord>,
    /// A fault from reading a row. Row writes cannot return errors, so it is reported at the end of the
    /// entry.
    pub(crate) fault: Option<StorageFault>,
}

impl Deref for RowWriter {
    type Target = View;

    fn deref(&self) -> &View {
        &self.view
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

    /// Like [`RowWriter::remove`], but writes no tombstone for an absent row. Returns whether the row
    /// existed.
    pub(crate) fn remove_existing<R: Rows>(&mut self, key: &R::Key) -> Result<bool, StorageFault> {
        let exists = self.contains::<R>(key)?;
        if exists {
            self.remove::<R>(key);
        }
        Ok(exists)
    }

    fn set(&mut self, table: Table, key: RowKey, cell: Cell) {
        if table.has_history()
            && self.summary.snapshots.count() > 0
            && let Err(fault) = self.save_for_snapshots(table, &key, &cell)
        {
            self.fault = Some(fault);
        }
        if matches!(table, Table::Dirents | Table::Inodes)
            && let Err(fault) = self.keep_sorted(table, &key, &cell)
        {
            self.fault = Some(fault);
        }
        let previous = Arc::make_mut(&mut self.view.layers.active).set(table, key.clone(), cell);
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
        let undo_length = self.undo_log.len();
        let lock_news_length = self.lock_news.len();
        let summary = self.summary.clone();
        let result = work(self);
        if result.is_err() {
            let active = Arc::make_mut(&mut self.view.layers.active);
            for change in self.undo_log.drain(undo_length..).rev() {
                active.restore(change.table, change.key, change.previous);
            }
            self.lock_news.truncate(lock_news_length);
            self.view.summary = summary;
        }
        result
    }

    /// Returns the number of rows that the batch has written so far, counting repeated writes.
    pub(crate) fn write_count(&self) -> usize {
        self.undo_log.len()
    }

    /// Ends the batch at `position`. Returns the new state, and the writes that led to it.
    pub(crate) fn finish(mut self, position: Position) -> (View, Vec<Change>) {
        self.view.summary.position = position;
        self.put::<Meta>(&(), &self.summary.meta());
        (self.view, self.undo_log)
    }
}

/// The features' parts of the summary. Their fields and mutating methods are private to each feature.
impl RowWriter {
    pub(crate) fn count_directory_move(&mut self) {
        self.view.summary.directory_moves += 1;
    }

    pub(crate) fn backups_mut(&mut self) -> &mut BackupState {
        &mut self.view.summary.backups
    }

    pub(crate) fn identities_mut(&mut self) -> &mut IdentityState {
        &mut self.view.summary.identities
    }

    pub(crate) fn people_mut(&mut self) -> &mut Arc<crate::people::People> {
        &mut self.view.summary.people
    }

    /// Keeps the index of [`crate::tokens::owners`] up to date.
    pub(crate) fn set_token_owner(&mut self, id: TokenId, owner: Option<Owner>) {
        let owners = &mut self.view.summary.token_owners;
        match owner {
            Some(owner) => owners.insert(id, owner),
            None => owners.remove(&id),
        };
    }

    pub(crate) fn links_mut(&mut self) -> &mut LinkedDirectories {
        &mut self.view.summary.links
    }

    pub(crate) fn objects_mut(&mut self) -> &mut ObjectState {
        &mut self.view.summary.objects
    }

    pub(crate) fn omissions_mut(&mut self) -> &mut OmissionIndex {
        &mut self.view.summary.omissions
    }

    pub(crate) fn quotas_mut(&mut self) -> &mut QuotaState {
        &mut self.view.summary.quotas
    }

    pub(crate) fn recording_mut(&mut self) -> &mut Recording {
        &mut self.view.summary.recording
    }

    pub(crate) fn scopes_mut(&mut self) -> &mut ScopeIndex {
        Arc::make_mut(&mut self.view.summary.scopes)
    }

    pub(crate) fn sessions_mut(&mut self) -> &mut SessionState {
        &mut self.view.summary.sessions
    }

    pub(crate) fn snapshots_mut(&mut self) -> &mut SnapshotCatalog {
        &mut self.view.summary.snapshots
    }

    pub(crate) fn unlinked_mut(&mut self) -> &mut UnlinkedState {
        &mut self.view.summary.unlinked
    }
}
