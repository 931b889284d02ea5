//! `quorumfs members`: lists and changes the cluster's membership.

use std::io::IsTerminal as _;

use anyhow::ensure;
use quorumfs_api::membership::{
    AddRequest, LayoutView, MaintenanceRequest, MembershipView, RemoveRequest, ReplicasRequest,
    SetMemberRequest, TransferRequest, TransferView,
};

use crate::arguments::MembersAction;
use crate::layout;
use crate::node::{Node, present};
use crate::output::Column::Left;
use crate::output::{confirm, print, say, table};

/// Asks before a removal leaves only two of the voters. A cluster without a layout table refuses that itself.
fn confirm_removal(node: &Node, slots: &[u16]) -> anyhow::Result<()> {
    const WARNING: &str = "only two nodes would remain, and they cannot tolerate a failure; to replace a node, first start the new one with --join";
    let MembershipView {
        mut members,
        failures_tolerated,
        ..
    } = node.get("/membership")?;
    // An older release has neither this field nor `/layout`.
    if failures_tolerated == 0 || members.iter().any(|member| member.awaits_vote.is_none()) {
        return Ok(());
    }
    let layout: LayoutView = node.get("/layout")?;
    let is_leaving = |slot: u16| {
        layout
            .members
            .iter()
            .any(|record| record.slot == slot && record.state == "leaving")
    };
    members.retain(|member| !slots.contains(&member.slot) && !is_leaving(member.slot));
    members.dedup_by_key(|member| member.slot);
    if layout.enabled && members.len() == 2 && members.iter().all(|member| member.voter) {
        ensure!(
            std::io::stdin().is_terminal(),
            "{WARNING}, or confirm the removal with --yes"
        );
        ensure!(confirm(&format!("{WARNING}."))?, "nothing was removed");
    }
    Ok(())
}

pub fn run(node: &Node, action: Option<&MembersAction>, json: bool) -> anyhow::Result<()> {
    let Some(action) = action else {
        return present(&node.json("/membership")?, json, show);
    };
    let membership = match *action {
        MembersAction::Add { ref address } => node.post(
            "/membership/add",
            &AddRequest {
                grpc_address: address.clone(),
            },
        ),
        MembersAction::Remove {
            ref slots,
            cancel,
            accept_loss,
            yes,
        } => {
            if !cancel && !yes {
                confirm_removal(node, slots)?;
            }
            let request = RemoveRequest {
                slots: slots.iter().copied().collect(),
                cancel,
                accept_loss: accept_loss && !cancel,
            };
            node.post("/membership/remove", &request)
        }
        MembersAction::Set {
            slot,
            ref zone,
            no_zone,
            ref weight,
        } => {
            let request = SetMemberRequest {
                slot,
                zone: (zone.is_some() || no_zone).then(|| zone.clone()),
                weight_bytes: weight.as_ref().map(|weight| weight.0),
            };
            return present(&node.post("/membership/set", &request)?, json, layout::show);
        }
        MembersAction::Maintenance { slot, seconds, end } => {
            let request = MaintenanceRequest {
                slot,
                seconds: if end { 0 } else { seconds },
            };
            return present(
                &node.post("/membership/maintenance", &request)?,
                json,
                layout::show,
            );
        }
        MembersAction::Replicas { count } => {
            node.post("/membership/replicas", &ReplicasRequest { replicas: count })
        }
        MembersAction::TransferLeader { slot } => {
            let response = node.post("/membership/transfer-leader", &TransferRequest { slot })?;
            return present(&response, json, show_transfer);
        }
    };
    present(&membership?, json, show)
}

fn show_transfer(
    TransferView {
        leader,
        previous_leader,
    }: TransferView,
) {
    if leader == previous_leader {
        say!("Node {leader} is already the leader.");
    } else {
        say!("Leadership moved from node {previous_leader} to node {leader}.");
    }
}

fn show(membership: MembershipView) {
    let rows = membership.members.into_iter().map(|member| {
        let votes = match (member.voter, member.awaits_vote) {
            (true, _) => "yes",
            (false, Some(false)) => "no",
            // In older releases, every learner awaits its vote.
            (false, _) => "not yet",
        };
        [
            member.slot.to_string(),
            votes.into(),
            member.grpc_address,
            member.http_address,
        ]
    });
    let columns = [
        Left("NODE", 5),
        Left("VOTER", 8),
        Left("GRPC", 28),
        Left("HTTP", 0),
    ];
    print(&table(1, columns, rows));
    say!(
        "Node failures tolerated: {}; replicas of file data: {}",
        membership.failures_tolerated,
        membership.replica_count
    );
    if let Some(warning) = membership.warning {
        say!("Warning: {warning}");
    }
    if let Some(removal) = membership.removal {
        say!("{removal}");
    }
}
