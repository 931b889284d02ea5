//! The assignment of chunks to nodes, as far as this node has applied the log.
//!
//! A [`Layout`] computes the holders of a chunk. With a layout table there is one, which includes the table's plan. Without a table,
//! [`Placement`] knows the layouts of the applied voters and of planned voters ([`Placement::prepare_for`]). The node fetches and keeps
//! what it should hold under any of them. Whether a chunk is durable is a separate question, which [`Placement::quorum`] answers.
//!
//! A replica that no layout assigns to this node is deleted ([`Placement::drop_replicas_at`]) when all holders have the chunk.
//! Invariant: at any moment there is a layout all of whose holders have the chunk on disk. Three rules maintain it. A node's report
//! of held chunks carries an epoch, which is the log index of its layout. After reporting, the node deletes nothing on the basis of
//! an older epoch. Epochs only increase.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_planner::quorum::ContentQuorum;
pub use quorumfs_proto::layout::Layout;
use quorumfs_proto::layout::{GROUP_COUNT, Group, GroupId, LayoutTable, Slot};
use quorumfs_proto::{ChunkId, Member, NodeId};
use tokio::sync::watch;
use tracing::error;

use quorumfs_consensus::{Consensus, members_at, voters_at};
use quorumfs_metadata::{MetadataStore, Position, Replicas};

/// Lifetime of a planned voter set after the last request. The leader repeats the request every few seconds until the change is
/// applied or it loses leadership.
const PREPARATION_MS: u64 = 600_000;
/// Maximum number of planned voter sets: three each (two for learners, one for a removal) for the current and previous leader.
const PLANS_MAX: usize = 6;
/// Interval at which the placement is checked for changes.
const CHECK_INTERVAL_MS: u64 = 250;

/// The placement at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacementSnapshot {
    /// Index of the log entry from which the active layouts come.
    pub epoch: u64,
    /// Increases whenever the set of chunks that this node should hold may have changed.
    pub share_version: u64,
    /// The layout of the table, or those of the voters: one, or two during a change of voters; none before the cluster exists.
    active: Vec<Layout>,
    /// Layouts that this node prepares for, sorted, so that equal placements compare as equal.
    planned: Vec<Layout>,
}

impl PlacementSnapshot {
    /// Whether `node`, which must be this node, should hold `chunk` under an active or planned layout. Always true if none is
    /// active.
    pub fn should_hold(&self, chunk: ChunkId, node: NodeId) -> bool {
        self.active.is_empty() || self.layouts().any(|layout| layout.is_holder(chunk, node))
    }

    /// Returns all nodes that should hold `chunk` under an active or planned layout.
    pub fn holders(&self, chunk: ChunkId) -> BTreeSet<NodeId> {
        self.layouts().flat_map(|layout| layout.holders(chunk)).collect()
    }

    /// Returns the active layout if it is the only one, as it always is with a table.
    pub fn stable(&self) -> Option<&Layout> {
        match self.active.as_slice() {
            [layout] if self.planned.is_empty() => Some(layout),
            _ => None,
        }
    }

    /// Returns the newest active layout.
    pub fn newest(&self) -> Option<&Layout> {
        self.active.last()
    }

    /// Whether every node holds every chunk under all active and planned layouts.
    pub fn is_everywhere(&self) -> bool {
        self.layouts().all(Layout::is_everywhere)
    }

    /// Whether `layout` is active or planned.
    pub fn includes(&self, layout: &Layout) -> bool {
        self.layouts().any(|known| known == layout)
    }

    /// Returns the layout table, if the cluster has one.
    pub fn table(&self) -> Option<&Arc<LayoutTable>> {
        self.newest()?.table()
    }

    /// Whether only the table's plan assigns `chunk` to `node`.
    pub fn is_moving_to(&self, chunk: ChunkId, node: NodeId) -> bool {
        let groups = self.table().into_iter().flat_map(|table| table.groups_of(chunk));
        groups
            .map(|group| group.is_holder(chunk, node.slot))
            .eq([false, true])
    }

    /// Whether both placements have a table, and assign the same chunks to `node`.
    fn has_same_share(&self, other: &PlacementSnapshot, node: NodeId) -> bool {
        let (Some(ours), Some(theirs)) = (self.table(), other.table()) else {
            return false;
        };
        let has_node = |layout: &Layout| layout.nodes().contains(&node);
        self.layouts().any(has_node) == other.layouts().any(has_node)
            && (0..GROUP_COUNT as GroupId)
                .all(|id| share_of(ours, id, node.slot) == share_of(theirs, id, node.slot))
    }

    fn layouts(&self) -> impl Iterator<Item = &Layout> {
        self.active.iter().chain(&self.planned)
    }
}

/// The chunks of one group that a slot should hold.
#[derive(PartialEq)]
enum Share<'a> {
    All,
    /// The chunks that these hashed groups assign to the slot.
    PartOf(Vec<&'a Group>),
}

fn share_of(table: &LayoutTable, id: GroupId, slot: Slot) -> Share<'_> {
    let own = || {
        table
            .current_and_planned(id)
            .filter(|group| group.slots.contains(&slot))
    };
    if own().any(|group| group.is_listed() || group.pinned.contains(&slot)) {
        Share::All
    } else {
        Share::PartOf(own().collect())
    }
}

/// The cached placement, and the metadata from which it was decoded.
struct State {
    own: NodeId,
    membership: Option<bytes::Bytes>,
    replicas: Replicas,
    /// The placement of the applied state, without plans.
    applied: PlacementSnapshot,
    /// Planned voters, with the time until which this node prepares for them.
    planned_voters: Vec<(BTreeSet<NodeId>, Instant)>,
    snapshot: Arc<PlacementSnapshot>,
}

impl State {
    /// Adds or renews a plan.
    fn prepare_for(&mut self, voters: BTreeSet<NodeId>, expires: Instant) {
        match self.planned_voters.iter_mut().find(|(known, _)| *known == voters) {
            Some((_, until)) => *until = expires,
            None => {
                if self.planned_voters.len() == PLANS_MAX {
                    // The plan that expires first is dropped.
                    self.planned_voters.sort_by_key(|(_, until)| *until);
                    self.planned_voters.remove(0);
                }
                self.planned_voters.push((voters, expires));
            }
        }
        self.compose();
    }

    /// Combines the applied placement and the plans.
    fn compose(&mut self) {
        if self.applied.table().is_some() {
            self.planned_voters.clear();
        }
        let mut snapshot = self.applied.clone();
        snapshot.share_version = self.snapshot.share_version;
        let replicas = self.replicas.count;
        let layout = |(voters, _): &(BTreeSet<NodeId>, Instant)| Layout::new(voters.clone(), replicas);
        let PlacementSnapshot { active, planned, .. } = &mut snapshot;
        planned.extend(self.planned_voters.iter().map(layout));
        planned.retain(|layout| !active.contains(layout));
        planned.sort_by(|a, b| a.nodes().cmp(b.nodes()));
        planned.dedup();
        if *self.snapshot != snapshot {
            snapshot.share_version += u64::from(!snapshot.has_same_share(&self.snapshot, self.own));
            self.snapshot = Arc::new(snapshot);
        }
    }
}

/// The placement as known to this node; the module documentation has its invariants.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct Placement {
    own: NodeId,
    metadata: Arc<MetadataStore>,
    consensus: Consensus,
    // Locked only for comparisons and to decode a change.
    state: Mutex<State>,
    changes: watch::Sender<Arc<PlacementSnapshot>>,
    /// Keeps replicas from being deleted while this node reports which chunks it holds.
    held_lock: Mutex<()>,
    /// The voter sets of [`Placement::require_also`].
    next_voters: Mutex<Vec<Weak<BTreeSet<NodeId>>>>,
    /// The members whose last health probe failed, and since when their probes have been failing.
    silent: Mutex<BTreeMap<NodeId, Instant>>,
}

impl Placement {
    /// Creates the placement from the current metadata.
    pub fn new(consensus: Consensus, metadata: Arc<MetadataStore>) -> Arc<Placement> {
        let (position, replicas, table) = metadata.position_and_replicas();
        let own = consensus.id();
        let applied = applied(own, &position, replicas, table);
        let snapshot = Arc::new(applied.clone());
        Arc::new(Placement {
            own,
            metadata,
            consensus,
            state: Mutex::new(State {
                own,
                membership: position.membership,
                replicas,
                applied,
                planned_voters: Vec::new(),
                snapshot: Arc::clone(&snapshot),
            }),
            changes: watch::Sender::new(snapshot),
            held_lock: Mutex::new(()),
            next_voters: Mutex::default(),
            silent: Mutex::default(),
        })
    }

    /// Returns the current placement.
    pub fn snapshot(&self) -> Arc<PlacementSnapshot> {
        let (position, replicas, table) = self.metadata.position_and_replicas();
        let mut state = self.state.lock();
        let epoch_of = |table: Option<&Arc<LayoutTable>>| table.map(|table| table.epoch);
        if state.membership != position.membership
            || state.replicas != replicas
            || epoch_of(state.applied.table()) != epoch_of(table.as_ref())
        {
            let now = applied(self.own, &position, replicas, table);
            // Concurrent callers may arrive here in any order.
            if now.epoch >= state.applied.epoch {
                state.membership = position.membership;
                state.replicas = replicas;
                state.applied = now;
                state.compose();
            }
        }
        Arc::clone(&state.snapshot)
    }

    /// Returns the layout table, if the cluster has one.
    pub fn table(&self) -> Option<Arc<LayoutTable>> {
        self.metadata.layout()
    }

    /// Returns the index of the last applied log entry.
    pub(super) fn applied_index(&self) -> u64 {
        self.metadata.position().index
    }

    /// Returns the rule that decides now whether a chunk has enough replicas (P2).
    pub fn quorum(&self) -> ContentQuorum {
        // These are read first, because they are released when Raft has them.
        let next = Vec::from_iter(self.next_voters.lock().iter().filter_map(Weak::upgrade));
        let (voter_sets, members) = self.consensus.voters_and_members();
        let mut voter_sets = voter_sets.into_sets();
        voter_sets.extend(next.into_iter().map(Arc::unwrap_or_clone));
        ContentQuorum {
            voter_sets,
            members,
            table: self.table(),
        }
    }

    /// Makes [`Placement::quorum`] on this node require enough replicas for `voters` too, until they are dropped.
    pub(super) fn require_also(&self, voters: &Arc<BTreeSet<NodeId>>) {
        let mut next = self.next_voters.lock();
        next.retain(|voters| voters.strong_count() > 0);
        next.push(Arc::downgrade(voters));
    }

    /// Returns the configured number of replicas of each chunk.
    pub fn replicas(&self) -> u8 {
        self.metadata.position_and_replicas().1.count
    }

    /// Returns the feature level of the cluster; 0 if it cannot be read.
    pub fn feature_level(&self) -> u32 {
        self.metadata.view().map_or(0, |view| view.feature_level())
    }

    /// Returns the number of replicas of each chunk with the current voters.
    pub fn copies(&self) -> usize {
        self.snapshot().newest().map_or(1, Layout::copies)
    }

    /// Whether this node should hold `chunk`.
    pub fn should_hold(&self, chunk: ChunkId) -> bool {
        self.snapshot().should_hold(chunk, self.own)
    }

    /// Plans for the voter set `voters`: for the next [`PREPARATION_MS`], this node fetches and keeps the chunks that it would hold
    /// under that set. Returns the set's layout. Has no effect with a table.
    pub fn prepare_for(&self, voters: BTreeSet<NodeId>) -> Layout {
        let expires = Instant::now() + Duration::from_millis(PREPARATION_MS);
        self.state.lock().prepare_for(voters.clone(), expires);
        self.publish();
        Layout::new(voters, self.replicas())
    }

    /// Records whether `node` has responded to a health probe.
    pub fn note_probe(&self, node: NodeId, has_responded: bool) {
        if has_responded {
            self.silent.lock().remove(&node);
        } else {
            self.silent.lock().entry(node).or_insert_with(Instant::now);
        }
    }

    /// Returns the members whose last health probe failed. They may be back, so this is only a reason to try others first.
    pub fn silent(&self) -> BTreeSet<NodeId> {
        self.silent.lock().keys().copied().collect()
    }

    /// Returns for how long all health probes of `node` have failed.
    pub fn silence_of(&self, node: NodeId) -> Duration {
        self.silent
            .lock()
            .get(&node)
            .map_or(Duration::ZERO, Instant::elapsed)
    }

    /// Returns the other members in the order in which to fetch `chunk` from them: its holders first, and silent members last.
    pub fn fetch_order(&self, chunk: ChunkId) -> Vec<Member> {
        let snapshot = self.snapshot();
        let mut others = self.consensus.members();
        others.retain(|member| member.id != self.own);
        if !others.is_empty() {
            let first = (chunk.counter % others.len() as u64) as usize;
            others.rotate_left(first);
        }
        if !snapshot.is_everywhere() {
            let places = snapshot.holders(chunk);
            // Planned holders may not have the chunk yet. The rank spreads the load evenly over the current ones.
            let of_table = snapshot.newest().filter(|layout| layout.table().is_some());
            let current = of_table.map_or_else(Vec::new, |layout| layout.ranked_holders(chunk));
            let rank = |id| current.iter().position(|node| *node == id).unwrap_or(usize::MAX);
            others.sort_by_key(|member| (rank(member.id), !places.contains(&member.id)));
        }
        // A machine without power remains a holder until its groups are rebuilt, and each fetch from it would wait for a timeout.
        let silent = self.silent();
        others.sort_by_key(|member| silent.contains(&member.id));
        others
    }

    /// Returns the result of `read_held`, which looks up local chunks, together with the current epoch. No replica is deleted in
    /// between.
    pub fn with_epoch<T>(&self, read_held: impl FnOnce() -> T) -> (u64, T) {
        let _guard = self.held_lock.lock();
        (self.snapshot().epoch, read_held())
    }

    /// Calls `drop_replicas` if the placement is stable and still at `epoch`. Returns `None` otherwise.
    pub fn drop_replicas_at<T>(&self, epoch: u64, drop_replicas: impl FnOnce() -> T) -> Option<T> {
        let _guard = self.held_lock.lock();
        let snapshot = self.snapshot();
        (snapshot.epoch == epoch && snapshot.stable().is_some()).then(drop_replicas)
    }

    /// Returns a receiver of changes of the placement.
    pub fn changes(&self) -> watch::Receiver<Arc<PlacementSnapshot>> {
        self.changes.subscribe()
    }

    /// Publishes changes and drops expired plans; never returns.
    pub async fn run(self: Arc<Self>) {
        loop {
            tokio::time::sleep(Duration::from_millis(CHECK_INTERVAL_MS)).await;
            {
                let mut state = self.state.lock();
                let newest = state.applied.newest().map(|layout| layout.nodes().clone());
                // A plan ends when its voters are the newest applied ones.
                state
                    .planned_voters
                    .retain(|(voters, expires)| *expires > Instant::now() && Some(voters) != newest.as_ref());
                state.compose();
            }
            self.publish();
        }
    }

    fn publish(&self) {
        let snapshot = self.snapshot();
        self.changes.send_if_modified(|published| {
            let differs = *published != snapshot;
            *published = snapshot;
            differs
        });
    }
}

/// Returns the placement of the applied state. Without a table, a node that is not a voter prepares to become one.
fn applied(
    own: NodeId,
    position: &Position,
    replicas: Replicas,
    table: Option<Arc<LayoutTable>>,
) -> PlacementSnapshot {
    let (since, sets) = voters_at(position).unwrap_or_else(|error| {
        // A node without a layout holds everything and deletes nothing.
        error!(%error, "cannot decode the membership; this node keeps all chunks");
        (0, Vec::new())
    });
    let epoch = since.max(replicas.since_index);
    if let (Some(table), Some(oldest), Ok(members)) = (table, sets.first(), members_at(position)) {
        return PlacementSnapshot {
            epoch: epoch.max(table.epoch),
            share_version: 0,
            active: vec![Layout::of_table(table, newest_incarnations(members, oldest))],
            planned: Vec::new(),
        };
    }
    let layout = |voters: BTreeSet<NodeId>| Layout::new(voters, replicas.count);
    let mut planned = Vec::new();
    if let Some(newest) = sets.last().filter(|voters| !voters.contains(&own)) {
        let mut with_own = newest.clone();
        with_own.retain(|voter| voter.slot != own.slot);
        with_own.insert(own);
        planned.push(layout(with_own));
    }
    PlacementSnapshot {
        epoch,
        share_version: 0,
        active: sets.into_iter().map(layout).collect(),
        planned,
    }
}

/// Returns one member for each slot. A slot has two only while a learner is replacing one of the `oldest` voters.
fn newest_incarnations(mut members: Vec<NodeId>, oldest: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    members.sort_by_key(|member| oldest.contains(member));
    let mut by_slot = BTreeMap::new();
    for member in members {
        by_slot.entry(member.slot).or_insert(member);
    }
    by_slot.into_values().collect()
}

#[cfg(test)]
mod tests;
