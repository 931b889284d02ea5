//! Log-only mode, for a node that starts with an intact log but lost or incorrect metadata. The node keeps
//! voting until it is allowed to discard its state. It applies nothing and serves only Raft messages.
//!
//! Without this mode, two such nodes out of three would wait forever: the third could not become leader
//! alone, and only a leader can allow a rebuild. They cannot simply discard their logs, which may hold the
//! only record of acknowledged entries.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use tracing::{info, warn};

use super::StartAgain;
use quorumfs_consensus::transport::Transport;
use quorumfs_consensus::{Consensus, ConsensusError, ConsensusOptions};
use quorumfs_content::ContentStore;
use quorumfs_metadata::{MetadataOptions, MetadataStore, Position};
use quorumfs_node_cluster::membership::rejoin::StateDiscarded;
use quorumfs_node_shared::node::Node;
use quorumfs_runtime::directories::if_exists;

/// File name of the empty placeholder database that is used instead of the lost metadata.
const STAND_IN_FILE: &str = "stand-in.redb";

/// A node with only its log.
pub struct LogOnly<'a> {
    pub node: &'a Node,
    pub transport: &'a Arc<Transport>,
    pub content: Option<Arc<ContentStore>>,
    /// The Raft options that the node would use with intact metadata.
    pub options: ConsensusOptions,
}

impl LogOnly<'_> {
    /// Starts voting if the log is usable. `why` is the reason that the metadata was lost, and `known` is its
    /// last known position. Returns how the node should restart once it has permission.
    pub async fn begin(self, why: StateDiscarded, known: Position) -> StartAgain {
        let failed = match self.start(known).await {
            Ok(Ok(consensus)) => {
                self.node.begin_with_log_only(consensus);
                info!("this node votes with its log, without its metadata");
                return StartAgain::AsNew(why);
            }
            Ok(Err(error)) if error.costs_incarnation() => {
                return StartAgain::AsNew(StateDiscarded::Log(error));
            }
            Ok(Err(error)) => error.to_string(),
            Err(error) => format!("{error:#}"),
        };
        warn!(%failed, "this node cannot vote without its metadata");
        StartAgain::AsNew(why)
    }

    /// Starts Raft on a new placeholder; [`tidy`] has removed any earlier one. The outer error concerns the
    /// placeholder.
    async fn start(&self, known: Position) -> anyhow::Result<Result<Consensus, ConsensusError>> {
        let path = self.node.directory().path().join(STAND_IN_FILE);
        let metadata =
            quorumfs_runtime::blocking(move || MetadataStore::open(&path, MetadataOptions::default()))
                .await?
                .context("cannot create a placeholder for the lost metadata")?;
        let options = ConsensusOptions {
            log_only: Some(known),
            ..self.options.clone()
        };
        // Nothing is applied, so there are no effects.
        let (nobody, _) = tokio::sync::mpsc::channel(1);
        Ok(Consensus::start(
            options,
            Arc::new(metadata),
            self.content.clone(),
            self.transport.clone(),
            nobody,
        )
        .await)
    }
}

/// Removes the placeholder database left by an earlier process.
pub fn tidy(data: &Path) -> anyhow::Result<()> {
    let path = data.join(STAND_IN_FILE);
    if_exists(std::fs::remove_file(&path)).with_context(|| format!("cannot remove {}", path.display()))?;
    Ok(())
}
