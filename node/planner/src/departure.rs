//! Predicts what the removal of members does to a cluster, so that an impossible removal is refused before any data moves.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::layout::{GROUP_COUNT, LayoutTable, Participation, Slot};

/// Whether a group or the plan names `slot`.
pub fn has_groups(table: &LayoutTable, slot: Slot) -> bool {
    table
        .groups
        .iter()
        .chain(table.plan.values())
        .any(|group| group.slots.contains(&slot))
}

/// Returns `table` as it is once the members in `slots` are leaving.
pub fn with_leaving(table: &LayoutTable, slots: &BTreeSet<Slot>) -> LayoutTable {
    let mut table = table.clone();
    for (_, member) in table.members.iter_mut().filter(|(slot, _)| slots.contains(slot)) {
        member.participation = Participation::Leaving;
    }
    table
}

/// Returns how many bytes the members that stay would lack for `copies` replicas of `data_bytes`. Rebalancing fills a member to
/// 90 %, but a fuller member keeps what it has.
pub fn shortfall_bytes(table: &LayoutTable, copies: usize, data_bytes: u64) -> u64 {
    let (data, copies) = (u128::from(data_bytes), copies as u128);
    let mut zones = BTreeMap::new();
    for (slot, member) in &table.members {
        if member.participation == Participation::Leaving || member.is_witness() {
            continue;
        }
        let groups: f64 = table.groups.iter().map(|group| group.share(*slot)).sum();
        let assigned = (data_bytes as f64 * groups / GROUP_COUNT as f64).ceil() as u128;
        let limit = assigned.max(u128::from(member.capacity_bytes) * 9 / 10);
        *zones.entry(table.zone_of(*slot)).or_insert(0) += limit.min(data);
    }
    let copies_per_zone = if zones.len() > 1 && copies > 1 {
        copies - 1
    } else {
        copies
    };
    let fits: u128 = zones
        .into_values()
        .map(|bytes: u128| bytes.min(copies_per_zone * data))
        .sum();
    u64::try_from((copies * data).saturating_sub(fits)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::layout::{Group, MemberRecord};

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
        shortfall_bytes(&with_leaving(&table, &[1].into()), copies, 1000)
    }

    #[test]
    fn replicas_need_distinct_members_and_two_zones() {
        let large = ("a", 9000);
        assert_eq!(shortfall(&[large; 4], 3), 0);
        assert_eq!(shortfall(&[large, large, large, ("a", 1000)], 3), 100);
        assert_eq!(shortfall(&[("b", 9000), large, large, large, ("b", 500)], 3), 550);
    }

    #[test]
    fn full_members_may_keep_what_they_have() {
        assert_eq!(shortfall(&[("a", 1000); 3], 2), 0);
    }
}
