//! The fields of the nodes' JSON responses that tests read.

use serde::Deserialize;

/// `GET /status`.
#[derive(Clone, Debug, Deserialize)]
pub struct Status {
    /// Hexadecimal.
    pub cluster_id: Option<String>,
    /// The responding node.
    pub node: StatusNode,
    /// `leader`, `follower`, `learner`, `candidate`, or `starting`.
    pub role: String,
    /// The leader, according to this node.
    pub leader: Option<StatusLeader>,
    /// Whether this node can commit now.
    pub writable: bool,
    /// The reason why the node is not writable.
    pub reason: Option<String>,
    /// The Raft term. This field and the following ones are absent while the node is starting.
    pub term: Option<u64>,
    /// The feature level of the cluster.
    pub feature_level: Option<u32>,
    /// The last log entry that took effect here.
    pub applied_index: Option<u64>,
    /// The last log entry known to be committed.
    pub committed_index: Option<u64>,
    /// The log on disk; a node that is still starting has none.
    #[serde(deserialize_with = "null_is_default")]
    pub wal: StatusWal,
}

fn null_is_default<'de, D, T>(from: D) -> Result<T, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Option::deserialize(from).map(Option::unwrap_or_default)
}

/// The identity of a node.
#[derive(Clone, Debug, Deserialize)]
pub struct StatusNode {
    /// The node ID.
    pub slot: usize,
    /// The random ID of the node's data directory.
    pub incarnation: serde_json::Value,
}

/// The identity of the leader.
#[derive(Clone, Debug, Deserialize)]
pub struct StatusLeader {
    /// The node ID.
    pub slot: usize,
}

/// Counts of the write-ahead log.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub struct StatusWal {
    /// The size of the log files.
    pub bytes: u64,
    /// Number of flushes.
    pub flushes: u64,
    /// Number of entries that the flushes made durable.
    pub entries_flushed: u64,
}

/// One member in `GET /membership`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct MemberView {
    /// The node ID.
    pub slot: usize,
    /// Its incarnation.
    pub incarnation: String,
    /// Where other nodes reach it.
    pub grpc_address: String,
    /// Whether it votes.
    pub voter: bool,
}

/// `GET /recovery/status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct RecoveryStatus {
    /// Whether the other numbers are complete.
    pub counted: bool,
    /// Referenced chunks that this node lacks.
    pub missing_chunks: u64,
    /// The number of chunks on this node.
    pub held_chunks: u64,
    /// Bytes of these chunks.
    pub held_bytes: u64,
    /// Chunks that the metadata references.
    pub referenced_chunks: u64,
    /// Chunks fetched from others since the node started.
    pub fetched_chunks: u64,
    /// Excess replicas on this node.
    pub excess_chunks: u64,
    /// Number of replicas per chunk.
    pub replica_count: u64,
}
