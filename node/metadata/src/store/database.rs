//! Opens, creates and converts the database file, and detects its corruption.
//!
//! The database is stored in checksummed blocks ([`quorumfs_blocks`]), so a read of corrupt data fails
//! instead of returning a wrong row. Readers (apply, queries, the scrub, audits and Raft snapshots) need not
//! report this, because the failing read itself raises the [`CorruptionSignal`]. A panic inside redb also
//! counts as corruption ([`Database::guarded`]).
//!
//! Missing tables are created when the database is opened. A new database has three rows: `format`, `state`
//! (index 0, feature level 1, 3 replicas, next inode 2) and inode 1, the root directory, with mode 0755 and
//! all timestamps at the Unix epoch.
//!
//! A file that begins with redb's own magic number is a plain file of an earlier version. At startup its
//! integrity is checked, and it is copied into blocks, by way of a file with the suffix `.converted`, if the
//! disk has 9/8 of its size free. Without that space it stays plain, without block checksums, until a later
//! start. An unexpected end of file and the errors of an unreadable medium count as corruption too.
//!
//! redb 4.6 and 5.0 share file format 3, so either can open a file that the other wrote. They differ only in
//! the encodings of typed keys and values, and all tables here use plain bytes.

use std::any::Any;
use std::fs::{File, OpenOptions};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use quorumfs_blocks::{BlockFile, Kind, OnCorruption, UnchangedFile, convert, is_medium_error, kind_of};
use redb::ReadableDatabase as _;

use super::files::{available_bytes, remove_leftover, sync_directory_of};
use crate::fault::StorageFault;
use crate::tables::Table;

/// Suffix of the temporary file used to convert a *plain* database, which is one without checksummed blocks.
const CONVERSION: &str = "converted";

/// Calls a hook when any reader first finds corruption.
#[derive(Clone, Default)]
pub(crate) struct CorruptionSignal(Arc<Mutex<Corruption>>);

#[derive(Default)]
struct Corruption {
    /// The first corruption found.
    found: Option<String>,
    hook: Option<OnCorruption>,
}

impl CorruptionSignal {
    /// Reports `what`, unless corruption was reported before: later corruption may be a consequence of the
    /// first.
    pub(crate) fn raise(&self, what: &str) {
        let hook = {
            let mut corruption = self.0.lock();
            if corruption.found.is_some() {
                return;
            }
            corruption.found = Some(what.to_string());
            corruption.hook.clone()
        };
        if let Some(hook) = hook {
            hook(what);
        }
    }

    /// Sets the hook. If corruption was found before, the hook is called immediately.
    pub(crate) fn listen(&self, hook: impl Fn(&str) + Send + Sync + 'static) {
        let hook: OnCorruption = Arc::new(hook);
        let found = {
            let mut corruption = self.0.lock();
            corruption.hook = Some(hook.clone());
            corruption.found.clone()
        };
        if let Some(found) = found {
            hook(&found);
        }
    }

    /// Returns `fault`, after raising the signal if it indicates corruption.
    pub(crate) fn report(&self, fault: StorageFault) -> StorageFault {
        if fault.is_corruption() {
            self.raise(&fault.to_string());
        }
        fault
    }
}

/// An open database.
pub(crate) struct Database {
    redb: redb::Database,
    corruption: CorruptionSignal,
}

impl Database {
    /// Opens the file at `path`. A file created by an earlier version is converted first.
    pub(crate) fn open(path: &Path, cache_bytes: usize) -> Result<Database, StorageFault> {
        let file = OpenOptions::new().read(true).write(true).open(path);
        let file = file.map_err(cannot_open("open the metadata database"))?;
        let kind = kind_of(&file).map_err(cannot_open("read the beginning of the metadata database"))?;
        let plain = kind == Kind::Plain && !convert_plain_file(path, &file, cache_bytes)?;
        drop(file);
        Database::with(cache_bytes, |builder, on_corruption| {
            if plain {
                return Ok(builder.open(path)?);
            }
            let file = OpenOptions::new()
                .read(true)
                .write(true)
                .open(path)
                .map_err(StorageFault::io("open the metadata database"))?;
            let blocks = BlockFile::open(file, on_corruption).map_err(redb::StorageError::Io)?;
            Ok(builder.create_with_backend(blocks)?)
        })
    }

    /// Opens the file at `path` so that nothing is ever written to it.
    pub(crate) fn inspect(path: &Path, cache_bytes: usize) -> Result<Database, StorageFault> {
        Database::rehearse(path, cache_bytes, Arc::new(AtomicU64::new(u64::MAX)))
    }

    /// Like [`Database::inspect`], but what would be written is deducted from `left_bytes`, and must fit.
    pub(crate) fn rehearse(
        path: &Path,
        cache_bytes: usize,
        left_bytes: Arc<AtomicU64>,
    ) -> Result<Database, StorageFault> {
        let file = File::open(path).map_err(cannot_open("open the metadata database"))?;
        Database::with(cache_bytes, |builder, _| {
            let file = UnchangedFile::open(file).map_err(redb::StorageError::Io)?;
            Ok(builder.create_with_backend(file.limited_to(left_bytes))?)
        })
    }

    /// Creates an empty database in a new file.
    pub(crate) fn create(path: &Path, cache_bytes: usize) -> Result<Database, StorageFault> {
        let file = quorumfs_blocks::disk::within_quota(|| File::create_new(path))
            .map_err(StorageFault::io("create a metadata database"))?;
        Database::with(cache_bytes, |builder, on_corruption| {
            let blocks = BlockFile::create(file, on_corruption);
            Ok(builder.create_with_backend(blocks)?)
        })
    }

    /// Calls `open` with a builder and the hook of a new corruption signal, and completes the database that
    /// it returns.
    fn with(
        cache_bytes: usize,
        open: impl FnOnce(&redb::Builder, OnCorruption) -> Result<redb::Database, StorageFault>,
    ) -> Result<Database, StorageFault> {
        let corruption = CorruptionSignal::default();
        let signal = corruption.clone();
        let redb = guarded(&corruption, || {
            open(
                redb::Builder::new().set_cache_size(cache_bytes),
                Arc::new(move |what| signal.raise(what)),
            )
        })?;
        let database = Database { redb, corruption };
        database.create_missing_tables()?;
        Ok(database)
    }

    /// Returns the signal on which corruption is reported.
    pub(crate) fn corruption(&self) -> &CorruptionSignal {
        &self.corruption
    }

    /// Returns the number of bytes used by redb's page cache.
    pub(crate) fn cached_bytes(&self) -> u64 {
        self.redb.cache_stats().used_bytes() as u64
    }

    /// Begins a stable read of the committed state.
    pub(crate) fn begin_read(&self) -> Result<redb::ReadTransaction, StorageFault> {
        self.guarded(|| Ok(self.redb.begin_read()?))
    }

    /// Begins a transaction that is durable once its commit returns, and that lets the file reopen after a
    /// crash without a full scan.
    pub(crate) fn begin_durable(&self) -> Result<redb::WriteTransaction, StorageFault> {
        self.guarded(|| {
            let mut transaction = self.redb.begin_write()?;
            transaction.set_durability(redb::Durability::Immediate)?;
            transaction.set_quick_repair(true);
            Ok(transaction)
        })
    }

    /// Runs `work`, and reports any corruption that it finds in redb or in a row. A panic counts as
    /// corruption. After a panic during a write, the database is not used again.
    pub(crate) fn guarded<T>(
        &self,
        work: impl FnOnce() -> Result<T, StorageFault>,
    ) -> Result<T, StorageFault> {
        guarded(&self.corruption, work)
    }

    /// Creates the tables that the file lacks, because it is new or was written by an older version.
    fn create_missing_tables(&self) -> Result<(), StorageFault> {
        self.guarded(|| {
            let present = self.redb.begin_read()?.list_tables()?.count();
            if present == Table::COUNT {
                return Ok(());
            }
            let transaction = self.begin_durable()?;
            for table in Table::ALL {
                transaction.open_table(table.definition())?;
            }
            transaction.commit()?;
            Ok(())
        })
    }
}

fn guarded<T>(
    corruption: &CorruptionSignal,
    work: impl FnOnce() -> Result<T, StorageFault>,
) -> Result<T, StorageFault> {
    let result = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        let reason = panic_message(&*panic);
        Err(StorageFault::corrupt(format!("redb panicked: {reason}")))
    });
    result.map_err(|fault| corruption.report(fault))
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("no message")
}

/// Converts an error from opening an existing database. Media errors count as corruption.
fn cannot_open(doing: &'static str) -> impl FnOnce(std::io::Error) -> StorageFault {
    move |error| {
        if is_medium_error(&error) {
            StorageFault::corrupt(format!("cannot {doing}: {error}"))
        } else {
            StorageFault::io(doing)(error)
        }
    }
}

/// Replaces a plain file by a copy in blocks, if the file is intact. Returns false if there is no space for
/// the copy yet.
fn convert_plain_file(path: &Path, plain: &File, cache_bytes: usize) -> Result<bool, StorageFault> {
    const DOING: &str = "convert the metadata database of an earlier version";
    let beside = path.with_added_extension(CONVERSION);
    remove_leftover(&beside)?;
    let bytes = plain.metadata().map_err(StorageFault::io(DOING))?.len();
    if available_bytes(path, bytes, bytes + bytes / 8)? < bytes + bytes / 8 {
        tracing::warn!(
            bytes,
            "no space to convert the metadata database of an earlier version: its blocks have no checksums until a \
             later start"
        );
        return Ok(false);
    }
    // Verify the entire file first, so that corrupt rows do not get valid checksums.
    let is_sound = guarded(&CorruptionSignal::default(), || {
        let mut builder = redb::Builder::new();
        let mut database = builder.set_cache_size(cache_bytes).open(path)?;
        Ok(database.check_integrity()?)
    })?;
    if !is_sound {
        return Err(StorageFault::corrupt(
            "the metadata database of an earlier version does not match its checksums",
        ));
    }
    File::create_new(&beside)
        .and_then(|into| convert(plain, into))
        .and_then(|()| std::fs::rename(&beside, path))
        .map_err(StorageFault::io(DOING))?;
    sync_directory_of(path)?;
    tracing::info!(
        bytes,
        "the metadata database was converted to blocks with checksums"
    );
    Ok(true)
}
