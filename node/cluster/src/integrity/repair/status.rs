//! Builds the response to `GET /repair/status`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::Serialize;

use super::{LastError, MetadataCheck, Repair, cost_bytes};
use crate::replication::lost::LostChunks;

/// Scrub progress and repair statistics.
#[derive(Clone, Debug, PartialEq, Serialize, utoipa::ToSchema)]
pub struct RepairStatus {
    /// Whether a scrub pass is running.
    pub running: bool,
    /// Number of successful SHA-256 checks of local replicas since the node started. A replica counts each time it is checked.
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
    /// Chunks of which every node has confirmed that it has no intact replica, including those that other members should hold.
    pub unrepairable_chunks: u64,
    /// The files that contain these chunks, found by a bounded search (at most 1000).
    pub unrepairable_files: Vec<String>,
    /// Whether `unrepairable_files` is complete.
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
    /// Seconds that a full scrub pass takes at the rate limit. Every chunk is verified within this time plus the scrub interval.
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
    /// Chunk store files that could not be read completely. They were quarantined, but may still contain readable chunks, so delete
    /// them only when no chunk is missing.
    pub files_quarantined: Vec<String>,
    /// The last corrupt replica or failure.
    pub last_error: Option<LastError>,
    /// The last check of the metadata on this node's disk that found it intact; null before the first.
    pub metadata_check: Option<MetadataCheck>,
    /// Why this node's state, and therefore this report, is unreliable; null if no problem is known.
    pub trouble: Option<String>,
}

impl Repair {
    /// Returns how many replicas on this node were found to be corrupt since it started, and how many of them were replaced.
    pub fn bad_and_repaired(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.found_corrupt, state.repaired)
    }

    /// Returns the status. Blocking: if a chunk is unrepairable, the names of files are looked up.
    pub fn status(self: &Arc<Self>, lost: LostChunks) -> RepairStatus {
        let lost_chunks = lost.ids.len() as u64;
        let files = self.names.files_of(|| lost.ids);
        let (held_chunks, held_bytes) = self.context.content.counts();
        let whole = cost_bytes(held_chunks, held_bytes);
        let (rate, interval, due_in) = (self.bytes_per_s(), self.interval(), self.due_in());
        let quarantined = self.context.content.quarantined_files();
        let state = self.state.lock();
        let pass = state.pass;
        let left = whole.saturating_sub(cost_bytes(pass.chunks, pass.bytes));
        let begun = pass.is_unfinished();
        let completed = pass.completed > 0;
        RepairStatus {
            running: self.scrubbing.load(Ordering::Acquire),
            verified_chunks: self.verified_chunks.load(Ordering::Relaxed),
            verified_bytes: self.verified_bytes.load(Ordering::Relaxed),
            found_corrupt: state.found_corrupt,
            repaired: state.repaired,
            obsolete: state.obsolete,
            under_repair: state.under_repair.len() as u64,
            unrepairable_chunks: lost_chunks,
            unrepairable_files: files.paths,
            unrepairable_files_complete: files.complete && !lost.has_more,
            progress_percent: if begun { pass.percent(held_bytes) } else { 0.0 },
            progress_chunks: pass.chunks,
            progress_bytes: pass.bytes,
            scrub_pass_began_unix_ms: begun.then_some(pass.began_unix_ms),
            scrub_pass_seconds_to_go: begun.then(|| left.div_ceil(rate)),
            scrub_pass_seconds: whole.div_ceil(rate),
            scrub_interval_seconds: interval.as_secs(),
            next_scrub_pass_in_seconds: (!begun).then_some(due_in.as_secs()),
            scrub_passes_completed: pass.completed,
            last_scrub_pass_unix_ms: completed.then_some(pass.completed_unix_ms),
            last_scrub_pass_duration_ms: completed.then_some(pass.completed_duration_ms),
            last_scrub_pass_chunks: completed.then_some(pass.completed_chunks),
            bytes_per_s_max: rate,
            files_quarantined: quarantined
                .iter()
                .map(|path| path.display().to_string())
                .collect(),
            last_error: state.last_error.clone(),
            metadata_check: self.metadata_check.lock().clone(),
            trouble: self.context.consensus.trouble(),
        }
    }
}
