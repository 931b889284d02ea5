//! The log of openraft, stored by the [`wal`](super::wal).
//!
//! Appended entries can be read from memory when `append` returns; `IOFlushed` is notified when they are
//! durable. The newest entries are read from memory, older ones from the files on a blocking thread.

use std::convert::Infallible;
use std::fmt::{self, Debug};
use std::io;
use std::mem::DropGuard;
use std::ops::{Bound, Range, RangeBounds};
use std::os::unix::fs::FileExt;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::{FutureExt as _, Stream};
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::{Mutex, MutexGuard};
use quorumfs_proto::codec;
use serde::Serialize;
use tokio::runtime::{Handle as Runtime, RuntimeFlavor};
use tokio::sync::{Notify, mpsc, oneshot};

use super::blocking::blocking;
use super::fatal::FatalSignal;
use super::types::{Entry, LogId, TypeConfig, Vote};
use super::wal::counters::Counters;
use super::wal::files::{WalDirectory, io_error};
use super::wal::frame::{self, Kind};
use super::wal::memory::{Appended, EntryLocation, LogMemory, StoredEntry};
use super::wal::writer::{Operation, Queued, Shared, WalWriter};
use super::wal::{WalError, WalOptions, WriterContext};

/// Maximum size of the entries in one message to a follower. It takes a second at 2 Mbit/s, far less than the
/// timeout of an append; several messages are in flight concurrently.
const REPLICATION_BYTES_MAX: u64 = 256 << 10;
/// Maximum size of one piece of a streamed read.
const READ_BYTES_MAX: u64 = 4 << 20;

/// The log. Clones share it.
#[derive(Clone, Debug)]
pub struct LogStore(Arc<Handle>);

/// The log's part of the status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct LogStatus {
    /// Bytes used in all log files, excluding preallocated space.
    pub bytes: u64,
    /// Number of flushes since the start.
    pub flushes: u64,
    /// Number of entries in these flushes.
    pub entries_flushed: u64,
    /// Whether the reserve for a full disk exists.
    pub reserve_held: bool,
    /// Whether writing waits for space on the disk.
    pub disk_full: bool,
}

/// Progress of saving a vote, as reported to [`LogStore::on_vote`].
pub enum VoteStep<'a> {
    /// The vote is about to be saved.
    Saving(&'a Vote),
    /// The vote is on stable storage, and saving it took this long.
    Saved(Duration),
}

struct VoteObserver(Box<dyn Fn(VoteStep<'_>) + Send + Sync>);

impl fmt::Debug for VoteObserver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("VoteObserver")
    }
}

#[derive(Debug)]
struct Handle {
    shared: Arc<Shared>,
    vote_observer: OnceLock<VoteObserver>,
    queue: mpsc::UnboundedSender<Queued>,
    writer: Mutex<Option<Running>>,
    unflushed_bytes_max: u64,
    changed: Notify,
    directory: WalDirectory,
}

/// The writer, while it runs.
#[derive(Debug)]
enum Running {
    Thread(std::thread::JoinHandle<()>),
    /// The task closes this channel when it ends.
    Task(std::sync::mpsc::Receiver<Infallible>),
}

impl Drop for Handle {
    fn drop(&mut self) {
        // Waiting for a task could deadlock, because it may need the current thread.
        let is_task = matches!(*self.writer.lock(), Some(Running::Task(_)));
        if is_task { self.request_stop() } else { self.stop() }
    }
}

impl Handle {
    fn request_stop(&self) {
        let ticket = self.shared.memory.lock().ticket_last;
        let stop = Queued {
            ticket,
            bytes: 0,
            operation: Operation::Stop,
        };
        // If the receiver is gone, the writer has already ended.
        let _ = self.queue.send(stop);
    }

    /// Ends the writer and waits for its end.
    fn stop(&self) {
        self.request_stop();
        let running = self.writer.lock().take();
        match running {
            Some(Running::Thread(thread)) => {
                // The writer has already reported any panic.
                let _ = thread.join();
            }
            Some(Running::Task(end)) => {
                blocking(|| {
                    let _ = end.recv();
                });
            }
            None => {}
        }
    }
}

/// Starts the writer as a task if `place` requests that and direct writes work, and as a thread otherwise.
fn start(mut writer: WalWriter, place: WriterContext, fatal: FatalSignal) -> io::Result<Running> {
    async fn run(writer: WalWriter, fatal: FatalSignal) {
        if AssertUnwindSafe(writer.run()).catch_unwind().await.is_err() {
            fatal.raise("write the log", "the writer panicked");
        }
    }
    if place == WriterContext::Runtime
        && let Ok(runtime) = Runtime::try_current()
        && runtime.runtime_flavor() == RuntimeFlavor::MultiThread
        && runtime.block_on(writer.write_directly())
    {
        let (running, end) = std::sync::mpsc::channel();
        runtime.spawn(async move {
            run(writer, fatal).await;
            drop(running);
        });
        return Ok(Running::Task(end));
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let thread = std::thread::Builder::new()
        .name("log".to_string())
        .spawn(move || {
            runtime.block_on(async {
                writer.write_directly().await;
                run(writer, fatal).await;
            });
        })?;
    Ok(Running::Thread(thread))
}

impl LogStore {
    /// Opens the log in `directory`, or creates it. Blocking; with [`WriterContext::Runtime`] it must not be
    /// called by a task.
    ///
    /// # Errors
    /// [`WalError`].
    pub fn open(directory: &Path, options: &WalOptions, fatal: FatalSignal) -> Result<LogStore, WalError> {
        let directory = WalDirectory::new(directory, options.file_bytes)?;
        let mut memory = LogMemory::new(options.cache_bytes_max);
        let open = directory.recover(&mut memory)?;
        let shared = Arc::new(Shared {
            memory: Mutex::new(memory),
            fatal: fatal.clone(),
            ..Shared::default()
        });
        let (queue, receiver) = mpsc::unbounded_channel();
        let writer = WalWriter::new(shared.clone(), directory.clone(), open, receiver, options);
        let running = start(writer, options.place, fatal)
            .map_err(io_error("start the writer of the log in", directory.path()))?;
        Ok(LogStore(Arc::new(Handle {
            shared,
            vote_observer: OnceLock::new(),
            queue,
            writer: Mutex::new(Some(running)),
            unflushed_bytes_max: options.unflushed_bytes_max,
            changed: Notify::new(),
            directory,
        })))
    }

    /// Writes everything queued and ends the writer. Blocking.
    pub fn close(&self) {
        self.0.stop();
    }

    /// Whether the log has never had an entry or a vote.
    pub fn is_empty(&self) -> bool {
        self.index().is_empty()
    }

    /// Returns the signal for each queued entry, vote and purge. It serves one waiter.
    pub fn changes(&self) -> &Notify {
        &self.0.changed
    }

    /// Locks the log's index, which must be released quickly.
    pub fn index(&self) -> MutexGuard<'_, LogMemory> {
        self.0.shared.memory.lock()
    }

    /// Returns the log's part of the status.
    pub fn status(&self) -> LogStatus {
        let counters = &self.0.shared.counters;
        LogStatus {
            bytes: self.index().wal_bytes(),
            flushes: counters.flushes.load(Ordering::Relaxed),
            entries_flushed: counters.flush_entries.sum(),
            reserve_held: counters.reserve_held.load(Ordering::Relaxed),
            disk_full: counters.disk_full.load(Ordering::Relaxed),
        }
    }

    pub fn counters(&self) -> &Counters {
        &self.0.shared.counters
    }

    /// Returns the range of the indexes in the log.
    pub fn range(&self) -> Range<u64> {
        self.index().range()
    }

    /// Returns the id of entry `index`, if the log has it.
    pub fn log_id(&self, index: u64) -> Option<LogId> {
        self.index().log_id(index)
    }

    /// Returns the id of the last purged entry.
    pub fn purged(&self) -> Option<LogId> {
        self.index().purged
    }

    /// Returns entry `index`, if the log has it. Blocking.
    pub fn read_entry(&self, index: u64) -> io::Result<Option<Entry>> {
        let found = self.index().read(index..index + 1, u64::MAX);
        found.first().map(read_held).transpose()
    }

    /// Makes files created or removed in the log's directory durable. Blocking.
    pub fn sync_directory(&self) -> io::Result<()> {
        std::fs::File::open(self.0.directory.path())?.sync_all()
    }

    /// Registers `told` to be called before and after each vote is saved. Later registrations are ignored.
    pub fn on_vote(&self, told: impl Fn(VoteStep<'_>) + Send + Sync + 'static) {
        let _ = self.0.vote_observer.set(VoteObserver(Box::new(told)));
    }

    fn notify_vote_observer(&self, step: VoteStep<'_>) {
        if let Some(VoteObserver(told)) = self.0.vote_observer.get() {
            told(step);
        }
    }

    /// Whether a write waits for space on a full disk.
    pub fn waits_for_space(&self) -> bool {
        self.0.shared.counters.disk_full.load(Ordering::Relaxed)
    }

    /// Whether appended entries will be written as soon as there is space.
    pub fn is_healthy(&self) -> bool {
        self.healthy().is_ok()
    }

    /// Whether the reserve for a full disk is used up: from now on every purge matters, and a write may wait
    /// long for space.
    pub fn is_out_of_reserve(&self) -> bool {
        let counters = &self.0.shared.counters;
        counters.disk_full.load(Ordering::Relaxed) || !counters.reserve_held.load(Ordering::Relaxed)
    }

    /// Creates the reserve for a full disk if it is missing and there is space. Blocking.
    pub fn ensure_reserve(&self) {
        self.0.shared.try_ensure_reserve(&self.0.directory);
    }

    /// Waits until entry `index`, which has been appended, and all entries before it are on stable storage.
    /// Blocking.
    pub fn wait_flushed(&self, index: u64) -> io::Result<()> {
        let shared = &self.0.shared;
        let mut memory = shared.memory.lock();
        while !memory.is_placed(index) {
            self.healthy()?;
            // The timeout only bounds the delay until a fatal error raised elsewhere is noticed.
            shared.flushed.wait_for(&mut memory, Duration::from_millis(100));
        }
        Ok(())
    }

    /// Waits until everything appended so far, votes and marks included, is on stable storage. Blocking.
    #[cfg(test)]
    pub fn wait_all_flushed(&self) {
        let mut memory = self.index();
        let ticket = memory.ticket_last;
        while memory.ticket_flushed < ticket {
            self.0
                .shared
                .flushed
                .wait_for(&mut memory, Duration::from_millis(100));
        }
    }

    /// Fails if the node must stop. A node that has lost only its metadata continues to vote and to keep the
    /// log: without this node, there may be no majority from which the metadata can be rebuilt.
    fn healthy(&self) -> io::Result<()> {
        match self.0.shared.fatal.raised() {
            Some(fatal) if !fatal.costs_state() => Err(fatal.into()),
            _ => Ok(()),
        }
    }

    /// Queues `operation` and updates memory with `change` as one step, so that queue and memory have the
    /// same order.
    fn queue(
        &self,
        bytes: u64,
        operation: Operation,
        change: impl FnOnce(&mut LogMemory, u64) -> Result<(), String>,
    ) -> io::Result<()> {
        self.healthy()?;
        let mut memory = self.index();
        let ticket = memory.ticket_last + 1;
        change(&mut memory, ticket).map_err(|reason| io::Error::new(io::ErrorKind::InvalidInput, reason))?;
        memory.ticket_last = ticket;
        memory.unflushed_bytes += bytes;
        self.0.changed.notify_one();
        let queued = Queued {
            ticket,
            bytes,
            operation,
        };
        self.0
            .queue
            .send(queued)
            .map_err(|_| io::Error::other("the log has been closed"))
    }

    /// Waits until the queue has space.
    async fn wait_for_queue_space(&self) -> io::Result<()> {
        loop {
            let room = self.0.shared.room.notified();
            if self.index().unflushed_bytes < self.0.unflushed_bytes_max {
                return Ok(());
            }
            self.healthy()?;
            // The timeout only bounds the delay until a fatal error raised elsewhere is noticed.
            let _ = tokio::time::timeout(Duration::from_millis(100), room).await;
        }
    }

    /// Like [`LogStore::read`], but fails if the first entry of `range` has been purged.
    async fn read_from_first(&self, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<Entry>> {
        let wanted = range.start;
        let first = self.range().start;
        if wanted < first && !range.is_empty() {
            return Err(purged_error(wanted, first));
        }
        let entries = self.read(range, bytes_max).await?;
        // The entry may have been purged meanwhile.
        match entries.first() {
            Some(entry) if entry.log_id.index != wanted => Err(purged_error(wanted, entry.log_id.index)),
            _ => Ok(entries),
        }
    }

    async fn read(&self, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<Entry>> {
        let found = self.index().read(range, bytes_max);
        if found.iter().all(|held| matches!(held, StoredEntry::InMemory(_))) {
            return found.iter().map(read_held).collect();
        }
        quorumfs_runtime::blocking(move || found.iter().map(read_held).collect()).await?
    }
}

/// The error for purged entries. The entries after them must not be returned in their place.
fn purged_error(wanted: u64, first: u64) -> io::Error {
    io::Error::new(
        io::ErrorKind::NotFound,
        format!("entry {wanted} of the log was purged; it begins at entry {first}"),
    )
}

/// Returns an entry, from its file if it is not in memory.
pub fn read_held(held: &StoredEntry) -> io::Result<Entry> {
    let (
        file,
        EntryLocation {
            file: sequence,
            at,
            bytes,
        },
    ) = match held {
        StoredEntry::InMemory(entry) => return Ok(Entry::clone(entry)),
        StoredEntry::OnDisk { file, place } => (file, *place),
    };
    let mut record = vec![0; bytes as usize];
    file.read_exact_at(&mut record, at)?;
    match frame::open_record(&record, sequence, at) {
        Some((Kind::Entry, payload)) => codec::decode(payload).map_err(io::Error::other),
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("log file {sequence:016x} is corrupt at byte {at}"),
        )),
    }
}

fn bounds(range: impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last + 1,
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        self.read(bounds(range), u64::MAX).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.index().vote)
    }

    /// Returns no entries if entry `start` was purged, because entries after a gap must never be sent.
    /// openraft retries after an empty result.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let mut entries = self.read(start..end, REPLICATION_BYTES_MAX).await?;
        if entries.first().is_some_and(|first| first.log_id.index != start) {
            entries.clear();
        }
        Ok(entries)
    }

    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let log = self.clone();
        let mut left = bounds(range);
        async_stream::try_stream! {
            while !left.is_empty() {
                let entries = log.read_from_first(left.clone(), READ_BYTES_MAX).await?;
                left.start = entries.last().map_or(left.end, |last| last.log_id.index + 1);
                for entry in entries {
                    yield entry;
                }
            }
        }
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let memory = self.index();
        Ok(LogState {
            last_purged_log_id: memory.purged,
            last_log_id: memory.last_log_id(),
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let (flushed, done) = oneshot::channel();
        let vote = *vote;
        self.notify_vote_observer(VoteStep::Saving(&vote));
        let start = Instant::now();
        let is_waiting = &self.0.shared.counters.vote_waits;
        is_waiting.store(true, Ordering::Relaxed);
        let _waiting = DropGuard::new((), |()| is_waiting.store(false, Ordering::Relaxed));
        self.queue(0, Operation::Vote { vote, flushed }, |memory, _| {
            memory.vote = Some(vote);
            Ok(())
        })?;
        match done.await {
            Ok(result) => {
                self.notify_vote_observer(VoteStep::Saved(start.elapsed()));
                result
            }
            Err(_) => Err(io::Error::other("the log was closed before the vote was written")),
        }
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        // Written together with the next operation.
        self.index().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let memory = self.index();
        // Ignore a commit mark whose entry is not in the log. The mark may have been written before a
        // snapshot delivered that entry.
        Ok(memory
            .committed
            .filter(|mark| memory.log_id(mark.index) == Some(*mark)))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut sized = Vec::new();
        for entry in entries {
            let bytes = encoded_bytes(&entry)?;
            sized.push((Arc::new(entry), bytes));
        }
        self.wait_for_queue_space().await?;
        crate::types::trace_requests(sized.iter().map(|(entry, _)| &**entry), "in the log");
        let bytes = sized.iter().map(|(_, bytes)| u64::from(*bytes)).sum();
        let operation = Operation::Append {
            entries: sized.iter().map(|(entry, _)| entry.clone()).collect(),
            flushed: callback,
        };
        self.queue(bytes, operation, |memory, ticket| {
            for (entry, bytes) in sized {
                memory.append(Appended::Unwritten { entry, ticket, bytes })?;
            }
            Ok(())
        })
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        self.queue(0, Operation::Truncate(last_log_id), |memory, _| {
            memory.truncate_after(last_log_id);
            Ok(())
        })
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.queue(0, Operation::Purge(log_id), |memory, _| {
            memory.purge(log_id);
            Ok(())
        })
    }
}

/// Returns the size of the log record for `entry`, including its header.
fn encoded_bytes(entry: &Entry) -> io::Result<u32> {
    let bytes = codec::encoded_bytes(entry);
    u32::try_from(bytes + 1 + frame::RECORD_HEADER_BYTES).map_err(io::Error::other)
}
