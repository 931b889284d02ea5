//! The jobs that report on a node from its start: rates, the summary in the log, notifications and the
//! history of the last hour.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::Weak;
use std::time::Duration;

use quorumfs_api::history::Sample;
use quorumfs_node_cluster::replication::report::MemberState;
use quorumfs_node_shared::node::{Components, Node};
use quorumfs_node_status::history::{SAMPLE_INTERVAL_S, Situation};
use quorumfs_node_status::members::hosts;
use quorumfs_node_status::metrics::summary;
use quorumfs_node_status::notifier::{Progress, Source};
use quorumfs_runtime::wall_clock::unix_ms;
use quorumfs_runtime::{Step, StepResult};
use quorumfs_wire::NodeStatusResponse;

/// Interval between checks for events, in seconds.
const POLL_INTERVAL_S: u64 = 2;
/// Interval at which the history is saved if nothing happens, in seconds.
const SAVE_INTERVAL_S: u64 = 60;

/// Starts the jobs. They do not keep `node` alive between their steps.
pub(super) fn start(node: &Arc<Node>, summary_interval: Duration) {
    let tasks = node.tasks();
    let weak = Arc::downgrade(node);
    node.metrics().start(tasks);
    tasks
        .worker(
            "metrics-summary",
            &Summaries {
                node: weak.clone(),
                interval: summary_interval,
            },
        )
        .every(summary_interval)
        .start_with_state(log_summary);
    tasks
        .worker("history", &weak)
        .now_and_every(Duration::from_secs(POLL_INTERVAL_S))
        .start_with_state(record_history);
    // Each receiver has its own job, so that one that hangs does not delay the other.
    if node.notifier().webhook(Source::Node).is_some() {
        tasks
            .worker(
                "notifications",
                &Notifications {
                    node: weak.clone(),
                    source: Source::Node,
                },
            )
            .start_with_state(notify);
    }
    tasks
        .worker(
            "cluster-notifications",
            &Notifications {
                node: weak,
                source: Source::Cluster,
            },
        )
        .start_with_state(notify);
}

#[derive(Clone)]
struct Summaries {
    node: Weak<Node>,
    interval: Duration,
}

async fn log_summary(job: Summaries, totals: &mut [u64; 7]) -> StepResult {
    if let Some(report) = job.node.upgrade().and_then(|node| node.reading()) {
        summary::log(&report, job.interval, totals);
    }
    Ok(Step::Idle)
}

#[derive(Clone)]
struct Notifications {
    node: Weak<Node>,
    source: Source,
}

async fn notify(job: Notifications, progress: &mut Option<Progress>) -> StepResult {
    let Some(node) = job.node.upgrade() else {
        return Ok(Step::Done);
    };
    let notifier = node.notifier();
    let monitor = node.parts().map(|parts| &*parts.health);
    notifier.prepare(job.source, progress, monitor).await;
    if let Some(progress) = progress
        && !node.is_outside()
    {
        notifier.step(progress, &node.observation()).await;
    }
    Ok(Step::Rest(notifier.tick()))
}

async fn record_history(node: Weak<Node>, count: &mut u64) -> StepResult {
    *count += 1;
    let Some(node) = node.upgrade() else {
        return Ok(Step::Done);
    };
    let Some(parts) = node.parts() else {
        return Ok(Step::Idle);
    };
    let is_due = |interval_s| (*count * POLL_INTERVAL_S).is_multiple_of(interval_s);
    let members = parts.health.members();
    if is_due(SAMPLE_INTERVAL_S) {
        node.history.add_sample(sample(&members));
    }
    if node.history.observe(situation(&node, parts, &members)) || is_due(SAVE_INTERVAL_S) {
        // The panic hook has already logged any panic.
        let _ = quorumfs_runtime::blocking(move || node.history.save()).await;
    }
    Ok(Step::Idle)
}

/// Returns the combined rates of all reachable nodes.
fn sample(views: &[MemberState]) -> Sample {
    let reports = || views.iter().filter_map(|view| Some(&view.report.as_ref()?.said));
    let sum = |of: fn(&NodeStatusResponse) -> f64| reports().map(of).sum();
    let most = |of: fn(&NodeStatusResponse) -> u64| reports().map(of).max().unwrap_or_default();
    Sample {
        unix_ms: unix_ms(),
        operations_per_s: sum(|report| report.operations_per_s),
        read_bytes_per_s: sum(|report| report.read_bytes_per_s),
        written_bytes_per_s: sum(|report| report.written_bytes_per_s),
        commit_p50_us: most(|report| report.commit_p50_us),
        commit_p99_us: most(|report| report.commit_p99_us),
    }
}

fn situation(node: &Node, parts: &Components, members: &[MemberState]) -> Situation {
    let mut voters: BTreeMap<u16, bool> = BTreeMap::new();
    // A slot has two members while a new incarnation replaces an old one.
    for member in members {
        *voters.entry(member.id.slot).or_default() |= member.voter;
    }
    let healing = members.iter().filter_map(|member| {
        let report = member
            .report
            .as_ref()
            .filter(|report| report.is_healing() && report.said.chunks_missing > 0)?;
        Some((member.id.slot, report.said.chunks_missing))
    });
    let consensus = &parts.context.consensus;
    let (corrupt_replicas, repaired_replicas) = parts.repair.bad_and_repaired();
    Situation {
        leader: consensus.leader().map(|leader| leader.id.slot),
        term: consensus.term(),
        voters,
        hosts: hosts(members),
        away: members
            .iter()
            .filter(|member| member.is_unreachable())
            .map(|member| member.id.slot)
            .collect(),
        missing_chunks: healing.collect(),
        lost_chunks: parts.recovery.status().lost_chunks,
        corrupt_replicas,
        repaired_replicas,
        writable: node.health().is_writable(),
    }
}
