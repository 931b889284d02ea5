//! Merges the health views of all nodes to detect partitions and unreachable nodes. Does no I/O.
//!
//! A *health view* has one node's *probe results* for all its peers at one moment.
//! Nodes exchange and relay views with their probes, so a node also learns the views of nodes that it cannot
//! reach. Only fresh views count.
//!
//! A node that has just died, started or woken up looks like a partition if results of different ages are
//! compared. A partition is therefore reported only if all probes that show it were made in the same period,
//! and that period was longer than a probe round.

use std::collections::BTreeMap;
use std::time::Duration;

use itertools::Itertools as _;
use quorumfs_api::health::HealthState;
use quorumfs_proto::NodeId;

use crate::clock::ClockEstimate;
use crate::replication::peer_health::Streak;

/// One node's probe result for one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeResult {
    /// The probed peer.
    pub subject: NodeId,
    /// The peer's state, according to the observer.
    pub state: HealthState,
    /// How long that state had held when the view was sent.
    pub state_age: Duration,
    /// The reason for the last failed probe.
    pub last_error: Option<String>,
    /// Mean of the latest response times, in microseconds.
    pub mean_us: Option<u64>,
    /// The probes that confirm the state, with their ages when the view was sent.
    pub streak: Streak,
}

/// One node's probe results for all others, and its estimate of its own clock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    /// One result for each other member.
    pub results: Vec<ProbeResult>,
    /// The state of the observer's clock.
    pub clock: ClockEstimate,
    /// Age of the view.
    pub age: Duration,
}

/// The views of all nodes at one moment.
#[derive(Debug)]
pub(super) struct Merged {
    /// All members, in the order of their slots.
    pub members: Vec<NodeId>,
    /// The fresh views.
    pub views: BTreeMap<NodeId, View>,
    round: Duration,
}

impl Merged {
    /// Merges the views of `members` that are at most `fresh` old. A round of probes takes at most `round`.
    pub fn new(
        mut members: Vec<NodeId>,
        mut views: BTreeMap<NodeId, View>,
        fresh: Duration,
        round: Duration,
    ) -> Merged {
        members.sort_unstable();

        views.retain(|observer, view| members.contains(observer) && view.age <= fresh);
        Merged {
            members,
            views,
            round,
        }
    }

    fn result(&self, from: NodeId, to: NodeId) -> Option<&ProbeResult> {
        self.views
            .get(&from)?
            .results
            .iter()
            .find(|result| result.subject == to)
    }

    /// If `from` finds `to` in `state`, returns the probes that confirm it, with their present ages.
    fn finds(&self, from: NodeId, to: NodeId, state: HealthState) -> Option<Streak> {
        let result = self.result(from, to)?;
        let view_age = self.views[&from].age;
        (result.state == state).then(|| Streak {
            first_age: result.streak.first_age + view_age,
            last_age: result.streak.last_age + view_age,
        })
    }

    /// Whether all `streaks` exist, and overlap for longer than a round.
    fn coincide(&self, streaks: &[Option<Streak>]) -> bool {
        let mut first_age = Duration::MAX;
        let mut last_age = Duration::ZERO;
        for streak in streaks {
            let Some(streak) = streak else { return false };
            first_age = first_age.min(streak.first_age);
            last_age = last_age.max(streak.last_age);
        }
        first_age > last_age + self.round
    }

    /// Returns the slots of the other nodes that find `subject` in `state`.
    pub fn observers(&self, subject: NodeId, state: HealthState) -> Vec<u16> {
        self.members
            .iter()
            .filter(|from| **from != subject && self.finds(**from, subject, state).is_some())
            .map(|from| from.slot)
            .collect()
    }

    /// Returns descriptions of pairs of nodes that are both alive but do not reach each other, or only in one
    /// direction.
    pub fn partitions(&self) -> Vec<String> {
        self.members
            .iter()
            .array_combinations()
            .filter_map(|[&a, &b]| self.one_way(a, b).or(self.one_way(b, a)).or(self.both_ways(a, b)))
            .collect()
    }

    fn one_way(&self, through: NodeId, stuck: NodeId) -> Option<String> {
        let reached = self.finds(through, stuck, HealthState::Healthy);
        let unreached = self.finds(stuck, through, HealthState::Unhealthy);
        self.coincide(&[reached, unreached]).then(|| {
            format!(
                "one-way partition: node {0} reaches node {1}, but node {1} does not reach node {0}",
                through.slot, stuck.slot
            )
        })
    }

    fn both_ways(&self, a: NodeId, b: NodeId) -> Option<String> {
        let forth = self.finds(a, b, HealthState::Unhealthy)?;
        let back = self.finds(b, a, HealthState::Unhealthy)?;
        let between = self.members.iter().find(|&&third| {
            self.coincide(&[
                Some(forth),
                Some(back),
                self.finds(third, a, HealthState::Healthy),
                self.finds(third, b, HealthState::Healthy),
            ])
        })?;
        Some(format!(
            "node {} and node {} do not reach each other, though node {} reaches both: the network \
             between them is partitioned",
            a.slot, b.slot, between.slot
        ))
    }

    /// Returns descriptions of nodes that no node with a fresh view reaches.
    pub fn unreachable(&self, own: NodeId) -> Vec<String> {
        let mut lost = self.members.clone();
        lost.retain(|&node| {
            node != own
                && self.observers(node, HealthState::Healthy).is_empty()
                && !self.observers(node, HealthState::Unhealthy).is_empty()
        });
        if lost.len() + 1 == self.members.len() && lost.len() > 1 {
            let all =
                "this node reaches none of the others: it is partitioned from them, or they are all down";
            return vec![all.to_string()];
        }
        let describe = |node: &NodeId| {
            let why = self
                .result(own, *node)
                .and_then(|result| result.last_error.as_deref())
                .map_or(String::new(), |error| format!(" ({error})"));
            format!(
                "node {} is unhealthy: no node reaches it, so it is down or partitioned{why}",
                node.slot
            )
        };
        lost.iter().map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRESH: Duration = Duration::from_secs(19);
    const ROUND: Duration = Duration::from_secs(7);

    fn node(slot: u16) -> NodeId {
        NodeId {
            slot,
            incarnation: u64::from(slot),
        }
    }

    /// A result: the peer's slot, its state (`+` healthy, `-` unhealthy, `?` unknown), and the seconds for
    /// which probes have confirmed that state.
    type Told = (u16, char, u64);

    /// Merges views of three nodes: observer, age in seconds, results.
    fn merged(views: &[(u16, u64, &[Told])]) -> Merged {
        let views = views.iter().map(|(observer, age, results)| {
            let result = |(subject, state, lasts): &Told| ProbeResult {
                subject: node(*subject),
                state: match state {
                    '+' => HealthState::Healthy,
                    '-' => HealthState::Unhealthy,
                    _ => HealthState::Unknown,
                },
                state_age: Duration::from_secs(*lasts),
                last_error: None,
                mean_us: None,
                streak: Streak {
                    first_age: Duration::from_secs(*lasts),
                    last_age: Duration::ZERO,
                },
            };
            let view = View {
                results: results.iter().map(result).collect(),
                clock: ClockEstimate::default(),
                age: Duration::from_secs(*age),
            };
            (node(*observer), view)
        });
        Merged::new(vec![node(3), node(1), node(2)], views.collect(), FRESH, ROUND)
    }

    #[test]
    fn healthy_cluster_has_no_findings() {
        let all = merged(&[
            (1, 0, &[(2, '+', 99), (3, '+', 99)]),
            (2, 3, &[(1, '+', 99), (3, '+', 99)]),
            (3, 3, &[(1, '+', 99), (2, '+', 99)]),
        ]);
        assert!(all.partitions().is_empty());
        assert!(all.unreachable(node(1)).is_empty());
        assert_eq!(all.observers(node(3), HealthState::Healthy), [1, 2]);
    }

    #[test]
    fn a_one_way_partition_is_named_with_its_direction() {
        let all = merged(&[
            (1, 0, &[(2, '+', 99), (3, '+', 99)]),
            (2, 1, &[(1, '-', 20), (3, '+', 99)]),
            (3, 3, &[(1, '+', 99), (2, '+', 99)]),
        ]);
        assert_eq!(
            all.partitions(),
            ["one-way partition: node 1 reaches node 2, but node 2 does not reach node 1"]
        );
        assert!(all.unreachable(node(3)).is_empty(), "node 1 is reached by node 3");
    }

    #[test]
    fn a_node_that_died_is_not_a_partition() {
        // Node 3's last view, from before it died, is still fresh.
        let all = merged(&[
            (1, 0, &[(2, '+', 99), (3, '-', 2)]),
            (2, 1, &[(1, '+', 99), (3, '-', 3)]),
            (3, 15, &[(1, '+', 99), (2, '+', 99)]),
        ]);
        assert!(all.partitions().is_empty(), "{:?}", all.partitions());
        let lost = all.unreachable(node(1));
        assert_eq!(lost.len(), 1);
        assert!(
            lost[0].starts_with("node 3 is unhealthy: no node reaches it"),
            "{lost:?}"
        );
    }

    #[test]
    fn a_node_that_has_just_come_back_is_not_a_partition() {
        let all = merged(&[
            (1, 0, &[(2, '+', 99), (3, '-', 60)]),
            (2, 1, &[(1, '+', 99), (3, '-', 60)]),
            (3, 1, &[(1, '+', 2), (2, '+', 2)]),
        ]);
        assert!(all.partitions().is_empty(), "{:?}", all.partitions());
    }

    #[test]
    fn results_of_different_periods_are_not_a_partition() {
        // Node 2 has missed node 3, and died when that came back.
        let one_way = merged(&[(3, 0, &[(2, '+', 8)]), (2, 9, &[(3, '-', 60)])]);
        assert!(one_way.partitions().is_empty(), "{:?}", one_way.partitions());
        let both_ways = merged(&[
            (1, 4, &[(2, '+', 99), (3, '+', 8)]),
            (2, 14, &[(1, '+', 99), (3, '-', 60)]),
            (3, 0, &[(1, '+', 12), (2, '-', 10)]),
        ]);
        assert!(both_ways.partitions().is_empty(), "{:?}", both_ways.partitions());
    }

    #[test]
    fn partition_needs_third_observer() {
        let parted = merged(&[
            (1, 0, &[(2, '-', 30), (3, '+', 99)]),
            (2, 3, &[(1, '-', 30), (3, '+', 99)]),
            (3, 3, &[(1, '+', 99), (2, '+', 99)]),
        ]);
        assert_eq!(parted.partitions().len(), 1);
        assert!(parted.partitions()[0].contains("node 1 and node 2 do not reach each other"));
        let third_gone = merged(&[
            (1, 0, &[(2, '-', 30), (3, '-', 30)]),
            (2, 3, &[(1, '-', 30), (3, '-', 30)]),
        ]);
        assert!(third_gone.partitions().is_empty());
    }

    #[test]
    fn isolated_node_reports_itself() {
        let alone = merged(&[
            (1, 0, &[(2, '-', 30), (3, '-', 30)]),
            (2, 40, &[(1, '+', 99), (3, '+', 99)]),
        ]);
        let lost = alone.unreachable(node(1));
        assert_eq!(lost.len(), 1);
        assert!(lost[0].contains("reaches none of the others"), "{lost:?}");
        assert!(!alone.views.contains_key(&node(2)), "too old to count");
    }

    #[test]
    fn undecided_peers_are_not_reported() {
        let early = merged(&[(1, 0, &[(2, '?', 1), (3, '-', 30)]), (2, 0, &[(1, '-', 1)])]);
        for state in [HealthState::Healthy, HealthState::Unhealthy] {
            assert!(early.observers(node(2), state).is_empty());
        }
        assert!(early.partitions().is_empty());
    }
}
