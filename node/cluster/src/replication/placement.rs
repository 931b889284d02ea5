//! The assignment of chunks to nodes, as far as this node has applied the log.
//!
//! A [`Layout`] computes the holders of a chunk. With a layout table there is one, which includes the table's
//! plan. Until all members support a table, there is one for each set of voters, and the node keeps what it
//! should hold under any of them. Whether a chunk is durable is a separate question, which
//! [`Placement::quorum`] answers.
//!
//! A replica that no layout assigns to this node is deleted ([`Placement::drop_replicas_at`]) when all
//! holders have the chunk. Invariant: at any moment there is a layout all of whose holders have the chunk on
//! disk. Three rules maintain it. A node's report of held chunks carries an epoch, which is the log index of
//! its layout. After reporting, the node deletes nothing on the basis of an older epoch. Epochs only
//! increase.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use itertools::Itertools as _;
use parking_lot::Mutex;
use quorumfs_planner::quorum::ContentQuorum;
pub use quorumfs_proto::layout::Layout;
use quorumfs_proto::layout::{GROUP_COUNT, Group, GroupId, LayoutTable, Participation, Slot};
use quorumfs_proto::{ChunkId, Member, NodeId};
use quorumfs_runtime::Tasks;
use quorumfs_runtime::{Step, StepResult};
use tokio::sync::watch;
use tracing::error;

use super::view::MemberView;
use quorumfs_consensus::{Consensus, members_at, voters_at};
use quorumfs_metadata::{MetadataStore, Position, Replicas};

/// Minimum time between two checks of the placement while entries are being applied.
const GATHER_TIME: Duration = Duration::from_millis(125);

/// The placement at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacementSnapshot {
    /// Index of the log entry from which the active layouts come.
    pub epoch: u64,
    /// Increases whenever the set of chunks that this node should hold may have changed.
    pub share_version: u64,
    /// The layout of the table, or those of the voters: one, or two during a change of voters; none before
    /// the cluster exists.
    active: Vec<Layout>,
}

impl PlacementSnapshot {
    /// Whether `node`, which must be this node, should hold `chunk` under an active layout. Always true if
    /// none is active.
    pub fn should_hold(&self, chunk: ChunkId, node: NodeId) -> bool {
        self.active.is_empty() || self.active.iter().any(|layout| layout.is_holder(chunk, node))
    }

    /// Returns all nodes that should hold `chunk` under an active layout.
    pub fn holders(&self, chunk: ChunkId) -> BTreeSet<NodeId> {
        self.active
            .iter()
            .flat_map(|layout| layout.holders(chunk))
            .collect()
    }

    /// Returns the active layout if it is the only one, as it always is with a table.
    pub fn stable(&self) -> Option<&Layout> {
        match self.active.as_slice() {
            [layout] => Some(layout),
            _ => None,
        }
    }

    /// Returns the newest active layout.
    pub fn newest(&self) -> Option<&Layout> {
        self.active.last()
    }

    /// Whether every node holds every chunk under all active layouts.
    pub fn is_everywhere(&self) -> bool {
        self.active.iter().all(Layout::is_everywhere)
    }

    /// Returns the layout table, if the cluster has one.
    pub fn table(&self) -> Option<&Arc<LayoutTable>> {
        self.newest()?.table()
    }

    /// Whether a new incarnation has taken the slot of `node`, which is a member only until that one gets its
    /// vote.
    pub fn is_replaced(&self, node: NodeId) -> bool {
        self.newest()
            .and_then(|layout| layout.node_in(node.slot))
            .is_some_and(|current| current != node)
    }

    /// Whether the table marks `node` as leaving.
    pub fn is_leaving(&self, node: NodeId) -> bool {
        let record = self.table().and_then(|table| table.members.get(&node.slot));
        record.is_some_and(|record| record.participation == Participation::Leaving)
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
        self.active.iter().any(has_node) == other.active.iter().any(has_node)
            && self.is_leaving(node) == other.is_leaving(node)
            && (0..GROUP_COUNT as GroupId)
                .all(|id| share_of(ours, id, node.slot) == share_of(theirs, id, node.slot))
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
    membership: Option<bytes::Bytes>,
    replicas: Replicas,
    snapshot: Arc<PlacementSnapshot>,
}

/// The placement as known to this node; the module documentation has its invariants.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct Placement {
    own: NodeId,
    metadata: Arc<MetadataStore>,
    consensus: Consensus,
    // Locked only for comparisons and to decode a change.
    state: Mutex<State>,
    share_version: watch::Sender<u64>,
    /// Keeps replicas from being deleted while this node reports which chunks it holds.
    held_lock: Mutex<()>,
    /// The voter sets of [`Placement::require_also`].
    next_voters: Mutex<Vec<Weak<BTreeSet<NodeId>>>>,
    /// What is known of the other members.
    pub view: MemberView,
}

impl Placement {
    /// Creates the placement from the current metadata.
    pub(super) fn start(
        tasks: &Arc<Tasks>,
        consensus: Consensus,
        metadata: Arc<MetadataStore>,
    ) -> Arc<Placement> {
        let (position, replicas, table) = metadata.position_and_replicas();
        let snapshot = Arc::new(applied(&position, replicas, table));
        let placement = Arc::new(Placement {
            own: consensus.id(),
            metadata,
            consensus,
            state: Mutex::new(State {
                membership: position.membership,
                replicas,

                snapshot,
            }),
            share_version: watch::Sender::new(0),
            held_lock: Mutex::new(()),
            next_voters: Mutex::default(),
            view: MemberView::default(),
        });
        tasks
            .worker("placement", &placement)
            .on(|placement| placement.consensus.next_applied())
            .gathering(GATHER_TIME)
            .start(Self::publish);
        placement
    }

    /// Returns the current placement.
    pub fn snapshot(&self) -> Arc<PlacementSnapshot> {
        let (position, replicas, table) = self.metadata.position_and_replicas();
        let mut state = self.state.lock();
        let epoch_of = |table: Option<&Arc<LayoutTable>>| table.map(|table| table.epoch);
        if state.membership != position.membership
            || state.replicas != replicas
            || epoch_of(state.snapshot.table()) != epoch_of(table.as_ref())
        {
            let mut now = applied(&position, replicas, table);
            // Concurrent callers may arrive here in any order.
            if now.epoch >= state.snapshot.epoch {
                state.membership = position.membership;
                state.replicas = replicas;
                now.share_version =
                    state.snapshot.share_version + u64::from(!now.has_same_share(&state.snapshot, self.own));
                state.snapshot = Arc::new(now);
            }
        }
        Arc::clone(&state.snapshot)
    }

    /// Returns the layout table, if the cluster has one.
    pub fn table(&self) -> Option<Arc<LayoutTable>> {
        self.metadata.layout()
    }

    /// Returns the layout table, if weights and zones are in effect.
    pub fn enabled_table(&self) -> Option<Arc<LayoutTable>> {
        self.table().filter(|table| !table.is_paused())
    }

    /// Returns the holders of all chunks in a cluster that has no table yet.
    pub fn hashed_group(&self) -> Group {
        let layout = Layout::new(self.consensus.voters(), self.replicas());
        Group::hashed(layout.nodes().iter().map(|node| node.slot), layout.copies() as u8)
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

    /// Makes [`Placement::quorum`] on this node require enough replicas for `voters` too, until they are
    /// dropped.
    pub(super) fn require_also(&self, voters: &Arc<BTreeSet<NodeId>>) {
        let mut next = self.next_voters.lock();
        next.retain(|voters| voters.strong_count() > 0);
        next.push(Arc::downgrade(voters));
    }

    /// Returns the configured number of replicas of each chunk.
    pub fn replicas(&self) -> u8 {
        self.metadata.position_and_replicas().1.count
    }

    /// Returns the number of replicas of each chunk with the current voters.
    pub fn copies(&self) -> usize {
        self.snapshot().newest().map_or(1, Layout::copies)
    }

    /// Whether this node should hold `chunk`.
    pub fn should_hold(&self, chunk: ChunkId) -> bool {
        self.snapshot().should_hold(chunk, self.own)
    }

    /// Returns the other members in the order in which to fetch `chunk` from them: its holders first, and
    /// silent members last.
    pub fn fetch_order(&self, chunk: ChunkId) -> Vec<Member> {
        let snapshot = self.snapshot();
        let mut others = self.consensus.members();
        others.retain(|member| member.id != self.own);
        let first = chunk.counter as usize % others.len().max(1);
        others.rotate_left(first);
        if !snapshot.is_everywhere() {
            let places = snapshot.holders(chunk);
            // Planned holders may not have the chunk yet. The rank spreads the load evenly over the current
            // ones.
            let current = snapshot
                .newest()
                .map_or_else(Vec::new, |layout| layout.ranked_holders(chunk));
            let rank = |id| current.iter().position(|node| *node == id).unwrap_or(usize::MAX);
            others.sort_by_key(|member| (rank(member.id), !places.contains(&member.id)));
        }
        // A machine without power remains a holder until its groups are rebuilt, and each fetch from it would
        // wait for a timeout.
        others.sort_by_cached_key(|member| self.view.silence_of(member.id).is_some());
        others
    }

    /// Returns the result of `read_held`, which looks up local chunks, together with the current epoch. No
    /// replica is deleted in between.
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

    /// Returns a receiver of the changes of [`PlacementSnapshot::share_version`].
    pub fn share_versions(&self) -> watch::Receiver<u64> {
        self.share_version.subscribe()
    }

    /// Publishes the version of this node's share if it has changed.
    async fn publish(self: Arc<Self>) -> StepResult {
        let version = self.snapshot().share_version;
        self.share_version
            .send_if_modified(|published| std::mem::replace(published, version) != version);
        Ok(Step::Idle)
    }
}

/// Returns the placement of the applied state.
fn applied(position: &Position, replicas: Replicas, table: Option<Arc<LayoutTable>>) -> PlacementSnapshot {
    let decoded = voters_at(position).and_then(|voters| Ok((voters, members_at(position)?)));
    // A node without a layout holds everything and deletes nothing.
    let ((since, sets), members) = decoded
        .inspect_err(|error| error!(%error, "cannot decode the membership; this node keeps all chunks"))
        .unwrap_or_default();
    let nodes = sets.first().map(|oldest| newest_incarnations(members, oldest));
    let epoch = since
        .max(replicas.since_index)
        .max(table.as_ref().map_or(0, |table| table.epoch));
    let hashed = |voters: &BTreeSet<NodeId>| {
        let in_their_slots = nodes
            .iter()
            .flatten()
            .filter(|node| voters.iter().any(|voter| voter.slot == node.slot));
        Layout::new(in_their_slots.copied().collect(), replicas.count)
    };
    let active = match table {
        Some(table) => Vec::from_iter(nodes.map(|nodes| Layout::of_table(table, nodes))),
        None => sets.iter().map(hashed).collect(),
    };
    PlacementSnapshot {
        epoch,
        share_version: 0,
        active,
    }
}

/// Returns one member for each slot. A slot has two only while a learner is replacing one of the `oldest`
/// voters.
fn newest_incarnations(mut members: Vec<NodeId>, oldest: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    members.sort_by_key(|member| oldest.contains(member));
    members.into_iter().unique_by(|member| member.slot).collect()
}

#[cfg(test)]
mod tests;
