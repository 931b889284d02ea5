//! Graceful shutdown: the node transfers leadership before it stops serving.

use std::time::Duration;

use tokio::sync::watch;

use quorumfs_node_core::node::Node;

/// Maximum time to wait for Raft to shut down, after the services have been told to stop.
const DRAIN_TIMEOUT_MS: u64 = 2_000;

/// Transfers leadership, stops the services through `stop`, and then stops Raft.
pub(super) async fn shut_down(node: &Node, stop: &watch::Sender<bool>) {
    let consensus = node.consensus().map(|(_, consensus)| consensus);
    if let Some(consensus) = consensus {
        consensus.resign().await;
    }
    let _ = stop.send(true);
    if let Some(consensus) = consensus {
        let drained = consensus.shutdown();
        let _ = tokio::time::timeout(Duration::from_millis(DRAIN_TIMEOUT_MS), drained).await;
    }
}
