//! `quorumfs audit`: has the nodes compare their metadata, and prints the result.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use reqwest::Method;
use serde::Deserialize;
use serde_json::Value;

use crate::ATTENTION;
use crate::node::Node;
use crate::output::say;

/// The polling interval while an audit is running.
const INTERVAL: Duration = Duration::from_millis(200);

/// The number of further polls that wait for slower nodes once a majority has decided the outcome: 5 s.
const GRACE_POLLS: u32 = 25;

/// The outcome when the queried node's metadata matches the majority's.
const AGREED: &str = "agreed";

/// The part of `GET /repair/audit` that is shown.
#[derive(Deserialize)]
struct Report {
    index: u64,
    outcome: Option<String>,
    same: Vec<u16>,
    different: Vec<u16>,
}

/// The part of an entry of `GET /nodes` that is needed.
#[derive(Deserialize)]
struct Member {
    slot: u16,
}

impl Report {
    fn parse(response: &Value) -> anyhow::Result<Option<Report>> {
        Option::<Report>::deserialize(response).context("cannot parse the audit report")
    }

    fn has_problem(&self) -> bool {
        self.outcome.as_deref() != Some(AGREED) || !self.different.is_empty()
    }

    /// Returns the members whose digest the report lacks.
    fn not_compared(&self, members: &[Member]) -> Vec<u16> {
        let all = members.iter().map(|member| member.slot);
        all.filter(|slot| !self.same.contains(slot) && !self.different.contains(slot))
            .collect()
    }
}

/// Runs an audit and prints its result. With `last`, prints the previous result instead.
pub fn run(node: &Node, last: bool, json: bool) -> anyhow::Result<ExitCode> {
    let members: Vec<Member> = node.get("/nodes")?;
    let mut response: Value = node.get("/repair/audit")?;
    if !last {
        let before = Report::parse(&response)?.map(|report| report.index);
        node.send(&Method::POST, "/repair/audit")?;
        let mut grace_polls = 0;
        while grace_polls <= GRACE_POLLS {
            std::thread::sleep(INTERVAL);
            response = node.get("/repair/audit")?;
            if let Some(report) = Report::parse(&response)?
                && Some(report.index) != before
                && report.outcome.is_some()
            {
                if report.has_problem() || report.not_compared(&members).is_empty() {
                    break;
                }
                grace_polls += 1;
            }
        }
    }
    let report = Report::parse(&response)?;
    let has_problem = report.as_ref().is_some_and(Report::has_problem);
    if json {
        say!("{response}");
    } else if let Some(report) = report {
        let (index, same, different) = (report.index, slots(&report.same), slots(&report.different));
        say!("Nodes with the same metadata at log entry {index}: {same}.");
        if has_problem {
            say!("Nodes with different metadata: {different}.");
            say!("A node that differs from the majority rebuilds its metadata from its peers.");
        }
        let missing = report.not_compared(&members);
        if !missing.is_empty() {
            let missing = slots(&missing);
            say!("Nodes that were not compared: {missing}.");
            say!("They are unreachable or still computing. `quorumfs audit --last` shows later results.");
        }
    } else {
        say!("No audit has run since this node started.");
    }
    Ok(ExitCode::from(if has_problem { ATTENTION } else { 0 }))
}

fn slots(slots: &[u16]) -> String {
    let slots: Vec<String> = slots.iter().map(u16::to_string).collect();
    if slots.is_empty() {
        String::from("none")
    } else {
        slots.join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_differing_node_is_a_problem_even_if_the_queried_node_agrees_with_the_majority() {
        let report = |different: Vec<u16>| Report {
            index: 7,
            outcome: Some(AGREED.to_string()),
            same: vec![1, 2],
            different,
        };
        assert!(report(vec![3]).has_problem());
        assert!(!report(Vec::new()).has_problem());
    }
}
