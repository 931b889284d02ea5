//! `/status`: what a node knows about itself.

use quorumfs_reports::tasks::TaskReport;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::fields::unread;
use crate::files::StatusPublicBucket;
use crate::health::{ClockReport, ClusterHealth};

/// The identity and the addresses of a node.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct StatusNode {
    /// The node ID.
    pub slot: u16,
    /// The random ID of the node's data directory, in hexadecimal.
    pub incarnation: String,
    /// The `host:port` of the node's gRPC service, for nodes and mounts.
    pub grpc_address: String,
    /// The `host:port` of the node's HTTP service.
    pub http_address: String,
}

/// The role of a node in its cluster.
#[derive(Clone, Copy, Debug, Default, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum StatusRole {
    /// The node has not found its cluster yet, or is opening its state.
    #[default]
    Starting,
    /// The node receives the log and does not vote.
    Learner,
    /// The node votes and follows a leader.
    Follower,
    /// The node is a candidate in an election.
    Candidate,
    /// The node is the leader.
    Leader,
    /// The node's consensus has stopped.
    Stopped,
}

/// Chunk counts of a node.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct StatusChunks {
    /// Chunks on this node's disk.
    pub held: u64,
    /// Total size of these chunks, in bytes.
    pub bytes: u64,
    /// Chunks that this node should hold and does not.
    pub missing: u64,
    /// Chunks that files refer to, on any node.
    pub referenced: u64,
}

/// The log on disk.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct StatusLog {
    /// The log's size, in bytes.
    pub bytes: u64,
    /// Number of flushes since the node started.
    pub flushes: u64,
    /// Number of entries that these flushes made durable.
    pub entries_flushed: u64,
}

/// Chunk store activity since the node started.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct StatusContent {
    /// Number of flushes.
    pub flushes: u64,
    /// Number of chunks that these flushes made durable.
    pub puts: u64,
}

/// The node's disks, taken together.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct StatusSpace {
    /// The disks' capacity, in bytes.
    pub capacity_bytes: u64,
    /// Bytes available for data.
    pub available_bytes: u64,
    /// Whether the node accepts data and log entries.
    pub has_space: bool,
}

/// The status of a node. A node that is still starting reports null for what it does not know.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct StatusReport {
    /// The ID of the cluster, in hexadecimal.
    pub cluster_id: Option<String>,
    /// The software version.
    pub version: String,
    /// The cluster's feature level, which rises when all members have been upgraded.
    pub feature_level: Option<u32>,
    /// This node.
    pub node: StatusNode,
    /// The URL of this node's S3 service; null if it is off.
    pub s3_endpoint: Option<String>,
    /// The buckets that anybody may read over S3; null while the node is starting.
    pub public_buckets: Option<Vec<StatusPublicBucket>>,
    /// The node's role.
    #[serde(deserialize_with = "unread")]
    pub role: StatusRole,
    /// Whether the node is the leader.
    pub is_leader: bool,
    /// The leader as known to this node.
    pub leader: Option<StatusNode>,
    /// All members, voters and learners.
    pub members: Vec<StatusNode>,
    /// Cluster health, as seen by this node.
    #[schema(value_type = ClusterHealth)]
    pub health: Option<ClusterHealth>,
    /// Whether writes can be acknowledged now, as far as this node knows.
    pub writable: bool,
    /// Why the cluster is not writable, or else a warning for the administrator.
    pub reason: Option<String>,
    /// How the node's settings differ from the cluster's membership, and how to fix them; null if they match.
    /// Informational only.
    pub outdated_settings: Option<String>,
    /// The node's Raft term; each term has at most one leader.
    pub term: Option<u64>,
    /// Index of the last log entry applied on this node.
    pub applied_index: Option<u64>,
    /// Index of the last log entry known to be committed.
    pub committed_index: Option<u64>,
    /// Index of the last log entry in the latest Raft snapshot.
    pub snapshot_index: Option<u64>,
    /// Index of the last purged log entry.
    pub purged_index: Option<u64>,
    /// The chunk counts of this node.
    pub chunks: Option<StatusChunks>,
    /// The log on disk.
    pub wal: Option<StatusLog>,
    /// The chunk store of this node.
    pub content: Option<StatusContent>,
    /// The node's disks, taken together.
    pub space: Option<StatusSpace>,
    /// The usable space of the cluster, after accounting for replication.
    pub cluster_space: Option<ClusterSpace>,
    /// The number of snapshots, and the space that only they use.
    pub snapshots: Option<SnapshotUse>,
    /// The backup jobs; null while the node is starting.
    pub backups: Option<Vec<crate::backups::BackupJobView>>,
    /// How much space snapshots hold and how to free it; null unless space is low.
    pub space_advice: Option<String>,
    /// Number of live sessions: mounts, and nodes that serve HTTP.
    pub sessions: Option<usize>,
    /// The clock of this node.
    #[serde(default, deserialize_with = "unread")]
    pub clock: Option<ClockReport>,
    /// The node's own client session, which serves the file API.
    #[schema(required)]
    pub client: Option<StatusClient>,
    /// A warning if HTTP requests need no token because the cluster predates tokens; null otherwise.
    pub open: Option<String>,
    /// WebDAV COPY requests in progress on this node.
    #[serde(default, deserialize_with = "unread")]
    #[schema(required)]
    pub copies: Vec<StatusCopy>,
    /// Whether the space of recursively deleted directories is still being freed; null if unknown.
    pub frees_directories: Option<bool>,
    /// The background tasks. A task that fails is restarted.
    #[serde(default, deserialize_with = "unread")]
    #[schema(required)]
    pub tasks: Vec<TaskReport>,
}

/// The space of the whole cluster, in bytes of file data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = StatusClusterSpace)]
pub struct ClusterSpace {
    /// Used plus free space, in bytes.
    pub capacity_bytes: u64,
    /// Bytes available for new file data: `fully_replicated_bytes`, or if that is 0, what fits until writes
    /// fail.
    pub available_bytes: u64,
    /// Bytes that files and snapshots use or have reserved.
    pub used_bytes: u64,
    /// Bytes that fit before a full node costs new data a replica, or a witness must store it.
    pub fully_replicated_bytes: u64,
    /// The data node that is full or will fill first.
    pub limiting_node: Option<u16>,
    /// Bytes that the witnesses can still take in place of an absent node; null if no witness is reachable.
    pub witness_available_bytes: Option<u64>,
    /// Whether so many data nodes are unreachable that writes depend on a witness.
    pub needs_witness: bool,
}

/// A server-side copy or restore in progress.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct StatusCopy {
    /// The source path.
    pub from: String,
    /// The destination path. A copy appears there only when it is complete.
    pub to: String,
    /// The number of files and directories copied so far.
    pub entries: u64,
    /// The number of bytes copied so far.
    pub bytes: u64,
    /// The elapsed time, in seconds.
    pub seconds: u64,
}

/// The state of the session that serves the file API.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct StatusClient {
    /// Whether the node has a session with its cluster; without one, file requests fail with 503.
    pub connected: bool,
    /// Why there is no session.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The number of snapshots and the space that they use.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct SnapshotUse {
    /// Number of snapshots.
    pub count: usize,
    /// Bytes of file data that only snapshots reference, not counting replicas. With a large history, this is
    /// updated every few minutes.
    pub kept_bytes: u64,
    /// Number of old metadata row versions that snapshots need.
    pub kept_rows: u64,
}
