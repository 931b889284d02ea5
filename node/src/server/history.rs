//! Records the cluster's history: checks for events every two seconds, and samples the rates of all nodes every ten.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use tokio::time::MissedTickBehavior;

use quorumfs_node_core::node::{Components, Node};
use quorumfs_node_core::observe::health::{NodeSummary, NodeView};
use quorumfs_node_core::observe::history::{SAMPLE_INTERVAL_S, Sample, Situation};
use quorumfs_node_core::wall_clock::unix_ms;

/// Interval between checks for events, in seconds.
const POLL_INTERVAL_S: u64 = 2;
/// Interval at which the history is saved if nothing happens, in seconds.
const SAVE_INTERVAL_S: u64 = 60;

/// Records the history of `node` as long as it exists.
pub(super) async fn keep_history(node: Weak<Node>) {
    let mut looks = tokio::time::interval(Duration::from_secs(POLL_INTERVAL_S));
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for count in 1_u64.. {
        looks.tick().await;
        let Some(node) = node.upgrade() else {
            return;
        };
        let Some(parts) = node.parts() else {
            continue;
        };
        let is_due = |interval_s| (count * POLL_INTERVAL_S).is_multiple_of(interval_s);
        let members = parts.health.members();
        if is_due(SAMPLE_INTERVAL_S) {
            node.history().add_sample(sample(&members));
        }
        if node.history().observe(situation(&node, parts, &members)) || is_due(SAVE_INTERVAL_S) {
            // The panic hook has already logged any panic.
            let _ = quorumfs_runtime::blocking(move || node.history().save()).await;
        }
    }
}

/// Returns the combined rates of all reachable nodes.
fn sample(views: &[NodeView]) -> Sample {
    let reports = || views.iter().filter_map(|view| view.report.as_ref());
    let sum = |of: fn(&NodeSummary) -> f64| reports().map(of).sum();
    let most = |of: fn(&NodeSummary) -> u64| reports().map(of).max().unwrap_or_default();
    Sample {
        unix_ms: unix_ms(),
        operations_per_s: sum(|report| report.operations_per_s),
        read_bytes_per_s: sum(|report| report.read_bytes_per_s),
        written_bytes_per_s: sum(|report| report.written_bytes_per_s),
        commit_p50_us: most(|report| report.commit_p50_us),
        commit_p99_us: most(|report| report.commit_p99_us),
    }
}

fn situation(node: &Node, parts: &Components, members: &[NodeView]) -> Situation {
    let mut voters: BTreeMap<u16, bool> = BTreeMap::new();
    // A slot has two members while a new incarnation replaces an old one.
    for member in members {
        *voters.entry(member.slot).or_default() |= member.voter;
    }
    let healing = members.iter().filter_map(|member| {
        let report = member
            .report
            .as_ref()
            .filter(|report| report.is_healing() && report.chunks_missing > 0)?;
        Some((member.slot, report.chunks_missing))
    });
    let reading = node.reading_of(parts);
    Situation {
        leader: reading.leader_slot,
        term: reading.raft.term,
        voters,
        away: members
            .iter()
            .filter(|member| member.is_unreachable())
            .map(|member| member.slot)
            .collect(),
        missing_chunks: healing.collect(),
        lost_chunks: reading.indicators.lost_chunks,
        corrupt_replicas: reading.indicators.corrupt_replicas,
        repaired_replicas: reading.indicators.repaired_replicas,
        writable: node.health().is_writable(),
    }
}
