//! Describes the members and their disks for the REST API and in messages.

use std::collections::BTreeMap;

use quorumfs_api::nodes::{DiskSummary, NodeSummary, NodeView};
use quorumfs_node_cluster::replication::report::{MemberReport, MemberState};
use quorumfs_node_storage::DiskState;
use quorumfs_wire as wire;

/// Returns the reports of the reachable members.
pub(crate) fn reports(members: &[MemberState]) -> impl Iterator<Item = &MemberReport> {
    members.iter().filter_map(|member| member.report.as_deref())
}

/// Whether any of `members` is still opening a disk, whose space is therefore unknown.
pub(crate) fn any_awaits_disk(members: &[MemberState]) -> bool {
    reports(members).any(|report| report.space.awaits_disk)
}

/// Returns why there is no report from `member`.
pub(crate) fn why_no_report(member: &MemberState) -> Option<&str> {
    let failure = member.failure.as_deref().unwrap_or("it has not been polled yet");
    member.report.is_none().then_some(failure)
}

/// The hosts of the members, by slot.
pub type Hosts = BTreeMap<u16, String>;

/// Returns the hosts of `members`.
pub fn hosts(members: &[MemberState]) -> Hosts {
    let current = members.iter().filter(|member| !member.replaced);
    current
        .filter_map(|member| Some((member.id.slot, member.host.clone()?)))
        .collect()
}

/// Adds the host to the first mention of each node in `text`, as in "node 3 (attic)". The slot stays, because
/// commands and logs use it, and nodes can share a host. Texts come from components that know only slots.
pub(crate) fn with_hosts(text: &str, hosts: &Hosts) -> String {
    let mut unnamed = hosts.clone();
    let mut named = String::new();
    let mut follows_node = false;
    for word in text.split_inclusive(' ') {
        let digits = word.trim_end_matches([' ', ',', ';', ':', '.', ')']);
        let slot = digits.parse::<u16>().ok().filter(|_| follows_node);
        match slot.and_then(|slot| unnamed.remove(&slot)) {
            Some(host) => named += &format!("{digits} ({host}){}", &word[digits.len()..]),
            None => named += word,
        }
        follows_node = word.trim_start_matches('(').eq_ignore_ascii_case("node ");
    }
    named
}

/// Describes a member.
pub fn node_view(member: &MemberState) -> NodeView {
    NodeView {
        slot: member.id.slot,
        http_address: member.http_address.clone(),
        host: member.host.clone(),
        voter: member.voter,
        leader: member.leader,
        replaced: member.replaced,
        report: member.report.as_deref().map(node_summary),
        problem: why_no_report(member).map(String::from),
    }
}

fn node_summary(report: &MemberReport) -> NodeSummary {
    let said = report.said.clone();
    let space = report.space.once_open();
    NodeSummary {
        capacity_bytes: space.capacity_bytes,
        usable_bytes: report.usable_bytes,
        available_bytes: space.available_bytes,
        has_space: space.has_space(),
        has_content_space: space.has_content_space,
        has_log_space: space.has_log_space,
        disks: said.disks.into_iter().map(disk_summary).collect(),
        chunks_held: said.chunks_held,
        chunk_bytes_held: said.chunk_bytes_held,
        chunks_missing: said.chunks_missing,
        applied_index: said.applied_index,
        operations_per_s: said.operations_per_s,
        read_bytes_per_s: said.read_bytes_per_s,
        written_bytes_per_s: said.written_bytes_per_s,
        commit_p50_us: said.commit_p50_us,
        commit_p99_us: said.commit_p99_us,
        mounts: said.mounts,
        bytes_missing: said.bytes_missing,
        recovery_seconds_to_go: said.recovery_seconds_to_go,
        version: said.version,
        outdated_settings: (!said.outdated_settings.is_empty()).then_some(said.outdated_settings),
        not_participating: report.not_participating.clone(),
        expiring_certificates: said.ending_certificates,
        leader_priority: report.leader_priority(),
        majority_round_trip_us: said.candidacy.and_then(|own| own.majority_round_trip_us),
        slow_disk: said.candidacy.is_some_and(|own| own.slow_disk),
        slow_links: said.slow_links,
    }
}

/// Describes a disk.
pub fn disk_summary(disk: wire::MemberDisk) -> DiskSummary {
    DiskSummary {
        path: disk.path,
        home: disk.home,
        state: if disk.is_opening {
            DiskState::Opening.name().into()
        } else {
            disk.state
        },
        problem: disk.problem,
        capacity_bytes: disk.capacity_bytes,
        available_bytes: disk.available_bytes,
        stored_bytes: disk.stored_bytes,
        errors: disk.errors,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_get_their_hosts() {
        let hosts = Hosts::from([(1, "attic".into()), (2, "attic".into()), (3, "fd00::3".into())]);
        for (text, named) in [
            ("Node 1 joined", "Node 1 (attic) joined"),
            (
                "node 2 reaches node 1, but node 1 is late",
                "node 2 (attic) reaches node 1 (attic), but node 1 is late",
            ),
            ("node 3: full", "node 3 (fd00::3): full"),
        ] {
            assert_eq!(with_hosts(text, &hosts), named);
        }
        let others = "node 12, node 1@0f, `quorumfs --node 1 status`, inode 2 and 3 chunks";
        assert_eq!(with_hosts(others, &hosts), others);
    }
}
