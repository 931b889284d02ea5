//! Tracks the followers that are catching up, and the log that the leader keeps for them.
//!
//! - A follower that receives a snapshot needs the log after that snapshot, however long the transfer takes.
//!   A transfer that stalls ends by itself.
//! - A follower that lags needs the log after its last entry. It loses that claim if it does not advance for
//!   [`PROGRESS_TIMEOUT`], or falls so much further behind that a snapshot is cheaper.
//! - A follower that was current when it fell silent has no claim.
//!
//! [`maintenance`](super::maintenance) decides whether the disk and the memory allow keeping that log.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Instant;

use openraft::RaftMetrics;
use parking_lot::Mutex;

use super::snapshot::PROGRESS_TIMEOUT;
use super::types::{TypeConfig, VoterId};
use super::wal::memory::LogMemory;

/// The progress of all followers. Clones share it.
#[derive(Clone, Default)]
pub struct Laggards(Arc<Mutex<BTreeMap<VoterId, Progress>>>);

#[derive(Default)]
struct Progress {
    /// The last entry that the follower has, or gets with its snapshot.
    index: u64,
    /// Alive while it gets that snapshot.
    transfer: Weak<()>,
    /// When it last advanced, unless that made it current.
    advanced: Option<Instant>,
    /// The least log that it has lacked since its last snapshot.
    least_backlog_bytes: u64,
    /// The commit index at the previous observation. A follower that has reached it is current.
    due: u64,
}

impl Laggards {
    /// Claims the log after entry `index` for `follower`, whose transfer lasts until the result is dropped.
    pub fn begin_transfer(&self, follower: VoterId, index: u64) -> Arc<()> {
        let transfer = Arc::new(());
        let progress = Progress {
            index,
            transfer: Arc::downgrade(&transfer),
            advanced: Some(Instant::now()),
            ..Progress::default()
        };
        self.0.lock().insert(follower, progress);
        transfer
    }

    /// Observes the followers, and returns the entry after which the slowest one with a claim needs `log`. A
    /// follower's backlog may grow by `growth_bytes_max`.
    pub fn needed_after(
        &self,
        metrics: &RaftMetrics<TypeConfig>,
        log: &LogMemory,
        growth_bytes_max: u64,
    ) -> Option<u64> {
        let mut followers = self.0.lock();
        let replication = metrics.replication.clone().unwrap_or_default();
        followers.retain(|id, _| replication.contains_key(id));
        let mut needed = Vec::new();
        for (id, matched) in replication {
            let progress = followers.entry(id).or_default();
            let matched = matched.map_or(0, |id| id.index);
            let backlog_bytes = log.bytes_after(Some(matched.max(progress.index)));
            if progress.transfer.strong_count() > 0 {
                progress.advanced = Some(Instant::now());
                progress.least_backlog_bytes = backlog_bytes;
            } else if matched > progress.index {
                progress.index = matched;
                progress.advanced = (matched < progress.due).then(Instant::now);
                progress.least_backlog_bytes = progress.least_backlog_bytes.min(backlog_bytes);
            }
            progress.due = metrics.cluster_committed.map_or(0, |id| id.index);
            if progress
                .advanced
                .is_some_and(|at| at.elapsed() < PROGRESS_TIMEOUT)
                && backlog_bytes < progress.least_backlog_bytes + growth_bytes_max
                && log.range().start <= progress.index + 1
            {
                needed.push(progress.index);
            }
        }
        needed.into_iter().min()
    }
}
