//! Decides which further failures the cluster survives now: a majority of the voters remains, and so does a
//! replica of every chunk.
//!
//! The result is a lower bound. A member that lacks any chunks counts as holding none, and replicas on
//! substitutes do not count.

use std::collections::BTreeSet;

use quorumfs_proto::NodeId;
use quorumfs_proto::layout::{Group, Slot, Zone};

use crate::quorum::ContentQuorum;
use crate::spread::Spread;

/// The members that are working.
#[derive(Clone, Debug, Default)]
pub struct Working {
    /// The members that lead or follow the log.
    pub participating: BTreeSet<NodeId>,
    /// The reachable members that have all their chunks.
    pub complete: BTreeSet<Slot>,
}

/// The failures that the cluster survives, whichever members they hit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tolerance<'a> {
    /// The number of nodes. The failure of a home disk stops its node, so this is also the number of
    /// arbitrary disks.
    pub nodes: usize,
    /// The number of disks that hold only file data.
    pub added_disks: usize,
    /// The zones that must not fail, or `None` if no zone has a name.
    pub critical_zones: Option<BTreeSet<Zone<'a>>>,
}

/// Returns the failures that the cluster survives in addition to those that have happened.
pub fn tolerance<'a>(quorum: &'a ContentQuorum, spread: &Spread, working: &Working) -> Tolerance<'a> {
    // `None` means that no majority remains.
    let spare_voters = |fails: &dyn Fn(Slot) -> bool| {
        let spare = |voters: &BTreeSet<NodeId>| {
            let left = voters
                .intersection(&working.participating)
                .filter(|id| !fails(id.slot));
            left.count().checked_sub(voters.len() / 2 + 1)
        };
        quorum.voter_sets.iter().map(spare).min().flatten()
    };
    // In a hashed group, some chunk has replicas on as many of the failing slots as possible.
    let replicas_left = |group: &Group, fails: &dyn Fn(Slot) -> bool| {
        let is_lost = |slot: &&Slot| !working.complete.contains(slot) || fails(**slot);
        let hashed_copies = usize::from(group.copies).saturating_sub(group.pinned.len());
        let hashed_lost = group.slots.difference(&group.pinned).filter(is_lost).count();
        group.pinned.iter().filter(|slot| !is_lost(slot)).count() + hashed_copies.saturating_sub(hashed_lost)
    };
    let replicas = spread
        .groups()
        .map(|group| replicas_left(group, &|_| false))
        .min()
        .unwrap_or(0);
    // The newest chunks are only on f + 1 members.
    let f = quorum
        .voter_sets
        .iter()
        .map(|voters| voters.len() / 2)
        .min()
        .unwrap_or(0);
    let spare_replicas = replicas.saturating_sub(1).min(f);
    let zoned = quorum
        .table
        .as_deref()
        .filter(|table| table.members.values().any(|member| member.zone.is_some()));
    let critical_zones = zoned.map(|table| {
        let mut critical = BTreeSet::from_iter(table.members.keys().map(|slot| table.zone_of(*slot)));
        critical.retain(|zone| replicas == 0 || spare_voters(&|slot| table.zone_of(slot) == *zone).is_none());
        for group in spread.groups() {
            let zones = group.slots.iter().map(|slot| table.zone_of(*slot));
            critical
                .extend(zones.filter(|zone| replicas_left(group, &|slot| table.zone_of(slot) == *zone) == 0));
        }
        critical
    });
    let spare_voters = spare_voters(&|_| false);
    Tolerance {
        nodes: spare_voters.map_or(0, |voters| voters.min(spare_replicas)),
        added_disks: spare_voters.map_or(0, |_| spare_replicas),
        critical_zones,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorumfs_proto::layout::{LayoutTable, MemberRecord};

    use super::*;

    /// Each letter of `states` is a member: `w` works, `l` lacks chunks, and `s` is silent. The first
    /// `voters` members vote. Returns the tolerated nodes and added disks, and the critical zones.
    fn survives(states: &str, zones: &str, voters: Slot, spread: &Spread) -> (usize, usize, String) {
        let node = |slot| NodeId { slot, incarnation: 1 };
        let slots = |wanted: &str| {
            Vec::from_iter(
                (1..)
                    .zip(states.chars())
                    .filter_map(|(slot, state)| wanted.contains(state).then_some(slot)),
            )
        };
        let record = |zone: char| MemberRecord {
            zone: Some(zone.into()),
            ..MemberRecord::default()
        };
        let quorum = ContentQuorum {
            voter_sets: vec![(1..=voters).map(node).collect()],
            members: slots("wls").into_iter().map(node).collect(),
            table: Some(Arc::new(LayoutTable {
                members: (1..).zip(zones.chars().map(record)).collect(),
                ..LayoutTable::default()
            })),
        };
        let working = Working {
            participating: slots("wl").into_iter().map(node).collect(),
            complete: slots("w").into_iter().collect(),
        };
        let found = tolerance(&quorum, spread, &working);
        let names = found.critical_zones.into_iter().flatten().map(|zone| match zone {
            Zone::Named(name) => name,
            Zone::Alone(_) => "?",
        });
        (found.nodes, found.added_disks, names.collect())
    }

    fn listed(groups: &[&[Slot]]) -> Spread {
        Spread::of_groups(&Vec::from_iter(
            groups.iter().map(|slots| Group::listed(slots.iter().copied())),
        ))
    }

    #[test]
    fn silent_and_incomplete_members_reduce_the_tolerance() {
        let three = Spread::hashed(1..=3, 3);
        let five = Spread::hashed(1..=5, 3);
        let pair = listed(&[&[1, 2]]);
        let seven = listed(&[&[1, 2, 3], &[4, 5, 6], &[1, 6, 7]]);
        for (states, voters, spread, nodes, added_disks) in [
            ("www", 3, &three, 1, 1),
            ("wwl", 3, &three, 1, 1),
            ("wws", 3, &three, 0, 1),
            ("wll", 3, &three, 0, 0),
            ("wwwww", 5, &five, 2, 2),
            ("wwwwl", 5, &five, 1, 1),
            ("www", 3, &pair, 1, 1),
            ("wlw", 3, &pair, 0, 0),
            ("wws", 3, &pair, 0, 1),
            ("wwwwwss", 5, &seven, 0, 0),
            ("wlwwwws", 5, &seven, 1, 1),
        ] {
            assert_eq!(
                survives(states, "", voters, spread),
                (nodes, added_disks, String::new()),
                "{states}"
            );
        }
    }

    #[test]
    fn zone_failure_needs_majority_and_replicas() {
        let rooms = listed(&[&[1, 2, 3], &[2, 3, 4]]);
        assert_eq!(survives("wwwww", "aabbc", 5, &rooms).2, "");
        assert_eq!(survives("wwww", "aabb", 3, &rooms).2, "a");
        assert_eq!(survives("wwwws", "aabbc", 5, &rooms).2, "ab");
        assert_eq!(survives("wwlww", "aabbc", 5, &rooms).2, "a");
        assert_eq!(survives("wwwwww", "aabbcb", 5, &Spread::hashed(1..=6, 3)).2, "b");
    }
}
