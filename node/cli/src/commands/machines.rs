//! `quorumfs machines`: lists the machines that the cluster knows, and begins or ends their fences.
//!
//! Machines name themselves, so no text of theirs is printed with its control characters.

use std::io::IsTerminal as _;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;
use itertools::Itertools as _;
use quorumfs_api::access::CredentialView;
use quorumfs_api::endpoints::{FenceMachine, ListMachines, UnfenceMachine};
use quorumfs_api::machines::{FenceReport, MachineView, select};
use quorumfs_api_client::{Connection, Node, present};
use quorumfs_local::exit_codes::attention_if;
use quorumfs_local::local_time::shown;
use quorumfs_local::output::{confirm, print, print_result, printable, say, say_aside, text_table};
use quorumfs_runtime::this_machine;

#[derive(Debug, Subcommand)]
pub enum MachinesAction {
    /// List the machines with their names, roles, credentials and last contact (the default).
    List,
    /// Print the ID of this machine.
    Id,
    /// Shut out all mounts and volumes of a machine, before you start its services on another one.
    ///
    /// The machine may be switched off, and can mount nothing until `unfence`. Changes that it does not
    /// commit within four seconds are lost. This is no defence against a thief; see `quorumfs stolen`.
    Fence {
        /// An ID, or a name, which selects every machine that has it.
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        machine: String,
        /// Do not ask if several machines have the name.
        #[arg(long)]
        yes: bool,
    },
    /// Let a machine mount again. First make sure that it does not start services that have moved.
    Unfence {
        /// An ID, or a name, which selects every machine that has it.
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        machine: String,
    },
}

pub fn run(connection: &Connection, action: Option<&MachinesAction>, json: bool) -> anyhow::Result<ExitCode> {
    let is_fencing = matches!(action, Some(MachinesAction::Fence { .. }));
    let response = match action.unwrap_or(&MachinesAction::List) {
        MachinesAction::List => {
            let listed = Node::of(connection)?.reply(ListMachines)?;
            return present(&listed, json, |all: Vec<_>| print(&listing(&all))).map(|()| ExitCode::SUCCESS);
        }
        MachinesAction::Id => {
            let this = this_machine::identify().with_context(|| {
                format!(
                    "cannot store this machine's key in {} or in your home directory",
                    this_machine::DIRECTORY
                )
            })?;
            let id = this.machine.id.to_string();
            print_result(json, serde_json::json!({"id": id}), &id);
            return Ok(ExitCode::SUCCESS);
        }
        MachinesAction::Fence { machine, yes } => {
            let node = Node::of(connection)?;
            agree(&node, machine, *yes)?;
            node.reply(FenceMachine { name: machine })?
        }
        MachinesAction::Unfence { machine } => {
            Node::of(connection)?.reply(UnfenceMachine { name: machine })?
        }
    };

    let is_complete = response.decode()?.gaps.is_empty();
    present(&response, json, |report: FenceReport| {
        for machine in report.machines.iter().filter(|machine| machine.id.is_some()) {
            let state = match (is_fencing, &machine.fenced) {
                (true, _) => "is fenced until `quorumfs machines unfence`",
                (_, Some(_)) => {
                    "can mount again. Its earlier mounts stay fenced, so unmount those first, and stop and start its containers"
                }
                (_, None) => "was not fenced",
            };
            say!("{} {state}.", printable(&machine.title()));
        }
        if !is_complete {
            say!(
                "The fence is incomplete:\n  {}",
                report.gaps.iter().map(|gap| printable(gap)).join("\n  ")
            );
        }
    })?;
    Ok(attention_if(!is_complete))
}

/// Shows the plan if this name may mean several machines, and fails if the user on a terminal declines it.
fn agree(node: &Node, name: &str, yes: bool) -> anyhow::Result<()> {
    let all = node.call(ListMachines)?;
    let known = Vec::from_iter(select(&all, name).into_iter().filter(|found| found.id.is_some()));
    if known.len() > 1 || known.iter().any(|found| found.hosts.len() > 1) {
        say_aside!(
            "the plan is to fence:\n  {}",
            known.iter().map(|found| printable(&found.title())).join("\n  ")
        );
        let is_agreed = yes
            || !std::io::stdin().is_terminal()
            || confirm(
                "An ID selects one of several namesakes, but clones with one ID count as one machine.",
            )?;
        ensure!(is_agreed, "nothing was changed");
    }
    Ok(())
}

fn listing(machines: &[MachineView]) -> String {
    let describe = |held: &CredentialView| match held.kind.as_str() {
        "node" => format!("node {}", held.id),
        "admin-token" => format!("admin-token of node {}", held.id),
        "authority" => "key of the CA".to_string(),
        kind => format!("{kind} {:?}", held.name),
    };
    let row = |machine: &MachineView| {
        [
            machine.names.join(", "),
            machine.id.clone().unwrap_or_else(|| "unknown".into()),
            machine.roles.join(", "),
            machine.last_contact.as_deref().map_or_else(|| "-".into(), shown),
            machine.credentials.iter().map(describe).unique().join(", "),
        ]
    };
    let headings = ["NAMES", "ID", "ROLES", "LAST CONTACT", "CREDENTIALS"];
    let mut text = text_table(headings, machines.iter().map(row));
    for machine in machines {
        if let Some(since) = &machine.fenced {
            text += &printable(&format!("{}: fenced since {}", machine.title(), shown(since)));
            text.push('\n');
        }
    }
    if machines.iter().any(|machine| machine.id.is_none()) {
        text += "Unknown machines are matched by name: their programs are not QuorumFS's, or have not connected yet.\n";
    }
    text
}
