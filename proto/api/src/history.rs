//! `/history`: the last hour of activity, and recent events.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The combined rates of all nodes, averaged over the preceding ten seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Sample {
    /// Time of the sample, in milliseconds since 1970.
    pub unix_ms: u64,
    /// File operations per second.
    pub operations_per_s: f64,
    /// Bytes read per second.
    pub read_bytes_per_s: f64,
    /// Bytes written per second.
    pub written_bytes_per_s: f64,
    /// Median commit latency of the slowest node, in microseconds; 0 if there was no command.
    pub commit_p50_us: u64,
    /// 99th percentile of the commit latency of the slowest node, in microseconds.
    pub commit_p99_us: u64,
}

/// The severity of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// No action is needed.
    Info,
    /// A problem that puts the cluster at risk.
    Warning,
    /// A failure that affects applications.
    Error,
}

/// An event in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Event {
    /// When this node noticed the event, in milliseconds since 1970.
    pub unix_ms: u64,
    /// The severity of the event.
    pub severity: Severity,
    /// A one-sentence description.
    pub text: String,
}

/// The samples of the last hour, and recent events.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct HistoryReport {
    /// Interval of the samples, in seconds.
    pub interval_s: u64,
    /// The samples of the last hour, oldest first.
    pub samples: Vec<Sample>,
    /// The last events, latest first.
    pub events: Vec<Event>,
}
