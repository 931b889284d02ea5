//! What every component of a node works with: the log, the stores and the other members.
//!
//! The context holds no component that acts on its own. A component that needs another one takes it as an
//! argument, so the node's assembly shows all such dependencies.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorumfs_consensus::transport::{Purpose, Transport};
use quorumfs_consensus::{Consensus, ProposeError};
use quorumfs_metadata::{ApplyResult, Failure, LogBody, LogCommand, MetadataStore, View, level};
use quorumfs_proto::{Member, NodeId};
use quorumfs_runtime::Tasks;

use super::peers::PeerChunks;
use super::placement::Placement;
use crate::command_clock::CommandClock;
use crate::routine::Routine;
use quorumfs_node_storage::Disks;

/// Maximum wait to learn the commit index and to apply up to it.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time for which a call waits for the leader to reach the oldest supported feature level.
const FIRST_RAISE_TIMEOUT: Duration = Duration::from_secs(10);

/// The shared state of a node that knows its cluster.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct Context {
    /// The replicated log.
    pub consensus: Consensus,
    /// The metadata produced by applying the log.
    pub metadata: Arc<MetadataStore>,
    /// This node's chunk stores.
    pub content: Arc<Disks>,
    /// The connections to the other members.
    pub transport: Arc<Transport>,
    /// The chunk stores of the other members.
    pub peers: Arc<PeerChunks>,
    /// Which members should hold each chunk, and what is known of them.
    pub placement: Arc<Placement>,
    /// The source of the commands' timestamps.
    pub stamps: CommandClock,
    /// The interval of the jobs that read all metadata.
    pub routine: Routine,
    /// The node's background tasks.
    pub tasks: Arc<Tasks>,
}

impl Context {
    /// Creates the context of a node whose log has started.
    pub fn new(
        consensus: Consensus,
        metadata: Arc<MetadataStore>,
        content: Arc<Disks>,
        transport: Arc<Transport>,
        tasks: Arc<Tasks>,
    ) -> Arc<Context> {
        let stamped = metadata.clone();
        Arc::new(Context {
            peers: Arc::new(PeerChunks::new(transport.clone())),
            placement: Placement::start(&tasks, consensus.clone(), metadata.clone()),
            stamps: CommandClock::new(move || stamped.last_stamp()),
            routine: Routine::default(),
            consensus,
            metadata,
            content,
            transport,
            tasks,
        })
    }

    /// Returns the members other than this node.
    pub fn others(&self) -> Vec<Member> {
        let mut members = self.consensus.members();
        members.retain(|member| member.id != self.consensus.id());
        members
    }

    /// Returns the IDs of all members.
    pub fn member_ids(&self) -> BTreeSet<NodeId> {
        self.consensus.members().iter().map(|member| member.id).collect()
    }

    /// Returns an immutable view of the metadata that this node has applied.
    pub fn view(&self) -> View {
        self.metadata.view()
    }

    /// Returns the feature level that this node has applied.
    pub fn feature_level(&self) -> u32 {
        self.view().feature_level()
    }

    /// Waits until a new or upgraded cluster has [`level::OLDEST`] and its key. The leader calls this before
    /// it serves a client, commits a command or lets a node catch up, so no other code meets a lower level.
    ///
    /// # Errors
    /// [`ProposeError`] if that takes long, or this node does not lead.
    #[quorumfs_macros::compiled_once]
    pub async fn first_raise(&self) -> Result<(), ProposeError> {
        let consensus = &self.consensus;
        let is_raised = || {
            let view = self.view();
            view.feature_level() >= level::OLDEST && view.cluster_key().is_some()
        };
        if is_raised() {
            return Ok(());
        }
        Box::pin(consensus.within(FIRST_RAISE_TIMEOUT, || is_raised() || !consensus.is_leader())).await;
        if is_raised() {
            Ok(())
        } else if consensus.is_leader() {
            let reason = "the cluster is still upgrading its metadata".to_string();
            Err(ProposeError::Unavailable { reason })
        } else {
            let leader = consensus.leader();
            Err(ProposeError::NotLeader { leader })
        }
    }

    /// Runs `read` with the current metadata on a blocking thread.
    pub async fn read_metadata<T: Send + 'static>(
        &self,
        read: impl FnOnce(&View) -> Result<T, Failure> + Send + 'static,
    ) -> anyhow::Result<T> {
        let metadata = self.metadata.clone();
        Ok(quorumfs_runtime::blocking(move || read(&metadata.view())).await??)
    }

    /// Timestamps and commits a command that references no chunks. Only the leader can do this.
    #[quorumfs_macros::compiled_once]
    pub async fn propose(&self, body: LogBody) -> Result<ApplyResult, ProposeError> {
        self.first_raise().await?;
        self.propose_at_any_level(body).await
    }

    /// Like [`Context::propose`], for the commands that [`Context::first_raise`] waits for.
    pub(crate) async fn propose_at_any_level(&self, body: LogBody) -> Result<ApplyResult, ProposeError> {
        let stamp = self.stamps.stamp().await;
        self.consensus.propose(LogCommand { stamp, body }).await
    }

    /// Waits until this node has applied everything that was acknowledged before the call.
    ///
    /// # Errors
    /// The reason, if that takes more than a few seconds or no quorum confirms the leader.
    #[quorumfs_macros::compiled_once]
    pub async fn catch_up(&self) -> Result<(), String> {
        let consensus = &self.consensus;
        let reach = async {
            let response = loop {
                if consensus.is_leader() {
                    self.first_raise().await.map_err(|error| error.to_string())?;
                    return consensus.barrier().await.map_err(|error| error.to_string());
                }
                let leader = consensus.leader().ok_or("no leader is known")?;
                let peer = self.transport.peer(&leader, Purpose::Control);
                let mut peer = peer.map_err(|error| error.to_string())?;
                // A leader that hangs would use up the time, although its successor could respond.
                let is_replaced = || consensus.leader().is_some_and(|known| known.id != leader.id);
                tokio::select! {
                    biased;
                    response = peer.read_index(quorumfs_wire::ReadIndexRequest {}) => break response,
                    () = consensus.until(is_replaced) => {}
                }
            };
            let goal = response
                .map_err(|status| crate::replication::rpc::root_cause(&status))?
                .into_inner()
                .index;
            consensus.until(|| self.metadata.position().index >= goal).await;
            Ok(())
        };
        tokio::time::timeout(CATCH_UP_TIMEOUT, reach).await.map_err(|_| {
            let limit_ms = CATCH_UP_TIMEOUT.as_millis();
            format!("this node did not catch up with the leader within {limit_ms} ms")
        })?
    }
}
