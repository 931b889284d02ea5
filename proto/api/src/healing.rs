//! `/recovery`, `/repair` and the internal routes: missing and corrupt replicas, and audits.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::fields::unread;

/// The result of an audit for this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum AuditOutcome {
    /// This node's metadata matches that of a majority of the voters.
    Agreed,
    /// A majority agrees on different metadata, so this node rebuilds its own.
    Contradicted,
    /// No majority agrees: too few voters responded, or their metadata differs.
    #[serde(other)]
    Undecided,
}

/// An audit as seen by this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AuditReport {
    /// The log entry at which the nodes were compared.
    pub index: u64,
    /// SHA-256 of this node's metadata at that entry, in hexadecimal.
    pub sha256: String,
    /// The result, or null while the audit is in progress.
    pub outcome: Option<AuditOutcome>,
    /// Node IDs of the members whose metadata matches this node's.
    pub same: Vec<u16>,
    /// Node IDs of the members whose metadata differs from this node's.
    pub different: Vec<u16>,
    /// Time of the audit, in milliseconds since 1970.
    pub unix_ms: u64,
    /// Time to compute the digest, in milliseconds.
    pub digest_ms: u64,
}

/// The result of the last check of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MetadataCheck {
    /// End of the check, in milliseconds since 1970.
    pub unix_ms: u64,
    /// Number of rows read.
    pub rows: u64,
    /// Bytes of these rows.
    pub bytes: u64,
}

/// The most recent error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LastError {
    /// Time, in milliseconds since 1970.
    pub unix_ms: u64,
    /// Description of the problem.
    pub message: String,
}

/// Scrub progress and repair statistics.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RepairStatus {
    /// Whether a scrub pass is running.
    pub running: bool,
    /// Number of successful SHA-256 checks of local replicas since the node started. A replica counts each
    /// time it is checked.
    pub verified_chunks: u64,
    /// Bytes of these replicas.
    pub verified_bytes: u64,
    /// Replicas on this node that were found to be corrupt since it started; each counts once.
    pub found_corrupt: u64,
    /// Corrupt replicas for which an intact replica has been written.
    pub repaired: u64,
    /// Corrupt replicas that were dropped because this node no longer needs the chunk.
    pub obsolete: u64,
    /// Corrupt replicas without a good replacement.
    pub under_repair: u64,
    /// Chunks of which every node has confirmed that it has no intact replica, including those that other
    /// members should hold.
    pub unrepairable_chunks: u64,
    /// The files that contain these chunks, found by a bounded search (at most 1000).
    pub unrepairable_files: Vec<String>,
    /// The snapshots that contain these chunks, oldest first.
    pub unrepairable_snapshots: Vec<String>,
    /// Whether `unrepairable_files` and `unrepairable_snapshots` are complete.
    pub unrepairable_files_complete: bool,
    /// Percentage of all held bytes that this scrub pass has verified.
    pub progress_percent: f64,
    /// Number of chunks that this scrub pass has verified.
    pub progress_chunks: u64,
    /// Bytes of these chunks.
    pub progress_bytes: u64,
    /// Start of this scrub pass, in milliseconds since 1970; null between two scrub passes.
    pub scrub_pass_began_unix_ms: Option<u64>,
    /// Seconds until this scrub pass ends at the configured rate limit; null between passes.
    pub scrub_pass_seconds_to_go: Option<u64>,
    /// Seconds that a full scrub pass takes at the rate limit. Every chunk is verified within this time plus
    /// the scrub interval.
    pub scrub_pass_seconds: u64,
    /// Seconds between the starts of two passes. Unless it is configured, it grows with the stored data.
    pub scrub_interval_seconds: u64,
    /// Seconds until the next pass starts; null during a pass.
    pub next_scrub_pass_in_seconds: Option<u64>,
    /// Scrub passes completed since the data directory was created.
    pub scrub_passes_completed: u64,
    /// End of the last completed scrub pass, in milliseconds since 1970.
    pub last_scrub_pass_unix_ms: Option<u64>,
    /// Duration of the last completed pass in milliseconds, including restarts.
    pub last_scrub_pass_duration_ms: Option<u64>,
    /// Number of chunks in the last completed pass.
    pub last_scrub_pass_chunks: Option<u64>,
    /// Maximum number of bytes verified per second.
    pub bytes_per_s_max: u64,
    /// Chunk store files that could not be read completely. They were quarantined, but may still contain
    /// readable chunks, so delete them only when no chunk is missing.
    pub files_quarantined: Vec<String>,
    /// The last corrupt replica or failure.
    pub last_error: Option<LastError>,
    /// The last check of the metadata on this node's disk that found it intact; null before the first.
    pub metadata_check: Option<MetadataCheck>,
    /// Why this node's state, and therefore this report, is unreliable; null if no problem is known.
    pub trouble: Option<String>,
}

/// The state of a file as a whole.
// Ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum FileState {
    /// Every member has an intact replica of every chunk that it should hold.
    Healthy,
    /// Some replicas were corrupt or missing; intact ones have been written.
    Repaired,
    /// Some replicas are still corrupt or missing, or could not be examined. Every chunk has an intact
    /// replica, or may have one on a node that responds but cannot examine it yet.
    Degraded,
    /// At least one chunk has no intact replica on any reachable node.
    Damaged,
}

/// The state of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = CopyState)]
pub enum ReplicaState {
    /// The replica matches the SHA-256 recorded in the metadata.
    Healthy,
    /// The node has no replica.
    Missing,
    /// The node has no replica, and other nodes should hold this chunk.
    Elsewhere,
    /// The replica is corrupt.
    Corrupt,
    /// The replica could not be examined: the node did not respond, is stopping, or is opening a disk.
    Unknown,
}

/// The verification results of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = NodeVerdict)]
pub struct NodeResult {
    /// Slot of the node.
    pub slot: u16,
    /// Number of replicas that were intact when first read.
    pub healthy: u64,
    /// Number of corrupt replicas.
    pub corrupt: u64,
    /// Number of missing replicas.
    pub missing: u64,
    /// Number of replicas that could not be examined.
    pub unknown: u64,
    /// Number of corrupt or missing replicas that were repaired during the request.
    pub repaired: u64,
    /// Why replicas could not be examined; null if all were.
    pub error: Option<String>,
}

/// A node's replica of a chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = CopyVerdict)]
pub struct ReplicaResult {
    /// Slot of the node.
    pub slot: u16,
    /// The state of the replica when it was read.
    pub state: ReplicaState,
    /// A description of the mismatch or read error; null for an intact replica.
    pub detail: Option<String>,
    /// Whether the replica has been repaired.
    pub repaired: bool,
}

/// A chunk of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ChunkVerdict {
    /// ID of the chunk.
    pub chunk: String,
    /// Offset of the chunk's first extent in the file.
    pub file_offset: u64,
    /// The chunk's length in bytes.
    pub length: u32,
    /// The replicas of all members.
    pub replica_results: Vec<ReplicaResult>,
}

/// The result of verifying a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = FileVerdict)]
pub struct FileResult {
    /// The path, as in the request.
    pub file_path: String,
    /// The file's inode number.
    pub inode: u64,
    /// The file's size in bytes.
    pub size: u64,
    /// The state of the file.
    pub state: FileState,
    /// Offset up to which data was verified; less than `size` if the file has more chunks than one request
    /// can verify.
    pub verified_to: u64,
    /// The result of each member.
    pub nodes: Vec<NodeResult>,
    /// Each chunk and its replicas, by offset in the file.
    #[serde(deserialize_with = "unread")]
    pub chunks: Vec<ChunkVerdict>,
}

/// Why all referenced chunks must be compared with the held ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum WalkReason {
    /// The node has started.
    Start,
    /// The metadata was replaced by a Raft snapshot.
    SnapshotInstalled,
    /// The queue that notifies recovery of applied entries overflowed, or the metadata lookup of a new chunk
    /// failed.
    EffectsDropped,
    /// The chunk store lost chunks whose IDs are unknown, or the metadata lookup of a missing chunk failed.
    ContentLost,
    /// Inline data was stored after its log entry had been applied.
    MoreMissing,
    /// The placement assigns other chunks to this node than before.
    PlacementChanged,
    /// An administrator requested it.
    Requested,
}

impl fmt::Display for WalkReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The scope of a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PassKind {
    /// All chunks that the metadata refers to.
    Complete,
    /// The known missing chunks.
    Changes,
}

/// A completed pass.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct PassReport {
    /// The scope of the pass.
    pub kind: PassKind,
    /// The reason for a complete pass; null otherwise.
    pub reason: Option<WalkReason>,
    /// When the pass started, in milliseconds since 1970.
    pub began_unix_ms: u64,
    /// The duration of the pass, in milliseconds.
    pub duration_ms: u64,
    /// The number of chunks checked.
    pub chunks_checked: u64,
    /// The number of chunks missing at the end of the pass.
    pub chunks_missing: u64,
}

/// The response to a request for a pass.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct SyncReport {
    /// Whether this request starts a pass.
    pub started: bool,
    /// Whether a complete pass was running or about to start; this request then only retries the missing
    /// chunks.
    pub already_running: bool,
    /// The scope of the pass.
    pub began: PassKind,
    /// The time of the request, in milliseconds since 1970.
    pub requested_unix_ms: u64,
}

/// The progress of recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryStatus {
    /// Whether chunks are being fetched or compared.
    pub running: bool,
    /// Whether a complete comparison has taken place; before that the other numbers are preliminary.
    pub counted: bool,
    /// Number of files, directories and other inodes, without the root.
    pub total_files: u64,
    /// Number of inodes without missing data on this node; null if the files of the missing chunks are not
    /// known.
    pub local_files: Option<u64>,
    /// Chunks that files refer to.
    pub referenced_chunks: u64,
    /// Sum of their lengths, in bytes.
    pub referenced_bytes: u64,
    /// Chunks on this node's disk, including unreferenced ones.
    pub held_chunks: u64,
    /// Sum of their lengths, in bytes.
    pub held_bytes: u64,
    /// Number of replicas of each chunk.
    pub replica_count: usize,
    /// Chunks held here but assigned to other nodes; they are deleted when those nodes hold them (at most
    /// 262144 are counted).
    pub excess_chunks: u64,
    /// Referenced chunks that should be held here and are missing.
    pub missing_chunks: u64,
    /// Sum of their lengths, in bytes.
    pub missing_bytes: u64,
    /// Missing chunks that no node has, as confirmed by all nodes (at most 4096 are counted).
    pub lost_chunks: u64,
    /// Some of the files with missing data on this node, as far as a bounded search finds them.
    pub missing_files: Vec<String>,
    /// Chunks fetched since the node started.
    pub fetched_chunks: u64,
    /// Sum of their lengths, in bytes.
    pub fetched_bytes: u64,
    /// Bytes fetched per second, averaged over the last five seconds.
    pub bytes_per_s: u64,
    /// Remaining seconds at this rate; null if nothing is being fetched.
    pub seconds_to_go: Option<u64>,
    /// The most recent pass of either kind.
    #[serde(default, deserialize_with = "unread")]
    pub last_pass: Option<PassReport>,
    /// The most recent pass over all referenced chunks.
    #[serde(default, deserialize_with = "unread")]
    pub last_complete_pass: Option<PassReport>,
    /// Number of complete passes since the node started.
    pub complete_passes: u64,
    /// Why the state of this node, and thus these numbers, cannot be trusted; null if they can.
    pub trouble: Option<String>,
}

/// The result of uploading a replica.
#[derive(Debug, Serialize, ToSchema)]
pub struct Replicated {
    /// The chunk ID.
    pub chunk: String,
    /// The length, in bytes.
    pub bytes: u64,
    /// Whether the chunk was missing and is now stored; `false` if it was already held.
    pub stored: bool,
}

/// The response to a deletion.
#[derive(Debug, Serialize, ToSchema)]
pub struct Deleted {
    /// The chunk ID.
    pub chunk: String,
    /// The disk space freed immediately, in bytes. The remaining space is freed when the chunk's segment file
    /// is removed.
    pub freed_bytes: u64,
}

/// The file to verify.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VerifyRequest {
    /// Path of the file from the root, with `/` between names; a leading `/` is allowed.
    pub file_path: String,
    /// Offset in the file from which to verify, in bytes; 0 by default.
    #[serde(default)]
    pub from: u64,
}
