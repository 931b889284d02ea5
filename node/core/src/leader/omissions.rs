//! The leader's background work for exclusions and purges: it walks their trees, and then frees the purged data.
//!
//! All progress is in the metadata, so a new leader continues the work. A purge is finished only after a complete pruning pass that
//! began after its walk had ended. A chunk that cannot be rewritten stays on record and is retried, but holds up no other chunk.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_metadata::{Freeing, LogBody};
use tracing::{debug, info, warn};

use super::compaction::{Compactor, Immovable};
use super::snapshots::{CLOSING_TIME_MAX, SnapshotKeeper};
use super::write::WritePath;
use crate::replication::Context;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failed attempt to finish a purge, because each attempt scans the whole history.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// While only immovable chunks are left, the pause doubles up to this limit. A new purge ends it.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(600);
/// The number of rows that one step reads or writes: a few milliseconds in `apply`.
const WALK_WORK_MAX: u32 = 1024;
/// Maximum number of chunks that are compacted between two records of progress.
const CHUNKS_MAX: usize = 2 << 10;

/// Completes exclusions and purges.
pub struct OmissionWorker {
    context: Arc<Context>,
    /// Commits the steps.
    write_path: Arc<WritePath>,
    /// Removes purged bytes from chunks that other files still use.
    compactor: Arc<Compactor>,
    /// Prunes the history.
    snapshots: Arc<SnapshotKeeper>,
    /// The log index of a purge that this node could not finish, and the reason.
    obstacle: Mutex<Option<(u64, String)>>,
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
            write_path: compactor.write_path.clone(),
            compactor,
            snapshots: snapshots.clone(),
            obstacle: Mutex::default(),
        });
        context
            .tasks
            .supervise("snapshots-omissions", omissions.clone(), Self::run);
        omissions
    }

    /// Returns why the latest purge cannot be finished, if this node leads and has tried.
    pub fn purge_obstacle(&self) -> Option<String> {
        let (index, text) = self.obstacle.lock().clone()?;
        self.is_due(index).ok()?.then_some(text)
    }

    /// Runs until the node stops.
    pub async fn run(self: Arc<Self>) {
        // The two run side by side, so that a chunk that cannot be compacted yet does not delay an exclusion.
        tokio::join!(self.run_walks(), self.run_purges());
    }

    async fn run_walks(&self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Err(error) = self.walk().await {
                debug!(%error, "cannot continue an exclusion or a purge now; will retry");
            }
        }
    }

    async fn run_purges(&self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.context.consensus.is_leader()
                && let Err(error) = self.finish_purge().await
            {
                warn!(%error, "cannot free the data of a purged path now; will retry");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    async fn walk(&self) -> anyhow::Result<()> {
        while self.context.consensus.is_leader() && self.context.metadata.view()?.has_walks()? {
            let work_max = WALK_WORK_MAX;
            self.write_path
                .housekeep(LogBody::WalkOmissions { work_max })
                .await?;
        }
        Ok(())
    }

    async fn finish_purge(&self) -> anyhow::Result<()> {
        let Some(index) = self.context.metadata.view()?.purge_to_finish()? else {
            return Ok(());
        };
        self.wait_for_deleted_files(index).await?;
        let mut pause = RETRY_PAUSE;
        while self.is_due(index)? {
            let obstacle = explain(&self.free_purged(index).await?);
            *self.obstacle.lock() = obstacle.clone().map(|text| (index, text));
            let Some(obstacle) = obstacle else { break };
            warn!("{obstacle}");
            let began = Instant::now();
            while began.elapsed() < pause && self.is_due(index)? {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            pause = (pause * 2).min(RETRY_PAUSE_MAX);
        }
        Ok(())
    }

    /// Waits until the files that were deleted before the purge have released their chunks, except for files that stay open.
    async fn wait_for_deleted_files(&self, index: u64) -> anyhow::Result<()> {
        while self.is_due(index)? && self.context.metadata.view()?.is_removing_tree()? {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let (through, began) = (self.context.metadata.position().index, Instant::now());
        while self.is_due(index)? {
            let freeing = self.context.metadata.view()?.freeing(through)?;
            if freeing == Freeing::Complete
                || (freeing == Freeing::WhenClosed && began.elapsed() > CLOSING_TIME_MAX)
            {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn is_due(&self, index: u64) -> anyhow::Result<bool> {
        Ok(self.context.consensus.is_leader()
            && self.context.metadata.view()?.purge_to_finish()? == Some(index))
    }

    /// Prunes, and then makes one pass over the chunks that may hold purged bytes.
    async fn free_purged(&self, index: u64) -> anyhow::Result<Immovable> {
        self.snapshots.prune().await?;
        let (mut left, mut after) = (Immovable::default(), None);
        while self.is_due(index)? {
            let mut chunks = self.context.metadata.view()?.purged_chunks(after, CHUNKS_MAX)?;
            if chunks.is_empty() && after.is_some() {
                return Ok(left);
            }
            after = chunks.last().copied();
            self.compactor
                .compact_chunks(chunks.iter().copied().collect(), &mut left)
                .await?;
            chunks.retain(|id| !left.contains(*id));
            if !chunks.is_empty() || after.is_none() {
                self.write_path
                    .housekeep(LogBody::FinishPurge { index, chunks })
                    .await?;
            }
        }
        if self.context.metadata.view()?.purge_to_finish()?.is_none() {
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
