//! Assesses cluster health: a state, a one-sentence summary, and the reasons.
//!
//! [`assess`] is the only function that determines the state. `/status`, `/health/status`, `/readyz`, the
//! metrics, the history, the dashboard, the webhook and `quorumfs status` all show its result, so they cannot
//! disagree. `problem` has the kinds of problem.
//!
//! This module does no I/O: the caller collects the [`Facts`].

mod hardware;
mod problem;

use quorumfs_api::backups::BackupJobView;
use quorumfs_api::health::{ClusterHealth, ClusterState};
use quorumfs_api::membership::RebalanceProgress;
use quorumfs_consensus::VoterSets;
use quorumfs_node_cluster::replication::report::{MemberReport, MemberState};
use quorumfs_node_storage::{DiskState, DiskStatus};
use quorumfs_proto::NodeId;
use quorumfs_proto::layout::Slot;

pub use self::hardware::Hardware;
pub use self::problem::{Alert, BackupRestore};
use self::problem::{Finding, Hope, counted};
use crate::members::{any_awaits_disk, hosts, reports, why_no_report, with_hosts};

/// Why nothing can be written through a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The node has not found its cluster, or is opening its state.
    Starting(String),
    /// The node is no longer a member. The text says what to do with it.
    Removed(String),
    /// The node in this slot, which is this one, has left Raft to keep changes that the cluster lacks.
    Diverged(Slot),
    /// The node's own state is unreliable.
    Corrupt(String),
    /// The node knows of no leader that has a majority.
    NoLeader(String),
    /// A majority follows the leader, but too few voters write the log.
    CommitsStuck(String),
    /// The leader's disk is full, or the disks of too many nodes are.
    Full(String),
}

/// The inputs of the health assessment.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The condition that prevents writes through this node, if any.
    pub obstacle: Option<Obstacle>,
    /// The members, with their latest status reports.
    pub members: Vec<MemberState>,
    /// The voters.
    pub voters: VoterSets,
    /// The layout and the space; `None` while the node is starting.
    pub hardware: Option<Hardware>,
    /// How to free space, if the cluster is short of it.
    pub space_advice: Option<String>,
    /// Chunks of which no node has an intact replica.
    pub lost_chunks: u64,
    /// Entries of the recovery directories: one for each incident in which a mount stored files there.
    pub recovered_incidents: u64,
    /// The paths of the first few of these directories.
    pub recovery_paths: Vec<String>,
    /// Whether files or snapshots refer to any data.
    pub has_data: bool,
    /// The backup jobs.
    pub backups: Vec<BackupJobView>,
    /// The unfinished restores from backups.
    pub restores: Vec<BackupRestore>,
    /// The number of quotas that are full, or nearly so.
    pub full_quotas: u64,
    /// The state of the rebalance, if there is file data to move.
    pub rebalance: Option<RebalanceProgress>,
    /// The evidence that this node's peers belong to another cluster, or that two nodes have one identity.
    pub membership_conflict: Option<String>,
    /// The pairs of running nodes that do not reach each other.
    pub partitions: Vec<String>,
    /// The clock problems of all nodes.
    pub clock_problems: Vec<String>,
    /// Other informational messages.
    pub notices: Vec<String>,
}

/// The result of the health assessment.
#[derive(Clone, Debug)]
pub struct Assessment {
    /// The health, as the API shows it.
    pub health: ClusterHealth,
    /// Its problems, with their identities.
    pub alerts: Vec<Alert>,
    /// Whether this node follows a leader with a majority, so that its view is that of the cluster.
    pub is_informed: bool,
}

/// Derives cluster health from `facts`.
pub fn assess(mut facts: Facts) -> Assessment {
    let hosts = hosts(&facts.members);
    let alert = |finding: &Finding<'_>| {
        let mut alert = finding.alert();
        alert.text = with_hosts(&alert.text, &hosts);
        alert
    };
    let removed = matches!(facts.obstacle, Some(Obstacle::Removed(_)));
    // Such a node's knowledge of the members is not the cluster's.
    if removed || matches!(facts.obstacle, Some(Obstacle::Diverged(_))) {
        facts = Facts {
            obstacle: facts.obstacle,
            ..Facts::default()
        };
    }
    facts.members.retain(|member| !member.replaced);
    let is_informed = facts.is_informed();
    let working: &[MemberState] = if is_informed { &facts.members } else { &[] };
    let survives = facts
        .hardware
        .as_ref()
        .map(|hardware| hardware.survival(working))
        .unwrap_or_default();
    let mut alerts: Vec<Alert> = facts.reasons().iter().map(alert).collect();
    let reason_count = alerts.len();
    alerts.extend(facts.lesser_problems().iter().map(alert));
    // Every problem is shown to people: as a reason if it degrades the state, and otherwise as a notice.
    let mut reasons: Vec<String> = alerts.iter().map(|alert| alert.text.clone()).collect();
    let mut notices = reasons.split_off(reason_count);
    notices.extend(facts.remarks().iter().map(|text| with_hosts(text, &hosts)));
    let state = match (&facts.obstacle, reasons.is_empty()) {
        // A load balancer must keep sending requests, because only large writes wait.
        (Some(Obstacle::Full(_)), false) if facts.only_awaits_disks() => ClusterState::Degraded,
        (Some(_), _) => ClusterState::Unavailable,
        (None, false) => ClusterState::Degraded,
        (None, true) => ClusterState::Healthy,
    };
    let health = ClusterHealth {
        state,
        sentence: format!("{state:?}: {}.", facts.summary(survives.nodes)),
        reasons,
        problems: alerts.iter().map(Alert::problem).collect(),
        notices,
        may_fail: survives.nodes,
        survives,
        removed,
    };
    Assessment {
        health,
        alerts,
        is_informed,
    }
}

impl Facts {
    fn is_informed(&self) -> bool {
        matches!(self.obstacle, None | Some(Obstacle::Full(_)))
    }

    fn is_layout_enabled(&self) -> bool {
        self.hardware.as_ref().is_some_and(Hardware::is_layout_enabled)
    }

    /// Whether the cluster has two members, of which a layout table lets only one vote.
    fn is_pair(&self) -> bool {
        self.is_layout_enabled() && self.members.len() == 2
    }

    /// Whether disks are opening, and a quorum has space if they count.
    fn only_awaits_disks(&self) -> bool {
        let will_have_space = |id: &NodeId| {
            let member = self.members.iter().find(|member| member.id == *id);
            let report = member.and_then(|member| member.report.as_ref());
            report.is_some_and(|report| report.space.once_open().has_space())
        };
        any_awaits_disk(&self.members) && self.voters.is_quorum(will_have_space)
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

    /// Whether the node has nothing left that it could fetch. Nodes list their lost chunks only if not every
    /// node holds everything.
    fn lacks_only_lost_chunks(&self, report: &MemberReport) -> bool {
        let lost = if reports(&self.members).any(|other| other.said.lost.is_some()) {
            report
                .said
                .lost
                .as_ref()
                .map_or(0, |lost| lost.chunks.len() as u64)
        } else {
            self.lost_chunks
        };
        (1..=lost).contains(&report.said.chunks_missing)
    }

    fn summary(&self, may_fail: usize) -> String {
        let reachable = reports(&self.members).count();
        let verb = if reachable == 1 { "is" } else { "are" };
        let nodes = format!("{reachable} of {} nodes {verb} reachable", self.members.len());
        match &self.obstacle {
            None if may_fail == 0 => format!("{nodes}; warning: the next node failure may stop the cluster"),
            None => format!(
                "{nodes}; the cluster can lose {}",
                counted(may_fail as u64, "node")
            ),
            Some(Obstacle::Starting(_)) => "this node is still starting".into(),
            Some(Obstacle::Removed(_)) => "this node was removed from its cluster".into(),
            Some(Obstacle::Diverged(_)) => {
                "this node has left its cluster, which lacks some of its changes".into()
            }
            Some(Obstacle::Corrupt(_)) => "this node is not participating until its state is rebuilt".into(),
            Some(Obstacle::NoLeader(_)) if self.lacks_majority() => {
                format!("{nodes}, which is not a majority. Applications wait until a majority is back")
            }
            Some(Obstacle::NoLeader(_)) => "this node cannot find a leader with a majority. \
                 Applications wait unless the other nodes have one"
                .into(),
            Some(Obstacle::CommitsStuck(_)) => {
                format!(
                    "{nodes}, but too few of them can write to their disks. Applications wait until enough can"
                )
            }
            Some(Obstacle::Full(_)) if any_awaits_disk(&self.members) => {
                format!("{nodes}, but disks are still opening. Writes wait for their space")
            }
            Some(Obstacle::Full(_)) => {
                format!("{nodes}, but the disks are full. Files can only be read, restored and deleted")
            }
        }
    }

    /// Returns the problems that degrade the state, the most serious first.
    fn reasons(&self) -> Vec<Finding<'_>> {
        let mut reasons = Vec::new();
        // The space of an opening disk is unknown, and that disk is a problem of its own.
        let awaits_disk = any_awaits_disk(&self.members);
        let obstacle = self.obstacle.as_ref();
        let obstacle = obstacle.filter(|obstacle| !(awaits_disk && matches!(obstacle, Obstacle::Full(_))));
        reasons.extend(obstacle.map(|obstacle| match obstacle {
            Obstacle::Starting(why) => Finding::Starting(why),
            Obstacle::Removed(advice) => Finding::Removed(advice),
            Obstacle::Diverged(slot) => Finding::HistoryDiverged(*slot),
            Obstacle::Corrupt(why) => Finding::StateCorrupt(why),
            Obstacle::NoLeader(why) => Finding::NoLeader(why),
            Obstacle::CommitsStuck(why) => Finding::CommitsStuck(why),
            Obstacle::Full(why) => Finding::ClusterFull(why),
        }));
        reasons.extend(self.data_problems());
        reasons.extend(
            self.membership_conflict
                .as_deref()
                .map(Finding::MembershipConflict),
        );
        reasons.extend(self.partitions.iter().map(|text| Finding::Partition(text)));
        if self.voters.iter().count() == 1 && self.members.len() > 1 && !self.is_pair() {
            reasons.push(Finding::OneVoter);
        }
        for member in &self.members {
            reasons.extend(why_no_report(member).map(|why| Finding::NodeUnreachable(member.id.slot, why)));
            if let Some(report) = &member.report {
                reasons.extend(self.member_problems(member, report));
            }
        }
        // A shortage only explains the full or unreachable nodes above.
        if let (None, Some(hardware), false) = (&self.obstacle, &self.hardware, reasons.is_empty()) {
            reasons.extend(hardware.shortage(&self.members).map(Finding::SpaceShortage));
        }
        reasons.extend(self.lacks_majority().then_some(Finding::NoMajority));
        reasons
    }

    /// Returns the problems of the cluster's data as a whole.
    fn data_problems(&self) -> Vec<Finding<'_>> {
        let mut problems = Vec::new();
        let awaited = self.hardware.as_ref().map(|hardware| hardware.quorum.awaited());
        let awaited = awaited.unwrap_or_default();
        let hope = if reports(&self.members).any(|report| report.unwritable_disks() > 0) {
            Hope::AbsentDisk
        } else if awaited.is_empty() {
            Hope::RemovedNode
        } else {
            Hope::EarlierMember
        };
        // A node that is still reading the log may have an old table.
        if !awaited.is_empty() && self.is_informed() {
            problems.push(Finding::RecoveryUnfinished { awaited });
        }
        if let chunks @ 1.. = self.lost_chunks {
            problems.push(Finding::DataLost { chunks, hope });
        }
        // An absent member explains the replicas that are missing while they are rebuilt.
        let is_explained = !self.members.iter().all(MemberState::participates);
        if let Some(rebalance) = &self.rebalance
            && rebalance.groups_degraded > 0
            && self.is_informed()
            && (rebalance.waiting_for.is_some() || !is_explained)
        {
            problems.push(Finding::ReplicasMissing {
                groups: rebalance.groups_degraded,
                waiting_for: rebalance.waiting_for.as_deref(),
            });
        }
        problems
    }

    /// Returns the problems of a member that has sent its `report`.
    fn member_problems<'a>(&self, member: &MemberState, report: &'a MemberReport) -> Vec<Finding<'a>> {
        let slot = member.id.slot;
        let said = &report.said;
        if said.has_diverged {
            return vec![Finding::HistoryDiverged(slot)];
        }
        let mut problems = Vec::new();
        // Without commits no node participates, and the first reason already says so.
        let has_leader = !matches!(
            self.obstacle,
            Some(Obstacle::NoLeader(_) | Obstacle::CommitsStuck(_))
        );
        let is_full_member = member.voter || self.is_layout_enabled();
        if is_full_member && has_leader {
            let why = report.not_participating.as_deref();
            problems.extend(why.map(|why| Finding::NodeInactive(slot, why)));
        }
        let lacks_chunks = report.is_healing() || (!is_full_member && said.chunks_missing > 0);
        if lacks_chunks && !report.is_too_full_to_heal() && !self.lacks_only_lost_chunks(report) {
            problems.push(Finding::NodeHealing(slot, report));
        }
        // The bad replicas of lost chunks are part of that problem.
        if said.bad_replicas > self.lost_chunks {
            problems.push(Finding::ReplicasCorrupt(slot, said.bad_replicas));
        }
        if !member.voter && self.voters.iter().any(|earlier| earlier.slot == slot) {
            problems.push(Finding::NodeRebuilding(slot));
        }
        let certificates = said.ending_certificates.iter().zip(&said.certificate_ends);
        problems.extend(certificates.map(|(text, end)| Finding::CertificateExpiring(slot, text, end)));
        problems.extend(report.disks.iter().flat_map(|disk| disk_problems(slot, disk)));
        let is_full = !report.space.has_space() && !report.space.awaits_disk;
        problems.extend(is_full.then_some(Finding::NodeFull(slot, report)));
        problems
    }

    /// Returns the problems that are also notices. They must not degrade the state: the cluster works, and a
    /// rolling upgrade waits until it is healthy.
    fn lesser_problems(&self) -> Vec<Finding<'_>> {
        let (incidents, paths) = (self.recovered_incidents, &self.recovery_paths);
        let recovered = (incidents > 0).then_some(Finding::RecoveredFiles { incidents, paths });
        let certificates = self.members.iter().filter_map(|member| {
            let error = member.report.as_ref()?.said.http_certificate_error.as_ref()?;
            Some(Finding::HttpCertificateUnusable(member.id.slot, error))
        });
        let hardware = self.hardware.as_ref().filter(|_| self.is_informed());
        let low_space =
            hardware.and_then(|hardware| hardware.low_space(&self.members, self.space_advice.as_deref()));
        low_space
            .into_iter()
            .chain(recovered)
            .chain(self.backup_problems())
            .chain(certificates)
            .collect()
    }

    /// A node without a leader may have missed the last successes.
    fn backup_problems(&self) -> Vec<Finding<'_>> {
        let overdue = self
            .backups
            .iter()
            .filter(|job| job.overdue && self.is_informed());
        let corrupt = self.backups.iter().filter(|job| job.is_corrupt());
        let stopped = self.restores.iter().filter(|restore| !restore.may_be_running);
        overdue
            .map(Finding::BackupOverdue)
            .chain(corrupt.map(Finding::BackupCorrupt))
            .chain(stopped.map(Finding::RestoreUnfinished))
            .collect()
    }

    /// Returns the notices that are not problems, and so have no code and cause no notification.
    fn remarks(&self) -> Vec<String> {
        let mut notices = Vec::new();
        let running = self.restores.iter().filter(|restore| restore.may_be_running);
        notices.extend(running.map(|restore| Finding::RestoreUnfinished(restore).text()));
        notices.extend(self.notices.iter().cloned());
        // It names no directory, because every token may read the status.
        if self.full_quotas > 0 {
            notices.push(format!(
                "less than a tenth is left of {}, and writes fail at a full quota; `quorumfs quota list` shows the usage",
                counted(self.full_quotas, "quota")
            ));
        }
        if self.has_data && self.backups.is_empty() && self.is_informed() {
            notices.push("there is no backup job, and snapshots do not outlast the cluster; `quorumfs backup add NAME` adds one".into());
        }
        if self.is_pair() {
            notices.push("two nodes cannot tolerate a failure: add a third, which can be a small machine with `--witness`".to_string());
        }
        for MemberState { id, report, .. } in &self.members {
            let (slot, Some(report)) = (id.slot, report) else {
                continue;
            };
            notices.extend(report.said.slow_links.iter().cloned());
            // A node that is a few entries behind is merely busy.
            if let (entries @ 100.., true) = (report.entries_behind, report.participates()) {
                notices.push(format!(
                    "node {slot} is catching up, with {entries} log entries to go"
                ));
            }
            let outdated = &report.said.outdated_settings;
            notices.extend((!outdated.is_empty()).then(|| format!("node {slot}: {outdated}")));
            let recovered = report
                .disks
                .iter()
                .filter(|disk| disk.has_many_errors() && !disk.is_failing && !disk.state.is_lost());
            notices.extend(recovered.map(|disk| {
                format!(
                    "the disk {} of node {slot} has had {} in the last months, but its latest scrub passes were clean",
                    disk.path.display(),
                    counted(disk.errors, "corrupt or unreadable replica")
                )
            }));
        }
        // One notice is enough: only file timestamps depend on clocks, and all nodes tend to have the same
        // problem.
        match &self.clock_problems[..] {
            [] => {}
            [only] => notices.push(only.clone()),
            [first, more @ ..] => notices.push(format!("{first} (and {} more)", more.len())),
        }
        notices
    }
}

fn disk_problems(slot: Slot, disk: &DiskStatus) -> impl Iterator<Item = Finding<'_>> {
    let state = if disk.state == DiskState::Opening {
        Some(Finding::DiskOpening(slot, disk))
    } else if disk.state.is_unwritable() {
        Some(Finding::DiskLost(slot, disk))
    } else if disk.is_silent {
        Some(Finding::DiskSilent(slot, disk))
    } else {
        disk.problem.as_ref().map(|_| Finding::DrainStuck(slot, disk))
    };
    state
        .into_iter()
        .chain(disk.is_failing.then_some(Finding::DiskErrors(slot, disk)))
}

#[cfg(test)]
mod tests;
