//! The leader's background work for exclusions and purges: it walks their trees, and then frees the purged
//! data.
//!
//! All progress is in the metadata, so a new leader continues the work. A purge is finished only after a
//! complete pruning pass that began after its walk had ended. A chunk that cannot be rewritten stays on
//! record and is retried, but holds up no other chunk.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use parking_lot::Mutex;
use quorumfs_metadata::{Freeing, LogBody, View};
use quorumfs_runtime::{Backoff, Step, StepResult};
use tracing::{info, warn};

use super::compaction::{Compactor, Immovable};
use super::snapshots::{CLOSING_TIME_MAX, SnapshotKeeper};
use quorumfs_node_cluster::replication::Context;

/// Minimum time between two checks for work.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failed attempt to finish a purge, because each attempt scans the whole history.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// The interval at which the end of that pause is noticed.
const RETRY_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// While only immovable chunks are left, the pause doubles up to this limit. A new purge ends it.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(600);
/// The number of rows that one step reads or writes: a few milliseconds in `apply`.
const WALK_WORK_MAX: u32 = 1024;
/// Maximum number of chunks that are compacted between two records of progress.
const CHUNKS_MAX: usize = 2 << 10;

/// Completes exclusions and purges.
pub struct OmissionWorker {
    context: Arc<Context>,
    /// Removes purged bytes from chunks that other files still use.
    compactor: Arc<Compactor>,
    /// Prunes the history.
    snapshots: Arc<SnapshotKeeper>,
    /// The log index of a purge that this node could not finish, and the reason.
    obstacle: Mutex<Option<(u64, String)>>,
}

/// The progress of the purge that is being finished.
#[derive(Default)]
struct Purge {
    index: u64,
    /// The log index and the time at which no deleted tree was left.
    trees_removed: Option<(u64, Instant)>,
    /// The start and the length of the pause after an attempt that left immovable chunks.
    pause: Option<(Instant, Duration)>,
    /// The lengths of the following pauses.
    pauses: Option<Backoff>,
    /// The time and the error of a failed attempt.
    failure: Option<(Instant, String)>,
}

impl Purge {
    /// Returns how to wait if no attempt is due. The first one waits until the files that were deleted before
    /// the purge have released their chunks, except for files that stay open.
    fn wait(&mut self, view: &View) -> anyhow::Result<Option<Step>> {
        let rest_of = |time: Duration, began: Instant| time.checked_sub(began.elapsed()).map(Step::IdleFor);
        if let Some((began, pause)) = self.pause {
            return Ok(rest_of(pause, began));
        }
        if self.trees_removed.is_none() && view.is_removing_tree()? {
            return Ok(Some(Step::Idle));
        }
        let (through, began) = *self.trees_removed.get_or_insert((view.index(), Instant::now()));
        Ok(match view.freeing(through)? {
            Freeing::Complete => None,
            Freeing::WhenClosed => rest_of(CLOSING_TIME_MAX, began),
            _ => Some(Step::Idle),
        })
    }
}

impl OmissionWorker {
    /// Starts to complete exclusions and purges while this node leads.
    pub fn start(
        context: &Arc<Context>,
        compactor: Arc<Compactor>,
        snapshots: &Arc<SnapshotKeeper>,
    ) -> Arc<OmissionWorker> {
        let omissions = Arc::new(OmissionWorker {
            context: context.clone(),
            compactor,
            snapshots: snapshots.clone(),
            obstacle: Mutex::default(),
        });
        context
            .tasks
            .worker("snapshots-omissions", &omissions)
            .every(CHECK_INTERVAL)
            .while_leading(&context.consensus)
            .logging(|line| tracing::debug!("{line}"))
            .start(Self::walk);
        // A separate job, so that a chunk that cannot be compacted yet does not delay an exclusion.
        context
            .tasks
            .worker("snapshots-purges", &omissions)
            .now_and_every(RETRY_CHECK_INTERVAL)
            .on(|own| own.context.consensus.next_applied())
            .gathering(CHECK_INTERVAL)
            .while_leading(&context.consensus)
            .start_with_state(Self::purge);
        omissions
    }

    /// Returns why the latest purge cannot be finished, if this node leads and has tried.
    pub fn purge_obstacle(&self) -> Option<String> {
        let (index, text) = self.obstacle.lock().clone()?;
        self.is_due(index).ok()?.then_some(text)
    }

    async fn walk(self: Arc<Self>) -> StepResult {
        if !self.context.view().has_walks()? {
            return Ok(Step::Idle);
        }
        let work_max = WALK_WORK_MAX;
        self.compactor
            .write_path
            .housekeep(LogBody::WalkOmissions { work_max })
            .await
            .context("cannot continue an exclusion or a purge")?;
        Ok(Step::Busy)
    }

    async fn purge(self: Arc<Self>, state: &mut Purge) -> StepResult {
        // The error is repeated throughout the pause, so that the status keeps showing it.
        if let Some((at, error)) = &state.failure
            && at.elapsed() < RETRY_PAUSE
        {
            anyhow::bail!("cannot free the data of a purged path now: {error}");
        }
        let view = self.context.view();
        let Some(index) = view.purge_to_finish()? else {
            return Ok(Step::Idle);
        };
        if state.index != index {
            *state = Purge {
                index,
                ..Purge::default()
            };
        }
        if let Some(wait) = state.wait(&view)? {
            return Ok(wait);
        }
        // A view keeps old pages in use, and the next part is long.
        drop(view);
        let obstacle = match self.free_purged(index).await {
            Ok(left) => explain(&left),
            Err(error) => {
                *state = Purge::default();
                state.failure = Some((Instant::now(), error.to_string()));
                return Ok(Step::Busy);
            }
        };
        *self.obstacle.lock() = obstacle.clone().map(|text| (index, text));
        if let Some(obstacle) = obstacle {
            warn!("{obstacle}");
            let pauses = state
                .pauses
                .get_or_insert_with(|| Backoff::new(RETRY_PAUSE, RETRY_PAUSE_MAX));
            state.pause = Some((Instant::now(), pauses.take()));
        } else {
            *state = Purge::default();
        }
        Ok(Step::Rest(CHECK_INTERVAL))
    }

    fn is_due(&self, index: u64) -> anyhow::Result<bool> {
        Ok(self.context.consensus.is_leader() && self.context.view().purge_to_finish()? == Some(index))
    }

    /// Prunes, and then makes one pass over the chunks that may hold purged bytes.
    async fn free_purged(&self, index: u64) -> anyhow::Result<Immovable> {
        self.snapshots.prune().await?;
        let mut left = Immovable::default();
        let mut after = None;
        while self.is_due(index)? {
            let mut chunks = self.context.view().purged_chunks(after, CHUNKS_MAX)?;
            if chunks.is_empty() && after.is_some() {
                return Ok(left);
            }
            after = chunks.last().copied();
            self.compactor
                .compact_chunks(chunks.iter().copied().collect(), &mut left)
                .await?;
            chunks.retain(|id| !left.contains(*id));
            if !chunks.is_empty() || after.is_none() {
                self.compactor
                    .write_path
                    .housekeep(LogBody::FinishPurge { index, chunks })
                    .await?;
            }
        }
        if self.context.view().purge_to_finish()?.is_none() {
            info!("the data of a purged path has been freed");
        }
        Ok(Immovable::default())
    }
}

/// Tells the user why purged bytes remain, if any do.
fn explain(left: &Immovable) -> Option<String> {
    let causes = [
        (
            left.unreadable.len(),
            "that no node can read (start all nodes, or delete and purge the damaged files)",
        ),
        (
            left.too_shared.len(),
            "whose other data has too many clones to be moved (delete and purge some of the clones)",
        ),
    ];
    let causes = Vec::from_iter(
        causes
            .iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, cause)| {
                format!("{count} {} {cause}", if *count == 1 { "chunk" } else { "chunks" })
            }),
    );
    (!causes.is_empty()).then(|| {
        format!(
            "a purge is pending, because purged bytes may remain in {}; all other purged data has been freed",
            causes.join(" and in ")
        )
    })
}
