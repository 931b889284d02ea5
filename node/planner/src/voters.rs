//! Chooses the voters of a cluster.
//!
//! Invariants:
//! - The number of voters is odd. It depends on which members exist, and never falls because a member is
//!   silent or out.
//! - The voters grow only as far as the configured replicas allow, because 2f + 1 voters need f + 1 replicas.
//!   One more member therefore never takes space by forcing a replica that nobody has asked for.
//! - At most f of the 2f + 1 voters are witnesses. The others can therefore hold f + 1 replicas, and if all
//!   data is in one zone, that zone has a majority of the voters.
//! - The choice is stable: applied to its own result, it changes nothing.
//!
//! A silent voter that is being removed goes out immediately if its vote cannot be moved yet. If the
//! remaining data members are all in one zone, that zone first takes over the vote, and the data is then
//! rebuilt inside it.

use std::collections::BTreeSet;

use quorumfs_proto::layout::{LayoutTable, Participation, Slot};

use crate::quorum::{ContentQuorum, counts, has_dominant_zone};

/// The voters do not grow beyond this number, because seven would need a fourth replica of each chunk.
const VOTERS_MAX: usize = 5;
/// The same with fewer than three replicas. Two data members always keep two, even if one is configured.
const VOTERS_OF_TWO_REPLICAS_MAX: usize = 3;
/// Maximum number of voters while the planner is paused. Only voters store data then.
const PAUSED_VOTERS_MAX: usize = 9;

/// Returns how many voters the cluster should have, if it is set to keep `replicas` and has `current` voters
/// now.
pub fn wanted_count(table: &LayoutTable, replicas: u8, current: usize) -> usize {
    let staying = staying(table);
    let mut present = staying.clone();
    present.retain(|slot| table.members[slot].participation == Participation::In);
    let limit = if table.is_paused() {
        PAUSED_VOTERS_MAX
    } else if replicas < 3 {
        current.max(VOTERS_OF_TWO_REPLICAS_MAX)
    } else {
        current.max(VOTERS_MAX)
    };
    let justified = best_count(table, &staying, limit);
    // The members that are out may prevent a change, but never cause one.
    let kept = current.saturating_sub(1) | 1;
    let without_them = best_count(table, &present, limit);
    without_them.clamp(justified.min(kept), justified.max(kept))
}

/// Returns the voters that the cluster should have if all members that are not out can vote.
pub fn wanted(table: &LayoutTable, replicas: u8, current: &BTreeSet<Slot>) -> BTreeSet<Slot> {
    let all = Vec::from_iter(table.members.keys().copied());
    choose(table, current, &all, wanted_count(table, replicas, current.len()))
        .unwrap_or_else(|| current.clone())
}

/// Makes `quorum` also require enough replicas for the [`wanted`] voters.
pub fn anticipating(mut quorum: ContentQuorum, replicas: u8) -> ContentQuorum {
    if let (Some(table), Some(current)) = (&quorum.table, quorum.voter_sets.last()) {
        let slots = wanted(table, replicas, &current.iter().map(|voter| voter.slot).collect());
        let node_in = |slot| quorum.members.iter().find(|member| member.slot == slot).copied();
        quorum
            .voter_sets
            .push(slots.into_iter().filter_map(node_in).collect());
    }
    quorum
}

/// Chooses `count` voters among the `current` ones and the members that are `ready` to vote. Among equals,
/// those earlier in `ready` are preferred. Returns `None` if there are too few.
pub fn choose(
    table: &LayoutTable,
    current: &BTreeSet<Slot>,
    ready: &[Slot],
    count: usize,
) -> Option<BTreeSet<Slot>> {
    let is_out = |slot: Slot| table.members[&slot].participation == Participation::Out;
    let mut eligible = staying(table);
    eligible.retain(|slot| current.contains(slot) || (ready.contains(slot) && !is_out(*slot)));
    let rank = |slot: Slot| {
        let position = ready.iter().position(|other| *other == slot);
        (!current.contains(&slot), position.unwrap_or(usize::MAX))
    };
    spread(table, &eligible, count, is_out, rank).map(BTreeSet::from_iter)
}

/// Returns the members that are not leaving.
pub(crate) fn staying(table: &LayoutTable) -> Vec<Slot> {
    table
        .members
        .keys()
        .copied()
        .filter(|slot| counts(table, *slot))
        .collect()
}

/// Returns the largest odd number of voters, up to `limit`, that `slots` can provide. Fewer are better if
/// only they survive the loss of any zone.
fn best_count(table: &LayoutTable, slots: &[Slot], limit: usize) -> usize {
    let counts = (1..=limit).step_by(2);
    let choices = counts.filter_map(|count| spread(table, slots, count, |_| false, |_| ()));
    let best = choices.max_by_key(|voters| (!has_dominant_zone(table, voters), voters.len()));
    best.map_or(1, |voters| voters.len())
}

/// Takes `count` of `slots`, each from a zone that has the fewest so far.
fn spread<Rank: Ord>(
    table: &LayoutTable,
    slots: &[Slot],
    count: usize,
    is_last_resort: impl Fn(Slot) -> bool,
    rank: impl Fn(Slot) -> Rank,
) -> Option<Vec<Slot>> {
    let is_witness = |slot: Slot| table.members[&slot].is_witness();
    let mut data = staying(table);
    data.retain(|slot| !is_witness(*slot));
    let data_zones = BTreeSet::from_iter(data.iter().map(|slot| table.zone_of(*slot)));
    let mut chosen: Vec<Slot> = Vec::new();
    while chosen.len() < count {
        let takes_witness = chosen.iter().filter(|slot| is_witness(**slot)).count() < count / 2;
        let open = slots.iter().copied();
        let open = open.filter(|slot| !chosen.contains(slot) && (takes_witness || !is_witness(*slot)));
        let next = open.min_by_key(|&slot| {
            let zone = table.zone_of(slot);
            let neighbours = chosen.iter().filter(|other| table.zone_of(**other) == zone);
            // The few votes for witnesses go first to zones that would otherwise have none.
            let kind = (!is_witness(slot), data_zones.contains(&zone));
            (is_last_resort(slot), neighbours.count(), kind, rank(slot))
        })?;
        chosen.push(next);
    }
    Some(chosen)
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::layout::MemberRecord;

    use super::*;
    use crate::quorum::are_enough;

    /// Each word is a member: its zone or `-`, followed by `w` for a witness, `o` if it is out, or `l` if it
    /// is leaving.
    fn table(members: &str) -> LayoutTable {
        let record = |word: &str| MemberRecord {
            capacity_bytes: 1 << 30,
            fixed_weight_bytes: word.contains('w').then_some(0),
            zone: Some(word[..1].to_string()).filter(|zone| zone != "-"),
            participation: match word.chars().last() {
                Some('o') => Participation::Out,
                Some('l') => Participation::Leaving,
                _ => Participation::In,
            },
            ..MemberRecord::default()
        };
        LayoutTable {
            members: (1..).zip(members.split(' ').map(record)).collect(),
            ..LayoutTable::default()
        }
    }

    fn voters(members: &str, current: &[Slot]) -> Vec<Slot> {
        Vec::from_iter(wanted(&table(members), 3, &current.iter().copied().collect()))
    }

    #[test]
    fn anticipating_quorum_counts_future_voters() {
        let nodes = |last| (1..=last).map(|slot| quorumfs_proto::NodeId { slot, incarnation: 1 });
        let quorum = ContentQuorum {
            voter_sets: vec![nodes(3).collect()],
            members: nodes(5).collect(),
            table: Some(table("- - - - -").into()),
        };
        assert!(quorum.is_enough(|node| node.slot <= 2));
        let quorum = anticipating(quorum, 3);
        assert!(!quorum.is_enough(|node| node.slot <= 2) && quorum.is_enough(|node| node.slot <= 3));
    }

    #[test]
    fn the_voters_are_odd_and_grow_to_five() {
        let counts = (1..=8).map(|members| voters(&vec!["-"; members].join(" "), &[1]).len());
        assert_eq!(Vec::from_iter(counts), [1, 1, 3, 3, 5, 5, 5, 5]);
        let seven = [1, 2, 3, 4, 5, 6, 7];
        assert_eq!(voters("- - - - - - - - -", &seven), seven);
        assert_eq!(voters("-l - - - - - -", &seven), [2, 3, 4, 5, 6]);
    }

    #[test]
    fn two_replicas_allow_three_voters_and_take_no_vote_away() {
        for replicas in [1, 2] {
            for members in ["- - - - -", "- - - - -w", "A A B B Cw", "- - - - - - -"] {
                assert_eq!(wanted_count(&table(members), replicas, 3), 3, "{members}");
                assert_eq!(wanted_count(&table(members), replicas, 5), 5, "{members}");
            }
        }
    }

    #[test]
    fn witnesses_are_preferred_but_stay_a_minority() {
        assert_eq!(voters("- - - -w", &[1, 2, 3]), [1, 2, 4]);
        assert_eq!(voters("-w -w -", &[]), [3]);
        assert_eq!(voters("A A Aw Cw", &[]), [1, 2, 4]);
    }

    #[test]
    fn the_voters_survive_a_zone_if_they_can() {
        assert_eq!(voters("A A A B B B Cw", &[]), [1, 2, 4, 5, 7]);
        assert_eq!(voters("A A A B C", &[1, 2, 3]), [1, 4, 5]);
    }

    #[test]
    fn a_dead_member_is_replaced_but_does_not_change_the_count() {
        assert_eq!(voters("- -o -", &[1, 2, 3]), [1, 2, 3]);
        assert_eq!(voters("- -o - -", &[1, 2, 3]), [1, 3, 4]);
        assert_eq!(voters("- - - -o -o", &[1, 2, 3, 4, 5]).len(), 5);
        assert_eq!(voters("A A A A B Co", &[1, 2, 3, 4, 5]).len(), 5);
        assert_eq!(voters("- - - - -o", &[1, 2, 3]), [1, 2, 3]);
    }

    #[test]
    fn only_a_ready_member_gains_a_vote() {
        let table = table("- - -l - -");
        let current = BTreeSet::from([1, 2, 3]);
        assert_eq!(choose(&table, &current, &[1], 3), None);
        assert_eq!(choose(&table, &current, &[5, 4], 3), Some([1, 2, 5].into()));
        assert_eq!(choose(&table, &current, &[2, 1], 1), Some([2].into()));
    }

    #[test]
    fn every_choice_is_stable_and_lets_the_data_members_hold_enough() {
        const KINDS: [&str; 8] = ["A", "B", "-", "Aw", "Bw", "-w", "Bo", "-l"];
        for number in (0..8_usize.pow(6)).step_by(97) {
            let words = Vec::from_iter((0..6).map(|at| KINDS[number >> (3 * at) & 7]));
            let table = table(&format!("A {}", words.join(" ")));
            let replicas = 2 + (number % 2) as u8;
            let chosen = wanted(&table, replicas, &[1].into());
            assert_eq!(chosen.len() % 2, 1, "{words:?}");
            assert_eq!(wanted(&table, replicas, &chosen), chosen, "{words:?}");
            let data = table.members.iter().filter(|(_, member)| member.takes_groups());
            let data = data.map(|(slot, _)| *slot).collect();
            assert!(are_enough(&table, &Vec::from_iter(chosen), &data), "{words:?}");
        }
    }
}
