//! The leader's decision whether a node may discard its state and rejoin.
//!
//! A node with a lost log or corrupt metadata can be rebuilt only if the other nodes form a majority without
//! it. If two of three nodes discarded their state together, acknowledged changes could be lost. The leader
//! therefore agrees only if enough other nodes to form a quorum have responded since the request arrived, and
//! have every committed entry. The node stops participating before its final request, so two nodes cannot
//! each be counted in the other's quorum.

use std::time::{Duration, Instant};

use quorumfs_proto::NodeId;
use tracing::info;

use super::{ChangeError, MembershipChanges, unavailable};

/// Minimum time between granting permission to two different nodes. If two nodes stopped participating at the
/// same time, the rest might not form a quorum. Both final requests would then be rejected, and neither node
/// could be rebuilt.
const REJOIN_SPACING: Duration = Duration::from_secs(20);

impl MembershipChanges {
    /// Checks, on the leader, whether `node` may discard its state. `applied` is the entry that the node
    /// failed to apply, or 0.
    #[quorumfs_macros::compiled_once]
    pub async fn permit_rejoin(&self, node: NodeId, applied: u64) -> Result<(), ChangeError> {
        self.must_lead()?;
        let mut let_go = self.rejoining.lock().await;

        let reached = self.context.metadata.position().index;
        if reached < applied {
            return Err(unavailable(format!(
                "no other node has applied entry {applied} either; the leader has applied up to {reached}"
            )));
        }
        if let Some((before, at)) = *let_go
            && before != node
            && at.elapsed() < REJOIN_SPACING
            && self.context.consensus.voter_sets().contains(&before)
        {
            return Err(unavailable(format!(
                "node {before} is being rebuilt, and only one node can be rebuilt at a time"
            )));
        }
        self.context
            .consensus
            .quorum_without(node)
            .await
            .map_err(unavailable)?;
        *let_go = Some((node, Instant::now()));
        info!(%node, "a majority is intact without this node: it may discard its state");
        Ok(())
    }
}
