//! Decides from the reports of the nodes whether a quorum has free space. Does no I/O.

use std::collections::BTreeMap;

use quorumfs_consensus::VoterSets;
use quorumfs_proto::NodeId;

/// Whether a quorum of the voters has free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuorumSpace {
    /// A quorum has space.
    Available,
    /// A quorum is reachable, and too few of its nodes have space.
    Full,
    /// Too few nodes are reachable.
    Unknown,
}

/// Evaluates the recent reports of whether nodes have space: a majority of each active configuration must have space.
pub(super) fn quorum_space(voter_sets: &VoterSets, reports: &BTreeMap<NodeId, bool>) -> QuorumSpace {
    if voter_sets.is_quorum(|voter| reports.get(voter) == Some(&true)) {
        QuorumSpace::Available
    } else if voter_sets.is_quorum(|voter| reports.contains_key(voter)) {
        QuorumSpace::Full
    } else {
        QuorumSpace::Unknown
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::numbered::{node, nodes};

    fn reports(with_space: &[u16], full: &[u16]) -> BTreeMap<NodeId, bool> {
        let with_space = with_space.iter().map(|slot| (node(*slot), true));
        with_space
            .chain(full.iter().map(|slot| (node(*slot), false)))
            .collect()
    }

    #[test]
    fn too_few_nodes_with_space_in_an_answering_quorum_is_full() {
        let three = VoterSets::from_iter([nodes(&[1, 2, 3])]);
        assert_eq!(
            quorum_space(&three, &reports(&[1, 2, 3], &[])),
            QuorumSpace::Available
        );
        assert_eq!(
            quorum_space(&three, &reports(&[1, 2], &[3])),
            QuorumSpace::Available
        );
        assert_eq!(quorum_space(&three, &reports(&[1], &[2, 3])), QuorumSpace::Full);
        assert_eq!(
            quorum_space(&three, &reports(&[1, 3], &[])),
            QuorumSpace::Available,
            "one is down"
        );
        assert_eq!(
            quorum_space(&three, &reports(&[1], &[2])),
            QuorumSpace::Full,
            "one is down, one full: no other node can take the second copy"
        );
        let five = VoterSets::from_iter([nodes(&[1, 2, 3, 4, 5])]);
        assert_eq!(quorum_space(&five, &reports(&[1, 2], &[3])), QuorumSpace::Full);
        assert_eq!(
            quorum_space(&five, &reports(&[1, 2, 3], &[4])),
            QuorumSpace::Available
        );
    }

    #[test]
    fn without_an_answering_quorum_the_space_is_unknown() {
        let three = VoterSets::from_iter([nodes(&[1, 2, 3])]);
        assert_eq!(quorum_space(&three, &reports(&[1], &[])), QuorumSpace::Unknown);
        assert_eq!(quorum_space(&three, &reports(&[], &[1])), QuorumSpace::Unknown);
        let five = VoterSets::from_iter([nodes(&[1, 2, 3, 4, 5])]);
        assert_eq!(quorum_space(&five, &reports(&[1], &[2])), QuorumSpace::Unknown);
    }

    #[test]
    fn every_active_configuration_needs_room() {
        let joint = VoterSets::from_iter([nodes(&[1, 2, 3]), nodes(&[1, 4, 5])]);
        assert_eq!(
            quorum_space(&joint, &reports(&[1, 2, 4], &[])),
            QuorumSpace::Available
        );
        assert_eq!(quorum_space(&joint, &reports(&[1, 2], &[4])), QuorumSpace::Full);
        assert_eq!(
            quorum_space(&joint, &reports(&[1, 2, 3], &[])),
            QuorumSpace::Unknown
        );
    }
}
