//! Writes applied changes to disk in the order that crash recovery needs: the log, then the chunk store, then
//! redb. Only then may the log be purged.
//!
//! A flush starts when the overlay is half full, when a change has waited for a few seconds, or when a
//! snapshot is needed. On a nearly full disk it starts earlier, and applying waits for it: an overlay that
//! has outgrown the free space cannot be flushed at all. If a flush does not fit nevertheless, applying goes
//! on in memory, and each further attempt includes the new entries, whose deletions may make it fit.
//!
//! **On a full disk**, neither applying nor flushing waits for space for inline chunks, because the deletes
//! that would free space come later in the log. A chunk that does not fit into the chunk store is recorded in
//! [`Unstored`]. It remains durable in the log, so this node still counts as one of its f + 1 holders. redb
//! may advance past such a chunk, but a purge must not ([`Flusher::purge_limit`]). Once there is space, the
//! chunk is copied from the log.
//!
//! **While the chunk store opens**, all inline chunks are recorded in that way, so that nothing waits for it.
//!
//! A chunk leaves the record when it is stored, when it is no longer referenced, or when
//! `replication::recovery` finds that f + 1 other voters have it on disk. The record is in memory. A marker
//! file is written before redb advances past a recorded chunk; a node that finds the marker at startup
//! rebuilds the record from the log. Installing a snapshot clears the record, after [`rescue`](super::rescue)
//! has stored the chunks that the snapshot references.
//!
//! The log itself may have to wait for space that only a purge can free (see [`Flusher::wait_for_space`] and
//! [`intake`](super::intake)). In that state, applied changes are flushed without delay.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use quorumfs_planner::gate;
use quorumfs_proto::{Chunk, ChunkId};
use tokio::sync::SetOnce;

use super::blocking::blocking;
use super::fatal::{FatalError, FatalSignal};
use super::log::LogStore;
use super::types::inline_chunks;
use super::unstored::Unstored;
use quorumfs_blocks::disk::{Disk, within_quota};
use quorumfs_content::{ContentError, ContentStore};
use quorumfs_metadata::{MetadataStore, Position, StorageFault};

/// Interval at which the thread checks whether a flush is due, while there is anything to flush.
const TICK: Duration = Duration::from_millis(250);
/// While the disk is full, both overlays together may grow to this many times the bound of one: the deletes
/// that free space must be applied.
const FULL_DISK_OVERLAYS: u64 = 8;
/// After an attempt that found no space, the thread rests this many times as long as that took.
const REST_PER_ATTEMPT: u32 = 3;
/// The free space must hold the pages of this many overlays: the frozen one, the active one, and the last
/// entry of each.
const OVERLAYS_IN_FREE_SPACE: u64 = 4;
/// An overlay may always change pages of this total size, so that not every entry needs its own flush.
const PAGE_BYTES_MIN: u64 = 1 << 20;
/// Maximum number of chunks that are copied from the log to the chunk store between two flushes.
const UNSTORED_BATCH: usize = 128;
/// Name of the marker file which says that redb may reference chunks that exist only in the log.
const UNSTORED_MARK: &str = "unstored";

/// Why nothing was flushed.
#[derive(Debug, thiserror::Error)]
pub enum FlushError {
    /// The disk is full; a later attempt may succeed.
    #[error("the disk is full: {0}")]
    NoSpace(String),
    /// The node must stop.
    #[error(transparent)]
    Fatal(#[from] FatalError),
}

#[derive(Default)]
struct Work {
    wanted: bool,
    stop: bool,
    full: bool,
    /// Whether entries were applied since the thread last looked.
    has_applied: bool,
    unstored: Unstored,
    /// Whether recorded chunks were stored since the last call of `take_stored_late`.
    has_stored_late: bool,
}

pub struct Flusher {
    pub metadata: Arc<MetadataStore>,
    /// Empty while the chunk store opens. It is set with `work` locked.
    pub content: SetOnce<Arc<ContentStore>>,
    pub log: LogStore,
    pub fatal: FatalSignal,
    age_max: Duration,
    overlay_bytes_max: u64,
    /// The limit that the free space sets for [`MetadataStore::overlay_page_bytes`].
    page_bytes_max: AtomicU64,
    unstored_mark: PathBuf,
    /// Serializes flushes and snapshot installations.
    serial: Mutex<()>,
    work: Mutex<Work>,
    /// Notified when there is work; used with `work`.
    wake: Condvar,
    /// Notified after each attempt; used with `work`.
    done: Condvar,
    thread: Mutex<Option<std::thread::JoinHandle<()>>>,
}

impl Flusher {
    /// Starts the thread. `directory` is the log's directory. Blocking.
    pub fn start(
        metadata: Arc<MetadataStore>,
        content: Option<Arc<ContentStore>>,
        log: LogStore,
        fatal: FatalSignal,
        age_max: Duration,
        directory: &Path,
    ) -> std::io::Result<Arc<Flusher>> {
        let overlay_bytes_max = metadata.options().overlay_bytes_max;
        let unstored_mark = directory.join(UNSTORED_MARK);
        let mut work = Work::default();
        if unstored_mark.try_exists()? {
            work.unstored =
                unstored_in_log(&metadata, content.as_deref(), &log).map_err(std::io::Error::other)?;
            let chunks = work.unstored.count();
            tracing::info!(
                chunks,
                "some chunks may exist only in the log, because the disk was full or opening"
            );
        }
        let flusher = Arc::new(Flusher {
            metadata,
            content: SetOnce::new_with(content),
            log,
            fatal,
            age_max,
            overlay_bytes_max,
            page_bytes_max: AtomicU64::new(u64::MAX),
            unstored_mark,
            serial: Mutex::new(()),
            work: Mutex::new(work),
            wake: Condvar::new(),
            done: Condvar::new(),
            thread: Mutex::new(None),
        });
        // The log is replayed before the maintenance reports the free space.
        if let Ok(space) = Disk::of(directory).and_then(|disk| disk.space()) {
            flusher.set_free_bytes(space.available_bytes);
        }
        let this = flusher.clone();
        let thread = std::thread::Builder::new()
            .name("flusher".to_string())
            .spawn(move || this.run())?;
        *flusher.thread.lock() = Some(thread);
        Ok(flusher)
    }

    /// Begins to use the chunk store that was opening, and gives it the chunks that the log has kept, as far
    /// as they fit. Blocking.
    pub fn attach(&self, content: Arc<ContentStore>) -> Result<(), FatalError> {
        {
            let _work = self.work.lock();
            // A node has only one such store.
            let _ = self.content.set(content);
        }
        self.store_unstored()?;
        // Recovery examines all chunks of a disk that has opened.
        self.take_stored_late();
        Ok(())
    }

    /// Ends the thread. Changes that were not flushed are in the log. Blocking.
    pub fn stop(&self) {
        self.work.lock().stop = true;
        self.wake.notify_all();
        self.done.notify_all();
        if let Some(thread) = self.thread.lock().take()
            && thread.join().is_err()
        {
            self.fatal
                .raise("flush the metadata", "the flushing thread panicked");
        }
    }

    /// Whether the last attempt found the disk full.
    pub fn disk_full(&self) -> bool {
        self.work.lock().full
    }

    /// Records the disk space that flushes may use.
    pub fn set_free_bytes(&self, bytes: u64) {
        self.page_bytes_max.store(
            (bytes / OVERLAYS_IN_FREE_SPACE).max(PAGE_BYTES_MIN),
            Ordering::Relaxed,
        );
    }

    /// Returns the size of changed pages at which applying must wait for a flush.
    pub fn page_bytes_max(&self) -> u64 {
        self.page_bytes_max.load(Ordering::Relaxed)
    }

    fn outgrows_free_space(&self) -> bool {
        self.metadata.overlay_page_bytes() >= self.page_bytes_max()
    }

    fn is_flushed(&self) -> bool {
        self.metadata.position() == self.metadata.durable_position()
    }

    /// Reports that a batch of entries has been published.
    pub fn note_applied(&self) {
        if !std::mem::replace(&mut self.work.lock().has_applied, true) {
            self.wake.notify_all();
        }
    }

    /// Waits until a flush is wanted or may be due. Returns false if the thread must end.
    fn wait_for_work(&self) -> bool {
        let is_flushed = self.is_flushed();
        let can_wait = |work: &mut Work| !work.wanted && !work.stop;
        let mut work = self.work.lock();
        self.wake.wait_while(&mut work, |work| {
            can_wait(work) && is_flushed && !work.has_applied && work.unstored.count() == 0
        });
        self.wake.wait_while_for(&mut work, can_wait, TICK);
        work.has_applied = false;
        !work.stop
    }

    fn run(&self) {
        let mut oldest: Option<Instant> = None;
        loop {
            // The fatal signal was raised where the error occurred.
            if !self.wait_for_work() || self.store_unstored().is_err() {
                return;
            }
            if self.is_flushed() {
                oldest = None;
            } else if oldest.is_none() {
                oldest = Some(Instant::now());
            }
            // If the log waits for a purge, the purge waits for this flush.
            let age_max = if self.log.is_out_of_reserve() {
                TICK.min(self.age_max)
            } else {
                self.age_max
            };
            let aged = oldest.is_some_and(|since| since.elapsed() >= age_max);
            let large = self.metadata.overlay_bytes() >= self.overlay_bytes_max / 2;
            if !(self.work.lock().wanted || aged || large) {
                continue;
            }
            let began = Instant::now();
            let result = self.flush();
            self.work.lock().wanted = false;
            self.done.notify_all();
            match result {
                Ok(_) => oldest = None,
                // The fatal signal was raised where the error occurred; the code that runs the node logs it
                // and exits.
                Err(FlushError::Fatal(_)) => return,
                // `flush` has logged the error. Wait before the next attempt.
                Err(FlushError::NoSpace(_)) => {
                    let rest = TICK.max(began.elapsed() * REST_PER_ATTEMPT);
                    self.wake
                        .wait_while_for(&mut self.work.lock(), |work| !work.stop, rest);
                }
            }
        }
    }

    /// Flushes everything applied so far; returns the position up to which redb is durable then. Blocking.
    pub fn flush(&self) -> Result<Position, FlushError> {
        let _serial = self.serial.lock();
        let result = self.flush_alone();
        let mut work = self.work.lock();
        let full = matches!(result, Err(FlushError::NoSpace(_)));
        // A fatal error is logged by the code that runs the node.
        if let (Err(error @ FlushError::NoSpace(_)), false) = (&result, work.full) {
            tracing::warn!(%error, "cannot flush the metadata; the flush is tried again when there is space");
        }
        work.full = full;
        result
    }

    fn flush_alone(&self) -> Result<Position, FlushError> {
        self.fatal.check()?;
        let Some(frozen) = self.metadata.freeze() else {
            return Ok(self.metadata.durable_position());
        };
        // The frozen entries were appended to the log before they were committed, but perhaps not flushed by
        // this node. Later entries may have to wait for space, which this flush may help to free.
        self.log
            .wait_flushed(frozen.index)
            .map_err(self.fatal.raising("wait for the log"))?;
        if let Some(content) = self.content.get()
            && !self.fitted("flush the chunk store", content.sync())?
        {
            return Err(FlushError::NoSpace("content".to_string()));
        }
        self.mark_unstored()?;
        match self.metadata.flush() {
            Ok(position) => Ok(position),
            Err(error @ StorageFault::NoSpace { .. }) => Err(FlushError::NoSpace(error.to_string())),
            Err(error) => Err(self.fatal.raise("flush the metadata", error).into()),
        }
    }

    /// Stores an inline chunk of the applied entry `index`. If there is no space, or the chunk store is still
    /// opening, records that only the log has it.
    pub fn store(&self, index: u64, chunk: &Chunk) -> Result<(), FatalError> {
        let mut work = self.work.lock();
        let is_stored = match self.content.get() {
            Some(content) => MutexGuard::unlocked(&mut work, || self.append(content, chunk))?,
            None => false,
        };
        if !is_stored {
            work.unstored.add(index, chunk.id());
        }
        Ok(())
    }

    /// Writes an inline chunk, without a flush. Returns false if there is no space.
    fn append(&self, content: &ContentStore, chunk: &Chunk) -> Result<bool, FatalError> {
        // A store keeps the first data under an ID, and a modified client may have put some. The log decides.
        if content.differs(chunk.id(), chunk.sha256(), chunk.length()) {
            self.fitted(
                "discard a false chunk",
                content.discard(&gate::contradicted(chunk)).map(drop),
            )?;
        }
        self.fitted("store an inline chunk", content.append(chunk))
    }

    /// Returns whether a change of the chunk store found space. Any other failure is fatal.
    fn fitted(&self, doing: &'static str, result: Result<(), ContentError>) -> Result<bool, FatalError> {
        match result {
            Ok(()) => Ok(true),
            Err(ContentError::NoSpace) => Ok(false),
            Err(error) => Err(self.fatal.raise(doing, error)),
        }
    }

    /// Removes chunks from the record: they are dead, or other nodes have them.
    pub fn settle_unstored(&self, ids: &[ChunkId]) {
        self.work.lock().unstored.settle(ids);
    }

    /// Returns whether chunks were stored from the log since the last call.
    pub fn take_stored_late(&self) -> bool {
        std::mem::take(&mut self.work.lock().has_stored_late)
    }

    /// Returns up to `max` chunks after `after` that exist only in this node's log, each with the index of
    /// its log entry.
    pub fn unstored_after(&self, after: Option<(u64, ChunkId)>, max: usize) -> Vec<(u64, ChunkId)> {
        self.work.lock().unstored.after(after, max)
    }

    /// Lowers the purge target `upto` so that chunks which exist only in the log are kept.
    pub fn purge_limit(&self, upto: u64) -> Option<u64> {
        self.work.lock().unstored.purge_limit(upto)
    }

    /// Copies the chunks recorded in [`Unstored`] from the log to the chunk store, while there is space.
    fn store_unstored(&self) -> Result<(), FatalError> {
        // An installation purges the log, which is read here.
        let _serial = self.serial.lock();
        let Some(content) = self.content.get() else {
            return Ok(());
        };
        loop {
            let waiting = self.work.lock().unstored.after(None, UNSTORED_BATCH);
            let stored = self.store_from_log(content, &waiting)?;
            if stored.is_empty() {
                return Ok(());
            }
            // Only chunks that are on disk may be removed from the record.
            if !self.fitted("flush the chunk store", content.sync())? {
                return Ok(());
            }
            self.settle_unstored(&stored);
            self.work.lock().has_stored_late = true;
            if stored.len() < waiting.len() {
                return Ok(());
            }
        }
    }

    /// Copies the `waiting` chunks to the chunk store, without a flush, until one does not fit. Returns those
    /// before it.
    fn store_from_log(
        &self,
        content: &ContentStore,
        waiting: &[(u64, ChunkId)],
    ) -> Result<Vec<ChunkId>, FatalError> {
        let mut stored = Vec::new();
        for of_entry in waiting.chunk_by(|one, other| one.0 == other.0) {
            let entry = self.log.read_entry(of_entry[0].0);
            let entry = entry.map_err(self.fatal.raising("store a chunk from the log"))?;
            for (_, id) in of_entry {
                let found = entry
                    .iter()
                    .flat_map(inline_chunks)
                    .find(|(chunk, _)| chunk.id == *id);
                let found =
                    found.map(|(chunk, payload)| Chunk::with_sha256(*id, chunk.sha256, payload.clone()));
                // A chunk that the log lacks was saved in preparation for installing a snapshot.
                if let Some(Ok(chunk)) = found
                    && !self.append(content, &chunk)?
                {
                    return Ok(stored);
                }
                stored.push(*id);
            }
        }
        Ok(stored)
    }

    /// Writes the marker file before redb advances past a chunk recorded in [`Unstored`], and removes the
    /// file when none is left.
    fn mark_unstored(&self) -> Result<(), FlushError> {
        let wanted = self.work.lock().unstored.count() > 0;
        let marked = self.unstored_mark.exists();
        let changed = match (wanted, marked) {
            (true, false) => {
                within_quota(|| std::fs::File::create(&self.unstored_mark)).and_then(|mark| mark.sync_all())
            }
            (false, true) => within_quota(|| std::fs::remove_file(&self.unstored_mark)),
            (true, true) | (false, false) => return Ok(()),
        };
        let changed = changed.and_then(|()| self.log.sync_directory());
        match changed {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => Err(FlushError::NoSpace(
                "the marker file for unstored chunks".to_string(),
            )),
            Err(error) => Err(self
                .fatal
                .raise("write the marker file for unstored chunks", error)
                .into()),
        }
    }

    /// Whether the overlay is small, flushes fit and the log has its reserve, so that
    /// [`Flusher::wait_for_space`] cannot block.
    pub fn has_room(&self) -> bool {
        self.metadata.overlay_bytes() < self.overlay_bytes_max / 2
            && !self.disk_full()
            && !self.outgrows_free_space()
            && !self.log.is_out_of_reserve()
    }

    /// Waits until the overlay has space. If the log's reserve is used up, also waits until entry `last` is
    /// on disk: a change that is applied but not yet logged cannot be flushed, so nothing could be purged and
    /// the log would wait for space forever. Other tasks, including the log writer, keep running meanwhile.
    pub fn wait_for_space(&self, last: u64) -> Result<(), FatalError> {
        if self.has_room() && self.fatal.raised().is_none() {
            return Ok(());
        }
        blocking(|| self.wait_until_there_is_space(last))
    }

    fn wait_until_there_is_space(&self, last: u64) -> Result<(), FatalError> {
        let is_logged = self.log.is_out_of_reserve();
        if is_logged {
            let flushed = self.log.wait_flushed(last);
            flushed.map_err(self.fatal.raising("wait for the log"))?;
        }
        loop {
            self.fatal.check()?;
            let overlay_bytes = self.metadata.overlay_bytes();
            let unflushed_bytes = self.metadata.unflushed_overlay_bytes();
            // Without its reserve, the log may keep a flush waiting, unless it has all applied entries.
            let must_flush = self.outgrows_free_space() && (is_logged || !self.log.is_out_of_reserve());
            let mut work = self.work.lock();
            let may_grow = if work.full {
                unflushed_bytes < FULL_DISK_OVERLAYS * self.overlay_bytes_max
            } else {
                overlay_bytes < self.overlay_bytes_max && !must_flush
            };
            if may_grow || work.stop {
                if overlay_bytes >= self.overlay_bytes_max / 2 && !work.wanted {
                    work.wanted = true;
                    self.wake.notify_all();
                }
                return Ok(());
            }
            work.wanted = true;
            self.wake.notify_all();
            // The timeout only bounds the delay until a fatal error raised elsewhere is noticed.
            self.done.wait_for(&mut work, TICK);
        }
    }

    /// Calls `install` while nothing is being flushed, and forgets [`Unstored`] and a failed flush, which
    /// describe the old state.
    pub fn instead_of_flushing<T>(&self, install: impl FnOnce() -> T) -> T {
        let _serial = self.serial.lock();
        let result = install();
        let mut work = self.work.lock();
        work.unstored.clear();
        work.full = false;
        result
    }
}

/// Finds the inline chunks that redb references and the chunk store lacks, or may lack while it opens.
/// Blocking.
fn unstored_in_log(
    metadata: &MetadataStore,
    content: Option<&ContentStore>,
    log: &LogStore,
) -> Result<Unstored, Box<dyn std::error::Error + Send + Sync>> {
    let view = metadata.view();
    let mut unstored = Unstored::default();
    for index in log.range() {
        // Entries after redb's position are replayed, so they need no check here.
        if index > view.index() {
            break;
        }
        let Some(entry) = log.read_entry(index)? else {
            continue;
        };
        for (chunk, _) in inline_chunks(&entry) {
            // An entry that was refused may have other data under the same ID.
            if !content.is_some_and(|content| content.contains(chunk.id))
                && view
                    .chunk(chunk.id)?
                    .is_some_and(|named| named.sha256 == chunk.sha256)
            {
                unstored.add(index, chunk.id);
            }
        }
    }
    Ok(unstored)
}
