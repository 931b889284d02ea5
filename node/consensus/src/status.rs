//! The consensus status of a node: its role, log positions, memory use, and why it is not writable.

use openraft::ServerState;
use quorumfs_proto::{Member, NodeId};
use serde::Serialize;

use super::Consensus;
use super::log::LogStatus;
use super::snapshot::Receipt;

/// The status of a node that is about to discard its metadata.
const STOOD_DOWN: &str =
    "this node's metadata is corrupt or differs from the majority's, and will be rebuilt";

/// The status of a node that has left Raft to keep its history.
pub(super) const DIVERGED: &str =
    "this node has committed changes that the cluster lacks, and has left the cluster to keep them";

/// The role of a node in the consensus.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Gets the log, does not vote.
    Learner,
    /// Votes, and follows a leader.
    Follower,
    /// Is campaigning, or was elected but has lost its quorum.
    Candidate,
    /// Leads the cluster.
    Leader,
    /// Has shut down.
    Stopped,
}

/// The consensus part of `/status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ConsensusStatus {
    /// This node's id.
    pub id: NodeId,
    /// Role of this node.
    pub role: Role,
    /// Current term of this node.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<Member>,
    /// Index of the last entry in its log.
    pub last_log: Option<u64>,
    /// Index up to which it knows entries to be committed.
    pub committed: Option<u64>,
    /// Index up to which it has applied entries.
    pub applied: Option<u64>,
    /// Index up to which applied entries are durable in the metadata database.
    pub durable: u64,
    /// Last index in its last snapshot.
    pub snapshot: Option<u64>,
    /// Index up to which the log was purged.
    pub purged: Option<u64>,
    /// Status of the log.
    pub log: LogStatus,
    /// Bytes applied and not yet on disk.
    pub overlay_bytes: u64,
    /// Messages to the chunk store that were dropped because it was slow.
    pub effects_dropped: u64,
    /// Rounds of the read barrier since the start; many readers share one.
    pub barrier_rounds: u64,
    /// Whether commands can be committed, as far as this node can tell.
    pub writable: bool,
    /// Why commands cannot be committed, if `writable` is false.
    pub reason: Option<String>,
}

/// The main memory consumers of the log and the metadata, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConsensusMemory {
    /// The cached log entries and the log's index.
    pub log_bytes: u64,
    /// Metadata that was applied and is not in the database yet.
    pub overlay_bytes: u64,
    /// Pages of the metadata database.
    pub cache_bytes: u64,
}

impl Consensus {
    /// Returns what this node keeps in memory.
    pub fn memory(&self) -> ConsensusMemory {
        let log_bytes = self.0.log.index().resident_bytes();
        ConsensusMemory {
            log_bytes,
            overlay_bytes: self.0.metadata.overlay_bytes(),
            cache_bytes: self.0.metadata.cached_bytes(),
        }
    }

    /// Returns the index up to which this node's log or metadata is on its disk.
    pub fn flushed_index(&self) -> u64 {
        let flushed = self
            .0
            .raft
            .watch_log_progress()
            .get()
            .and_then(|point| point.last_log_id);
        flushed
            .map_or(0, |id| id.index)
            .max(self.0.metadata.durable_position().index)
    }

    /// Returns this node's status.
    pub fn status(&self) -> ConsensusStatus {
        let metrics = self.metrics();
        let reason = self.why_not_participating().or_else(|| self.why_no_space());
        ConsensusStatus {
            id: self.id(),
            role: match metrics.state {
                ServerState::Learner => Role::Learner,
                ServerState::Follower => Role::Follower,
                ServerState::Candidate => Role::Candidate,
                ServerState::Leader if self.is_leader() => Role::Leader,
                // The node was elected but has lost its quorum.
                ServerState::Leader => Role::Candidate,
                ServerState::Shutdown => Role::Stopped,
            },
            term: metrics.current_term,
            leader: self.leader(),
            last_log: metrics.last_log_index,
            committed: metrics.cluster_committed.map(|id| id.index),
            applied: metrics.last_applied.map(|id| id.index),
            durable: self.0.metadata.durable_position().index,
            snapshot: metrics.snapshot.map(|id| id.index),
            purged: metrics.purged.map(|id| id.index),
            log: self.0.log.status(),
            overlay_bytes: self.0.metadata.overlay_bytes(),
            effects_dropped: self.effects_sent_and_dropped().1,
            barrier_rounds: self.0.barrier.rounds(),
            writable: reason.is_none(),
            reason,
        }
    }

    /// Returns why this node's state is unreliable, so that it must not lead; `None` if it is reliable.
    pub fn trouble(&self) -> Option<String> {
        if let Some(fatal) = self.0.fatal.raised() {
            return Some(format!("this node must stop: {fatal}"));
        }
        self.why_stood_down().map(String::from)
    }

    pub(super) fn why_stood_down(&self) -> Option<&'static str> {
        if self.has_diverged() {
            Some(DIVERGED)
        } else {
            self.has_stood_down().then_some(STOOD_DOWN)
        }
    }

    /// Returns why this node is not participating, or `None` if it is a working leader or follower.
    pub fn why_not_participating(&self) -> Option<String> {
        if let Some(trouble) = self.trouble() {
            return Some(trouble);
        }
        if let Some(Receipt { bytes, percent }) = *self.0.receipt.lock() {
            let share = percent.map_or(String::new(), |percent| format!("{percent} %, "));
            let mebibytes = bytes >> 20;
            return Some(format!(
                "it is receiving the metadata to catch up ({share}{mebibytes} MiB so far)"
            ));
        }
        let metrics = self.metrics();
        if metrics.membership_config.voter_ids().next().is_none() {
            return Some("this node belongs to no cluster yet".to_string());
        }
        if metrics.membership_config.get_node(&self.0.id).is_none() {
            return Some("this node has not caught up since it joined, or is no longer a member".to_string());
        }
        if let Err(reason) = self.recovered() {
            return Some(reason);
        }
        if metrics.current_leader.is_none() {
            return Some("no leader is known".to_string());
        }
        if self.claims_to_lead() && !self.is_leader() {
            return Some("no quorum is reachable".to_string());
        }
        let silence_ms_max = u128::from(2 * self.0.options.timings.election_ms_max);
        if !self.is_leader()
            && let Some(heard) = *self.0.last_leader_contact.lock()
            && heard.elapsed().as_millis() > silence_ms_max
        {
            let seconds = heard.elapsed().as_secs();
            return Some(format!("no contact with the leader for {seconds} s"));
        }
        None
    }

    /// Returns the reason if the log rejects commands for lack of space.
    pub fn why_no_space(&self) -> Option<String> {
        if self.0.log.status().disk_full || self.0.flusher.disk_full() {
            return Some("the disk is full".to_string());
        }
        (!self.has_room())
            .then(|| "the disk is nearly full: only commands that free space are admitted".to_string())
    }
}
