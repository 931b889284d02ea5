//! The rule for automatic leadership transfers. Does no I/O: reports and times are arguments.
//!
//! A fit voter is better than the leader if it has a higher priority, or the same priority and a clearly
//! shorter round trip to a majority. It must stay better for [`PERSISTENCE`] within one term, so a new leader
//! makes no automatic transfer for at least that long.
//!
//! If leadership still moved in a circle, some node would transfer it repeatedly. So each node also waits
//! between its own transfers, twice as long each time up to `BACKOFF_MAX`, and remembers this while other
//! nodes lead.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use quorumfs_proto::NodeId;

/// Time for which a node must be better than the leader without interruption.
const PERSISTENCE: Duration = Duration::from_secs(30);
/// Replaces [`PERSISTENCE`] and the backoff if a witness leads.
const WITNESS_PERSISTENCE: Duration = Duration::from_secs(3);
/// A round trip is clearly shorter than another if it is shorter both by this factor and by this absolute
/// margin.
const GAIN_FACTOR_MIN: u32 = 2;
const GAIN_MIN: Duration = Duration::from_millis(3);
/// Bounds of the time between two automatic transfers by the same node.
const BACKOFF_MIN: Duration = Duration::from_mins(2);
const BACKOFF_MAX: Duration = Duration::from_hours(1);
/// Time for which a leader that an administrator has chosen makes no automatic transfer.
const PIN_TIME: Duration = Duration::from_hours(1);

/// Whether a voter could lead.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// The voter is healthy and current.
    Fit,
    /// The voter can lead on request, but is not chosen automatically: its disk was slow, it is still
    /// fetching data, or it cannot reach a node that the leader reaches.
    Degraded,
    /// The voter cannot lead, for this reason.
    Unfit(String),
}

/// A voter as a possible leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub id: NodeId,
    /// A witness ranks below all other nodes, because file data would take a detour through it.
    pub is_witness: bool,
    pub priority: u32,
    /// Round-trip time to a majority; `None` if it has not been measured.
    pub round_trip: Option<Duration>,
    pub fitness: Fitness,
}

impl Candidate {
    /// Returns a key that sorts the best candidate first.
    pub fn order(&self) -> (Fitness, bool, Reverse<u32>, Duration) {
        let round_trip = self.round_trip.unwrap_or(Duration::MAX);
        (
            self.fitness.clone(),
            self.is_witness,
            Reverse(self.priority),
            round_trip,
        )
    }

    /// Whether this node would be a clearly better leader than `other`, if both were fit.
    fn is_preferred_to(&self, other: &Candidate) -> bool {
        match (
            (!self.is_witness, self.priority).cmp(&(!other.is_witness, other.priority)),
            self.round_trip,
            other.round_trip,
        ) {
            (Ordering::Equal, Some(near), Some(far)) => {
                near * GAIN_FACTOR_MIN <= far && near + GAIN_MIN <= far
            }
            (priority, ..) => priority == Ordering::Greater,
        }
    }
}

/// Ranks possible successors by the number of clearly better ones, so similar nodes have the same rank. The
/// best have rank 0.
pub fn ranks(candidates: &[Candidate]) -> BTreeMap<NodeId, usize> {
    let rank = |candidate: &Candidate| {
        let better = candidates.iter().filter(|other| is_better(other, candidate));
        (candidate.id, better.count())
    };
    candidates.iter().map(rank).collect()
}

/// Whether `other` would be a better leader than `candidate`. Preference counts only at equal fitness.
fn is_better(other: &Candidate, candidate: &Candidate) -> bool {
    match other.fitness.cmp(&candidate.fitness) {
        Ordering::Equal => other.is_preferred_to(candidate),
        fitness => fitness == Ordering::Less,
    }
}

/// The state of the rule on one node.
#[derive(Debug, Default)]
pub struct Policy {
    /// The term in which `better_since` was observed.
    term: u64,
    better_since: BTreeMap<NodeId, Instant>,
    /// The time of this node's last automatic transfer, and the time to wait after it.
    backoff: Option<(Instant, Duration)>,
    /// The term in which an administrator chose this node, and the time at which that choice expires.
    pinned: Option<(u64, Instant)>,
}

impl Policy {
    /// Returns the node to which `leader`, the leader of `term`, should transfer leadership now. Must be
    /// called regularly.
    pub fn decide(
        &mut self,
        now: Instant,
        term: u64,
        leader: &Candidate,
        others: &[Candidate],
    ) -> Option<Candidate> {
        if std::mem::replace(&mut self.term, term) != term {
            self.interrupt();
        }
        let is_better = |other: &&Candidate| other.fitness == Fitness::Fit && other.is_preferred_to(leader);
        let better = others.iter().filter(is_better);
        let since = |other: &Candidate| (other.id, *self.better_since.get(&other.id).unwrap_or(&now));
        self.better_since = better.clone().map(since).collect();

        let is_pinned = self.pinned.is_some_and(|(of, end)| of == term && now < end);
        if leader.is_witness && !is_pinned {
            let lasting = better.filter(|other| {
                !other.is_witness && now >= self.better_since[&other.id] + WITNESS_PERSISTENCE
            });
            return lasting.min_by_key(|other| other.order()).cloned();
        }
        if is_pinned || self.backoff.is_some_and(|(last, wait)| now < last + wait) {
            return None;
        }
        // Waiting for a still better node saves a second transfer. The wait is bounded, because that node may
        // be unstable.
        let lasting = better.clone().filter(|other| {
            let is_outranked = better.clone().any(|rival| rival.is_preferred_to(other));
            let required = if is_outranked {
                2 * PERSISTENCE
            } else {
                PERSISTENCE
            };
            now >= self.better_since[&other.id] + required
        });
        lasting.min_by_key(|other| other.order()).cloned()
    }

    /// Restarts the observation of all candidates.
    pub fn interrupt(&mut self) {
        self.better_since.clear();
    }

    /// Records that this node has made an automatic transfer.
    pub fn note_transfer(&mut self, now: Instant) {
        let wait = match self.backoff {
            Some((last, wait)) if now < last + wait + BACKOFF_MAX => (2 * wait).min(BACKOFF_MAX),
            _ => BACKOFF_MIN,
        };
        self.backoff = Some((now, wait));
        self.interrupt();
    }

    /// Records that an administrator has chosen this node, the leader of `term`.
    pub fn pin(&mut self, now: Instant, term: u64) {
        self.pinned = Some((term, now + PIN_TIME));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::numbered::node;

    fn voter(slot: u16, priority: u32, round_trip_us: u64) -> Candidate {
        Candidate {
            id: node(slot),
            is_witness: false,
            priority,
            round_trip: Some(Duration::from_micros(round_trip_us)),
            fitness: Fitness::Fit,
        }
    }

    /// A leader that evaluates the rule once a second.
    struct Trial {
        policy: Policy,
        now: Instant,
        term: u64,
    }

    impl Trial {
        fn new() -> Trial {
            Trial {
                policy: Policy::default(),
                now: Instant::now(),
                term: 1,
            }
        }

        /// Returns the slot that is chosen within `seconds`, and after how many seconds.
        fn run(&mut self, seconds: u64, leader: &Candidate, others: &[Candidate]) -> Option<(u16, u64)> {
            (0..seconds).find_map(|second| {
                self.now += Duration::from_secs(1);
                let to = self.policy.decide(self.now, self.term, leader, others)?;
                self.policy.note_transfer(self.now);
                self.term += 2;
                Some((to.id.slot, second))
            })
        }
    }

    fn choice(leader: Candidate, others: &[Candidate]) -> Option<u16> {
        Trial::new().run(600, &leader, others).map(|(slot, _)| slot)
    }

    #[test]
    fn a_transfer_needs_a_relative_and_an_absolute_gain() {
        let near = [voter(2, 50, 500), voter(3, 50, 300)];
        assert_eq!(choice(voter(1, 50, 20_000), &near), Some(3));
        assert_eq!(choice(voter(1, 50, 3_000), &near), None);
        assert_eq!(choice(voter(1, 50, 70_000), &[voter(2, 50, 40_000)]), None);
    }

    #[test]
    fn priority_outweighs_distance() {
        let others = [voter(2, 50, 300), voter(3, 60, 40_000)];
        assert_eq!(choice(voter(1, 50, 20_000), &others), Some(3));
        assert_eq!(choice(voter(1, 70, 90_000), &others), None);
    }

    #[test]
    fn an_unknown_round_trip_leaves_only_the_priority() {
        let unmeasured = |slot| Candidate {
            round_trip: None,
            ..voter(slot, 50, 0)
        };
        assert_eq!(choice(voter(1, 50, 20_000), &[unmeasured(2)]), None);
        assert_eq!(choice(unmeasured(1), &[voter(2, 50, 300)]), None);
        assert_eq!(choice(voter(1, 10, 300), &[unmeasured(2)]), Some(2));
    }

    #[test]
    fn a_witness_leads_only_while_no_other_node_can() {
        let witness = Candidate {
            is_witness: true,
            ..voter(1, 100, 300)
        };
        let data = voter(2, 0, 20_000);
        let healing = Candidate {
            fitness: Fitness::Degraded,
            ..data.clone()
        };
        assert_eq!(choice(witness.clone(), &[healing]), None);
        assert_eq!(choice(data.clone(), std::slice::from_ref(&witness)), None);
        assert_eq!(choice(witness, &[data]), Some(2));
    }

    #[test]
    fn only_a_fit_node_is_chosen() {
        for fitness in [Fitness::Degraded, Fitness::Unfit("its disk is full".to_string())] {
            let preferred = Candidate {
                fitness,
                ..voter(2, 100, 300)
            };
            assert_eq!(choice(voter(1, 50, 20_000), &[preferred]), None);
        }
    }

    #[test]
    fn the_advantage_must_persist_within_one_term() {
        let mut trial = Trial::new();
        let others = [voter(2, 50, 300)];
        let far = voter(1, 50, 20_000);
        let near = voter(1, 50, 400);
        for _ in 0..10 {
            assert_eq!(trial.run(29, &far, &others), None);
            assert_eq!(trial.run(1, &near, &others), None);
        }
        assert_eq!(trial.run(29, &far, &others), None);
        trial.term += 1;
        assert_eq!(trial.run(60, &far, &others), Some((2, 30)));
    }

    #[test]
    fn unstable_best_node_is_skipped() {
        let leader = voter(1, 50, 300);
        let others = [voter(2, 60, 300), voter(3, 80, 300)];
        let mut trial = Trial::new();
        assert_eq!(trial.run(5, &leader, &others[..1]), None);
        assert_eq!(trial.run(60, &leader, &others), Some((3, 30)));

        let mut trial = Trial::new();
        assert_eq!(trial.run(20, &leader, &others), None);
        assert_eq!(trial.run(1, &leader, &others[..1]), None);
        assert_eq!(trial.run(20, &leader, &others), None);
        assert_eq!(trial.run(1, &leader, &others[..1]), Some((2, 0)));
    }

    #[test]
    fn a_node_that_keeps_getting_leadership_back_waits_longer_each_time() {
        let mut trial = Trial::new();
        let leader = voter(1, 50, 300);
        let others = [voter(2, 60, 300)];
        let minutes = |trial: &mut Trial| (trial.run(10_000, &leader, &others).unwrap().1 + 1) / 60;
        let waits = Vec::from_iter((0..8).map(|_| minutes(&mut trial)));
        assert_eq!(waits, [0, 2, 4, 8, 16, 32, 60, 60]);
        trial.now += 2 * BACKOFF_MAX;
        assert_eq!([minutes(&mut trial), minutes(&mut trial)], [0, 2]);
    }

    #[test]
    fn chosen_leader_holds_for_an_hour() {
        let leader = voter(1, 50, 20_000);
        let others = [voter(2, 60, 300)];
        for (elections, expected_s) in [(0, 3_599), (1, 30)] {
            let mut trial = Trial::new();
            trial.policy.pin(trial.now, trial.term);
            trial.term += elections;
            assert_eq!(trial.run(10_000, &leader, &others), Some((2, expected_s)));
        }
    }

    #[test]
    fn successors_are_ranked_by_fitness_then_priority_then_distance() {
        let degraded = Candidate {
            fitness: Fitness::Degraded,
            ..voter(1, 100, 300)
        };
        let all = [
            degraded,
            voter(2, 50, 20_000),
            voter(3, 50, 300),
            voter(4, 50, 900),
            voter(5, 60, 20_000),
        ];
        assert_eq!(Vec::from_iter(ranks(&all).into_values()), [4, 3, 1, 1, 0]);
    }
}
