//! A snapshot of all of a node's counters, served as JSON by `GET /metrics`. The Prometheus output, the log
//! summary, the trade-off analysis and the status reports are derived from it, and do not read counters
//! themselves.

use std::sync::atomic::Ordering;

use super::links;
use quorumfs_api::metrics::{
    CachesReport, ClusterIndicators, ContentReport, HttpClientRow, HttpRow, MemoryReport, MetricsReport,
    OperationRow, Origin, RaftReport, RefusalRow, ReplicationReport, S3Row, SpaceReport, StatusRow,
    Throughput,
};
use quorumfs_api::statistics::Latency;
use quorumfs_api::status::StatusRole;
use quorumfs_api::tasks::TaskReport;
use quorumfs_consensus::{Consensus, Role};
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_cluster::replication::space::SpaceMonitor;
use quorumfs_node_leader::metrics::Rate;
use quorumfs_node_leader::metrics::kinds::{Endpoint, OperationKind, RefusalKind};
use quorumfs_node_leader::metrics::{Metrics, STATUS_CLASSES};
use quorumfs_node_storage::Disks;
use quorumfs_proto::measure::Distribution;

/// Returns all counters at this moment.
pub fn gather(
    metrics: &Metrics,
    context: &Context,
    space: &SpaceMonitor,
    tasks: Vec<TaskReport>,
    indicators: ClusterIndicators,
) -> MetricsReport {
    let consensus = &context.consensus;
    let (operations, http) = calls(metrics);
    let mounts = metrics.mounts.rows();
    let own = space.own().once_open();
    let memory = memory(consensus, &context.content);
    MetricsReport {
        slot: consensus.id().slot,
        uptime_s: metrics.uptime().as_secs(),
        is_leader: consensus.is_leader(),
        leader_slot: consensus.leader().map(|leader| leader.id.slot),
        throughput: throughput(metrics),
        operations,
        refusals: RefusalKind::ALL
            .into_iter()
            .map(|kind| RefusalRow {
                reason: kind.name(),
                count: metrics.refusals(kind),
            })
            .collect(),
        http,
        s3: s3_rows(metrics),
        links: links::rows(&context.peers),
        compaction: *metrics.compaction.lock(),
        replication: replication(metrics, consensus, context.placement.copies()),
        raft: raft(metrics, consensus),
        content: content(&context.content),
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
            cluster_available_bytes: space.cluster_bytes().1,
        },
        hardware: None,
        mounts,
        http_clients: http_clients(metrics, context),
        indicators,
        tasks,
    }
}

fn http_clients(metrics: &Metrics, context: &Context) -> Vec<HttpClientRow> {
    const ROWS_MAX: usize = 50;
    let view = context.view();
    let name = |id| Some(view.token(quorumfs_metadata::TokenId(id)).ok()??.name);
    let busiest = metrics.clients.ranked().into_iter().take(ROWS_MAX);
    Vec::from_iter(busiest.map(|(client, rates)| HttpClientRow {
        address: client.address.map(|address| address.to_string()),
        token: client.token.and_then(name),
        rates,
    }))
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

/// Whether the row counts one of these kinds.
pub fn is_of(row: &OperationRow, kinds: &[OperationKind]) -> bool {
    kinds.iter().any(|kind| kind.name() == row.kind)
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
        origin: origin.name().into(),
        kind: kind.name().into(),
        meaning: kind.meaning().into(),
        count,
        failures: snapshot.failures,
        success_rate: 1.0 - snapshot.failures as f64 / count.max(1) as f64,
        bytes: snapshot.bytes,
        latency: Latency::of(&snapshot.durations),
        durations: snapshot.durations,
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

/// Returns the current throughput of this node.
pub fn throughput(metrics: &Metrics) -> Throughput {
    let (window, rates) = metrics.rates();
    let (rates, http_rates) = rates.split_at(Origin::ALL.len() * OperationKind::ALL.len());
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
        window_s: window.as_secs_f64(),
        http_requests_per_s: http_rates.iter().map(|rate| rate.count_per_s).sum(),
        commit_latency: Latency::of(&metrics.commits_lately()),
    }
}

fn replication(metrics: &Metrics, consensus: &Consensus, copies: usize) -> ReplicationReport {
    let counted = &metrics.replication;
    let brought = counted.to_quorum.snapshot();
    let own = counted.own_replicas.snapshot();
    let peer = counted.peer_replicas.snapshot();
    let copied_bytes = own.bytes + peer.bytes;

    ReplicationReport {
        replica_count: copies,
        quorum: voters(consensus) / 2 + 1,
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
        role: reported_role(status.role),
        term: status.term,
        voters: voters(consensus),
        last_index: status.last_log,
        committed_index: status.committed,
        applied_index: status.applied,
        commits: commits.durations.count().saturating_sub(commits.failures),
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
        flush_latency: content
            .home()
            .map_or_else(|| Distribution::default().snapshot(), |home| home.flush_times()),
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

/// Returns how reports show `role`.
pub fn reported_role(role: Role) -> StatusRole {
    match role {
        Role::Learner => StatusRole::Learner,
        Role::Follower => StatusRole::Follower,
        Role::Candidate => StatusRole::Candidate,
        Role::Leader => StatusRole::Leader,
        Role::Stopped => StatusRole::Stopped,
    }
}

fn s3_rows(metrics: &Metrics) -> Vec<S3Row> {
    let mut rows = Vec::new();
    for (operation, snapshot, classes) in metrics.s3_requests() {
        rows.push(S3Row {
            operation,
            count: snapshot.durations.count(),
            statuses: STATUS_CLASSES.into_iter().zip(classes).collect(),
            bytes: snapshot.bytes,
            latency: snapshot.durations,
        });
    }
    rows
}

/// Returns the memory use of this process and of its largest components.
///
/// The components' numbers exclude the binary (about 45 MiB), openraft's histogram tables (25 MiB), data in
/// transit between nodes, and the allocator's per-thread caches.
fn memory(consensus: &Consensus, content: &Disks) -> MemoryReport {
    let (resident_bytes, threads) = of_process();
    let memory = consensus.memory();
    MemoryReport {
        resident_bytes,
        threads,
        log_bytes: memory.log_bytes,
        metadata_overlay_bytes: memory.overlay_bytes,
        metadata_cache_bytes: memory.cache_bytes,
        content_index_bytes: content.index_bytes(),
    }
}

/// Returns the resident bytes and the thread count of this process, or zeros if they are unavailable.
fn of_process() -> (u64, u64) {
    let status = quorumfs_runtime::processes::status("self");
    status.map_or((0, 0), |status| (status.vmrss.unwrap_or(0) << 10, status.threads))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_tells_the_memory_and_the_threads() {
        let held = vec![1_u8; 32 << 20];
        let (resident_bytes, threads) = of_process();
        assert!(resident_bytes > held.len() as u64, "{resident_bytes} bytes");
        assert!(threads >= 1);
    }
}
