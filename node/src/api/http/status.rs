//! The report of `GET /status`.

use quorumfs_proto::Member;
use serde::Serialize;
use utoipa::ToSchema;

use quorumfs_consensus::Role;
use quorumfs_metadata::Failure;
use quorumfs_node_core::leader::snapshots::SnapshotUse;
use quorumfs_node_core::node::{Components, Node, OPEN_WARNING};
use quorumfs_node_core::observe::clock::ClockReport;
use quorumfs_node_core::observe::cluster_health::ClusterHealth;
use quorumfs_node_gateway::files::StatusClient;
use quorumfs_node_gateway::files::StatusCopy;
use quorumfs_runtime::TaskReport;

/// The identity and the addresses of a node.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct StatusNode {
    /// Its number in the cluster.
    slot: u16,
    /// The random id of its data folder, in hexadecimal.
    incarnation: String,
    /// The `host:port` of its gRPC service, for nodes and mounts.
    grpc_address: String,
    /// The `host:port` of its HTTP service.
    http_address: String,
}

/// The role of a node in its cluster.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum StatusRole {
    /// The node has not found its cluster yet, or is opening its state.
    Starting,
    /// It receives the log and does not vote.
    Learner,
    /// It votes and follows a leader.
    Follower,
    /// It is a candidate in an election.
    Candidate,
    /// It is the leader.
    Leader,
    /// Its consensus has stopped.
    Stopped,
}

/// The content of a node.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct StatusChunks {
    /// Chunks on this node's disk.
    held: u64,
    /// Their bytes.
    bytes: u64,
    /// Chunks that this node should hold and does not.
    missing: u64,
    /// Chunks that files refer to, on any node.
    named: u64,
}

/// The log on disk.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct StatusLog {
    /// Its size, in bytes.
    bytes: u64,
    /// Number of flushes since the node started.
    flushes: u64,
    /// Number of entries that these flushes made durable.
    entries_flushed: u64,
}

/// The content store since the node started.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct StatusContent {
    /// Number of flushes.
    flushes: u64,
    /// Number of chunks that these flushes made durable.
    puts: u64,
}

/// The disk of the data folder.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct StatusSpace {
    /// Its capacity, in bytes.
    capacity_bytes: u64,
    /// Bytes available for content.
    available_bytes: u64,
    /// Whether the node accepts content and log entries.
    has_room: bool,
}

/// The space of the whole cluster.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct StatusClusterSpace {
    /// What it uses, and what is free, in bytes.
    capacity_bytes: u64,
    /// Bytes that files may still take.
    available_bytes: u64,
}

/// The status of a node. A node that is still starting reports null for what it does not know.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct StatusReport {
    /// The id of the cluster, in hexadecimal.
    cluster_id: Option<String>,
    /// The version of the program.
    version: &'static str,
    /// This node.
    node: StatusNode,
    /// Its role.
    role: StatusRole,
    /// Whether it is the leader.
    is_leader: bool,
    /// The leader as known to this node.
    leader: Option<StatusNode>,
    /// All members, voters and learners.
    members: Vec<StatusNode>,
    /// How the cluster is.
    judgement: ClusterHealth,
    /// Whether writes can be acknowledged now, as far as this node knows.
    writable: bool,
    /// Why not, or a warning for the administrator.
    reason: Option<String>,
    /// How its settings differ from the cluster, and what to do; null if they do not. Nothing fails because of it.
    outdated_settings: Option<String>,
    /// Its Raft term; each term has at most one leader.
    term: Option<u64>,
    /// Index of the last log entry applied on this node.
    applied_index: Option<u64>,
    /// Index of the last log entry known to be committed.
    committed_index: Option<u64>,
    /// Index of the last log entry in the last snapshot.
    snapshot_index: Option<u64>,
    /// Index of the last purged log entry.
    purged_index: Option<u64>,
    /// The content of this node.
    chunks: Option<StatusChunks>,
    /// The log on disk.
    wal: Option<StatusLog>,
    /// The content store of this node.
    content: Option<StatusContent>,
    /// The disk of the data folder.
    space: Option<StatusSpace>,
    /// The space of the whole cluster for files, with each byte counted once.
    cluster_space: Option<StatusClusterSpace>,
    /// The snapshots, and the part of the used space that they keep.
    snapshots: Option<SnapshotUse>,
    /// Number of live sessions: mounts, and nodes that serve HTTP.
    sessions: Option<usize>,
    /// The clock of this node.
    clock: Option<ClockReport>,
    /// The session that serves requests about files.
    #[schema(required)]
    client: Option<StatusClient>,
    /// Why HTTP requests need no token, if they should; null otherwise.
    open: Option<&'static str>,
    /// Copies that WebDAV clients have asked this node for, and that are not complete.
    copies: Vec<StatusCopy>,
    /// Whether the space of directories that were deleted as a whole is still being freed; null if this node cannot tell.
    frees_directories: Option<bool>,
    /// The background tasks. A task that fails is restarted.
    tasks: Vec<TaskReport>,
}

/// Returns the status of this node.
///
/// Its identity, the leader, and whether it can write or why not; with or without a quorum.
#[utoipa::path(
    get,
    path = "/status",
    tag = "node",
    responses((status = 200, description = "The node's status", body = StatusReport))
)]
pub fn status(node: &Node) -> StatusReport {
    let judgement = node.judgement();
    let nothing = StatusReport {
        cluster_id: node.membership().map(|known| known.cluster.to_string()),
        version: env!("CARGO_PKG_VERSION"),
        node: about(node.own()),
        role: StatusRole::Starting,
        is_leader: false,
        leader: None,
        members: Vec::new(),
        writable: judgement.is_writable(),
        reason: judgement.why_stopped().or_else(|| node.warning()),
        judgement,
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
        sessions: None,
        clock: None,
        client: None,
        open: node.is_open_until_token().then_some(OPEN_WARNING),
        copies: Vec::new(),
        frees_directories: None,
        tasks: node.tasks().report(),
    };
    let Some(parts) = node.parts() else {
        return nothing;
    };
    let consensus = parts.consensus.status();
    let room = parts.space.own();
    let recovery = parts.recovery.status();
    let content = parts.content.flush_counts();
    let (capacity_bytes, available_bytes) = parts.space.cluster_bytes();
    StatusReport {
        cluster_id: Some(parts.cluster.to_string()),
        role: consensus.role.into(),
        is_leader: consensus.role == Role::Leader,
        leader: parts.consensus.leader().as_ref().map(about),
        members: parts.consensus.members().iter().map(about).collect(),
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
            named: recovery.named_chunks,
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
            capacity_bytes: room.capacity_bytes,
            available_bytes: room.available_bytes,
            has_room: room.has_room,
        }),
        cluster_space: Some(StatusClusterSpace {
            capacity_bytes,
            available_bytes,
        }),
        snapshots: Some(parts.snapshots.in_use()),
        sessions: parts.living_sessions().ok(),
        clock: Some(parts.health.clock().report()),
        frees_directories: frees_directories(parts).ok(),
        ..nothing
    }
}

fn frees_directories(parts: &Components) -> Result<bool, Failure> {
    parts.metadata.view()?.is_removing_tree()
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
