//! Graceful shutdown: the node has the mounts commit and transfers leadership before it stops serving.

use std::time::Duration;

use tokio::sync::watch;

use quorumfs_node_cluster::administration::{AdminRequest, ask_leader};
use quorumfs_node_leader::mounts::STOP_GRACE;
use quorumfs_node_leader::sessions::living_mounts;
use quorumfs_node_shared::node::Node;

/// Maximum time to wait for Raft to shut down, after the services have been told to stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time to wait for the chunk stores to be sealed. The next start scans what is not.
const SEAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time to look for a leader. That covers a transfer of leadership, and delays the last node of a
/// cluster only a little.
const LEADER_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Asks the leader to have the mounts commit, because this node's stop may end the quorum. Waits for at most
/// 8 s.
pub(super) async fn let_mounts_commit(node: &Node) {
    let Some(parts) = node.parts() else { return };
    if !living_mounts(&parts.context.view()).is_ok_and(|mounts| !mounts.is_empty()) {
        return;
    }
    let asking = ask_leader(&parts.context, AdminRequest::PrepareForStop, LEADER_TIMEOUT);
    let limit = STOP_GRACE.iter().sum::<Duration>() + Duration::from_secs(1);
    if tokio::time::timeout(limit, asking).await.is_err() {
        tracing::warn!("stopping without the leader's confirmation that the mounts have committed");
    }
}

/// Transfers leadership, stops the services through `stop`, and then stops Raft.
pub(super) async fn shut_down(node: &Node, stop: &watch::Sender<bool>) {
    let consensus = node.consensus();
    if let Some(consensus) = consensus {
        consensus.resign().await;
    }
    let _ = stop.send(true);
    if let Some(consensus) = consensus {
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, consensus.shutdown()).await;
    }
}

/// Seals the chunk stores. Call it last, because the log writes inline data to them until it is closed.
pub(super) async fn seal_chunk_stores(node: &Node) {
    if let Some(parts) = node.parts() {
        let _ = tokio::time::timeout(SEAL_TIMEOUT, parts.context.content.seal()).await;
    }
}
