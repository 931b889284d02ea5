//! Facts for choosing the next leader, and the preferred order of successors.
//!
//! This crate does not know why one node is preferred to another.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_proto::NodeId;

use super::Consensus;

/// Maximum time to wait for a voter to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// A voter is current if it is at most this far behind. A successor has only the minimum election timeout to
/// flush the leader's last entries; after that, any node may win the election.
pub const LAG_MAX: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub struct Succession {
    ranks: Mutex<BTreeMap<NodeId, usize>>,
    last_slow_flush: Mutex<Option<Instant>>,
}

impl Succession {
    /// Sorts `candidates` by rank. Candidates of equal rank keep their order.
    pub fn sorted(&self, candidates: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
        let mut candidates = Vec::from_iter(candidates);
        let ranks = self.ranks.lock();
        candidates.sort_by_key(|id| ranks.get(id).copied().unwrap_or(usize::MAX));
        candidates
    }

    /// Records a log flush slow enough to make a leader transfer leadership.
    pub fn note_slow_flush(&self) {
        *self.last_slow_flush.lock() = Some(Instant::now());
    }
}

impl Consensus {
    /// Sets the order in which [`Consensus::transfer_to_any`] tries its candidates: the lowest rank first,
    /// unranked nodes last.
    pub fn rank_successors(&self, ranks: BTreeMap<NodeId, usize>) {
        *self.0.succession.ranks.lock() = ranks;
    }

    /// Returns the time since this node last saw a slow flush of its log, as leader or as follower.
    pub fn time_since_slow_flush(&self) -> Option<Duration> {
        self.0.succession.last_slow_flush.lock().map(|at| at.elapsed())
    }

    /// Whether this node has begun to transfer leadership in the current term.
    pub fn has_begun_transfer(&self) -> bool {
        let term = self.term();
        *self.0.transfer_term.lock() == Some(term)
    }

    /// Waits briefly until `voter` is current enough to take over from this leader, and returns whether it
    /// is.
    #[quorumfs_macros::compiled_once]
    pub async fn wait_until_current(&self, voter: NodeId) -> bool {
        let began = Instant::now();
        while self.is_leader() && began.elapsed() < CATCH_UP_TIMEOUT {
            let required = self.metrics().cluster_committed;
            if self
                .within(LAG_MAX, || self.matched_by(voter) >= Some(required))
                .await
            {
                return true;
            }
        }
        false
    }
}
