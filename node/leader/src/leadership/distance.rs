//! Estimates a node's round-trip time to a majority, without the time that probes spend in queues. Does no
//! I/O.
//!
//! The input is the shortest recent round trip to each peer, which filters out short bursts. Sustained load
//! delays every probe, and those of the leader most, so each leader in turn would look distant. Therefore an
//! estimate can only fall while the cluster is busy. It follows the measurements in both directions when the
//! cluster is idle.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use quorumfs_consensus::VoterSets;
use quorumfs_proto::NodeId;

/// The cluster counts as busy for this long after load was seen. Writes are counted when they commit, which
/// on a slow link happens at long intervals.
const LOAD_MEMORY: Duration = Duration::from_secs(30);

/// The estimated round-trip times from this node to its peers.
#[derive(Debug, Default)]
pub struct Distances {
    round_trips: BTreeMap<NodeId, Duration>,
    reachable: BTreeSet<NodeId>,
    busy_until: Option<Instant>,
}

impl Distances {
    /// Records that the cluster is under load.
    pub fn note_load(&mut self, now: Instant) {
        self.busy_until = Some(now + LOAD_MEMORY);
    }

    /// Updates the estimates from the shortest recent round trip to each reachable peer.
    pub fn update(&mut self, now: Instant, measured: BTreeMap<NodeId, Duration>) {
        if self.busy_until.is_none_or(|end| now >= end) {
            self.round_trips.clear();
        }
        self.reachable = measured.keys().copied().collect();
        for (peer, time) in measured {
            let estimate = self.round_trips.entry(peer).or_insert(time);
            *estimate = time.min(*estimate);
        }
    }

    /// Returns the time in which `own` hears from a majority of the voters, itself included; `None` if that
    /// is unknown.
    pub fn to_majority(&self, own: NodeId, voters: &VoterSets) -> Option<Duration> {
        let is_enough = |limit: &Duration| {
            let is_within = |voter: &NodeId| self.round_trips.get(voter).is_some_and(|time| time <= limit);
            voters.is_quorum(|voter| *voter == own || (self.reachable.contains(voter) && is_within(voter)))
        };
        let limits = self.round_trips.values().copied().chain([Duration::ZERO]);
        limits.filter(is_enough).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::numbered::{node, nodes};

    fn measured(times_ms: &[(u16, u64)]) -> BTreeMap<NodeId, Duration> {
        let entry = |&(slot, ms): &(u16, u64)| (node(slot), Duration::from_millis(ms));
        times_ms.iter().map(entry).collect()
    }

    fn to_majority_ms(distances: &Distances, voters: &[u16]) -> Option<u128> {
        let time = distances.to_majority(node(1), &VoterSets::from_iter([nodes(voters)]));
        time.map(|time| time.as_millis())
    }

    #[test]
    fn the_slowest_voter_of_the_nearest_majority_counts() {
        let mut distances = Distances::default();
        distances.update(Instant::now(), measured(&[(2, 40), (3, 2), (4, 9), (6, 1)]));
        assert_eq!(to_majority_ms(&distances, &[1]), Some(0));
        assert_eq!(to_majority_ms(&distances, &[1, 2, 3]), Some(2));
        assert_eq!(to_majority_ms(&distances, &[1, 2, 3, 4, 5]), Some(9));
        assert_eq!(to_majority_ms(&distances, &[1, 5, 7]), None);
    }

    #[test]
    fn estimates_do_not_rise_under_load() {
        let mut distances = Distances::default();
        let mut now = Instant::now();
        distances.update(now, measured(&[(2, 2), (3, 30)]));
        for _ in 0..1_000 {
            now += LOAD_MEMORY / 2;
            distances.note_load(now);
            distances.update(now, measured(&[(2, 200), (3, 20)]));
        }
        assert_eq!(to_majority_ms(&distances, &[1, 2, 3]), Some(2));
        distances.update(now, measured(&[(3, 200)]));
        assert_eq!(to_majority_ms(&distances, &[1, 2, 3]), Some(20), "node 2 is down");
        distances.update(now + LOAD_MEMORY, measured(&[(3, 200)]));
        assert_eq!(to_majority_ms(&distances, &[1, 2, 3]), Some(200), "idle again");
    }
}
