//! Sends entries in batches to the *spare* followers: those without which fast commits reach a quorum.
//!
//! An entry in a batch costs both sides a fifth of one that travels alone. openraft builds a request when its
//! stream is polled, so a stream only has to pause.
//!
//! Invariants:
//! - Only speed depends on this module. A commit still needs a quorum that has the entry on disk.
//! - A follower pauses only while others that are about as fast complete a quorum, and never while it lacks
//!   committed entries that did not fit into its last request.
//! - A commit waits for a paused follower for at most two ticks, and then that follower stays prompt for a
//!   while.

use std::collections::{BTreeMap, VecDeque};
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use quorumfs_proto::NodeId;
use tokio::time::{Instant, sleep};

use super::credentials::Introducer;
use super::types::TypeConfig;
use super::voters::VoterSets;

/// The interval at which a paused stream checks that commits go on, and so the slowest commit that counts as
/// fast.
const TICK: Duration = Duration::from_millis(2);
/// The longest pause.
const BATCH_TIME: Duration = Duration::from_millis(10);
/// The time without pauses after a commit was late. The leader's own disk may be too slow for the quorum.
const PROMPT_TIME: Duration = Duration::from_millis(50);

/// The recent speed of each follower. Clones share it.
#[derive(Clone, Default)]
pub struct Followers(Arc<Mutex<BTreeMap<NodeId, Follower>>>);

#[derive(Default)]
struct Follower {
    /// When each unanswered request was sent, if it has entries.
    unanswered: VecDeque<Option<Instant>>,
    /// The moving average of the time from sending entries to their acknowledgement.
    latency: Duration,
    acknowledged_at: Option<Instant>,
    is_paused: bool,
}

impl Follower {
    /// Whether a quorum with this follower is about as fast as one with another that has this `latency`.
    fn replaces(&self, latency: Duration) -> bool {
        !self.is_paused
            && self.latency < TICK.min(latency * 5 / 4)
            && self.acknowledged_at.is_some_and(|at| at.elapsed() < TICK)
    }
}

/// The pace of the stream of entries to one follower.
pub struct Pace {
    followers: Followers,
    leader: NodeId,
    node: NodeId,
    raft: Introducer,
}

impl Followers {
    /// Begins a new stream from `leader` to `node`.
    pub fn pace(&self, leader: NodeId, node: NodeId, raft: Introducer) -> Arc<Pace> {
        self.0.lock().insert(node, Follower::default());
        Arc::new(Pace {
            followers: self.clone(),
            leader,
            node,
            raft,
        })
    }

    /// Marks `node` as paused if the other followers complete a quorum with `leader`, and returns that.
    fn try_pause(&self, leader: NodeId, node: NodeId, voters: impl FnOnce() -> VoterSets) -> bool {
        let mut all = self.0.lock();
        let latency = all.entry(node).or_default().latency;
        let replaces =
            |other: &NodeId| *other != node && all.get(other).is_some_and(|it| it.replaces(latency));
        let is_spare =
            all.keys().any(replaces) && voters().is_quorum(|voter| *voter == leader || replaces(voter));
        all.entry(node).or_default().is_paused = is_spare;
        is_spare
    }
}

impl Pace {
    fn update(&self, change: impl FnOnce(&mut Follower)) {
        change(self.followers.0.lock().entry(self.node).or_default());
    }

    /// Records that `request` is being sent.
    pub fn sends(&self, request: &AppendEntriesRequest<TypeConfig>) {
        let at = (!request.entries.is_empty()).then(Instant::now);
        self.update(|follower| follower.unanswered.push_back(at));
    }

    /// Records the response to the oldest request.
    pub fn answered(&self) {
        self.update(|follower| {
            if let Some(sent_at) = follower.unanswered.pop_front().flatten() {
                // One stall must not count for long.
                follower.latency = (follower.latency * 15 + sent_at.elapsed().min(4 * TICK)) / 16;
                follower.acknowledged_at = Some(Instant::now());
            }
        });
    }

    /// Forwards `requests`, with a pause after each while the follower is spare.
    pub fn batched(
        self: Arc<Self>,
        mut requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    ) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static {
        Box::pin(async_stream::stream! {
            let mut prompt_until = Instant::now();
            while let Some(request) = requests.next().await {
                let last = request.entries.last().map(|entry| entry.log_id);
                let is_current = last.is_some() && last >= request.leader_commit;
                yield request;
                if is_current && Instant::now() >= prompt_until && self.pause().await {
                    prompt_until = Instant::now() + PROMPT_TIME;
                }
            }
        })
    }

    /// Waits while the follower is spare, for at most [`BATCH_TIME`]. Returns whether a commit was late.
    async fn pause(&self) -> bool {
        let Some(metrics) = self.raft.metrics.get() else {
            return false;
        };
        let voters = || VoterSets::of(metrics.borrow_watched().membership_config.membership());
        let progress = || {
            let metrics = metrics.borrow_watched();
            (metrics.last_applied.map(|id| id.index), metrics.last_log_index)
        };
        let _paused = DropGuard::new((), |()| self.update(|follower| follower.is_paused = false));
        let began = Instant::now();
        while began.elapsed() < BATCH_TIME && self.followers.try_pause(self.leader, self.node, voters) {
            let (applied_before, _) = progress();
            sleep(TICK).await;
            let (applied, last) = progress();
            if applied == applied_before {
                return applied < last;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::types::VoterId;

    /// Returns the slots that pause, if slot 1 leads `voters` nodes, and the others from slot 2 on have just
    /// answered with these latencies in microseconds.
    fn pausing(voters: u64, latencies: &[u64]) -> Vec<u64> {
        let node = |slot: u64| VoterId::from(slot).0;
        let followers = Followers::default();
        for (slot, latency) in (2..).zip(latencies) {
            let follower = Follower {
                latency: Duration::from_micros(*latency),
                acknowledged_at: Some(Instant::now() + Duration::from_hours(1)),
                ..Follower::default()
            };
            followers.0.lock().insert(node(slot), follower);
        }
        let voters = || VoterSets::from_iter([BTreeSet::from_iter((1..=voters).map(node))]);
        let slots = 2..2 + latencies.len() as u64;
        Vec::from_iter(slots.filter(|slot| followers.try_pause(node(1), node(*slot), voters)))
    }

    #[test]
    fn a_quorum_of_the_fastest_stays_prompt() {
        assert_eq!(pausing(3, &[300, 300]), [2]);
        assert_eq!(pausing(3, &[200, 1_500]), [3]);
        assert_eq!(pausing(5, &[300, 300, 300, 300]), [2, 3]);
        assert!(pausing(3, &[3_000, 9_000]).is_empty(), "commits are slow");
        assert!(
            !pausing(2, &[300, 100]).contains(&2),
            "a learner does not replace a voter"
        );
    }
}
