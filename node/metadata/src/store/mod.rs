//! The metadata store, which owns the database file and the two overlays, and freezes and flushes them.
//!
//! Invariants:
//!
//! - The database always holds the complete state at some log index, because one durable transaction writes
//!   both the frozen overlay and that index.
//! - Views are consistent: all layers change together under the `state` lock, which is held only briefly.
//! - Only one flush, snapshot installation or step of [`shrink`] runs at a time (`flushing`). Applies and
//!   views do not wait for it.
//!
//! Commits use redb's `Immediate` durability and quick repair, so the file opens after a crash without a full
//! scan. redb cannot recover from a full disk during a commit, so a flush starts only if it has [`room`].

pub(crate) mod check;
pub(crate) mod database;
mod digest;
mod files;
pub(crate) mod overlay;
pub(crate) mod raft_snapshot;
mod room;
mod shrink;
pub(crate) mod summary;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use quorumfs_proto::command::{NewInode, NewKind};
use quorumfs_proto::layout::LayoutTable;
use quorumfs_proto::{InodeNumber, SessionId, Timestamp};

use self::database::{CorruptionSignal, Database};
use self::files::{
    INSTALLATION, TemporaryFile, remove_leftover, remove_unfinished_installations, sync_directory_of,
    sync_file,
};
use self::overlay::{Base, Layers, Overlay};
use self::shrink::Shrinking;
use self::summary::Summary;
use super::command::{Applied, LogCommand};
use super::fault::StorageFault;
use super::limits::level;
use super::lineage::{EntryKind, LogPoint};
use super::tables::{
    FORMAT, Format, InodeRecord, Inodes, Meta, MetaRecord, Position, Record as _, Replicas, Rows, Table,
};
use super::view::View;
use crate::apply::writer::{Change, RowWriter};

/// The permissions of a new root directory.
const ROOT_MODE: u16 = 0o755;

/// The default size limit of the active overlay. Flushing an overlay of this size takes about a second.
const OVERLAY_BYTES_MAX: u64 = 64 << 20;
/// The default size of redb's page cache. The kernel also caches the file, so a miss usually costs only two
/// cached reads and a checksum.
const CACHE_BYTES: usize = 96 << 20;

/// Options of a metadata store.
#[derive(Clone, Copy, Debug)]
pub struct MetadataOptions {
    /// Above this many bytes of overlay, callers of [`Batch::apply`] should wait for a flush.
    pub overlay_bytes_max: u64,
    /// Memory for the database's page cache.
    pub cache_bytes: usize,
}

impl Default for MetadataOptions {
    fn default() -> MetadataOptions {
        MetadataOptions {
            overlay_bytes_max: OVERLAY_BYTES_MAX,
            cache_bytes: CACHE_BYTES,
        }
    }
}

/// The metadata of one node.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct MetadataStore {
    path: PathBuf,
    options: MetadataOptions,
    state: Mutex<StoreState>,
    flushing: Mutex<Shrinking>,
    /// The number in the name of the next file that is to replace the database.
    installations: AtomicU64,
    corruption: CorruptionSignal,
}

impl MetadataStore {
    /// Opens the database file at `path`, or creates it with an empty root directory.
    ///
    /// # Errors
    /// [`StorageFault`] if the file cannot be opened, is corrupt, or was written by a newer version.
    pub fn open(path: &Path, options: MetadataOptions) -> Result<MetadataStore, StorageFault> {
        remove_unfinished_installations(path)?;
        if !path
            .try_exists()
            .map_err(StorageFault::io("check whether the metadata database exists"))?
        {
            create_empty(path, options)?;
        }
        let database = Database::open(path, options.cache_bytes)?;
        MetadataStore::with(database, path, options)
    }

    /// Opens the database at `path` for reading, without modifying the file.
    ///
    /// # Errors
    /// As [`MetadataStore::open`].
    pub fn inspect(path: &Path) -> Result<MetadataStore, StorageFault> {
        let options = MetadataOptions::default();
        let database = Database::inspect(path, options.cache_bytes)?;
        MetadataStore::with(database, path, options)
    }

    /// Checks, without modifying the file, that this version can read the database at `path`. Other problems
    /// are found when it is opened.
    ///
    /// # Errors
    /// A [`StorageFault`] that names the unsupported format or feature level.
    pub fn require_known_format(path: &Path) -> Result<(), StorageFault> {
        match MetadataStore::inspect(path) {
            Err(fault) if fault.needs_newer_version() => Err(fault),
            _ => Ok(()),
        }
    }

    fn with(
        database: Database,
        path: &Path,
        options: MetadataOptions,
    ) -> Result<MetadataStore, StorageFault> {
        let corruption = database.corruption().clone();
        Ok(MetadataStore {
            path: path.to_path_buf(),
            options,
            state: Mutex::new(StoreState::open(Arc::new(database))?),
            flushing: Mutex::default(),
            installations: AtomicU64::new(0),
            corruption,
        })
    }

    /// Sets a hook that is called once, when a reader finds corruption on the disk. From then on the state
    /// cannot be relied on. The reader gets an error as well.
    pub fn on_corruption(&self, hook: impl Fn(StorageFault) + Send + Sync + 'static) {
        self.corruption
            .listen(move |what| hook(StorageFault::corrupt(what)));
    }

    /// Returns an immutable view of the current state, without waiting for an apply or a flush.
    pub fn view(&self) -> View {
        self.state.lock().view.clone()
    }

    /// Returns the log position that views see.
    pub fn position(&self) -> Position {
        self.state.lock().view.summary.position.clone()
    }

    /// Returns the timestamp of the last command that views see.
    pub fn last_stamp(&self) -> Timestamp {
        self.state.lock().view.summary.last_stamp
    }

    /// Returns the layout table, if the cluster has one.
    pub fn layout(&self) -> Option<Arc<LayoutTable>> {
        self.state.lock().view.summary.layout.clone()
    }

    /// Returns [`MetadataStore::position`] with the number of replicas and the layout table that apply there.
    pub fn position_and_replicas(&self) -> (Position, Replicas, Option<Arc<LayoutTable>>) {
        let summary = &self.state.lock().view.summary;
        (summary.position.clone(), summary.replicas, summary.layout.clone())
    }

    /// Returns the position up to which the database is durable.
    pub fn durable_position(&self) -> Position {
        self.state.lock().durable_position.clone()
    }

    /// Begins a batch. Only one thread may apply: of two concurrent batches, the first to be published would
    /// be lost.
    pub fn begin(&self) -> Batch<'_> {
        let state = self.state.lock();
        let writer = RowWriter::new(state.view.clone());
        Batch {
            store: self,
            writer,
            freezes_at_begin: state.freezes,
        }
    }

    /// Returns the approximate size of the active overlay, in bytes. The frozen overlay, if any, is not
    /// included.
    pub fn overlay_bytes(&self) -> u64 {
        self.state.lock().view.layers.active.bytes()
    }

    /// Like [`MetadataStore::overlay_bytes`], including the frozen overlay.
    pub fn unflushed_overlay_bytes(&self) -> u64 {
        let layers = &self.state.lock().view.layers;
        layers.active.bytes() + layers.frozen.as_ref().map_or(0, |frozen| frozen.bytes())
    }

    /// Returns the most that a flush of the active overlay writes to a large database.
    pub fn overlay_page_bytes(&self) -> u64 {
        room::page_bytes(&self.state.lock().view.layers.active)
    }

    /// Returns the bytes of the database's pages in memory.
    pub fn cached_bytes(&self) -> u64 {
        self.base().database().cached_bytes()
    }

    /// Returns the options with which the store was opened.
    pub fn options(&self) -> MetadataOptions {
        self.options
    }

    /// Freezes the active overlay for [`MetadataStore::flush`] and returns its position; `None` if there is
    /// nothing to flush. While a frozen overlay still waits for its flush, its position is returned.
    ///
    /// If that flush has found no space, the active overlay joins the frozen one. Later deletions may have
    /// cancelled the rows that did not fit, and could never be flushed before them.
    pub fn freeze(&self) -> Option<Position> {
        let mut state = self.state.lock();
        let is_refused = std::mem::take(&mut state.is_flush_refused);
        let layers = &mut state.view.layers;
        if layers.active.is_empty() || (layers.frozen.is_some() && !is_refused) {
            return layers.frozen.is_some().then(|| state.frozen_position.clone());
        }
        let active = std::mem::replace(&mut layers.active, Arc::new(Overlay::new()));
        if let Some(frozen) = &mut layers.frozen {
            Arc::make_mut(frozen).extend(&active);
        } else {
            layers.frozen = Some(active);
        }
        state.frozen_position = state.view.summary.position.clone();
        state.freezes += 1;
        Some(state.frozen_position.clone())
    }

    /// Commits the frozen overlay, if there is one, and returns the durable position. Blocks until the commit
    /// is durable.
    ///
    /// # Errors
    /// [`StorageFault::NoSpace`] if the disk has too little space; nothing was written then. Any other fault
    /// is fatal.
    pub fn flush(&self) -> Result<Position, StorageFault> {
        let mut shrinking = self.flushing.lock();
        let (frozen, position, database) = {
            let mut state = self.state.lock();
            // The overlay must stay as it is while it is written.
            state.is_flush_refused = false;
            let Some(frozen) = state.view.layers.frozen.clone() else {
                return Ok(state.durable_position.clone());
            };
            (
                frozen,
                state.frozen_position.clone(),
                state.view.layers.base.database().clone(),
            )
        };
        self.prepare_flush(&mut shrinking, &frozen)
            .inspect_err(|_| self.state.lock().is_flush_refused = true)?;
        shrinking.note_growth(write_rows(&database, &frozen)?);
        let base = Arc::new(Base::open(database)?);
        let replaced = {
            let mut state = self.state.lock();
            state.durable_position = position.clone();
            // The old overlay is dropped after the lock is released: freeing a large one takes a while.
            (
                state.view.layers.frozen.take(),
                std::mem::replace(&mut state.view.layers.base, base),
            )
        };
        drop(replaced);
        Ok(position)
    }

    /// Commits an empty transaction. redb's own data (free pages, pages to be freed) is read only by a
    /// commit, and this detects corruption in it. If there is no space for a commit, the next flush with
    /// space detects the corruption.
    fn commit_nothing(&self) -> Result<(), StorageFault> {
        let _one_at_a_time = self.flushing.lock();
        let database = self.base().database().clone();
        match self.check_space(&Overlay::new()) {
            Err(StorageFault::NoSpace { .. }) => return Ok(()),
            room => room?,
        }
        database.guarded(|| Ok(database.begin_durable()?.commit()?))
    }

    /// Returns the durable state of the database.
    fn base(&self) -> Arc<Base> {
        self.state.lock().view.layers.base.clone()
    }

    /// Returns a new name beside the database.
    fn temporary_file(&self) -> TemporaryFile {
        let number = self.installations.fetch_add(1, Ordering::Relaxed);
        TemporaryFile(self.path.with_added_extension(format!("{INSTALLATION}{number}")))
    }

    /// Reports the corruption of a `database` that replaces the present one.
    fn adopt_corruption_of(&self, database: &Database) {
        let signal = self.corruption.clone();
        database.corruption().listen(move |what| signal.raise(what));
    }

    /// Makes a batch visible.
    fn publish(&self, view: View, changes: &[Change], freezes_at_begin: u64) {
        let mut state = self.state.lock();
        let replaced = if state.freezes == freezes_at_begin {
            std::mem::replace(&mut state.view.layers.active, view.layers.active)
        } else {
            // The rows that existed when the batch began are in the frozen overlay (or the database) by now:
            // only the rows that the batch wrote belong in the new active overlay.
            let mut active = Overlay::clone(&state.view.layers.active);
            for change in changes {
                if let Some(cell) = view.layers.active.get(change.table, &change.key) {
                    active.set(change.table, change.key.clone(), cell.clone());
                }
            }
            std::mem::replace(&mut state.view.layers.active, Arc::new(active))
        };
        state.view.summary = view.summary;
        drop(state);
        drop(replaced);
    }

    /// Returns the length of the database file.
    pub fn file_bytes(&self) -> Result<u64, StorageFault> {
        std::fs::metadata(&self.path)
            .map(|file| file.len())
            .map_err(StorageFault::io("get the size of the metadata database"))
    }
}

/// The published state. All its fields change together, under one lock.
struct StoreState {
    view: View,
    /// The position of the frozen overlay, if there is one.
    frozen_position: Position,
    durable_position: Position,
    /// Counts calls of [`MetadataStore::freeze`] that froze an overlay, and Raft snapshot
    /// installations. A batch uses the count to detect that the active overlay was replaced after the batch
    /// began.
    freezes: u64,
    /// Whether the last flush has left the frozen overlay unwritten, and no other has begun.
    is_flush_refused: bool,
}

impl StoreState {
    /// Returns the state of a database without overlays.
    fn open(database: Arc<Database>) -> Result<StoreState, StorageFault> {
        let layers = Layers {
            active: Arc::new(Overlay::new()),
            frozen: None,
            base: Arc::new(Base::open(database)?),
        };
        let summary = Summary::load(&layers)?;
        let position = summary.position.clone();
        Ok(StoreState {
            view: View { layers, summary },
            frozen_position: position.clone(),
            durable_position: position,
            freezes: 0,
            is_flush_refused: false,
        })
    }
}

/// Entries that are being applied. Their changes are invisible before [`Batch::publish`]. A batch that is
/// dropped changes nothing.
pub struct Batch<'store> {
    store: &'store MetadataStore,
    writer: RowWriter,
    freezes_at_begin: u64,
}

impl Batch<'_> {
    /// Applies one entry atomically. After a storage fault, the batch must be dropped and the node must stop.
    pub fn apply(&mut self, index: u64, entry: &LogCommand) -> Result<Applied, StorageFault> {
        self.writer.apply(index, entry)
    }

    /// Adds the entry at `point` to the lineage, after it has been applied. Returns whether the later entries
    /// of its term may be left out. After a storage fault, the batch must be dropped and the node must stop.
    pub fn extend_lineage(&mut self, point: LogPoint, kind: EntryKind) -> Result<bool, StorageFault> {
        self.writer.extend_lineage(point, kind)
    }

    /// Like [`MetadataStore::overlay_page_bytes`], including the changes of this batch.
    pub fn overlay_page_bytes(&self) -> u64 {
        room::page_bytes(&self.writer.layers.active)
    }

    /// Returns the sessions to notify about lock changes made since the last call, each with the affected
    /// file.
    pub fn take_lock_news(&mut self) -> Vec<(SessionId, InodeNumber)> {
        std::mem::take(&mut self.writer.lock_news)
    }

    /// Makes the batch's changes visible to views atomically. `position` is that of the last entry, even if
    /// it had no command.
    pub fn publish(self, position: Position) {
        let (view, changes) = self.writer.finish(position);
        self.store.publish(view, &changes, self.freezes_at_begin);
    }
}

/// Commits the rows of `overlay` durably, all or none. Returns by how many bytes the rows have grown.
fn write_rows(database: &Database, overlay: &Overlay) -> Result<i64, StorageFault> {
    database.guarded(|| {
        let mut growth_bytes = 0;
        let transaction = database.begin_durable()?;
        for table in Table::ALL {
            let mut rows = overlay.rows(table).peekable();
            if rows.peek().is_none() {
                continue;
            }
            let mut into = transaction.open_table(table.definition())?;
            for (key, cell) in rows {
                let old = match cell {
                    Some(value) => into.insert(&key[..], &value[..])?,
                    None => into.remove(&key[..])?,
                };
                growth_bytes += cell.as_ref().map_or(0, |new| key.len() + new.len()) as i64;
                growth_bytes -= old.map_or(0, |old| key.len() + old.value().len()) as i64;
            }
        }
        transaction.commit()?;
        Ok(growth_bytes)
    })
}

/// Creates the database under another name and renames it when it is complete: a crash leaves all of it or
/// nothing.
fn create_empty(path: &Path, options: MetadataOptions) -> Result<(), StorageFault> {
    let beside = path.with_added_extension("new");
    remove_leftover(&beside)?;
    let database = Database::create(&beside, options.cache_bytes)?;
    write_rows(&database, &first_rows())?;
    drop(database);
    sync_file(&beside)?;
    std::fs::rename(&beside, path).map_err(StorageFault::io("put the new metadata database in place"))?;
    sync_directory_of(path)
}

/// Returns the rows of an empty filesystem, the same on every node.
fn first_rows() -> Overlay {
    let directory = NewInode {
        kind: NewKind::Directory,
        mode: ROOT_MODE,
        uid: 0,
        gid: 0,
    };
    let mut root = InodeRecord::new(directory.attributes(InodeNumber::ROOT, None, Timestamp::default()));
    root.attributes.parent = InodeNumber::ROOT;
    let meta = MetaRecord {
        position: Position::default(),
        last_stamp: Timestamp::default(),
        feature_level: level::FIRST,
        replicas: Replicas::DEFAULT,
        next_inode: InodeNumber::ROOT.0 + 1,
        inode_count: 1,
    };
    let mut rows = Overlay::new();
    put::<Format>(&mut rows, &(), &FORMAT);
    put::<Meta>(&mut rows, &(), &meta);
    put::<Inodes>(&mut rows, &InodeNumber::ROOT, &root);
    rows
}

fn put<R: Rows>(rows: &mut Overlay, key: &R::Key, value: &R::Value) {
    rows.set(
        R::TABLE,
        R::key(key),
        Some(Arc::from(&value.encode(level::FIRST)[..])),
    );
}
