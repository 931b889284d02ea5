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

/// Runs an audit and prints its result. With `last`, prints the previous result instead.
pub fn run(node: &Node, last: bool, json: bool) -> anyhow::Result<ExitCode> {
    let mut response: Value = node.get("/repair/audit")?;
    if !last {
        let before = response.get("index").cloned();
        node.send(&Method::POST, "/repair/audit")?;
        while response.get("index") == before.as_ref() || response.get("outcome").is_none_or(Value::is_null) {
            std::thread::sleep(INTERVAL);
            response = node.get("/repair/audit")?;
        }
    }
    let report: Option<Report> =
        Deserialize::deserialize(&response).context("cannot parse the audit report")?;
    let has_problem = report
        .as_ref()
        .is_some_and(|report| report.outcome.as_deref() != Some(AGREED));
    if json {
        say!("{response}");
    } else if let Some(report) = report {
        let (index, same, different) = (report.index, slots(&report.same), slots(&report.different));
        say!("Nodes with the same metadata at log entry {index}: {same}.");
        if has_problem {
            say!("Nodes with different metadata: {different}.");
            say!("A node that differs from the majority rebuilds its metadata from its peers.");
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
