//! `quorumfs verify`: has every node verify its replicas of a file.

use std::process::ExitCode;

use clap::Args;
use itertools::Itertools as _;
use quorumfs_api::endpoints::VerifyFile;
use quorumfs_api::healing::{FileState, NodeResult, VerifyRequest};
use quorumfs_api_client::Node;
use quorumfs_local::exit_codes::attention_if;
use quorumfs_local::output::{printable, say};
use quorumfs_local::progress;

#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// Path from the root of the filesystem.
    pub path: String,
}

/// Verifies the file at `path` and prints each node's results.
pub fn run(node: &Node, path: &str, json: bool) -> anyhow::Result<ExitCode> {
    let mut from = 0;
    let mut worst = FileState::Healthy;
    let mut totals: Vec<NodeResult> = Vec::new();
    let bar = progress::of_bytes(None);
    // A large file takes several requests.
    loop {
        let response = node.reply(VerifyFile {
            body: &VerifyRequest {
                file_path: path.into(),
                from,
            },
        })?;
        if json {
            say!("{}", response.json);
        }
        let result = response.decode()?;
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
    Ok(attention_if(matches!(
        worst,
        FileState::Degraded | FileState::Damaged
    )))
}

fn add(totals: &mut Vec<NodeResult>, nodes: Vec<NodeResult>) {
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
        total.error = total.error.take().or(found.error);
    }
}

fn line(copies: &NodeResult) -> String {
    let counts = [
        (copies.healthy, "healthy"),
        (copies.corrupt, "corrupt"),
        (copies.missing, "missing"),
        (copies.unknown, "not checked"),
        (copies.repaired, "repaired"),
    ];
    let shown = counts.iter().filter(|(count, _)| *count > 0);
    let shown = shown.map(|(count, what)| format!("{count} {what}")).join(", ");
    let why = copies
        .error
        .as_ref()
        .map(|error| format!(" ({})", printable(error)));
    format!(
        "node {}: {}{}",
        copies.slot,
        if shown.is_empty() {
            "no replicas assigned"
        } else {
            &shown
        },
        why.unwrap_or_default()
    )
}

fn sentence(state: FileState) -> &'static str {
    match state {
        FileState::Healthy => "All replicas are healthy.",
        FileState::Repaired => "Some replicas were corrupt or missing, and have been repaired.",
        FileState::Degraded => {
            "Some replicas are still corrupt or missing, or could not be checked; any others are healthy."
        }
        FileState::Damaged => "Part of the file has no healthy replica on any reachable node.",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_of_requests_are_summed() {
        let found = |slot, healthy, missing| NodeResult {
            slot,
            healthy,
            corrupt: 0,
            missing,
            unknown: 0,
            repaired: missing,
            error: None,
        };
        let mut totals = Vec::new();
        add(&mut totals, vec![found(1, 2, 0), found(2, 1, 1)]);
        add(&mut totals, vec![found(2, 3, 1)]);
        assert_eq!(line(&totals[0]), "node 1: 2 healthy");
        assert_eq!(line(&totals[1]), "node 2: 4 healthy, 2 missing, 2 repaired");
        let opening = NodeResult {
            unknown: 3,
            error: Some("the disk /a is still opening".into()),
            ..found(1, 0, 0)
        };
        add(&mut totals, vec![opening]);
        assert_eq!(
            line(&totals[0]),
            "node 1: 2 healthy, 3 not checked (the disk /a is still opening)"
        );
        assert!(FileState::Damaged > FileState::Repaired);
    }
}
