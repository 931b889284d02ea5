//! Removes members from a cluster that has a layout table.
//!
//! 1. The member loses its vote ([`voting`](super::voting)). So far, only the leader knows of the request.
//! 2. The table marks the member as leaving. From now on the removal survives elections and restarts, the member's replicas do not
//!    count for new commands, and the rebalancer moves its groups.
//! 3. The member leaves the Raft membership.
//!
//! Invariants: a leaving member does not vote. A member is removed only when it has no groups, and the others hold enough replicas of
//! everything, including the chunks of commands that still counted on it. Only an administrator can waive that.

use std::collections::BTreeSet;
use std::time::Duration;

use bytesize::ByteSize;
use quorumfs_planner::balance::{Goal, replica_count};
use quorumfs_planner::departure::{has_groups, shortfall_bytes, with_leaving};
use quorumfs_planner::quorum::has_dominant_zone;
use quorumfs_planner::voters;
use quorumfs_proto::FsError;
use quorumfs_proto::layout::{LayoutChange, LayoutTable, MemberRecord, Participation, Slot};
use tracing::info;

use super::{ChangeError, MembershipChanges, slots_of};
use quorumfs_metadata::{ApplyResult, LogBody, LogCommand};

/// Interval at which a waiting request checks whether its members have left.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a removal waits for the data of the removed members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TheirData {
    /// The members stay until the others hold everything.
    Needed,
    /// The administrator has declared the members permanently lost.
    Lost,
}

/// What the leader knows about removals beyond the table.
#[derive(Default)]
pub(super) struct Departures {
    /// The members that are to be removed, but are not marked as leaving yet.
    pub requested: BTreeSet<Slot>,
    /// The members that are removed without waiting for their data.
    lost: BTreeSet<Slot>,
    /// Why the last round could not proceed.
    obstacle: Option<String>,
}

impl MembershipChanges {
    /// Makes one round of changes under a table.
    pub(super) async fn follow_table(&self, table: &LayoutTable) -> Result<(), ChangeError> {
        let requested = self.departures.lock().requested.clone();
        let adjusted = self.adjust_voters(table, &requested).await;
        if adjusted.is_err() {
            self.rebuild_dead(table, &requested).await?;
        }
        self.mark_leaving(table).await?;
        self.forget_lost(table).await?;
        let result = self.release_drained(table).await.and(adjusted);
        self.departures.lock().obstacle = result.as_ref().err().map(ToString::to_string);
        result
    }

    /// Starts the removal of `slots` unless it is impossible, and waits until `deadline`. Returns what it still waits for.
    pub(super) async fn depart(
        &self,
        slots: &BTreeSet<Slot>,
        data: TheirData,
        deadline: tokio::time::Instant,
    ) -> Result<Option<String>, ChangeError> {
        if data == TheirData::Lost {
            self.health.refresh().await;
            let members = self.health.members();
            if let Some(alive) = members
                .iter()
                .find(|view| slots.contains(&view.slot) && view.report.is_some())
            {
                return Err(ChangeError::Refused(format!(
                    "node {} is running, so it is not lost: remove it without --accept-loss",
                    alive.slot
                )));
            }
            let mut departures = self.departures.lock();
            departures.requested.extend(slots);
            departures.lost.extend(slots);
        } else {
            let _turn = self.changing.lock().await;
            if let Some(table) = self.latest_table().await?
                && !slots.is_subset(&self.departing())
            {
                let departing = slots | &self.departing();
                // A replacement that has just joined would be overlooked, and the cluster would give up votes and replicas.
                let staying = &self.member_slots() - &departing;
                if let Some(slot) = staying.iter().find(|slot| !table.members.contains_key(slot)) {
                    return Err(ChangeError::Unavailable(format!(
                        "node {slot} has not reported its size yet: check that it runs, or remove it too"
                    )));
                }
                self.require_capacity(&with_leaving(&table, &departing))?;
                info!(?slots, "the removal of nodes has begun");
                let mut departures = self.departures.lock();
                departures.requested.extend(slots);
                departures.obstacle = None;
            }
        }
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            let departing = self.departing();
            let remaining = slots & &self.member_slots();
            if !self.consensus.claims_to_lead() {
                return Err(ChangeError::NotLeader(self.consensus.leader()));
            }
            if remaining.is_empty() {
                // The membership shows a change before it is committed.
                let _turn = self.changing.lock().await;
                return self.latest_table().await.map(|_| None);
            }
            if !remaining.is_subset(&departing) {
                return Err(ChangeError::Refused("the removal was cancelled".to_string()));
            }
            if tokio::time::Instant::now() >= deadline
                && let Some(progress) = self.departure_progress()
            {
                return Ok(Some(progress));
            }
        }
    }

    /// Checks that the members that stay in `after` can hold the data.
    fn require_capacity(&self, after: &LayoutTable) -> Result<(), ChangeError> {
        let members = self.member_slots();
        if !after
            .members
            .iter()
            .any(|(slot, record)| record.takes_groups() && members.contains(slot))
        {
            return Err(ChangeError::Refused(
                "that would leave no node that stores data: start a replacement with --join first"
                    .to_string(),
            ));
        }
        let copies = self.copies_in(after);
        match shortfall_bytes(after, copies, self.recovery.status().referenced_bytes) {
            0 => Ok(()),
            bytes => Err(ChangeError::Refused(format!(
                "the remaining nodes lack {} of space for {copies} replicas of the data: first add a node or a disk, delete \
                 files, or lower the count with `quorumfs members replicas`",
                ByteSize(bytes)
            ))),
        }
    }

    fn copies_in(&self, table: &LayoutTable) -> usize {
        let voter_count = voters::wanted_count(table, self.consensus.voters().len());
        replica_count(table, self.placement.replicas(), voter_count)
    }

    /// Returns the number of replicas that each chunk has once the data is rebalanced.
    pub fn wanted_copies(&self) -> usize {
        let table = self.metadata.layout();
        table.map_or_else(|| self.placement.copies(), |table| self.copies_in(&table))
    }

    /// Returns the slots that are meant to vote, or for which that is not decided yet.
    pub fn wanted_voters(&self) -> BTreeSet<Slot> {
        let mut slots = self.member_slots();
        if let Some(table) = self.metadata.layout()
            && slots.iter().all(|slot| table.members.contains_key(slot))
        {
            slots = voters::wanted(&table, &BTreeSet::from_iter(slots_of(&self.consensus.voters())));
        }
        slots
    }

    /// Describes how the removal of `slots` would lower the replica count or the fault tolerance of a cluster with a table.
    pub fn removal_warning(&self, slots: &BTreeSet<Slot>) -> Option<String> {
        let table = self.metadata.layout()?;
        let after = with_leaving(&table, &(slots | &self.departing()));
        let current = slots_of(&self.consensus.voters());
        let next = Vec::from_iter(voters::wanted(&after, &current.iter().copied().collect()));
        let tolerated = |voters: &[Slot]| voters.len().saturating_sub(1) / 2;
        let mut losses = Vec::new();
        for (what, from, to) in [
            ("replicas", self.copies_in(&table), self.copies_in(&after)),
            ("nodes that may fail", tolerated(&current), tolerated(&next)),
        ] {
            if to < from {
                losses.push(format!("the number of {what} falls from {from} to {to}"));
            }
        }
        if next.len() > 1 && !has_dominant_zone(&table, &current) && has_dominant_zone(&after, &next) {
            losses.push("the cluster depends on a single zone".to_string());
        }
        (!losses.is_empty()).then(|| {
            format!(
                "with this removal, {}; add a node to undo that",
                losses.join(", and ")
            )
        })
    }

    /// Returns what the removals under a table are waiting for, if there are any.
    pub(super) fn departure_progress(&self) -> Option<String> {
        let (table, slots) = (self.metadata.layout()?, self.departing());
        if slots.is_empty() {
            return None;
        }
        let groups = table
            .groups
            .iter()
            .filter(|group| !group.slots.is_disjoint(&slots))
            .count();
        let members = self.health.members();
        let remedy = if members
            .iter()
            .any(|view| slots.contains(&view.slot) && view.is_unreachable())
        {
            ". A node that does not respond is kept for as long as it may have the only replica of some data, unless you pass --accept-loss"
        } else {
            ""
        };
        let departures = self.departures.lock();
        let obstacle = departures.obstacle.as_deref();
        let reason = if !departures.requested.is_empty() {
            let obstacle = obstacle.unwrap_or("the voters are being changed");
            format!("{obstacle}; if the leader changes now, repeat the request")
        } else if groups > 0 {
            format!("{groups} groups must still move to other nodes; `quorumfs layout` shows the progress")
        } else {
            obstacle
                .unwrap_or("the remaining nodes are checking their data")
                .to_string()
        };
        let slots = Vec::from_iter(slots.iter().map(Slot::to_string));
        Some(format!("slots {}: {reason}{remedy}", slots.join(", ")))
    }

    pub(super) fn member_slots(&self) -> BTreeSet<Slot> {
        self.consensus
            .members()
            .iter()
            .map(|member| member.id.slot)
            .collect()
    }

    /// Returns the members that are being removed, at any stage.
    fn departing(&self) -> BTreeSet<Slot> {
        // A slot enters the table before it leaves the requests, so this order cannot miss it.
        let mut slots = self.departures.lock().requested.clone();
        slots.extend(self.metadata.layout().iter().flat_map(|table| leaving_in(table)));
        &slots & &self.member_slots()
    }

    /// Marks one of the `requested` members as out if it does not respond. Its successor as a voter may need replicas that exist only
    /// after its data has been rebuilt, and it cannot start leaving while it votes.
    async fn rebuild_dead(&self, table: &LayoutTable, requested: &BTreeSet<Slot>) -> Result<(), ChangeError> {
        let goal = || Goal {
            copies: self.copies_in(table),
            voters: slots_of(&self.consensus.voters()),
        };
        let is_dead = |slot: Slot| {
            self.health
                .members()
                .iter()
                .all(|view| view.slot != slot || view.is_unreachable())
        };
        let takes_groups = |slot: Slot| table.members.get(&slot).is_some_and(MemberRecord::takes_groups);
        let dead = requested
            .iter()
            .find(|slot| takes_groups(**slot) && is_dead(**slot) && goal().can_spare(table, **slot));
        let Some(slot) = dead else { return Ok(()) };
        let out = |record| MemberRecord {
            participation: Participation::Out,
            ..record
        };
        let _turn = self.changing.lock().await;
        self.change_record(*slot, |record| record.map(out)).await
    }

    /// Marks the requested members as leaving once they have no vote.
    async fn mark_leaving(&self, table: &LayoutTable) -> Result<(), ChangeError> {
        let votes = |slot: Slot| self.consensus.voter_sets().iter().any(|voter| voter.slot == slot);
        let _turn = self.changing.lock().await;
        for slot in leaving_in(table) {
            // A manual recovery can make a leaving member the only voter.
            if votes(slot) {
                self.keep(slot).await?;
            }
        }
        let requested = self.departures.lock().requested.clone();
        for slot in requested {
            if votes(slot) {
                continue;
            }
            self.change_record(slot, |record| Some(leaving(record.unwrap_or_default())))
                .await?;
            self.departures.lock().requested.remove(&slot);
        }
        Ok(())
    }

    /// Removes the leaving members that the cluster no longer needs.
    async fn release_drained(&self, table: &LayoutTable) -> Result<(), ChangeError> {
        let mut drained = &leaving_in(table) & &self.member_slots();
        drained.retain(|slot| !has_groups(table, *slot));
        let voters = self.consensus.voters();
        // Two voters are a step on the way to one, and the removal is not done before that.
        if drained.is_empty() || voters.len() == 2 {
            return Ok(());
        }
        if voters.len() == 1 {
            self.require_second_replica(table, &drained).await?;
        }
        let _secured = self
            .surveyor
            .secure(&voters)
            .await
            .map_err(ChangeError::Unavailable)?;
        let _turn = self.changing.lock().await;
        if self
            .latest_table()
            .await?
            .is_none_or(|latest| latest.members != table.members)
        {
            return Ok(());
        }
        self.remove_slots(&drained).await?;
        for slot in drained {
            self.change_record(slot, |_| None).await?;
        }
        Ok(())
    }

    /// A sole voter's replica is enough for a write, but running members in `drained` must not take the only other one with them.
    async fn require_second_replica(
        &self,
        table: &LayoutTable,
        drained: &BTreeSet<Slot>,
    ) -> Result<(), ChangeError> {
        let views = self.health.members();
        if !views
            .iter()
            .any(|view| drained.contains(&view.slot) && !view.is_unreachable())
        {
            return Ok(());
        }
        let mut holders = self.member_slots();
        holders.retain(|slot| table.members.get(slot).is_some_and(MemberRecord::takes_groups));
        let survey = self.surveyor.survey(table, holders.clone()).await;
        let (complete, lacking): (Vec<Slot>, Vec<Slot>) =
            holders.into_iter().partition(|slot| survey.is_complete(*slot));
        match lacking.first() {
            Some(slot) if complete.len() < 2 => Err(ChangeError::Unavailable(format!(
                "node {slot} must first have all its data; if it is down, start it, or cancel this removal"
            ))),
            _ => Ok(()),
        }
    }

    /// Removes the members that were declared lost, and retires the records of slots without a member. A manual recovery leaves
    /// such records too.
    async fn forget_lost(&self, table: &LayoutTable) -> Result<(), ChangeError> {
        let _turn = self.changing.lock().await;
        let mut lost = &self.departures.lock().lost & &leaving_in(table);
        // A member that has come back after all leaves in the usual way.
        lost.retain(|slot| {
            !self
                .health
                .members()
                .iter()
                .any(|view| view.slot == *slot && view.report.is_some())
        });
        if !lost.is_empty() {
            self.remove_slots(&lost).await?;
        }
        let members = self.member_slots();
        for (slot, record) in table.members.iter().filter(|(slot, _)| !members.contains(slot)) {
            if !has_groups(table, *slot) {
                self.change_record(*slot, |_| None).await?;
            } else if record.participation != Participation::Leaving {
                self.change_record(*slot, |record| record.map(leaving)).await?;
            }
        }
        Ok(())
    }

    async fn remove_slots(&self, slots: &BTreeSet<Slot>) -> Result<(), ChangeError> {
        let mut learners = BTreeSet::from_iter(self.consensus.members().iter().map(|member| member.id));
        learners.retain(|learner| slots.contains(&learner.slot));
        self.consensus.remove_learners(learners).await?;
        self.departures.lock().lost.retain(|slot| !slots.contains(slot));
        info!(?slots, "nodes have left the cluster");
        Ok(())
    }

    /// Ends any removal of `slot` under a table. The caller must hold the turn.
    pub(super) async fn keep(&self, slot: Slot) -> Result<(), ChangeError> {
        self.departures.lock().requested.remove(&slot);
        self.departures.lock().lost.remove(&slot);
        let staying = |record: Option<MemberRecord>| {
            let mut record = record?;
            if record.participation == Participation::Leaving {
                record.participation = Participation::In;
            }
            Some(record)
        };
        self.change_record(slot, staying).await
    }

    /// Replaces the record of `slot`, if the cluster has a table.
    async fn change_record(
        &self,
        slot: Slot,
        change: impl Fn(Option<MemberRecord>) -> Option<MemberRecord>,
    ) -> Result<(), ChangeError> {
        while let Some(table) = self.latest_table().await? {
            let record = change(table.members.get(&slot).cloned());
            if record.as_ref() == table.members.get(&slot) {
                break;
            }
            let body = LogBody::ChangeLayout {
                based_on: table.epoch,
                change: LayoutChange::SetMember(slot, record),
            };
            let stamp = self.stamps.stamp().await;
            match self.consensus.propose(LogCommand { stamp, body }).await {
                // The rebalancer has changed the table in the meantime.
                Ok(ApplyResult::Outcome(Err(FsError::Stale))) => {}
                Ok(ApplyResult::Outcome(Err(error))) => {
                    return Err(ChangeError::Unavailable(format!(
                        "cannot change the record of node {slot}: {error}"
                    )));
                }
                Ok(_) => break,
                Err(error) => return Err(ChangeError::Unavailable(error.to_string())),
            }
        }
        Ok(())
    }
}

fn leaving(record: MemberRecord) -> MemberRecord {
    MemberRecord {
        participation: Participation::Leaving,
        ..record
    }
}

fn leaving_in(table: &LayoutTable) -> BTreeSet<Slot> {
    let members = table.members.iter();
    let leaving = members.filter(|(_, record)| record.participation == Participation::Leaving);
    leaving.map(|(slot, _)| *slot).collect()
}
