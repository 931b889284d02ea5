//! Online membership changes.
//!
//! A node joins as a learner: it receives the log and new chunks, and fetches the existing ones. With a layout table, a learner is a
//! full member; [`voting`] decides who votes, and [`departure`] removes members.
//!
//! Without a table only voters hold data. Once a learner has caught up, a joint-consensus change makes it a voter, replacing any
//! earlier incarnation in its slot. Nodes in new slots are promoted together so that the number of voters stays odd, because an even
//! number tolerates no additional failure.
//!
//! Invariants:
//! - A change of voters is proposed only if enough members for the new voters hold each chunk that was referenced a moment earlier, or if the
//!   change reduces no chunk's replica count.
//! - Only the leader makes changes, and openraft allows one at a time. A new leader finds unfinished changes in the membership,
//!   including a joint configuration, and completes them.
//!
//! [`removal`] handles requests to remove nodes. [`rejoin`] allows a node to discard its state and be rebuilt.

mod departure;
mod rejoin;
mod removal;
mod voting;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_proto::layout::LayoutTable;
use quorumfs_proto::{Member, NodeId};
use quorumfs_wire as wire;
use tracing::{debug, info};

use self::departure::Departures;
use self::removal::PendingRemoval;
use crate::config::MEMBERS_MAX;
use crate::observe::clock::CommandClock;
use crate::observe::health::HealthMonitor;
use crate::replication::placement::{Layout, Placement};
use crate::replication::recovery::Recovery;
use crate::replication::rpc;
use crate::replication::survey::Surveyor;
use quorumfs_consensus::{Consensus, FormerVoters, MembershipError};
use quorumfs_metadata::MetadataStore;
use quorumfs_runtime::Tasks;
use quorumfs_transport::{Peer, Purpose, Transport};

pub use self::departure::TheirData;
pub use self::removal::{Gone, Removal};

/// Interval at which the leader checks whether learners can become voters.
const POLL_INTERVAL_MS: u64 = 500;
/// A learner that lags by more log entries than this is not considered for promotion.
const LAG_ENTRIES_MAX: u64 = 1_024;
/// Timeout of `Hello` and `Invite` requests.
const HELLO_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Timeout of a completeness check, which may examine all of a node's chunks.
const COMPLETE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of members without a layout table, where all are meant to vote.
const HASHED_MEMBERS_MAX: usize = 9;
/// An unreachable member keeps its slot for this long, which is enough for a reboot.
const SLOT_KEPT: Duration = Duration::from_mins(15);

/// How to handle a join request for a slot that belongs to an unreachable member at another address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfSilent {
    /// Refuse, because the slot may be mistyped and the member may return.
    Wait,
    /// Replace the member, which the administrator has declared lost.
    Replace,
}

/// Why a change was not made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// This node is not the leader. The value is the leader, if one is known.
    #[error("this node is not the leader")]
    NotLeader(Option<Member>),
    /// The change is not allowed.
    #[error("{0}")]
    Refused(String),
    /// The change is not possible now; it may be later.
    #[error("{0}")]
    Unavailable(String),
    /// The target node is unreachable.
    #[error("{0}")]
    NobodyThere(String),
}

impl From<MembershipError> for ChangeError {
    fn from(error: MembershipError) -> ChangeError {
        match error {
            MembershipError::NotLeader { leader } => ChangeError::NotLeader(leader),
            MembershipError::Refused { reason } => ChangeError::Unavailable(reason),
        }
    }
}

/// Adds, promotes and removes members while this node leads.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct MembershipChanges {
    consensus: Consensus,
    metadata: Arc<MetadataStore>,
    placement: Arc<Placement>,
    transport: Arc<Transport>,
    health: Arc<HealthMonitor>,
    recovery: Arc<Recovery>,
    stamps: Arc<CommandClock>,
    surveyor: Surveyor,
    /// Serializes changes, so that one change cannot rely on nodes that another removes.
    changing: tokio::sync::Mutex<()>,
    /// The last node that was allowed to discard its state, and when. The lock is held while a request is checked.
    rejoining: tokio::sync::Mutex<Option<(NodeId, Instant)>>,
    // These locks are never held across an await.
    removal: Mutex<Option<PendingRemoval>>,
    departures: Mutex<Departures>,
}

impl MembershipChanges {
    /// Creates the component. It does no background work until [`MembershipChanges::start`] is called.
    pub fn new(
        consensus: Consensus,
        metadata: Arc<MetadataStore>,
        placement: Arc<Placement>,
        transport: Arc<Transport>,
        health: Arc<HealthMonitor>,
        recovery: Arc<Recovery>,
        stamps: Arc<CommandClock>,
    ) -> Arc<MembershipChanges> {
        Arc::new(MembershipChanges {
            surveyor: Surveyor::new(consensus.clone(), placement.clone(), transport.clone()),
            consensus,
            metadata,
            placement,
            transport,
            health,
            recovery,
            stamps,
            changing: tokio::sync::Mutex::new(()),
            rejoining: tokio::sync::Mutex::default(),
            removal: Mutex::default(),
            departures: Mutex::default(),
        })
    }

    /// Waits for any change of the membership in progress, and keeps others from starting while the result lives.
    pub async fn turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.changing.lock().await
    }

    /// Adds `member` as a learner and returns all members. Idempotent. `knows` is the highest feature level that the node supports.
    pub async fn add_learner(
        &self,
        member: &Member,
        knows: u32,
        if_silent: IfSilent,
    ) -> Result<Vec<Member>, ChangeError> {
        self.must_lead()?;
        let view = self.metadata.view();
        let level = view
            .map_err(|fault| ChangeError::Unavailable(fault.to_string()))?
            .feature_level();
        if knows < level {
            return Err(ChangeError::Refused(format!(
                "node {} supports feature level {knows}, but the cluster is at {level}: upgrade the node",
                member.id.slot
            )));
        }
        let _turn = self.changing.lock().await;
        let members = self.consensus.members();
        if members.iter().any(|known| known.id == member.id) {
            return Ok(members);
        }
        let voters = self.consensus.voters();
        for known in &members {
            let same_slot = known.id.slot == member.id.slot;
            if known.addresses.grpc == member.addresses.grpc && !same_slot {
                return Err(ChangeError::Refused(format!(
                    "{} is the address of slot {}; a node in slot {} needs its own",
                    known.addresses.grpc, known.id.slot, member.id.slot
                )));
            }
            if !same_slot {
                continue;
            }
            self.require_gone(known, member, if_silent).await?;
            if !voters.contains(&known.id) {
                self.consensus.remove_learners([known.id].into()).await?;
            }
        }
        let slots = BTreeSet::from_iter(members.iter().map(|known| known.id.slot));
        let is_new_slot = !slots.contains(&member.id.slot);
        let (limit, remedy) = if self.metadata.layout().is_some() || self.awaits_table() {
            (MEMBERS_MAX, "")
        } else {
            (HASHED_MEMBERS_MAX, ", or run `quorumfs layout enable`")
        };
        if is_new_slot && slots.len() >= limit {
            return Err(ChangeError::Refused(format!(
                "the cluster has {limit} members already; remove one first{remedy}"
            )));
        }
        if is_new_slot || if_silent == IfSilent::Replace {
            // The removal of the slot's previous member must not take this node with it.
            self.keep(member.id.slot).await?;
        }
        info!(node = %member.id, address = member.addresses.grpc, "a node joins as a learner");
        self.consensus.add_learner(member.clone()).await?;
        Ok(self.consensus.members())
    }

    /// Checks that `new` may take the slot of the member `known`.
    async fn require_gone(
        &self,
        known: &Member,
        new: &Member,
        if_silent: IfSilent,
    ) -> Result<(), ChangeError> {
        let (slot, address) = (known.id.slot, &known.addresses.grpc);
        let found = self.identify(address).await.map(|(found, _)| found.id);
        if found == Ok(known.id) {
            return Err(ChangeError::Refused(format!(
                "slot {slot} is in use by the node at {address}, which is running; give the new node a slot of its own and \
                 an empty data directory"
            )));
        }
        // A new node at the member's own address is the same machine, with a new disk or with its old state quarantined.
        if found == Ok(new.id)
            || if_silent == IfSilent::Replace
            || self.health.silence_of(known.id) >= SLOT_KEPT
        {
            return Ok(());
        }
        Err(ChangeError::Refused(format!(
            "slot {slot} belongs to the node at {address}, which has not been unreachable for long and may be restarting; \
             give the new node another slot and an empty data directory, or start it with --replace if that node is \
             permanently lost"
        )))
    }

    /// Adds the node that is waiting at `address`, and notifies it.
    pub async fn invite(&self, address: &str) -> Result<Member, ChangeError> {
        self.must_lead()?;
        let (found, knows) = self.identify(address).await.map_err(|reason| {
            ChangeError::NobodyThere(format!("no node is reachable at {address}: {reason}"))
        })?;
        let members = self.add_learner(&found, knows, IfSilent::Wait).await?;
        self.cancel_removal(&[found.id.slot].into()).await?;
        let invitation = wire::InviteRequest {
            node: Some(found.clone().into()),
            cluster_id: bytes::Bytes::copy_from_slice(&self.consensus.cluster().0),
            members: members.into_iter().map(Into::into).collect(),
        };
        let peer = self.transport.peer_at(address, Purpose::Control);
        rpc::call(peer, HELLO_TIMEOUT, |mut peer| async move {
            peer.invite(invitation).await
        })
        .await
        .map_err(|reason| ChangeError::Unavailable(format!("cannot invite {address}: {reason}")))?;
        Ok(found)
    }

    /// Starts the tasks that promote learners and carry out removals while this node leads.
    pub fn start(self: &Arc<Self>, tasks: &Arc<Tasks>) {
        tasks.supervise("membership-removals", self.clone(), Self::run_removals);
        tasks.supervise("membership-promotions", self.clone(), Self::run_promotions);
    }

    async fn run_promotions(self: Arc<Self>) {
        let mut told = String::new();
        loop {
            tokio::time::sleep(Duration::from_millis(POLL_INTERVAL_MS)).await;
            if !self.consensus.claims_to_lead() {
                *self.departures.lock() = Departures::default();
            }
            if !self.consensus.is_leader() {
                continue;
            }
            match self.promote().await {
                Ok(()) => told.clear(),
                Err(ChangeError::NotLeader(_)) => {}
                Err(
                    ChangeError::Refused(reason)
                    | ChangeError::Unavailable(reason)
                    | ChangeError::NobodyThere(reason),
                ) => {
                    if reason != told {
                        info!(reason, "the membership cannot change yet");
                        told = reason;
                    }
                }
            }
        }
    }

    async fn promote(&self) -> Result<(), ChangeError> {
        if self.consensus.voter_sets().are_changing() {
            // Finish an interrupted change. The lock waits for any change that this leader has in progress.
            let _turn = self.changing.lock().await;
            let former = match self.latest_table().await? {
                Some(_) => FormerVoters::Stay,
                None => FormerVoters::Leave,
            };
            self.consensus.finish_change(former).await?;
        }
        if let Some(table) = self.metadata.layout() {
            return self.follow_table(&table).await;
        }
        // Until this leader has the first reports, it cannot tell whether a table is about to begin.
        let has_reports = self
            .health
            .members()
            .iter()
            .any(|view| view.leader && view.report.is_some());
        let may_grow = has_reports && !self.awaits_table();
        let voters = self.consensus.voters();
        let members = self.consensus.members();
        let learners: Vec<&Member> = members
            .iter()
            .filter(|member| !voters.contains(&member.id) && !self.is_leaving(member.id.slot))
            .filter(|member| may_grow || slots_of(&voters).contains(&member.id.slot))
            .collect();
        if learners.is_empty() {
            return Ok(());
        }
        let _turn = self.changing.lock().await;
        if self.consensus.voters() != voters {
            // A removal finished during the wait for the lock. The next round plans with the new voters.
            return Ok(());
        }
        let mut near = Vec::new();
        for learner in learners {
            let lag = self.consensus.lag_of(learner.id);
            if lag.is_none_or(|entries| entries > LAG_ENTRIES_MAX) {
                debug!(node = %learner.id, ?lag, "a learner is behind");
            } else {
                near.push(learner);
            }
        }
        // Plan to promote all learners that have caught up with the log, as long as the number of voters stays odd. The learners
        // fetch the chunks that this voter set assigns to them.
        let near_ids: Vec<NodeId> = near.iter().map(|learner| learner.id).collect();
        let Some(aim) = next_voters(&voters, &near_ids) else {
            return Ok(());
        };
        let mut whole = Vec::new();
        for learner in near.into_iter().filter(|learner| aim.contains(&learner.id)) {
            match self.missing_on(learner, &aim).await {
                Ok(0) => whole.push(learner.id),
                Ok(missing) => debug!(node = %learner.id, missing, "a learner is missing chunks"),
                Err(reason) => debug!(node = %learner.id, reason, "cannot ask a learner what it holds"),
            }
        }
        let Some(next) = next_voters(&voters, &whole) else {
            return Ok(());
        };
        if next != aim {
            // The learners were checked against a different voter set, so check them again.
            let holders = self.holders(&members, &next).await;
            whole.retain(|learner| holders.contains(learner) || !next.contains(learner));
            if next_voters(&voters, &whole).as_ref() != Some(&next) {
                return Ok(());
            }
        }
        // Replacing an earlier incarnation with a complete node only adds replicas, so the other voters need no check. One of them
        // may be permanently lost, which must not block the replacement.
        let only_replaces = slots_of(&voters) == slots_of(&next);
        let holders = if only_replaces {
            next.clone()
        } else {
            self.holders(&members, &next).await
        };
        if holders.len() < self.holders_needed(&next) {
            return Err(ChangeError::Unavailable(format!(
                "only {} of the new voters have all their data, but {} are needed",
                holders.len(),
                self.holders_needed(&next)
            )));
        }
        self.require_no_table().await?;
        self.consensus
            .change_voters(next.clone(), FormerVoters::Leave)
            .await?;
        info!(voters = ?slots_of(&next), "the cluster has new voters");
        Ok(())
    }

    /// Returns the layout table, including all changes that earlier leaders have committed.
    async fn latest_table(&self) -> Result<Option<Arc<LayoutTable>>, ChangeError> {
        let confirmed = self.consensus.barrier().await;
        self.must_lead()?;
        confirmed.map_err(|error| ChangeError::Unavailable(error.to_string()))?;
        Ok(self.metadata.layout())
    }

    /// Stops a change that was checked without a table, if the cluster has one now. The caller must hold the turn.
    async fn require_no_table(&self) -> Result<(), ChangeError> {
        match self.latest_table().await? {
            Some(_) => Err(table_is_beginning()),
            None => Ok(()),
        }
    }

    /// Whether the cluster was bootstrapped to have a layout table, and has none yet.
    pub fn awaits_table(&self) -> bool {
        let profiles = || {
            self.health
                .members()
                .into_iter()
                .filter_map(|view| view.report?.profile)
        };
        self.metadata.layout().is_none() && profiles().any(|profile| profile.begins_table)
    }

    /// Whether the member in `slot` is a witness.
    pub fn is_witness(&self, slot: u16) -> bool {
        let table = self.metadata.layout();
        table.is_some_and(|table| table.members.get(&slot).is_some_and(|record| record.is_witness()))
    }

    pub(crate) fn must_lead(&self) -> Result<(), ChangeError> {
        if self.consensus.is_leader() {
            Ok(())
        } else {
            Err(ChangeError::NotLeader(self.consensus.leader()))
        }
    }

    /// Returns how many of `voters` must hold all their assigned chunks for every chunk to be on f + 1 of them.
    fn holders_needed(&self, voters: &BTreeSet<NodeId>) -> usize {
        let layout = Layout::new(voters.clone(), self.placement.replicas());
        voters.len() - layout.incomplete_max()
    }

    /// Returns the `voters` that hold every chunk that this voter set assigns to them.
    async fn holders(&self, members: &[Member], voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let lacking = self.lacking(members, voters).await;
        let whole = voters.iter().filter(|voter| !lacking.contains_key(voter));
        whole.copied().collect()
    }

    /// Returns the incomplete `voters`, each with its number of missing chunks or the error of its check.
    async fn lacking(
        &self,
        members: &[Member],
        voters: &BTreeSet<NodeId>,
    ) -> BTreeMap<NodeId, Result<u64, String>> {
        let asked = voters.iter().map(|voter| async {
            let missing = match members.iter().find(|member| member.id == *voter) {
                Some(member) => self.missing_on(member, voters).await,
                None => Err("it is not a member".to_string()),
            };
            (*voter, missing)
        });
        let answers = futures::future::join_all(asked).await;
        answers
            .into_iter()
            .filter(|(_, missing)| *missing != Ok(0))
            .collect()
    }

    /// Returns how many chunks `member` lacks under the placement for `voters`. The request also makes the member start fetching
    /// them. `member` may be this node.
    async fn missing_on(&self, member: &Member, voters: &BTreeSet<NodeId>) -> Result<u64, String> {
        let voter = |id: &NodeId| wire::NodeRef::from(*id);
        let request = wire::ContentCompleteRequest {
            voters: voters.iter().map(voter).collect(),
            // A node can tell which chunks it lacks only after it has applied the entries that reference them.
            through_index: self.consensus.status().committed.unwrap_or(0),
            table_epoch: 0,
        };
        let peer = self.transport.member(member, Purpose::Control);
        let answer = rpc::call(peer, COMPLETE_TIMEOUT, |mut peer| async move {
            peer.content_complete(request).await
        })
        .await?;
        Ok(if answer.complete { 0 } else { answer.missing.max(1) })
    }

    /// Returns the identity and the supported feature level of the node at `address`.
    async fn identify(&self, address: &str) -> Result<(Member, u32), String> {
        let peer = self.transport.peer_at(address, Purpose::Control);
        let hello = rpc::call(peer, HELLO_TIMEOUT, |mut peer| async move {
            peer.hello(wire::HelloRequest::default()).await
        })
        .await?;
        let node = hello.node.ok_or("the response has no node ID")?;
        let member = Member::try_from(node).map_err(|error| error.to_string())?;
        Ok((member, hello.feature_level))
    }

    /// Returns a connection to `member`.
    pub fn peer_of(&self, member: &Member, purpose: Purpose) -> Result<Peer, String> {
        self.transport
            .member(member, purpose)
            .map_err(|error| error.to_string())
    }
}

fn table_is_beginning() -> ChangeError {
    ChangeError::Unavailable("the cluster is creating its layout table".to_string())
}

fn slots_of(ids: &BTreeSet<NodeId>) -> Vec<u16> {
    ids.iter().map(|id| id.slot).collect()
}

/// Returns the voter set after promoting the caught-up learners listed in `whole`, or `None` if the set is unchanged. A learner
/// replaces the earlier incarnation in its slot. Learners in new slots are added as long as the number of voters stays odd.
fn next_voters(voters: &BTreeSet<NodeId>, whole: &[NodeId]) -> Option<BTreeSet<NodeId>> {
    let mut next = voters.clone();
    let mut added = Vec::new();
    for learner in whole {
        match voters.iter().find(|voter| voter.slot == learner.slot) {
            Some(earlier) => {
                next.remove(earlier);
                next.insert(*learner);
            }
            None => added.push(*learner),
        }
    }
    added.sort_unstable();
    if (next.len() + added.len()).is_multiple_of(2) {
        added.pop();
    }
    next.extend(added);
    (next != *voters).then_some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(slot: u16, incarnation: u64) -> NodeId {
        NodeId { slot, incarnation }
    }

    fn next(voters: &[NodeId], whole: &[NodeId]) -> Option<Vec<NodeId>> {
        next_voters(&voters.iter().copied().collect(), whole).map(|next| next.into_iter().collect())
    }

    #[test]
    fn a_new_incarnation_takes_the_old_ones_place() {
        let voters = [id(1, 1), id(2, 2), id(3, 3)];
        assert_eq!(next(&voters, &[]), None);
        assert_eq!(
            next(&voters, &[id(2, 9)]),
            Some(vec![id(1, 1), id(2, 9), id(3, 3)])
        );
        // An empty slot is filled even if the number of voters is even (after a manual change, or the permanent loss of a voter).
        assert_eq!(next(&voters[..2], &[id(2, 9)]), Some(vec![id(1, 1), id(2, 9)]));
    }

    #[test]
    fn new_slots_come_in_by_twos() {
        let one = [id(1, 1)];
        assert_eq!(next(&one, &[id(2, 2)]), None);
        assert_eq!(
            next(&one, &[id(3, 3), id(2, 2)]),
            Some(vec![id(1, 1), id(2, 2), id(3, 3)])
        );
        let three = [id(1, 1), id(2, 2), id(3, 3)];
        assert_eq!(next(&three, &[id(4, 4)]), None);
        assert_eq!(
            next(&three, &[id(4, 4), id(3, 9)]),
            Some(vec![id(1, 1), id(2, 2), id(3, 9)])
        );
        assert_eq!(
            next(&three, &[id(5, 5), id(4, 4)]).map(|next| next.len()),
            Some(5)
        );
    }
}
