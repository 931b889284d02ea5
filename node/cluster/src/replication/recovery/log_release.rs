//! Releases inline data that exists only in this node's log. If the disk is full when a command is applied,
//! its inline data cannot be stored. The log then cannot be purged, and would grow until the node accepts
//! nothing.
//!
//! Because of its log, the node counts as one of the f + 1 holders of such a chunk. It may release the chunk
//! only once a quorum, not counting this node, has it on disk. The chunk then counts as missing here, and is
//! fetched when there is space.
//!
//! The replicas must also be enough for the voters that the cluster is about to get. The leader relies on the
//! logs of their majority for recent inline data, and this node may be part of that majority.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorumfs_api::healing::WalkReason;
use quorumfs_planner::voters;
use quorumfs_proto::{ChunkId, NodeId};
use quorumfs_runtime::{Step, StepResult};
use tracing::{debug, info};

use super::Recovery;
use crate::replication::peers::{HELD_IDS_MAX, confirmed};

/// Interval at which peers are polled while this node has inline data only in its log.
pub(super) const ASK_INTERVAL: Duration = Duration::from_secs(1);
/// Chunks in one query.
const BATCH_CHUNKS: usize = 4096;
const _: () = assert!(BATCH_CHUNKS <= HELD_IDS_MAX);

impl Recovery {
    /// Releases the data from the log that enough other nodes hold.
    pub(super) async fn release_from_log(self: Arc<Self>) -> StepResult {
        // A store that is opening will take the data, which would have to be fetched again otherwise.
        // But a log that has no room must not wait for that.
        if self.context.content.home().is_none() && self.context.consensus.has_room() {
            return Ok(Step::Idle);
        }
        if self.context.consensus.take_stored_late() {
            // These chunks were stored after their entries were applied, so they have not been checked for
            // excess replicas.
            self.request_comparison(WalkReason::MoreMissing);
        }
        let mut after = None;
        let mut released = 0;
        loop {
            let batch = self.context.consensus.kept_by_log(after, BATCH_CHUNKS);
            let Some(last) = batch.last() else { break };
            after = Some(*last);
            let ids: Vec<ChunkId> = batch.into_iter().map(|(_, id)| id).collect();
            let held = self.held_by_enough_others(&ids).await;
            released += held.len();
            self.context.consensus.release_from_log(&held);
        }
        if released > 0 {
            info!(
                chunks = released,
                "the disk is full; inline data that other nodes hold was released from the log"
            );
        }
        Ok(Step::Idle)
    }

    /// Returns the chunks in `ids` that a quorum has on disk, without this node.
    async fn held_by_enough_others(&self, ids: &[ChunkId]) -> Vec<ChunkId> {
        let answers = self
            .context
            .others()
            .into_iter()
            .map(|member| async move { (member.id, self.context.peers.held(&member, ids).await) });
        let mut holders: HashMap<ChunkId, BTreeSet<NodeId>> = HashMap::new();
        for (node, held) in join_all(answers).await {
            let held =
                held.inspect_err(|error| debug!(%error, "a node did not report which chunks it holds"));
            for id in confirmed(ids, held.unwrap_or_default()) {
                holders.entry(id).or_default().insert(node);
            }
        }
        // This is read after the query, so that a member that has begun to leave meanwhile does not count.
        let placement = &self.context.placement;
        let quorum = voters::anticipating(placement.quorum(), placement.replicas());
        holders.retain(|_, holders| quorum.is_enough(|node| holders.contains(node)));
        holders.into_keys().collect()
    }
}
