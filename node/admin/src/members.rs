//! `quorumfs members`: lists and changes the cluster's membership.

use std::io::IsTerminal as _;

use anyhow::{Context as _, ensure};
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::arguments::MembersAction;
use crate::layout;
use crate::node::Node;
use crate::output::{confirm, say};

#[derive(Deserialize)]
struct Membership {
    members: Vec<Member>,
    failures_tolerated: usize,
    copies: usize,
    removal: Option<String>,
    warning: Option<String>,
}

#[derive(Deserialize)]
struct Member {
    slot: u16,
    grpc_address: String,
    http_address: String,
    voter: bool,
    /// Absent in older releases, where every learner does.
    awaits_vote: Option<bool>,
}

#[derive(Deserialize)]
struct Transfer {
    leader: u16,
    previous_leader: u16,
}

/// Asks before a removal leaves only two of the voters. A cluster without a layout table refuses that itself.
fn confirm_removal(node: &Node, slots: &[u16]) -> anyhow::Result<()> {
    const WARNING: &str = "only two nodes would remain, and they cannot tolerate a failure; to replace a node, first start the new one with --join";
    let Membership {
        mut members,
        failures_tolerated,
        ..
    } = node.get("/membership")?;
    // An older release has neither this field nor `/layout`.
    if failures_tolerated == 0 || members.iter().any(|member| member.awaits_vote.is_none()) {
        return Ok(());
    }
    let layout: Value = node.get("/layout")?;
    let is_leaving = |slot: u16| {
        let mut records = layout["members"].as_array().into_iter().flatten();
        records.any(|record| record["slot"] == slot && record["state"] == "leaving")
    };
    members.retain(|member| !slots.contains(&member.slot) && !is_leaving(member.slot));
    members.dedup_by_key(|member| member.slot);
    if layout["enabled"] == true && members.len() == 2 && members.iter().all(|member| member.voter) {
        ensure!(
            std::io::stdin().is_terminal(),
            "{WARNING}, or confirm the removal with --yes"
        );
        ensure!(confirm(&format!("{WARNING}."))?, "nothing was removed");
    }
    Ok(())
}

pub fn run(node: &Node, action: Option<&MembersAction>, json: bool) -> anyhow::Result<()> {
    if let Some(MembersAction::Remove {
        slots,
        cancel: false,
        yes: false,
        ..
    }) = action
    {
        confirm_removal(node, slots)?;
    }
    let change = |path: &str, body: Value| node.send_json(&Method::POST, path, Some(&body));
    let response = match action {
        None => node.send(&Method::GET, "/membership")?,
        Some(MembersAction::Add { address }) => change("/membership/add", json!({"grpc_address": address}))?,
        Some(MembersAction::Remove {
            slots, cancel: true, ..
        }) => change("/membership/remove", json!({"slots": slots, "cancel": true}))?,
        Some(MembersAction::Remove {
            slots,
            accept_loss: true,
            ..
        }) => change("/membership/remove", json!({"slots": slots, "accept_loss": true}))?,
        Some(MembersAction::Remove { slots, .. }) => change("/membership/remove", json!({"slots": slots}))?,
        Some(MembersAction::Set {
            slot,
            zone,
            no_zone,
            weight,
        }) => {
            let mut body = json!({"slot": slot});
            if zone.is_some() || *no_zone {
                body["zone"] = json!(zone);
            }
            if let Some(weight) = weight {
                body["weight_bytes"] = json!(weight.0);
            }
            return layout::change(node, "/membership/set", &body, json);
        }
        Some(MembersAction::Maintenance { slot, seconds, end }) => {
            let body = json!({"slot": slot, "seconds": if *end { 0 } else { *seconds }});
            return layout::change(node, "/membership/maintenance", &body, json);
        }
        Some(MembersAction::Replicas { count }) => {
            change("/membership/replicas", json!({"replicas": count}))?
        }
        Some(MembersAction::TransferLeader { slot }) => {
            change("/membership/transfer-leader", json!({"slot": slot}))?
        }
    };
    let response: Value = response.json().context("cannot parse the membership response")?;
    if json {
        say!("{response}");
        return Ok(());
    }
    if let Some(MembersAction::TransferLeader { .. }) = action {
        let Transfer {
            leader,
            previous_leader,
        } = serde_json::from_value(response).context("cannot parse the leadership transfer response")?;
        if leader == previous_leader {
            say!("Node {leader} is already the leader.");
        } else {
            say!("Leadership moved from node {previous_leader} to node {leader}.");
        }
        return Ok(());
    }
    let shown: Membership =
        serde_json::from_value(response).context("cannot parse the membership response")?;
    say!("{:<5} {:<8} {:<28} HTTP", "NODE", "VOTER", "GRPC");
    for member in &shown.members {
        let (slot, grpc, http) = (member.slot, &member.grpc_address, &member.http_address);
        let votes = match (member.voter, member.awaits_vote) {
            (true, _) => "yes",
            (false, Some(false)) => "no",
            (false, _) => "not yet",
        };
        say!("{slot:<5} {votes:<8} {grpc:<28} {http}");
    }
    say!(
        "Node failures tolerated: {}; replicas of file data: {}",
        shown.failures_tolerated,
        shown.copies
    );
    if let Some(warning) = shown.warning {
        say!("Warning: {warning}");
    }
    if let Some(removal) = shown.removal {
        say!("{removal}");
    }
    Ok(())
}
