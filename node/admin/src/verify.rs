//! `quorumfs verify`: has every node verify its replicas of a file.

use std::process::ExitCode;

use anyhow::Context as _;
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::ATTENTION;
use crate::node::Node;
use crate::output::say;
use crate::progress;

#[derive(Deserialize)]
struct VerifyResult {
    size: u64,
    state: State,
    verified_to: u64,
    nodes: Vec<Replicas>,
}

/// The state of a file's replicas, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Healthy,
    Repaired,
    Degraded,
    Damaged,
}

#[derive(Clone, Deserialize)]
struct Replicas {
    slot: u16,
    healthy: u64,
    corrupt: u64,
    missing: u64,
    unknown: u64,
    repaired: u64,
}

/// Verifies the file at `path` and prints each node's results.
pub fn run(node: &Node, path: &str, json: bool) -> anyhow::Result<ExitCode> {
    let (mut from, mut worst) = (0, State::Healthy);
    let mut totals: Vec<Replicas> = Vec::new();
    let bar = progress::of_bytes(None);
    // A large file takes several requests.
    loop {
        let body = json!({"file_path": path, "from": from});
        let response = node.send_json(&Method::POST, "/repair/verify", Some(&body))?;
        let response: Value = response.json().context("cannot parse the verification result")?;
        if json {
            say!("{response}");
        }
        let result: VerifyResult =
            serde_json::from_value(response).context("cannot parse the verification result")?;
        worst = worst.max(result.state);
        add(&mut totals, result.nodes);
        if result.verified_to >= result.size || result.verified_to <= from {
            break;
        }
        from = result.verified_to;
        bar.set_length(result.size);
        bar.set_position(from);
    }
    bar.finish_and_clear();
    if !json {
        for copies in &totals {
            say!("{}", line(copies));
        }
        say!("{}", sentence(worst));
    }
    Ok(match worst {
        State::Healthy | State::Repaired => ExitCode::SUCCESS,
        State::Degraded | State::Damaged => ExitCode::from(ATTENTION),
    })
}

fn add(totals: &mut Vec<Replicas>, nodes: Vec<Replicas>) {
    for found in nodes {
        let Some(total) = totals.iter_mut().find(|total| total.slot == found.slot) else {
            totals.push(found);
            continue;
        };
        total.healthy += found.healthy;
        total.corrupt += found.corrupt;
        total.missing += found.missing;
        total.unknown += found.unknown;
        total.repaired += found.repaired;
    }
}

fn line(copies: &Replicas) -> String {
    let counts = [
        (copies.healthy, "healthy"),
        (copies.corrupt, "corrupt"),
        (copies.missing, "missing"),
        (copies.unknown, "not checked"),
        (copies.repaired, "repaired"),
    ];
    let shown = counts.iter().filter(|(count, _)| *count > 0);
    let shown: Vec<String> = shown.map(|(count, what)| format!("{count} {what}")).collect();
    let shown = if shown.is_empty() {
        String::from("no replicas assigned")
    } else {
        shown.join(", ")
    };
    format!("node {}: {shown}", copies.slot)
}

fn sentence(state: State) -> &'static str {
    match state {
        State::Healthy => "All replicas are healthy.",
        State::Repaired => "Some replicas were corrupt or missing, and have been repaired.",
        State::Degraded => "Some replicas are still corrupt or missing; the others are healthy.",
        State::Damaged => "Part of the file has no healthy replica on any reachable node.",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_several_requests_found_is_added_up() {
        let found = |slot, healthy, missing| Replicas {
            slot,
            healthy,
            corrupt: 0,
            missing,
            unknown: 0,
            repaired: missing,
        };
        let mut totals = Vec::new();
        add(&mut totals, vec![found(1, 2, 0), found(2, 1, 1)]);
        add(&mut totals, vec![found(2, 3, 1)]);
        assert_eq!(line(&totals[0]), "node 1: 2 healthy");
        assert_eq!(line(&totals[1]), "node 2: 4 healthy, 2 missing, 2 repaired");
        assert!(State::Damaged > State::Repaired);
    }
}
