//! `quorumfs audit`: has the nodes compare their metadata, and prints the result.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use itertools::Itertools as _;
use quorumfs_api::endpoints::{BeginAudit, GetAudit, ListNodes};
use quorumfs_api::healing::{AuditOutcome, AuditReport};
use quorumfs_api::nodes::NodeView;
use quorumfs_api_client::Node;
use quorumfs_local::exit_codes::attention_if;
use quorumfs_local::output::say;
use quorumfs_local::progress::poll;

/// The polling interval while an audit is running.
const INTERVAL: Duration = Duration::from_millis(200);

/// The number of further polls that wait for slower nodes once a majority has decided the outcome: 5 s.
const GRACE_POLLS: u32 = 25;

#[derive(Debug, Args)]
pub struct AuditArgs {
    /// Show the result of the last audit instead of starting a new one.
    #[arg(long)]
    pub last: bool,
}

fn has_problem(report: &AuditReport) -> bool {
    report.outcome != Some(AuditOutcome::Agreed) || !report.different.is_empty()
}

/// Returns the members whose digest the report lacks.
fn not_compared(report: &AuditReport, members: &[NodeView]) -> Vec<u16> {
    let all = members.iter().map(|member| member.slot);
    all.filter(|slot| !report.same.contains(slot) && !report.different.contains(slot))
        .collect()
}

/// Runs an audit and prints its result. With `last`, prints the previous result instead.
pub fn run(node: &Node, last: bool, json: bool) -> anyhow::Result<ExitCode> {
    let members = node.call(ListNodes)?;
    let mut response = node.reply(GetAudit)?;
    let mut report = response.decode()?;
    if !last {
        let before = report.as_ref().map(|report| report.index);
        node.call(BeginAudit)?;
        let mut grace_polls = 0;
        report = Some(poll(INTERVAL, || {
            response = node.reply(GetAudit)?;
            let report = response.decode()?;
            let decided = report.filter(|report| Some(report.index) != before && report.outcome.is_some());
            grace_polls += u32::from(decided.is_some());
            Ok(decided.filter(|report| {
                has_problem(report) || not_compared(report, &members).is_empty() || grace_polls > GRACE_POLLS
            }))
        })?);
    }
    let has_problem = report.as_ref().is_some_and(has_problem);
    if json {
        say!("{}", response.json);
    } else if let Some(report) = report {
        let index = report.index;
        let same = slots(&report.same);
        let different = slots(&report.different);
        say!("Nodes with the same metadata at log entry {index}: {same}.");
        if has_problem {
            say!("Nodes with different metadata: {different}.");
            say!("A node that differs from the majority rebuilds its metadata from its peers.");
        }
        let missing = not_compared(&report, &members);
        if !missing.is_empty() {
            let missing = slots(&missing);
            say!("Nodes that were not compared: {missing}.");
            say!("They are unreachable or still computing. `quorumfs audit --last` shows later results.");
        }
    } else {
        say!("No audit has run since this node started.");
    }
    Ok(attention_if(has_problem))
}

fn slots(slots: &[u16]) -> String {
    if slots.is_empty() {
        String::from("none")
    } else {
        slots.iter().join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_differing_node_is_a_problem() {
        let report = |different: Vec<u16>| AuditReport {
            index: 7,
            outcome: Some(AuditOutcome::Agreed),
            sha256: String::new(),
            unix_ms: 0,
            digest_ms: 0,
            same: vec![1, 2],
            different,
        };
        assert!(has_problem(&report(vec![3])));
        assert!(!has_problem(&report(Vec::new())));
    }
}
