//! Decides which replicas make a chunk durable (P2).
//!
//! Without a layout table, a majority of each voter set must hold the chunk. With a table, any f + 1 members count, whichever groups
//! they are assigned. They must be in two zones, unless one zone has a majority of the voters: the metadata would not survive the loss
//! of that zone either, and the zone must be able to continue alone.
//!
//! A member loses its vote before it starts leaving. The members of any Raft quorum are therefore also enough for a chunk.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorumfs_proto::NodeId;
use quorumfs_proto::layout::{LayoutTable, Participation, Slot};

/// The facts that decide whether a chunk has enough replicas.
#[derive(Clone, Debug)]
pub struct ContentQuorum {
    /// The active Raft configurations: one, or two during a change of voters.
    pub voter_sets: Vec<BTreeSet<NodeId>>,
    /// All members, including those that do not vote.
    pub members: Vec<NodeId>,
    /// The layout table, if the cluster has one.
    pub table: Option<Arc<LayoutTable>>,
}

impl ContentQuorum {
    /// Whether the members for which `holds` is true make a chunk durable.
    pub fn is_enough(&self, holds: impl Fn(&NodeId) -> bool) -> bool {
        let Some(table) = &self.table else {
            let has_majority = |voters: &BTreeSet<NodeId>| {
                voters.iter().filter(|voter| holds(voter)).count() > voters.len() / 2
            };
            return self.voter_sets.iter().all(has_majority);
        };
        // A member without a record has an unknown zone, or has almost been removed.
        let counts = |slot: &Slot| {
            let record = table.members.get(slot);
            record.is_some_and(|record| record.participation != Participation::Leaving)
        };
        // Two incarnations of a slot may have confirmed the same replica on the same disk.
        let holders = self.members.iter().filter(|member| holds(member));
        let slots = BTreeSet::from_iter(holders.map(|member| member.slot).filter(counts));
        self.voter_sets.iter().all(|voters| {
            let voters = Vec::from_iter(voters.iter().map(|voter| voter.slot));
            are_enough(table, &voters, &slots)
        })
    }
}

/// Whether replicas in `slots` make a chunk durable under one set of voters.
pub fn are_enough(table: &LayoutTable, voters: &[Slot], slots: &BTreeSet<Slot>) -> bool {
    let zones = BTreeSet::from_iter(slots.iter().map(|slot| table.zone_of(*slot)));
    slots.len() > voters.len() / 2 && (zones.len() > 1 || has_dominant_zone(table, voters))
}

/// Whether one zone has a majority of `voters`.
pub fn has_dominant_zone(table: &LayoutTable, voters: &[Slot]) -> bool {
    let zones = || voters.iter().map(|slot| table.zone_of(*slot));
    zones().any(|zone| zones().filter(|other| *other == zone).count() > voters.len() / 2)
}
