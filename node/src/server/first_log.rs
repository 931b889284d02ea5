//! Initializes a node's log: bootstraps the cluster, and records in the data directory that the log exists.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use quorumfs_consensus::Timings;
use quorumfs_consensus::{Consensus, ConsensusError};
use quorumfs_node_cluster::config::Config;
use quorumfs_node_cluster::membership::identity::Membership;
use quorumfs_node_shared::node::Node;
use quorumfs_runtime::{Step, StepResult};

/// Interval at which a new node checks whether its log has been initialized.
const TOOK_PART_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone)]
struct LogWatch {
    node: Arc<Node>,
    consensus: Consensus,
}

/// Records in the data directory that a log exists. If the log later disappears, the node knows that it has
/// lost its Raft state.
async fn note_took_part(watch: LogWatch) -> StepResult {
    let LogWatch { node, consensus } = watch;
    if !node.directory().took_part() {
        if consensus.is_empty() {
            return Ok(Step::Idle);
        }
        let noted = quorumfs_runtime::blocking(move || node.directory().note_took_part()).await?;
        noted.context("cannot record that this node has a log")?;
    }
    Ok(Step::Done)
}

/// Gives a new cluster its first entry, and records that this node has a log as soon as it has one.
pub(super) async fn begin_log(
    config: &Config,
    node: &Arc<Node>,
    consensus: &Consensus,
    membership: &Membership,
) -> anyhow::Result<()> {
    let is_new = consensus.is_empty();
    // Only the initial members bootstrap the cluster, all with the same result. On a node that joined later,
    // this list is empty.
    if is_new
        && membership
            .initial_members
            .iter()
            .any(|member| member.id == node.own().id)
    {
        match consensus.initialize(membership.initial_members.clone()).await {
            // `Initialize` means that another member was faster and its first entries have already arrived.
            Err(ConsensusError::Initialize(_)) => {}
            result => result.context("cannot create the cluster")?,
        }
    }

    let watch = LogWatch {
        node: node.clone(),
        consensus: consensus.clone(),
    };
    let tasks = node.tasks();
    if is_new && config.election_ms.is_some() && membership.initial_members.last() == Some(node.own()) {
        let usual_timeout = Duration::from_millis(Timings::default().election_ms_min);
        tasks
            .worker("first-election", consensus)
            .every(usual_timeout)
            .start(Consensus::hasten_first_election);
    }
    tasks
        .worker("took-part", &watch)
        .now_and_every(TOOK_PART_INTERVAL)
        .start(note_took_part);
    Ok(())
}
