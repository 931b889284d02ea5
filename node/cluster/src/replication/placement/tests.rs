//! Tests of layouts and of the placement.

use quorumfs_proto::SessionId;
use quorumfs_proto::layout::{LayoutChange, MemberRecord, group_of};

use super::*;

fn node(slot: u16) -> NodeId {
    NodeId {
        slot,
        incarnation: 1000 + u64::from(slot),
    }
}

fn nodes(slots: impl IntoIterator<Item = u16>) -> BTreeSet<NodeId> {
    slots.into_iter().map(node).collect()
}

fn chunks(count: u64) -> impl Iterator<Item = ChunkId> {
    (0..count).map(|counter| ChunkId {
        session: SessionId(counter % 3 + 1),
        counter,
    })
}

#[test]
fn few_nodes_hold_everything_and_more_hold_a_majority() {
    let copies = |voters: u16, replicas| Layout::new(nodes(1..=voters), replicas).copies();
    assert_eq!([1, 2, 3].map(|voters| copies(voters, 3)), [1, 2, 3]);
    assert_eq!([copies(5, 3), copies(7, 3), copies(9, 3)], [3, 4, 5]);
    assert_eq!([copies(3, 1), copies(5, 4), copies(5, 9)], [2, 4, 5]);
}

#[test]
fn chunks_are_spread_evenly_and_everyone_agrees() {
    let layout = Layout::new(nodes(1..=5), 3);
    let mut held = std::collections::BTreeMap::<u16, u64>::new();
    for chunk in chunks(10_000) {
        let places = layout.holders(chunk);
        assert_eq!(places.len(), 3);
        for node in layout.nodes() {
            assert_eq!(layout.is_holder(chunk, *node), places.contains(node));
        }
        places
            .iter()
            .for_each(|node| *held.entry(node.slot).or_default() += 1);
    }
    assert!(
        held.values().all(|count| (5_700..6_300).contains(count)),
        "{held:?}"
    );
    assert!(!layout.is_holder(chunks(1).next().unwrap(), nodes([9]).pop_first().unwrap()));
}

#[test]
fn a_change_moves_no_more_copies_than_necessary() {
    let before = Layout::new(nodes(1..=5), 4);
    let after = Layout::new(nodes(1..=6), 4);
    let mut moved = 0;
    for chunk in chunks(10_000) {
        let (old, new) = (before.holders(chunk), after.holders(chunk));
        let gained: Vec<&NodeId> = new.difference(&old).collect();
        assert!(
            gained.iter().all(|node| node.slot == 6),
            "only the new node gains"
        );
        moved += gained.len();
    }
    assert!(
        (6_400..6_950).contains(&moved),
        "two of three chunks get one of four copies on the sixth: {moved}"
    );
    // A new incarnation of a slot holds what the earlier one held.
    let mut replaced = nodes(1..=4);
    replaced.insert(NodeId {
        slot: 5,
        incarnation: 7,
    });
    let replaced = Layout::new(replaced, 4);
    for chunk in chunks(1_000) {
        let slots = |layout: &Layout| {
            layout
                .holders(chunk)
                .iter()
                .map(|node| node.slot)
                .collect::<Vec<_>>()
        };
        assert_eq!(slots(&before), slots(&replaced));
    }
}

#[test]
fn nothing_is_settled_while_voters_change() {
    let [three, five] = [nodes(1..=3), nodes(1..=5)].map(|voters| Layout::new(voters, 3));
    let own = nodes([4]).pop_first().expect("one");
    let snapshot = |active: &[&Layout]| PlacementSnapshot {
        epoch: 1,
        share_version: 0,
        active: active.iter().map(|layout| (*layout).clone()).collect(),
    };
    assert!(snapshot(&[&three]).stable().is_some());
    assert!(snapshot(&[&three, &five]).stable().is_none());
    let joint = snapshot(&[&three, &five]);
    let held: Vec<ChunkId> = chunks(100)
        .filter(|chunk| joint.should_hold(*chunk, own))
        .collect();
    assert!(held.iter().all(|chunk| five.is_holder(*chunk, own)));
    assert!(!held.is_empty() && held.len() < 100);
    assert!(snapshot(&[]).should_hold(chunks(1).next().expect("one"), own));
}

/// Returns the placement of six members after `change`.
fn changed(before: Option<&PlacementSnapshot>, change: &LayoutChange) -> PlacementSnapshot {
    let epoch = before.map_or(1, |before| before.epoch + 1);
    let table = before.and_then(PlacementSnapshot::table).map(Arc::as_ref);
    let table = LayoutTable::changed(table, change, epoch).unwrap();
    PlacementSnapshot {
        epoch,
        share_version: 0,
        active: vec![Layout::of_table(Arc::new(table), nodes(1..=6))],
    }
}

fn begun(group: Group) -> PlacementSnapshot {
    let members = (1..=6).map(|slot| (slot, MemberRecord::default())).collect();
    changed(None, &LayoutChange::Begin { members, group })
}

#[test]
fn a_table_of_hashed_groups_moves_nothing() {
    let before = Layout::new(nodes(1..=5), 3);
    let after = begun(Group::hashed(1..=5, 3));
    let after = after.stable().unwrap();
    assert!(after.is_spread() && !after.is_everywhere());
    for chunk in chunks(500) {
        assert_eq!(after.ranked_holders(chunk), before.ranked_holders(chunk));
        assert_eq!(after.ranked(chunk)[..3], before.ranked_holders(chunk));
        assert!(
            nodes(1..=6)
                .into_iter()
                .all(|node| after.is_holder(chunk, node) == before.is_holder(chunk, node))
        );
    }
    assert!(begun(Group::listed(1..=6)).is_everywhere());
}

#[test]
fn a_move_concerns_only_its_receiver_and_then_its_former_holder() {
    let concerned = |before: &PlacementSnapshot, after: &PlacementSnapshot| {
        Vec::from_iter((1..=6).filter(|slot| !after.has_same_share(before, node(*slot))))
    };
    let chunk = chunks(1).next().unwrap();
    let before = begun(Group::listed([1, 2, 3]));
    let moving = changed(
        Some(&before),
        &LayoutChange::Plan([(group_of(chunk), Group::listed([2, 3, 4]))].into()),
    );
    assert_eq!(moving.holders(chunk), nodes(1..=4));
    assert!((1..=6).all(|slot| moving.is_moving_to(chunk, node(slot)) == (slot == 4)));
    assert_eq!(concerned(&before, &moving), [4]);
    let moved = changed(Some(&moving), &LayoutChange::Commit(vec![group_of(chunk)]));
    assert_eq!(moved.holders(chunk), nodes(2..=4));
    assert_eq!(concerned(&moving, &moved), [1]);
}

#[test]
fn the_replacement_of_a_voter_holds_the_groups_of_its_slot() {
    for incarnation in [1, u64::MAX] {
        let new = NodeId { slot: 2, incarnation };
        let members = nodes(1..=3).into_iter().chain([new]).collect::<BTreeSet<_>>();
        assert_eq!(
            newest_incarnations(Vec::from_iter(members), &nodes(1..=3)),
            [node(1), new, node(3)].into()
        );
    }
}
