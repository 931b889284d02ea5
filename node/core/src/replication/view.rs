//! What this node has observed of each other member, and how old that knowledge is. The pollers write here; this module does no I/O.
//!
//! Invariants: an observation is kept until a newer one replaces it or the member leaves, so silence never erases knowledge. A
//! member that was never observed is unknown, which is neither silent nor full.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_planner::reports::NodeSpace;
use quorumfs_proto::NodeId;

/// The observations of one member.
#[derive(Clone, Copy, Default)]
pub struct Observed {
    /// Since when all probes have failed.
    pub silent_since: Option<Instant>,
    /// The latest report of its space and disks, and when that was requested.
    pub space: Option<(Instant, NodeSpace)>,
    /// When the latest failed request for a report was sent.
    pub unanswered_at: Option<Instant>,
    /// The log index that it has flushed and applied, and since when it has stood there although more is committed.
    behind: Option<(u64, Instant)>,
}

impl Observed {
    /// Records that the member has `reached` an index while `due` is committed. Returns for how long it has been stuck there.
    pub fn note_progress(&mut self, reached: u64, due: Option<u64>) -> Duration {
        let unmoved = self.behind.filter(|(index, _)| *index == reached);
        self.behind = unmoved.or_else(|| (Some(reached) < due).then(|| (reached, Instant::now())));
        self.behind.map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }
}

/// The observations of all members.
#[derive(Default)]
pub struct MemberView(Mutex<BTreeMap<NodeId, Observed>>);

impl MemberView {
    /// Records an observation of `node`.
    pub fn update<T>(&self, node: NodeId, observe: impl FnOnce(&mut Observed) -> T) -> T {
        observe(self.0.lock().entry(node).or_default())
    }

    /// Returns the observations of `members`, and forgets those of other nodes.
    pub fn of(&self, members: &[NodeId]) -> BTreeMap<NodeId, Observed> {
        let mut all = self.0.lock();
        all.retain(|node, _| members.contains(node));
        all.clone()
    }

    /// Returns for how long all probes of `node` have failed, if the last one has. The node may be back since.
    pub fn silence_of(&self, node: NodeId) -> Option<Duration> {
        Some(self.0.lock().get(&node)?.silent_since?.elapsed())
    }
}
