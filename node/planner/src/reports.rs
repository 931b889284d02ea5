//! Decides from the reports of the nodes whether writes fit.
//!
//! A write needs space for the log on a majority of the voters, and space for file data on enough members for
//! P2. These can be different nodes. No decision here visits the groups of the layout.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorumfs_proto::NodeId;

use crate::capacity::{Forecast, MemberSpace, forecast};
use crate::quorum::ContentQuorum;
use crate::spread::Spread;
use crate::thresholds::{FULL_BYTES, GROWTH_BYTES};

/// Disk space of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeSpace {
    /// The value of this node's `accepted_bytes` counter when it requested the report.
    pub accepted_before: u64,
    /// Total size of the disks that accept file data.
    pub capacity_bytes: u64,
    /// Bytes available for file data.
    pub available_bytes: u64,
    /// The part of `available_bytes` that is not on the home disk.
    pub added_available_bytes: u64,
    /// Bytes of the node's replicas.
    pub stored_bytes: u64,
    /// Bytes of the replicas that the node has yet to fetch.
    pub bytes_to_fetch: u64,
    /// Whether the node accepts file data.
    pub has_content_space: bool,
    /// Whether the node accepts log entries.
    pub has_log_space: bool,
    /// Whether the node accepts the log entries of restores.
    pub has_metadata_reserve: bool,
    /// Whether these figures omit a disk that the administrator has not given up.
    pub has_lost_disk: bool,
    /// Whether later figures will include such a disk, because it is opening or has just been opened.
    pub awaits_disk: bool,
    /// Those later figures, if the node awaits disks and has measured them all.
    pub expected: Option<ExpectedSpace>,
    /// Whether the node can make space for the log by moving chunks from its home disk to another.
    pub can_relieve_home: bool,
}

/// The space that a node will have when its disks are open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpectedSpace {
    /// Total size of the disks.
    pub capacity_bytes: u64,
    /// Bytes available for file data.
    pub available_bytes: u64,
}

impl NodeSpace {
    /// Returns the space with the disks that are opening. One of unknown size does not count as full.
    pub fn once_open(&self) -> NodeSpace {
        match self.expected {
            Some(expected) => NodeSpace {
                capacity_bytes: expected.capacity_bytes,
                available_bytes: expected.available_bytes,
                has_content_space: expected.available_bytes >= FULL_BYTES,
                ..*self
            },
            None => NodeSpace {
                has_content_space: self.has_content_space || self.awaits_disk,
                ..*self
            },
        }
    }

    /// Whether the node takes no chunks until a disk has opened.
    fn is_waiting(&self) -> bool {
        self.awaits_disk && !self.has_content_space
    }

    /// Whether the node accepts both file data and log entries.
    pub fn has_space(&self) -> bool {
        self.has_content_space && self.has_log_space
    }

    /// Whether the node can accept data and still keep `bytes` free. `accepted_bytes` accounts for data
    /// written since the report.
    fn keeps_free(&self, bytes: u64, accepted_bytes: u64) -> bool {
        let since = accepted_bytes.saturating_sub(self.accepted_before);
        self.has_content_space && (bytes == 0 || self.available_bytes >= bytes.saturating_add(since))
    }
}

/// Returns the free space that guarantees `bytes` of future writes.
fn with_headroom(bytes: u64) -> u64 {
    // Allow one sixteenth for the storage overhead of chunks.
    if bytes == 0 {
        0
    } else {
        bytes.saturating_add(bytes / 16 + GROWTH_BYTES)
    }
}

/// Whether enough nodes have free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumSpace {
    /// Enough nodes have space.
    Available,
    /// Enough nodes are reachable, and too few of them have space.
    Full,
    /// Too few nodes are reachable.
    Unknown,
}

/// The recent reports of the members, and the layout to which they apply.
pub struct Reports {
    pub(crate) quorum: ContentQuorum,
    pub(crate) spread: Arc<Spread>,
    /// The members that have reported.
    pub nodes: BTreeMap<NodeId, NodeSpace>,
    /// Whether this node has only just begun to lead.
    pub is_new_leader: bool,
    /// Whether some members have not reported to this new leader yet, and count as having space.
    awaits_more: bool,
    /// What fits on these members.
    pub forecast: Forecast,
}

impl Reports {
    /// Evaluates the reports of `nodes`.
    pub fn new(
        quorum: ContentQuorum,
        spread: Arc<Spread>,
        nodes: BTreeMap<NodeId, NodeSpace>,
        is_new_leader: bool,
    ) -> Reports {
        let member_space = |space: &NodeSpace| MemberSpace {
            free_bytes: space.available_bytes,
            stored_bytes: space.stored_bytes,
            is_full: !space.has_content_space,
        };
        // If the space of an opening disk is unknown, its node counts as absent while the others suffice.
        let is_known = |space: &NodeSpace| !space.awaits_disk || space.expected.is_some();
        let omits_unknown = quorum.is_majority(|id| nodes.get(id).is_some_and(is_known));
        let spaces = nodes
            .iter()
            .filter(|(_, space)| !omits_unknown || is_known(space))
            .map(|(id, space)| (*id, member_space(&space.once_open())))
            .collect();
        let mut reports = Reports {
            forecast: forecast(&quorum, &spread, &spaces),
            awaits_more: is_new_leader && quorum.members.iter().any(|id| !nodes.contains_key(id)),
            quorum,
            spread,
            nodes,
            is_new_leader,
        };
        if reports.lacks_log_space() {
            reports.forecast.replicated_bytes = 0;
            reports.forecast.writable_bytes = 0;
        }
        reports
    }

    /// Decides on a write that must leave the cluster's `reserved_bytes` alone.
    pub fn beyond_reserved(&self, reserved_bytes: u64, accepted_bytes: u64) -> QuorumSpace {
        // A small member may have less than its share of the reservations, which the others must then keep
        // free too.
        let fit_in_total = self.awaits_more || self.forecast.data_bytes >= with_headroom(reserved_bytes);
        self.decide(|id, space| {
            let kept_bytes = match self.share_of(id, reserved_bytes) {
                0 => 0,
                // Recovery will take its space whatever is reserved.
                share => with_headroom(share).saturating_add(space.bytes_to_fetch),
            };
            fit_in_total && space.keeps_free(kept_bytes, accepted_bytes)
        })
    }

    /// Returns the file data that would fit into the headroom that [`Self::beyond_reserved`] keeps free.
    pub fn margin_bytes(&self, reserved_bytes: u64) -> u64 {
        let margin = |bytes| with_headroom(bytes) - bytes;
        let shares = self.nodes.keys().map(|id| self.share_of(id, reserved_bytes));
        let on_nodes = shares.map(margin).fold(0, u64::saturating_add);
        margin(reserved_bytes).max(on_nodes / self.spread.copies().max(1) as u64)
    }

    /// Returns the part of the leader's `accepted_bytes` that the forecast may not include yet.
    pub fn unreported_bytes(&self, accepted_bytes: u64) -> u64 {
        let oldest = self.nodes.values().map(|space| space.accepted_before).min();
        oldest.map_or(0, |before| accepted_bytes.saturating_sub(before))
    }

    /// Decides on a write that must leave `bytes` free on each node that it needs.
    pub fn keeping_free(&self, bytes: u64, accepted_bytes: u64) -> QuorumSpace {
        self.decide(|_, space| space.keeps_free(bytes, accepted_bytes))
    }

    /// Decides on a write whose data travels in the log, and must leave `bytes` and the cluster's
    /// `reserved_bytes` alone. The log keeps that data until the disks are open, so their space counts.
    pub fn for_inline_data(&self, bytes: u64, reserved_bytes: u64, accepted_bytes: u64) -> QuorumSpace {
        self.decide(|id, space| {
            let kept_bytes = bytes.saturating_add(with_headroom(self.share_of(id, reserved_bytes)));
            space.once_open().keeps_free(kept_bytes, accepted_bytes)
        })
    }

    /// Decides on a command that needs only the log.
    pub fn for_log(&self, has_space: impl Fn(&NodeSpace) -> bool) -> QuorumSpace {
        if self
            .quorum
            .is_majority(|id| self.nodes.get(id).map_or(self.awaits_more, &has_space))
        {
            QuorumSpace::Available
        } else if self.quorum.is_majority(|id| self.is_reachable(id)) {
            QuorumSpace::Full
        } else {
            QuorumSpace::Unknown
        }
    }

    /// Whether the home disks of too many voters are full.
    pub fn lacks_log_space(&self) -> bool {
        self.for_log(|space| space.has_log_space) == QuorumSpace::Full
    }

    /// Whether each reporting holder has `bytes` free beyond its share of the cluster's `reserved_bytes`.
    pub fn holders_keep_free(&self, bytes: u64, reserved_bytes: u64, accepted_bytes: u64) -> bool {
        let mut holders = self.takers().filter(|(id, _)| self.spread.share(id.slot) > 0.0);
        holders.all(|(id, space)| {
            let bytes = bytes.saturating_add(self.share_of(id, reserved_bytes));
            space.has_log_space && space.keeps_free(with_headroom(bytes), accepted_bytes)
        })
    }

    /// Whether `bytes` of log entries fit on the home disk of each reporting voter.
    pub fn logs_keep_free(&self, bytes: u64) -> bool {
        self.takers()
            .filter(|(id, _)| self.quorum.voter_sets.iter().any(|voters| voters.contains(id)))
            .all(|(id, space)| {
                let needed = if self.is_witness(id) {
                    bytes
                } else {
                    with_headroom(bytes)
                };
                space.available_bytes.saturating_sub(space.added_available_bytes) >= needed
            })
    }

    /// Whether each reporting witness could take `bytes`.
    pub fn witnesses_keep_free(&self, bytes: u64, accepted_bytes: u64) -> bool {
        // Recent writes have reached a witness only if it is standing in.
        let accepted_bytes = if self.forecast.needs_witness {
            accepted_bytes
        } else {
            0
        };
        let mut witnesses = self.takers().filter(|(id, _)| self.is_witness(id));
        witnesses.all(|(_, space)| space.has_log_space && space.keeps_free(bytes, accepted_bytes))
    }

    /// Returns the voters that should lead in place of a leader with `own` space, best first.
    pub fn better_leaders(&self, own: &NodeSpace) -> Vec<NodeId> {
        let is_ideal = |id: &NodeId, space: &NodeSpace| space.has_space() && !self.is_witness(id);
        let mut better = Vec::from_iter(self.nodes.iter().filter(|(id, space)| {
            self.quorum.voter_sets.iter().any(|voters| voters.contains(id))
                && (is_ideal(id, space) || (space.has_log_space && !own.has_log_space))
        }));
        better.sort_by_key(|(id, space)| std::cmp::Reverse((is_ideal(id, space), space.available_bytes)));
        better.into_iter().map(|(id, _)| *id).collect()
    }

    fn decide(&self, takes_data: impl Fn(&NodeId, &NodeSpace) -> bool) -> QuorumSpace {
        let takes_data = |id: &NodeId| {
            self.nodes
                .get(id)
                .map_or(self.awaits_more, |space| takes_data(id, space))
        };
        let log = self.for_log(|space| space.has_log_space);
        if log != QuorumSpace::Available || self.quorum.is_enough(takes_data) {
            log
        } else if self.quorum.is_enough(|id| self.is_reachable(id)) {
            QuorumSpace::Full
        } else {
            QuorumSpace::Unknown
        }
    }

    /// Returns the reporting members. Those that wait for a disk count as absent while the others suffice.
    fn takers(&self) -> impl Iterator<Item = (&NodeId, &NodeSpace)> {
        let is_ready = |id: &NodeId| self.nodes.get(id).is_some_and(|space| !space.is_waiting());
        let omits_waiting = self.nodes.values().any(NodeSpace::is_waiting)
            && self.quorum.is_majority(is_ready)
            && self.quorum.is_enough(is_ready);
        self.nodes
            .iter()
            .filter(move |(_, space)| !(omits_waiting && space.is_waiting()))
    }

    fn is_reachable(&self, id: &NodeId) -> bool {
        self.awaits_more || self.nodes.contains_key(id)
    }

    pub(crate) fn is_witness(&self, id: &NodeId) -> bool {
        self.quorum
            .record(id.slot)
            .is_some_and(|record| record.is_witness())
    }

    fn share_of(&self, id: &NodeId, bytes: u64) -> u64 {
        (bytes as f64 * self.spread.share(id.slot)) as u64
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use quorumfs_proto::layout::{LayoutTable, MemberRecord};

    use super::QuorumSpace::{Available, Full, Unknown};
    use super::*;

    pub fn node(slot: u16) -> NodeId {
        NodeId { slot, incarnation: 1 }
    }

    /// Each letter is a member: `r` has 1 GiB, `t` has 50 MiB, `f` is full, `c` has space only for content,
    /// `l` has space only for the log, and `s` is silent. `o`, `e` and `u` are like `l`, but open a disk that
    /// has 1 GiB, no space, and an unknown size. With `holders`, the cluster has a table in which the members
    /// after that slot are witnesses.
    pub fn reports(letters: &str, voter_sets: &[&[u16]], holders: Option<u16>) -> Reports {
        let count = letters.len() as u16;
        let space = |letter| NodeSpace {
            available_bytes: match letter {
                'r' | 'c' => 1 << 30,
                't' => 50 << 20,
                _ => 0,
            },
            has_content_space: "rtc".contains(letter),
            has_log_space: "rtloeu".contains(letter),
            awaits_disk: "oeu".contains(letter),
            expected: "oe".contains(letter).then(|| ExpectedSpace {
                capacity_bytes: 2 << 30,
                available_bytes: u64::from(letter == 'o') << 30,
            }),
            ..NodeSpace::default()
        };
        let record = |slot| MemberRecord {
            fixed_weight_bytes: (Some(slot) > holders).then_some(0),
            ..MemberRecord::default()
        };
        let table = LayoutTable {
            members: (1..=count).map(|slot| (slot, record(slot))).collect(),
            ..LayoutTable::default()
        };
        let quorum = ContentQuorum {
            voter_sets: voter_sets
                .iter()
                .map(|slots| slots.iter().copied().map(node).collect())
                .collect(),
            members: (1..=count).map(node).collect(),
            table: holders.map(|_| Arc::new(table)),
        };
        let holders = holders.unwrap_or(count);
        let spread = Arc::new(Spread::hashed(1..=holders, holders.min(3).into()));
        let reporting = (1..).zip(letters.chars()).filter(|(_, letter)| *letter != 's');
        Reports::new(
            quorum,
            spread,
            reporting
                .map(|(slot, letter)| (node(slot), space(letter)))
                .collect(),
            false,
        )
    }

    pub const THREE: &[&[u16]] = &[&[1, 2, 3]];
    const FIVE: &[&[u16]] = &[&[1, 2, 3, 4, 5]];
    const JOINT: &[&[u16]] = &[&[1, 2, 3], &[1, 4, 5]];

    #[test]
    fn opening_disks_count_with_their_size() {
        let free_bytes = |letters| reports(letters, THREE, None).forecast.available_bytes(0);
        for (letters, for_chunks, for_inline_data, has_write_back, shown_as) in [
            ("ooo", Full, Available, false, "rrr"),
            ("roo", Full, Available, false, "rrr"),
            ("ros", Full, Available, false, "rrs"),
            ("rro", Available, Available, true, "rrr"),
            ("rru", Available, Available, true, "rrs"),
            ("ree", Full, Full, false, "rll"),
            ("llo", Full, Full, false, "llr"),
            ("ffo", Full, Full, false, "ffr"),
        ] {
            let found = reports(letters, THREE, None);
            assert_eq!(found.beyond_reserved(0, 0), for_chunks, "{letters}");
            assert_eq!(found.for_inline_data(0, 0, 0), for_inline_data, "{letters}");
            let keeps_free = found.holders_keep_free(1, 0, 0) && found.logs_keep_free(1);
            assert_eq!(keeps_free, has_write_back, "{letters}");
            assert_eq!(free_bytes(letters), free_bytes(shown_as), "{letters}");
        }
        assert_eq!(reports("uuu", THREE, None).for_inline_data(0, 0, 0), Available);
        assert_eq!(reports("ooo", THREE, None).for_inline_data(0, 1 << 30, 0), Full);
    }

    #[test]
    fn writes_need_log_and_data_quorums() {
        for (letters, voters, holders, expected) in [
            ("rrf", THREE, None, Available),
            ("rsr", THREE, None, Available),
            ("rff", THREE, None, Full),
            ("rfs", THREE, None, Full),
            ("rss", THREE, None, Unknown),
            ("fss", THREE, None, Unknown),
            ("rrfss", FIVE, None, Full),
            ("rrrfs", FIVE, None, Available),
            ("rfsss", FIVE, None, Unknown),
            ("rrsrs", JOINT, None, Available),
            ("rrsfs", JOINT, None, Full),
            ("rrrss", JOINT, None, Unknown),
            ("rllr", THREE, None, Full),
            ("rllr", THREE, Some(4), Available),
            ("rccr", THREE, Some(4), Full),
            ("rrf", THREE, Some(2), Available),
            ("rst", THREE, Some(2), Available),
            ("rsl", THREE, Some(2), Full),
        ] {
            let reports = reports(letters, voters, holders);
            assert_eq!(reports.beyond_reserved(0, 0), expected, "{letters}");
            if expected != Unknown {
                assert_eq!(
                    reports.forecast.available_bytes(0) == 0,
                    expected == Full,
                    "df of {letters}"
                );
            }
        }
    }

    #[test]
    fn a_witness_needs_space_for_the_queues_but_not_for_reservations() {
        let pair = |letters| reports(letters, THREE, Some(2));
        assert!(pair("rrt").holders_keep_free(200 << 20, 0, 0));
        assert!(pair("rrt").witnesses_keep_free(32 << 20, 100 << 20));
        assert!(!pair("rst").witnesses_keep_free(32 << 20, 100 << 20));
        assert_eq!(pair("rst").beyond_reserved(500 << 20, 0), Available);
        assert_eq!(pair("rtt").beyond_reserved(500 << 20, 0), Full);
    }

    #[test]
    fn added_disks_are_no_space_for_deferred_commands() {
        let mut reports = reports("rrt", THREE, Some(2));
        assert!(reports.logs_keep_free(32 << 20));
        reports
            .nodes
            .get_mut(&node(2))
            .expect("a report")
            .added_available_bytes = 1000 << 20;
        assert!(!reports.logs_keep_free(32 << 20));
    }

    #[test]
    fn a_witness_takes_over_only_from_a_leader_that_cannot_log() {
        for (letters, better) in [("lrr", vec![node(2)]), ("ftr", vec![node(2), node(3)])] {
            let reports = reports(letters, THREE, Some(2));
            assert_eq!(reports.better_leaders(&reports.nodes[&node(1)]), better);
        }
    }
}
