//! Obtains permission for this node to discard its state and rejoin as a new incarnation.
//!
//! A node with a corrupt log or metadata is rebuilt from its peers. It discards nothing until a leader
//! confirms that a majority is intact without it (`changes::rejoin`), and reports what it is waiting for. If
//! its log is intact, the node keeps appending and voting in the meantime, but does not lead or serve calls.
//! This also applies to corruption found at startup. A leader that cannot transfer leadership stops Raft
//! instead.
//!
//! Invariant: a node that is known to have changes which the cluster lacks discards them only with an
//! administrator's consent. The sweep would free their file data as soon as the node has joined.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_metadata::{Lineage, LogPoint};
use quorumfs_proto::{ClusterId, Member, codec};
use quorumfs_runtime::Retry;
use quorumfs_wire as wire;
use tracing::{error, warn};

use crate::config::Config;
use crate::replication::rpc;
use quorumfs_consensus::transport::{Purpose, Transport};
use quorumfs_consensus::{Consensus, ConsensusError, SteppedDown};

/// Interval between requests for the leader's permission.
const ASK_INTERVAL: Duration = Duration::from_millis(500);
/// Request timeout. It includes the time that the leader waits for its followers.
const REPLY_TIMEOUT: Duration = Duration::from_secs(4);
/// Time for which the final request is retried, in case an election is in progress.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(6);
/// Maximum time for the consensus to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum time between two log messages when the reason to wait changes.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Why the node discards its state.
#[derive(Debug, thiserror::Error)]
pub enum StateDiscarded {
    /// The cluster lost its majority and was recovered from another node.
    #[error("the cluster was recovered from another node; the log and the metadata were quarantined")]
    Superseded,
    /// The log is corrupt or gone.
    #[error("{0}; the remaining files were quarantined, and the node rejoins as a new incarnation")]
    Log(ConsensusError),
    /// The metadata is corrupt.
    #[error("{reason}; the metadata was quarantined, and the node rejoins as a new incarnation")]
    Metadata {
        /// A description of the corruption.
        reason: String,
        /// The entry that could not be applied, unless local corruption was the cause. The leader permits the
        /// rejoin only if it has applied this entry itself.
        entry: Option<u64>,
    },
    /// The metadata differs from the majority's.
    #[error(
        "the metadata at entry {index} differs from that of a majority; it was quarantined, and the node rejoins as a new \
         incarnation"
    )]
    State {
        /// The log index of the audit.
        index: u64,
    },
}

impl StateDiscarded {
    /// Describes only the problem, for messages that are shown before the node has discarded its state.
    pub fn trouble(&self) -> String {
        match self {
            StateDiscarded::Superseded => "the cluster was recovered from another node".to_string(),
            StateDiscarded::Log(error) => error.to_string(),
            StateDiscarded::Metadata { reason, .. } => reason.clone(),
            StateDiscarded::State { index } => {
                format!("the metadata at entry {index} differs from that of a majority")
            }
        }
    }
}

/// What is known of the history that a node would discard. The default is an unknown history.
#[derive(Clone, Debug, Default)]
pub struct OwnHistory {
    /// The history of its metadata.
    pub lineage: Lineage,
    /// The last entry that its log marks as committed.
    pub committed: Option<LogPoint>,
    /// The last entry of its log, which may have been acknowledged too.
    pub last: Option<LogPoint>,
    /// Whether an administrator has consented to losing it.
    pub is_given_up: bool,
}

impl OwnHistory {
    /// Whether the cluster that sent `permission` lacks a part of this history.
    fn is_newer_than(&self, permission: &wire::MayRenounceResponse) -> bool {
        let theirs: Lineage = codec::decode(&permission.lineage).unwrap_or_default();
        let kept = theirs.recovery_point(&self.lineage);
        self.lineage.conflicts_with(&theirs)
            || self.committed.is_some_and(|point| theirs.excludes(point))
            || (permission.is_recovered && kept.is_some() && self.last > kept)
    }
}

/// Why a node may not discard its state.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    /// No leader has given its permission, for this reason.
    #[error("{0}")]
    NotNow(String),
    #[error(
        "this node has changes that the running cluster lacks, and may have the only copy of them. To give them up, stop this \
         node, run `quorumfs-node recover --rejoin --discard-history`, and start it"
    )]
    NewerHistory,
}

/// A node's request to discard its state and rejoin.
pub struct RejoinRequest<'a> {
    /// The node's settings.
    pub config: &'a Config,
    /// The node itself.
    pub own: &'a Member,
    /// The node's cluster.
    pub cluster: ClusterId,
    /// The connections to other nodes.
    pub transport: &'a Transport,
    /// The node's consensus, unless the log is lost or was not opened.
    pub consensus: Option<Consensus>,
    /// The reason for the request.
    pub why: &'a StateDiscarded,
    /// The history that would be discarded.
    pub history: OwnHistory,
}

impl RejoinRequest<'_> {
    /// Waits until the node may discard its state. `tell` is called with the reason for waiting.
    ///
    /// # Errors
    /// The last refusal, if no leader confirmed the permission in time after this node had stopped Raft, for
    /// example because the majority was lost. The node must restart with its state unchanged.
    pub async fn wait(&self, tell: impl Fn(String)) -> Result<(), String> {
        let trouble = self.why.trouble();
        let asking = format!("{trouble}; this node is asking its peers for permission to rebuild its state");
        error!("{asking}");
        tell(asking);
        let mut part = self.consensus.as_ref();
        let mut told: Option<(String, tokio::time::Instant)> = None;
        let mut retry = Retry::every(ASK_INTERVAL);
        loop {
            // Step down whenever this node is the leader, because a leader that serves no calls blocks the
            // cluster. If the transfer fails, stop Raft so that the peers elect a leader without this node.
            if let Some(consensus) = part
                && consensus.step_down(|_| true).await == SteppedDown::InVain
            {
                stop(consensus).await;
                part = None;
            }
            match (self.ask().await, part) {
                (Ok(()), None) => return Ok(()),
                (Ok(()), Some(consensus)) => {
                    // The permission must be confirmed once this node has stopped participating.
                    stop(consensus).await;
                    part = None;
                    retry = retry.within(CONFIRM_TIMEOUT);
                }
                (Err(refusal @ Refusal::NewerHistory), _) => {
                    let waits = format!("{trouble}; {refusal}");
                    error!("{waits}");
                    tell(waits);
                    // Further requests would keep other nodes from getting their permissions.
                    return std::future::pending().await;
                }
                (Err(Refusal::NotNow(refusal)), _) => {
                    let waits = format!(
                        "{trouble}; this node keeps its state until a majority is intact without it: {refusal}. If a \
                         majority is permanently lost, see `quorumfs-node recover --help`"
                    );
                    let is_new = told
                        .as_ref()
                        .is_none_or(|(before, at)| *before != refusal && at.elapsed() > LOG_INTERVAL);
                    if is_new {
                        warn!("{waits}");
                        told = Some((refusal.clone(), tokio::time::Instant::now()));
                    }
                    tell(waits);
                    if !retry.again().await {
                        return Err(refusal);
                    }
                }
            }
        }
    }

    /// Sends the request to the leader, trying each known member and following redirects.
    pub(super) async fn ask(&self) -> Result<(), Refusal> {
        let mut to_ask = VecDeque::from(self.config.members.clone());
        if let Some(consensus) = &self.consensus {
            to_ask.extend(
                consensus
                    .members()
                    .into_iter()
                    .map(|member| member.addresses.grpc),
            );
        }
        let asked = BTreeSet::from([self.config.grpc.clone()]);
        let response = Mutex::default();
        let asking = rpc::ask_leader(to_ask, asked, "no other node leads", |address| {
            self.ask_one(address, &response)
        });
        asking.await.map_err(Refusal::NotNow)?;
        if !self.history.is_given_up && self.history.is_newer_than(&response.into_inner()) {
            return Err(Refusal::NewerHistory);
        }
        Ok(())
    }

    /// Sends the request to the node at `address`, and stores its `response`. Returns the address of the
    /// leader if that node does not lead.
    async fn ask_one(
        &self,
        address: String,
        response: &Mutex<wire::MayRenounceResponse>,
    ) -> Result<Option<String>, String> {
        let request = wire::MayRenounceRequest {
            node: Some(self.own.clone().into()),
            cluster_id: bytes::Bytes::copy_from_slice(&self.cluster.0),
            entry: match self.why {
                StateDiscarded::Metadata { entry, .. } => entry.unwrap_or(0),
                _ => 0,
            },
            lineage: match self.why {
                StateDiscarded::Superseded => codec::encode(&self.history.lineage),
                _ => bytes::Bytes::new(),
            },
        };
        let peer = self.transport.peer_at(&address, Purpose::Control);
        let answer = rpc::call(peer, REPLY_TIMEOUT, async |mut peer| {
            peer.may_renounce(request).await
        })
        .await?;
        if answer.not_leader && answer.leader.is_empty() {
            return Err("it knows no leader".to_string());
        }
        *response.lock() = answer.clone();
        Ok(answer.not_leader.then_some(answer.leader))
    }
}

/// Stops participating in Raft.
async fn stop(consensus: &Consensus) {
    // The shutdown hangs if `apply` is stuck, but the node stops handling messages either way.
    let _ = tokio::time::timeout(STOP_TIMEOUT, consensus.shutdown()).await;
}
