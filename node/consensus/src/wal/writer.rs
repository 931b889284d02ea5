//! The one task that writes the log; it runs on the runtime of the node or on a thread of its own
//! ([`WriterContext`]).
//!
//! It takes everything that is queued (up to a bound), makes one batch of it, writes and flushes it once, and
//! then notifies all waiting operations: a thousand appends that wait together share a flush. A
//! [`DirectWriter`] writes and flushes while other tasks continue. The writer blocks if direct writes are
//! unavailable, and for rare steps that may wait for space, such as starting a new file. An idle log is
//! *sealed* with an empty batch, which advances its flushed watermark.
//!
//! A failed write or flush is not retried: every waiting operation fails, and [`FatalSignal`] is raised. A
//! full disk is not a failure: the writer waits for space, and so do appends. A purge does not wait behind
//! operations that wait for space, since it may free some: see [`WalWriter::purge_meanwhile`].
//!
//! [`WriterContext`]: super::WriterContext

use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
#[cfg(test)]
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::storage::IOFlushed;
use parking_lot::{Condvar, Mutex};
use quorumfs_blocks::disk::within_quota;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::{Notify, oneshot};

use super::counters::Counters;
use super::direct::DirectWriter;
use super::files::{OpenFile, Purpose, Start, WalDirectory, io_error};
use super::frame::{BatchWriter, Kind};
use super::memory::{EntryLocation, LogMemory};
use super::{WalError, WalOptions};
use crate::blocking::blocking;
use crate::fatal::FatalSignal;
use crate::types::{Entry, LogId, TypeConfig, Vote};

/// A batch takes no more operations once it reaches this size, which bounds the latency of one flush.
const BATCH_BYTES_MAX: u64 = 4 << 20;
/// Idle time after which the end of the log is sealed (see [`WalWriter::seal`]).
const IDLE_MS: u64 = 1_000;
/// Bytes left at the end of each file for purges while there is no space for another file.
const END_BYTES: u64 = 512;
/// Pause before the writer checks again whether a full disk has space.
const FULL_RETRY_MS: u64 = 200;

/// An operation on the log.
pub enum Operation {
    /// Adds entries, in order.
    Append {
        entries: Vec<Arc<Entry>>,
        /// Notified when they are on stable storage.
        flushed: IOFlushed<TypeConfig>,
    },
    /// Stores the vote.
    Vote {
        vote: Vote,
        /// Notified when it is on stable storage.
        flushed: oneshot::Sender<io::Result<()>>,
    },
    /// Removes entries after this one.
    Truncate(Option<LogId>),
    /// Purges entries up to this one.
    Purge(LogId),
    /// Ends the writer.
    Stop,
}

impl Operation {
    fn report(self, result: io::Result<()>) {
        match self {
            Operation::Append { flushed, .. } => flushed.io_completed(result),
            // The receiver may be gone, which does not change what is stored.
            Operation::Vote { flushed, .. } => drop(flushed.send(result)),
            Operation::Truncate(_) | Operation::Purge(_) | Operation::Stop => {}
        }
    }
}

/// An operation in the queue.
pub struct Queued {
    /// Number of the operation; counts up by one.
    pub ticket: u64,
    /// Encoded size, for the bounds.
    pub bytes: u64,
    pub operation: Operation,
}

/// The state that the writer and appending tasks share.
#[derive(Debug, Default)]
pub struct Shared {
    /// The log as readers see it. Locked for short sections only, never across a write or an await.
    pub memory: Mutex<LogMemory>,
    /// Notified after each flush; used with `memory`.
    pub flushed: Condvar,
    /// Notified when the queue has space.
    pub room: Notify,
    /// Locked while the reserve is created.
    pub reserve: Mutex<()>,
    /// Raised when the log is no longer reliable.
    pub fatal: FatalSignal,
    pub counters: Counters,
}

impl Shared {
    /// Checks whether the reserve exists, and creates it if there is space.
    fn ensure_reserve(&self, directory: &WalDirectory) {
        let _alone = self.reserve.lock();
        self.note_reserve(directory.ensure_reserve());
    }

    /// Like `ensure_reserve`, unless another thread is doing it.
    pub fn try_ensure_reserve(&self, directory: &WalDirectory) {
        if let Some(_alone) = self.reserve.try_lock() {
            self.note_reserve(directory.ensure_reserve());
        }
    }

    fn note_reserve(&self, held: bool) {
        self.counters.reserve_held.store(held, Ordering::Relaxed);
    }
}

/// The state of the writer.
pub struct WalWriter {
    shared: Arc<Shared>,
    directory: WalDirectory,
    open: OpenFile,
    /// The direct writer for `open`; `None` if direct writes are unavailable.
    direct: Option<DirectWriter>,
    queue: UnboundedReceiver<Queued>,
    buffer: Vec<u8>,
    /// The state of the written records. The shared memory is ahead of it by the queued operations.
    written: Start,
    /// Entries in the open file.
    entries: u64,
    file_entries_max: u64,
    sealed: bool,
    #[cfg(test)]
    flush_delay_ms: Arc<AtomicU64>,
}

/// The location of each entry of a batch: index, ticket, location.
type Places = Vec<(u64, u64, EntryLocation)>;

impl WalWriter {
    /// Creates a writer that continues in `open`. Blocking.
    pub fn new(
        shared: Arc<Shared>,
        directory: WalDirectory,
        open: OpenFile,
        queue: UnboundedReceiver<Queued>,
        options: &WalOptions,
    ) -> WalWriter {
        // Create the reserve first, because a log without one is reported as full.
        shared.ensure_reserve(&directory);
        let written = Start::of(&shared.memory.lock(), 0);
        WalWriter {
            shared,
            directory,
            open,
            direct: None,
            queue,
            buffer: Vec::new(),
            written,
            entries: 0,
            file_entries_max: options.file_entries_max,
            sealed: true,
            #[cfg(test)]
            flush_delay_ms: options.flush_delay_ms.clone(),
        }
    }

    /// Tries to enable direct writes, and returns whether they work. Must be called in the runtime that runs
    /// [`WalWriter::run`].
    pub async fn write_directly(&mut self) -> bool {
        if DirectWriter::reach(self.open.offset, 0) > self.open.capacity_bytes {
            return false;
        }
        let path = self.directory.file_path(self.open.sequence);
        match DirectWriter::open(&path, self.open.offset).await {
            Ok(direct) => self.direct = Some(direct),
            Err(reason) => {
                tracing::debug!(%reason, "a thread waits for each flush of the log: direct writes are not possible");
            }
        }
        self.direct.is_some()
    }

    /// Runs until [`Operation::Stop`], or until a write or flush fails.
    #[quorumfs_macros::compiled_once]
    pub async fn run(mut self) {
        loop {
            let first = if self.sealed {
                self.queue.recv().await
            } else if let Ok(first) =
                tokio::time::timeout(Duration::from_millis(IDLE_MS), self.queue.recv()).await
            {
                first
            } else {
                self.seal().await;
                continue;
            };
            let Some(first) = first else {
                return self.seal().await;
            };
            // Let replication send the entries first. Operations that arrive meanwhile join the batch.
            tokio::task::yield_now().await;
            let (operations, stop) = self.gather(first);
            if !operations.is_empty() {
                match self.write(&operations).await {
                    Ok(places) => self.complete(operations, places),
                    Err(error) => return self.fail(operations, stop, error).await,
                }
            }
            if stop {
                return self.seal().await;
            }
        }
    }

    fn gather(&mut self, first: Queued) -> (Vec<Queued>, bool) {
        let mut operations = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(queued) = next {
            if matches!(queued.operation, Operation::Stop) {
                return (operations, true);
            }
            bytes += queued.bytes;
            operations.push(queued);
            if bytes >= BATCH_BYTES_MAX {
                break;
            }
            next = self.queue.try_recv().ok();
        }
        (operations, false)
    }

    /// Makes `operations` durable.
    async fn write(&mut self, operations: &[Queued]) -> Result<Places, WalError> {
        let committed = self.shared.memory.lock().committed;
        let (mut batch, mut places) = self.encode(operations, committed);
        let room = self.open.capacity_bytes.saturating_sub(self.open.offset);
        // The entry limit is ignored on a full disk, which has no space for another file.
        let is_full = self.entries >= self.file_entries_max
            && self.shared.counters.reserve_held.load(Ordering::Relaxed);
        if is_full && !places.is_empty() || batch.len() as u64 + END_BYTES > room {
            let bytes_min = batch.len() as u64 + END_BYTES;
            blocking(|| self.next_file(bytes_min, first_entry(operations)))?;
            // The checksums cover the position, and the position has changed.
            self.buffer = batch;
            (batch, places) = self.encode(operations, committed);
        }
        if !self.flush_directly(&batch).await? {
            blocking(|| self.flush(&batch))?;
        }
        self.open.offset += batch.len() as u64;
        self.entries += places.len() as u64;
        self.buffer = batch;
        self.written.committed = committed;
        for queued in operations {
            match &queued.operation {
                Operation::Vote { vote, .. } => self.written.vote = Some(*vote),
                Operation::Purge(upto) => self.written.purged = self.written.purged.max(Some(*upto)),
                Operation::Append { .. } | Operation::Truncate(_) | Operation::Stop => {}
            }
        }
        self.sealed = false;
        Ok(places)
    }

    /// Writes and flushes `batch` at the end of the file without blocking; returns false if that is not
    /// possible.
    async fn flush_directly(&mut self, batch: &[u8]) -> Result<bool, WalError> {
        let offset = self.open.offset;
        if DirectWriter::reach(offset, batch.len()) > self.open.capacity_bytes {
            return Ok(false);
        }
        let path = || self.directory.file_path(self.open.sequence);
        let Some(direct) = &mut self.direct else {
            return Ok(false);
        };
        if !direct.continues_at(offset) {
            // The last batch was written through the page cache.
            let followed = direct.follow(&path(), offset);
            followed.map_err(io_error("open log file", &path()))?;
        }
        let _measured = self.shared.counters.measure_flush();
        #[cfg(test)]
        tokio::time::sleep(Duration::from_millis(self.flush_delay_ms.load(Ordering::Relaxed))).await;
        match direct.write(offset, batch).await {
            Ok(()) => Ok(true),
            // Perhaps only a part was written, for lack of space.
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::WriteZero
                ) =>
            {
                Ok(false)
            }
            Err(error) => Err(io_error("write and flush log file", &path())(error)),
        }
    }

    /// Writes and flushes `batch` at the end of the file. Blocking; waits for space.
    fn flush(&self, batch: &[u8]) -> Result<(), WalError> {
        let path = || self.directory.file_path(self.open.sequence);
        self.retry_while_full(|| self.open.file.write_all_at(batch, self.open.offset))
            .map_err(io_error("write log file", &path()))?;
        let _measured = self.shared.counters.measure_flush();
        #[cfg(test)]
        std::thread::sleep(Duration::from_millis(self.flush_delay_ms.load(Ordering::Relaxed)));
        let flushed = self.open.file.sync_data();
        flushed.map_err(io_error("flush log file", &path()))
    }

    fn encode(&mut self, operations: &[Queued], committed: Option<LogId>) -> (Vec<u8>, Places) {
        let buffer = std::mem::take(&mut self.buffer);
        let mut batch = BatchWriter::new(self.open.sequence, self.open.offset, buffer);
        let mut places = Places::new();
        for Queued {
            ticket, operation, ..
        } in operations
        {
            match operation {
                Operation::Append { entries, .. } => {
                    for entry in entries {
                        let at = batch.encode(Kind::Entry, entry);
                        let place = EntryLocation {
                            file: self.open.sequence,
                            at: at.start,
                            bytes: (at.end - at.start) as u32,
                        };
                        places.push((entry.log_id.index, *ticket, place));
                    }
                }
                Operation::Vote { vote, .. } => {
                    batch.encode(Kind::Vote, vote);
                }
                Operation::Truncate(last) => {
                    batch.encode(Kind::Truncate, last);
                }
                Operation::Purge(upto) => {
                    batch.encode(Kind::Purge, upto);
                }
                Operation::Stop => {}
            }
        }
        if let Some(committed) = committed
            && Some(committed) != self.written.committed
        {
            batch.encode(Kind::Committed, &committed);
        }
        (batch.finish(), places)
    }

    /// Finishes the current file and starts the next. `first_entry` is the first entry of the waiting
    /// operations.
    fn next_file(&mut self, bytes_min: u64, first_entry: Option<u64>) -> Result<(), WalError> {
        let sequence = self.open.sequence + 1;
        let next = loop {
            let start = Start {
                previous_bytes: self.open.offset,
                ..self.written.clone()
            };
            let purpose = if self.shared.counters.vote_waits.load(Ordering::Relaxed) {
                Purpose::Vote
            } else {
                Purpose::Growth
            };
            match self.directory.create(sequence, &start, bytes_min, purpose) {
                Err(WalError::Io { error, .. }) if error.kind() == ErrorKind::StorageFull => {
                    self.wait_for_space();
                    self.purge_meanwhile(first_entry)?;
                }
                created => break created?,
            }
        };
        self.shared.counters.disk_full.store(false, Ordering::Relaxed);
        // Frees the unused part of the old file; a failure does no harm.
        let _ = self.open.file.set_len(self.open.offset);
        let mut memory = self.shared.memory.lock();
        if let Some(left) = memory.files.get_mut(&self.open.sequence) {
            left.bytes = self.open.offset;
        }
        memory.files.insert(sequence, next.begun());
        drop(memory);
        if let Some(direct) = &mut self.direct {
            let path = self.directory.file_path(sequence);
            let followed = direct.follow(&path, next.offset);
            followed.map_err(io_error("open log file", &path))?;
        }
        self.open = next;
        self.entries = 0;
        self.shared.ensure_reserve(&self.directory);
        Ok(())
    }

    /// Runs a queued purge ahead of operations that are waiting for disk space, provided that it covers only
    /// entries before their `first_entry`. The purge record goes into the space reserved at the end of the
    /// current file.
    fn purge_meanwhile(&mut self, first_entry: Option<u64>) -> Result<(), WalError> {
        let purged = self.shared.memory.lock().purged;
        let is_written = |upto: &LogId| first_entry.is_some_and(|first| upto.index < first);
        let Some(upto) = purged.filter(|upto| purged > self.written.purged && is_written(upto)) else {
            return Ok(());
        };
        let mut batch = BatchWriter::new(self.open.sequence, self.open.offset, Vec::new());
        batch.encode(Kind::Purge, &upto);
        let batch = batch.finish();
        if self.open.offset + batch.len() as u64 > self.open.capacity_bytes {
            return Ok(());
        }
        let path = self.directory.file_path(self.open.sequence);
        let written = self.retry_while_full(|| self.open.file.write_all_at(&batch, self.open.offset));
        written
            .and_then(|()| self.open.file.sync_data())
            .map_err(io_error("write a purge to log file", &path))?;
        self.open.offset += batch.len() as u64;
        self.written.purged = purged;
        self.sealed = false;
        let purged_files = self.shared.memory.lock().purged_files(purged);
        self.remove(purged_files);
        Ok(())
    }

    fn wait_for_space(&self) {
        if !self.shared.counters.disk_full.swap(true, Ordering::Relaxed) {
            tracing::warn!("the disk is full and the log's reserve is used up: waiting for free space");
        }
        std::thread::sleep(Duration::from_millis(FULL_RETRY_MS));
    }

    /// Calls `act`, and repeats it while the disk is full.
    fn retry_while_full<T>(&self, act: impl Fn() -> io::Result<T>) -> io::Result<T> {
        loop {
            match within_quota(&act) {
                Err(error) if error.kind() == ErrorKind::StorageFull => self.wait_for_space(),
                result => {
                    self.shared.counters.disk_full.store(false, Ordering::Relaxed);
                    return result;
                }
            }
        }
    }

    /// Reports that `operations` are on stable storage.
    fn complete(&mut self, operations: Vec<Queued>, places: Places) {
        let purged_files = {
            let mut memory = self.shared.memory.lock();
            for (index, ticket, place) in &places {
                memory.placed(*index, *ticket, *place);
            }
            if let Some(file) = memory.files.get_mut(&self.open.sequence) {
                file.bytes = self.open.offset;
            }
            for queued in &operations {
                memory.ticket_flushed = queued.ticket;
                memory.unflushed_bytes -= queued.bytes;
            }
            memory.evict();
            memory.purged_files(self.written.purged)
        };
        self.shared.flushed.notify_all();
        self.shared.room.notify_waiters();
        let counters = &self.shared.counters;
        counters.flushes.fetch_add(1, Ordering::Relaxed);

        if !places.is_empty() {
            counters.flush_entries.record(places.len() as u64);
        }
        for queued in operations {
            if let Operation::Append { entries, .. } = &queued.operation {
                crate::types::trace_requests(entries.iter().map(|entry| &**entry), "on the disk");
            }
            queued.operation.report(Ok(()));
        }
        if !purged_files.is_empty() {
            blocking(|| self.remove(purged_files));
        }
    }

    fn remove(&mut self, files: Vec<u64>) {
        let gives_space = !files.is_empty();
        for sequence in files {
            match self.directory.remove(sequence) {
                Ok(()) => {
                    self.shared.memory.lock().files.remove(&sequence);
                }
                Err(error) => {
                    // Does no harm: the next purge tries again.
                    tracing::warn!(%error, "cannot remove a purged log file");
                    return;
                }
            }
        }
        // Recreate the reserve immediately, before file data takes the freed space.
        if gives_space && !self.shared.counters.reserve_held.load(Ordering::Relaxed) {
            self.shared.ensure_reserve(&self.directory);
        }
    }

    /// Fails all current and future operations: the log is no longer reliable.
    async fn fail(mut self, operations: Vec<Queued>, stop: bool, error: WalError) {
        let fatal = self.shared.fatal.raise("write the log", error);
        self.shared.flushed.notify_all();
        self.shared.room.notify_waiters();

        for queued in operations {
            queued.operation.report(Err(fatal.clone().into()));
        }
        while !stop && let Some(queued) = self.queue.recv().await {
            if matches!(queued.operation, Operation::Stop) {
                return;
            }
            queued.operation.report(Err(fatal.clone().into()));
        }
    }

    /// Writes an empty batch at the end, which the next one overwrites: its header proves that the bytes
    /// before it were flushed, so that later corruption of them is not taken for a torn write. Nothing
    /// depends on whether it is flushed.
    async fn seal(&mut self) {
        if self.sealed {
            return;
        }
        // A seal that cannot be written is not tried again until there is another batch.
        self.sealed = true;
        let offset = self.open.offset;
        let seal = BatchWriter::new(self.open.sequence, offset, Vec::new()).finish();
        match &mut self.direct {
            Some(direct)
                if direct.continues_at(offset)
                    && DirectWriter::reach(offset, seal.len()) <= self.open.capacity_bytes =>
            {
                let _ = direct.write(offset, &seal).await;
            }
            _ if offset + seal.len() as u64 <= self.open.capacity_bytes => {
                let _ = self.open.file.write_all_at(&seal, offset);
            }
            _ => {}
        }
    }
}

/// Returns the index of the first entry that `operations` append.
fn first_entry(operations: &[Queued]) -> Option<u64> {
    operations.iter().find_map(|queued| match &queued.operation {
        Operation::Append { entries, .. } => entries.first().map(|entry| entry.log_id.index),
        _ => None,
    })
}
