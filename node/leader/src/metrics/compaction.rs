//! The progress of compaction. Only the leader compacts, so the gauges of other nodes are zero.

use serde::Serialize;
use utoipa::ToSchema;

/// The compaction of chunks by this node. Bytes are those of one replica.
#[derive(Clone, Copy, Debug, Default, Serialize, ToSchema)]
pub struct CompactionReport {
    /// Whether compaction is running, or has changes left to examine.
    pub active: bool,
    /// Dead bytes in chunks that are worth compacting, as of the last survey of all files.
    pub dead_bytes: u64,
    /// Bytes that the current plan has yet to copy.
    pub pending_bytes: u64,
    /// Bytes copied to new chunks.
    pub moved_bytes: u64,
    /// Completed surveys.
    pub surveys: u64,
    /// Steps that failed and will be planned again.
    pub failures: u64,
}
