//! Moves the votes to the members that [`voters`] chooses.
//!
//! Invariants:
//! - Voters that need more or other replicas than the current ones are proposed only after the data has those
//!   replicas.
//! - The leader never proposes voters without itself, or without a reachable majority.
//! - A member that is leaving gains no vote.
//!
//! Each round makes at most one change, and derives it from the table and the membership, so a new leader
//! simply continues.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use quorumfs_planner::departure::with_leaving;
use quorumfs_planner::quorum::{dominant_zone, has_dominant_zone};
use quorumfs_planner::voters;
use quorumfs_proto::NodeId;
use quorumfs_proto::layout::{LayoutTable, Slot};
use tracing::info;

use super::{ChangeError, LAG_ENTRIES_MAX, MembershipChanges, slots_of, takes_groups, unavailable};
use crate::replication::survey::has_enough_holders;

type Voters = BTreeSet<NodeId>;

impl MembershipChanges {
    /// Makes the next change of the voters, if one is due. The members in `departing` must lose their votes.
    pub(super) async fn adjust_voters(
        &self,
        table: &LayoutTable,
        departing: &BTreeSet<Slot>,
    ) -> Result<(), ChangeError> {
        let current = self.context.consensus.voters();
        let members = self.member_slots();
        if current
            .iter()
            .any(|voter| !table.members.contains_key(&voter.slot))
        {
            return Ok(());
        }
        let mut records = table.without_groups();
        // After a manual recovery, the table still has the members of the old cluster.
        records.members.retain(|slot, _| members.contains(slot));
        let records = with_leaving(&records, departing);
        let replicas = self.context.placement.replicas();
        let mut ready = self.able_to_vote();
        if current.iter().any(|voter| departing.contains(&voter.slot)) {
            // The successor need not be complete, because the departing member still has its data.
            ready.sort_by_key(|node| departing.contains(&node.slot));
            let count = voters::wanted_count(&records, replicas, current.len()).min((current.len() - 1) | 1);
            let mut next = choose(&records, &current, &ready, count).ok_or_else(|| {
                unavailable("no other member is running and current enough to take over the vote")
            })?;
            if current.len() == 2
                && next == Voters::from([self.context.consensus.id()])
                && !groups_allow(table, &current, &next)
            {
                // The departing voter keeps its groups for as long as it votes, so a member that stays must
                // take the second vote.
                next.extend(
                    ready
                        .iter()
                        .find(|node| takes_groups(&records, node.slot) && !current.contains(node)),
                );
            }
            return self.move_towards(table, &current, next, &ready).await;
        }
        let wished = improvements(&records, replicas, &current, &ready);
        if wished.is_empty() {
            return Ok(());
        }
        if !wished
            .iter()
            .any(|next| next.len() == 1 || groups_allow(table, &current, next))
        {
            return Err(too_few_replicas());
        }
        let learners = ready.iter().filter(|node| !current.contains(node));
        let learners = Vec::from_iter(learners.map(|node| node.slot));
        let survey = self.surveyor.survey(table, learners).await;
        let is_complete = |slot: Slot| {
            let mut groups = (0..).zip(&table.groups);
            groups.all(|(id, group)| !group.slots.contains(&slot) || survey.has_group(slot, id))
        };
        ready.retain(|node| current.contains(node) || is_complete(node.slot));
        let mut result = Ok(());
        for next in improvements(&records, replicas, &current, &ready) {
            result = self.move_towards(table, &current, next, &ready).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Returns the members that keep up with the log: this leader, and then the others by their priority.
    fn able_to_vote(&self) -> Vec<NodeId> {
        let own = self.context.consensus.id();
        let keeps_up = |id| {
            self.context
                .consensus
                .lag_of(id)
                .is_some_and(|lag| lag <= LAG_ENTRIES_MAX)
        };
        let mut others = self.health.members();
        others.retain(|view| view.id != own && view.participates() && keeps_up(view.id));
        others.sort_by_key(|view| Reverse(view.report.as_ref().and_then(|report| report.leader_priority())));
        [own]
            .into_iter()
            .chain(others.iter().map(|view| view.id))
            .collect()
    }

    /// Makes `next` the voters, or takes the step that must come before that.
    async fn move_towards(
        &self,
        table: &LayoutTable,
        current: &Voters,
        mut next: Voters,
        ready: &[NodeId],
    ) -> Result<(), ChangeError> {
        let own = self.context.consensus.id();
        require_majority(&next, ready)?;
        if !next.contains(&own) {
            let mut successors = Vec::from_iter(next.intersection(current).copied());
            successors.retain(|node| ready.contains(node));
            successors.sort_by_key(|node| self.context.consensus.lag_of(*node));
            if !successors.is_empty() {
                let transferred = self.context.consensus.transfer_to_any(successors).await;
                let to = transferred.map_err(unavailable)?;
                info!(%to, "transferring leadership, because this node is to lose its vote");
                return Ok(());
            }
            // Only a voter can take over, so this node keeps its vote for one more step.
            let spare = next.iter().copied().min_by_key(|node| ready.contains(node));
            if next.len() > 1
                && let Some(spare) = spare
            {
                next.remove(&spare);
            }
            next.insert(own);
        } else if next.len() == 1 && current.len() > 2 && !groups_allow(table, current, &next) {
            // A sole voter must hold everything, and gets it only once the other members have lost their
            // votes and are leaving.
            next.extend(ready.iter().find(|node| **node != own && current.contains(node)));
        }
        if !groups_allow(table, current, &next) {
            return Err(too_few_replicas());
        }
        let secured = if needs_other_replicas(table, current, &next) {
            Some(self.surveyor.secure(&next).await.map_err(unavailable)?)
        } else {
            None
        };
        // The reports may be seconds old, and a joint configuration without a majority would stop the
        // cluster.
        self.health.refresh().await;
        let _turn = self.turn().await;
        require_majority(&next, &self.able_to_vote())?;
        let latest = self.latest_table().await?;
        if self.context.consensus.voters() != *current
            || latest.is_some_and(|latest| latest.members != table.members)
        {
            return Err(unavailable("the members have changed"));
        }
        if let Some(secured) = &secured {
            self.surveyor.recheck(secured).map_err(unavailable)?;
        }
        self.context.consensus.change_voters(next.clone()).await?;
        info!(voters = ?slots_of(&next), "the cluster has new voters");
        Ok(())
    }
}

/// Returns the sets of voters that would be better than `current`, in the order in which to try them.
fn improvements(table: &LayoutTable, replicas: u8, current: &Voters, ready: &[NodeId]) -> Vec<Voters> {
    let wanted = voters::wanted_count(table, replicas, current.len());
    let mut sets = vec![nodes_in(slots_of(current), current, ready)];
    if wanted < current.len() {
        // Votes that are given up to survive the loss of a zone are kept until the members for that are
        // ready.
        let ideal = Vec::from_iter(voters::wanted(
            table,
            replicas,
            &BTreeSet::from_iter(slots_of(current)),
        ));
        let is_as_good =
            |next: &Voters| has_dominant_zone(table, &ideal) || !has_dominant_zone(table, &slots_of(next));
        sets.extend(choose(table, current, ready, wanted).filter(is_as_good));
    }
    let counts = (current.len()..=wanted.max(current.len()))
        .rev()
        .filter(|count| count % 2 == 1);
    sets.extend(counts.filter_map(|count| choose(table, current, ready, count)));
    sets.retain(|next| next != current);
    sets
}

fn choose(table: &LayoutTable, current: &Voters, ready: &[NodeId], count: usize) -> Option<Voters> {
    let ready_slots = Vec::from_iter(ready.iter().map(|node| node.slot));
    let slots = voters::choose(
        table,
        &BTreeSet::from_iter(slots_of(current)),
        &ready_slots,
        count,
    )?;
    Some(nodes_in(slots, current, ready))
}

/// Returns the node that should vote for each slot. A new incarnation replaces the voter once it is `ready`.
fn nodes_in(slots: impl IntoIterator<Item = Slot>, current: &Voters, ready: &[NodeId]) -> Voters {
    let learners = || ready.iter().filter(|node| !current.contains(node));
    let node_in = |slot| learners().chain(current).find(|node| node.slot == slot).copied();
    slots.into_iter().filter_map(node_in).collect()
}

fn require_majority(voters: &Voters, ready: &[NodeId]) -> Result<(), ChangeError> {
    let absent = Voters::from_iter(voters.iter().copied().filter(|node| !ready.contains(node)));
    if 2 * absent.len() < voters.len() {
        return Ok(());
    }
    Err(unavailable(format!(
        "the remaining voters would have no majority, because the nodes {:?} are down or behind",
        slots_of(&absent)
    )))
}

/// Whether `next` promises to survive a failure that replicas which are enough for `current` might not
/// survive. Two voters are only a step on the way to one, and promise nothing.
fn needs_other_replicas(table: &LayoutTable, current: &Voters, next: &Voters) -> bool {
    let dominant = |voters: &Voters| dominant_zone(table, &slots_of(voters));
    match next.len() {
        1 => true,
        2 => false,
        count => count > current.len() || dominant(current).is_some_and(|zone| Some(zone) != dominant(next)),
    }
}

/// Whether the groups could be enough for `next`. This spares the members a survey that cannot succeed.
fn groups_allow(table: &LayoutTable, current: &Voters, next: &Voters) -> bool {
    !needs_other_replicas(table, current, next) || has_enough_holders(table, &slots_of(next))
}

fn too_few_replicas() -> ChangeError {
    unavailable("the data must first get the replicas that the new voters need")
}
