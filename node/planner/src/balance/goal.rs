//! What the groups must satisfy, and how many groups each member is entitled to.
//!
//! Invariant: the quotas do not depend on the current groups, so moving groups never changes the aim.

use std::collections::BTreeSet;

use quorumfs_proto::layout::{GROUP_COUNT, Group, LayoutTable, Participation, Slot};

use crate::quorum::are_enough;
use crate::voters;

/// The requirements that are not recorded in the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Goal {
    /// The number of replicas of each chunk; see [`replica_count`].
    pub copies: usize,
    /// The current voters.
    pub voters: Vec<Slot>,
}

impl Goal {
    /// Whether `new` may replace `old`: it gives up no replica that is needed, and no ability to make chunks
    /// durable.
    pub fn allows(&self, table: &LayoutTable, old: &Group, new: &Group) -> bool {
        let is_enough = |group: &Group| are_enough(table, &self.voters, &group.slots);
        new.is_valid()
            && usize::from(new.copies) >= self.copies.min(old.copies.into())
            && (is_enough(new) || !is_enough(old))
    }

    fn wanted_voters(&self, table: &LayoutTable) -> BTreeSet<Slot> {
        voters::wanted(table, self.copies as u8, &self.voters.iter().copied().collect())
    }

    /// Returns the holders of all groups while the planner is paused: the voters, and other members only if
    /// those are too few.
    pub(super) fn hashed_group(&self, table: &LayoutTable) -> Group {
        let voters = self.wanted_voters(table);
        let takes_groups = |slot: &Slot| table.members[slot].takes_groups();
        let mut staying = voters::staying(table);
        staying.sort_by_key(|slot| (!takes_groups(slot), !voters.contains(slot)));
        let present = staying.partition_point(takes_groups);
        staying.truncate(self.copies.max(present.min(voters.len())));
        Group::hashed(staying, self.copies as u8)
    }

    /// Whether the other members could keep all replicas without the member in `slot`.
    pub fn can_spare(&self, table: &LayoutTable, slot: Slot) -> bool {
        let takers = table.members.iter().filter(|(_, record)| record.takes_groups());
        let mut others = BTreeSet::from_iter(takers.map(|(slot, _)| *slot));
        if !others.remove(&slot) {
            return true;
        }
        // If the others are all in one zone, they become enough once that zone has taken over the member's
        // vote.
        let later_voters = || {
            let mut later = table.without_groups();
            later.members.entry(slot).or_default().participation = Participation::Out;
            Vec::from_iter(self.wanted_voters(&later))
        };
        others.len() >= self.copies
            && (are_enough(table, &self.voters, &others)
                || (self.voters.len() > 1 && are_enough(table, &later_voters(), &others)))
    }
}

/// Returns the number of replicas of each chunk: the administrator's setting, but at least f + 1, and at most
/// one on each member that stores data. A member that is out still counts, because a failure must not lower
/// the aim.
pub fn replica_count(table: &LayoutTable, setting: u8, voter_count: usize) -> usize {
    let records = table.members.values();
    let storing =
        records.filter(|record| record.weight_bytes() > 0 && record.participation != Participation::Leaving);
    wanted_replicas(setting, voter_count).min(storing.count()).max(1)
}

fn wanted_replicas(setting: u8, voter_count: usize) -> usize {
    // A sole voter holds everything, so with one replica a second member would hold nothing and could never
    // take over.
    usize::from(setting).max(voter_count / 2 + 1).max(2)
}

/// Whether one more data member without a zone would have to hold a replica of every chunk, however small it
/// is. The capacity then falls to its size.
pub fn newcomer_holds_everything(table: &LayoutTable, setting: u8, voter_count: usize) -> bool {
    let mut storing = voters::staying(table);
    storing.retain(|slot| !table.members[slot].is_witness());
    let zones: BTreeSet<_> = storing.iter().map(|slot| table.zone_of(*slot)).collect();
    zones.len() == 1 || storing.len() < wanted_replicas(setting, voter_count)
}

/// A member, as the search sees it. Members are identified by their position in slot order.
pub(super) struct Candidate {
    pub(super) slot: Slot,
    /// The position of the first member of the same zone.
    pub(super) zone: usize,
    /// The weight; 0 if the member takes no groups.
    weight: f64,
    /// The number of groups that the member is entitled to.
    pub(super) quota: f64,
    /// Whether the member can fetch more groups now.
    pub(super) receives: bool,
    /// Whether the member must hold every group, because it is the sole voter.
    pub(super) is_required: bool,
}

impl Candidate {
    pub(super) fn takes_groups(&self) -> bool {
        self.weight > 0.0
    }
}

/// Whether each chunk must be in two zones.
pub(super) fn needs_two_zones(members: &[Candidate], copies: usize) -> bool {
    let takers = members.iter().filter(|member| member.takes_groups());
    copies > 1 && BTreeSet::from_iter(takers.map(|member| member.zone)).len() > 1
}

/// Returns the members with their quotas.
pub(super) fn candidates(table: &LayoutTable, goal: &Goal, blocked: &BTreeSet<Slot>) -> Vec<Candidate> {
    let mut members = Vec::from_iter(table.members.iter().map(|(&slot, record)| {
        let elsewhere = |other: &&Slot| table.zone_of(**other) != table.zone_of(slot);
        let takes_groups = record.takes_groups();
        Candidate {
            slot,
            zone: table.members.keys().take_while(elsewhere).count(),
            weight: if takes_groups {
                record.weight_bytes() as f64
            } else {
                0.0
            },
            quota: 0.0,
            receives: takes_groups && !blocked.contains(&slot),
            is_required: takes_groups && goal.voters == [slot],
        }
    }));
    // Each replica goes to the member that it fills least, which minimizes the fullness of the fullest
    // member.
    let zone_replicas_max = (goal.copies - usize::from(needs_two_zones(&members, goal.copies))) * GROUP_COUNT;
    let mut zone_replicas = vec![0; members.len()];
    let fullness = |member: &Candidate| {
        if member.is_required {
            0.0
        } else {
            (member.quota + 1.0) / member.weight
        }
    };
    for _ in 0..goal.copies * GROUP_COUNT {
        let open = members.iter_mut().filter(|member| {
            member.takes_groups()
                && member.quota < GROUP_COUNT as f64
                && zone_replicas[member.zone] < zone_replicas_max
        });
        let Some(emptiest) = open.min_by(|a, b| fullness(a).total_cmp(&fullness(b))) else {
            break;
        };
        emptiest.quota += 1.0;
        zone_replicas[emptiest.zone] += 1;
    }
    members
}
