//! `quorumfs members`: lists and changes the cluster's membership.

use std::io::IsTerminal as _;

use anyhow::{bail, ensure};
use bytesize::ByteSize;
use clap::{Subcommand, value_parser};
use itertools::Itertools as _;
use quorumfs_api::endpoints::{
    AddMember, ChangeMember, GetLayout, GetMembership, RemoveMembers, SetMaintenance, SetReplicas,
    TransferLeader,
};
use quorumfs_api::membership::{
    AddRequest, MaintenanceRequest, MemberView, MembershipView, RemoveRequest, ReplicasRequest,
    SetMemberRequest, TransferRequest, TransferView,
};
use quorumfs_api_client::{Node, present};
use quorumfs_local::output::{confirm, print, say, say_aside, text_table};

use super::layout;
use super::status::survival_line;
use crate::values::{Setting, whole_seconds};

const REVOCATION: &str = "a node's certificate is revoked with its removal. A stolen node also knows the cluster's \
    keys: run `quorumfs stolen HOST`";

#[derive(Debug, Subcommand)]
pub enum MembersAction {
    /// Add a node that is waiting to join.
    Add {
        /// The node's gRPC address.
        #[arg(value_name = "HOST:PORT")]
        address: String,
    },
    /// Remove nodes, after re-replicating their data to the remaining ones.
    Remove {
        /// Host names or node IDs (slots).
        #[arg(required = true)]
        slots: Vec<String>,
        /// Cancel the removal of these nodes, which has not finished yet.
        #[arg(long)]
        cancel: bool,
        /// The nodes are permanently lost: remove them now, even if some data has no other replica.
        #[arg(long, conflicts_with = "cancel")]
        accept_loss: bool,
        /// Do not ask for confirmation if only two nodes remain, which cannot tolerate a failure.
        #[arg(long, short)]
        yes: bool,
    },
    /// Change a node's zone or weight. Data is rebalanced in the background.
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
    Set {
        /// Host name or node ID (slot).
        slot: String,
        /// Name of the room, rack or site whose nodes may fail together.
        #[arg(long, value_name = "NAME", group = "change")]
        zone: Option<String>,
        /// Take the node out of its zone.
        #[arg(long, group = "change", conflicts_with = "zone")]
        no_zone: bool,
        /// The size by which the node's share is computed, such as 2TB; `auto` follows its disks, and 0 makes
        /// it a witness.
        #[arg(long, value_name = "SIZE|auto", group = "change", value_parser = weight)]
        weight: Option<Setting<u64>>,
    },
    /// Announce planned work on a node, so that its absence does not cause a rebuild of its data.
    Maintenance {
        /// Host name or node ID (slot).
        slot: String,
        /// How long the maintenance lasts, such as 90m, 4h or 2d.
        #[arg(long = "for", value_name = "TIME", default_value = "24h", value_parser = whole_seconds)]
        seconds: u32,
        /// End the maintenance now.
        #[arg(long, conflicts_with = "seconds")]
        end: bool,
    },
    /// Set the number of replicas of file data.
    Replicas {
        /// Number of replicas. With fewer than three, the voters do not grow beyond three. The effective
        /// number is at least a majority of the voters, and at most the nodes that store data.
        #[arg(value_parser = value_parser!(u8).range(1..=9))]
        count: u8,
    },
    /// Transfer leadership to another node. Automatic transfers for priority or latency then pause for an
    /// hour.
    TransferLeader {
        /// Host name or node ID (slot) of the new leader; defaults to the most suitable other voter.
        slot: Option<String>,
    },
}

/// Returns the slot that `name` stands for. A number is always a slot, because the node need not be a member
/// any more.
fn slot_of(node: &Node, name: &str) -> anyhow::Result<u16> {
    name.parse()
        .or_else(|_| slot_among(&node.call(GetMembership)?.members, name))
}

/// Finds a member by its address, its host, or its host without the domain.
pub fn slot_among(members: &[MemberView], name: &str) -> anyhow::Result<u16> {
    let named = members
        .iter()
        .filter(|member| is_named(&member.grpc_address, name) || is_named(&member.http_address, name));
    match &named.map(|member| member.slot).dedup().collect_vec()[..] {
        [] => bail!("no node is named '{name}'; `quorumfs members` lists the nodes"),
        [slot] => Ok(*slot),
        slots => bail!(
            "several nodes are named '{name}'; give one of the IDs {}",
            slots.iter().join(", ")
        ),
    }
}

/// Whether `name` is `address`, its host, or its host without the domain.
fn is_named(address: &str, name: &str) -> bool {
    let host = quorumfs_proto::address::split(address).0;
    let short = host.split('.').next().unwrap_or(host);
    [address, host, host.trim_matches(['[', ']']), short]
        .iter()
        .any(|form| form.eq_ignore_ascii_case(name))
}

/// Asks before a removal leaves only two of the voters. A cluster without a layout table refuses that itself.
pub fn confirm_removal(node: &Node, slots: &[u16]) -> anyhow::Result<()> {
    const WARNING: &str = "only two nodes would remain, and they cannot tolerate a failure; to replace a node, first start the new one with --join";
    let MembershipView {
        mut members,
        failures_tolerated,
        ..
    } = node.call(GetMembership)?;
    if failures_tolerated == 0 {
        return Ok(());
    }
    let layout = node.call(GetLayout)?;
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
        return present(&node.reply(GetMembership)?, json, show);
    };
    let membership = match *action {
        MembersAction::Add { ref address } => node.reply(AddMember {
            body: &AddRequest {
                grpc_address: address.clone(),
            },
        }),
        MembersAction::Remove {
            ref slots,
            cancel,
            accept_loss,
            yes,
        } => {
            let slots: Vec<u16> = slots.iter().map(|name| slot_of(node, name)).try_collect()?;
            if !cancel && !yes {
                confirm_removal(node, &slots)?;
            }
            let request = RemoveRequest {
                slots: slots.iter().copied().collect(),
                cancel,
                accept_loss: accept_loss && !cancel,
            };
            let response = node.reply(RemoveMembers { body: &request })?;
            if !cancel && node.ca_file.is_some() {
                say_aside!("{REVOCATION}");
            }
            Ok(response)
        }
        MembersAction::Set {
            ref slot,
            ref zone,
            no_zone,
            ref weight,
        } => {
            let request = SetMemberRequest {
                slot: slot_of(node, slot)?,
                zone: (zone.is_some() || no_zone).then(|| zone.clone()),
                weight_bytes: weight.as_ref().map(|weight| weight.0),
            };
            return present(&node.reply(ChangeMember { body: &request })?, json, layout::show);
        }
        MembersAction::Maintenance {
            ref slot,
            seconds,
            end,
        } => {
            let request = MaintenanceRequest {
                slot: slot_of(node, slot)?,
                seconds: if end { 0 } else { seconds },
            };
            return present(
                &node.reply(SetMaintenance { body: &request })?,
                json,
                layout::show,
            );
        }
        MembersAction::Replicas { count } => node.reply(SetReplicas {
            body: &ReplicasRequest { replicas: count },
        }),
        MembersAction::TransferLeader { ref slot } => {
            let slot = slot.as_ref().map(|name| slot_of(node, name)).transpose()?;
            let response = node.reply(TransferLeader {
                body: &TransferRequest { slot },
            })?;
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
            (false, Some(true)) => "not yet",
            (false, _) => "no",
        };
        [
            member.slot.to_string(),
            votes.into(),
            member.grpc_address,
            member.http_address,
        ]
    });
    let headings = ["NODE", "VOTER", "GRPC", "HTTP"];
    print(&text_table(headings, rows));
    say!(
        "Node failures tolerated: {}; replicas of file data: {}",
        membership.failures_tolerated,
        membership.replica_count
    );
    if let Some(survival) = &membership.survives {
        say!("{}", survival_line(survival));
    }
    if let Some(warning) = membership.warning {
        say!("Warning: {warning}");
    }
    if let Some(removal) = membership.removal {
        say!("{removal}");
    }
}

fn weight(text: &str) -> Result<Setting<u64>, &'static str> {
    match (text, text.parse()) {
        ("auto", _) => Ok(Setting(None)),
        // A weight such as 0.5 must not be rounded down to that of a witness.
        (_, Ok(ByteSize(bytes))) if bytes > 0 || text == "0" => Ok(Setting(Some(bytes))),
        _ => Err("expected a size such as 500GB or 2TiB, `auto`, or 0 for a witness"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_selects_one_member() {
        let members =
            [(1, "a.x.org"), (2, "b.x.org"), (3, "b.y.org"), (4, "[fd00::1]")].map(|(slot, host)| {
                MemberView {
                    slot,
                    incarnation: String::new(),
                    grpc_address: format!("{host}:3030"),
                    http_address: format!("{host}:8081"),
                    voter: true,
                    awaits_vote: None,
                    behind_entries: None,
                }
            });
        let slots =
            ["A", "b.x.org", "b.y.org:8081", "fd00::1", "b", "c"].map(|name| slot_among(&members, name).ok());
        assert_eq!(slots, [Some(1), Some(2), Some(3), Some(4), None, None]);
    }

    #[test]
    fn only_zero_makes_a_witness() {
        assert_eq!(
            ["0", "2MB", "auto"].map(|text| weight(text).unwrap().0),
            [Some(0), Some(2_000_000), None]
        );
        assert!(weight("0.5").is_err());
    }
}
