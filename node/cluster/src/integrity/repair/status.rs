//! Builds the response to `GET /repair/status`.

use std::sync::Arc;

use super::{Repair, cost_bytes};
use crate::replication::lost::LostChunks;

pub use quorumfs_api::healing::RepairStatus;

impl Repair {
    /// Returns how many replicas on this node were found to be corrupt since it started, and how many of them were replaced.
    pub fn bad_and_repaired(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.found_corrupt, state.repaired)
    }

    /// Returns the status. Blocking: if a chunk is unrepairable, the names of files are looked up.
    pub fn status(self: &Arc<Self>, lost: LostChunks) -> RepairStatus {
        let lost_chunks = lost.ids.len() as u64;
        let files = self.names.files_of(&self.context.metadata, lost.ids);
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
            running: state.is_scrubbing,
            verified_chunks: state.verified.chunks,
            verified_bytes: state.verified.bytes,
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
            metadata_check: state.metadata_check.clone(),
            trouble: self.context.consensus.trouble(),
        }
    }
}
