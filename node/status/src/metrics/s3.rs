//! The report of this node's S3 requests, by operation.

use quorumfs_api::metrics::S3Row;
use quorumfs_node_leader::metrics::{Metrics, STATUS_CLASSES};

pub(super) fn rows(metrics: &Metrics) -> Vec<S3Row> {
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
