//! Property tests of the planner on seeded random clusters. `QUORUMFS_PLANNER_CASES` sets the number of
//! clusters for each test.
//!
//! Every step is planned from the table alone, as a new leader would plan it.
//!
//! The moved data is bounded by 1.25 instead of 1.2 times the minimum in one case: with two replicas, when an
//! original member is removed from an upgraded cluster that has since grown.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::layout::{GROUP_COUNT, Group, GroupId, LayoutTable, MemberRecord, Participation, Slot};
use quorumfs_proto::{ChunkId, SessionId};

use super::{
    Conditions, Goal, STEP_GROUPS_MAX, fresh_target, newcomer_holds_everything, next_step, replica_count,
    target, transfers,
};

struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % limit
    }

    /// Returns a member in one of `zones` zones, whose weight is up to `spread` times the smallest possible
    /// one.
    fn member(&mut self, spread: u64, zones: u64) -> MemberRecord {
        MemberRecord {
            zone: (zones > 0).then(|| format!("zone{}", self.below(zones))),
            ..member(100 + self.below(100 * (spread - 1) + 1))
        }
    }
}

fn member(weight: u64) -> MemberRecord {
    MemberRecord {
        capacity_bytes: weight,
        ..MemberRecord::default()
    }
}

fn cases() -> impl Iterator<Item = (u64, Random)> {
    let count = std::env::var("QUORUMFS_PLANNER_CASES").map_or(12, |count| count.parse().expect("a number"));
    (0..count).map(|case| (case, Random(case)))
}

#[derive(Clone)]
struct Cluster {
    table: LayoutTable,
    replicas: u8,
    conditions: Conditions,
    overhead_max: f64,
}

impl Cluster {
    /// Returns a cluster that has just begun its table.
    fn hashed(members: impl IntoIterator<Item = MemberRecord>, replicas: u8) -> Cluster {
        let mut cluster = Cluster {
            table: LayoutTable::default(),
            replicas,
            conditions: Conditions::default(),
            overhead_max: 1.2,
        };
        members.into_iter().for_each(|record| _ = cluster.add(record));
        let group = Group::hashed(cluster.table.members.keys().copied(), cluster.goal().copies as u8);
        cluster.table.groups = vec![group; GROUP_COUNT];
        cluster
    }

    fn fresh(members: impl IntoIterator<Item = MemberRecord>, replicas: u8) -> Cluster {
        let mut cluster = Cluster::hashed(members, replicas);
        cluster.table.groups = fresh_target(&cluster.table, &cluster.goal());
        cluster
    }

    fn equal(count: usize) -> Cluster {
        Cluster::fresh(vec![member(100); count], 3)
    }

    fn add(&mut self, record: MemberRecord) -> Slot {
        let slot = self.table.members.len() as Slot + 1;
        self.table.members.insert(slot, record);
        self.conditions.room.insert(slot, GROUP_COUNT);
        slot
    }

    fn record(&mut self, slot: Slot) -> &mut MemberRecord {
        self.table.members.get_mut(&slot).expect("a member")
    }

    fn kill(&mut self, slot: Slot) {
        self.conditions.silent.insert(slot);
        self.conditions.room.remove(&slot);
    }

    fn takers(&self) -> Vec<Slot> {
        let takers = self
            .table
            .members
            .iter()
            .filter(|(_, record)| record.takes_groups());
        takers.map(|(slot, _)| *slot).collect()
    }

    fn goal(&self) -> Goal {
        let mut voters = self.takers();
        voters.truncate(if voters.len() < 3 { 1 } else { 3 });
        Goal {
            copies: replica_count(&self.table, self.replicas, voters.len()),
            voters,
        }
    }

    fn plan(&self) -> BTreeMap<GroupId, Group> {
        let target = target(&self.table, &self.goal(), &self.conditions.blocked(&self.table));
        next_step(&self.table, &self.goal(), &target, &self.conditions)
    }

    /// Carries out one step, and returns the groups' worth of copied data. Hashed groups are measured with
    /// real chunk IDs.
    fn step(&mut self) -> Option<f64> {
        let plan = Some(self.plan()).filter(|plan| !plan.is_empty())?;
        assert!(plan.len() <= STEP_GROUPS_MAX);
        let mut copied = 0.0;
        for (id, new) in plan {
            let old = &mut self.table.groups[usize::from(id)];
            let samples = if old.is_listed() { 1 } else { 4 };
            for counter in 0..samples {
                let chunk = ChunkId {
                    session: SessionId(id.into()),
                    counter,
                };
                let before = old.holders(chunk);
                for slot in new.holders(chunk).iter().filter(|slot| !before.contains(slot)) {
                    assert!(
                        self.conditions.room.contains_key(slot),
                        "{old:?} to {new:?} needs node {slot}"
                    );
                    copied += 1.0 / samples as f64;
                }
            }
            *old = new;
        }
        assert!(self.table.is_valid());
        Some(copied)
    }

    fn settle(&mut self) -> f64 {
        let steps = Vec::from_iter(std::iter::from_fn(|| self.step()).take(64));
        assert!(
            steps.len() < 64,
            "the planner does not finish: {:?}",
            self.table.members
        );
        steps.iter().sum()
    }

    fn load(&self, slot: Slot) -> f64 {
        self.table.groups.iter().map(|group| group.share(slot)).sum()
    }

    /// Returns what fits until the first member is full, as a fraction of what any placement could store.
    fn efficiency(&self) -> f64 {
        let weight = |slot: Slot| self.table.members[&slot].weight_bytes() as f64;
        let takers = self.takers();
        let copies = self.goal().copies as f64;
        let could_store = |size: f64| {
            let mut zones = BTreeMap::<_, f64>::new();
            for slot in &takers {
                *zones.entry(self.table.zone_of(*slot)).or_default() += weight(*slot).min(size);
            }
            let limit = if zones.len() > 1 { copies - 1.0 } else { copies };
            zones.values().map(|zone| zone.min(limit * size)).sum::<f64>() >= copies * size - 1e-6
        };
        let best = (-8..24).rev().map(|bit| 2f64.powi(bit)).fold(0.0, |size, bit| {
            if could_store(size + bit) { size + bit } else { size }
        });
        let fits = takers
            .iter()
            .map(|slot| weight(*slot) * GROUP_COUNT as f64 / self.load(*slot));
        fits.fold(f64::INFINITY, f64::min) / best
    }

    #[track_caller]
    fn assert_final(&self, case: u64) {
        let takers = self.takers();
        let copies = self.goal().copies;
        let zones =
            |slots: &[Slot]| BTreeSet::from_iter(slots.iter().map(|slot| self.table.zone_of(*slot))).len();
        let zones_min = zones(&takers).min(2);
        for (counter, group) in (0..).zip(&self.table.groups) {
            let holders = group.holders(ChunkId {
                session: SessionId(1),
                counter,
            });
            assert!(
                holders.len() == copies && zones(&holders) >= zones_min,
                "case {case}: {group:?}"
            );
            assert!(
                group.slots.iter().all(|slot| takers.contains(slot)),
                "case {case}: {group:?}"
            );
        }
        assert!(
            self.efficiency() >= 0.95,
            "case {case}: {} of the capacity",
            self.efficiency()
        );
        assert!(self.plan().is_empty(), "case {case} is not at rest");
    }

    /// Makes a change, and compares the copied data with what the members must gain to go from their loads to
    /// a fresh layout.
    #[track_caller]
    fn assert_frugal(&mut self, case: u64, change: impl FnOnce(&mut Cluster)) {
        change(self);
        let mut ideal = self.clone();
        ideal.table.groups = fresh_target(&self.table, &self.goal());
        let takers = self.takers();
        let zone_of = |slot: &Slot| self.table.zone_of(*slot);
        let gain = |slot: &Slot| (ideal.load(*slot) - self.load(*slot)).max(0.0);
        let mut necessary: f64 = takers.iter().map(gain).sum();
        // A group that is left in one zone must go to another, which must then shed whatever exceeds its
        // share.
        let zones = BTreeSet::from_iter(takers.iter().map(zone_of));
        if zones.len() > 1 {
            for zone in &zones {
                let is_outside = |slot: &Slot| takers.contains(slot) && zone_of(slot) != *zone;
                let confined = self
                    .table
                    .groups
                    .iter()
                    .filter(|group| !group.slots.iter().any(is_outside));
                let welcome: f64 = takers.iter().filter(|slot| is_outside(slot)).map(gain).sum();
                necessary += (confined.count() as f64 - welcome).max(0.0);
            }
        }
        let copied = self.settle();
        assert!(
            copied <= self.overhead_max * necessary,
            "case {case}: {copied} groups were copied for {necessary}"
        );
        self.assert_final(case);
    }
}

#[test]
fn adding_or_removing_a_member_copies_little_more_than_necessary() {
    for (case, mut random) in cases() {
        let count = 1 + case * 13 % 40;
        let spread = [1, 3, 20][random.below(3) as usize];
        let zones = random.below(5);
        let replicas = 2 + random.below(3) as u8;
        let mut cluster = Cluster::fresh((0..count).map(|_| random.member(spread, zones)), replicas);
        cluster.assert_final(case);
        cluster.assert_frugal(case, |cluster| _ = cluster.add(random.member(spread, zones)));
        let leaving = 1 + random.below(count) as Slot;
        cluster.assert_frugal(case, |cluster| {
            cluster.record(leaving).participation = Participation::Leaving
        });
    }
}

#[test]
fn an_upgraded_cluster_copies_as_little() {
    for (count, replicas) in [(3, 2), (5, 3), (7, 4)] {
        let upgraded = Cluster::hashed((0..count).map(|extra| member(1000 + extra)), replicas);
        upgraded.assert_final(count);
        upgraded.clone().assert_frugal(count, |cluster| {
            cluster.record(2).participation = Participation::Leaving
        });
        upgraded
            .clone()
            .assert_frugal(count, |cluster| cluster.replicas += 1);
        for weight in [200, 1000, 4000] {
            let mut cluster = upgraded.clone();
            cluster.assert_frugal(weight + count, |cluster| _ = cluster.add(member(weight)));
            cluster.assert_frugal(weight + count, |cluster| _ = cluster.add(member(1000)));
            // A member outside a pool can take only a whole replica, which is three times what the departing
            // member held here.
            if replicas == 2 {
                cluster.overhead_max = 1.25;
            }
            cluster.assert_frugal(weight + count, |cluster| {
                cluster.record(1).participation = Participation::Leaving
            });
        }
    }
}

#[test]
fn any_history_ends_in_a_balanced_layout() {
    // In these cases, an overloaded member is pinned beside pools that contain all its possible successors.
    let hard = [70, 286].map(|case| (case, Random(case)));
    for (case, mut random) in cases().chain(hard) {
        let count = 1 + case % 9;
        let spread = [1, 4, 50][random.below(3) as usize];
        let zones = random.below(4);
        let mut cluster = Cluster::hashed((0..count).map(|_| random.member(spread, zones)), 3);
        for _ in 0..random.below(5) {
            let slot = 1 + random.below(count) as Slot;
            match random.below(6) {
                0 => cluster.replicas = 1 + random.below(5) as u8,
                1 => *cluster.record(slot) = random.member(spread, zones),
                2 if cluster.goal().can_spare(&cluster.table, slot) => {
                    cluster.record(slot).fixed_weight_bytes = Some(0)
                }
                3 => cluster.kill(slot),
                _ => _ = cluster.add(random.member(spread, zones)),
            }
            (0..random.below(4)).for_each(|_| _ = cluster.step());
        }
        cluster.settle();
        for slot in std::mem::take(&mut cluster.conditions.silent) {
            cluster.conditions.room.insert(slot, GROUP_COUNT);
        }
        cluster.settle();
        cluster.assert_final(case);
    }
}

#[test]
fn partners_are_spread_however_the_cluster_grew() {
    let mut grown = Cluster::equal(3);
    for count in [4, 5, 9, 12, 32] {
        (grown.takers().len()..count).for_each(|_| _ = grown.add(member(100)));
        grown.settle();
        for mut cluster in [grown.clone(), Cluster::equal(count)] {
            let mean = (GROUP_COUNT * 6) as f64 / (count * (count - 1)) as f64;
            for (a, b) in (1..=count as Slot).flat_map(|a| (1..a).map(move |b| (a, b))) {
                let shared: f64 = cluster
                    .table
                    .groups
                    .iter()
                    .map(|group| group.share(a) * group.share(b))
                    .sum();
                assert!(
                    (shared - mean).abs() <= 0.15 * mean + 4.0,
                    "{a} and {b} of {count} share {shared}, not {mean}"
                );
            }
            cluster.record(1).participation = Participation::Out;
            let mut received = BTreeMap::<Slot, usize>::new();
            for (id, new) in cluster.plan() {
                transfers(&cluster.table.groups[usize::from(id)], &new)
                    .for_each(|(slot, _)| *received.entry(slot).or_default() += 1);
            }
            let fair = STEP_GROUPS_MAX / (count - 1);
            assert!(
                received.values().all(|groups| *groups <= fair + 3),
                "{received:?}"
            );
        }
    }
}

#[test]
fn partners_stay_spread_when_the_replica_count_falls() {
    let mut cluster = Cluster::equal(4);
    cluster.replicas = 2;
    let mut pairs = BTreeMap::<Group, usize>::new();
    for group in target(&cluster.table, &cluster.goal(), &BTreeSet::new()) {
        *pairs.entry(group).or_default() += 1;
    }
    assert!(
        pairs.values().all(|groups| groups.abs_diff(GROUP_COUNT / 6) < 20),
        "{pairs:?}"
    );
}

#[test]
fn three_equal_zones_get_one_replica_each() {
    let in_zone = |number: u32| MemberRecord {
        zone: Some(format!("zone{}", number % 3)),
        ..member(100)
    };
    let table = Cluster::fresh((0..9).map(in_zone), 3).table;
    let zones =
        |group: &Group| BTreeSet::from_iter(group.slots.iter().map(|slot| table.zone_of(*slot))).len();
    assert!(table.groups.iter().filter(|group| zones(group) < 3).count() < 10);
}

#[test]
fn the_most_endangered_groups_go_first_unless_they_stall() {
    let mut cluster = Cluster::equal(7);
    cluster.add(member(400));
    cluster.kill(1);
    cluster.kill(2);
    cluster.record(1).participation = Participation::Out;
    let first = cluster.plan();
    assert_eq!(first.len(), STEP_GROUPS_MAX);
    assert!(first.keys().all(|id| {
        cluster.table.groups[usize::from(*id)]
            .slots
            .is_superset(&[1, 2].into())
    }));
    cluster.conditions.stalls = first.keys().map(|id| (*id, 1)).collect();
    assert!(cluster.plan().keys().all(|id| !first.contains_key(id)));
}

#[test]
fn a_second_dead_member_does_not_block_a_rebuild() {
    for mut cluster in [Cluster::equal(5), Cluster::hashed(vec![member(100); 5], 3)] {
        cluster.kill(1);
        cluster.kill(2);
        assert!(cluster.plan().is_empty(), "silence alone moves nothing");
        cluster.record(1).participation = Participation::Out;
        cluster.settle();
        assert_eq!(cluster.load(1), 0.0);
        assert!(cluster.table.groups.iter().all(|group| group.copies == 3));
    }
}

#[test]
fn a_holder_stays_until_a_successor_has_room() {
    let mut cluster = Cluster::equal(4);
    cluster.record(4).participation = Participation::Leaving;
    cluster.conditions.room = [(1, 5), (2, 0)].into();
    assert_eq!(cluster.step(), Some(5.0));
    cluster.conditions.room.clear();
    assert_eq!(cluster.step(), None);
    assert_eq!(cluster.load(4), 763.0);
}

#[test]
fn removal_may_use_the_room_for_repairs() {
    let mut cluster = Cluster::equal(4);
    cluster.conditions.room = [(1, 5), (2, 0)].into();
    cluster.conditions.repair_room = [(1, 5)].into();
    cluster.record(4).capacity_bytes /= 10;
    assert_eq!(cluster.step(), None);
    cluster.record(4).participation = Participation::Leaving;
    assert_eq!(cluster.step(), Some(5.0));
}

#[test]
fn a_member_that_returns_during_its_rebuild_keeps_the_rest() {
    let mut cluster = Cluster::equal(6);
    cluster.record(6).participation = Participation::Out;
    assert_eq!(cluster.step(), Some(64.0));
    cluster.record(6).participation = Participation::In;
    assert!(cluster.settle() <= 64.0);
    cluster.assert_final(0);
}

#[test]
fn a_sole_voter_holds_every_group_until_the_voters_grow() {
    let mut cluster = Cluster::equal(1);
    (0..4).for_each(|_| _ = cluster.add(member(1000)));
    let groups = target(
        &cluster.table,
        &Goal {
            copies: 3,
            voters: vec![1],
        },
        &BTreeSet::new(),
    );
    assert!(
        groups
            .iter()
            .all(|group| group.copies == 3 && group.slots.contains(&1))
    );
}

#[test]
fn sparing_needs_space_elsewhere() {
    let mut cluster = Cluster::equal(3);
    assert!(!cluster.goal().can_spare(&cluster.table, 3));
    cluster.add(member(100));
    assert!(cluster.goal().can_spare(&cluster.table, 3));
    // With a witness in a third zone, the first zone can replace the second by taking over its vote.
    [1, 2, 4]
        .into_iter()
        .for_each(|slot| cluster.record(slot).zone = Some("first".to_string()));
    let witness = cluster.add(member(0));
    let goal = Goal {
        copies: 3,
        voters: vec![1, 3, witness],
    };
    assert!(goal.can_spare(&cluster.table, 3) && goal.can_spare(&cluster.table, 1));
    let alone = Goal {
        voters: vec![3],
        ..goal
    };
    assert!(!alone.can_spare(&cluster.table, 3));
}

#[test]
fn a_small_newcomer_lowers_the_capacity_only_if_it_must_hold_everything() {
    for (members, replicas, must) in [
        (1, 1, true),
        (2, 2, false),
        (2, 3, true),
        (3, 3, false),
        (4, 2, false),
        (4, 5, true),
    ] {
        let table = Cluster::equal(members).table;
        assert_eq!(
            newcomer_holds_everything(&table, replicas, 3),
            must,
            "{members} members, {replicas} replicas"
        );
    }
    let mut cluster = Cluster::equal(3);
    for slot in 1..=3 {
        cluster.record(slot).zone = Some("attic".to_string());
    }
    assert!(newcomer_holds_everything(&cluster.table, 2, 3));
}
