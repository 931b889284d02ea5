//! The member table: what this node has observed of each member, and how old that knowledge is. Probes, polls
//! and transfers write here; this module does no I/O.
//!
//! Invariants: an observation is kept until a newer one replaces it or the member leaves, so silence never
//! erases knowledge. A member that was never observed is unknown, which is neither silent nor full.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_planner::reports::NodeSpace;
use quorumfs_proto::NodeId;

use super::peer_health::PeerHealth;
use super::report::MemberReport;

/// Time for which transfers avoid a member after its latest [`Trouble`].
const AVOID_TIME: Duration = Duration::from_secs(5);

/// How a transfer to or from a member went wrong.
#[derive(Clone, Copy)]
pub enum Trouble {
    /// It failed or lagged. Other members take its replicas, and fetches try it last.
    Failed,
    /// It did not forward a chunk, and is left out of chains.
    BrokeChain,
    /// It is full or behind. It goes last in chains, where it uses none of this node's bandwidth.
    Overloaded,
}

/// The observations of one member.
#[derive(Default)]
pub struct Observed {
    /// The results of the probes; `None` until the first has completed.
    pub(crate) probes: Option<PeerHealth>,
    /// The start and the result of the latest request for a full report.
    pub status: Option<(Instant, Result<Arc<MemberReport>, String>)>,
    /// The latest report of its space and disks, and when that was requested.
    pub space: Option<(Instant, NodeSpace)>,
    /// The highest feature level that it supports, according to that report.
    pub feature_level: u32,
    /// Whether it made that report as the leader of a full cluster.
    pub is_cluster_full: bool,
    /// When each kind of [`Trouble`] last occurred.
    troubles: [Option<Instant>; 3],
    /// The progress of its log.
    pub log: IndexProgress,
}

impl Observed {
    /// Returns its full report, unless the latest request for one has failed.
    pub fn report(&self) -> Option<&Arc<MemberReport>> {
        self.status.as_ref()?.1.as_ref().ok()
    }

    /// Whether a request for a full report has failed that was sent at or after `time`.
    pub fn has_failed_since(&self, time: Instant) -> bool {
        matches!(self.status, Some((at, Err(_))) if at >= time)
    }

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

    /// Returns what `read` finds in the observations of `node`, if there are any.
    pub fn get<T>(&self, node: NodeId, read: impl FnOnce(&Observed) -> Option<T>) -> Option<T> {
        read(self.0.lock().get(&node)?)
    }

    /// Returns what `read` finds in the observations of each member, all at one moment.
    pub fn collect<T>(&self, read: impl Fn(&Observed) -> Option<T>) -> BTreeMap<NodeId, T> {
        let all = self.0.lock();
        all.iter()
            .filter_map(|(node, known)| Some((*node, read(known)?)))
            .collect()
    }

    /// Records the results of a round of status requests that `began` at one time. They appear together,
    /// because the leader compares the members' applied indexes. Rounds can overlap.
    pub fn publish(&self, began: Instant, round: Vec<(NodeId, Result<Arc<MemberReport>, String>)>) {
        let mut all = self.0.lock();
        for (node, result) in round {
            let status = &mut all.entry(node).or_default().status;
            status.take_if(|(requested, _)| *requested <= began);
            status.get_or_insert((began, result));
        }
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

    /// Forgets the nodes that are no longer `members`.
    pub fn retain(&self, members: &BTreeSet<NodeId>) {
        self.0.lock().retain(|node, _| members.contains(node));
    }

    /// Returns for how long all probes of `node` have failed, if the last one has. The node may be back
    /// since.
    pub fn silence_of(&self, node: NodeId) -> Option<Duration> {
        self.get(node, |known| {
            Some(known.probes.as_ref()?.failing_since?.elapsed())
        })
    }
}
