//! The part of the health assessment that concerns disks, free space and zones. Does no I/O.

use std::sync::Arc;

use bytesize::ByteSize;
use quorumfs_api::health::{Problem, Survival};
use quorumfs_api::nodes::{NodeSummary, NodeView};
use quorumfs_api::status::ClusterSpace;
use quorumfs_planner::quorum::ContentQuorum;
use quorumfs_planner::spread::Spread;
use quorumfs_planner::survival::{Working, tolerance};
use quorumfs_proto::layout::Zone;

use super::{problem, reports};

/// Space is low below this part of the capacity, as in the alert rules. That is before snapshots are deleted to free space.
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
    /// Whether all members support a layout table.
    pub supports_table: bool,
}

impl Hardware {
    /// Whether weights and zones are in effect.
    pub(super) fn is_layout_enabled(&self) -> bool {
        self.quorum.table.as_ref().is_some_and(|table| !table.is_paused())
    }

    /// Returns what the cluster survives if at most `members` work.
    pub(super) fn survival(&self, members: &[NodeView]) -> Survival {
        let participating = || members.iter().filter(|member| member.participates());
        let is_complete = |member: &&NodeView| {
            member.report.as_ref().is_some_and(|report| {
                !report.is_healing() && !report.is_stalled && !report.disks.iter().any(|disk| disk.is_silent)
            })
        };
        let working = Working {
            participating: participating().map(|member| member.id).collect(),
            complete: participating()
                .filter(is_complete)
                .map(|member| member.slot)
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
    pub(super) fn shortage(&self, members: &[NodeView]) -> Option<String> {
        let (space, left) = (&self.space, ByteSize(self.space.available_bytes));
        let is_any_full = reports(members).any(|report| !report.has_content_space);
        if space.available_bytes == 0 {
            None
        } else if space.needs_witness {
            Some(format!(
                "a witness stores new data in place of an unreachable node; writes fail after {left} more"
            ))
        } else if is_any_full && space.fully_replicated_bytes == 0 {
            Some(format!(
                "too few data nodes have space for all replicas of new data, and writes fail after {left} more: \
                 add a disk with `quorumfs disk add`, or delete files"
            ))
        } else if is_any_full && space.witness_available_bytes == Some(0) {
            Some(
                "a full witness cannot store new data in place of a node that fails: free space on its disk"
                    .to_string(),
            )
        } else {
            None
        }
    }

    /// Warns before the disks are full. There is `advice` once the cluster is short of space.
    pub(super) fn low_space(&self, members: &[NodeView], advice: Option<&str>) -> Option<Problem> {
        let (free_bytes, capacity_bytes) = (self.space.fully_replicated_bytes, self.space.capacity_bytes);
        // The absence of a node lowers the numbers, and is reported by itself.
        let is_low =
            free_bytes < capacity_bytes / LOW_SPACE_PART && members.iter().all(NodeView::participates);
        (is_low || advice.is_some()).then(|| {
            let text = format!(
                "space is low, with {} of {} free for fully replicated data: {}",
                ByteSize(free_bytes),
                ByteSize(capacity_bytes),
                advice.unwrap_or("add a disk or a node, or delete files")
            );
            Problem {
                is_severe: advice.is_some(),
                sources: members.iter().map(|member| member.slot).collect(),
                ..problem::about("low space", text)
            }
        })
    }

    /// Recommends a layout table if the cluster has none and would gain space from one.
    pub(super) fn recommendation(&self, members: &[NodeView]) -> Option<String> {
        if !self.supports_table || self.is_layout_enabled() {
            return None;
        }
        let sizes = || reports(members).map(|report| report.usable_bytes);
        let (smallest, largest) = (sizes().min()?, sizes().max()?);
        let is_spread = members.len() > self.spread.copies().max(2);
        let gain = if is_spread && members.len().is_multiple_of(2) {
            "use the space of every node, whether or not it votes"
        } else if is_spread && smallest < largest / 5 * 4 {
            "fill unequal disks in proportion to their sizes"
        } else if members.len() == 3 && sizes().filter(|size| smallest < size / 4).count() == 2 {
            "let the smallest node be a witness, so that it does not limit the capacity"
        } else {
            return None;
        };
        Some(format!(
            "a layout table would {gain}: run `quorumfs layout enable`"
        ))
    }
}

/// Describes the lost and full disks of a node.
pub(super) fn disk_problems(slot: u16, report: &NodeSummary) -> Vec<Problem> {
    let troubled = report
        .disks
        .iter()
        .filter(|disk| disk.is_lost() || disk.problem.is_some());
    let mut problems = Vec::from_iter(troubled.map(|disk| {
        let verb = if disk.state == "failed" { "has" } else { "is" };
        let cause = disk
            .problem
            .as_ref()
            .map_or(String::new(), |problem| format!(": {problem}"));
        let text = format!(
            "the disk {} of node {slot} {verb} {}{cause}",
            disk.path, disk.state
        );
        Problem {
            is_severe: disk.is_lost(),
            ..problem::of_node(slot, &format!("disk {}", disk.path), text)
        }
    }));
    if report.has_space {
        return problems;
    }
    let mut full = if report.disks.len() <= 1 {
        format!("the disk of node {slot} is full")
    } else if report.has_content_space {
        format!("the disk with the log and the metadata of node {slot} is full")
    } else {
        format!("the disks of node {slot} are full")
    };
    if report.is_too_full_to_heal() {
        full += &format!(
            ", so {} of its data stay on other nodes until it has more space",
            ByteSize(report.bytes_missing)
        );
    }
    problems.push(problem::of_node(slot, "full", full));
    problems
}
