//! `quorumfs audit`: checks that all nodes have identical metadata.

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
    let mut answer: Value = node.get("/repair/audit")?;
    if !last {
        let before = answer.get("index").cloned();
        node.send(&Method::POST, "/repair/audit")?;
        while answer.get("index") == before.as_ref() || answer.get("outcome").is_none_or(Value::is_null) {
            std::thread::sleep(INTERVAL);
            answer = node.get("/repair/audit")?;
        }
    }
    let report: Option<Report> =
        Deserialize::deserialize(&answer).context("cannot parse the audit report")?;
    if json {
        say!("{answer}");
    }
    let Some(report) = report else {
        if !json {
            say!("No audit has run since this node started.");
        }
        return Ok(ExitCode::SUCCESS);
    };
    if !json {
        let Report { index, same, .. } = &report;
        say!(
            "Nodes with the same metadata at log entry {index}: {}.",
            slots(same)
        );
    }
    if report.outcome.as_deref() == Some(AGREED) {
        return Ok(ExitCode::SUCCESS);
    }
    if !json {
        say!(
            "Nodes with different metadata: {}. A node that differs from the majority rebuilds its metadata from its peers.",
            slots(&report.different)
        );
    }
    Ok(ExitCode::from(ATTENTION))
}

fn slots(slots: &[u16]) -> String {
    let slots: Vec<String> = slots.iter().map(u16::to_string).collect();
    match slots.is_empty() {
        true => String::from("none"),
        false => slots.join(", "),
    }
}
