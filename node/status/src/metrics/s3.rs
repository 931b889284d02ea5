//! The report of this node's S3 requests, by operation.

use std::collections::BTreeMap;

use quorumfs_proto::measure::{HistogramSnapshot, Latency};
use serde::Serialize;
use utoipa::ToSchema;

use quorumfs_node_leader::metrics::{Metrics, STATUS_CLASSES};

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
    #[schema(value_type = Latency)]
    pub latency: HistogramSnapshot,
}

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
