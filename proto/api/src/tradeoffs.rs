//! `/metrics/tradeoffs`: the current replication setting and its alternatives.

use serde::Serialize;
use utoipa::ToSchema;

/// The analysis of the current and other settings.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
pub struct Tradeoffs {
    /// The current setting.
    pub present: Setting,
    /// Other settings, each different from the current one in one respect.
    pub alternatives: Vec<Setting>,
    /// Suggested changes, with their benefits and costs.
    pub advice: Vec<Advice>,
    /// How the estimates are made and what they ignore.
    pub notes: Vec<String>,
}

/// One configuration of the cluster.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
pub struct Setting {
    /// Short name of the setting.
    pub name: String,
    /// Number of voters.
    pub nodes: usize,
    /// Number of nodes that hold each chunk.
    pub replica_count: usize,
    /// Number of nodes that must have a write on disk before it is acknowledged.
    pub quorum: usize,
    /// Whether a write is flushed to stable storage before it is acknowledged.
    pub flush: bool,
    /// Maximum size of inline data in a command, in bytes.
    pub inline_bytes_max: u32,
    /// How to get this setting, or why it is not offered.
    pub how: String,
    /// Failures that the setting tolerates.
    pub tolerates: Tolerance,
    /// Time from `close` of a new file of 16 KiB to its acknowledgement, at the leader.
    pub small_write: LatencyMeasurement,
    /// Time for one chunk of a large file and the command that references it, at the leader.
    pub chunk_write: LatencyMeasurement,
    /// Time of a query for names or attributes, at the leader.
    pub metadata_read: LatencyMeasurement,
    /// Time to read a range of a chunk, at the node that serves the read.
    pub content_read: LatencyMeasurement,
    /// Bytes on all disks for each byte of data.
    pub space_factor: Measurement,
    /// Bytes written to all disks for each byte of a file of 16 KiB (the log, then the chunk store).
    pub small_write_factor: Measurement,
    /// Bytes of data that still fit.
    pub available: Measurement,
}

/// The failures that a setting tolerates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct Tolerance {
    /// Nodes that may be down while writes continue.
    pub down_for_writes: usize,
    /// Nodes that may be down while reads continue.
    pub down_for_reads: usize,
    /// Number of nodes that can be lost permanently without losing an acknowledged write.
    pub lost_permanently: usize,
    /// Whether acknowledged writes survive a simultaneous power loss on all nodes.
    pub power_loss_everywhere: bool,
}

/// How a number was obtained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Source {
    /// Measured on this node since it started.
    Measured,
    /// Derived from measurements, as the basis says.
    Estimated,
    /// Known by construction.
    Known,
    /// Unknown, because too little was measured.
    Unknown,
}

/// A number and its source.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
#[schema(as = Figure)]
pub struct Measurement {
    /// The value; null if unknown.
    pub value: Option<f64>,
    /// `bytes` or `factor`.
    pub unit: &'static str,
    /// The source of the value.
    pub source: Source,
    /// The basis of the value.
    pub basis: String,
}

/// A latency and its source; null if unknown.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
#[schema(as = LatencyFigure)]
pub struct LatencyMeasurement {
    /// The median, in microseconds.
    pub p50_us: Option<u64>,
    /// The 99th percentile, in microseconds.
    pub p99_us: Option<u64>,
    /// The source of the values.
    pub source: Source,
    /// The basis of the values.
    pub basis: String,
}

/// A possible gain and its cost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct Advice {
    /// The goal.
    pub wish: String,
    /// The suggested change.
    pub change: String,
    /// The expected benefit.
    pub gain: String,
    /// The cost of the change.
    pub cost: String,
}
