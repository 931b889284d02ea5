//! A snapshot of all of a node's counters, served as JSON by `GET /metrics`. The Prometheus output, the log summary, the trade-off
//! analysis and the status reports are derived from it, and do not read counters themselves.

use std::sync::atomic::Ordering;

use quorumfs_proto::measure::{HistogramSnapshot, Latency};
use serde::Serialize;
use utoipa::ToSchema;

use super::hardware::HardwareReport;
use super::links::{self, LinkRow};
use super::memory::MemoryReport;
use super::s3::{self, S3Row};
use crate::cluster_health::ClusterState;
use quorumfs_consensus::{Consensus, Role};
use quorumfs_node_cluster::replication::PeerChunks;
use quorumfs_node_cluster::replication::placement::Placement;
use quorumfs_node_cluster::replication::space::SpaceMonitor;
use quorumfs_node_leader::metrics::Rate;
use quorumfs_node_leader::metrics::compaction::CompactionReport;
use quorumfs_node_leader::metrics::kinds::{Endpoint, OperationKind, Origin, RefusalKind};
use quorumfs_node_leader::metrics::mounts::MountRow;
use quorumfs_node_leader::metrics::{Metrics, STATUS_CLASSES};
use quorumfs_node_storage::Disks;
use quorumfs_runtime::TaskReport;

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
    /// Key health indicators.
    pub indicators: ClusterIndicators,
    /// The background tasks.
    pub tasks: Vec<TaskReport>,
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

impl Throughput {
    /// Returns the current throughput of this node.
    pub fn gather(metrics: &Metrics) -> Throughput {
        let (window, rates) = metrics.rates();
        let (operation_rates, http_rates) = rates.split_at(Origin::ALL.len() * OperationKind::ALL.len());
        Throughput {
            window_s: window.as_secs_f64(),
            http_requests_per_s: http_rates.iter().map(|rate| rate.count_per_s).sum(),
            commit_latency: metrics.commits_lately().latency(),
            ..throughput(operation_rates)
        }
    }
}

/// Key health indicators as seen by this node, suitable for alerting.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct ClusterIndicators {
    /// The cluster state, as in `/status`.
    pub state: ClusterState,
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
    /// Entries of `/quorumfs-recovered`: one for each incident in which a mount stored files there.
    pub recovered_incidents: u64,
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
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct OperationRow {
    /// The origin: a mount or an HTTP client.
    pub origin: Origin,
    /// `create`, `read`, `write`, `delete`, …
    pub kind: &'static str,
    /// The meaning of the kind.
    pub meaning: &'static str,
    /// Number of operations.
    pub count: u64,
    /// Operations that returned an error, including expected errors such as the lookup of a missing name.
    pub failures: u64,
    /// Fraction of operations that succeeded, 0 to 1.
    pub success_rate: f64,
    /// Bytes of file data transferred.
    pub bytes: u64,
    /// Durations on this node.
    #[schema(value_type = Latency)]
    pub latency: HistogramSnapshot,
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
    /// Bytes of request bodies for uploads, of both bodies for S3, and of response bodies for all other endpoints.
    pub bytes: u64,
    /// Time from the head of the request to the end of the response's body.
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

/// Replication of the chunks that clients sent to this node (as the leader or a stand-in).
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
    #[schema(value_type = Latency)]
    pub time_to_quorum: HistogramSnapshot,
    /// Time until all assigned nodes had the chunk on disk.
    #[schema(value_type = Latency)]
    pub time_to_all: HistogramSnapshot,
    /// Time until this node had the chunk on disk.
    #[schema(value_type = Latency)]
    pub own_replica: HistogramSnapshot,
    /// Time until another node had the chunk on disk.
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
    pub role: Role,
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
    #[schema(value_type = Latency)]
    pub commit_latency: HistogramSnapshot,
    /// Entries applied since the node started.
    pub entries_applied: u64,
    /// Time to apply a batch of entries.
    #[schema(value_type = Latency)]
    pub apply_latency: HistogramSnapshot,
    /// Flushes of the log.
    pub flushes: u64,
    /// Durations of the flushes.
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

/// The components of a node that have counters of their own.
#[derive(Clone, Copy)]
pub struct Sources<'a> {
    /// The node's Raft component.
    pub consensus: &'a Consensus,
    /// The chunk store.
    pub content: &'a Disks,
    /// Tracks the free space of the nodes.
    pub space: &'a SpaceMonitor,
    /// Tracks the placement of chunks.
    pub placement: &'a Placement,
    /// The links to the other nodes.
    pub peers: &'a PeerChunks,
    /// The background tasks.
    pub tasks: &'a [TaskReport],
}

impl MetricsReport {
    /// Returns all counters at this moment.
    pub fn gather(metrics: &Metrics, sources: Sources<'_>, indicators: ClusterIndicators) -> MetricsReport {
        let (operations, http) = calls(metrics);
        let mounts = metrics.mounts.rows();
        let own = sources.space.own();
        let memory = MemoryReport::gather(sources.consensus, sources.content);
        MetricsReport {
            slot: sources.consensus.id().slot,
            uptime_s: metrics.uptime().as_secs(),
            is_leader: sources.consensus.is_leader(),
            leader_slot: sources.consensus.leader().map(|leader| leader.id.slot),
            throughput: Throughput::gather(metrics),
            operations,
            refusals: RefusalKind::ALL
                .into_iter()
                .map(|kind| RefusalRow {
                    reason: kind.name(),
                    count: metrics.refusals(kind),
                })
                .collect(),
            http,
            s3: s3::rows(metrics),
            links: links::rows(sources.peers),
            compaction: *metrics.compaction.lock(),
            replication: replication(metrics, sources.consensus, sources.placement.copies()),
            raft: raft(metrics, sources.consensus),
            content: content(sources.content),
            memory,
            caches: CachesReport {
                overlay_bytes: memory.metadata_overlay_bytes,
                mount_hits: mounts.iter().map(|mount| mount.statistics.cache.hits).sum(),
                mount_misses: mounts.iter().map(|mount| mount.statistics.cache.misses).sum(),
                mount_bytes: mounts.iter().map(|mount| mount.statistics.cache.bytes).sum(),
            },
            space: SpaceReport {
                capacity_bytes: own.capacity_bytes,
                available_bytes: own.available_bytes,
                has_space: own.has_space(),
                cluster_available_bytes: sources.space.cluster_bytes().1,
            },
            hardware: None,
            mounts,
            indicators,
            tasks: sources.tasks.to_vec(),
        }
    }
}

/// Returns the report's rows for file operations and for HTTP requests.
pub(super) fn calls(metrics: &Metrics) -> (Vec<OperationRow>, Vec<HttpRow>) {
    let (_, rates) = metrics.rates();
    let (operation_rates, http_rates) = rates.split_at(Origin::ALL.len() * OperationKind::ALL.len());
    let kinds = Origin::ALL
        .into_iter()
        .flat_map(|origin| OperationKind::ALL.map(|kind| (origin, kind)));
    let operations = kinds
        .zip(operation_rates)
        .filter_map(|((origin, kind), rate)| operation_row(metrics, origin, kind, *rate));
    let http = Endpoint::ALL
        .into_iter()
        .zip(http_rates)
        .filter_map(|(endpoint, rate)| http_row(metrics, endpoint, *rate));
    (operations.collect(), http.collect())
}

impl OperationRow {
    /// Whether the row counts one of these kinds.
    pub fn is_of(&self, kinds: &[OperationKind]) -> bool {
        kinds.iter().any(|kind| kind.name() == self.kind)
    }
}

/// Keep-alives and the transfer of chunks are not operations on files.
pub(super) const NOT_ON_FILES: [OperationKind; 2] = [OperationKind::Session, OperationKind::PutChunk];
/// The operations whose bytes are written to files.
pub(super) const WRITING: [OperationKind; 2] = [OperationKind::Write, OperationKind::Append];

fn operation_row(metrics: &Metrics, origin: Origin, kind: OperationKind, rate: Rate) -> Option<OperationRow> {
    let counter = metrics.operation(origin, kind);
    if counter.count() == 0 {
        return None;
    }
    let snapshot = counter.snapshot();
    let count = snapshot.durations.count();
    Some(OperationRow {
        origin,
        kind: kind.name(),
        meaning: kind.meaning(),
        count,
        failures: snapshot.failures,
        success_rate: 1.0 - snapshot.failures as f64 / count.max(1) as f64,
        bytes: snapshot.bytes,
        latency: snapshot.durations,
        per_s: rate.count_per_s,
        bytes_per_s: rate.bytes_per_s,
    })
}

fn http_row(metrics: &Metrics, endpoint: Endpoint, rate: Rate) -> Option<HttpRow> {
    let (counter, classes) = metrics.http_requests(endpoint);
    if counter.count() == 0 {
        return None;
    }
    let snapshot = counter.snapshot();
    let statuses = STATUS_CLASSES
        .into_iter()
        .zip(classes)
        .map(|(class, count)| StatusRow { class, count });
    Some(HttpRow {
        endpoint: endpoint.name(),
        count: snapshot.durations.count(),
        failures: snapshot.failures,
        statuses: statuses.collect(),
        bytes: snapshot.bytes,
        latency: snapshot.durations,
        per_s: rate.count_per_s,
        bytes_per_s: rate.bytes_per_s,
    })
}

fn throughput(rates: &[Rate]) -> Throughput {
    let of = |wanted: &[OperationKind], what: fn(&Rate) -> f64| -> f64 {
        let kinds = OperationKind::ALL.iter().cycle();
        rates
            .iter()
            .zip(kinds)
            .filter(|(_, kind)| wanted.contains(kind))
            .map(|(rate, _)| what(rate))
            .sum()
    };
    let files: Vec<OperationKind> = OperationKind::ALL
        .into_iter()
        .filter(|kind| !NOT_ON_FILES.contains(kind))
        .collect();
    Throughput {
        operations_per_s: of(&files, |rate| rate.count_per_s),
        failures_per_s: of(&files, |rate| rate.failures_per_s),
        read_bytes_per_s: of(&[OperationKind::Read], |rate| rate.bytes_per_s),
        written_bytes_per_s: of(&WRITING, |rate| rate.bytes_per_s),
        ..Throughput::default()
    }
}

fn replication(metrics: &Metrics, consensus: &Consensus, copies: usize) -> ReplicationReport {
    let counted = &metrics.replication;
    let brought = counted.to_quorum.snapshot();
    let (own, peer) = (counted.own_replicas.snapshot(), counted.peer_replicas.snapshot());
    let copied_bytes = own.bytes + peer.bytes;
    let voters = voters(consensus);
    ReplicationReport {
        replica_count: copies,
        quorum: voters / 2 + 1,
        chunks: brought.durations.count(),
        failures: brought.failures,
        bytes: brought.bytes,
        time_to_quorum: brought.durations,
        time_to_all: counted.to_all.snapshot(),
        own_replica: own.durations,
        peer_replica: peer.durations,
        failed_replicas: own.failures + peer.failures,
        copied_bytes,
        own_failed_replicas: own.failures,
        own_copied_bytes: own.bytes,
        overhead_factor: ratio(copied_bytes, brought.bytes),
        inline_bytes: counted.inline_bytes.load(Ordering::Relaxed),
    }
}

fn raft(metrics: &Metrics, consensus: &Consensus) -> RaftReport {
    let status = consensus.status();
    let measured = consensus.measured();
    let commits = metrics.commits.snapshot();
    RaftReport {
        role: status.role,
        term: status.term,
        voters: voters(consensus),
        last_index: status.last_log,
        committed_index: status.committed,
        applied_index: status.applied,
        commits: commits.durations.count() - commits.failures.min(commits.durations.count()),
        commit_failures: commits.failures,
        commit_latency: commits.durations,
        entries_applied: measured.entries_applied,
        apply_latency: measured.applies,
        flushes: status.log.flushes,
        flush_latency: measured.flush_times,
        entries_flushed: status.log.entries_flushed,
        entries_per_flush: measured.flush_entries.mean(),
        entries_per_flush_max: measured.flush_entries.max(),
        flush_entries: measured.flush_entries,
        log_bytes: status.log.bytes,
        barrier_rounds: status.barrier_rounds,
    }
}

fn content(content: &Disks) -> ContentReport {
    let (chunks, bytes) = content.counts();
    let counts = content.flush_counts();
    ContentReport {
        chunks,
        bytes,
        puts: counts.puts,
        flushes: counts.flushes,
        flush_latency: content.home().flush_times(),
        puts_per_flush: ratio(counts.puts, counts.flushes).unwrap_or_default(),
    }
}

/// Returns the number of voters of the newest configuration.
fn voters(consensus: &Consensus) -> usize {
    consensus.voters().len().max(1)
}

fn ratio(of: u64, to: u64) -> Option<f64> {
    (to > 0).then(|| of as f64 / to as f64)
}
