//! Removes members. With a layout table, [`departure`](super::departure) does the work. Without one, the leader carries
//! out a removal in the background:
//!
//! 1. [`MembershipChanges::remove`] records the request and waits a limited time.
//! 2. [`MembershipChanges::run_removals`] polls the remaining nodes for completeness under the new placement, which also makes them
//!    fetch what they lack. Once enough of them are complete, it changes the voters.
//! 3. The remaining nodes may still lack chunks written between the check and the change, and fetch those from each other. A caller
//!    that is still waiting is told when that has finished.
//!
//! Invariants: only one removal is pending at a time, and a newer request replaces it. A pending removal exists only in memory and
//! ends with the leadership, so that a node is not removed long after the request. A repeated request reuses the chunks already
//! fetched ([`Placement::prepare_for`](crate::replication::placement::Placement::prepare_for)).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorumfs_proto::{Member, NodeId};
use tokio::sync::watch;
use tracing::{debug, info, warn};

use super::{
    ChangeError, MembershipChanges, POLL_INTERVAL_MS, SLOT_KEPT, TheirData, slots_of, table_is_beginning,
};
use crate::observe::health::NodeView;
use quorumfs_consensus::FormerVoters;

/// Maximum time that a removal request waits for completion.
const REMOVAL_WAIT_MS: u64 = 30_000;
/// Polling interval while no request is waiting. It is long because the checks are expensive, but much shorter than the time after
/// which the nodes drop the planned placement.
const UNWATCHED_POLL_INTERVAL_MS: u64 = 10_000;

/// How slots without a member are treated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gone {
    /// The request is refused.
    Refuse,
    /// The slots are ignored, because this is a retry and the removal may already have happened.
    PassOver,
}

/// The state of a removal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Removal {
    /// The nodes are removed. If the voters changed, enough of the remaining voters hold all their assigned chunks.
    Done,
    /// The nodes are removed; too few of the remaining voters are known to hold all their assigned chunks, for this reason.
    Out(String),
    /// The nodes are not removed yet, for this reason. The leader continues the removal in the background.
    Pending(String),
}

/// A pending removal.
#[derive(Clone)]
pub(super) struct PendingRemoval {
    leaving: BTreeSet<NodeId>,
    /// Whether the removal has already changed the voters.
    voters_changed: bool,
    looked: Option<Instant>,
    stage: watch::Sender<Stage>,
}

#[derive(Clone, Debug)]
enum Stage {
    Pending(String),
    Out { voters_changed: bool },
    Ended(ChangeError),
}

impl MembershipChanges {
    /// Removes the members in `slots`. After [`Removal::Done`] or [`Removal::Out`] they may be stopped.
    pub async fn remove(
        &self,
        slots: &BTreeSet<u16>,
        gone: Gone,
        data: TheirData,
    ) -> Result<Removal, ChangeError> {
        self.must_lead()?;
        let deadline = tokio::time::Instant::now() + Duration::from_millis(REMOVAL_WAIT_MS);
        let members = self.consensus.members();
        let known = |slot: &u16| members.iter().any(|member| member.id.slot == *slot);
        if let Some(unknown) = slots.iter().find(|slot| !known(slot))
            && gone == Gone::Refuse
        {
            return Err(ChangeError::Refused(format!(
                "there is no member in slot {unknown}: it was removed or never joined"
            )));
        }
        let ids = members.iter().map(|member| member.id);
        let leaving: BTreeSet<NodeId> = ids.filter(|id| slots.contains(&id.slot)).collect();
        if self.latest_table().await?.is_some() {
            let slots = BTreeSet::from_iter(slots_of(&leaving));
            let pending = self.depart(&slots, data, deadline).await?;
            return Ok(pending.map_or(Removal::Done, Removal::Pending));
        }
        // A member that is down may be what keeps a new cluster from getting its table, so it must be removable.
        if self.awaits_table() && !self.health.members().iter().any(NodeView::is_unreachable) {
            return Err(table_is_beginning());
        }
        if data == TheirData::Lost {
            return Err(ChangeError::Refused(
                "--accept-loss needs a layout table; remove the nodes without it".to_string(),
            ));
        }
        if leaving.is_empty() {
            return Ok(self.settled(deadline).await);
        }
        // Validate first, so that an impossible removal does not replace the pending one.
        self.remaining_without(&leaving)?;
        let mut stage = self.begin_removal(leaving);
        let ended = tokio::time::timeout_at(
            deadline,
            stage.wait_for(|stage| !matches!(stage, Stage::Pending(_))),
        );
        if ended.await.is_ok_and(|told| told.is_err()) {
            return Err(ChangeError::Refused(
                "another removal was requested and replaces this one".to_string(),
            ));
        }
        let stage = stage.borrow().clone();
        match stage {
            Stage::Out {
                voters_changed: false,
            } => Ok(Removal::Done),
            Stage::Out { voters_changed: true } => Ok(self.settled(deadline).await),
            Stage::Pending(reason) => Ok(Removal::Pending(reason)),
            Stage::Ended(error) => Err(error),
        }
    }

    /// Cancels any removal of the members in `slots`.
    pub async fn cancel_removal(&self, slots: &BTreeSet<u16>) -> Result<(), ChangeError> {
        self.must_lead()?;
        let _turn = self.changing.lock().await;
        if let Some(slot) = slots.difference(&self.member_slots()).next() {
            return Err(ChangeError::Refused(format!(
                "there is no member in slot {slot}; a node that has been removed can join again with an empty data directory"
            )));
        }
        for slot in slots {
            if self.is_leaving(*slot) {
                self.end_removal(&ChangeError::Refused(format!(
                    "the removal of node {slot} was cancelled"
                )));
            }
            self.keep(*slot).await?;
        }
        Ok(())
    }

    /// Whether a removal is known only to this leader, and would end with its leadership.
    pub fn has_unrecorded_removal(&self) -> bool {
        self.removal.lock().is_some() || !self.departures.lock().requested.is_empty()
    }

    /// Returns what the pending removal is waiting for, if there is one.
    pub fn pending_removal(&self) -> Option<String> {
        if let Some(progress) = self.departure_progress() {
            return Some(progress);
        }
        let aim = self.removal.lock();
        let stage = aim.as_ref()?.stage.borrow().clone();
        match stage {
            Stage::Pending(reason) => Some(reason),
            Stage::Out { .. } | Stage::Ended(_) => None,
        }
    }

    /// Removes members as requested, while this node leads; never returns.
    pub(super) async fn run_removals(self: Arc<Self>) {
        loop {
            tokio::time::sleep(Duration::from_millis(POLL_INTERVAL_MS)).await;
            if !self.consensus.is_leader() {
                // Keep the removal if this leader has only lost contact with its quorum, which may be brief.
                if !self.consensus.claims_to_lead() {
                    self.end_removal(&ChangeError::NotLeader(self.consensus.leader()));
                }
                continue;
            }
            let aim = self.removal.lock().clone();
            let Some(aim) = aim.filter(PendingRemoval::is_due) else {
                continue;
            };
            if self.metadata.layout().is_some() {
                self.departures.lock().requested.extend(slots_of(&aim.leaving));
                self.end_removal(&table_is_beginning());
                continue;
            }
            let stage = match self.try_remove(&aim).await {
                Ok(voters_changed) => {
                    info!(slots = ?slots_of(&aim.leaving), "nodes have left the cluster");
                    Stage::Out { voters_changed }
                }
                Err(ChangeError::Unavailable(reason) | ChangeError::NobodyThere(reason)) => {
                    debug!(reason, "nodes cannot leave the cluster yet");
                    let slots: Vec<String> = slots_of(&aim.leaving).iter().map(u16::to_string).collect();
                    Stage::Pending(format!("slots {}: {reason}", slots.join(", ")))
                }
                // The leader lost its quorum midway, perhaps only briefly.
                Err(ChangeError::NotLeader(_)) if self.consensus.claims_to_lead() => continue,
                Err(error) => {
                    if let ChangeError::Refused(reason) = &error {
                        warn!(reason, "the removal of nodes was cancelled");
                    }
                    Stage::Ended(error)
                }
            };
            self.reached(&aim, stage);
        }
    }

    /// Cancels the pending removal with this error.
    fn end_removal(&self, reason: &ChangeError) {
        if let Some(aim) = self.removal.lock().take() {
            aim.stage.send_replace(Stage::Ended(reason.clone()));
        }
    }

    /// Whether the member in `slot` is being removed.
    pub(super) fn is_leaving(&self, slot: u16) -> bool {
        let aim = self.removal.lock();
        aim.as_ref()
            .is_some_and(|aim| aim.leaving.iter().any(|id| id.slot == slot))
    }

    /// Starts the removal of `leaving` unless it is already pending, and subscribes to its progress.
    fn begin_removal(&self, leaving: BTreeSet<NodeId>) -> watch::Receiver<Stage> {
        let mut removal = self.removal.lock();
        if let Some(aim) = removal.as_mut().filter(|aim| aim.leaving == leaving) {
            // A repeated request does not wait for the interval.
            aim.looked = None;
            return aim.stage.subscribe();
        }
        info!(slots = ?slots_of(&leaving), "the removal of nodes has begun");
        let (stage, told) = watch::channel(Stage::Pending("it has just been requested".to_string()));
        *removal = Some(PendingRemoval {
            leaving,
            voters_changed: false,
            looked: None,
            stage,
        });
        told
    }

    /// Records the stage of `aim`, if that removal is still the pending one.
    fn reached(&self, aim: &PendingRemoval, stage: Stage) {
        let mut removal = self.removal.lock();
        let Some(pursued) = removal.as_mut().filter(|pursued| pursued.leaving == aim.leaving) else {
            return;
        };
        pursued.looked = Some(Instant::now());
        let goes_on = matches!(stage, Stage::Pending(_));
        pursued.stage.send_replace(stage);
        if !goes_on {
            *removal = None;
        }
    }

    /// Returns the voters without `leaving`, or `None` if no leaving node is a voter. If an even number would remain, adds a
    /// learner to the result, or fails if no learner is available.
    fn remaining_without(&self, leaving: &BTreeSet<NodeId>) -> Result<Option<BTreeSet<NodeId>>, ChangeError> {
        // Check both halves of a joint configuration, because a previous leader's unfinished change must be completed.
        let sets = self.consensus.voter_sets();
        if !leaving.iter().any(|node| sets.contains(node)) {
            return Ok(None);
        }
        let mut remaining = self.consensus.voters();
        remaining.retain(|voter| !leaving.contains(voter));
        if remaining.len().is_multiple_of(2) {
            let members = self.consensus.members().into_iter().map(|member| member.id);
            let successor = members
                .filter(|id| !leaving.contains(id) && !sets.contains(id))
                .min();
            let Some(successor) = successor else {
                return Err(ChangeError::Refused(format!(
                    "that would leave {} voters: choose the slots so that 1, 3, 5 or 7 voters remain, or start a \
                     replacement node with --join first",
                    remaining.len()
                )));
            };
            remaining.insert(successor);
        }
        Ok(Some(remaining))
    }

    /// Removes the nodes if enough remaining voters have all their data under the new placement. Returns whether the voters changed.
    async fn try_remove(&self, aim: &PendingRemoval) -> Result<bool, ChangeError> {
        let leaving = &aim.leaving;
        let members = self.consensus.members();
        let voters = self.consensus.voters();
        let mut voters_changed = aim.voters_changed;
        if let Some(remaining) = self.remaining_without(leaving)? {
            if leaving.contains(&self.consensus.id()) {
                return Err(self.transfer_leadership(&remaining).await);
            }
            self.require_complete(&members, &remaining).await?;
            let lacking = self.lacking(&members, &remaining).await;
            if let Some(id) = remaining.difference(&voters).find(|id| lacking.contains_key(id)) {
                let reason = format!(
                    "node {} becomes the replacement once it has all its data",
                    id.slot
                );
                return Err(ChangeError::Unavailable(reason));
            }
            // Nodes delete no replicas while they prepare for a change, so the check is still valid after waiting for the lock.
            let _turn = self.changing.lock().await;
            if self.consensus.voters() != voters {
                return Err(ChangeError::Unavailable("the voters have changed".to_string()));
            }
            self.require_still_wanted(leaving).await?;
            self.consensus
                .change_voters(remaining, FormerVoters::Leave)
                .await?;
            voters_changed = true;
            if let Some(pursued) = self.removal.lock().as_mut() {
                pursued.voters_changed |= pursued.leaving == *leaving;
            }
        }
        if !voters_changed {
            self.must_be_dispensable(&members, &voters, leaving).await?;
        }
        let _turn = self.changing.lock().await;
        let voters = self.consensus.voters();
        let ids = self.consensus.members().into_iter().map(|member| member.id);
        let learners: BTreeSet<NodeId> = ids
            .filter(|id| leaving.contains(id) && !voters.contains(id))
            .collect();
        if !learners.is_empty() {
            self.require_still_wanted(leaving).await?;
            self.consensus.remove_learners(learners).await?;
        }
        Ok(voters_changed)
    }

    /// Checks that neither a cancellation nor a layout table has overtaken the removal. The caller must hold the turn.
    async fn require_still_wanted(&self, leaving: &BTreeSet<NodeId>) -> Result<(), ChangeError> {
        if !leaving.iter().all(|node| self.is_leaving(node.slot)) {
            return Err(ChangeError::Refused("it is no longer requested".to_string()));
        }
        self.require_no_table().await
    }

    /// Checks that the learners among `leaving` have nothing that the voters still need. After a manual recovery, a learner may have
    /// the only replica of a chunk. An unreachable learner may only be paused, so it is waited for while a voter lacks chunks, up to
    /// [`SLOT_KEPT`].
    async fn must_be_dispensable(
        &self,
        members: &[Member],
        voters: &BTreeSet<NodeId>,
        leaving: &BTreeSet<NodeId>,
    ) -> Result<(), ChangeError> {
        let mut may_return = None;
        for learner in members.iter().filter(|member| leaving.contains(&member.id)) {
            if self
                .identify(&learner.addresses.grpc)
                .await
                .is_ok_and(|(found, _)| found.id == learner.id)
            {
                return self.require_complete(members, voters).await;
            }
            if self.health.silence_of(learner.id) < SLOT_KEPT {
                may_return = Some(learner.id.slot);
            }
        }
        if let Some(slot) = may_return
            && self.lacking(members, voters).await.values().any(Result::is_ok)
            && let Err(error) = self.require_complete(members, voters).await
        {
            return Err(ChangeError::Unavailable(format!(
                "node {slot} does not respond and may have the only replica of some data; start it, or wait until it has been \
                 silent for {} minutes ({error})",
                SLOT_KEPT.as_secs() / 60
            )));
        }
        Ok(())
    }

    /// Transfers leadership to a remaining voter, because this leader is being removed.
    async fn transfer_leadership(&self, remaining: &BTreeSet<NodeId>) -> ChangeError {
        if remaining.is_empty() {
            return ChangeError::Refused("the last voter cannot be removed".to_string());
        }
        let mut nearest: Vec<NodeId> = remaining.iter().copied().collect();
        nearest.sort_by_key(|id| self.consensus.lag_of(*id).unwrap_or(u64::MAX));
        match self.consensus.transfer_to_any(nearest).await {
            Ok(_) => ChangeError::Unavailable(
                "the leader is being removed and is transferring leadership first".to_string(),
            ),
            Err(error) => ChangeError::Unavailable(error.to_string()),
        }
    }

    /// Checks that enough `voters` are complete for every chunk to be on f + 1 of them. Incomplete voters start fetching.
    async fn require_complete(
        &self,
        members: &[Member],
        voters: &BTreeSet<NodeId>,
    ) -> Result<(), ChangeError> {
        let lacking = self.lacking(members, voters).await;
        let needed = self.holders_needed(voters);
        let whole = voters.len() - lacking.len();
        if whole >= needed {
            return Ok(());
        }
        let lacking: Vec<String> = lacking
            .into_iter()
            .map(|(id, lacks)| match lacks {
                Ok(missing) => format!("node {} lacks at least {missing} chunks", id.slot),
                Err(reason) => format!("node {} could not be checked: {reason}", id.slot),
            })
            .collect();
        Err(ChangeError::Unavailable(format!(
            "{whole} of the remaining nodes have all their data, but {needed} are needed; {}",
            lacking.join("; ")
        )))
    }

    /// After a removal, waits until enough voters have all their data, or until `deadline`.
    async fn settled(&self, deadline: tokio::time::Instant) -> Removal {
        let mut reason = "it is not known yet what the remaining nodes hold".to_string();
        let settle = async {
            loop {
                match self
                    .require_complete(&self.consensus.members(), &self.consensus.voters())
                    .await
                {
                    Ok(()) => return,
                    Err(error) => reason = error.to_string(),
                }
                tokio::time::sleep(Duration::from_millis(POLL_INTERVAL_MS)).await;
            }
        };
        match tokio::time::timeout_at(deadline, settle).await {
            Ok(()) => Removal::Done,
            Err(_) => Removal::Out(reason),
        }
    }
}

impl PendingRemoval {
    fn is_due(&self) -> bool {
        let watched = self.stage.receiver_count() > 0;
        let pause_ms = if watched {
            POLL_INTERVAL_MS
        } else {
            UNWATCHED_POLL_INTERVAL_MS
        };
        self.looked
            .is_none_or(|looked| looked.elapsed() >= Duration::from_millis(pause_ms))
    }
}
