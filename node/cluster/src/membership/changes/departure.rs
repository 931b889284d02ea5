//! Carries out the [requested](super::removal) removals of members.
//!
//! 1. The member loses its vote ([`voting`](super::voting)). So far, only the leader knows of the request.
//! 2. The table marks the member as leaving. From now on the removal survives elections and restarts, the
//!    member's replicas do not count for new commands, and the rebalancer moves its groups.
//! 3. The member leaves the Raft membership.
//!
//! Invariants: a leaving member does not vote. A member is removed only when it has no groups, and the others
//! hold enough replicas of everything, including the chunks of commands that still counted on it. Only an
//! administrator can waive that.

use std::collections::BTreeSet;

use quorumfs_planner::balance::{Goal, replica_count};
use quorumfs_planner::departure::has_groups;
use quorumfs_planner::gate::{self, Release};
use quorumfs_planner::voters;
use quorumfs_proto::layout::{LayoutChange, LayoutTable, MemberRecord, Participation, Slot};
use tracing::info;

use super::{ChangeError, MembershipChanges, SLOT_KEPT, slots_of, takes_groups, unavailable};

/// What the leader knows about removals beyond the table.
#[derive(Default)]
pub(super) struct Departures {
    /// The members that are to be removed, but are not marked as leaving yet.
    pub requested: BTreeSet<Slot>,
    /// The members that are removed without waiting for their data.
    pub lost: BTreeSet<Slot>,
    /// The members that did not respond when their removal was requested, or since. Other silent members may
    /// just be restarting.
    pub dead: BTreeSet<Slot>,
    /// Why the last round could not proceed.
    pub obstacle: Option<String>,
}

impl MembershipChanges {
    /// Makes one round of changes.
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

    pub(super) fn copies_in(&self, table: &LayoutTable) -> usize {
        let replicas = self.context.placement.replicas();
        let voter_count = voters::wanted_count(table, replicas, self.context.consensus.voters().len());
        replica_count(table, replicas, voter_count)
    }

    /// Returns the number of replicas that each chunk has once the data is rebalanced.
    pub fn wanted_copies(&self) -> usize {
        let table = self.context.metadata.layout();
        table.map_or_else(|| self.context.placement.copies(), |table| self.copies_in(&table))
    }

    /// Returns the slots that are meant to vote, or for which that is not decided yet.
    pub fn wanted_voters(&self) -> BTreeSet<Slot> {
        let mut slots = self.member_slots();
        if let Some(table) = self.context.placement.enabled_table()
            && slots.iter().all(|slot| table.members.contains_key(slot))
        {
            slots = voters::wanted(&table, self.context.placement.replicas(), &self.voter_slots());
        }
        slots
    }

    /// Whether the member in `slot` has responded to the latest request for its status.
    pub(super) fn responds(&self, slot: Slot) -> bool {
        self.health
            .members()
            .iter()
            .any(|view| view.id.slot == slot && view.report.is_some())
    }

    /// Whether that request has failed. Neither holds for a member that has not been asked yet.
    pub(super) fn is_unreachable(&self, slot: Slot) -> bool {
        self.health
            .members()
            .iter()
            .all(|view| view.id.slot != slot || view.is_unreachable())
    }

    pub(super) fn member_slots(&self) -> BTreeSet<Slot> {
        BTreeSet::from_iter(slots_of(&self.context.member_ids()))
    }

    /// Returns the members that are being removed, at any stage.
    pub(super) fn departing(&self) -> BTreeSet<Slot> {
        // A slot enters the table before it leaves the requests, so this order cannot miss it.
        let mut slots = self.departures.lock().requested.clone();
        slots.extend(
            self.context
                .metadata
                .layout()
                .iter()
                .flat_map(|table| leaving_in(table)),
        );
        &slots & &self.member_slots()
    }

    /// Marks one of the `requested` members as out if it does not respond. Its successor as a voter may need
    /// replicas that exist only after its data has been rebuilt, and it cannot start leaving while it votes.
    async fn rebuild_dead(&self, table: &LayoutTable, requested: &BTreeSet<Slot>) -> Result<(), ChangeError> {
        let goal = || Goal {
            copies: self.copies_in(table),
            voters: slots_of(&self.context.consensus.voters()),
        };

        let dead = requested.iter().find(|slot| {
            takes_groups(table, **slot) && self.is_unreachable(**slot) && goal().can_spare(table, **slot)
        });
        let Some(slot) = dead else { return Ok(()) };
        let _turn = self.turn().await;
        self.mark(*slot, Participation::Out).await
    }

    /// Marks the requested members as leaving once they have no vote.
    async fn mark_leaving(&self, table: &LayoutTable) -> Result<(), ChangeError> {
        let _turn = self.turn().await;
        for slot in leaving_in(table) {
            // A manual recovery can make a leaving member the only voter.
            if self.votes(slot) {
                self.keep(slot).await?;
            }
        }
        let requested = self.departures.lock().requested.clone();
        for slot in requested {
            if !self.votes(slot) {
                self.mark(slot, Participation::Leaving).await?;
                self.departures.lock().requested.remove(&slot);
            }
        }
        Ok(())
    }

    /// Removes the leaving members that the cluster no longer needs.
    async fn release_drained(&self, table: &LayoutTable) -> Result<(), ChangeError> {
        let mut drained = &leaving_in(table) & &self.member_slots();
        drained.retain(|slot| !has_groups(table, *slot));
        let voters = self.context.consensus.voters();
        // Two voters are a step on the way to one, and the removal is not done before that.
        if drained.is_empty() || voters.len() == 2 {
            return Ok(());
        }
        if voters.len() == 1 {
            self.require_second_replica(table, &drained).await?;
        }
        self.require_handed_over(table, &drained).await?;
        let secured = self.surveyor.secure(&voters).await.map_err(unavailable)?;
        let release = gate::release_drained(drained, secured.on_absent_disks).ok_or_else(|| {
            unavailable("a missing or failed disk may have the only replica of some data: bring it back, or give it up with \
                 `quorumfs disk forget`")
        })?;
        let _turn = self.turn().await;
        if self
            .latest_table()
            .await?
            .is_none_or(|latest| latest.members != table.members)
        {
            return Ok(());
        }
        self.release(&release).await?;
        for slot in release.slots {
            self.change_record(slot, |_| None).await?;
        }
        Ok(())
    }

    /// Checks that others have verified every chunk of the members in `drained`, which may have its only
    /// intact replica. A dead member cannot take part in that.
    async fn require_handed_over(
        &self,
        table: &LayoutTable,
        drained: &BTreeSet<Slot>,
    ) -> Result<(), ChangeError> {
        let awaited = drained - &self.departures.lock().dead;
        let mut members = self.context.member_ids();
        members.retain(|node| {
            awaited.contains(&node.slot) && self.context.placement.view.silence_of(*node) < Some(SLOT_KEPT)
        });
        for slot in slots_of(&members) {
            let reason = if self.is_unreachable(slot) {
                "start it, or repeat the request if it is dead".to_string()
            } else {
                match self.surveyor.ask(slot, table.epoch).await {
                    Ok(lack) if !lack.has_excess => continue,
                    Ok(_) => "the other nodes have yet to verify their replicas".to_string(),
                    Err(reason) => reason,
                }
            };
            return Err(unavailable(format!(
                "node {slot} may have the only intact replica of some data: {reason}"
            )));
        }
        Ok(())
    }

    /// A sole voter's replica is enough for a write, but running members in `drained` must not take the only
    /// other one with them.
    async fn require_second_replica(
        &self,
        table: &LayoutTable,
        drained: &BTreeSet<Slot>,
    ) -> Result<(), ChangeError> {
        if drained.iter().all(|slot| self.is_unreachable(*slot)) {
            return Ok(());
        }
        let mut holders = self.member_slots();
        holders.retain(|slot| takes_groups(table, *slot));
        let survey = self.surveyor.survey(table, holders.clone()).await;
        let (complete, lacking): (Vec<Slot>, Vec<Slot>) =
            holders.into_iter().partition(|slot| survey.is_complete(*slot));
        match lacking.first() {
            Some(slot) if complete.len() < 2 => Err(unavailable(format!(
                "node {slot} must first have all its data; if it is down, start it, or cancel this removal"
            ))),
            _ => Ok(()),
        }
    }

    /// Removes the members that were declared lost, and retires the records of slots without a member. The
    /// members from before a disaster recovery are only out: their data is rebuilt where possible, but they
    /// are awaited.
    async fn forget_lost(&self, table: &LayoutTable) -> Result<(), ChangeError> {
        let _turn = self.turn().await;
        // A member that has returned is neither lost nor dead, even if it misses a later request for its
        // status.
        for slot in self.member_slots().iter().filter(|slot| self.responds(**slot)) {
            let mut departures = self.departures.lock();
            departures.lost.remove(slot);
            departures.dead.remove(slot);
        }
        let lost = &self.departures.lock().lost & &leaving_in(table);
        self.release_lost(lost).await?;
        let members = self.member_slots();
        let latest = self.context.metadata.layout();
        let table = latest.as_deref().unwrap_or(table);
        for (slot, record) in table.members.iter().filter(|(slot, _)| !members.contains(slot)) {
            match record.participation {
                Participation::In => self.mark(*slot, Participation::Out).await?,
                Participation::Leaving if !has_groups(table, *slot) => {
                    self.change_record(*slot, |_| None).await?
                }
                Participation::Leaving | Participation::Out => {}
            }
        }
        Ok(())
    }

    /// Removes learners that an administrator has declared lost. The caller must hold the turn.
    async fn release_lost(&self, slots: BTreeSet<Slot>) -> Result<(), ChangeError> {
        match gate::release_lost(slots, |slot| self.responds(slot)) {
            Some(release) => self.release(&release).await,
            None => Ok(()),
        }
    }

    async fn release(&self, Release { slots, evidence, .. }: &Release) -> Result<(), ChangeError> {
        let mut learners = self.context.member_ids();
        learners.retain(|learner| slots.contains(&learner.slot));
        self.context.consensus.remove_learners(learners).await?;
        self.departures.lock().lost.retain(|slot| !slots.contains(slot));
        info!(?slots, evidence, "nodes have left the cluster");
        Ok(())
    }

    /// Ends any removal of `slot`. The caller must hold the turn.
    pub(super) async fn keep(&self, slot: Slot) -> Result<(), ChangeError> {
        self.departures.lock().requested.remove(&slot);
        self.departures.lock().lost.remove(&slot);
        self.departures.lock().dead.remove(&slot);
        let staying = |record: Option<MemberRecord>| {
            let mut record = record?;
            if record.participation == Participation::Leaving {
                record.participation = Participation::In;
            }
            Some(record)
        };
        self.change_record(slot, staying).await
    }

    /// Sets the participation of `slot`, and ends its maintenance. The caller must hold the turn.
    pub(super) async fn mark(&self, slot: Slot, participation: Participation) -> Result<(), ChangeError> {
        self.change_record(slot, |record| {
            Some(MemberRecord {
                participation,
                maintenance_until_s: None,
                ..record.unwrap_or_default()
            })
        })
        .await
    }

    /// Replaces the record of `slot`, if the cluster has a table.
    async fn change_record(
        &self,
        slot: Slot,
        change: impl Fn(Option<MemberRecord>) -> Option<MemberRecord>,
    ) -> Result<(), ChangeError> {
        while let Some(table) = self.latest_table().await? {
            let record = change(table.members.get(&slot).cloned());
            if record.as_ref() == table.members.get(&slot)
                || self
                    .change_layout(table.epoch, LayoutChange::SetMember(slot, record))
                    .await?
            {
                break;
            }
        }
        Ok(())
    }
}

fn leaving_in(table: &LayoutTable) -> BTreeSet<Slot> {
    let members = table.members.iter();
    let leaving = members.filter(|(_, record)| record.participation == Participation::Leaving);
    leaving.map(|(slot, _)| *slot).collect()
}
