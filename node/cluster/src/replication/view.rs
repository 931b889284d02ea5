//! What this node has observed of each other member, and how old that knowledge is. Polls and transfers write here; this module does no I/O.
//!
//! Invariants: an observation is kept until a newer one replaces it or the member leaves, so silence never erases knowledge. A
//! member that was never observed is unknown, which is neither silent nor full.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_planner::reports::NodeSpace;
use quorumfs_proto::NodeId;

/// Time for which transfers avoid a member after its latest [`Trouble`].
const AVOID_TIME: Duration = Duration::from_secs(5);

/// How a transfer to or from a member went wrong.
#[derive(Clone, Copy)]
pub enum Trouble {
    /// It failed or lagged. Other members take its replicas, and fetches try it last.
    Failed,
    /// It did not relay a chunk, and is left out of chains.
    BrokeChain,
    /// It is full or behind. It goes last in chains, where it uses none of this node's bandwidth.
    Overloaded,
}

/// The observations of one member.
#[derive(Clone, Copy, Default)]
pub struct Observed {
    /// Since when all probes have failed.
    pub silent_since: Option<Instant>,
    /// The latest report of its space and disks, and when that was requested.
    pub space: Option<(Instant, NodeSpace)>,
    /// The highest feature level that it supports, according to that report.
    pub feature_level: u32,
    /// Whether it made that report as the leader of a full cluster.
    pub is_cluster_full: bool,
    /// When each kind of [`Trouble`] last occurred.
    troubles: [Option<Instant>; 3],
    /// When the latest failed request for a report was sent.
    pub unanswered_at: Option<Instant>,
    /// The progress of its log.
    pub log: IndexProgress,
}

impl Observed {
    /// Whether there is a report of its space that is younger than `age_max`.
    pub fn has_report(&self, age_max: Duration) -> bool {
        self.space.is_some_and(|(at, _)| at.elapsed() < age_max)
    }
}

/// Measures for how long a log index has stood still although it should advance.
#[derive(Clone, Copy, Default)]
pub struct IndexProgress {
    behind: Option<(u64, Instant)>,
}

impl IndexProgress {
    /// Records that the index has `reached` a value, and should reach `due` if that is known.
    pub fn note(&mut self, reached: u64, due: Option<u64>) {
        let unmoved = self.behind.filter(|(index, _)| *index == reached);
        self.behind = match due {
            None => unmoved,
            // An uncommitted entry that was due may have been truncated.
            Some(due) if reached >= due => None,
            Some(_) => unmoved.or_else(|| Some((reached, Instant::now()))),
        };
    }

    /// Returns for how long the index has been behind without advancing.
    pub fn stuck_for(&self) -> Duration {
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

    /// Returns the observations of `node`.
    pub fn get(&self, node: NodeId) -> Observed {
        self.0.lock().get(&node).copied().unwrap_or_default()
    }

    /// Records that a transfer went wrong at `node`.
    pub fn note(&self, node: NodeId, trouble: Trouble) {
        self.update(node, |known| {
            known.troubles[trouble as usize] = Some(Instant::now())
        });
    }

    /// Returns the members that had `trouble` recently.
    pub fn having(&self, trouble: Trouble) -> BTreeSet<NodeId> {
        let all = self.0.lock();
        let is_recent =
            |known: &Observed| known.troubles[trouble as usize].is_some_and(|at| at.elapsed() < AVOID_TIME);
        all.iter()
            .filter_map(|(node, known)| is_recent(known).then_some(*node))
            .collect()
    }

    /// Returns the observations of `members`, and forgets those of other nodes.
    pub fn of(&self, members: &[NodeId]) -> BTreeMap<NodeId, Observed> {
        let mut all = self.0.lock();
        all.retain(|node, _| members.contains(node));
        all.clone()
    }

    /// Returns for how long all probes of `node` have failed, if the last one has. The node may be back since.
    pub fn silence_of(&self, node: NodeId) -> Option<Duration> {
        Some(self.get(node).silent_since?.elapsed())
    }
}
