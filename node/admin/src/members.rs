//! `quorumfs members`: lists and changes the cluster's membership.

use anyhow::Context as _;
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::arguments::MembersAction;
use crate::layout;
use crate::node::Node;
use crate::output::say;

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

pub fn run(node: &Node, action: Option<&MembersAction>, json: bool) -> anyhow::Result<()> {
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
