//! Predicts what the removal of members does to a cluster, so that an impossible removal is refused before
//! any data moves.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::layout::{LayoutTable, Participation, Slot};

use crate::spread::Spread;
use crate::thresholds::BACKGROUND_PERCENT;

/// Whether a group or the plan names `slot`.
pub fn has_groups(table: &LayoutTable, slot: Slot) -> bool {
    table
        .groups
        .iter()
        .chain(table.plan.values())
        .any(|group| group.slots.contains(&slot))
}

/// Returns the part of its space that a member keeps free when data moves to it without need. A paused
/// planner makes no such moves.
pub fn headroom_percent(table: &LayoutTable) -> u64 {
    if table.is_paused() { 0 } else { BACKGROUND_PERCENT }
}

/// Returns `table` as it is once the members in `slots` are leaving.
pub fn with_leaving(table: &LayoutTable, slots: &BTreeSet<Slot>) -> LayoutTable {
    let mut table = table.clone();
    for (_, member) in table.members.iter_mut().filter(|(slot, _)| slots.contains(slot)) {
        member.participation = Participation::Leaving;
    }
    table
}

/// Returns how many bytes the members that stay would lack for `copies` replicas of `data_bytes`, if they
/// keep `free_percent` of their capacity free. A fuller member keeps what it has.
pub fn shortfall_bytes(table: &LayoutTable, copies: usize, data_bytes: u64, free_percent: u64) -> u64 {
    let spread = Spread::of_groups(&table.groups);
    let staying = table
        .members
        .iter()
        .filter(|(_, member)| member.participation != Participation::Leaving && !member.is_witness());
    let limits = staying.map(|(slot, member)| {
        // A paused table begins before the sizes are known, and an unknown size is no reason to refuse.
        let share = if table.is_paused() && member.capacity_bytes == 1 {
            1.0
        } else {
            spread.share(*slot)
        };
        let assigned = (data_bytes as f64 * share).ceil() as u64;
        (
            *slot,
            assigned.max(member.capacity_bytes / 100 * (100 - free_percent)),
        )
    });
    shortfall_within(table, &Vec::from_iter(limits), copies, data_bytes)
}

/// Returns how many bytes of `copies` replicas of `data_bytes` do not fit on members that may hold up to
/// their `limits`.
pub(crate) fn shortfall_within(
    table: &LayoutTable,
    limits: &[(Slot, u64)],
    copies: usize,
    data_bytes: u64,
) -> u64 {
    let mut zones = BTreeMap::new();
    for (slot, limit) in limits {
        *zones.entry(table.zone_of(*slot)).or_insert(0) += data_bytes.min(*limit);
    }
    let copies_per_zone = copies - usize::from(zones.len() > 1 && copies > 1);
    let fits = zones
        .into_values()
        .map(|bytes: u64| bytes.min(copies_per_zone as u64 * data_bytes));
    (copies as u64 * data_bytes).saturating_sub(fits.sum())
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::layout::{GROUP_COUNT, Group, MemberRecord};

    use super::*;

    /// Removes the first of `members`, of which the first three hold all of 1,000 bytes.
    fn shortfall(members: &[(&str, u64)], copies: usize) -> u64 {
        let record = |&(zone, capacity_bytes): &(&str, u64)| MemberRecord {
            capacity_bytes,
            zone: Some(zone.to_string()),
            ..MemberRecord::default()
        };
        let table = LayoutTable {
            members: (1..).zip(members.iter().map(record)).collect(),
            groups: vec![Group::listed([1, 2, 3]); GROUP_COUNT],
            ..LayoutTable::default()
        };
        shortfall_bytes(&with_leaving(&table, &[1].into()), copies, 1000, 10)
    }

    #[test]
    fn replicas_need_distinct_members_and_two_zones() {
        let large = ("a", 9000);
        assert_eq!(shortfall(&[large; 4], 3), 0);
        assert_eq!(shortfall(&[large, large, large, ("a", 1000)], 3), 100);
        assert_eq!(shortfall(&[("b", 9000), large, large, large, ("b", 500)], 3), 550);
    }

    #[test]
    fn full_members_keep_their_replicas() {
        assert_eq!(shortfall(&[("a", 1000); 3], 2), 0);
    }
}
