//! Chooses the nodes to which a new chunk is sent: its holders, and substitutes for those that fail or lag.
//! Does no I/O.
//!
//! Invariants:
//! - No node is chosen twice.
//! - If the remaining nodes can form a quorum, the chosen ones do. This may take more nodes than replicas, to
//!   reach a second zone.
//! - A witness is chosen only if the responsive data members form no quorum.

use std::collections::BTreeSet;

use quorumfs_planner::quorum::ContentQuorum;
use quorumfs_proto::layout::{Layout, Participation};
use quorumfs_proto::{ChunkId, NodeId};

/// The kinds of spare nodes, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Spare {
    Sound,
    Witness,
    Suspect,
    /// A member that is out, or a suspect witness.
    LastResort,
}

/// The nodes that get one chunk.
#[derive(Clone)]
pub(super) struct Targets<'a> {
    quorum: &'a ContentQuorum,
    /// The nodes that have a replica, or are expected to have one soon.
    pub(super) promising: BTreeSet<NodeId>,
    /// The nodes that have not been chosen, best first.
    spares: Vec<(Spare, NodeId)>,
    copies: usize,
}

impl<'a> Targets<'a> {
    /// Chooses all members.
    pub(super) fn all(quorum: &'a ContentQuorum) -> Targets<'a> {
        Targets {
            quorum,
            promising: quorum.members.iter().copied().collect(),
            spares: Vec::new(),
            copies: 0,
        }
    }

    /// Chooses the `holders` of `chunk`, with substitutes for suspects. Recovery gives a skipped node its
    /// replica when it is back.
    pub(super) fn new(
        quorum: &'a ContentQuorum,
        layout: &Layout,
        chunk: ChunkId,
        mut holders: BTreeSet<NodeId>,
        is_suspect: impl Fn(&NodeId) -> bool,
    ) -> Targets<'a> {
        holders.retain(|node| !is_suspect(node));
        let spare = |node: NodeId| {
            let (participation, is_witness) = match layout.table() {
                Some(table) => table
                    .members
                    .get(&node.slot)
                    .map(|record| (record.participation, record.is_witness()))?,
                None => (Participation::In, false),
            };
            let kind = match (participation, is_witness, is_suspect(&node)) {
                (Participation::Leaving, ..) => return None,
                (Participation::In, false, false) => Spare::Sound,
                (Participation::In, true, false) => Spare::Witness,
                (Participation::In, false, true) => Spare::Suspect,
                _ => Spare::LastResort,
            };
            Some((kind, node))
        };
        let others = layout
            .ranked(chunk)
            .into_iter()
            .filter(|node| !holders.contains(node));
        let mut spares = Vec::from_iter(others.filter_map(spare));
        spares.sort_by_key(|(kind, _)| *kind);
        let mut targets = Targets {
            quorum,
            promising: holders,
            spares,
            copies: layout.copies(),
        };
        targets.fill();
        targets
    }

    /// Whether any node could still become a substitute.
    pub(super) fn has_spares(&self) -> bool {
        !self.spares.is_empty()
    }

    /// Whether the promising nodes form a quorum.
    pub(super) fn are_enough(&self) -> bool {
        self.are_enough_with(&[])
    }

    /// Whether a witness would be among the substitutes of `node`.
    pub(super) fn needs_witness_without(&self, node: NodeId) -> bool {
        let is_witness = |other: &NodeId| {
            self.quorum
                .record(other.slot)
                .is_some_and(|record| record.is_witness())
        };
        self.clone().replace(node).iter().any(is_witness)
    }

    /// Stops relying on `node`, and returns its substitutes.
    pub(super) fn replace(&mut self, node: NodeId) -> Vec<NodeId> {
        self.promising.remove(&node);
        self.fill()
    }

    fn fill(&mut self) -> Vec<NodeId> {
        let mut added = Vec::new();
        while let Some(at) = self.next_spare() {
            let (_, node) = self.spares.remove(at);
            self.promising.insert(node);
            added.push(node);
        }
        added
    }

    fn next_spare(&self) -> Option<usize> {
        let is_short = self.promising.len() < self.copies;
        if self.are_enough() {
            if !is_short {
                return None;
            }
            let stores_data = |(kind, _): &(Spare, NodeId)| matches!(kind, Spare::Sound | Spare::Suspect);
            return self.spares.iter().position(stores_data);
        }
        // The better spares form no quorum without this one, so it is not chosen in vain.
        let needed = (0..self.spares.len()).find(|at| self.are_enough_with(&self.spares[..=*at]));
        // Otherwise the quorum needs lagging nodes, and each spare lowers their number.
        needed.or((is_short && self.has_spares()).then_some(0))
    }

    fn are_enough_with(&self, spares: &[(Spare, NodeId)]) -> bool {
        self.quorum
            .is_enough(|node| self.promising.contains(node) || spares.iter().any(|(_, spare)| spare == node))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorumfs_proto::SessionId;
    use quorumfs_proto::layout::{GROUP_COUNT, Group, LayoutTable, MemberRecord};

    use super::*;
    use crate::numbered::nodes;

    /// Returns the slots that are relied on after `failed` have failed. Each letter of `zones` is a member,
    /// starting at slot 1; `w` is a witness. The first three vote.
    fn chosen(zones: &str, holders: &[u16], suspects: &[u16], failed: &[u16]) -> Vec<u16> {
        let record = |zone: char| MemberRecord {
            zone: Some(zone.into()),
            fixed_weight_bytes: Some(u64::from(zone != 'w')),
            ..MemberRecord::default()
        };
        let table = Arc::new(LayoutTable {
            members: (1..).zip(zones.chars().map(record)).collect(),
            groups: vec![Group::listed(holders.to_vec()); GROUP_COUNT],
            ..LayoutTable::default()
        });
        let members = nodes(&Vec::from_iter(table.members.keys().copied()));
        let layout = Layout::of_table(table.clone(), members.clone());
        let quorum = ContentQuorum {
            voter_sets: vec![nodes(&[1, 2, 3])],
            members: Vec::from_iter(members),
            table: Some(table),
        };
        let chunk = ChunkId {
            session: SessionId(1),
            counter: 1,
        };
        let mut targets = Targets::new(&quorum, &layout, chunk, layout.holders(chunk), |node| {
            suspects.contains(&node.slot)
        });
        for node in nodes(failed) {
            targets.replace(node);
        }
        targets.promising.iter().map(|node| node.slot).collect()
    }

    #[test]
    fn a_witness_takes_only_the_replicas_that_a_quorum_needs() {
        assert_eq!(chosen("abw", &[1, 2], &[], &[]), [1, 2]);
        assert_eq!(chosen("abw", &[1, 2], &[], &[2]), [1, 3]);
        assert_eq!(chosen("abw", &[1, 2], &[2], &[]), [1, 3]);
        assert_eq!(chosen("abw", &[1, 2], &[2], &[3]), [1, 2]);
        assert_eq!(chosen("abwc", &[1, 2], &[], &[2]), [1, 4]);
        assert_eq!(chosen("abwc", &[1, 2, 4], &[], &[2]), [1, 4]);
    }

    #[test]
    fn substitutes_keep_the_replica_count_and_reach_a_second_zone() {
        assert_eq!(chosen("abcd", &[1, 2, 3], &[], &[2]), [1, 3, 4]);
        assert_eq!(chosen("abwaaaab", &[1, 2], &[], &[2]), [1, 8]);
        assert_eq!(chosen("abwaaaab", &[1, 2], &[], &[2, 8]), [1, 3]);
        assert_eq!(chosen("abwaa", &[1, 4, 5], &[], &[]), [1, 2, 4, 5]);
        assert_eq!(
            chosen("abwaaaa", &[1, 2], &[], &[2, 3]).len(),
            2,
            "no flood without a quorum"
        );
    }
}
