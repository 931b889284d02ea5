//! Computes the final holders of all groups from the current ones.
//!
//! 1. *Repair* gives every group the right number of replicas, on members that take groups, in two zones.
//! 2. *Free moves* redirect the replicas that must be copied anyway, until the quotas are met as well as
//!    possible.
//! 3. *Paid moves* copy further replicas, but only for members that are off their quota by more than
//!    [`TOLERANCE`].
//!
//! Invariant: every move lowers the sum of the squared deviations from the quotas. The search therefore ends,
//! and never returns to an earlier assignment.
//!
//! If there are several zones, no zone holds all replicas of a group. The search prefers holders that have
//! few groups in common, so that a rebuild reads from and writes to all members. In a cluster that had data
//! before it had a table, each group starts as a hash over the voters. Such a group changes only by dropping
//! or pinning a member, and neither reshuffles the other replicas.

use std::collections::{BTreeSet, VecDeque};

use quorumfs_proto::layout::{GROUP_COUNT, Group, LayoutTable, Slot};

use super::draft::Draft;
use super::goal::{Candidate, Goal, candidates, needs_two_zones};

/// The deviation from a quota that is not worth copying data for.
const TOLERANCE: f64 = 0.03;
/// The number of groups that are compared for each move. More would spread the partners only slightly better.
const CHOICES: usize = 24;
/// Neighbouring groups have similar histories, so scans take large strides. An odd stride visits every group.
const SCAN_STRIDE: usize = 633;
/// Differences below this many groups are rounding errors.
const EPSILON: f64 = 1e-6;

/// Returns the final holders of each group. The `blocked` members keep what they have, but receive nothing.
pub fn target(table: &LayoutTable, goal: &Goal, blocked: &BTreeSet<Slot>) -> Vec<Group> {
    let members = candidates(table, goal, blocked);
    let current = Vec::from_iter(table.groups.iter().map(|group| Draft::of(group, &members)));
    Search::new(&members, &current, goal.copies).run(table, goal)
}

/// Like [`target`], for a cluster without data: it disregards the current holders, and lists every group.
pub fn fresh_target(table: &LayoutTable, goal: &Goal) -> Vec<Group> {
    let members = candidates(table, goal, &BTreeSet::new());
    Search::new(&members, &vec![Draft::default(); GROUP_COUNT], goal.copies).run(table, goal)
}

/// Whether a move may add to the data that is copied.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cost {
    Free,
    Paid,
}

struct Search<'a> {
    members: &'a [Candidate],
    current: &'a [Draft],
    copies: usize,
    needs_two_zones: bool,
    drafts: Vec<Draft>,
    /// For each member, the number of groups that it holds beyond its quota.
    surplus: Vec<f64>,
    /// For each pair of members, the number of groups of which both are fixed holders.
    shared: Vec<Vec<f64>>,
    /// Where scans start. It jumps pseudorandomly after each move, so that the moved groups do not form runs.
    cursor: usize,
}

impl<'a> Search<'a> {
    fn new(members: &'a [Candidate], current: &'a [Draft], copies: usize) -> Search<'a> {
        let mut search = Search {
            members,
            current,
            copies,
            needs_two_zones: needs_two_zones(members, copies),
            drafts: current.to_vec(),
            surplus: members.iter().map(|member| -member.quota).collect(),
            shared: vec![vec![0.0; members.len()]; members.len()],
            cursor: 0,
        };
        (0..GROUP_COUNT).for_each(|id| search.count(id, 1.0));
        search
    }

    fn run(mut self, table: &LayoutTable, goal: &Goal) -> Vec<Group> {
        let checked = |(new, old): (Group, &Group)| {
            if new == *old || goal.allows(table, old, &new) {
                new
            } else {
                old.clone()
            }
        };
        if table.is_paused() {
            return std::iter::repeat(goal.hashed_group(table))
                .zip(&table.groups)
                .map(checked)
                .collect();
        }
        // Members outside the pools are served from listed groups first, and then from the pools that lose
        // least by it.
        let mut order = Vec::from_iter(0..GROUP_COUNT);
        order.sort_by_key(|id| {
            Some(&self.current[*id])
                .filter(|draft| !draft.pool.is_empty())
                .map(|draft| draft.fixed.len())
        });
        order.into_iter().for_each(|id| self.repair(id));
        loop {
            while self.shift(Cost::Free) {}
            let mut has_moved = false;
            while self.reshape_pool() {
                has_moved = true;
            }
            while self.shift(Cost::Paid) || self.spill() {
                has_moved = true;
            }
            if !has_moved {
                break;
            }
        }
        self.drafts
            .iter()
            .map(|draft| draft.to_group(self.members))
            .zip(&table.groups)
            .map(checked)
            .collect()
    }

    /// Makes a group satisfy the goal, as far as the members that can receive it allow.
    fn repair(&mut self, id: usize) {
        let members = self.members;
        let old = &self.current[id];
        let holders = old.shares().map(|(member, _)| member);
        let mut departing = Vec::from_iter(holders.filter(|member| !members[*member].takes_groups()));
        let mut draft = departing.iter().copied().fold(old.clone(), Draft::without);
        let pool_shrinks = departing.iter().any(|member| old.pool.contains(member));
        if pool_shrinks {
            // The pool would take all replicas of the departing member, and then have to pass some on.
            let outsiders = (0..members.len()).filter(|member| {
                members[*member].receives && old.shares().all(|(holder, _)| holder != *member)
            });
            let needy = outsiders
                .map(|member| (member, self.deviation(member)))
                .filter(|(_, deviation)| *deviation < -TOLERANCE);
            if let Some(member) = cheapest(needy) {
                draft = departing
                    .iter()
                    .copied()
                    .fold(old.clone().drawing_less().with(member), Draft::without);
            }
        }
        self.count(id, -1.0);
        // The whole pool would have to fetch the replicas of a departing member, which it cannot do if one
        // member is blocked.
        if pool_shrinks || old.copies() < self.copies {
            let blocked = old
                .pool
                .iter()
                .filter(|member| members[**member].takes_groups() && !members[**member].receives);
            draft = blocked.copied().fold(draft, Draft::without);
        }
        let required = members
            .iter()
            .position(|member| member.is_required && member.receives);
        if let Some(required) = required.filter(|member| !draft.fixed.contains(member)) {
            draft = draft.with(required);
        }
        while draft.copies() > self.copies {
            draft = self.shrunk(draft);
        }
        while draft.copies() < self.copies {
            let pool_is_emptiest = |receiver| {
                draft.pool.contains(&receiver) && draft.pool.iter().all(|member| members[*member].receives)
            };
            match self.best_receiver(id, &draft) {
                Some(receiver) if pool_is_emptiest(receiver) => draft = draft.drawing_more(),
                Some(receiver) => draft = draft.with(receiver),
                None => break,
            }
        }
        // With a large pool in each of two zones, it takes two rounds to pin a member of each.
        for _ in 0..2 {
            if draft.copies() == self.copies && !self.is_spread(&draft) {
                let rest = self.shrunk(draft.clone());
                if let Some(receiver) = self.best_receiver(id, &rest) {
                    draft = rest.with(receiver);
                }
            }
        }
        // A holder stays until it has a successor.
        departing.retain(|member| old.fixed.contains(member));
        let vacancies = self.copies - draft.copies();
        draft = departing.into_iter().take(vacancies).fold(draft, Draft::with);
        let is_worse = draft.copies() < old.copies().min(self.copies)
            || !self.is_spread(&draft) && (draft.copies() == self.copies || self.is_spread(old));
        self.drafts[id] = if is_worse { old.clone() } else { draft };
        self.count(id, 1.0);
    }

    /// Removes the most dispensable replica.
    fn shrunk(&self, draft: Draft) -> Draft {
        let options = draft
            .fixed
            .iter()
            .filter(|member| !self.members[**member].is_required);
        let options = options.map(|member| {
            let rest = draft.clone().without(*member);
            let cost = self.cost_beside(*member, &rest);
            (rest, cost)
        });
        let best = options.max_by(|(a, a_cost), (b, b_cost)| {
            self.is_spread(a)
                .cmp(&self.is_spread(b))
                .then(a_cost.total_cmp(b_cost))
        });
        match best {
            Some((rest, _)) if draft.pool.is_empty() => rest,
            _ => draft.drawing_less(),
        }
    }

    /// Chooses the member that fills a vacancy.
    fn best_receiver(&self, id: usize, draft: &Draft) -> Option<usize> {
        let is_last = draft.copies() + 1 == self.copies;
        let needs_other_zone = is_last && !draft.fixed.is_empty() && !self.is_spread(draft);
        let open = (0..self.members.len()).filter(|member| {
            self.may_receive(id, *member)
                && !draft.fixed.contains(member)
                && (!needs_other_zone || self.members[*member].zone != self.members[draft.fixed[0]].zone)
        });
        cheapest(open.map(|member| (member, self.cost_beside(member, draft))))
    }

    /// Rates `member` as a further holder of `draft`. Lower is better.
    fn cost_beside(&self, member: usize, draft: &Draft) -> f64 {
        let fullness = (self.surplus[member] + 1.0) / (self.members[member].quota + 1.0);
        fullness + self.closeness(member, draft.fixed.iter()) / 2.0
    }

    /// Measures how much `member` already has in common with `partners`. Spreading the partners lets a
    /// rebuild read from all members, and a third zone lets a chunk keep two replicas when a zone fails.
    fn closeness<'p>(&self, member: usize, partners: impl Iterator<Item = &'p usize>) -> f64 {
        let own = &self.members[member];
        let with = |partner: &usize| {
            let other = &self.members[*partner];
            let by_chance = (own.quota + 1.0) * (other.quota + 1.0) / GROUP_COUNT as f64;
            self.shared[member][*partner] / by_chance + if own.zone == other.zone { 2.0 } else { 0.0 }
        };
        partners.map(with).sum()
    }

    /// Moves one group's worth of data from a member above its quota to one below, through other members if
    /// necessary.
    fn shift(&mut self, cost: Cost) -> bool {
        let mut order =
            Vec::from_iter((0..self.members.len()).filter(|member| self.members[*member].takes_groups()));
        order.sort_by(|a, b| self.deviation(*a).total_cmp(&self.deviation(*b)));
        let givers = Vec::from_iter(
            order
                .iter()
                .rev()
                .copied()
                .filter(|member| self.surplus[*member] > EPSILON),
        );
        let takers = Vec::from_iter(
            order
                .iter()
                .copied()
                .filter(|member| self.surplus[*member] < -EPSILON),
        );
        let helps = |from: usize, to: usize| {
            self.surplus[from] - self.surplus[to] > 1.0 + EPSILON
                && (cost == Cost::Free || self.is_off(from) || self.is_off(to))
        };
        let mut pairs = givers
            .iter()
            .flat_map(|from| takers.iter().map(|to| (*from, *to)));
        let direct =
            pairs.find(|&(from, to)| helps(from, to) && self.movable(from, to, cost).next().is_some());
        let path = direct.map(|(from, to)| vec![from, to]).or_else(|| {
            let mut pressed = givers
                .iter()
                .filter(|from| cost == Cost::Free || self.is_off(**from));
            let mut reached = vec![false; self.members.len()];
            pressed.find_map(|&from| {
                self.path(from, cost, &mut reached, |to| {
                    takers.contains(&to) && helps(from, to)
                })
            })
        });
        path.is_some_and(|path| self.move_along(&path, cost))
    }

    /// Takes a group from an overloaded member even though no member below its quota can have it. Chains do
    /// not lead through pools, so this is how a surplus gets to a member that can pass it on.
    fn spill(&mut self) -> bool {
        let everyone = 0..self.members.len();
        let overloaded = everyone
            .clone()
            .filter(|from| self.deviation(*from) > TOLERANCE + EPSILON);
        let mut pairs = overloaded.flat_map(|from| everyone.clone().map(move |to| [from, to]));
        let found = pairs.find(|&[from, to]| {
            let after = self.surplus[to] + 1.0;
            after + EPSILON < self.surplus[from]
                && after <= TOLERANCE * self.members[to].quota
                && self.movable(from, to, Cost::Paid).next().is_some()
        });
        found.is_some_and(|path| self.move_along(&path, Cost::Paid))
    }

    /// Finds a shortest chain of members from `start`, of which each can pass a group to the next.
    fn path(
        &self,
        start: usize,
        cost: Cost,
        reached: &mut [bool],
        is_end: impl Fn(usize) -> bool,
    ) -> Option<Vec<usize>> {
        let mut queue = VecDeque::from([(start, vec![start])]);
        reached[start] = true;
        while let Some((from, path)) = queue.pop_front() {
            if is_end(from) {
                return Some(path);
            }
            for id in (0..GROUP_COUNT).filter(|id| self.drafts[*id].fixed.contains(&from)) {
                for (to, is_reached) in reached.iter_mut().enumerate() {
                    if !*is_reached && self.can_move(id, from, to, cost) {
                        *is_reached = true;
                        queue.push_back((to, [path.as_slice(), &[to]].concat()));
                    }
                }
            }
        }
        None
    }

    /// Makes all moves of a chain, or none.
    fn move_along(&mut self, path: &[usize], cost: Cost) -> bool {
        let mut undo = Vec::new();
        for (&from, &to) in path.iter().zip(&path[1..]) {
            let rated = self.movable(from, to, cost).take(CHOICES).map(|id| {
                let partners = || self.drafts[id].fixed.iter().filter(|member| **member != from);
                (
                    id,
                    self.closeness(to, partners()) - self.closeness(from, partners()),
                )
            });
            let Some(id) = cheapest(rated) else {
                undo.into_iter().rev().for_each(|(id, draft)| self.set(id, draft));
                return false;
            };
            undo.push((id, self.drafts[id].clone()));
            self.set(id, self.drafts[id].clone().without(from).with(to));
        }
        true
    }

    fn movable(&self, from: usize, to: usize, cost: Cost) -> impl Iterator<Item = usize> {
        self.scan().filter(move |id| self.can_move(*id, from, to, cost))
    }

    /// Whether `to` can replace the fixed holder `from` without affecting any other member.
    fn can_move(&self, id: usize, from: usize, to: usize, cost: Cost) -> bool {
        let draft = &self.drafts[id];
        let old = &self.current[id];
        let is_distant = |other: &usize| *other != from && self.members[*other].zone != self.members[to].zone;
        draft.fixed.contains(&from)
            && (cost == Cost::Paid
                || !(old.fixed.contains(&from) || old.pool.contains(&from))
                || old.fixed.contains(&to))
            && !draft.fixed.contains(&to)
            && !draft.pool.contains(&to)
            && !self.members[from].is_required
            && self.may_receive(id, to)
            && (draft.fixed.iter().any(is_distant) || self.is_spread(&draft.clone().without(from).with(to)))
    }

    /// Improves the balance by changing the pool of one hashed group: it pins, unpins or drops a member.
    fn reshape_pool(&mut self) -> bool {
        let everyone = 0..self.members.len();
        if !everyone.clone().any(|member| self.is_off(member)) {
            return false;
        }
        let best_change = |id: usize| {
            let draft = &self.drafts[id];
            let pool_receives = |except| {
                draft
                    .pool
                    .iter()
                    .all(|member| *member == except || self.members[*member].receives)
            };
            let mut options = Vec::new();
            for member in everyone
                .clone()
                .filter(|member| !self.members[*member].is_required)
            {
                let is_fixed = draft.fixed.contains(&member);
                if self.surplus[member] < 0.0 && !is_fixed && self.may_receive(id, member) {
                    options.push(draft.clone().drawing_less().with(member));
                } else if self.surplus[member] > 0.0 && pool_receives(member) {
                    let rest = draft.clone().without(member);
                    if is_fixed && self.is_off(member) {
                        options.extend(draft.pool.iter().map(|successor| rest.clone().with(*successor)));
                    }
                    options.push(if is_fixed { rest.drawing_more() } else { rest });
                }
            }
            options.retain(|option| self.is_spread(option));
            cheapest(
                options
                    .into_iter()
                    .filter_map(|option| self.rate(draft, &option).map(|cost| ((id, option), cost))),
            )
        };
        let hashed = self.scan().filter(|id| !self.drafts[*id].pool.is_empty());
        let found = hashed.filter_map(best_change).next();
        found.map(|(id, draft)| self.set(id, draft)).is_some()
    }

    /// Returns the change of the squared deviations for each group's worth of copied data, if the change is
    /// worthwhile.
    fn rate(&self, old: &Draft, new: &Draft) -> Option<f64> {
        let mut gains = vec![0.0; self.members.len()];
        old.shares().for_each(|(member, share)| gains[member] -= share);
        new.shares().for_each(|(member, share)| gains[member] += share);
        let mut change = 0.0;
        let mut copied = 0.0;
        let mut is_needed = false;
        for (member, gain) in gains.into_iter().enumerate() {
            let surplus = self.surplus[member];
            change += gain * (2.0 * surplus + gain);
            copied += gain.max(0.0);
            is_needed |= gain * surplus < 0.0 && self.is_off(member);
        }
        (is_needed && change < -EPSILON).then(|| change / copied)
    }

    fn may_receive(&self, id: usize, member: usize) -> bool {
        let candidate = &self.members[member];
        candidate.receives || (candidate.takes_groups() && self.current[id].fixed.contains(&member))
    }

    fn is_spread(&self, draft: &Draft) -> bool {
        !self.needs_two_zones || draft.spans_zones(self.members)
    }

    fn deviation(&self, member: usize) -> f64 {
        self.surplus[member] / self.members[member].quota.max(1.0)
    }

    fn is_off(&self, member: usize) -> bool {
        self.deviation(member).abs() > TOLERANCE + EPSILON
    }

    fn scan(&self) -> impl Iterator<Item = usize> {
        (1..=GROUP_COUNT).map(|count| (self.cursor + count * SCAN_STRIDE) % GROUP_COUNT)
    }

    fn set(&mut self, id: usize, draft: Draft) {
        self.count(id, -1.0);
        self.drafts[id] = draft;
        self.count(id, 1.0);
        self.cursor = (self.cursor * 301 + 217) % GROUP_COUNT;
    }

    /// Adds a group to the totals, or subtracts it if `sign` is negative.
    fn count(&mut self, id: usize, sign: f64) {
        let draft = &self.drafts[id];
        for (member, share) in draft.shares() {
            self.surplus[member] += sign * share;
        }
        for member in &draft.fixed {
            for partner in &draft.fixed {
                self.shared[*member][*partner] += sign;
            }
        }
    }
}

fn cheapest<T>(options: impl Iterator<Item = (T, f64)>) -> Option<T> {
    options
        .min_by(|(_, a), (_, b)| a.total_cmp(b))
        .map(|(option, _)| option)
}
