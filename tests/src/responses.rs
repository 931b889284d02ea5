//! What nodes answer over HTTP, as far as tests read it.

use serde::Deserialize;

/// `GET /status`.
#[derive(Clone, Debug, Deserialize)]
pub struct Status {
    /// Hexadecimal.
    pub cluster_id: Option<String>,
    /// Who answers.
    pub node: StatusNode,
    /// `leader`, `follower`, `learner`, `candidate`, or `starting`.
    pub role: String,
    /// Whom this node believes to lead.
    pub leader: Option<StatusLeader>,
    /// Whether this node can commit now.
    pub writable: bool,
    /// Why not.
    pub reason: Option<String>,
    /// Of the consensus; a node that is still starting has none, nor what follows.
    pub term: Option<u64>,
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

/// Who a node is.
#[derive(Clone, Debug, Deserialize)]
pub struct StatusNode {
    /// Its number.
    pub slot: usize,
    /// Its data folder's random number, as the node writes it.
    pub incarnation: serde_json::Value,
}

/// Who leads.
#[derive(Clone, Debug, Deserialize)]
pub struct StatusLeader {
    /// Its number.
    pub slot: usize,
}

/// Counts of the write-ahead log.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub struct StatusWal {
    /// What its files take.
    pub bytes: u64,
    /// Times it was flushed.
    pub flushes: u64,
    /// Entries that became durable by it.
    pub entries_flushed: u64,
}

/// One member in `GET /membership`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct MemberView {
    /// Its number.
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
    /// Chunks that the metadata names and this node lacks.
    pub missing_chunks: u64,
    /// Chunks here.
    pub held_chunks: u64,
    /// Bytes of these chunks.
    pub held_bytes: u64,
    /// Chunks that the metadata names.
    pub named_chunks: u64,
    /// Chunks fetched from others since the node started.
    pub fetched_chunks: u64,
    /// Chunks here that are for others to hold.
    pub surplus_chunks: u64,
    /// On how many nodes each chunk is kept.
    pub copies: u64,
}
