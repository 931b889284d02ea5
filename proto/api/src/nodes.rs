//! `/nodes` and `/disks`: what the members report about themselves and their disks.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A member and its report.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct NodeView {
    /// The node ID.
    pub slot: u16,
    /// The `host:port` of the node's HTTP service.
    pub http_address: String,
    /// The name or IP address of the node's machine; null for a loopback address.
    pub host: Option<String>,
    /// Whether the node is a voter.
    pub voter: bool,
    /// Whether the responding node considers this member the leader.
    pub leader: bool,
    /// Whether a new incarnation is responding in this slot and is about to replace this member.
    pub replaced: bool,
    /// The node's status report; null if it is unreachable.
    pub report: Option<NodeSummary>,
    /// Why there is no report.
    pub problem: Option<String>,
}

/// The report of a node about itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct NodeSummary {
    /// Total size of the node's disks that accept file data, in bytes.
    pub capacity_bytes: u64,
    /// The file data that these disks could hold if they were empty, in bytes.
    pub usable_bytes: u64,
    /// Bytes available for data.
    pub available_bytes: u64,
    /// Whether the node accepts data and log entries.
    pub has_space: bool,
    /// Whether the node accepts file data.
    pub has_content_space: bool,
    /// Whether the node accepts log entries.
    pub has_log_space: bool,
    /// The node's disks.
    pub disks: Vec<DiskSummary>,
    /// Chunks of data on the node's disk.
    pub chunks_held: u64,
    /// Sum of their lengths, in bytes.
    pub chunk_bytes_held: u64,
    /// Chunks that the node should hold and does not.
    pub chunks_missing: u64,
    /// Index of the node's last applied log entry.
    pub applied_index: u64,
    /// File operations per second through the node, averaged over the last ten seconds.
    pub operations_per_s: f64,
    /// Bytes read from the node per second.
    pub read_bytes_per_s: f64,
    /// Bytes written to files through the node per second.
    pub written_bytes_per_s: f64,
    /// Median commit latency over the last ten seconds, in microseconds; 0 if there were no commands.
    pub commit_p50_us: u64,
    /// 99th percentile of the commit latency, in microseconds.
    pub commit_p99_us: u64,
    /// Host, directory and process of each mount that contacted the node recently. All mounts contact the
    /// leader.
    pub mounts: Vec<String>,
    /// Sum of the lengths of the missing chunks, in bytes.
    pub bytes_missing: u64,
    /// Estimated seconds until the missing chunks are fetched; null if nothing is being fetched.
    pub recovery_seconds_to_go: Option<u64>,
    /// The node's software version.
    pub version: String,
    /// How the node's settings differ from the cluster's membership or keep it from replacing its TLS files,
    /// and how to fix them; null if they do neither. Informational only.
    pub outdated_settings: Option<String>,
    /// Why the node is not participating in consensus although it is reachable; null if it is participating.
    pub not_participating: Option<String>,
    /// One warning for each certificate of the node or its mounts that needs renewal.
    pub expiring_certificates: Vec<String>,
    /// The node's leader priority; null if it reports none, which counts as the default.
    pub leader_priority: Option<u32>,
    /// The node's round-trip time to the nearest majority of the voters, in microseconds; null if unknown, 0
    /// on loopback.
    pub majority_round_trip_us: Option<u64>,
    /// Whether a flush of the node's log was slow in the last five minutes; if so, it is not made leader
    /// automatically.
    pub slow_disk: bool,
    /// One notice for each slow link of the node or its mounts.
    pub slow_links: Vec<String>,
}

/// One disk of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DiskSummary {
    /// The disk's directory on the member's machine.
    pub path: String,
    /// Whether this is the data directory, which also has the log and the metadata.
    pub home: bool,
    /// One of `opening`, `active`, `read-only`, `draining`, `drained`, `missing` and `failed`.
    pub state: String,
    /// The cause and the remedy, if the disk is lost, is read-only, does not respond or cannot be drained.
    pub problem: Option<String>,
    /// Size of the filesystem, in bytes; 0 if the disk is not in use.
    pub capacity_bytes: u64,
    /// Bytes available for file data.
    pub available_bytes: u64,
    /// Bytes of the replicas on the disk.
    pub stored_bytes: u64,
    /// The number of the disk's replicas that have failed their check in the last months.
    pub errors: u64,
}

impl DiskSummary {
    /// Whether the disk's chunks are not known yet, so that `stored_bytes` omits them.
    pub fn is_opening(&self) -> bool {
        self.state == "opening"
    }

    /// Whether the member has lost the disk's space, and unless it is read-only, its chunks.
    pub fn is_lost(&self) -> bool {
        matches!(self.state.as_str(), "missing" | "failed" | "read-only")
    }
}

/// A disk of this node.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct LocalDisk {
    /// The disk's directory.
    pub path: String,
    /// Whether this is the data directory, which also has the log and the metadata.
    pub home: bool,
    /// One of `opening`, `active`, `read-only`, `draining`, `drained`, `missing` and `failed`.
    pub state: String,
    /// The cause and the remedy if the disk is read-only, missing or failed, or if its drain cannot continue;
    /// otherwise null.
    pub problem: Option<String>,
    /// The size of the filesystem.
    pub capacity_bytes: u64,
    /// The free space for file data; 0 unless the disk is active or opening.
    pub available_bytes: u64,
    /// The size of the chunks on the disk.
    pub stored_bytes: u64,
    /// The number of chunks on the disk.
    pub chunks: u64,
    /// The number of the disk's replicas that have failed their check in the last months.
    pub errors: u64,
}

/// The disks of this node.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct LocalDisks {
    /// The node ID.
    pub slot: u16,
    /// The data directory, and then the other disks by path.
    pub disks: Vec<LocalDisk>,
}

/// The disk to change.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DiskRequest {
    /// The absolute path of the disk's directory on the node.
    pub path: String,
    /// Add a directory on the root filesystem, or forget a disk that is not drained. It has no effect on a
    /// drain.
    #[serde(default)]
    pub force: bool,
}
