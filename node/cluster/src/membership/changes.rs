//! Online membership changes.
//!
//! A node joins as a learner: it receives the log and new chunks, and fetches the existing ones. A learner is
//! a full member; [`voting`] decides who votes, and [`departure`] removes members. Both work from the layout
//! table. Until all members support one, the only change of voters is that a new incarnation takes over its
//! slot.
//!
//! Invariants:
//! - A change of voters is proposed only if enough members for the new voters hold each chunk that was
//!   referenced a moment earlier, or if the change reduces no chunk's replica count.
//! - Only the leader makes changes, and openraft allows one at a time. A new leader finds unfinished changes
//!   in the membership, including a joint configuration, and completes them.
//!
//! [`removal`] handles requests to remove nodes. [`rejoin`] allows a node to discard its state and be
//! rebuilt.

mod departure;
mod rejoin;
mod removal;
mod voting;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_proto::layout::{LayoutChange, LayoutTable, MemberRecord, Slot};
use quorumfs_proto::{FsError, Member, NodeId};
use quorumfs_runtime::{Step, StepResult};
use quorumfs_wire as wire;
use tracing::{debug, info};

use self::departure::Departures;
use crate::config::MEMBERS_MAX;
use crate::health::HealthMonitor;
use crate::replication::Context;
use crate::replication::rpc;
use crate::replication::space::SpaceMonitor;
use crate::replication::survey::Surveyor;
use quorumfs_consensus::ProposeError;
use quorumfs_consensus::transport::Purpose;
use quorumfs_metadata::{ApplyResult, LogBody};

pub use self::removal::{DataLoss, UnknownSlots};

/// Why a new or hashed cluster refuses a change.
pub const AWAITS_TABLE: &str = "the cluster is creating its layout table, which needs all members: start, replace or \
                                remove those that do not respond";

/// Interval at which the leader checks whether learners can become voters.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The same while entries are being applied, as they are during a change.
const GATHER_TIME: Duration = Duration::from_millis(500);
/// A learner that lags by more log entries than this is not considered for promotion.
const LAG_ENTRIES_MAX: u64 = 1_024;
/// Timeout of `Hello` and `Invite` requests.
const HELLO_TIMEOUT: Duration = Duration::from_millis(1_500);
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
    Unreachable(String),
}

impl From<ProposeError> for ChangeError {
    fn from(error: ProposeError) -> ChangeError {
        match error {
            ProposeError::NotLeader { leader } => ChangeError::NotLeader(leader),
            error => unavailable(error),
        }
    }
}

/// Adds, promotes and removes members while this node leads.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct MembershipChanges {
    context: Arc<Context>,
    health: Arc<HealthMonitor>,
    space: Arc<SpaceMonitor>,
    /// Asks the members whether they have their groups.
    pub surveyor: Surveyor,
    /// Serializes changes, so that one change cannot rely on nodes that another removes.
    changing: tokio::sync::Mutex<()>,
    /// The last node that was allowed to discard its state, and when. The lock is held while a request is
    /// checked.
    rejoining: tokio::sync::Mutex<Option<(NodeId, Instant)>>,
    // This lock is never held across an await.
    departures: Mutex<Departures>,
}

impl MembershipChanges {
    /// Starts to promote learners and to carry out removals while this node leads.
    pub fn start(
        context: &Arc<Context>,
        health: &Arc<HealthMonitor>,
        space: &Arc<SpaceMonitor>,
    ) -> Arc<MembershipChanges> {
        let changes = Arc::new(MembershipChanges {
            context: context.clone(),
            surveyor: Surveyor::new(context),
            health: health.clone(),
            space: space.clone(),
            changing: tokio::sync::Mutex::default(),
            rejoining: tokio::sync::Mutex::default(),
            departures: Mutex::default(),
        });
        context
            .tasks
            .worker("membership-promotions", &changes)
            .every(POLL_INTERVAL)
            .on(|changes| changes.context.consensus.next_applied())
            .gathering(GATHER_TIME)
            .logging(|line| info!("{line}"))
            .start(Self::step);
        changes
    }

    /// Waits for any change of the membership in progress, and keeps others from starting while the result
    /// lives.
    #[quorumfs_macros::compiled_once]
    pub async fn turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.changing.lock().await
    }

    /// Adds `member` as a learner and returns all members. Idempotent. `knows` is the highest feature level
    /// that the node supports.
    #[quorumfs_macros::compiled_once]
    pub async fn add_learner(
        &self,
        member: &Member,
        knows: u32,
        if_silent: IfSilent,
    ) -> Result<Vec<Member>, ChangeError> {
        self.must_lead()?;
        if knows < quorumfs_proto::level::OLDEST {
            return Err(ChangeError::Refused(quorumfs_consensus::releases::refusal(
                member.id,
            )));
        }
        let level = self.context.feature_level();
        if knows < level {
            return Err(ChangeError::Refused(format!(
                "node {} supports feature level {knows}, but the cluster is at {level}: upgrade the node",
                member.id.slot
            )));
        }
        let _turn = self.turn().await;
        let members = self.context.consensus.members();
        if members.iter().any(|known| known.id == member.id) {
            return Ok(members);
        }
        let voters = self.context.consensus.voters();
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
                self.context.consensus.remove_learners([known.id].into()).await?;
            }
        }
        let slots = BTreeSet::from_iter(members.iter().map(|known| known.id.slot));
        let is_new_slot = !slots.contains(&member.id.slot);
        if is_new_slot {
            self.context
                .view()
                .identities()
                .require_no_theft()
                .map_err(ChangeError::Refused)?;
        }
        if is_new_slot && slots.len() >= MEMBERS_MAX {
            return Err(ChangeError::Refused(format!(
                "the cluster has {MEMBERS_MAX} members already; remove one first"
            )));
        }
        if is_new_slot || if_silent == IfSilent::Replace {
            // The removal of the slot's previous member must not take this node with it.
            self.keep(member.id.slot).await?;
        }
        info!(node = %member.id, address = member.addresses.grpc, "a node joins as a learner");
        self.context.consensus.add_learner(member.clone()).await?;
        Ok(self.context.consensus.members())
    }

    /// Checks that `new` may take the slot of the member `known`.
    async fn require_gone(
        &self,
        known: &Member,
        new: &Member,
        if_silent: IfSilent,
    ) -> Result<(), ChangeError> {
        let slot = known.id.slot;
        let address = &known.addresses.grpc;
        let found = self.identify(address).await.map(|(found, _)| found.id);
        if found == Ok(known.id) {
            return Err(ChangeError::Refused(format!(
                "slot {slot} is in use by the node at {address}, which is running; give the new node a slot of its own and \
                 a new data directory"
            )));
        }
        // A new node at the member's own address is the same machine, with a new disk or with its old state
        // quarantined.
        if found == Ok(new.id)
            || if_silent == IfSilent::Replace
            || self.context.placement.view.silence_of(known.id) >= Some(SLOT_KEPT)
        {
            return Ok(());
        }
        Err(ChangeError::Refused(format!(
            "slot {slot} belongs to the node at {address}, which has not been unreachable for long and may be restarting; \
             give the new node another slot and a new data directory, or start it with --replace if that node is \
             permanently lost"
        )))
    }

    /// Adds the node that is waiting at `address`, and notifies it.
    #[quorumfs_macros::compiled_once]
    pub async fn invite(&self, address: &str) -> Result<Member, ChangeError> {
        self.must_lead()?;
        let (found, knows) = self.identify(address).await.map_err(|reason| {
            ChangeError::Unreachable(format!("no node is reachable at {address}: {reason}"))
        })?;
        let members = self.add_learner(&found, knows, IfSilent::Wait).await?;
        self.cancel_removal(&[found.id.slot].into()).await?;
        let invitation = wire::InviteRequest {
            node: Some(found.clone().into()),
            cluster_id: bytes::Bytes::copy_from_slice(&self.context.consensus.cluster().0),
            members: members.into_iter().map(Into::into).collect(),
        };
        let peer = self.context.transport.peer_at(address, Purpose::Control);
        rpc::call(peer, HELLO_TIMEOUT, async |mut peer| {
            peer.invite(invitation).await
        })
        .await
        .map_err(|reason| unavailable(format!("cannot invite {address}: {reason}")))?;
        Ok(found)
    }

    async fn step(self: Arc<Self>) -> StepResult {
        if !self.context.consensus.claims_to_lead() {
            *self.departures.lock() = Departures::default();
        }
        if !self.context.consensus.is_leader() {
            return Ok(Step::Idle);
        }
        match self.promote().await {
            Ok(()) | Err(ChangeError::NotLeader(_)) => Ok(Step::Idle),
            Err(error) => anyhow::bail!("the membership cannot change yet: {error}"),
        }
    }

    async fn promote(&self) -> Result<(), ChangeError> {
        if self.context.consensus.voter_sets().are_changing() {
            // Finish an interrupted change. The lock waits for any change that this leader has in progress.
            let _turn = self.turn().await;
            self.context.consensus.finish_change().await?;
        }
        // A cluster without a table gets one as soon as its voters have settled.
        match self.context.metadata.layout() {
            Some(table) => self.follow_table(&table).await,
            None => Ok(()),
        }
    }

    /// Returns the layout table, including all changes that earlier leaders have committed.
    #[quorumfs_macros::compiled_once]
    pub async fn latest_table(&self) -> Result<Option<Arc<LayoutTable>>, ChangeError> {
        let confirmed = self.context.consensus.barrier().await;
        self.must_lead()?;
        confirmed.map_err(unavailable)?;
        Ok(self.context.metadata.layout())
    }

    /// Logs a change of the table whose epoch is `based_on`. Returns false if another change came first.
    #[quorumfs_macros::compiled_once]
    pub async fn change_layout(&self, based_on: u64, change: LayoutChange) -> Result<bool, ChangeError> {
        match self
            .context
            .propose(LogBody::ChangeLayout { based_on, change })
            .await?
        {
            ApplyResult::Outcome(Err(FsError::Stale)) => Ok(false),
            ApplyResult::Outcome(Err(error)) => Err(ChangeError::Refused(format!(
                "the layout table cannot be changed: {error}"
            ))),
            _ => {
                debug!(based_on, "the layout table has changed");

                Ok(true)
            }
        }
    }

    /// Whether the member in `slot` is a witness.
    pub fn is_witness(&self, slot: u16) -> bool {
        let table = self.context.metadata.layout();
        table.is_some_and(|table| table.members.get(&slot).is_some_and(|record| record.is_witness()))
    }

    fn voter_slots(&self) -> BTreeSet<Slot> {
        BTreeSet::from_iter(slots_of(&self.context.consensus.voters()))
    }

    /// Whether `slot` votes, if only until the current change of the voters ends.
    fn votes(&self, slot: Slot) -> bool {
        self.context
            .consensus
            .voter_sets()
            .iter()
            .any(|voter| voter.slot == slot)
    }

    /// Fails unless this node leads.
    pub fn must_lead(&self) -> Result<(), ChangeError> {
        if self.context.consensus.is_leader() {
            Ok(())
        } else {
            Err(ChangeError::NotLeader(self.context.consensus.leader()))
        }
    }

    /// Returns the identity and the supported feature level of the node at `address`.
    async fn identify(&self, address: &str) -> Result<(Member, u32), String> {
        let (member, hello) = rpc::hello(
            &self.context.transport,
            address,
            wire::HelloRequest::default(),
            HELLO_TIMEOUT,
        )
        .await?;
        Ok((member, hello.feature_level))
    }
}

fn unavailable(reason: impl ToString) -> ChangeError {
    ChangeError::Unavailable(reason.to_string())
}

fn takes_groups(table: &LayoutTable, slot: Slot) -> bool {
    table.members.get(&slot).is_some_and(MemberRecord::takes_groups)
}

fn slots_of(ids: &BTreeSet<NodeId>) -> Vec<u16> {
    ids.iter().map(|id| id.slot).collect()
}
