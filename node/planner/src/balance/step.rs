//! Chooses the groups that move next.
//!
//! Invariants: a step fits into the room of every receiver before any replica is deleted, and the groups that
//! have lost the most replicas go first.
//!
//! Groups whose holders are all silent go last. A cluster without data plans all groups in one step.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::layout::{Group, GroupId, LayoutTable, Participation, Slot};

use super::goal::Goal;

/// Maximum number of groups in one step. It bounds the extra space, and the share of the writes that get an
/// extra replica.
pub const STEP_GROUPS_MAX: usize = 64;
/// The fractional part of the golden ratio, in 16 bits.
const GOLDEN_RATIO: u16 = 40_503;

/// The circumstances that limit a step.
#[derive(Clone, Debug, Default)]
pub struct Conditions {
    /// The number of groups that each member has room for. A member without an entry receives nothing.
    pub room: BTreeMap<Slot, usize>,
    /// The part of that room which only groups may use that have lost a replica, or leave a leaving member.
    pub repair_room: BTreeMap<Slot, usize>,
    /// The members that do not respond.
    pub silent: BTreeSet<Slot>,
    /// How often the move of each group has stalled. Such groups go last, so that they cannot hold up the
    /// others.
    pub stalls: BTreeMap<GroupId, u32>,
}

impl Conditions {
    /// Returns how likely the move of a group is to stall: it has before, or all holders of some chunks are
    /// silent. 0 is no doubt.
    pub fn doubt(&self, id: GroupId, group: &Group) -> u32 {
        let is_unreachable = group.pinned.is_subset(&self.silent)
            && group.slots.intersection(&self.silent).count() >= group.copies.into();
        self.stalls.get(&id).unwrap_or(&0) + u32::from(is_unreachable)
    }

    /// Returns the members that cannot receive a group.
    pub fn blocked(&self, table: &LayoutTable) -> BTreeSet<Slot> {
        let slots = table.members.keys().copied();
        slots
            .filter(|slot| self.room.get(slot).is_none_or(|room| *room == 0))
            .collect()
    }
}

/// Returns the members that fetch chunks when `new` replaces `old`, each with the fraction of the group that
/// it fetches.
pub fn transfers(old: &Group, new: &Group) -> impl Iterator<Item = (Slot, f64)> {
    let gains = new
        .slots
        .iter()
        .map(|slot| (*slot, new.share(*slot) - old.share(*slot)));
    gains.filter(|(_, gain)| *gain > 0.0)
}

/// Returns the [`transfers`] that a move waits for. A paused planner cannot route around a holder that is
/// down, so the existing holders may catch up later.
pub fn receivers(table: &LayoutTable, old: &Group, new: &Group) -> impl Iterator<Item = (Slot, f64)> {
    transfers(old, new).filter(|(slot, _)| !table.is_paused() || !old.slots.contains(slot))
}

/// Returns how many replicas the worst chunk of a group lacks, if members that are silent or out hold
/// nothing.
pub fn lost_replicas(table: &LayoutTable, goal: &Goal, silent: &BTreeSet<Slot>, group: &Group) -> usize {
    let is_out = |slot| {
        table
            .members
            .get(slot)
            .is_some_and(|record| record.participation == Participation::Out)
    };
    let absent = group
        .slots
        .iter()
        .filter(|slot| silent.contains(slot) || is_out(*slot));
    goal.copies
        .saturating_sub(usize::from(group.copies).saturating_sub(absent.count()))
}

/// Returns the next plan on the way to `target`. It is empty if nothing can move.
pub fn next_step(
    table: &LayoutTable,
    goal: &Goal,
    target: &[Group],
    conditions: &Conditions,
) -> BTreeMap<GroupId, Group> {
    let mut moves = Vec::new();
    let mut backlog = BTreeMap::<Option<Slot>, u16>::new();
    for (id, (old, new)) in (0..)
        .zip(table.groups.iter().zip(target))
        .filter(|(_, (old, new))| old != new)
    {
        let lost = |group| lost_replicas(table, goal, &conditions.silent, group);
        let danger = if lost(new) < lost(old) { lost(old) } else { 0 };
        // Multiples of the golden ratio sample each receiver's backlog evenly. All links are then busy until
        // the end, and the step spreads the partners as well as the whole target does.
        let place = backlog
            .entry(transfers(old, new).next().map(|(slot, _)| slot))
            .or_default();
        *place = place.wrapping_add(GOLDEN_RATIO);
        moves.push(((conditions.doubt(id, old), Reverse(danger), *place), id, old, new));
    }
    moves.sort_by_key(|(order, ..)| *order);
    if moves.first().is_some_and(|((doubt, ..), ..)| *doubt == 0) {
        moves.retain(|((doubt, ..), ..)| *doubt == 0);
    }
    let mut room = BTreeMap::from_iter(conditions.room.iter().map(|(slot, room)| (*slot, *room as f64)));
    let mut plan = BTreeMap::new();
    for ((_, Reverse(danger), _), id, old, new) in moves {
        let is_leaving = |slot| {
            let record = table.members.get(slot);
            record.is_some_and(|record| record.participation == Participation::Leaving)
        };
        let must_move = danger > 0 || old.slots.difference(&new.slots).any(is_leaving);
        let kept = |slot| match conditions.repair_room.get(&slot) {
            Some(room) if !must_move => *room as f64,
            _ => 0.0,
        };
        if plan.len() < STEP_GROUPS_MAX
            && receivers(table, old, new)
                .all(|(slot, gain)| room.get(&slot).is_some_and(|room| *room >= gain + kept(slot)))
        {
            receivers(table, old, new).for_each(|(slot, gain)| *room.entry(slot).or_default() -= gain);
            plan.insert(id, new.clone());
        }
    }
    plan
}
