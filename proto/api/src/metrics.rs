//! `/metrics`: a node's counters.

use std::collections::BTreeMap;

use quorumfs_proto::ClientKind;
use quorumfs_proto::measure::HistogramSnapshot;
use quorumfs_reports::tasks::TaskReport;
use serde::{Deserialize, Serialize, Serializer};
use utoipa::ToSchema;

use crate::health::{ClusterState, Survival};
use crate::load::MountRates;
use crate::nodes::DiskSummary;
use crate::statistics::{ClientStatistics, Latency, LinkStatistics};
use crate::status::{ClusterSpace, StatusRole};

/// The counters of a node since it started. Durations are in microseconds.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct MetricsReport {
    /// The node's slot.
    pub slot: u16,
    /// Time since the node started, in seconds.
    pub uptime_s: u64,
    /// Whether the node is the leader. Each node counts only the requests that reach it.
    pub is_leader: bool,
    /// The leader's slot, if known.
    pub leader_slot: Option<u16>,
    /// The current throughput.
    pub throughput: Throughput,
    /// Operations on files by kind and origin; kinds that never occurred are left out.
    pub operations: Vec<OperationRow>,
    /// Calls that this node refused without executing them, by reason.
    pub refusals: Vec<RefusalRow>,
    /// HTTP requests by endpoint; endpoints without requests are left out.
    pub http: Vec<HttpRow>,
    /// S3 requests by operation; operations without requests are left out.
    pub s3: Vec<S3Row>,
    /// The replication of chunks.
    pub replication: ReplicationReport,
    /// The compaction of chunks.
    pub compaction: CompactionReport,
    /// The links over which this node pushes chunks.
    pub links: Vec<LinkRow>,
    /// Raft and its log.
    pub raft: RaftReport,
    /// The chunk store.
    pub content: ContentReport,
    /// The memory of this process.
    pub memory: MemoryReport,
    /// The caches in memory.
    pub caches: CachesReport,
    /// Space on this node's disk and in the cluster.
    pub space: SpaceReport,
    /// Disks, zones and rebalancing. Only `GET /metrics` gathers them.
    pub hardware: Option<HardwareReport>,
    /// The reports of the mounts; only the leader receives them.
    pub mounts: Vec<MountRow>,
    /// The busiest clients of REST, WebDAV and S3 on this node.
    pub http_clients: Vec<HttpClientRow>,
    /// Key health indicators.
    pub indicators: ClusterIndicators,
    /// The background tasks.
    pub tasks: Vec<TaskReport>,
}

/// The load that one address has made with one token, in the last 5 to 10 seconds.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct HttpClientRow {
    /// The address of the client or its proxy; null for the sum of those beyond the node's limit.
    pub address: Option<String>,
    /// The name of the token or of its user; null if the requests had none.
    pub token: Option<String>,
    /// The rates. Each request counts as a call too.
    pub rates: MountRates,
}

/// The throughput over the last few seconds.
#[derive(Clone, Copy, Debug, Default, Serialize, ToSchema)]
pub struct Throughput {
    /// Length of the window, in seconds: about 10.
    pub window_s: f64,
    /// Operations on files, per second.
    pub operations_per_s: f64,
    /// Failed operations per second.
    pub failures_per_s: f64,
    /// Bytes read by clients from this node, per second.
    pub read_bytes_per_s: f64,
    /// Bytes written to files, per second.
    pub written_bytes_per_s: f64,
    /// HTTP requests per second.
    pub http_requests_per_s: f64,
    /// Durations of the commands committed through this node.
    pub commit_latency: Latency,
}

/// Key health indicators as seen by this node, suitable for alerting.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ClusterIndicators {
    /// The cluster state, as in `/status`.
    pub state: ClusterState,
    /// The problems, as in `/status`.
    pub problems: Vec<crate::health::Problem>,
    /// Number of additional nodes that the cluster can lose.
    pub may_fail: usize,
    /// Number of unreachable members.
    pub peers_unreachable: usize,
    /// Chunks that this node should hold and does not.
    pub missing_chunks: u64,
    /// Total size of the missing chunks, in bytes.
    pub missing_bytes: u64,
    /// Estimated seconds until the missing chunks are fetched; null if nothing is being fetched.
    pub recovery_seconds_to_go: Option<u64>,
    /// Missing chunks that no node has, as confirmed by all nodes.
    pub lost_chunks: u64,
    /// Entries of the recovery directories: one for each incident in which a mount stored files there.
    pub recovered_incidents: u64,
    /// Directories whose quota has less than a tenth of its bytes or inodes left.
    pub full_quotas: u64,
    /// The backup jobs, as in `/status`.
    pub backups: Vec<crate::backups::BackupJobView>,
    /// Replicas on this node that were found to be corrupt since it started.
    pub corrupt_replicas: u64,
    /// Corrupt replicas that were replaced.
    pub repaired_replicas: u64,
    /// How far this node's clock is from the time of its NTP servers, in seconds, if that is known.
    pub clock_offset_s: Option<f64>,
    /// Number of sessions, which belong to mounts and to nodes that serve the REST API.
    pub sessions: usize,
    /// Files with locks recorded in the cluster.
    pub locked_files: usize,
    /// Leases on files and directories that this node has granted, as the leader.
    pub leases: usize,
    /// Lease recalls that this node has sent.
    pub recalls: u64,
}

/// Counters of one kind of operation.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct OperationRow {
    /// The origin: a mount or an HTTP client.
    #[schema(value_type = Origin)]
    pub origin: String,
    /// `create`, `read`, `write`, `delete`, …
    pub kind: String,
    /// The meaning of the kind.
    pub meaning: String,
    /// Number of operations.
    pub count: u64,
    /// Operations that returned an error, including expected errors such as the lookup of a missing name.
    pub failures: u64,
    /// Fraction of operations that succeeded, 0 to 1.
    pub success_rate: f64,
    /// Bytes of file data transferred.
    pub bytes: u64,
    /// Durations on this node.
    pub latency: Latency,
    /// The same durations, in nanoseconds.
    #[serde(skip)]
    pub durations: HistogramSnapshot,
    /// Current rate per second.
    pub per_s: f64,
    /// Current bytes per second.
    pub bytes_per_s: f64,
}

/// The number of calls refused for one reason.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct RefusalRow {
    /// Reason for the refusals.
    pub reason: &'static str,
    /// Number of refusals.
    pub count: u64,
}

/// Counters of one HTTP endpoint.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct HttpRow {
    /// `upload`, `download`, `delete`, `list`, …
    pub endpoint: &'static str,
    /// Number of requests.
    pub count: u64,
    /// Requests with a response status of 400 or above.
    pub failures: u64,
    /// Number of responses in each class of statuses.
    pub statuses: Vec<StatusRow>,
    /// Bytes of request bodies for uploads, of both bodies for S3, and of response bodies for all other
    /// endpoints.
    pub bytes: u64,
    /// Time from the head of the request to the end of the response's body.
    #[serde(serialize_with = "as_latency")]
    #[schema(value_type = Latency)]
    pub latency: HistogramSnapshot,
    /// Current rate per second.
    pub per_s: f64,
    /// Current bytes per second.
    pub bytes_per_s: f64,
}

/// Number of responses in one class of statuses.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct StatusRow {
    /// `2xx`, `3xx`, `4xx` or `5xx`.
    pub class: &'static str,
    /// Number of responses.
    pub count: u64,
}

/// Replication of the chunks that clients sent to this node (as the leader or a relay).
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ReplicationReport {
    /// Number of nodes that should hold each chunk.
    pub replica_count: usize,
    /// Number of nodes that must have a chunk before it is acknowledged.
    pub quorum: usize,
    /// Number of chunks received.
    pub chunks: u64,
    /// Chunks that did not reach a quorum in time.
    pub failures: u64,
    /// Bytes of the chunks that reached a quorum.
    pub bytes: u64,
    /// Time until a quorum had the chunk on disk. This is how long the client waits.
    #[serde(serialize_with = "as_latency")]
    #[schema(value_type = Latency)]
    pub time_to_quorum: HistogramSnapshot,
    /// Time until all assigned nodes had the chunk on disk.
    #[serde(serialize_with = "as_latency")]
    #[schema(value_type = Latency)]
    pub time_to_all: HistogramSnapshot,
    /// Time until this node had the chunk on disk.
    #[serde(serialize_with = "as_latency")]
    #[schema(value_type = Latency)]
    pub own_replica: HistogramSnapshot,
    /// Time until another node had the chunk on disk.
    #[serde(serialize_with = "as_latency")]
    #[schema(value_type = Latency)]
    pub peer_replica: HistogramSnapshot,
    /// Replicas that could not be made; recovery makes them later.
    pub failed_replicas: u64,
    /// Failed replicas that were meant for this node.
    pub own_failed_replicas: u64,
    /// Bytes of all replicas made, including those of this node.
    pub copied_bytes: u64,
    /// Bytes of the replicas on this node.
    pub own_copied_bytes: u64,
    /// Bytes copied for each byte received; null if nothing was received.
    pub overhead_factor: Option<f64>,
    /// Bytes of data inside commands; each node writes them to its log and to its chunk store.
    pub inline_bytes: u64,
}

/// Raft and its log.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct RaftReport {
    /// This node's role.
    #[schema(value_type = String, example = "leader")]
    pub role: StatusRole,
    /// The current term.
    pub term: u64,
    /// Voters in the current configuration.
    pub voters: usize,
    /// Index of the last entry in this node's log.
    pub last_index: Option<u64>,
    /// Index up to which entries are known to be committed.
    pub committed_index: Option<u64>,
    /// Index up to which entries are applied on this node.
    pub applied_index: Option<u64>,
    /// Commands that were committed through this node.
    pub commits: u64,
    /// Commands that this node proposed without seeing them committed.
    pub commit_failures: u64,
    /// Time from the proposal to the result: a quorum has flushed the entry and this node has applied it.
    #[serde(serialize_with = "as_latency")]
    #[schema(value_type = Latency)]
    pub commit_latency: HistogramSnapshot,
    /// Entries applied since the node started.
    pub entries_applied: u64,
    /// Time to apply a batch of entries.
    #[serde(serialize_with = "as_latency")]
    #[schema(value_type = Latency)]
    pub apply_latency: HistogramSnapshot,
    /// Flushes of the log.
    pub flushes: u64,
    /// Durations of the flushes.
    #[serde(serialize_with = "as_latency")]
    #[schema(value_type = Latency)]
    pub flush_latency: HistogramSnapshot,
    /// Entries made durable.
    pub entries_flushed: u64,
    /// Mean number of entries in a flush that had any.
    pub entries_per_flush: f64,
    /// Largest number of entries in a flush.
    pub entries_per_flush_max: u64,
    /// The distribution of entries per flush.
    #[serde(skip)]
    pub flush_entries: HistogramSnapshot,
    /// Bytes of the log's files.
    pub log_bytes: u64,
    /// Rounds of the read barrier; many reads share one.
    pub barrier_rounds: u64,
}

/// The chunk store.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ContentReport {
    /// Number of chunks held.
    pub chunks: u64,
    /// Bytes of these chunks.
    pub bytes: u64,
    /// Puts acknowledged as durable.
    pub puts: u64,
    /// Number of flushes.
    pub flushes: u64,
    /// Durations of the flushes.
    #[serde(serialize_with = "as_latency")]
    #[schema(value_type = Latency)]
    pub flush_latency: HistogramSnapshot,
    /// Mean number of puts for each flush.
    pub puts_per_flush: f64,
}

/// The caches in memory.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct CachesReport {
    /// Bytes of metadata that was applied and is not in the database yet.
    pub overlay_bytes: u64,
    /// Hits in the chunk caches of all mounts that reported recently.
    pub mount_hits: u64,
    /// Misses in these caches.
    pub mount_misses: u64,
    /// Bytes in these caches.
    pub mount_bytes: u64,
}

/// Space on disk.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct SpaceReport {
    /// Capacity of this node's local filesystem, in bytes.
    pub capacity_bytes: u64,
    /// Bytes available for file data on that filesystem.
    pub available_bytes: u64,
    /// Whether the node accepts more data.
    pub has_space: bool,
    /// Usable free space of the cluster, limited by its fullest node.
    pub cluster_available_bytes: u64,
}

/// The compaction of chunks by this node. Bytes are those of one replica.
#[derive(Clone, Copy, Debug, Default, Serialize, ToSchema)]
pub struct CompactionReport {
    /// Whether compaction is running, or has changes left to examine.
    pub active: bool,
    /// Dead bytes in chunks that are worth compacting, as of the last survey of all files.
    pub dead_bytes: u64,
    /// Bytes that the current plan has yet to copy.
    pub pending_bytes: u64,
    /// Bytes copied to new chunks.
    pub moved_bytes: u64,
    /// Completed surveys.
    pub surveys: u64,
    /// Steps that failed and will be planned again.
    pub failures: u64,
}

/// The origin of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Origin {
    /// A mount of the filesystem.
    Mount,
    /// A node, for an HTTP client.
    Rest,
}

impl Origin {
    /// All origins, by index.
    pub const ALL: [Origin; 2] = [Origin::Mount, Origin::Rest];

    /// Returns the name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Origin::Mount => "mount",
            Origin::Rest => "rest",
        }
    }

    /// Returns the origin of the operations of a client.
    pub fn of(kind: ClientKind) -> Origin {
        match kind {
            ClientKind::Node => Origin::Rest,
            ClientKind::Mount | ClientKind::Other => Origin::Mount,
        }
    }
}

/// The report of one mount.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
pub struct MountRow {
    /// The mount's session, in hexadecimal.
    pub session: String,
    /// Host, directory and process, for people.
    pub description: String,
    /// `HOST:MOUNTPOINT`, or the description of a client without a mount point.
    pub location: String,
    /// The host name of its machine; null if it reports none.
    pub host: Option<String>,
    /// Its directory on that machine; null if it reports none.
    pub mount_point: Option<String>,
    /// The version of the mount; null if it reports none.
    pub version: Option<String>,
    /// Age of the report, in milliseconds.
    pub age_ms: u64,
    /// When the mount's certificate expires, in seconds since 1970; null without TLS.
    pub certificate_expires_unix_s: Option<i64>,
    /// The mount's statistics since it was mounted.
    pub statistics: ClientStatistics,
    /// The name of its mount token; null if it has none.
    pub token: Option<String>,
    /// Its current rates; null until the leader has two recent reports.
    pub rates: Option<MountRates>,
}

/// The query of `GET /metrics`.
#[derive(Debug, Deserialize)]
pub struct FormatQuery {
    /// `json` or `prometheus`; takes precedence over the `Accept` header.
    pub format: Option<String>,
}

/// This node's disks and zone, and its view of the cluster's layout.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct HardwareReport {
    /// This node's disks.
    pub disks: Vec<DiskSummary>,
    /// This node's zone.
    pub zone: Option<String>,
    /// This node's weight; 0 for a witness, and without a layout table.
    pub weight_bytes: u64,
    /// Members whose data goes to other members until they return.
    pub members_out: usize,
    /// Members in maintenance.
    pub members_in_maintenance: usize,
    /// The failures that the cluster survives now.
    pub survives: Survival,
    /// The space of the cluster.
    pub cluster_space: ClusterSpace,
    /// The remaining work of the rebalance.
    pub rebalance: RebalanceFigures,
}

/// The remaining work of a rebalance; zero if there is none.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct RebalanceFigures {
    /// Placement groups that are not on their final holders.
    pub groups_to_move: usize,
    /// Estimated bytes that remain to be copied.
    pub bytes_to_move: u64,
    /// Estimated seconds until the end; null if unknown.
    pub seconds_to_go: Option<u64>,
    /// Whether the rebalance cannot continue; `/layout` has the reason.
    pub waiting: bool,
}

/// The pushes of chunks from this node to another.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct LinkRow {
    /// The slot of the receiving node.
    pub to_slot: u16,
    /// The measurements. They include the time that the receiver needs to store a chunk.
    pub pushes: LinkStatistics,
}

/// The memory of a node, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct MemoryReport {
    /// Resident memory of the process, including the binary.
    pub resident_bytes: u64,
    /// Threads of the process; the allocator keeps some memory for each.
    pub threads: u64,
    /// The cached log entries and the log's index.
    pub log_bytes: u64,
    /// Metadata that was applied and is not in the database yet.
    pub metadata_overlay_bytes: u64,
    /// Pages of the metadata database.
    pub metadata_cache_bytes: u64,
    /// The index of the chunk store.
    pub content_index_bytes: u64,
}

/// Counters of one S3 operation.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct S3Row {
    /// `GetObject`, `PutObject`, …
    pub operation: &'static str,
    /// Number of requests.
    pub count: u64,
    /// Number of responses in each class of statuses, such as `2xx`.
    #[schema(value_type = BTreeMap<String, u64>)]
    pub statuses: BTreeMap<&'static str, u64>,
    /// Bytes of the request and response bodies.
    pub bytes: u64,
    /// Time from the head of the request to the end of the response's body.
    #[serde(serialize_with = "as_latency")]
    #[schema(value_type = Latency)]
    pub latency: HistogramSnapshot,
}

/// Serializes durations as their [`Latency`].
fn as_latency<S: Serializer>(durations: &HistogramSnapshot, serializer: S) -> Result<S::Ok, S::Error> {
    Latency::of(durations).serialize(serializer)
}
