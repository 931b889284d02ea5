//! Assesses cluster health: a state, a one-sentence summary, and the reasons.
//!
//! [`assess`] is the only function that determines the state. `/status`, `/health/status`, `/readyz`, the metrics, the history, the
//! dashboard, the webhook and `quorumfs status` all show its result, so they cannot disagree.
//!
//! This module does no I/O: the caller collects the [`Facts`].

pub(crate) mod problem;

use std::sync::Arc;

use bytesize::ByteSize;
use itertools::Itertools as _;
use quorumfs_api::health::{ClusterHealth, ClusterState, Problem, Survival};
use quorumfs_api::nodes::{DiskSummary, NodeSummary, NodeView};
use quorumfs_api::status::ClusterSpace;
use quorumfs_planner::quorum::ContentQuorum;
use quorumfs_planner::spread::Spread;
use quorumfs_planner::survival::{Working, tolerance};
use quorumfs_proto::NodeId;
use quorumfs_proto::durability::RECOVERY_DIRECTORY;
use quorumfs_proto::layout::Zone;

use quorumfs_consensus::VoterSets;

const NO_MAJORITY_REMEDY: &str = "there is no majority: start the unreachable nodes or repair the network; \
    if a majority is permanently lost, see `quorumfs-node recover --help`";

/// Why nothing can be written through a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The node has not found its cluster, or is opening its state.
    Starting(String),
    /// The node is no longer a member.
    Removed,
    /// The node's own state is unreliable.
    Corrupt(String),
    /// The node knows of no leader that has a majority.
    NoLeader(String),
    /// The leader's disk is full, or the disks of too many nodes are.
    Full(String),
}

/// The inputs of the health assessment.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The condition that prevents writes through this node, if any.
    pub obstacle: Option<Obstacle>,
    /// The members, with their latest status reports.
    pub members: Vec<NodeView>,
    /// The voters.
    pub voters: VoterSets,
    /// The layout and the space; `None` while the node is starting.
    pub hardware: Option<Hardware>,
    /// How to free space, if the cluster is short of it.
    pub space_advice: Option<String>,
    /// Chunks of which no node has an intact replica.
    pub lost_chunks: u64,
    /// Entries of the recovery directory: one for each incident in which a mount stored files there.
    pub recovered_incidents: u64,
    /// Other problems that an administrator must fix, such as a partition.
    pub warnings: Vec<String>,
    /// The clock problems of all nodes.
    pub clock_problems: Vec<String>,
    /// Other informational messages.
    pub notices: Vec<String>,
}

/// Derives cluster health from `facts`.
pub fn assess(mut facts: Facts) -> ClusterHealth {
    let removed = facts.obstacle == Some(Obstacle::Removed);
    if removed {
        facts = Facts {
            obstacle: facts.obstacle,
            ..Facts::default()
        };
    }
    facts.members.retain(|member| !member.replaced);
    let is_informed = matches!(facts.obstacle, None | Some(Obstacle::Full(_)));
    let working: &[NodeView] = if is_informed { &facts.members } else { &[] };
    let survives = facts
        .hardware
        .as_ref()
        .map(|hardware| hardware.survival(working))
        .unwrap_or_default();
    let may_fail = survives.nodes;
    let reasons = facts.reasons();
    let state = match (&facts.obstacle, reasons.is_empty()) {
        (Some(_), _) => ClusterState::Unavailable,
        (None, false) => ClusterState::Degraded,
        (None, true) => ClusterState::Healthy,
    };
    let hardware = facts.hardware.as_ref().filter(|_| is_informed);
    let low_space =
        hardware.and_then(|hardware| hardware.low_space(&facts.members, facts.space_advice.as_deref()));
    let recovered =
        recovered_files(facts.recovered_incidents).map(|text| problem::about("recovered files", text));
    ClusterHealth {
        state,
        sentence: format!("{state:?}: {}.", facts.summary(may_fail)),
        reasons: reasons.iter().map(|reason| reason.text.clone()).collect(),
        problems: reasons.into_iter().chain(low_space).chain(recovered).collect(),
        is_informed,
        notices: facts.notices(),
        may_fail,
        survives: Some(survives),
        removed,
    }
}

impl Facts {
    fn is_layout_enabled(&self) -> bool {
        self.hardware.as_ref().is_some_and(Hardware::is_layout_enabled)
    }

    /// Whether the cluster has two members, of which a layout table lets only one vote.
    fn is_pair(&self) -> bool {
        self.is_layout_enabled() && self.members.len() == 2
    }

    /// Whether there is no leader because too few voters are reachable.
    fn lacks_majority(&self) -> bool {
        let is_reachable = |id: &NodeId| {
            self.members
                .iter()
                .any(|member| member.id == *id && member.report.is_some())
        };
        matches!(self.obstacle, Some(Obstacle::NoLeader(_))) && !self.voters.is_quorum(is_reachable)
    }

    /// Whether the node has nothing left that it could fetch. Nodes list their lost chunks only if not every node holds everything.
    fn lacks_only_lost_chunks(&self, report: &NodeSummary) -> bool {
        let lost = if reports(&self.members).any(|other| !other.lost.is_empty()) {
            report.lost.len() as u64
        } else {
            self.lost_chunks
        };
        (1..=lost).contains(&report.chunks_missing)
    }

    fn summary(&self, may_fail: usize) -> String {
        let reachable = reports(&self.members).count();
        let verb = if reachable == 1 { "is" } else { "are" };
        let nodes = format!("{reachable} of {} nodes {verb} reachable", self.members.len());
        match &self.obstacle {
            None if may_fail == 0 => format!("{nodes}; the cluster cannot lose a node"),
            None if may_fail == 1 => format!("{nodes}; the cluster can lose 1 node"),
            None => format!("{nodes}; the cluster can lose {may_fail} nodes"),
            Some(Obstacle::Starting(_)) => "this node is still starting".into(),
            Some(Obstacle::Removed) => "this node was removed from its cluster".into(),
            Some(Obstacle::Corrupt(_)) => "this node is not participating until its state is rebuilt".into(),
            Some(Obstacle::NoLeader(_)) if self.lacks_majority() => {
                format!("{nodes}, which is not a majority. Applications wait until a majority is back")
            }
            Some(Obstacle::NoLeader(_)) => "this node cannot find a leader with a majority. \
                 Applications wait unless the other nodes have one"
                .into(),
            Some(Obstacle::Full(_)) => {
                format!("{nodes}, but the disks are full. Files can only be read, restored and deleted")
            }
        }
    }

    fn reasons(&self) -> Vec<Problem> {
        let mut reasons = Vec::new();
        reasons.extend(self.obstacle.as_ref().map(|obstacle| match obstacle {
            Obstacle::Removed => problem::about(
                "removed",
                "stop this node; its data directory is no longer needed",
            ),
            Obstacle::Starting(why) | Obstacle::Corrupt(why) | Obstacle::NoLeader(why) => {
                problem::about("unavailable", why)
            }
            Obstacle::Full(why) => problem::about("full", why),
        }));
        let awaited = self
            .hardware
            .iter()
            .flat_map(|hardware| hardware.quorum.awaited())
            .join(" ");

        // A node that is still reading the log may have an old table.
        if !awaited.is_empty() && matches!(self.obstacle, None | Some(Obstacle::Full(_))) {
            let text = format!(
                "the disaster recovery is unfinished, so no replica or snapshot is deleted: let the earlier members rejoin, or give \
                 them up with `quorumfs members remove --accept-loss {awaited}`"
            );
            reasons.push(problem::about("disaster recovery", text));
        }
        if self.lost_chunks > 0 {
            let first_remedy = if reports(&self.members)
                .flat_map(|report| &report.disks)
                .any(DiskSummary::is_lost)
            {
                "bring back the missing or failed disks, or "
            } else if !awaited.is_empty() {
                "let the earlier members rejoin, or "
            } else {
                ""
            };
            let text = format!(
                "no node has an intact replica of {}: {first_remedy}restore the files from a backup",
                chunks(self.lost_chunks)
            );
            reasons.push(problem::about("lost data", text));
        }
        reasons.extend(self.warnings.iter().map(|text| problem::warning(text)));
        if self.voters.iter().count() == 1 && self.members.len() > 1 && !self.is_pair() {
            reasons.push(problem::about(
                "one voter",
                "only one node is a voter: three are needed to tolerate a failure",
            ));
        }
        // Without a leader no node participates, and the first reason already says so.
        let has_leader = !matches!(self.obstacle, Some(Obstacle::NoLeader(_)));
        for NodeView {
            slot,
            voter,
            report,
            problem,
            ..
        } in &self.members
        {
            reasons.extend(problem.iter().map(|problem| {
                problem::of_node(*slot, "absent", format!("node {slot} is unreachable: {problem}"))
            }));
            let Some(report) = report else { continue };
            let is_full_member = *voter || self.is_layout_enabled();
            if let Some(why) = report
                .not_participating
                .as_ref()
                .filter(|_| is_full_member && has_leader)
            {
                let text = format!("node {slot} is not participating: {why}");
                reasons.push(problem::of_node(*slot, "absent", text));
            }
            let lacks_chunks = report.is_healing() || (!is_full_member && report.chunks_missing > 0);
            if lacks_chunks && !report.is_too_full_to_heal() && !self.lacks_only_lost_chunks(report) {
                let text = format!("node {slot} {}", healing(report));
                reasons.push(problem::of_node(*slot, "healing", text));
            }
            if !voter && self.voters.iter().any(|earlier| earlier.slot == *slot) {
                let text =
                    format!("node {slot} is being rebuilt, and becomes a voter once it has fetched its data");
                reasons.push(problem::of_node(*slot, "healing", text));
            }
            let certificates = report.expiring_certificates.iter();
            reasons.extend(certificates.map(|text| problem::certificate(*slot, text)));
            reasons.extend(disk_problems(*slot, report));
        }
        // A shortage only explains the full or unreachable nodes above.
        if let (None, Some(hardware), false) = (&self.obstacle, &self.hardware, reasons.is_empty()) {
            let shortage = hardware.shortage(&self.members);
            reasons.extend(shortage.map(|text| problem::about("shortage", text)));
        }
        reasons.extend(
            self.lacks_majority()
                .then(|| problem::about("unavailable", NO_MAJORITY_REMEDY)),
        );
        reasons
    }

    fn notices(&self) -> Vec<String> {
        // Recovered files must not degrade the state: the cluster works, and a rolling upgrade waits until it is healthy.
        let mut notices = Vec::from_iter(recovered_files(self.recovered_incidents));
        notices.extend(self.notices.iter().chain(&self.space_advice).cloned());
        notices.extend(
            self.hardware
                .iter()
                .filter_map(|hardware| hardware.recommendation(&self.members)),
        );
        if self.is_pair() {
            notices.push("two nodes cannot tolerate a failure: add a third, which can be a small machine with `--witness`".to_string());
        }
        for NodeView { slot, report, .. } in &self.members {
            let Some(report) = report else { continue };
            if !self.is_layout_enabled() && self.voters.iter().all(|voter| voter.slot != *slot) {
                notices.push(format!(
                    "node {slot} is new; it becomes a voter once it has fetched its data, provided that the number of voters stays odd"
                ));
            }
            notices.extend(report.slow_links.iter().cloned());
            notices.extend(
                report
                    .outdated_settings
                    .iter()
                    .map(|outdated| format!("node {slot}: {outdated}")),
            );
        }
        // One notice is enough: only file timestamps depend on clocks, and all nodes tend to have the same problem.
        match &self.clock_problems[..] {
            [] => {}
            [only] => notices.push(only.clone()),
            [first, more @ ..] => notices.push(format!("{first} (and {} more)", more.len())),
        }
        notices
    }
}

/// Returns the reports of the reachable members.
fn reports(members: &[NodeView]) -> impl Iterator<Item = &NodeSummary> {
    members.iter().flat_map(|member| &member.report)
}

fn recovered_files(incidents: u64) -> Option<String> {
    let noun = if incidents == 1 { "incident" } else { "incidents" };
    (incidents > 0).then(|| {
        format!(
            "recovered files need attention: /{RECOVERY_DIRECTORY} in the root of the cluster has files from {incidents} {noun} \
             in which a mount could not commit its deferred changes; as root, move back what you want to keep, then remove the directory"
        )
    })
}

fn healing(report: &NodeSummary) -> String {
    if report.chunks_missing == 0 {
        return "is checking which chunks it lacks".to_string();
    }
    let left = report
        .recovery_seconds_to_go
        .map_or(String::new(), |seconds| format!(", {seconds} s to go"));
    format!(
        "is healing: {} with {} to fetch{left}",
        chunks(report.chunks_missing),
        ByteSize(report.bytes_missing)
    )
}

fn chunks(count: u64) -> String {
    format!("{count} {}", if count == 1 { "chunk" } else { "chunks" })
}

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
    fn is_layout_enabled(&self) -> bool {
        self.quorum.table.as_ref().is_some_and(|table| !table.is_paused())
    }

    /// Returns what the cluster survives if at most `members` work.
    fn survival(&self, members: &[NodeView]) -> Survival {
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
    fn shortage(&self, members: &[NodeView]) -> Option<String> {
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
    fn low_space(&self, members: &[NodeView], advice: Option<&str>) -> Option<Problem> {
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
    fn recommendation(&self, members: &[NodeView]) -> Option<String> {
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
fn disk_problems(slot: u16, report: &NodeSummary) -> Vec<Problem> {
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

#[cfg(test)]
mod tests;
