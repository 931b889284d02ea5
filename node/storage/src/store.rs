//! One chunk store of a node, with the threads that wait for its disk.
//!
//! Invariants:
//! - Only the home store does I/O on a caller's thread. The callers of any other store are released when it
//!   is taken out of service, even if its disk never responds.
//! - A store that was taken out is never used again. The home store is never taken out, because its failure
//!   stops the node.

use std::io::ErrorKind;
use std::mem::DropGuard;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use quorumfs_content::{Activity, ContentError, ContentStore, Rewritten, Space};
use quorumfs_planner::gate::Discard;
use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use quorumfs_proto::{Chunk, ChunkId, ChunkRange};
use tokio::sync::{SetOnce, watch};

use crate::disk_reads::DiskReads;
use crate::pacer::Pacer;

/// Free space that does not count, so that the remainders of many full disks do not add up to space for a
/// chunk.
pub(super) const REMAINDER_BYTES: u64 = 2 * CHUNK_BYTES_MAX as u64;
/// Copying and verifying more than this would delay the other tasks of the runtime.
const CACHED_READ_BYTES_MAX: u32 = 64 << 10;
/// How long a disk that has rejected a chunk counts as full. Under a quota, statvfs(3) would keep showing
/// free space.
const FULL_TIME: Duration = Duration::from_secs(30);
/// Ticks of the watchdog without progress after which new chunks go to other disks.
pub(super) const STALLED_TICKS: u64 = 2;
/// The same for discards, which are more patient because repeating them takes a pass over all chunks.
pub(super) const DISCARD_TICKS: u64 = 5;

/// Counts the operations of one kind, so that the watchdog can tell whether they make progress.
#[derive(Default)]
pub(super) struct Operations {
    begun: AtomicU64,
    ended: AtomicU64,
}

impl Operations {
    pub fn count<T>(&self, operation: impl FnOnce() -> T) -> T {
        self.begun.fetch_add(1, Ordering::SeqCst);
        let _counted = DropGuard::new((), |()| _ = self.ended.fetch_add(1, Ordering::SeqCst));
        operation()
    }

    pub fn ended(&self) -> u64 {
        self.ended.load(Ordering::SeqCst)
    }

    pub fn is_running(&self) -> bool {
        self.ended() < self.begun.load(Ordering::SeqCst)
    }
}

/// What was last seen of a disk. It is locked only briefly, and never during I/O.
#[derive(Default)]
pub(super) struct Observed {
    pub space: Space,
    pub quarantined_files: Vec<PathBuf>,
    /// Why the drain cannot continue.
    pub drain_problem: Option<String>,
    /// When the drain last worked on the disk.
    pub drained_at: Option<Instant>,
    /// The modification time of the store's directory and the number of operations, when its files were last
    /// checked.
    pub files_checked: Option<(SystemTime, u64)>,
    /// The inputs with which a thorough search last found no segment to rewrite.
    nothing_to_rewrite: Option<[u64; 4]>,
    rejected_at: Option<Instant>,
}

/// A chunk store and its state.
pub struct Store {
    /// Paces the background jobs on this disk. A job that rests need not keep the store open.
    pub(super) pacer: Arc<Pacer>,
    pub(super) path: PathBuf,
    pub(super) content: Arc<ContentStore>,
    pub(super) observed: Mutex<Observed>,
    pub(super) reads: Operations,
    pub(super) changes: Operations,
    pub(super) checks: Operations,
    /// For how many ticks of the watchdog an operation has waited without progress.
    pub(super) silent_ticks: watch::Sender<u64>,
    is_home: bool,
    is_draining: AtomicBool,
    readers: DiskReads,
    /// Why the store was taken out.
    failure: SetOnce<Arc<str>>,
    /// The counter behind `Disks::generation`.
    pub(super) generation: watch::Sender<u64>,
}

impl Store {
    /// Blocks while it measures the disk.
    pub(super) fn new(
        path: PathBuf,
        content: Arc<ContentStore>,
        is_home: bool,
        pacer: Arc<Pacer>,
        generation: watch::Sender<u64>,
    ) -> Arc<Store> {
        let observed = Observed {
            space: content.space().unwrap_or_default(),
            quarantined_files: content.quarantined_files(),
            ..Observed::default()
        };
        Arc::new(Store {
            pacer,
            path,
            content,
            observed: Mutex::new(observed),
            reads: Operations::default(),
            changes: Operations::default(),
            checks: Operations::default(),
            silent_ticks: watch::Sender::new(0),
            is_home,
            is_draining: AtomicBool::new(false),
            readers: DiskReads::default(),
            failure: SetOnce::new(),
            generation,
        })
    }

    /// Whether this is the store in the data directory.
    pub fn is_home(&self) -> bool {
        self.is_home
    }

    /// Whether mounts on this machine may read the store's files themselves. Nothing could release a mount
    /// that waits for a hanging disk, so the other disks are read only through the node.
    pub fn shares_locations(&self) -> bool {
        self.is_home
    }

    pub(super) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::SeqCst)
    }

    /// Whether the store takes no new chunks, and the mover empties it.
    pub(super) fn is_retiring(&self) -> bool {
        self.is_draining() || self.content.is_read_only()
    }

    pub(super) fn set_draining(&self, is_draining: bool) {
        self.is_draining.store(is_draining, Ordering::SeqCst);
        self.observed.lock().drain_problem = None;
    }

    pub(super) fn is_stalled(&self) -> bool {
        *self.silent_ticks.borrow() >= STALLED_TICKS
    }

    /// Waits until the disk has made no progress for `ticks`.
    pub(super) async fn silent_for(&self, ticks: u64) {
        let mut silent_ticks = self.silent_ticks.subscribe();
        // The sender lives as long as `self`.
        let _ = silent_ticks.wait_for(|silent| *silent >= ticks).await;
    }

    pub(super) fn failure(&self) -> Option<Arc<str>> {
        self.failure.get().cloned()
    }

    pub(super) fn is_in_service(&self) -> bool {
        !self.failure.initialized()
    }

    /// Takes the store out of service: its chunks no longer count as held, and all callers that wait for it
    /// get an error.
    pub(super) fn take_out(&self, reason: &str) {
        if !self.is_home && self.failure.set(reason.into()).is_ok() {
            self.next_generation();
        }
    }

    /// Announces that chunks may have appeared or vanished unnoticed.
    pub(super) fn next_generation(&self) {
        self.generation.send_modify(|generation| *generation += 1);
    }

    /// Measures and records the space. Blocks on the disk.
    pub(super) fn measure(&self) -> Result<Space, ContentError> {
        let space = self.content.space()?;
        let mut observed = self.observed.lock();
        if space.space_bytes > observed.space.space_bytes + REMAINDER_BYTES {
            observed.rejected_at = None;
        }
        observed.space = space;
        Ok(space)
    }

    /// Returns the bytes of new chunks that fit, according to the last measurement.
    pub(super) fn free_bytes(&self) -> u64 {
        let observed = self.observed.lock();
        if self.is_home {
            observed.space.space_bytes
        } else if self.is_retiring() || observed.rejected_at.is_some_and(|at| at.elapsed() < FULL_TIME) {
            0
        } else {
            observed.space.space_bytes.saturating_sub(REMAINDER_BYTES)
        }
    }

    /// Returns the space that stays free while other disks have some. At home, the metadata and inline
    /// content need it.
    pub(super) fn headroom_bytes(&self) -> u64 {
        if self.is_home {
            self.observed.lock().space.capacity_bytes / 4
        } else {
            0
        }
    }

    /// Returns the bytes that the store takes without delay and without using its headroom.
    pub(super) fn spare_bytes(&self) -> u64 {
        if self.is_stalled() {
            0
        } else {
            self.free_bytes().saturating_sub(self.headroom_bytes())
        }
    }

    pub(super) async fn put(&self, chunk: Chunk) -> Result<(), ContentError> {
        let bytes = u64::from(chunk.length());
        let result = self.while_in_service(self.content.put(chunk)).await;
        match &result {
            Ok(()) => {
                let space = &mut self.observed.lock().space;
                space.space_bytes = space.space_bytes.saturating_sub(bytes);
            }
            Err(ContentError::NoSpace) => self.observed.lock().rejected_at = Some(Instant::now()),
            // Recovery may have seen the chunk here before its flush failed.
            Err(_) if self.content.is_read_only() => self.next_generation(),
            // A filesystem that has lost its device may reject every write, so that no flush ever fails.
            Err(failed @ ContentError::Io { error, .. })
                if failed.is_corruption() || error.kind() == ErrorKind::ReadOnlyFilesystem =>
            {
                self.take_out(&failed.to_string());
            }
            Err(_) => {}
        }
        result
    }

    /// Reads a small range of a chunk if it is in memory, which costs less than switching to a reader thread
    /// and back. Even that may wait for a hanging disk, so the other stores do not try.
    pub(super) fn read_cached(&self, id: ChunkId, offset: u32, length: u32) -> Option<ChunkRange> {
        (self.is_home && length <= CACHED_READ_BYTES_MAX)
            .then(|| self.content.read_cached(id, offset, length))?
    }

    /// Runs `read` on one of this disk's reader threads.
    ///
    /// # Errors
    /// That of `read`, or [`ContentError::Fatal`] if the store was taken out.
    pub async fn read<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl FnOnce(&ContentStore) -> Result<T, ContentError> + Send + 'static,
    ) -> Result<T, ContentError> {
        let store = self.clone();
        let reading = self
            .readers
            .run(move || store.reads.count(|| read(&store.content)));
        self.while_in_service(async { reading.await.map_err(|aborted| self.aborted(aborted))? })
            .await
    }

    /// Runs a background `read`, which must not wait behind those of clients. Blocking.
    pub(super) fn inspect<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl FnOnce(&ContentStore) -> Result<T, ContentError> + Send + 'static,
    ) -> Result<T, ContentError> {
        self.wait_for(move |store| store.reads.count(|| read(&store.content)))
    }

    /// Runs an operation that may write. Blocking.
    pub(super) fn change<T: Send + 'static>(
        self: &Arc<Self>,
        change: impl FnOnce(&ContentStore) -> Result<T, ContentError> + Send + 'static,
    ) -> Result<T, ContentError> {
        self.wait_for(move |store| store.changes.count(|| change(&store.content)))
    }

    /// Rewrites sparse segments. The search for them reads inodes, so an added disk is spared until the
    /// result may differ. Blocking.
    pub(super) fn rewrite_sparse(
        self: &Arc<Self>,
        budget_bytes: u64,
        activity: Activity,
    ) -> Result<Rewritten, ContentError> {
        let content = &self.content;
        let space_bytes = self.observed.lock().space.space_bytes;
        let inputs = [
            content.turnover_bytes(),
            content.write_steps(),
            content.quarantined_count() as u64,
            space_bytes,
        ];
        if self.observed.lock().nothing_to_rewrite == Some(inputs) {
            return Ok(Rewritten::default());
        }
        let done = self.change(move |content| content.rewrite_sparse(budget_bytes, activity))?;
        if !self.is_home && activity == Activity::Quiet && done == Rewritten::default() {
            self.observed.lock().nothing_to_rewrite = Some(inputs);
        }
        Ok(done)
    }

    /// Discards chunks, but does not wait for a silent disk, because callers hold locks that the whole node
    /// needs. Chunks that are still held when this returns stay held. Blocking.
    pub(super) fn discard(self: &Arc<Self>, permit: Discard) -> Result<u64, ContentError> {
        if self.is_home {
            return self.content.discard(&permit);
        }
        let pending = Arc::new(Mutex::new(Some(permit)));
        let shared = pending.clone();
        let discarding =
            self.run(move |store| store.changes.count(|| store.content.discard_pending(&shared)));
        let ended = futures::executor::block_on(async {
            tokio::select! {
                biased;
                () = self.silent_for(DISCARD_TICKS) => None,
                result = discarding => Some(result),
            }
        });
        let withdrawn = pending.lock().take();
        match ended {
            Some(result) => result,
            None if withdrawn.is_none() => Ok(0),
            None => Err(ContentError::Io {
                action: "discard chunks in",
                path: self.path.clone(),
                error: ErrorKind::TimedOut.into(),
            }),
        }
    }

    fn wait_for<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Store) -> Result<T, ContentError> + Send + 'static,
    ) -> Result<T, ContentError> {
        if self.is_home {
            return work(self);
        }
        futures::executor::block_on(self.run(work))
    }

    async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Store) -> Result<T, ContentError> + Send + 'static,
    ) -> Result<T, ContentError> {
        let store = self.clone();
        self.while_in_service(async {
            let ended = quorumfs_runtime::blocking(move || work(&store)).await;
            ended.map_err(|aborted| self.aborted(aborted))?
        })
        .await
    }

    async fn while_in_service<T>(
        &self,
        work: impl Future<Output = Result<T, ContentError>>,
    ) -> Result<T, ContentError> {
        if self.is_home {
            return work.await;
        }

        let result = tokio::select! {
            biased;
            reason = self.failure.wait() => Err(ContentError::Fatal { reason: reason.clone() }),
            result = work => result,
        };
        if let Err(ContentError::Fatal { reason }) = &result
            && !self.content.is_read_only()
        {
            self.take_out(reason);
        }
        result
    }

    fn aborted(&self, cause: impl std::fmt::Display) -> ContentError {
        ContentError::Io {
            action: "finish an operation in",
            path: self.path.clone(),
            error: std::io::Error::other(cause.to_string()),
        }
    }
}
