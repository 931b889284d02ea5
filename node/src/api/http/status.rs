//! Builds the response to `GET /status` from local state only, so that it works without a quorum.

use quorumfs_proto::Member;
use serde::Serialize;
use utoipa::ToSchema;

use crate::node::{Components, Node, OPEN_WARNING};
use quorumfs_consensus::Role;
use quorumfs_metadata::Failure;
use quorumfs_node_cluster::clock::ClockReport;
use quorumfs_node_cluster::replication::space::ClusterSpace;
use quorumfs_node_gateway::files::StatusCopy;
use quorumfs_node_gateway::rest::status::StatusClient;
use quorumfs_node_leader::snapshots::SnapshotUse;
use quorumfs_node_status::cluster_health::ClusterHealth;
use quorumfs_runtime::TaskReport;

/// The identity and the addresses of a node.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct StatusNode {
    /// The node ID.
    slot: u16,
    /// The random ID of the node's data directory, in hexadecimal.
    incarnation: String,
    /// The `host:port` of the node's gRPC service, for nodes and mounts.
    grpc_address: String,
    /// The `host:port` of the node's HTTP service.
    http_address: String,
}

/// The role of a node in its cluster.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum StatusRole {
    /// The node has not found its cluster yet, or is opening its state.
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
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct StatusChunks {
    /// Chunks on this node's disk.
    held: u64,
    /// Total size of these chunks, in bytes.
    bytes: u64,
    /// Chunks that this node should hold and does not.
    missing: u64,
    /// Chunks that files refer to, on any node.
    referenced: u64,
}

/// The log on disk.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct StatusLog {
    /// The log's size, in bytes.
    bytes: u64,
    /// Number of flushes since the node started.
    flushes: u64,
    /// Number of entries that these flushes made durable.
    entries_flushed: u64,
}

/// Chunk store activity since the node started.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct StatusContent {
    /// Number of flushes.
    flushes: u64,
    /// Number of chunks that these flushes made durable.
    puts: u64,
}

/// The node's disks, taken together.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct StatusSpace {
    /// The disks' capacity, in bytes.
    capacity_bytes: u64,
    /// Bytes available for data.
    available_bytes: u64,
    /// Whether the node accepts data and log entries.
    has_space: bool,
}

/// The status of a node. A node that is still starting reports null for what it does not know.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct StatusReport {
    /// The ID of the cluster, in hexadecimal.
    cluster_id: Option<String>,
    /// The software version.
    version: &'static str,
    /// This node.
    node: StatusNode,
    /// The URL of this node's S3 service; null if it is off.
    s3_endpoint: Option<String>,
    /// The node's role.
    role: StatusRole,
    /// Whether the node is the leader.
    is_leader: bool,
    /// The leader as known to this node.
    leader: Option<StatusNode>,
    /// All members, voters and learners.
    members: Vec<StatusNode>,
    /// Cluster health, as seen by this node.
    health: ClusterHealth,
    /// Whether writes can be acknowledged now, as far as this node knows.
    writable: bool,
    /// Why the cluster is not writable, or else a warning for the administrator.
    reason: Option<String>,
    /// How the node's settings differ from the cluster's membership, and how to fix them; null if they match. Informational only.
    outdated_settings: Option<String>,
    /// The node's Raft term; each term has at most one leader.
    term: Option<u64>,
    /// Index of the last log entry applied on this node.
    applied_index: Option<u64>,
    /// Index of the last log entry known to be committed.
    committed_index: Option<u64>,
    /// Index of the last log entry in the latest Raft snapshot.
    snapshot_index: Option<u64>,
    /// Index of the last purged log entry.
    purged_index: Option<u64>,
    /// The chunk counts of this node.
    chunks: Option<StatusChunks>,
    /// The log on disk.
    wal: Option<StatusLog>,
    /// The chunk store of this node.
    content: Option<StatusContent>,
    /// The node's disks, taken together.
    space: Option<StatusSpace>,
    /// The usable space of the cluster, after accounting for replication.
    cluster_space: Option<ClusterSpace>,
    /// The number of snapshots, and the space that only they use.
    snapshots: Option<SnapshotUse>,
    /// How much space snapshots hold and how to free it; null unless space is low.
    space_advice: Option<String>,
    /// Number of live sessions: mounts, and nodes that serve HTTP.
    sessions: Option<usize>,
    /// The clock of this node.
    clock: Option<ClockReport>,
    /// The node's own client session, which serves the file API.
    #[schema(required)]
    client: Option<StatusClient>,
    /// A warning if HTTP requests need no token because the cluster predates tokens; null otherwise.
    open: Option<&'static str>,
    /// WebDAV COPY requests in progress on this node.
    copies: Vec<StatusCopy>,
    /// Whether the space of recursively deleted directories is still being freed; null if unknown.
    frees_directories: Option<bool>,
    /// The background tasks. A task that fails is restarted.
    tasks: Vec<TaskReport>,
}

/// Returns the status of this node.
///
/// The status includes the node's identity, the leader, and cluster health. It is available even without a quorum.
#[utoipa::path(
    get,
    path = "/status",
    tag = "node",
    responses((status = 200, description = "The node's status", body = StatusReport))
)]
pub fn status(node: &Node, s3_endpoint: Option<String>) -> StatusReport {
    let health = node.health();
    let nothing = StatusReport {
        cluster_id: node.membership().map(|known| known.cluster.to_string()),
        version: env!("CARGO_PKG_VERSION"),
        node: about(node.own()),
        s3_endpoint,
        role: StatusRole::Starting,
        is_leader: false,
        leader: None,
        members: Vec::new(),
        writable: health.is_writable(),
        reason: health.why_unavailable().or_else(|| node.warning()),
        health,
        outdated_settings: None,
        term: None,
        applied_index: None,
        committed_index: None,
        snapshot_index: None,
        purged_index: None,
        chunks: None,
        wal: None,
        content: None,
        space: None,
        cluster_space: None,
        snapshots: None,
        space_advice: node.space_advice(),
        sessions: None,
        clock: None,
        client: None,
        open: node.is_open_until_token().then_some(OPEN_WARNING),
        copies: Vec::new(),
        frees_directories: None,
        tasks: node.task_reports(),
    };
    let Some(parts) = node.parts() else {
        return nothing;
    };
    let consensus = parts.context.consensus.status();
    let space = parts.space.own();
    let recovery = parts.recovery.status();
    let content = parts.context.content.flush_counts();
    StatusReport {
        cluster_id: Some(parts.cluster.to_string()),
        role: consensus.role.into(),
        is_leader: consensus.role == Role::Leader,
        leader: parts.context.consensus.leader().as_ref().map(about),
        members: parts.context.consensus.members().iter().map(about).collect(),
        outdated_settings: parts.relocations.outdated_settings(),
        term: Some(consensus.term),
        applied_index: consensus.applied,
        committed_index: consensus.committed,
        snapshot_index: consensus.snapshot,
        purged_index: consensus.purged,
        chunks: Some(StatusChunks {
            held: recovery.held_chunks,
            bytes: recovery.held_bytes,
            missing: recovery.missing_chunks,
            referenced: recovery.referenced_chunks,
        }),
        wal: Some(StatusLog {
            bytes: consensus.log.bytes,
            flushes: consensus.log.flushes,
            entries_flushed: consensus.log.entries_flushed,
        }),
        content: Some(StatusContent {
            flushes: content.flushes,
            puts: content.puts,
        }),
        space: Some(StatusSpace {
            capacity_bytes: space.capacity_bytes,
            available_bytes: space.available_bytes,
            has_space: space.has_space(),
        }),
        cluster_space: Some(parts.space.figures()),
        snapshots: Some(parts.snapshots.in_use()),
        sessions: parts.living_sessions().ok(),
        clock: Some(parts.health.clock().report()),
        frees_directories: frees_directories(parts).ok(),
        ..nothing
    }
}

fn frees_directories(parts: &Components) -> Result<bool, Failure> {
    parts.context.metadata.view()?.is_removing_tree()
}

impl From<Role> for StatusRole {
    fn from(role: Role) -> StatusRole {
        match role {
            Role::Learner => StatusRole::Learner,
            Role::Follower => StatusRole::Follower,
            Role::Candidate => StatusRole::Candidate,
            Role::Leader => StatusRole::Leader,
            Role::Stopped => StatusRole::Stopped,
        }
    }
}

fn about(member: &Member) -> StatusNode {
    StatusNode {
        slot: member.id.slot,
        incarnation: format!("{:016x}", member.id.incarnation),
        grpc_address: member.addresses.grpc.clone(),
        http_address: member.addresses.http.clone(),
    }
}
