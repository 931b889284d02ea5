//! Checks the rule against its purpose, for all clusters of five members in up to three zones.

use quorumfs_proto::layout::MemberRecord;

use super::*;

const SLOTS: Slot = 5;

fn subsets() -> impl Iterator<Item = BTreeSet<Slot>> {
    (0..1 << SLOTS).map(|bits| (0..SLOTS).filter(|slot| bits >> slot & 1 == 1).collect())
}

/// Returns a table in which the digits of `zones`, in base 3, are the members' zones.
fn table(zones: u32) -> LayoutTable {
    let record = |slot: Slot| MemberRecord {
        zone: Some((zones / 3u32.pow(slot.into()) % 3).to_string()),
        ..MemberRecord::default()
    };
    LayoutTable {
        members: (0..SLOTS).map(|slot| (slot, record(slot))).collect(),
        ..LayoutTable::default()
    }
}

/// The names of zones do not matter, so the last member is always in the first.
fn clusters() -> impl Iterator<Item = (LayoutTable, Vec<Slot>)> {
    (0..81).flat_map(|zones| (1..=SLOTS).map(move |voters| (table(zones), (0..voters).collect())))
}

fn node(slot: Slot, incarnation: u64) -> NodeId {
    NodeId { slot, incarnation }
}

#[test]
fn p2_chunks_are_as_durable_as_metadata() {
    for (table, voters) in clusters() {
        let is_majority = |is_in: &dyn Fn(&Slot) -> bool| {
            voters.iter().filter(|slot| is_in(slot)).count() > voters.len() / 2
        };
        for holders in subsets() {
            let survives =
                |is_left: &dyn Fn(&Slot) -> bool| !is_majority(is_left) || holders.iter().any(is_left);
            let is_safe = holders.len() > voters.len() / 2
                && (0..SLOTS).all(|lost| {
                    survives(&|slot| *slot != lost)
                        && survives(&|slot| table.zone_of(*slot) != table.zone_of(lost))
                });
            let is_enough = are_enough(&table, &voters, &holders);
            assert!(is_safe || !is_enough, "{holders:?} of {voters:?} in {table:?}");
            assert!(is_enough || !is_majority(&|slot| holders.contains(slot)));
        }
    }
}

#[test]
fn a_hashed_group_is_as_durable_as_its_worst_chunk() {
    let subsets = Vec::from_iter(subsets());
    for (table, voters) in clusters() {
        let shapes = (1..=5).flat_map(|copies| [(copies, None), (copies.max(2), Some(3))]);
        for ((copies, pinned), incomplete) in shapes.flat_map(|shape| [0, 3, SLOTS].map(|slot| (shape, slot)))
        {
            let mut group = Group::hashed(0..SLOTS, copies);
            group.pinned = BTreeSet::from_iter(pinned);
            let mut chunks = subsets
                .iter()
                .filter(|holders| holders.len() == usize::from(copies) && group.pinned.is_subset(holders));
            assert_eq!(
                is_group_durable(&table, &voters, &group, |slot| slot != incomplete),
                chunks.all(|holders| are_enough(&table, &voters, &(holders - &BTreeSet::from([incomplete])))),
                "{group:?} without {incomplete} for {voters:?} in {table:?}"
            );
        }
    }
}

#[test]
fn quorum_counts_distinct_staying_members() {
    let mut table = table(0);
    table.members.get_mut(&4).unwrap().participation = Participation::Leaving;
    assert!(!is_group_durable(
        &table,
        &[0, 1, 2],
        &Group::listed([0, 4]),
        |_| true
    ));
    let voters = |count| BTreeSet::from_iter((0..count).map(|slot| node(slot, 1)));
    let mut quorum = ContentQuorum {
        voter_sets: vec![voters(3)],
        members: voters(6).into_iter().chain([node(0, 2)]).collect(),
        table: Some(Arc::new(table)),
    };
    let with = |quorum: &ContentQuorum, other| quorum.is_enough(|id| [node(0, 1), other].contains(id));
    assert!(with(&quorum, node(3, 1)), "a learner");
    assert!(!with(&quorum, node(0, 2)), "the same slot");
    assert!(!with(&quorum, node(3, 9)), "a former member");
    assert!(!with(&quorum, node(4, 1)), "a leaving member");
    assert!(!with(&quorum, node(5, 1)), "a member without a record");
    let hashed = ContentQuorum {
        table: None,
        ..quorum.clone()
    };
    assert!(with(&hashed, node(1, 1)) && !with(&hashed, node(3, 1)));
    quorum.voter_sets.push(voters(4));
    assert!(!with(&quorum, node(1, 1)) && quorum.is_enough(|id| id.slot < 3));
}
