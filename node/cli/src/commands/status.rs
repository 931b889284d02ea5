//! `quorumfs status`: prints a one-line health summary, followed by the nodes, disk usage, mounts and any
//! problems.
//!
//! The node assesses the cluster's health. This module only formats the result.

use std::process::ExitCode;

use anyhow::Context as _;
use quorumfs_api::endpoints::{
    GetHealth, GetLayout, GetRecoveryStatus, GetRepairStatus, GetStatus, ListNodes,
};
use quorumfs_api::healing::{RecoveryStatus, RepairStatus};
use quorumfs_api::health::{ClusterHealth, ClusterState, Survival};
use quorumfs_api::membership::LayoutView;
use quorumfs_api::nodes::{DiskSummary, NodeView};
use quorumfs_api::status::StatusReport;
use quorumfs_api_client::{Node, decode};
use quorumfs_local::exit_codes::{ATTENTION, FAILED};
use quorumfs_local::joined_mounts::JoinedMount;
use quorumfs_local::output::Column::{Left, Right};
use quorumfs_local::output::{Column, print, print_json, printable, printable_path, say, size, table};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::layout::rebalance_line;
use super::public;

const COLUMNS: [Column; 7] = [
    Left("NODE", 5),
    Left("ROLE", 11),
    Left("HTTP", 24),
    Right("DATA", 10),
    Right("FREE", 10),
    Right("OPS/S", 8),
    Left("VERSION", 0),
];

/// Decodes a report that a starting node may not have sent. Adds a notice if it was sent but cannot
/// be decoded.
fn decode_optional<T: DeserializeOwned>(name: &str, report: &Value, notices: &mut Vec<String>) -> Option<T> {
    decode(report).unwrap_or_else(|error| {
        notices.push(format!("the {name} report is ignored: {error:#}"));
        None
    })
}

/// The reports from which the status is printed.
pub struct Status {
    summary: ClusterHealth,
    own: StatusReport,
    members: Vec<NodeView>,
    /// `None` while the node is starting.
    layout: Option<LayoutView>,
    recovery: Option<RecoveryStatus>,
    /// `None` unless data was lost.
    repair: Option<RepairStatus>,
    /// The reports as they were sent, for `--json`.
    sent: Value,
}

impl Status {
    /// Fetches the reports. Fails if no node is reachable or the request is rejected.
    pub fn fetch(node: &Node) -> anyhow::Result<Status> {
        // Request `/nodes` first: it polls all members, so the health in `/status` is then current. A node
        // that is still starting serves only `/status`.
        let nodes = node
            .reply(ListNodes)
            .map_or_else(|_| json!([]), |reply| reply.json);
        let members: Vec<NodeView> = decode(&nodes)?;
        let status = node.reply(GetStatus)?.json;
        let probes = node.reply(GetHealth).map_or_default(|reply| reply.json);
        let recovery = node.reply(GetRecoveryStatus).map_or_default(|reply| reply.json);
        let layout = node.reply(GetLayout).map_or_default(|reply| reply.json);
        let repair = node.reply(GetRepairStatus).map_or_default(|reply| reply.json);
        let mut notices = Vec::new();
        let repair = decode_optional::<RepairStatus>("repair", &repair, &mut notices)
            .filter(|repair| repair.unrepairable_chunks != 0);
        let sent = json!({
            "nodes": nodes,
            "health": probes,
            "recovery": recovery,
            "snapshots": status["snapshots"],
            "backups": status["backups"],
            "cluster_space": status["cluster_space"],
            "layout": layout,
            "lost_files": repair.as_ref().map(|repair| &repair.unrepairable_files),
            "snapshots_with_lost_data": repair.as_ref().map(|repair| &repair.unrepairable_snapshots),
        });
        let mut own: StatusReport = decode(&status)?;
        let recovery = decode_optional("recovery", &recovery, &mut notices);
        let layout = decode_optional("layout", &layout, &mut notices);
        let mut summary = own.health.take().context("the node does not report its health")?;
        summary.notices.extend(notices);
        Ok(Status {
            summary,
            own,
            members,
            layout,
            recovery,
            repair,
            sent,
        })
    }

    /// Returns the HTTP address of the leader, if it is reachable.
    pub fn leader(&self) -> Option<&str> {
        let leader = self
            .members
            .iter()
            .find(|member| member.leader && member.report.is_some());
        leader.map(|leader| leader.http_address.as_str())
    }

    /// Returns the HTTP addresses of the members that are reachable.
    pub fn reachable(&self) -> impl Iterator<Item = &str> {
        let reachable = self.members.iter().filter(|member| member.report.is_some());
        reachable.map(|member| member.http_address.as_str())
    }

    /// Leaves the number of mounts out of the screen.
    pub fn hide_mounts(&mut self) {
        for report in self.members.iter_mut().flat_map(|member| &mut member.report) {
            report.mounts.clear();
        }
    }

    /// Returns the status as text for one screen.
    pub fn screen(&self) -> String {
        let summary = &self.summary;
        let mut lines = vec![summary.sentence.clone(), String::new()];
        if !summary.removed && !self.members.is_empty() {
            let mut rows = Vec::new();
            for member in self.members.iter().filter(|member| !member.replaced) {
                rows.push(self.member_row(member));
                let disks = member
                    .report
                    .iter()
                    .map(|report| &report.disks)
                    .filter(|disks| disks.len() > 1);
                rows.extend(disks.flatten().map(disk_row));
            }
            lines.extend(table(1, COLUMNS, rows).split('\n').map(String::from));
            if let (Some(space), Some(recovery)) = (self.own.cluster_space, &self.recovery) {
                lines.push(format!(
                    "{} used, {} free; files and directories: {}; replicas: {}",
                    size(space.capacity_bytes.saturating_sub(space.available_bytes)),
                    size(space.available_bytes),
                    recovery.total_files,
                    recovery.replica_count
                ));
            }
            if let Some(used) = self.own.snapshots {
                lines.push(format!(
                    "snapshots: {}; space used only by snapshots: {}",
                    used.count,
                    size(used.kept_bytes)
                ));
            }
            lines.extend(self.own.backups.iter().flatten().map(super::backup::status_line));
            lines.extend(self.own.s3_endpoint.iter().map(|url| format!("S3: {url}")));
            let public = self.own.public_buckets.iter().flatten();
            lines.extend(public.map(|bucket| format!("public bucket: {}", public::describe(bucket))));
            let witness_bytes = self
                .own
                .cluster_space
                .and_then(|space| space.witness_available_bytes);
            lines.extend(witness_bytes.map(|bytes| {
                format!(
                    "witness: can take {} of new data while a data node is down",
                    size(bytes)
                )
            }));
            lines.push(survival_line(&summary.survives));
            lines.extend(
                self.layout
                    .iter()
                    .flat_map(|layout| &layout.rebalance)
                    .map(rebalance_line),
            );
            // Only the leader knows all mounts.
            let leader = self.members.iter().filter(|member| member.leader);
            let reports = leader.flat_map(|leader| &leader.report);
            let mounts: usize = reports.map(|report| report.mounts.len()).sum();
            if mounts > 0 {
                lines.push(format!("mounts: {mounts}; `quorumfs mounts` lists them"));
            }
        }
        lines.extend(summary.reasons.iter().map(|reason| format!("problem: {reason}")));
        lines.extend(self.lost_file_lines());
        lines.extend(summary.notices.iter().map(|notice| format!("notice: {notice}")));
        lines.iter().map(|line| printable(line) + "\n").collect()
    }

    fn lost_file_lines(&self) -> Vec<String> {
        let Some(repair) = &self.repair else {
            return Vec::new();
        };

        // The paths of files in snapshots begin with `.snapshots/NAME`; a file whose name is unknown is
        // listed by inode.
        let is_present = |path: &&String| !path.starts_with("(inode ") && !path.starts_with(".snapshots/");
        let present = repair.unrepairable_files.iter().filter(is_present);
        let mut lines = Vec::from_iter(present.map(|path| format!("lost data in: /{path}")));
        let earlier = repair.unrepairable_files.len() - lines.len();
        if !repair.unrepairable_snapshots.is_empty() {
            lines.push(format!(
                "lost data in the snapshots {}: restore what else you need from them, and then delete them with \
                 `quorumfs snapshot delete`",
                repair.unrepairable_snapshots.join(", ")
            ));
        } else if earlier > 0 {
            lines.push(format!(
                "lost data in {earlier} removed or earlier versions of files; to clear this problem, delete the \
                 snapshots taken before the loss"
            ));
        }
        if repair.unrepairable_files.is_empty() && !repair.unrepairable_files_complete {
            lines.push(
                "the files with lost data are being looked up; repeat this command to list them".to_string(),
            );
        } else if !repair.unrepairable_files_complete {
            lines.push(
                "lost data in more files, which will be listed once the files above are restored or removed"
                    .to_string(),
            );
        }
        lines
    }

    fn member_row(&self, member: &NodeView) -> [String; 7] {
        let slot = member.slot.to_string();
        let Some(report) = &member.report else {
            return [&slot, "unreachable", &member.http_address, "", "", "", ""].map(String::from);
        };
        let mut records = self
            .layout
            .iter()
            .filter(|layout| layout.enabled)
            .flat_map(|layout| &layout.members);
        let role = match records.find(|record| record.slot == member.slot) {
            None if !member.voter => "joining",
            _ if report.not_participating.is_some() => "inactive",
            _ if member.leader => "leader",
            Some(record) if record.state == "leaving" => "leaving",
            Some(record) if record.witness => "witness",
            _ if member.voter => "follower",
            _ => "learner",
        };
        [
            slot,
            role.into(),
            member.http_address.clone(),
            if report.disks.iter().any(DiskSummary::is_opening) {
                "unknown".into()
            } else {
                size(report.chunk_bytes_held)
            },
            size(report.available_bytes),
            format!("{:.0}", report.operations_per_s),
            report.version.clone(),
        ]
    }
}

fn disk_row(disk: &DiskSummary) -> [String; 7] {
    let label = match disk.state.as_str() {
        "active" if disk.home => "home disk",
        "active" => "disk",
        state => state,
    };
    let is_in_use = disk.capacity_bytes > 0;
    let [stored, free] = [disk.stored_bytes, disk.available_bytes]
        .map(|bytes| if is_in_use { size(bytes) } else { String::new() });
    let stored = if disk.is_opening() { "unknown" } else { &stored };
    ["", label, &disk.path, stored, &free, "", ""].map(String::from)
}

/// Returns the failures that the cluster survives.
pub fn survival_line(survival: &Survival) -> String {
    let any = |count: usize, noun: &str| match count {
        0 => None,
        1 => Some(format!("any {noun}")),
        _ => Some(format!("any {count} {noun}s")),
    };
    let added_disks = survival.added_disks.filter(|count| *count > survival.disks);
    let losses = [
        any(survival.disks, "disk"),
        any(added_disks.unwrap_or(0), "added disk"),
        any(survival.nodes, "node"),
        any(usize::from(survival.zone == Some(true)), "zone"),
    ];
    let losses = Vec::from_iter(losses.into_iter().flatten());
    let mut line = if losses.is_empty() {
        "survives now: the next failure of a disk or node may stop the cluster".to_string()
    } else {
        format!("survives now: the loss of {}", losses.join(" or "))
    };
    if !survival.critical_zones.is_empty() {
        line += &format!(
            "; zones that must not fail: {}",
            survival.critical_zones.join(", ")
        );
    }
    line
}

/// Prints the status, and returns the exit code that corresponds to the cluster's health.
pub fn show(node: &Node, json: bool) -> anyhow::Result<ExitCode> {
    let status = Status::fetch(node)?;
    if json {
        let mut report = status.sent;
        report["cluster_health"] = json!(status.summary);
        say!("{report}");
    } else {
        print(&status.screen());
    }
    Ok(match status.summary.state {
        ClusterState::Healthy => ExitCode::SUCCESS,
        ClusterState::Degraded => ExitCode::from(ATTENTION),
        ClusterState::Unavailable => ExitCode::from(FAILED),
    })
}

/// Prints the state of each mount of a client.
pub fn show_mounts(json: bool) -> ExitCode {
    let mut reports = Vec::new();
    let mut code = ExitCode::SUCCESS;
    for mount in JoinedMount::all() {
        let directory = printable_path(&mount.directory);
        let state = mount.check().map_err(|error| format!("{error:#}"));
        if state.is_err() {
            code = FAILED.into();
        }
        match state.as_ref() {
            state if json => reports
                .push(json!({"directory": mount.directory, "space": state.ok(), "problem": state.err()})),
            Ok(space) => say!("{directory}: {space}"),
            Err(problem) => say!("{directory}: {problem}"),
        }
    }
    if json {
        print_json(json!({"mounts": reports}));
    } else {
        say!("For the health of the cluster, run this command as root on a node.");
    }
    code
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_names_only_the_failures_that_are_survived() {
        let line = |nodes, critical: &[&str]| {
            let survival = Survival {
                disks: nodes,
                added_disks: Some(1),
                nodes,
                zone: Some(critical.is_empty()),
                critical_zones: critical.iter().map(ToString::to_string).collect(),
            };
            survival_line(&survival)
        };
        assert_eq!(
            line(2, &[]),
            "survives now: the loss of any 2 disks or any 2 nodes or any zone"
        );
        assert_eq!(
            line(0, &["attic"]),
            "survives now: the loss of any added disk; zones that must not fail: attic"
        );
    }

    #[test]
    fn undecodable_report_causes_a_notice() {
        let mut notices = Vec::new();
        for (report, count) in [(Value::Null, 0), (json!({"enabled": 7}), 1)] {
            assert!(decode_optional::<LayoutView>("layout", &report, &mut notices).is_none());
            assert_eq!(notices.len(), count);
        }
        assert!(notices[0].starts_with("the layout report is ignored: cannot parse"));
    }

    #[test]
    fn a_long_path_widens_its_column() {
        let rows =
            [3, 60].map(|length| ["", "disk", &"a".repeat(length), "1 B", "", "", ""].map(String::from));
        let text = table(1, COLUMNS, rows);
        let lines = Vec::from_iter(text.lines());
        assert_eq!(lines[1].len(), lines[2].len());
    }
}
