//! Remembers the last seconds of the cluster's space, so that `df` shows a deletion at once and keeps showing
//! it while the nodes sweep one after another.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use quorumfs_proto::limits::KEEP_ALIVE_INTERVAL_MS;

/// A mount may hold a closed file until its next keep-alive.
const KEPT: Duration = Duration::from_millis(KEEP_ALIVE_INTERVAL_MS + 1_000);
/// Time within which the reports of all nodes show a sweep.
const SWEEP_TIME: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) at: Instant,
    /// The last applied log index.
    pub(super) index: u64,
    pub(super) free_bytes: u64,
    pub(super) stored_bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct Samples(VecDeque<Sample>);

impl Samples {
    pub(super) fn push(&mut self, sample: Sample) {
        self.0.retain(|earlier| earlier.at.elapsed() < KEPT);
        self.0.push_back(sample);
    }

    /// Returns the log index after which a deleted file may be held although it is closed.
    pub(super) fn oldest_index(&self) -> Option<u64> {
        self.0.front().map(|oldest| oldest.index)
    }

    /// Returns the free space once the nodes store only the `referenced_bytes`, if those are known.
    pub(super) fn free_after_sweep(&self, now: Sample, referenced_bytes: Option<u64>) -> u64 {
        let recent = self.0.iter().filter(|sample| sample.at.elapsed() < SWEEP_TIME);
        let forecasts = recent.chain([&now]).filter_map(|sample| {
            let unswept_bytes = sample.stored_bytes.checked_sub(referenced_bytes?)?;
            (unswept_bytes > 0).then(|| sample.free_bytes.saturating_add(unswept_bytes))
        });
        forecasts.fold(now.free_bytes, u64::max)
    }
}
