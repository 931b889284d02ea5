//! `quorumfs status`: prints a one-line health summary, followed by the nodes, disk usage, mounts and any problems.
//!
//! The node assesses the cluster's health. This module only formats the result, unless the node is too old to provide one.

mod hardware;

use std::process::ExitCode;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::hardware::{Disk, Survival};
use crate::layout::Rebalance;
use crate::node::Node;
use crate::output::{printable, say};
use crate::{ATTENTION, FAILED};

/// A member in `GET /nodes`. These types use the older field names, which nodes of every release send.
#[derive(Deserialize)]
struct Member {
    slot: u16,
    http_address: String,
    voter: bool,
    leader: bool,
    #[serde(default)]
    replaced: bool,
    /// The member's own report; `None` if it is unreachable.
    says: Option<Report>,
}

#[derive(Deserialize)]
struct Report {
    available_bytes: u64,
    chunk_bytes_held: u64,
    operations_per_s: f64,
    #[serde(default)]
    mounts: Vec<String>,
    #[serde(default)]
    version: String,
    /// The reason why the member is not participating in consensus, if it is not.
    aside: Option<String>,
    #[serde(default)]
    disks: Vec<Disk>,
}

/// The part of `GET /status` that is shown.
#[derive(Deserialize)]
struct NodeStatus {
    judgement: Option<ClusterHealth>,
    writable: bool,
    s3_endpoint: Option<String>,
    reason: Option<String>,
    #[serde(default)]
    cluster_space: Value,
    #[serde(default)]
    snapshots: Value,
}

#[derive(Deserialize)]
struct Space {
    capacity_bytes: u64,
    available_bytes: u64,
}

#[derive(Deserialize, Serialize)]
struct ClusterHealth {
    state: State,
    sentence: String,
    reasons: Vec<String>,
    notices: Vec<String>,
    removed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    survives: Option<Survival>,
}

/// Serialized under the older names, which nodes of every release send.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
enum State {
    #[serde(rename = "well")]
    Healthy,
    #[serde(rename = "attention")]
    Degraded,
    #[serde(rename = "stopped")]
    Unavailable,
}

impl ClusterHealth {
    /// Returns the summary, starting with the state. Older nodes omit that prefix.
    fn headline(&self) -> String {
        let prefix = format!("{:?}: ", self.state);
        format!("{prefix}{}", self.sentence.trim_start_matches(&prefix))
    }

    /// Estimates the health for a node that is too old to report it. The estimate omits the number of tolerated failures, because
    /// such a node does not report whether each member participates in consensus.
    fn of_older_node(
        own: &NodeStatus,
        members: &[Member],
        health: &Value,
        recovery: &Value,
    ) -> ClusterHealth {
        let texts = |field| Vec::<String>::deserialize(&health[field]).unwrap_or_default();
        let (mut reasons, clocks) = (texts("problems"), texts("clock_problems"));
        reasons.retain(|problem| !clocks.contains(problem));
        reasons.extend(own.reason.clone());
        let lost = recovery["lost_chunks"].as_u64().filter(|lost| *lost > 0);
        reasons.extend(lost.map(|lost| format!("{lost} chunks have no replica on any reachable node")));
        let reachable = members.iter().filter(|member| member.says.is_some()).count();
        ClusterHealth {
            state: match (
                own.writable,
                reachable == members.len().max(1) && reasons.is_empty(),
            ) {
                (false, _) => State::Unavailable,
                (true, false) => State::Degraded,
                (true, true) => State::Healthy,
            },
            sentence: format!("{reachable} of {} nodes are reachable.", members.len()),
            reasons,
            notices: vec![
                "the node runs an older version than this tool; upgrade the node to see how many node failures the cluster tolerates".to_string(),
            ],
            removed: false,
            survives: None,
        }
    }
}

/// The reports from which the status is printed.
pub struct Status {
    summary: ClusterHealth,
    /// The S3 service of the node that responded.
    s3_endpoint: Option<String>,
    space: Value,
    /// The response of `GET /layout`; null for an older node.
    layout: Value,
    snapshots: Value,
    nodes: Value,
    members: Vec<Member>,
    health: Value,
    recovery: Value,
    /// The response of `GET /repair/status`; null unless data was lost.
    repair: Value,
}

impl Status {
    /// Fetches the reports. Fails if no node is reachable or the request is rejected.
    pub fn fetch(node: &Node) -> anyhow::Result<Status> {
        // Request `/nodes` first: it polls all members, so the health in `/status` is then current. A node that is still starting
        // serves only `/status`.
        let nodes: Value = node.get("/nodes").unwrap_or_else(|_| json!([]));
        let members: Vec<Member> = Deserialize::deserialize(&nodes)?;
        let mut own: NodeStatus = node.get("/status")?;
        let [health, recovery, layout]: [Value; 3] =
            ["/health/status", "/recovery/status", "/layout"].map(|path| node.get(path).unwrap_or_default());
        let repair = node.get::<Value>("/repair/status").ok();
        Ok(Status {
            repair: repair
                .filter(|repair| repair["unrepairable_chunks"] != 0)
                .unwrap_or_default(),
            summary: own
                .judgement
                .take()
                .unwrap_or_else(|| ClusterHealth::of_older_node(&own, &members, &health, &recovery)),
            space: own.cluster_space,
            s3_endpoint: own.s3_endpoint,
            layout,
            snapshots: own.snapshots,
            nodes,
            members,
            health,
            recovery,
        })
    }

    /// Returns the HTTP address of the leader, if it is reachable.
    pub fn leader(&self) -> Option<&str> {
        let leader = self
            .members
            .iter()
            .find(|member| member.leader && member.says.is_some());
        leader.map(|leader| leader.http_address.as_str())
    }

    /// Returns the status as text for one screen.
    pub fn screen(&self) -> String {
        let summary = &self.summary;
        let mut lines = vec![summary.headline(), String::new()];
        if !summary.removed && !self.members.is_empty() {
            let mut rows = vec![row(["NODE", "ROLE", "HTTP", "DATA", "FREE", "OPS/S", "VERSION"])];
            let members = self.members.iter().filter(|member| !member.replaced);
            for member in members {
                rows.push(member.row(&self.layout));
                let disks = member
                    .says
                    .iter()
                    .map(|says| &says.disks)
                    .filter(|disks| disks.len() > 1);
                rows.extend(disks.flatten().map(|disk| {
                    let [stored, free] = disk.bytes().map(|bytes| bytes.map(size).unwrap_or_default());
                    row(["", disk.label(), &printable(&disk.path), &stored, &free, "", ""])
                }));
            }
            lines.extend(aligned(&rows));
            lines.push(String::new());
            lines.extend(self.space_line());
            lines.extend(self.snapshots_line());
            lines.extend(self.s3_endpoint.iter().map(|url| format!("S3: {url}")));
            let witness_bytes = self.space["witness_available_bytes"].as_u64();
            lines.extend(witness_bytes.map(|bytes| {
                format!(
                    "witness: can take {} of new data while a data node is down",
                    size(bytes)
                )
            }));
            lines.extend(summary.survives.as_ref().map(Survival::line));
            let rebalance = Rebalance::deserialize(&self.layout["rebalance"]).ok();
            lines.extend(rebalance.map(|rebalance| format!("rebalance: {rebalance}")));
            // Only the leader knows all mounts.
            let leader = self.members.iter().filter(|member| member.leader);
            let reports = leader.flat_map(|leader| &leader.says);
            lines.extend(reports.flat_map(|says| says.mounts.clone()));
        }
        lines.extend(summary.reasons.iter().map(|reason| format!("problem: {reason}")));
        lines.extend(self.lost_file_lines());
        lines.extend(summary.notices.iter().map(|notice| format!("notice: {notice}")));
        lines.join("\n") + "\n"
    }

    fn lost_file_lines(&self) -> Vec<String> {
        let paths = Vec::<String>::deserialize(&self.repair["unrepairable_files"]).unwrap_or_default();
        // The paths of files in snapshots begin with `.snapshots/NAME`; a file whose name is unknown is listed by inode.
        let is_present = |path: &&String| !path.starts_with("(inode ") && !path.starts_with(".snapshots/");
        let earlier = paths.iter().filter(|path| !is_present(path)).count();
        let mut lines = Vec::from_iter(
            paths
                .iter()
                .filter(is_present)
                .map(|path| format!("lost data in: /{}", printable(path))),
        );
        if earlier > 0 {
            lines.push(format!(
                "lost data in {earlier} removed or earlier versions of files; to clear this problem, delete the \
                 snapshots taken before the loss"
            ));
        }
        if self.repair["unrepairable_files_complete"] == false {
            lines.push(
                "lost data in more files, which will be listed once the files above are restored or removed"
                    .to_string(),
            );
        }
        lines
    }

    fn snapshots_line(&self) -> Option<String> {
        let count = self.snapshots["count"].as_u64()?;
        let kept_bytes = self.snapshots["kept_bytes"].as_u64()?;
        Some(format!(
            "snapshots: {count}; space used only by snapshots: {}",
            size(kept_bytes)
        ))
    }

    fn space_line(&self) -> Option<String> {
        let Space {
            capacity_bytes,
            available_bytes,
        } = Space::deserialize(&self.space).ok()?;
        let (files, copies) = (self.recovery["total_files"].as_u64()?, &self.recovery["copies"]);
        Some(format!(
            "{} used, {} free; files and directories: {files}; replicas: {copies}",
            size(capacity_bytes.saturating_sub(available_bytes)),
            size(available_bytes)
        ))
    }
}

impl Member {
    fn row(&self, layout: &Value) -> [String; 7] {
        let slot = self.slot.to_string();
        let Some(says) = &self.says else {
            return row([&slot, "unreachable", &self.http_address, "", "", "", ""]);
        };
        let mut records = layout["members"].as_array().into_iter().flatten();
        let record = records.find(|record| layout["enabled"] == true && record["slot"] == self.slot);
        let role = match record {
            None if !self.voter => "joining",
            _ if says.aside.is_some() => "inactive",
            _ if self.leader => "leader",
            Some(record) if record["state"] == "leaving" => "leaving",
            Some(record) if record["witness"] == true => "witness",
            _ if self.voter => "follower",
            _ => "learner",
        };
        let calls = format!("{:.0}", says.operations_per_s);
        row([
            &slot,
            role,
            &self.http_address,
            &size(says.chunk_bytes_held),
            &size(says.available_bytes),
            &calls,
            &says.version,
        ])
    }
}

fn row(cells: [&str; 7]) -> [String; 7] {
    cells.map(String::from)
}

/// Formats the table of members and disks, with room for the longest address or path.
fn aligned(rows: &[[String; 7]]) -> impl Iterator<Item = String> {
    let width = rows.iter().map(|row| row[2].chars().count()).fold(24, usize::max);
    rows.iter()
        .map(move |[slot, role, address, held, free, calls, version]| {
            let row =
                format!("{slot:<5} {role:<11} {address:<width$} {held:>10} {free:>10} {calls:>8}  {version}");
            row.trim_end().to_string()
        })
}

/// Prints the status, and returns the exit code that corresponds to the cluster's health.
pub fn show(node: &Node, json: bool) -> anyhow::Result<ExitCode> {
    let status = Status::fetch(node)?;
    if json {
        let mut cluster_health = json!(status.summary);
        cluster_health["state"] = format!("{:?}", status.summary.state).to_lowercase().into();
        let report = json!({
            "cluster_health": cluster_health,
            "judgement": status.summary,
            "nodes": status.nodes,
            "health": status.health,
            "recovery": status.recovery,
            "snapshots": status.snapshots,
            "cluster_space": status.space,
            "layout": status.layout,
            "lost_files": status.repair["unrepairable_files"],
        });
        say!("{report}");
    } else {
        crate::output::print(&status.screen());
    }
    Ok(match status.summary.state {
        State::Healthy => ExitCode::SUCCESS,
        State::Degraded => ExitCode::from(ATTENTION),
        State::Unavailable => ExitCode::from(FAILED),
    })
}

/// Formats a byte count in binary units, such as `1.5 GiB`.
pub fn size(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_headline_names_the_state_once_for_old_and_new_nodes() {
        for (state, word) in [
            ("well", "Healthy"),
            ("attention", "Degraded"),
            ("stopped", "Unavailable"),
        ] {
            let expected = format!("{word}: details.");
            for sentence in ["details.", &expected] {
                let sent = json!({"state": state, "sentence": sentence, "reasons": [], "notices": [], "removed": false});
                let health = ClusterHealth::deserialize(&sent).unwrap();
                assert_eq!(health.headline(), expected);
                assert_eq!(json!(health), sent);
            }
        }
    }

    #[test]
    fn a_long_path_widens_its_column() {
        let rows = [3, 60].map(|length| row(["", "disk", &"a".repeat(length), "1 B", "", "", ""]));
        let lines = Vec::from_iter(aligned(&rows));
        assert_eq!(lines[0].len(), lines[1].len());
    }

    #[test]
    fn every_node_has_a_line_also_if_an_older_one_was_asked() {
        let says = json!({"available_bytes": 5_u64 << 30, "chunk_bytes_held": 0, "operations_per_s": 7.4, "mounts": ["mount on desk:/mnt"]});
        let nodes = json!([
            {"slot": 1, "http_address": "a:8081", "voter": true, "leader": true, "says": says},
            {"slot": 2, "http_address": "b:8081", "voter": true, "leader": false, "says": null},
        ]);
        let members: Vec<Member> = Deserialize::deserialize(&nodes).unwrap();
        let own = NodeStatus::deserialize(json!({"writable": true})).unwrap();
        let summary = ClusterHealth::of_older_node(&own, &members, &Value::Null, &Value::Null);
        assert!(matches!(summary.state, State::Degraded));
        let shown = Status {
            s3_endpoint: None,
            repair: Value::Null,
            snapshots: Value::Null,
            summary,
            space: Value::Null,
            layout: Value::Null,
            nodes,
            members,
            health: Value::Null,
            recovery: Value::Null,
        }
        .screen();
        for part in [
            "Degraded: 1 of 2 nodes are reachable.\n",
            "\n1     leader ",
            "5.0 GiB",
            "\n2     unreachable ",
            "\nmount on desk:/mnt\n",
        ] {
            assert!(shown.contains(part), "{shown}");
        }
    }
}
