//! The beginning of a node's log: creates the cluster, and records in the data directory that the log exists.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use quorumfs_consensus::{Consensus, ConsensusError};
use quorumfs_node_core::node::Node;
use quorumfs_proto::Member;
use tracing::warn;

/// Interval at which a node without a log checks whether it has one.
const TOOK_PART_INTERVAL_MS: u64 = 250;

/// Creates the cluster if this node's log is still empty. Every founder does so; with the same members the result is
/// the same.
pub(super) async fn bootstrap(consensus: &Consensus, founders: Vec<Member>) -> anyhow::Result<()> {
    if !consensus.is_empty() {
        return Ok(());
    }
    match consensus.initialize(founders).await {
        // Another founder was faster, and its first entries are here.
        Ok(()) | Err(ConsensusError::Initialize(_)) => Ok(()),
        Err(error) => Err(error).context("cannot create the cluster"),
    }
}

/// Records in the folder that there is a log: if it is missing later, the node knows that it has lost its promises.
pub(super) async fn note_took_part(node: Arc<Node>, consensus: Consensus) {
    while !node.folder().took_part() {
        if !consensus.is_empty() {
            let folder = node.clone();
            let noted = quorumfs_runtime::blocking(move || folder.folder().note_took_part()).await;
            if let Ok(Err(failed)) = noted {
                warn!(%failed, "cannot record that this node has a log");
            }
        }
        tokio::time::sleep(Duration::from_millis(TOOK_PART_INTERVAL_MS)).await;
    }
}
