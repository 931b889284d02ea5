//! The command line of `quorumfs-node recover`.

use clap::Parser;

use super::Settings;

/// Turn one stopped node into a new single-node cluster, after a majority has been permanently lost.
///
/// This is a last resort: acknowledged changes that this node does not have are lost. Pass the flags that the
/// node normally starts with. Without --accept-loss, the command only prints a report. Run it that way on
/// each surviving node, and choose the node with the newest log entry. The command refuses to proceed if a
/// majority is alive.
///
/// Once the chosen node is running, run this command with --rejoin on each other survivor, and then start
/// that node. Do not empty its data directory, which may have the only replica of some data.
#[derive(Debug, Parser)]
#[command(
    name = "quorumfs-node-recover",
    bin_name = "quorumfs-node recover",
    max_term_width = 110
)]
pub struct RecoverSettings {
    /// Recover from this node, accepting that acknowledged changes may be lost
    #[arg(long)]
    pub accept_loss: bool,
    /// Join the cluster that was recovered from another node, keeping this node's file data. In a cluster
    /// that still has its majority, this rebuilds the node's log and metadata from its peers. It fails if
    /// this node has changes that the cluster lacks
    #[arg(long, conflicts_with = "accept_loss")]
    pub rejoin: bool,
    /// With --rejoin: give up the changes that only this node has, and free their file data
    #[arg(long, requires = "rejoin")]
    pub discard_history: bool,
    /// The settings with which the node is started
    #[command(flatten)]
    pub node: Settings,
}
