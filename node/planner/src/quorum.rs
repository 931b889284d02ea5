//! Decides which replicas make a chunk durable (P2).
//!
//! Without a layout table, a majority of each voter set must hold the chunk. With a table, any f + 1 members
//! count, whichever groups they are assigned. They must be in two zones, or in the zone that has a majority
//! of the voters: the metadata would not survive the loss of that zone either, and the zone must be able to
//! continue alone. For the same reason, a sole voter must be among them. A chunk therefore survives the loss
//! of any node or zone that the metadata survives.
//!
//! A member loses its vote before it starts leaving. The members of any Raft quorum are therefore also enough
//! for a chunk.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorumfs_proto::NodeId;
use quorumfs_proto::layout::{Group, LayoutTable, MemberRecord, Participation, Slot, Zone};

/// The facts that decide whether a chunk has enough replicas.
#[derive(Clone, Debug)]
pub struct ContentQuorum {
    /// The active Raft configurations: one, or two during a change of voters. The leader adds the one that it
    /// is about to propose.
    pub voter_sets: Vec<BTreeSet<NodeId>>,
    /// All members, including those that do not vote.
    pub members: Vec<NodeId>,
    /// The layout table, if the cluster has one.
    pub table: Option<Arc<LayoutTable>>,
}

impl ContentQuorum {
    /// Returns the members from before a disaster recovery that have neither returned nor been given up.
    /// Nothing else leaves a record without a member, because a removal marks the record as leaving first.
    pub fn awaited(&self) -> BTreeSet<Slot> {
        let slots = self
            .table
            .iter()
            .flat_map(|table| table.members.keys().copied().filter(|slot| counts(table, *slot)));
        slots
            .filter(|slot| self.members.iter().all(|member| member.slot != *slot))
            .collect()
    }

    /// Returns the record of the member in `slot`, if there is a table and it has one.
    pub fn record(&self, slot: Slot) -> Option<&MemberRecord> {
        self.table.as_ref()?.members.get(&slot)
    }

    /// Whether `counts` is true for a majority of each voter set.
    pub(crate) fn is_majority(&self, counts: impl Fn(&NodeId) -> bool) -> bool {
        self.voter_sets
            .iter()
            .all(|voters| voters.iter().filter(|id| counts(id)).count() > voters.len() / 2)
    }

    /// Whether the members for which `holds` is true make a chunk durable.
    pub fn is_enough(&self, holds: impl Fn(&NodeId) -> bool) -> bool {
        let Some(table) = &self.table else {
            return self.is_majority(holds);
        };
        // Two incarnations of a slot may have confirmed the same replica on the same disk.
        let holders = self.members.iter().filter(|member| holds(member));
        let slots = BTreeSet::from_iter(
            holders
                .map(|member| member.slot)
                .filter(|slot| counts(table, *slot)),
        );
        self.voter_sets.iter().all(|voters| {
            let voters = Vec::from_iter(voters.iter().map(|voter| voter.slot));
            are_enough(table, &voters, &slots)
        })
    }
}

/// Whether replicas in `slots` make a chunk durable under one set of voters.
pub fn are_enough(table: &LayoutTable, voters: &[Slot], slots: &BTreeSet<Slot>) -> bool {
    if let [sole] = voters {
        return slots.contains(sole);
    }
    let mut zones = slots.iter().map(|slot| table.zone_of(*slot));
    let Some(first) = zones.next() else { return false };
    slots.len() > voters.len() / 2 && (zones.any(|zone| zone != first) || is_dominant(table, voters, first))
}

/// Whether every chunk of `group` is durable under `voters`, if the slots for which `is_complete` is true
/// hold their part of it.
pub fn is_group_durable(
    table: &LayoutTable,
    voters: &[Slot],
    group: &Group,
    is_complete: impl Fn(Slot) -> bool,
) -> bool {
    let slots = group.slots.iter().copied();
    let mut complete = Vec::from_iter(slots.filter(|slot| counts(table, *slot) && is_complete(*slot)));
    // Each chunk of a hashed group leaves out some unpinned slots. In the worst case these are complete, and
    // the rest are in one zone or do not vote.
    let pinned = complete.iter().filter(|slot| group.pinned.contains(slot)).count();
    let left_out = group.slots.len().saturating_sub(group.copies.into());
    let replicas = complete.len().saturating_sub(left_out).max(pinned);
    group.slots.iter().all(|pivot| {
        complete.sort_by_key(|slot| {
            (
                !group.pinned.contains(slot),
                voters == [*slot],
                table.zone_of(*slot) != table.zone_of(*pivot),
            )
        });
        are_enough(table, voters, &complete[..replicas].iter().copied().collect())
    })
}

/// Whether replicas in `slot` count. A member without a record has an unknown zone, or has almost been
/// removed.
pub fn counts(table: &LayoutTable, slot: Slot) -> bool {
    let record = table.members.get(&slot);
    record.is_some_and(|record| record.participation != Participation::Leaving)
}

/// Whether one zone has a majority of `voters`.
pub fn has_dominant_zone(table: &LayoutTable, voters: &[Slot]) -> bool {
    dominant_zone(table, voters).is_some()
}

/// Returns the zone that has a majority of `voters`, if there is one.
pub fn dominant_zone<'a>(table: &'a LayoutTable, voters: &[Slot]) -> Option<Zone<'a>> {
    let mut zones = voters.iter().map(|slot| table.zone_of(*slot));
    zones.find(|zone| is_dominant(table, voters, *zone))
}

fn is_dominant(table: &LayoutTable, voters: &[Slot], zone: Zone<'_>) -> bool {
    voters.iter().filter(|slot| table.zone_of(**slot) == zone).count() > voters.len() / 2
}

#[cfg(test)]
mod tests;
