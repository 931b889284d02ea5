//! The leader's background work for exclusions and purges: it walks their trees, and then frees the purged data.
//!
//! All progress is in the metadata, so a new leader continues the work. A purge is finished only after a complete pruning pass that
//! began after its walk had ended.

use std::sync::Arc;
use std::time::Duration;

use quorumfs_consensus::Consensus;
use quorumfs_metadata::{LogBody, MetadataStore};
use tracing::{debug, info, warn};

use super::compaction::Compactor;
use super::snapshots::SnapshotKeeper;
use super::write::WritePath;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failed attempt to finish a purge, because each attempt scans the whole history.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// The number of rows that one step reads or writes: a few milliseconds in `apply`.
const WALK_WORK_MAX: u32 = 1024;
/// Maximum number of chunks that are compacted between two records of progress.
const CHUNKS_MAX: usize = 2 << 10;

/// Completes exclusions and purges.
pub struct OmissionWorker {
    /// Tells whether this node leads.
    pub consensus: Consensus,
    /// Holds the remaining work.
    pub metadata: Arc<MetadataStore>,
    /// Commits the steps.
    pub write_path: Arc<WritePath>,
    /// Removes purged bytes from chunks that other files still use.
    pub compactor: Arc<Compactor>,
    /// Prunes the history.
    pub snapshots: Arc<SnapshotKeeper>,
}

impl OmissionWorker {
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
            if self.consensus.is_leader()
                && let Err(error) = self.finish_purge().await
            {
                warn!(%error, "cannot free the data of a purged path now; will retry");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    async fn walk(&self) -> anyhow::Result<()> {
        while self.consensus.is_leader() && self.metadata.view()?.has_walks()? {
            let work_max = WALK_WORK_MAX;
            self.write_path
                .housekeep(LogBody::WalkOmissions { work_max })
                .await?;
        }
        Ok(())
    }

    async fn finish_purge(&self) -> anyhow::Result<()> {
        let Some(index) = self.metadata.view()?.purge_to_finish()? else {
            return Ok(());
        };
        self.snapshots.prune().await?;
        while self.metadata.view()?.purge_to_finish()? == Some(index) {
            let chunks = self.metadata.view()?.purged_chunks(CHUNKS_MAX)?;
            self.compactor
                .compact_chunks(chunks.iter().copied().collect())
                .await?;
            self.write_path
                .housekeep(LogBody::FinishPurge { index, chunks })
                .await?;
        }
        info!("the data of a purged path has been freed");
        Ok(())
    }
}
