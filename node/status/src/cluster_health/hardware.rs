//! What the layout and the free space mean for the cluster's health: the failures that it survives, and the
//! shortages that it has.

use std::sync::Arc;

use quorumfs_api::health::Survival;
use quorumfs_api::status::ClusterSpace;
use quorumfs_node_cluster::replication::report::MemberState;
use quorumfs_planner::quorum::ContentQuorum;
use quorumfs_planner::spread::Spread;
use quorumfs_planner::survival::{Working, tolerance};
use quorumfs_proto::layout::Zone;

use super::problem::{Finding, Shortage};
use crate::members::{any_awaits_disk, reports};

/// Space is low below this part of the capacity, as in the alert rules. That is before snapshots are deleted
/// to free space.
const LOW_SPACE_PART: u64 = 10;

/// The layout and the space of the cluster.
#[derive(Clone, Debug)]
pub struct Hardware {
    /// The voters and the layout table.
    pub quorum: ContentQuorum,
    /// The holders of the chunks.
    pub spread: Arc<Spread>,
    /// The free space.
    pub space: ClusterSpace,
}

impl Hardware {
    /// Whether weights and zones are in effect.
    pub(super) fn is_layout_enabled(&self) -> bool {
        self.quorum.table.as_ref().is_some_and(|table| !table.is_paused())
    }

    /// Returns what the cluster survives if at most `members` work.
    pub(super) fn survival(&self, members: &[MemberState]) -> Survival {
        let participating = || members.iter().filter(|member| member.participates());
        let working = Working {
            participating: participating().map(|member| member.id).collect(),
            complete: participating()
                .filter(|member| is_complete(member))
                .map(|member| member.id.slot)
                .collect(),
        };
        let found = tolerance(&self.quorum, &self.spread, &working);

        let name = |zone: Zone| match zone {
            Zone::Named(name) => name.to_string(),
            Zone::Alone(slot) => format!("node {slot}"),
        };
        Survival {
            disks: found.nodes,
            added_disks: reports(members)
                .any(|report| report.disks.len() > 1)
                .then_some(found.added_disks),
            nodes: found.nodes,
            zone: found.critical_zones.as_ref().map(|zones| zones.is_empty()),
            critical_zones: found.critical_zones.into_iter().flatten().map(name).collect(),
        }
    }

    /// Describes what a shortage of space means for new data, while writes still succeed.
    pub(super) fn shortage(&self, members: &[MemberState]) -> Option<Shortage> {
        let space = &self.space;
        let is_any_full = reports(members).any(|report| !report.space.has_content_space);
        if space.available_bytes == 0 || any_awaits_disk(members) {
            None
        } else if space.needs_witness {
            Some(Shortage::WitnessStandsIn(space.available_bytes))
        } else if is_any_full && space.fully_replicated_bytes == 0 {
            Some(Shortage::TooFewReplicas(space.available_bytes))
        } else {
            (is_any_full && space.witness_available_bytes == Some(0)).then_some(Shortage::WitnessFull)
        }
    }

    /// Warns before the disks are full. There is `advice` once the cluster is short of space.
    pub(super) fn low_space<'a>(
        &self,
        members: &[MemberState],
        advice: Option<&'a str>,
    ) -> Option<Finding<'a>> {
        let free_bytes = self.space.fully_replicated_bytes;
        let capacity_bytes = self.space.capacity_bytes;
        // An absent node or an opening disk lowers the numbers, and is reported by itself.
        let is_low = free_bytes < capacity_bytes / LOW_SPACE_PART
            && members.iter().all(MemberState::participates)
            && !any_awaits_disk(members);
        (is_low || advice.is_some()).then(|| Finding::SpaceLow {
            free_bytes,
            capacity_bytes,
            advice,
            members: members.iter().map(|member| member.id.slot).collect(),
        })
    }
}

/// Whether `member` reports that it has all its replicas, and can serve them.
fn is_complete(member: &MemberState) -> bool {
    member.report.as_ref().is_some_and(|report| {
        !report.is_healing() && !report.is_stalled && !report.disks.iter().any(|disk| disk.is_silent)
    })
}
