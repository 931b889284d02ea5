//! Background compaction on the leader: frees the dead parts of chunks, and lays fragmented files out in file
//! order.
//!
//! A survey of the metadata yields a plan ([`View::survey`]). Each move of the plan copies at most one
//! chunk's worth of bytes, and commits [`LogBody::Relocate`]. Files that `apply` has marked as fragmented are
//! surveyed individually, which is cheap. A survey of all files finds the rest, including shared chunks and
//! whatever earlier leaders or releases left behind.
//!
//! Invariants: no progress is recorded anywhere, so the work can stop at any point. One move is in flight at
//! a time, and every step is followed by a pause in proportion to its duration. Once a leader has found
//! nothing to do, it does not survey an idle cluster again.
//!
//! An old chunk is freed with its last reference, and a mount that has cached its location looks up the new
//! one. If the leader fails before the move is committed, the new chunk is freed instead.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use quorumfs_metadata::{Failure, LogBody, Move, Plan, Prepared, Survey, SurveyCursor, View};
use quorumfs_node_storage::pacer::Pace;
use quorumfs_planner::thresholds::BACKGROUND_PERCENT;
use quorumfs_proto::{ChunkId, InodeNumber, Timestamp};
use quorumfs_runtime::{Step, StepResult};
use tokio::time::sleep;
use tracing::debug;

use super::leadership::is_busy;
use super::read::ReadPath;
use super::rewrite::{Purpose, Rewriter, Rewritten};
use super::write::WritePath;
use crate::metrics::Metrics;
use quorumfs_node_cluster::health::HealthMonitor;
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_cluster::routine;

/// Interval between checks for work.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum time before the same files are surveyed again.
const REST_MIN: Duration = Duration::from_secs(4);
/// The wait before the next survey is this factor times the difference between the time spent surveying and
/// the time spent copying.
const REST_PER_SURVEY: u32 = 20;
/// The same while space is short.
const SHORT_REST_PER_SURVEY: u32 = 4;
/// The pause after a move, as a multiple of its duration, while clients are working or a link is slow.
/// Otherwise the pause is as long as the move.
const YIELDING_PAUSE: u32 = 7;
/// Maximum pause. A step that took very long has usually waited for a stalled node, and has used no resources
/// meanwhile.
const PAUSE_MAX: Duration = Duration::from_secs(20);
/// A link below this rate always causes the longer pause, because even a few reads can fill it.
const SLOW_LINK_BYTES_PER_S: u64 = 4 << 20;
/// The link to a node whose probes have failed for this long is ignored. Failed transfers make it look slow,
/// but it carries nothing.
const DOWN_AFTER: Duration = Duration::from_secs(5);
/// Attempts of one move, and the wait after a failure. Within that time, the chunks that earlier moves
/// emptied are freed.
const ATTEMPTS_MAX: u32 = 3;
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The time for which surveys ignore a chunk that could not be read. It would hold up all chunks that share a
/// move with it.
const UNREADABLE_TIME: Duration = Duration::from_secs(600);
/// A file counts as being written for this long after a change. A guest flushes its journal every five
/// seconds.
const BUSY_TIME: Duration = Duration::from_secs(10);
/// Maximum temporary space of one plan. Space counts as plentiful while that much is available.
const SPARE_BYTES_MAX: u64 = 2 << 30;
/// The time after which a plan is replaced, so that a slow one does not hold up more useful work.
const PLAN_AGE_MAX: Duration = Duration::from_secs(600);
/// The number of marked files that are examined between two checks of the whole filesystem.
const FILES_PER_ROUND_MAX: usize = 64;

/// Compacts chunks while this node leads.
pub struct Compactor {
    /// Copies bytes to new chunks.
    pub rewriter: Arc<Rewriter>,
    /// The state of the node.
    pub read_path: Arc<ReadPath>,
    /// Commits commands.
    pub write_path: Arc<WritePath>,
    /// Tells whether clients are reading from other nodes.
    pub health: Arc<HealthMonitor>,
    /// Receives the progress.
    pub metrics: Arc<Metrics>,
}

/// The progress with one file, or with all files.
#[derive(Clone, Copy, Default)]
struct Progress {
    cursor: SurveyCursor,
    rests_until: Option<Instant>,
    /// Whether any work, finished or not, has been found since the cursor was last at the beginning.
    has_found_work: bool,
}

impl Progress {
    fn is_resting(&self) -> bool {
        self.rests_until.is_some_and(|until| until > Instant::now())
    }
}

/// The state of the cluster when a survey of all files began.
#[derive(Clone, Copy)]
struct Baseline {
    at: Instant,
    index: u64,
    partial_releases: u64,
    has_spare_space: bool,
}

impl Baseline {
    /// A cluster that changes without releasing parts of chunks is surveyed at the `routine` interval, which
    /// finds fragmented files without a mark.
    fn is_outdated_by(&self, now: &Baseline, routine: Duration) -> bool {
        now.partial_releases != self.partial_releases
            || (now.has_spare_space && !self.has_spare_space)
            || (now.index != self.index && self.at.elapsed() >= routine)
    }
}

/// The chunks that compaction had to leave as they are.
#[derive(Default)]
pub(super) struct Immovable {
    /// The chunks that could not be read, and when that last happened.
    pub(super) unreadable: BTreeMap<ChunkId, Instant>,
    pub(super) too_shared: BTreeSet<ChunkId>,
}

impl Immovable {
    pub(super) fn contains(&self, id: ChunkId) -> bool {
        self.unreadable.contains_key(&id) || self.too_shared.contains(&id)
    }

    /// Forgets all but the recently unreadable chunks. Returns whether an unreadable chunk is due for another
    /// attempt.
    fn expire(&mut self) -> bool {
        let count = self.unreadable.len();
        self.unreadable.retain(|_, at| at.elapsed() < UNREADABLE_TIME);
        self.too_shared.clear();
        self.unreadable.len() < count
    }
}

/// What the leader remembers within one term.
#[derive(Default)]
struct Schedule {
    /// The schedule lasts for a term, so that a brief loss of the quorum does not repeat the surveys.
    term: u64,
    files: BTreeMap<InodeNumber, Progress>,
    last_file: Option<InodeNumber>,
    /// A log index at which no file was marked, so that an idle leader need not look again.
    unmarked_at: Option<u64>,
    all: Progress,
    left: Immovable,
    baseline: Option<Baseline>,
    /// Whether there was nothing to do as of the baseline.
    is_settled: bool,
}

impl Compactor {
    /// Starts to compact while this node leads.
    pub fn start(self: &Arc<Self>) {
        self.context()
            .tasks
            .worker("rewriting", self)
            .every(CHECK_INTERVAL)
            .logging(|line| debug!("{line}"))
            .start_with_state(Self::step);
    }

    async fn step(self: Arc<Self>, schedule: &mut Schedule) -> StepResult {
        let consensus = &self.context().consensus;
        if schedule.term != consensus.term() {
            *schedule = Schedule {
                term: consensus.term(),
                ..Schedule::default()
            };
        }
        if !consensus.is_leader() {
            let mut report = self.metrics.compaction.lock();
            report.active = false;
            report.dead_bytes = 0;
            return Ok(Step::Idle);
        }
        let mut result = Ok(());
        if self.may_write() {
            result = self.round(schedule).await;
        }
        self.rewriter.end_session_after(Duration::ZERO).await;
        result.context("cannot compact")?;
        Ok(Step::Idle)
    }

    async fn round(&self, schedule: &mut Schedule) -> anyhow::Result<()> {
        let now = {
            let view = self.context().view();
            Baseline {
                at: Instant::now(),
                index: view.index(),
                partial_releases: view.partial_releases(),
                has_spare_space: self.spare_bytes() > 0,
            }
        };
        let interval = self.context().routine.interval(routine::INTERVAL_MIN);
        schedule.is_settled &= schedule
            .baseline
            .is_some_and(|then| !then.is_outdated_by(&now, interval));
        schedule.is_settled &= !schedule.left.expire();
        let after = schedule.last_file;
        let mut marked = Vec::new();
        if schedule.unmarked_at != Some(now.index) {
            marked = self
                .context()
                .read_metadata(move |view| view.fragmented(after, FILES_PER_ROUND_MAX))
                .await?;
            schedule.unmarked_at = (after.is_none() && marked.is_empty()).then_some(now.index);
        }
        schedule.last_file = marked.get(FILES_PER_ROUND_MAX - 1).map(|(inode, _)| *inode);
        self.metrics.compaction.lock().active = !schedule.is_settled || !marked.is_empty();
        if !schedule.is_settled && !schedule.all.is_resting() {
            if schedule.all.cursor == SurveyCursor::default() {
                schedule.baseline = Some(now);
            }
            schedule.is_settled = self.compact(None, &mut schedule.all, &mut schedule.left).await?;
        }
        schedule
            .files
            .retain(|_, file| file.is_resting() || file.cursor != SurveyCursor::default());
        for (inode, through_version) in marked {
            let progress = schedule.files.entry(inode).or_default();
            if !progress.is_resting() && self.compact(Some(inode), progress, &mut schedule.left).await? {
                self.write_path
                    .housekeep(LogBody::Settle {
                        inode,
                        through_version,
                    })
                    .await?;
            }
        }
        Ok(())
    }

    /// Makes one plan for a file or for all files, and carries it out. Returns whether the surveyed files are
    /// known to need no further compaction.
    async fn compact(
        &self,
        file: Option<InodeNumber>,
        progress: &mut Progress,
        left: &mut Immovable,
    ) -> anyhow::Result<bool> {
        let spare_bytes = self.spare_bytes();
        let survey = self.context().view().survey(file, progress.cursor, spare_bytes);
        let busy_since_ns = self.context().stamps.now().unix_ns() - BUSY_TIME.as_nanos() as i64;
        let survey = survey
            .ignoring(left.unreadable.keys().copied())
            .sparing((spare_bytes == SPARE_BYTES_MAX).then(|| Timestamp::from_unix_ns(busy_since_ns)));
        let (plan, surveying) = self.complete(survey).await?;
        {
            let mut report = self.metrics.compaction.lock();
            report.surveys += 1;
            if file.is_none() {
                report.dead_bytes = plan.dead_bytes;
            }
        }
        let began = Instant::now();
        progress.has_found_work |= self.carry_out(plan.moves, spare_bytes, left).await || plan.has_postponed;
        let factor = if spare_bytes == 0 {
            SHORT_REST_PER_SURVEY
        } else {
            REST_PER_SURVEY
        };
        let rest = surveying.saturating_sub(began.elapsed()) * factor;
        progress.rests_until = Some(Instant::now() + rest.max(REST_MIN));
        progress.cursor = plan.goes_on_at.unwrap_or_default();
        Ok(plan.goes_on_at.is_none() && !std::mem::take(&mut progress.has_found_work))
    }

    /// Replaces those of `chunks` that have any dead byte, or adds them to `left`. This scans all extents.
    ///
    /// # Errors
    /// If another such chunk may remain, in which case the call can be repeated.
    pub(super) async fn compact_chunks(
        &self,
        mut chunks: BTreeSet<ChunkId>,
        left: &mut Immovable,
    ) -> anyhow::Result<()> {
        let mut attempts = 0;
        while attempts < ATTEMPTS_MAX {
            let remaining = self.context().read_metadata(move |view| {
                chunks.retain(|id| !matches!(view.chunk(*id), Ok(None)));
                Ok((view.clone().survey_chunks(&chunks), chunks))
            });
            let survey;
            (survey, chunks) = remaining.await?;
            if chunks.is_empty() {
                return Ok(());
            }
            let (plan, _) = self.complete(survey).await?;
            if plan.moves.is_empty() {
                return Ok(());
            }
            self.carry_out(plan.moves, 0, left).await;
            let count = chunks.len();
            chunks.retain(|id| !left.contains(*id));
            // An immovable chunk may have held up the others in its move, so finding one does not use up an
            // attempt.
            attempts += u32::from(chunks.len() == count);
        }
        anyhow::bail!("up to {} chunks could not be compacted yet", chunks.len())
    }

    /// Returns a plan, and the time that it took without the pauses.
    async fn complete(&self, mut survey: Survey) -> anyhow::Result<(Plan, Duration)> {
        let mut spent = Duration::ZERO;
        while self.context().consensus.is_leader() {
            let stepped = quorumfs_runtime::blocking(move || {
                let began = Instant::now();
                (survey.step(), began.elapsed(), survey)
            });
            let (plan, took, rest) = stepped.await?;
            // The limit keeps a suspended process from resting for twenty times its suspension.
            let took = took.min(RETRY_AFTER);
            survey = rest;
            spent += took;
            if let Some(plan) = plan? {
                return Ok((plan, spent));
            }
            self.context()
                .content
                .home_pacer()
                .rest(took, Pace::Share(2))
                .await;
        }
        anyhow::bail!("this node is not the leader")
    }

    /// Executes the moves of a plan, but stops if this node loses leadership, space runs short or the plan
    /// gets too old. Returns whether another survey may find more to do.
    async fn carry_out(&self, mut moves: Vec<Move>, spare_bytes: u64, left: &mut Immovable) -> bool {
        let began = Instant::now();
        let mut has_found_work = false;
        let mut attempts = 0;
        let mut pending_bytes: u64 = moves.iter().map(Move::bytes).sum();
        moves.reverse();
        while let Some(next) = moves.pop() {
            // If clients have taken the space that the plan counted on, a new plan makes do with less.
            let lacks_space = spare_bytes > 0 && self.spare_bytes() == 0;
            if !self.may_write() || lacks_space || began.elapsed() > PLAN_AGE_MAX {
                has_found_work = true;
                break;
            }
            self.metrics.compaction.lock().pending_bytes = pending_bytes;
            match self.make(next.clone(), left).await {
                Ok(Prepared::Halves([first, second])) => {
                    moves.extend([second, first]);
                    continue;
                }
                Ok(Prepared::TooShared) => left.too_shared.extend(next.sources()),
                Ok(Prepared::Ready(_) | Prepared::Outdated) => has_found_work = true,
                Err(reason) => {
                    debug!(%reason, "a step of compaction failed; it is tried again later");
                    self.metrics.compaction.lock().failures += 1;
                    sleep(RETRY_AFTER).await;
                    has_found_work = true;
                    attempts += 1;
                    // One failing move must not hold up the others.
                    if attempts < ATTEMPTS_MAX {
                        moves.push(next);
                        continue;
                    }
                }
            }
            pending_bytes -= next.bytes();
            attempts = 0;
        }
        self.metrics.compaction.lock().pending_bytes = 0;
        has_found_work
    }

    /// Makes one move if it is ready, and pauses.
    async fn make(&self, planned: Move, left: &mut Immovable) -> anyhow::Result<Prepared> {
        let began = Instant::now();
        let mut bytes = 0;
        let source = planned.sources().next();
        let prepare = move |view: &View| planned.prepare(view).map_err(Failure::from);
        let prepared = self.context().read_metadata(prepare).await?;
        if let Prepared::Ready(relocation) = &prepared {
            if relocation
                .pieces
                .iter()
                .any(|piece| left.unreadable.contains_key(&piece.chunk))
            {
                return Ok(Prepared::Outdated);
            }
            bytes = relocation.length();
            let body = |chunk| LogBody::Relocate {
                relocation: relocation.clone(),
                chunk,
            };
            let copied = self
                .rewriter
                .copy(&relocation.pieces, 0..bytes, Purpose::Compaction, body);
            match copied.await? {
                Rewritten::Done => self.metrics.compaction.lock().moved_bytes += bytes,
                Rewritten::Overtaken => {}
                Rewritten::Unreadable(chunk) => {
                    left.unreadable.insert(chunk, Instant::now());
                    anyhow::bail!("cannot read chunk {chunk}");
                }
            }
        }
        self.pause(source, began.elapsed(), bytes).await;
        Ok(prepared)
    }

    /// Leaves the disks and links to clients after a move that copied `bytes`, beginning with the chunk
    /// `source`.
    async fn pause(&self, source: Option<ChunkId>, took: Duration, bytes: u64) {
        let Context {
            peers,
            metadata,
            content,
            placement,
            ..
        } = self.context();
        // A move ends when a quorum has the chunk, but it occupies the slowest link for longer.
        let slowest = peers
            .links()
            .iter()
            .filter(|(node, _)| placement.view.silence_of(*node) < Some(DOWN_AFTER))
            .filter_map(|(_, link)| link.bytes_per_s)
            .min();
        let slow_rate = slowest.filter(|rate| *rate < SLOW_LINK_BYTES_PER_S);
        let sending = slow_rate.map_or(0, |rate| bytes * 1000 / rate.max(1));
        let took = took
            .max(Duration::from_millis(sending))
            .min(PAUSE_MAX / YIELDING_PAUSE);
        let index = metadata.position().index;
        let pacer = source.map_or_else(|| content.home_pacer(), |id| content.pacer_of(id));
        pacer.rest(took, Pace::Share(2)).await;
        let members = self.health.members();
        let mut reports = members.iter().filter_map(|view| view.report.as_deref());
        // The reports are seconds old. If space is short, their clients may be waiting for this work by now.
        let has_busy_member = reports.any(is_busy) && self.spare_bytes() > 0;
        if slow_rate.is_some() || peers.is_busy() || has_busy_member || metadata.position().index != index {
            sleep(took * (YIELDING_PAUSE - 1)).await;
        }
    }

    /// Returns the space that a plan may occupy temporarily. The last tenth is left alone, so that compaction
    /// never causes snapshots to be deleted or writes to fail. Nor may rewritten data end up with fewer
    /// replicas.
    fn spare_bytes(&self) -> u64 {
        let space = self.read_path.space.figures();
        (space
            .fully_replicated_bytes
            .saturating_sub(space.capacity_bytes / 100 * BACKGROUND_PERCENT)
            / 2)
        .min(SPARE_BYTES_MAX)
    }

    /// A witness that stands in would store every rewritten chunk without freeing an old one, and its space
    /// belongs to the clients. That is worth it only if the data members are about to fill up before the
    /// witness does.
    fn may_write(&self) -> bool {
        self.context().consensus.is_leader()
            && self.read_path.space.judge(|view, claims| {
                let forecast = &view.present.forecast;
                !forecast.needs_witness
                    || (view.is_short(claims) && forecast.witness_bytes > Some(forecast.data_bytes))
            })
    }

    fn context(&self) -> &Context {
        &self.read_path.context
    }
}
