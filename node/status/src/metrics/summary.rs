//! Logs a periodic summary of activity, computed as the difference between two metrics reports.

use std::time::Duration;

use quorumfs_api::metrics::{HttpRow, MetricsReport, OperationRow};
use quorumfs_api::statistics::Latency;
use tracing::info;

use super::report::{NOT_ON_FILES, WRITING, is_of};
use quorumfs_node_leader::metrics::kinds::{Endpoint, OperationKind};

/// Logs one line if there was activity in the `interval` since the totals were `before`.
pub fn log(report: &MetricsReport, interval: Duration, before: &mut [u64; 7]) {
    let now = totals(&report.operations, &report.http, report.replication.chunks);
    if now == *before {
        return;
    }
    let [
        operations,
        failures,
        read_bytes,
        written_bytes,
        http_requests,
        http_failures,
        chunks,
    ] = std::array::from_fn(|at| now[at] - before[at]);
    *before = now;
    let quorum = Latency::of(&report.replication.time_to_quorum);
    let commit = Latency::of(&report.raft.commit_latency);
    info!(
        seconds = interval.as_secs(),
        operations,
        failures,
        read_bytes,
        written_bytes,
        http_requests,
        http_failures,
        chunks,
        quorum_p50_us = quorum.p50_us,
        quorum_p99_us = quorum.p99_us,
        commit_p50_us = commit.p50_us,
        commit_p99_us = commit.p99_us,
        "summary of operations since the last line; latencies are since the start"
    );
}

/// Returns the totals in the order of the log line. Keep-alives and status requests are excluded, because
/// they also occur when idle.
fn totals(operations: &[OperationRow], http: &[HttpRow], chunks: u64) -> [u64; 7] {
    let on_files = || operations.iter().filter(|row| !is_of(row, &NOT_ON_FILES));
    let bytes = |kinds| {
        on_files()
            .filter(|row| is_of(row, kinds))
            .map(|row| row.bytes)
            .sum()
    };
    let about_files = [
        Endpoint::Upload,
        Endpoint::Download,
        Endpoint::Delete,
        Endpoint::List,
        Endpoint::S3,
    ]
    .map(Endpoint::name);
    let requests = || http.iter().filter(|row| about_files.contains(&row.endpoint));
    [
        on_files().map(|row| row.count).sum(),
        on_files().map(|row| row.failures).sum(),
        bytes(&[OperationKind::Read]),
        bytes(&WRITING),
        requests().map(|row| row.count).sum(),
        requests().map(|row| row.failures).sum(),
        chunks,
    ]
}

#[cfg(test)]
mod tests {
    use super::super::report::calls;
    use super::*;
    use quorumfs_api::metrics::Origin;
    use quorumfs_node_leader::metrics::Metrics;
    use quorumfs_proto::measure::Ending;

    #[test]
    fn only_work_on_files_counts() {
        let metrics = Metrics::new();
        let after = |kind| {
            metrics
                .operation(Origin::Mount, kind)
                .record(Ending::Done, 5, Duration::ZERO);
            let (operations, http) = calls(&metrics);
            totals(&operations, &http, 0)
        };
        metrics.http(Endpoint::Metrics, 200, 10, Duration::ZERO);
        assert_eq!(
            after(OperationKind::Session),
            [0; 7],
            "keep-alives and scrapers are nothing"
        );
        assert_eq!(after(OperationKind::Append), [1, 0, 0, 5, 0, 0, 0]);
    }
}
