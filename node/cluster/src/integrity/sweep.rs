//! The sweeper: garbage collection of unreferenced chunks, off the commit path.
//!
//! A chunk that loses its last reference is permanently dead, and is reported to [`Sweeper::dead`]. Periodic
//! passes find the other dead chunks: those that are unreferenced, and whose session has ended or has moved
//! its low-water mark past them. The node catches up with the leader before it decides, because a session
//! that it has not seen yet would appear to have ended. No timeout is involved, so the uncommitted chunks of
//! an arbitrarily slow writer are safe.
//!
//! A normal pass examines only the chunks that sessions have moved past since the previous pass ([`marks`]).
//! A full pass runs whenever something may have been missed: after startup, a Raft snapshot installation, a
//! queue overflow or a failed deletion. One also runs at the [`routine`] interval, to catch replicas that
//! arrived late. Passes work in pages, with pauses, on blocking threads.
//!
//! Segments whose dead records still occupy space are compacted at a limited rate, and more thoroughly once
//! the chunk store is quiet. Compaction moves every stored record, whether or not it is referenced.

mod marks;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use parking_lot::Mutex;
use quorumfs_node_storage::pacer::Pace;
use quorumfs_planner::gate::{self, Discard, Liveness};
use quorumfs_proto::ChunkId;
use quorumfs_runtime::{Step, StepResult};
use tokio::sync::{Notify, watch};
use tracing::{debug, info, warn};

use self::marks::{ENDED, Marks, Progress, Stretch};
use super::repair::Repair;
use crate::replication::Context;
use crate::routine;
use quorumfs_content::{Activity, ContentError, Rewritten};
use quorumfs_metadata::{Failure, SessionRecord, View};

/// Time for which dead chunks are collected, so that their holes are punched in one batch.
const GATHER_TIME: Duration = Duration::from_secs(1);
/// Time until the other nodes have freed the same chunks, and have reported their free space.
const REPORTED_AFTER: Duration = Duration::from_millis(1_800);
/// Maximum number of dead chunks in the queue; more are left for a pass.
const QUEUE_CHUNKS_MAX: usize = 1 << 20;
/// Chunks freed in one step: punching 1 MiB takes half a millisecond, and reads continue in between.
const BATCH_CHUNKS: usize = 256;
/// Interval between searches for sparse segments.
const REWRITE_INTERVAL: Duration = Duration::from_secs(10);
/// The chunk store is quiet if fewer bytes than this were stored or discarded in that interval.
const QUIET_TURNOVER_BYTES: u64 = 1 << 20;
/// Bytes moved in one compaction step, during which deletions wait.
const REWRITE_SLICE_BYTES: u64 = 8 << 20;
/// Bytes of records moved per second: a disk that is nearly full of small dead files is usable again within
/// an hour.
const REWRITE_BYTES_PER_S: u64 = 16 << 20;
/// Chunks examined between two barriers.
const PAGE_CHUNKS: usize = 4096;
/// A pass uses at most a quarter of one thread.
const PASS_TIME_PARTS: u32 = 4;
/// Maximum number of passes between full passes while the metadata is small. With a short sweep interval,
/// more replicas arrive too late for their pass.
const COMPLETE_AFTER_PASSES: u32 = 60;
/// Maximum number of freed chunks that are checked again for late replicas. Any others wait for a full pass.
const FREED_REMEMBERED_MAX: usize = 64 << 10;

/// Why data was not deleted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeleteError {
    /// This node has no replica.
    #[error("the chunk is not held here")]
    NotHeld,
    /// Files refer to the chunk.
    #[error("files refer to this chunk, so it cannot be deleted")]
    Referenced,
    /// The client that stored the chunk is alive and may still reference it.
    #[error("no file refers to this chunk yet, but the client that stored it may still add a reference")]
    MayBeNamed,
    /// The chunk's state cannot be determined, or the disk failed.
    #[error("{0}")]
    Unavailable(String),
}

/// Frees this node's dead chunks.
pub struct Sweeper {
    context: Arc<Context>,
    repair: Arc<Repair>,
    /// Time from the start to the first pass, and between passes.
    interval: Duration,
    queue: Mutex<Vec<ChunkId>>,
    added: Notify,
    freed: Mutex<Freed>,
    /// Number of times that dead chunks were left for a full pass to find.
    missed: AtomicU64,
    /// The marks below which this node's chunks have been examined at least once.
    examined: Mutex<Marks>,
    /// Whether an extra pass is requested or running.
    is_hurried: watch::Sender<bool>,
    is_discarding: AtomicBool,
    rewrite_wanted: Notify,
    discarded_at: Mutex<Option<Instant>>,
}

/// Recently freed chunks. Replicas that were in transit at the time may have arrived since.
#[derive(Default)]
struct Freed {
    since_last_pass: Vec<ChunkId>,
    before_it: Vec<ChunkId>,
}

/// Counts of events that may leave dead data without a report.
type Misses = [u64; 3];

/// The progress of the passes.
#[derive(Default)]
struct Passes {
    progress: Progress,
    /// Start of the last full pass, and the counts of misses at that time.
    complete: Option<(Instant, Misses)>,
}

impl Sweeper {
    /// Starts to free dead data, with a pass every `interval`.
    pub fn start(context: &Arc<Context>, repair: &Arc<Repair>, interval: Duration) -> Arc<Sweeper> {
        let sweeper = Arc::new(Sweeper {
            context: context.clone(),
            repair: repair.clone(),
            interval,
            queue: Mutex::default(),
            added: Notify::new(),
            freed: Mutex::default(),
            missed: AtomicU64::new(0),
            examined: Mutex::default(),
            rewrite_wanted: Notify::new(),
            is_hurried: watch::Sender::new(false),
            is_discarding: AtomicBool::new(false),
            discarded_at: Mutex::default(),
        });
        context
            .tasks
            .worker("sweep-passes", &sweeper)
            .every(interval)
            .logging(|line| debug!("{line}"))
            .start_with_state(Self::sweep);
        context
            .tasks
            .worker("sweep-hurried", &sweeper)
            .on_change(|sweeper| sweeper.is_hurried.subscribe())
            .logging(|line| debug!("{line}"))
            .start(Self::run_hurried);
        context
            .tasks
            .worker("sweep-rewriting", &sweeper)
            .now_and_every(REWRITE_INTERVAL)
            .on_notify(|sweeper| &sweeper.rewrite_wanted)
            .start_with_state(Self::rewrite_segments);
        context
            .tasks
            .worker("sweep-discards", &sweeper)
            .on_notify(|sweeper| &sweeper.added)
            .gathering(GATHER_TIME)
            .start(Self::discard_queued);
        sweeper
    }

    /// Records that these chunks have lost their last reference.
    pub fn dead(&self, ids: &[ChunkId]) {
        let mut queue = self.queue.lock();
        let room = QUEUE_CHUNKS_MAX - queue.len();
        if ids.len() > room {
            self.missed.fetch_add(1, Ordering::Relaxed);
        }
        queue.extend_from_slice(&ids[..ids.len().min(room)]);
        self.added.notify_one();
    }

    /// Frees the chunks of failed writes, and compacts the segments of recently freed chunks, now instead of
    /// later.
    #[quorumfs_macros::compiled_once]
    pub async fn hurry(&self) {
        if self
            .discarded_at
            .lock()
            .is_some_and(|at| at.elapsed() < REWRITE_INTERVAL)
        {
            self.rewrite_wanted.notify_one();
        }
        self.is_hurried.send_replace(true);
        let _ = self
            .is_hurried
            .subscribe()
            .wait_for(|is_hurried| !is_hurried)
            .await;
    }

    /// Whether chunks are being freed, or were freed too recently for the reported free space to show it.
    pub fn is_freeing(&self) -> bool {
        !self.queue.lock().is_empty()
            || self.is_discarding.load(Ordering::Relaxed)
            || *self.is_hurried.borrow()
            || self
                .discarded_at
                .lock()
                .is_some_and(|at| at.elapsed() < REPORTED_AFTER)
    }

    async fn run_hurried(self: Arc<Self>) -> StepResult {
        if *self.is_hurried.borrow() {
            let passed = self.hurried_pass().await;
            self.is_hurried.send_replace(false);
            passed.context("the sweep cannot run now")?;
        }
        Ok(Step::Idle)
    }

    /// Examines the chunks that sessions have moved past, without waiting for late replicas. The normal
    /// passes find those.
    async fn hurried_pass(&self) -> anyhow::Result<()> {
        let (marks, _) = self.marks_and_misses().await?;
        let stretches = marks::between(&self.examined.lock(), &marks);
        for stretch in stretches {
            self.sweep_range(stretch).await?;
        }
        *self.examined.lock() = marks;
        Ok(())
    }

    /// Discards the chunks that applied commands left dead.
    async fn discard_queued(self: Arc<Self>) -> StepResult {
        if self.queue.lock().is_empty() {
            return Ok(Step::Idle);
        }
        self.is_discarding.store(true, Ordering::Relaxed);
        let dead = std::mem::take(&mut *self.queue.lock());
        {
            let known = &mut self.freed.lock().since_last_pass;
            let room = FREED_REMEMBERED_MAX - known.len();
            known.extend_from_slice(&dead[..dead.len().min(room)]);
        }
        self.discard(released(dead)).await;
        self.is_discarding.store(false, Ordering::Relaxed);
        Ok(Step::Idle)
    }

    /// Discards this node's replica of a chunk if the chunk is dead; returns the bytes of disk that were
    /// freed.
    #[quorumfs_macros::compiled_once]
    pub async fn delete(&self, id: ChunkId) -> Result<u64, DeleteError> {
        let opened = self.context.content.require_opened();
        // Check this before the barrier, so that the view below includes the session that stored the chunk.
        if !self.context.content.contains(id) {
            opened.map_err(unavailable)?;
            return Err(DeleteError::NotHeld);
        }
        self.context.catch_up().await.map_err(unavailable)?;
        let found = liveness(&self.context.view(), id).map_err(unavailable)?;
        match found {
            Liveness::Referenced => Err(DeleteError::Referenced),
            Liveness::Pending => Err(DeleteError::MayBeNamed),
            Liveness::Dead => self
                .discard_batch(gate::dead([(id, found)]))
                .await
                .map_err(unavailable),
        }
    }

    async fn discard_batch(&self, permit: Discard) -> anyhow::Result<u64> {
        let content = self.context.content.clone();
        Ok(quorumfs_runtime::blocking(move || content.discard(&permit)).await??)
    }

    async fn discard(&self, dead: Discard) {
        for batch in dead.batches(BATCH_CHUNKS) {
            match self.discard_batch(batch).await {
                Ok(bytes) => {
                    *self.discarded_at.lock() = Some(Instant::now());
                    debug!(bytes, "unreferenced data was freed");
                }
                Err(error) => {
                    warn!(%error, "cannot free unreferenced data; the next pass tries again");
                    self.missed.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
    }

    async fn rewrite_segments(
        self: Arc<Self>,
        last_check: &mut Option<(Instant, u64, Activity)>,
    ) -> StepResult {
        let turnover_bytes = self.context.content.turnover_bytes();
        let (checked_at, checked_bytes, mut activity) =
            *last_check.get_or_insert((Instant::now(), turnover_bytes, Activity::Busy));
        let is_busy = turnover_bytes.abs_diff(checked_bytes) >= QUIET_TURNOVER_BYTES;
        if is_busy || checked_at.elapsed() >= REWRITE_INTERVAL {
            activity = if is_busy { Activity::Busy } else { Activity::Quiet };
            *last_check = Some((Instant::now(), turnover_bytes, activity));
        }
        let sweeper = self.clone();
        let rewritten = quorumfs_runtime::blocking(move || {
            sweeper
                .context
                .content
                .rewrite_sparse(REWRITE_SLICE_BYTES, REWRITE_BYTES_PER_S, activity)
                .inspect(|(done, _)| sweeper.repair.dropped(&done.damaged))
        });
        let (
            Rewritten {
                segments,
                moved_bytes,
                freed_bytes,
                ..
            },
            rest,
        ) = match rewritten.await? {
            // Even a hole can need space. The space monitor reports the full disk.
            Err(ContentError::NoSpace) => return Ok(Step::IdleFor(REWRITE_INTERVAL)),
            rewritten => rewritten.context("cannot rewrite sparse segments")?,
        };
        if segments > 0 {
            info!(
                segments,
                moved_bytes, freed_bytes, "sparse segments were rewritten"
            );
        }
        if moved_bytes > 0 || segments > 0 {
            *self.discarded_at.lock() = Some(Instant::now());
        }

        Ok(match moved_bytes {
            // A shared deadline may come early, before the store counts as quiet.
            0 => Step::IdleFor(REWRITE_INTERVAL),
            _ => Step::IdleFor(rest),
        })
    }

    async fn sweep(self: Arc<Self>, passes: &mut Passes) -> StepResult {
        let late_replicas = self.free_late_replicas().await;
        let passed = self.pass(passes).await;
        let freed = late_replicas + passed.as_ref().unwrap_or(&0);
        if freed > 0 {
            info!(chunks = freed, "chunks that no file refers to were freed");
        }
        passed.context("the sweep cannot run now")?;
        Ok(Step::Idle)
    }

    /// Frees replicas that arrived after their chunks had been freed, and returns their number.
    async fn free_late_replicas(&self) -> u64 {
        let mut ids = {
            let mut freed = self.freed.lock();
            let since = std::mem::take(&mut freed.since_last_pass);
            std::mem::replace(&mut freed.before_it, since)
        };
        let content = self.context.content.clone();
        let held = quorumfs_runtime::blocking(move || {
            ids.retain(|id| content.contains(*id));
            ids
        });
        // If this panics, the next full pass finds the remaining chunks.
        let late_replicas = held.await.unwrap_or_default();
        let count = late_replicas.len() as u64;
        self.discard(released(late_replicas)).await;
        count
    }

    /// Examines the chunks that sessions have moved past or, if a full pass is due, all local chunks. Returns
    /// the number of chunks freed.
    async fn pass(&self, passes: &mut Passes) -> anyhow::Result<u64> {
        let began = Instant::now();
        let (marks, misses) = self.marks_and_misses().await?;
        let usual = routine::INTERVAL_MIN.min(self.interval * COMPLETE_AFTER_PASSES);
        let interval = self.context.routine.interval(usual);
        let complete = passes
            .complete
            .is_none_or(|(began, missed_then)| missed_then != misses || began.elapsed() >= interval);
        let mut freed = 0;
        if complete {
            freed += self.sweep_range(Stretch::ALL).await?;
            passes.progress.all_looked(marks);
            // Store the counts from before the pass, so that a miss during the pass triggers another full
            // pass.
            passes.complete = Some((began, misses));
        } else {
            for stretch in passes.progress.stretches(&marks) {
                freed += self.sweep_range(stretch).await?;
            }
            passes.progress.looked(marks);
        }
        self.examined.lock().clone_from(&passes.progress.looked);
        // Quarantined replicas are not listed with the others.
        for page in self.repair.unreferenced().chunks(PAGE_CHUNKS) {
            freed += self.sweep_page(page.to_vec()).await?;
        }
        Ok(freed)
    }

    async fn marks_and_misses(&self) -> anyhow::Result<(Marks, Misses)> {
        let effects_dropped = self.context.consensus.effects_sent_and_dropped().1;
        // A disk that returns has missed the deletions in between.
        let left_here = self.missed.load(Ordering::Relaxed) + *self.context.content.generation().borrow();
        let looked = self.context.read_metadata(move |view| {
            let snapshots_installed = view.named_change().generation;
            let misses = [effects_dropped, snapshots_installed, left_here];
            let mark = |(session, record): (_, SessionRecord)| match record.ended {
                Some(_) => (session, ENDED),
                None => (session, record.chunk_low_water),
            };
            Ok((view.sessions()?.into_iter().map(mark).collect(), misses))
        });
        looked.await
    }

    /// Frees this node's dead chunks in `stretch`; returns their number.
    async fn sweep_range(&self, stretch: Stretch) -> anyhow::Result<u64> {
        let mut after = stretch.after;
        let mut freed = 0;
        loop {
            let mut page = self.context.content.ids_after(after, PAGE_CHUNKS);
            page.retain(|id| stretch.reaches(*id));
            let Some(last) = page.last() else { return Ok(freed) };
            after = Some(*last);
            freed += self.sweep_page(page).await?;
        }
    }

    /// Frees the dead chunks in `page`; returns their number.
    async fn sweep_page(&self, page: Vec<ChunkId>) -> anyhow::Result<u64> {
        // The chunks were listed before this barrier, so the view below includes the sessions that stored
        // them.
        self.context.catch_up().await.map_err(anyhow::Error::msg)?;
        let began = Instant::now();
        let judged = self.context.read_metadata(move |view| {
            let judge = |id| Ok((id, liveness(view, id)?));
            page.into_iter().map(judge).collect::<Result<Vec<_>, Failure>>()
        });
        let dead = gate::dead(judged.await?);
        let worked = began.elapsed();
        let count = dead.chunks().len() as u64;
        self.discard(dead).await;
        let pacer = self.context.content.home_pacer();
        pacer.rest(worked, Pace::Share(PASS_TIME_PARTS)).await;
        Ok(count)
    }
}

fn liveness(view: &View, id: ChunkId) -> Result<Liveness, Failure> {
    if view.chunk(id)?.is_some() {
        return Ok(Liveness::Referenced);
    }
    Ok(match view.session(id.session)? {
        Some(session) if session.ended.is_none() && id.counter >= session.chunk_low_water => {
            Liveness::Pending
        }
        _ => Liveness::Dead,
    })
}

/// Returns the permit for chunks whose last reference an applied entry has removed.
fn released(ids: Vec<ChunkId>) -> Discard {
    gate::dead(ids.into_iter().map(|id| (id, Liveness::Dead)))
}

fn unavailable(reason: impl ToString) -> DeleteError {
    DeleteError::Unavailable(reason.to_string())
}
