//! `GET /metrics` for Prometheus: exposition format 0.0.4, encoded by the crate `prometheus`.
//!
//! Metrics use base units (seconds, bytes), and counters end in `_total`. Histograms have fixed bounds; a
//! value within 1/32 of a bound may be counted in the next bucket.
//!
//! The crate's own counters and registry are not used: the same numbers are shown as JSON with quantiles,
//! which its histograms do not keep, so the values are converted on each scrape.

use std::collections::BTreeSet;

use prometheus::TextEncoder;
use prometheus::proto::{Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType};
use quorumfs_api::backups::BackupJobView;
use quorumfs_api::health::ClusterState;
use quorumfs_api::load::MountRates;
use quorumfs_api::metrics::{
    ClusterIndicators, CompactionReport, HardwareReport, HttpRow, LinkRow, MetricsReport, MountRow,
    OperationRow, ReplicationReport, S3Row,
};
use quorumfs_api::nodes::DiskSummary;
use quorumfs_proto::measure::HistogramSnapshot;

const NANOS_PER_SECOND: f64 = 1e9;

/// Upper bounds of the duration buckets, in nanoseconds. They range from an in-memory response to a timeout.
const BOUNDS_NS: [u64; 19] = [
    10_000,
    25_000,
    50_000,
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    5_000_000,
    10_000_000,
    25_000_000,
    50_000_000,
    100_000_000,
    250_000_000,
    500_000_000,
    1_000_000_000,
    2_500_000_000,
    10_000_000_000,
    60_000_000_000,
];
/// Upper bounds of the number of entries in a flush.
const BOUNDS_ENTRIES: [u64; 10] = [1, 2, 4, 8, 16, 32, 64, 128, 256, 1024];

/// Maximum number of mounts, and of tokens, that get a label of their own.
const LABELLED_MAX: usize = 50;

/// The `Content-Type` of the result of [`text`].
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Adds metric families of one type, each given as a name, a help text and a value.
macro_rules! table {
    ($families:ident.$add:ident: $($name:literal $help:literal $value:expr,)*) => {
        $($families.$add($name, $help, $value);)*
    };
}

/// Returns all metrics in Prometheus' text format.
///
/// # Errors
/// Only if a metric has no value, which would be a bug.
pub fn text(report: &MetricsReport) -> Result<String, prometheus::Error> {
    let mut families = Families::default();
    operations(&mut families, &report.operations);
    http(&mut families, &report.http);
    s3(&mut families, &report.s3);
    replication(&mut families, &report.replication);
    compaction(&mut families, &report.compaction);
    links(&mut families, &report.links);
    load(&mut families, &report.mounts);
    node(&mut families, report);
    if let Some(report) = &report.hardware {
        hardware(&mut families, report);
    }
    indicators(&mut families, &report.indicators);
    let failures = report
        .tasks
        .iter()
        .map(|task| counter(&[("task", task.name)], task.failures));
    let refusals = report
        .refusals
        .iter()
        .map(|row| counter(&[("reason", row.reason)], row.count));
    let entries = histogram(&[], &report.raft.flush_entries, &BOUNDS_ENTRIES, 1.0);
    table! { families.add_counter:
        "quorumfs_task_failures_total" "Failures of a background task, each followed by a restart." failures.collect(),
        "quorumfs_refusals_total" "Calls that this node refused without executing them." refusals.collect(),
    }
    table! { families.add_durations:
        "quorumfs_raft_commit_duration_seconds" "Time from a command's proposal to its result." &report.raft.commit_latency,
        "quorumfs_raft_flush_duration_seconds" "Durations of the flushes of the log." &report.raft.flush_latency,
        "quorumfs_raft_apply_duration_seconds" "Time to apply a batch of entries." &report.raft.apply_latency,
        "quorumfs_content_flush_duration_seconds" "Durations of the flushes of the chunk store." &report.content.flush_latency,
    }
    table! { families.add_histogram:
        "quorumfs_raft_flush_entries" "Entries made durable by one flush of the log." vec![entries],
    }

    // A family without a metric (no such event yet) cannot be encoded, and is left out.
    families.0.retain(|family| !family.get_metric().is_empty());
    TextEncoder::new().encode_to_string(&families.0)
}

fn indicators(families: &mut Families, report: &ClusterIndicators) {
    table! { families.add_gauge:
        "quorumfs_writable" "1 if writes can be acknowledged, else 0." f64::from(report.state != ClusterState::Unavailable),
        "quorumfs_healthy" "1 if the cluster is healthy, else 0." f64::from(report.state == ClusterState::Healthy),
        "quorumfs_nodes_may_fail" "Additional nodes that the cluster can lose." report.may_fail as f64,
        "quorumfs_peers_away" "Members that are unreachable from this node." report.peers_unreachable as f64,
        "quorumfs_missing_chunks" "Chunks that this node should hold and does not." report.missing_chunks as f64,
        "quorumfs_missing_bytes" "Bytes of the missing chunks." report.missing_bytes as f64,
        "quorumfs_lost_chunks" "Missing chunks that no node has, as confirmed by all nodes." report.lost_chunks as f64,
        "quorumfs_recovered_incidents" "Entries of the directories quorumfs-recovered, whose files await an administrator." report.recovered_incidents as f64,
        "quorumfs_full_quotas" "Directories whose quota has less than a tenth of its bytes or inodes left." report.full_quotas as f64,
        "quorumfs_sessions" "Mounts, and nodes that serve REST." report.sessions as f64,
        "quorumfs_locked_files" "Files with locks recorded in the cluster." report.locked_files as f64,
        "quorumfs_leases" "Leases that this node has granted, as the leader." report.leases as f64,
    }
    // Several problems may have the same labels.
    let labels = BTreeSet::from_iter(report.problems.iter().map(|problem| {
        let node = problem.node.map(|slot| slot.to_string()).unwrap_or_default();
        (&problem.code, node, problem.disk.as_deref().unwrap_or_default())
    }));
    let problems = labels
        .iter()
        .map(|(code, node, disk)| gauge(&[("code", code), ("disk", disk), ("node", node)], 1.0));
    table! { families.add_gauges:
        "quorumfs_problem" "1 for each current problem, by its code and the node and disk that it concerns." problems.collect(),
    }
    let of_jobs = |value: fn(&BackupJobView) -> f64| {
        Vec::from_iter(
            report
                .backups
                .iter()
                .map(|job| gauge(&[("backup", &job.name)], value(job))),
        )
    };
    table! { families.add_gauges:
        "quorumfs_backup_last_success_timestamp_seconds" "When a backup job last succeeded; 0 if it never has." of_jobs(|job| job.last_success_unix_s.unwrap_or(0) as f64),
        "quorumfs_backup_overdue" "1 if a backup job has had no success for two intervals, else 0." of_jobs(|job| f64::from(job.overdue)),
    }
    if let Some(offset) = report.clock_offset_s {
        table! { families.add_gauge:
            "quorumfs_clock_offset_seconds" "Offset of this node's clock from its NTP servers." offset,
        }
    }
    table! { families.add_count:
        "quorumfs_lease_recalls_total" "Leases recalled because of a conflicting call from another session." report.recalls,
        "quorumfs_corrupt_copies_total" "Corrupt replicas found on this node." report.corrupt_replicas,
        "quorumfs_repaired_replicas_total" "Corrupt replicas that were replaced." report.repaired_replicas,
    }
    let build = gauge(&[("version", env!("CARGO_PKG_VERSION"))], 1.0);
    families.add_gauges(
        "quorumfs_build_info",
        "This node's software version.",
        vec![build],
    );
}

#[derive(Default)]
struct Families(Vec<MetricFamily>);

impl Families {
    fn add(&mut self, kind: MetricType, name: &str, help: &str, metrics: Vec<Metric>) {
        let mut family = MetricFamily::default();
        family.set_name(name.to_string());
        family.set_help(help.to_string());
        family.set_field_type(kind);
        family.set_metric(metrics);
        self.0.push(family);
    }

    fn add_counter(&mut self, name: &str, help: &str, metrics: Vec<Metric>) {
        self.add(MetricType::COUNTER, name, help, metrics);
    }

    /// A counter without labels.
    fn add_count(&mut self, name: &str, help: &str, value: u64) {
        self.add_counter(name, help, vec![counter(&[], value)]);
    }

    fn add_gauge(&mut self, name: &str, help: &str, value: f64) {
        self.add_gauges(name, help, vec![gauge(&[], value)]);
    }

    fn add_gauges(&mut self, name: &str, help: &str, metrics: Vec<Metric>) {
        self.add(MetricType::GAUGE, name, help, metrics);
    }

    fn add_histogram(&mut self, name: &str, help: &str, metrics: Vec<Metric>) {
        self.add(MetricType::HISTOGRAM, name, help, metrics);
    }

    /// A histogram of durations without labels.
    fn add_durations(&mut self, name: &str, help: &str, snapshot: &HistogramSnapshot) {
        self.add_histogram(name, help, vec![duration(&[], snapshot)]);
    }
}

type Labels<'a> = &'a [(&'a str, &'a str)];

fn labelled(labels: Labels<'_>) -> Metric {
    let pairs = labels.iter().map(|(name, value)| {
        let mut pair = LabelPair::default();
        pair.set_name(name.to_string());
        pair.set_value(value.to_string());
        pair
    });
    Metric::from_label(pairs.collect())
}

fn counter(labels: Labels<'_>, value: u64) -> Metric {
    let mut counter = Counter::default();
    counter.set_value(value as f64);
    let mut metric = labelled(labels);
    metric.set_counter(counter);
    metric
}

fn gauge(labels: Labels<'_>, value: f64) -> Metric {
    let mut gauge = Gauge::default();
    gauge.set_value(value);
    let mut metric = labelled(labels);
    metric.set_gauge(gauge);
    metric
}

fn duration(labels: Labels<'_>, snapshot: &HistogramSnapshot) -> Metric {
    histogram(labels, snapshot, &BOUNDS_NS, NANOS_PER_SECOND)
}

fn histogram(labels: Labels<'_>, snapshot: &HistogramSnapshot, bounds: &[u64], unit: f64) -> Metric {
    let buckets = bounds.iter().map(|bound| {
        let mut bucket = Bucket::default();
        bucket.set_upper_bound(*bound as f64 / unit);
        bucket.set_cumulative_count(snapshot.count_up_to(*bound));
        bucket
    });
    let mut histogram = Histogram::default();
    histogram.set_bucket(buckets.collect());
    histogram.set_sample_count(snapshot.count());
    histogram.set_sample_sum(snapshot.sum() as f64 / unit);
    let mut metric = labelled(labels);
    metric.set_histogram(histogram);
    metric
}

fn operations(families: &mut Families, rows: &[OperationRow]) {
    fn labels(row: &OperationRow) -> [(&str, &str); 2] {
        [("kind", &row.kind), ("origin", &row.origin)]
    }
    let each =
        |value: fn(&OperationRow) -> u64| rows.iter().map(|row| counter(&labels(row), value(row))).collect();
    let durations = rows.iter().map(|row| duration(&labels(row), &row.durations));
    table! { families.add_counter:
        "quorumfs_operations_total" "Operations on files, by kind and origin." each(|row| row.count),
        "quorumfs_operation_failures_total" "Operations that returned an error." each(|row| row.failures),
        "quorumfs_operation_bytes_total" "Bytes of file data transferred by operations." each(|row| row.bytes),
    }
    table! { families.add_histogram:
        "quorumfs_operation_duration_seconds" "Durations of operations on this node." durations.collect(),
    }
}

fn http(families: &mut Families, rows: &[HttpRow]) {
    let mut counts = vec![];
    let mut bytes = vec![];
    let mut durations = vec![];
    for row in rows {
        let endpoint = ("endpoint", row.endpoint);
        for status in &row.statuses {
            counts.push(counter(&[endpoint, ("status", status.class)], status.count));
        }
        bytes.push(counter(&[endpoint], row.bytes));
        durations.push(duration(&[endpoint], &row.latency));
    }
    table! { families.add_counter:
        "quorumfs_http_requests_total" "HTTP requests, by endpoint and class of the status." counts,
        "quorumfs_http_bytes_total" "Bytes of the request bodies of uploads, of both bodies of S3 requests, and of the response bodies of all other requests." bytes,
    }
    table! { families.add_histogram:
        "quorumfs_http_request_duration_seconds" "Time from the head of a request to the end of its response." durations,
    }
}

fn s3(families: &mut Families, rows: &[S3Row]) {
    let mut counts = vec![];
    let mut bytes = vec![];
    let mut durations = vec![];
    for row in rows {
        let operation = ("operation", row.operation);
        for (&class, &count) in &row.statuses {
            counts.push(counter(&[operation, ("status", class)], count));
        }
        bytes.push(counter(&[operation], row.bytes));
        durations.push(duration(&[operation], &row.latency));
    }
    table! { families.add_counter:
        "quorumfs_s3_requests_total" "S3 requests, by operation and class of the status." counts,
        "quorumfs_s3_bytes_total" "Bytes of the request and response bodies of S3 requests." bytes,
    }
    table! { families.add_histogram:
        "quorumfs_s3_request_duration_seconds" "Time from the head of an S3 request to the end of its response." durations,
    }
}

fn hardware(families: &mut Families, report: &HardwareReport) {
    let space = report.cluster_space;
    let survives = &report.survives;
    let rebalance = report.rebalance;
    let disks = |value: fn(&DiskSummary) -> u64| {
        let disks = report.disks.iter();
        disks
            .map(|disk| gauge(&[("path", &disk.path)], value(disk) as f64))
            .collect()
    };
    let counted = report.disks.iter().filter(|disk| !disk.is_opening());
    let stored = counted.map(|disk| gauge(&[("path", &disk.path)], disk.stored_bytes as f64));
    let if_known = |value: Option<u64>| Vec::from_iter(value.map(|value| gauge(&[], value as f64)));
    let weight = gauge(
        &[("zone", report.zone.as_deref().unwrap_or_default())],
        report.weight_bytes as f64,
    );
    table! { families.add_gauges:
        "quorumfs_disk_lost" "1 if this disk is failed, missing or read-only, else 0." disks(|disk| disk.is_lost().into()),
        "quorumfs_disk_errors" "Replicas on the disk that have failed their check in the last months." disks(|disk| disk.errors),
        "quorumfs_disk_capacity_bytes" "Size of the disk's filesystem." disks(|disk| disk.capacity_bytes),
        "quorumfs_disk_available_bytes" "Bytes of file data that the disk still accepts." disks(|disk| disk.available_bytes),
        "quorumfs_disk_stored_bytes" "Bytes of the replicas on the disk." stored.collect(),
        "quorumfs_weight_bytes" "This node's weight in the layout table." vec![weight],
        "quorumfs_witness_available_bytes" "Bytes that witnesses can still take in place of an absent node." if_known(space.witness_available_bytes),
        "quorumfs_rebalance_remaining_seconds" "Estimated time until the rebalance ends." if_known(rebalance.seconds_to_go),
    }
    table! { families.add_gauge:
        "quorumfs_cluster_capacity_bytes" "Used plus free space of the filesystem, as in df." space.capacity_bytes as f64,
        "quorumfs_cluster_available_bytes" "Free space of the filesystem, as in quorumfs status." space.available_bytes as f64,
        "quorumfs_cluster_fully_replicated_bytes" "Bytes that still fit with all their replicas." space.fully_replicated_bytes as f64,
        "quorumfs_witness_needed" "1 if writes depend on the space of a witness, else 0." f64::from(space.needs_witness),
        "quorumfs_disks_may_fail" "Additional disks that the cluster can lose." survives.disks as f64,
        "quorumfs_zone_may_fail" "1 if the cluster has zones and can lose any one of them, else 0." f64::from(survives.zone == Some(true)),
        "quorumfs_members_out" "Members whose data goes to other members until they return." report.members_out as f64,
        "quorumfs_members_in_maintenance" "Members whose absence causes no rebuild." report.members_in_maintenance as f64,
        "quorumfs_rebalance_remaining_groups" "Placement groups that are not on their final holders." rebalance.groups_to_move as f64,
        "quorumfs_rebalance_remaining_bytes" "Estimated bytes that the rebalance has yet to copy." rebalance.bytes_to_move as f64,
        "quorumfs_rebalance_waiting" "1 if a rebalance cannot continue, else 0." f64::from(rebalance.waiting),
    }
}

fn compaction(families: &mut Families, report: &CompactionReport) {
    table! { families.add_count:
        "quorumfs_compaction_moved_bytes_total" "Bytes that compaction copied to new chunks." report.moved_bytes,
        "quorumfs_compaction_surveys_total" "Completed searches for data to compact." report.surveys,
        "quorumfs_compaction_failures_total" "Steps of compaction that failed." report.failures,
    }
    table! { families.add_gauge:
        "quorumfs_compaction_active" "1 if compaction is running or has changes left to examine." f64::from(report.active),
        "quorumfs_compaction_dead_bytes" "Dead bytes in chunks that are worth compacting." report.dead_bytes as f64,
        "quorumfs_compaction_pending_bytes" "Bytes that the current plan of compaction has yet to copy." report.pending_bytes as f64,
    }
}

fn replication(families: &mut Families, report: &ReplicationReport) {
    let here = &[("place", "own")];
    let there = &[("place", "peer")];
    let by_place = |own, all| vec![counter(here, own), counter(there, all - own)];
    let durations = vec![
        duration(here, &report.own_replica),
        duration(there, &report.peer_replica),
    ];
    table! { families.add_count:
        "quorumfs_replication_chunks_total" "Chunks that clients sent to this node." report.chunks,
        "quorumfs_replication_chunk_failures_total" "Chunks that did not reach a quorum." report.failures,
        "quorumfs_replication_bytes_total" "Bytes of chunks that reached a quorum, each counted once." report.bytes,
        "quorumfs_replication_inline_bytes_total" "Bytes of file data sent inline in commands." report.inline_bytes,
    }
    table! { families.add_counter:
        "quorumfs_replication_copied_bytes_total" "Bytes of replicas written, by location." by_place(report.own_copied_bytes, report.copied_bytes),
        "quorumfs_replication_copy_failures_total" "Failed replica writes, by location." by_place(report.own_failed_replicas, report.failed_replicas),
    }
    table! { families.add_histogram:
        "quorumfs_replication_copy_duration_seconds" "Time until one node had a chunk on disk, by place." durations,
    }
    table! { families.add_durations:
        "quorumfs_replication_quorum_duration_seconds" "Time until a quorum had a chunk on disk." &report.time_to_quorum,
        "quorumfs_replication_all_duration_seconds" "Time until all nodes had a chunk on disk." &report.time_to_all,
    }
    if let Some(factor) = report.overhead_factor {
        table! { families.add_gauge:
            "quorumfs_replication_overhead_ratio" "Bytes copied for each byte of chunks received." factor,
        }
    }
}

fn links(families: &mut Families, rows: &[LinkRow]) {
    let mut bytes = vec![];
    let mut throughputs = vec![];
    let mut delays = vec![];
    for LinkRow { to_slot, pushes } in rows {
        let slot = to_slot.to_string();
        let labels = &[("to_slot", slot.as_str())];
        bytes.push(counter(labels, pushes.transferred_bytes));
        throughputs.extend(pushes.bytes_per_s.map(|rate| gauge(labels, rate as f64)));
        delays.push(gauge(labels, pushes.queueing_delay_us as f64 / 1e6));
    }
    table! { families.add_counter:
        "quorumfs_link_pushed_bytes_total" "Bytes of chunks pushed to each peer." bytes,
    }
    table! { families.add_gauges:
        "quorumfs_link_throughput_bytes_per_second" "Throughput of recent pushes to another node while the link was busy." throughputs,
        "quorumfs_link_queueing_delay_seconds" "Mean time for which recent pushes to another node waited behind others." delays,
    }
}

/// These are gauges, because a sum of counters would fall whenever a mount ends or drops out of the busiest.
fn load(families: &mut Families, rows: &[MountRow]) {
    let mounts = busiest(rows, |row| Some(&row.location));
    let tokens = busiest(rows, |row| row.token.as_deref());
    for (label, ranked) in [("mount", mounts), ("token", tokens)] {
        let mut add = |name: &str, help: &str, value: fn(&MountRates) -> Option<f64>| {
            let gauges = ranked
                .iter()
                .filter_map(|(key, rates)| Some(gauge(&[(label, key)], value(rates)?)));
            families.add_gauges(
                &format!("quorumfs_{label}_{name}_per_second"),
                &format!(
                    "{help}, by {label}. The empty label has the sum of all but the {LABELLED_MAX} busiest."
                ),
                gauges.collect(),
            );
        };
        add("calls", "Calls of applications", |rates| Some(rates.calls_per_s));
        add("requests", "Requests to the cluster", |rates| {
            rates.requests_per_s
        });
        add("read_bytes", "Bytes that applications read", |rates| {
            Some(rates.read_bytes_per_s)
        });
        add("written_bytes", "Bytes that applications write", |rates| {
            Some(rates.written_bytes_per_s)
        });
    }
}

/// Returns the rates by `key`. Those beyond the busiest are summed under the empty key.
fn busiest(rows: &[MountRow], key: fn(&MountRow) -> Option<&str>) -> Vec<(&str, MountRates)> {
    let ranked = MountRates::ranked(rows.iter().filter_map(|row| key(row).zip(row.rates)));
    let limited = |(rank, (key, rates))| (if rank < LABELLED_MAX { key } else { "" }, rates);
    MountRates::ranked(ranked.into_iter().enumerate().map(limited))
}

fn node(families: &mut Families, report: &MetricsReport) {
    let raft = &report.raft;
    let content = &report.content;
    let space = &report.space;
    let memory = &report.memory;
    let indexes = [raft.last_index, raft.committed_index, raft.applied_index];
    let [last, committed, applied] = indexes.map(|index| index.unwrap_or_default() as f64);
    table! { families.add_gauge:
        "quorumfs_uptime_seconds" "Time since this node started." report.uptime_s as f64,
        "quorumfs_raft_is_leader" "1 if this node leads, else 0." f64::from(report.is_leader),
        "quorumfs_raft_term" "The node's term." raft.term as f64,
        "quorumfs_raft_voters" "Voters in the current configuration." raft.voters as f64,
        "quorumfs_raft_last_index" "Index of the last entry in the log." last,
        "quorumfs_raft_committed_index" "Index up to which entries are known to be committed." committed,
        "quorumfs_raft_applied_index" "Index up to which entries are applied on this node." applied,
        "quorumfs_raft_log_bytes" "Bytes of the log's files." raft.log_bytes as f64,
        "quorumfs_content_chunks" "Chunks held." content.chunks as f64,
        "quorumfs_content_bytes" "Bytes of the chunks held." content.bytes as f64,
        "quorumfs_memory_resident_bytes" "Resident memory of this process, including the binary." memory.resident_bytes as f64,
        "quorumfs_threads" "Threads of this process; the allocator keeps some memory for each." memory.threads as f64,
        "quorumfs_raft_log_memory_bytes" "Memory of the newest entries of the log, and of its index." memory.log_bytes as f64,
        "quorumfs_metadata_cache_bytes" "Memory of the pages of the metadata database." memory.metadata_cache_bytes as f64,
        "quorumfs_content_index_bytes" "Memory of the index of the chunk store." memory.content_index_bytes as f64,
        "quorumfs_metadata_overlay_bytes" "Bytes of metadata that are not in the database yet."
            report.caches.overlay_bytes as f64,
        "quorumfs_space_capacity_bytes" "Bytes of this node's filesystem." space.capacity_bytes as f64,
        "quorumfs_space_available_bytes" "Bytes available for file data." space.available_bytes as f64,
        "quorumfs_mounts" "Mounts that this node heard from recently." report.mounts.len() as f64,
        "quorumfs_mount_cache_bytes" "Bytes in the caches of these mounts." report.caches.mount_bytes as f64,
    }
    table! { families.add_count:
        "quorumfs_raft_commit_failures_total" "Commands that this node proposed without seeing them committed." raft.commit_failures,
        "quorumfs_raft_flushes_total" "Flushes of the log." raft.flushes,
        "quorumfs_raft_entries_flushed_total" "Entries made durable." raft.entries_flushed,
        "quorumfs_raft_entries_applied_total" "Entries applied since the node started." raft.entries_applied,
        "quorumfs_content_puts_total" "Chunks acknowledged as durable on this node." content.puts,
        "quorumfs_content_flushes_total" "Flushes of the chunk store." content.flushes,
    }
}

#[cfg(test)]
mod tests {
    use super::super::report::calls;
    use super::*;
    use quorumfs_api::metrics::Origin;
    use quorumfs_node_leader::metrics::Metrics;
    use quorumfs_node_leader::metrics::kinds::OperationKind;
    use quorumfs_proto::measure::{Distribution, Ending};
    use std::time::Duration;

    #[test]
    fn counts_become_samples_with_labels_and_rising_buckets() {
        let metrics = Metrics::new();
        let counter = metrics.operation(Origin::Rest, OperationKind::Create);
        for micros in [100, 200, 3_000, 900_000] {
            counter.record(Ending::Done, 10, Duration::from_micros(micros));
        }
        let mut families = Families::default();
        operations(&mut families, &calls(&metrics).0);
        families.0.retain(|family| !family.get_metric().is_empty());
        let mut text = String::new();
        TextEncoder::new().encode_utf8(&families.0, &mut text).unwrap();
        let has = |line: &str| assert!(text.lines().any(|found| found == line), "no {line} in:\n{text}");
        has("# TYPE quorumfs_operations_total counter");
        has("quorumfs_operations_total{kind=\"create\",origin=\"rest\"} 4");
        has("quorumfs_operation_bytes_total{kind=\"create\",origin=\"rest\"} 40");
        has("quorumfs_operation_duration_seconds_bucket{kind=\"create\",origin=\"rest\",le=\"0.0005\"} 2");
        has("quorumfs_operation_duration_seconds_bucket{kind=\"create\",origin=\"rest\",le=\"+Inf\"} 4");
        has("quorumfs_operation_duration_seconds_count{kind=\"create\",origin=\"rest\"} 4");
    }

    #[test]
    fn labels_of_mounts_are_bounded() {
        let row = |number: u32| MountRow {
            session: String::new(),
            description: String::new(),
            location: format!("h{}:/mnt", number / 2),
            host: None,
            mount_point: None,
            version: None,
            age_ms: 0,
            certificate_expires_unix_s: None,
            statistics: Default::default(),
            token: (number < 3).then(|| "a\"\nb".to_string()),
            rates: Some(MountRates {
                calls_per_s: f64::from(number),
                ..MountRates::default()
            }),
        };
        let mut families = Families::default();
        load(&mut families, &Vec::from_iter((0..200).map(row)));
        families.0.retain(|family| !family.get_metric().is_empty());
        let text = TextEncoder::new().encode_to_string(&families.0).unwrap();
        assert_eq!(text.matches("mount_calls_per_second{").count(), LABELLED_MAX + 1);
        for line in [
            r#"quorumfs_mount_calls_per_second{mount="h99:/mnt"} 397"#,
            r#"quorumfs_mount_calls_per_second{mount=""} 4950"#,
            r#"quorumfs_token_calls_per_second{token="a\"\nb"} 3"#,
        ] {
            assert!(text.lines().any(|found| found == line), "no {line} in:\n{text}");
        }
        assert!(!text.contains("requests_per_second"), "unknown is not zero");
    }

    #[test]
    fn a_histogram_counts_in_its_unit() {
        let distribution = Distribution::new();
        [1, 1, 3, 20, 5000]
            .into_iter()
            .for_each(|value| distribution.record(value));
        let metric = histogram(&[], &distribution.snapshot(), &BOUNDS_ENTRIES, 1.0);
        let counts: Vec<u64> = metric
            .get_histogram()
            .get_bucket()
            .iter()
            .map(|bucket| bucket.cumulative_count())
            .collect();
        assert_eq!(counts, [2, 2, 3, 3, 3, 4, 4, 4, 4, 4]);
        assert_eq!(metric.get_histogram().get_sample_count(), 5);
    }
}
