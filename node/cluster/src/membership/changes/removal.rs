//! Handles requests to remove members: refuses impossible ones, and reports the progress.
//! [`departure`](super::departure) does the work.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use itertools::Itertools as _;
use quorumfs_planner::departure::{shortfall_bytes, with_leaving};
use quorumfs_planner::quorum::has_dominant_zone;
use quorumfs_planner::thresholds::SNAPSHOTS_PERCENT;
use quorumfs_planner::voters;
use quorumfs_proto::layout::{LayoutTable, Participation, Slot};
use tokio::time::Instant;
use tracing::info;

use super::{AWAITS_TABLE, ChangeError, MembershipChanges, slots_of, takes_groups, unavailable};

/// Maximum time that a request waits for completion.
const REMOVAL_WAIT: Duration = Duration::from_secs(30);

/// How slots without a member are treated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnknownSlots {
    /// The request is refused.
    Refuse,
    /// The slots are ignored, because this is a retry and the removal may already have happened.
    Ignore,
}

/// Whether a removal waits for the data of the removed members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataLoss {
    /// The members stay until the others hold everything.
    Prevent,
    /// The administrator has declared the members permanently lost.
    Accept,
}

impl MembershipChanges {
    /// Removes the members in `slots`. If that takes long, it continues in the background, and the result is
    /// what it waits for.
    #[quorumfs_macros::compiled_once]
    pub async fn remove(
        &self,
        slots: &BTreeSet<Slot>,
        unknown_slots: UnknownSlots,
        data_loss: DataLoss,
    ) -> Result<Option<String>, ChangeError> {
        self.must_lead()?;
        let deadline = Instant::now() + REMOVAL_WAIT;
        // While a silent member keeps the planner paused, nothing would replace the replicas of a working
        // one.
        let may_begin = |table: Arc<LayoutTable>| {
            !table.is_paused() || slots.iter().all(|slot| self.is_unreachable(*slot))
        };
        if !self.latest_table().await?.is_some_and(may_begin) {
            return Err(unavailable(AWAITS_TABLE));
        }
        let awaited = slots & &self.context.placement.quorum().awaited();
        if let (Some(slot), DataLoss::Prevent) = (awaited.first(), data_loss) {
            return Err(ChangeError::Refused(format!(
                "node {slot} has not returned since the recovery, and may have the only replica of some data: let it rejoin, or \
                 pass --accept-loss"
            )));
        }
        let known = &self.member_slots() | &awaited;
        if let Some(unknown) = slots.difference(&known).next()
            && unknown_slots == UnknownSlots::Refuse
        {
            return Err(ChangeError::Refused(format!(
                "there is no member in slot {unknown}: it was removed or never joined"
            )));
        }
        let slots = slots & &self.member_slots();
        if data_loss == DataLoss::Accept {
            self.require_silent(&slots).await?;
        }
        for slot in awaited {
            let _turn = self.turn().await;
            if !self.member_slots().contains(&slot) {
                self.mark(slot, Participation::Leaving).await?;
                info!(
                    slot,
                    "an administrator has given up a member from before the recovery"
                );
            }
        }
        self.depart(&slots, data_loss, deadline).await
    }

    /// Cancels any removal of the members in `slots`.
    #[quorumfs_macros::compiled_once]
    pub async fn cancel_removal(&self, slots: &BTreeSet<Slot>) -> Result<(), ChangeError> {
        self.must_lead()?;
        let _turn = self.turn().await;
        if let Some(slot) = slots.difference(&self.member_slots()).next() {
            return Err(ChangeError::Refused(format!(
                "there is no member in slot {slot}; a node that has been removed can join again with a new data directory"
            )));
        }
        for slot in slots {
            self.keep(*slot).await?;
        }
        Ok(())
    }

    /// Whether a removal is known only to this leader, and would end with its leadership.
    pub fn has_unrecorded_removal(&self) -> bool {
        !self.departures.lock().requested.is_empty()
    }

    async fn require_silent(&self, slots: &BTreeSet<Slot>) -> Result<(), ChangeError> {
        self.health.refresh().await;
        match slots.iter().find(|slot| self.responds(**slot)) {
            Some(slot) => Err(ChangeError::Refused(format!(
                "node {slot} is running, so it is not lost: remove it without --accept-loss"
            ))),
            None => Ok(()),
        }
    }

    /// Starts the removal of `slots` unless it is impossible, and waits until `deadline`. Returns what it
    /// still waits for.
    async fn depart(
        &self,
        slots: &BTreeSet<Slot>,
        data_loss: DataLoss,
        deadline: Instant,
    ) -> Result<Option<String>, ChangeError> {
        if data_loss == DataLoss::Accept {
            let mut departures = self.departures.lock();
            departures.requested.extend(slots);
            departures.lost.extend(slots);
        } else {
            let _turn = self.turn().await;
            if let Some(table) = self.latest_table().await?
                && !slots.is_subset(&self.departing())
            {
                let departing = slots | &self.departing();
                // A replacement that has just joined would be overlooked, and the cluster would give up votes
                // and replicas.
                if let Some(slot) = self.unrecorded_member(&table, &departing) {
                    return Err(unavailable(format!(
                        "node {slot} has not reported its size yet: check that it runs, or remove it too"
                    )));
                }
                self.require_capacity(&table, &departing)?;
                info!(?slots, "the removal of nodes has begun");
                let mut departures = self.departures.lock();
                departures.requested.extend(slots);
                departures.obstacle = None;
            }
        }
        self.health.refresh().await;
        let dead = Vec::from_iter(slots.iter().filter(|slot| self.is_unreachable(**slot)));
        self.departures.lock().dead.extend(dead);
        let consensus = &self.context.consensus;
        let is_over = || {
            let departing = self.departing();
            let remaining = slots & &self.member_slots();
            !consensus.claims_to_lead() || remaining.is_empty() || !remaining.is_subset(&departing)
        };
        consensus.within(deadline - Instant::now(), is_over).await;
        if !is_over()
            && let Some(progress) = self.pending_removal()
        {
            return Ok(Some(progress));
        }
        if !consensus.claims_to_lead() {
            return Err(ChangeError::NotLeader(consensus.leader()));
        }
        if !slots.is_disjoint(&self.member_slots()) {
            return Err(ChangeError::Refused("the removal was cancelled".to_string()));
        }
        // The membership shows a change before it is committed.
        let _turn = self.turn().await;
        self.latest_table().await.map(|_| None)
    }

    /// Returns a member that is not `departing`, and has no record in `table` yet.
    fn unrecorded_member(&self, table: &LayoutTable, departing: &BTreeSet<Slot>) -> Option<Slot> {
        let staying = &self.member_slots() - departing;
        staying.into_iter().find(|slot| !table.members.contains_key(slot))
    }

    /// Checks that the members that are not `departing` can hold the data.
    fn require_capacity(&self, table: &LayoutTable, departing: &BTreeSet<Slot>) -> Result<(), ChangeError> {
        let after = &with_leaving(table, departing);
        if !self.member_slots().iter().any(|slot| takes_groups(after, *slot)) {
            return Err(ChangeError::Refused(
                "that would leave no node that stores data: start a replacement with --join first"
                    .to_string(),
            ));
        }
        let copies = self.copies_in(after);
        let claims = self.space.claims();
        // Snapshots give way only to a rebuild, so a brief silence costs none.
        let is_out = |slot: &Slot| self.is_unreachable(*slot) && !takes_groups(table, *slot);
        let spared_bytes = if departing.iter().all(is_out) {
            claims.reclaimable_bytes
        } else {
            0
        };
        let data_bytes = claims.referenced_bytes.saturating_sub(spared_bytes);
        match shortfall_bytes(after, copies, data_bytes, 0) {
            0 => Ok(()),
            bytes => Err(ChangeError::Refused(format!(
                "the remaining nodes lack {} of space for {copies} replicas of the data: first add a node or a disk, delete \
                 files, or lower the count with `quorumfs members replicas`",
                ByteSize(bytes)
            ))),
        }
    }

    /// Describes how the removal of `slots` would lower the replica count or the fault tolerance.
    pub fn removal_warning(&self, slots: &BTreeSet<Slot>) -> Option<String> {
        let table = self.context.metadata.layout()?;
        let departing = slots | &self.departing();
        // The removal does not begin before such a member has a record, so it would not be overlooked.
        if self.unrecorded_member(&table, &departing).is_some() {
            return None;
        }
        let after = with_leaving(&table, &departing);
        let current = slots_of(&self.context.consensus.voters());
        let next = Vec::from_iter(voters::wanted(
            &after,
            self.context.placement.replicas(),
            &self.voter_slots(),
        ));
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
        let data_bytes = self.space.claims().referenced_bytes;
        if shortfall_bytes(&after, self.copies_in(&after), data_bytes, SNAPSHOTS_PERCENT) > 0 {
            losses.push("the nodes become so full that unprotected snapshots may be deleted".to_string());
        }
        (!losses.is_empty()).then(|| {
            format!(
                "with this removal, {}; add a node to undo that",
                losses.join(", and ")
            )
        })
    }

    /// Returns what the removals are waiting for, if there are any.
    pub fn pending_removal(&self) -> Option<String> {
        let table = self.context.metadata.layout()?;
        let slots = self.departing();
        if slots.is_empty() {
            return None;
        }
        let groups = table
            .groups
            .iter()
            .filter(|group| !group.slots.is_disjoint(&slots))
            .count();
        let remedy = if slots.iter().any(|slot| self.is_unreachable(*slot)) {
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

        Some(format!("slots {}: {reason}{remedy}", slots.iter().join(", ")))
    }
}
