//! `quorumfs join`: reads an invitation, and makes this machine a node or mounts the filesystem.
//!
//! Invariants: an invitation never bootstraps a cluster, because the settings have `join`. It never replaces a member, because the
//! node is configured only after the cluster has confirmed its ID and that the slot is free.

use std::collections::BTreeSet;
use std::io::{IsTerminal as _, Read as _};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use quorumfs_api::health::Ready;
use quorumfs_api::membership::MembershipView;
use quorumfs_api::status::StatusReport;
use quorumfs_runtime::Retry;
use quorumfs_runtime::mount_string::MountString;
use serde_json::json;

use super::data_directory::DataDirectory;
use super::invitation::{self, Invitation};
use super::local_node::{self, LocalNode, POLL_INTERVAL, query};
use super::{hosts, mount, system};
use crate::arguments::{Arguments, JoinArgs, NodeOptions};
use crate::members;
use crate::node::Node;
use crate::output::{complain, say};

/// How long to wait for new voters before the members are shown. With much data, they get their votes later.
const VOTES_TIMEOUT: Duration = Duration::from_secs(20);

pub fn run(arguments: &Arguments, wanted: &JoinArgs) -> anyhow::Result<()> {
    let is_secret =
        |word: &String| word.starts_with(invitation::PREFIX) || word.starts_with(MountString::PREFIX);
    ensure!(
        !wanted.directory.as_ref().is_some_and(is_secret),
        "other users can see a command's arguments; omit the invitation, and paste it when the command asks for it"
    );
    system::require_local_root(arguments)?;
    let text = read_invitation().context("cannot read the invitation from standard input")?;
    ensure!(
        !text.is_empty(),
        "standard input has no invitation; `quorumfs invite` on the first node prints one"
    );
    if text.starts_with(MountString::PREFIX) {
        let directory = wanted
            .directory
            .as_ref()
            .context("this invitation is for a mount; say where, as in `quorumfs join /mnt/shared`")?;
        let flags = [
            if wanted.suid { "suid" } else { "nosuid" },
            if wanted.dev { "dev" } else { "nodev" },
        ];
        let directory = mount::set_up(&MountString::decode(&text)?, directory, &flags)?;
        if arguments.json {
            say!("{}", json!({"directory": directory}));
        } else {
            say!("{directory} is mounted, and /etc/fstab mounts it at boot.");
        }
        return Ok(());
    }
    let invitation = Invitation::decode(&text)?;
    ensure!(
        wanted.directory.is_none(),
        "this invitation is for a node; omit the directory, or get another from `quorumfs invite NAME --mount`"
    );
    become_node(&invitation, &wanted.options)?;
    if !arguments.json {
        say!("This machine is node {} of the cluster.", invitation.slot);
    }
    let node = local_node::client()?;
    let retry = Retry::every(POLL_INTERVAL).within(VOTES_TIMEOUT);
    while awaits_votes(&node)? && retry.again_blocking() {}
    members::run(&node, None, arguments.json)
}

fn read_invitation() -> std::io::Result<String> {
    let (input, mut text) = (std::io::stdin(), String::new());
    if !input.is_terminal() {
        input.take(invitation::BYTES_MAX).read_to_string(&mut text)?;
    } else if console::Term::stderr().is_term() {
        complain!("paste the invitation, and press Enter (it is not shown):");
        text = console::Term::stderr().read_secure_line()?;
    } else {
        complain!("paste the invitation, and press Enter:");
        input.read_line(&mut text)?;
    }
    Ok(text.split_whitespace().collect())
}

fn awaits_votes(node: &Node) -> anyhow::Result<bool> {
    let membership: MembershipView = query(node, "/membership")?;
    Ok(membership.members.len() >= 3 && membership.failures_tolerated == 0)
}

fn become_node(invitation: &Invitation, options: &NodeOptions) -> anyhow::Result<()> {
    let (slot, (host, _)) = (invitation.slot, hosts::split(&invitation.address)?);
    ensure!(
        hosts::is_own(host)?,
        "this invitation is for {host}, which is another machine; each node needs its own"
    );
    let _lock = system::lock()?;
    let mut local = LocalNode::find()?;
    let identity = local.data.identity()?;
    let path = local.data.0.display().to_string();
    let remedy =
        format!("if its data is no longer needed, stop the node, empty {path}, and repeat the command");
    if let Some(cluster) = &identity.cluster {
        ensure!(
            *cluster == invitation.cluster,
            "this machine is a node of another cluster; {remedy}"
        );
        ensure!(
            identity.slot == Some(slot),
            "this machine has joined with another invitation; {remedy}"
        );
        if local.address().is_some() {
            // The cluster may need this member for its majority.
            local.service.start()?;
        }
    }
    let status = cluster_status(invitation, identity.cluster.is_none())?;
    let is_member = has_admitted(&status, &local.data)?;
    if !is_member {
        ensure!(
            identity.cluster.is_none(),
            "the cluster does not list this node as a member any more; {remedy}"
        );
        if let Some(member) = status
            .members
            .iter()
            .find(|member| member.slot == slot || member.grpc_address == invitation.address)
        {
            bail!(
                "{} is already node {}, and an invitation never replaces a member; if that node is lost, run `quorumfs members \
                 remove {1}`, and then get a new invitation",
                member.grpc_address,
                member.slot
            );
        }
    }
    let data = DataDirectory(local.data.0.clone());
    let may_undo = || {
        let has_started = data.identity()?.incarnation.is_some();
        ensure!(
            !has_started || !has_admitted(&cluster_status(invitation, true)?, &data)?,
            "the cluster has already admitted this node"
        );
        Ok(())
    };
    if !is_member {
        local.undo(may_undo)?;
    }
    let mut attempt = || {
        if local.address().is_none() {
            local.configure(settings(invitation, &status, options)?, &invitation.credentials)?;
        }
        local.start()
    };
    attempt().map_err(|error| system::after_undo(&error, local.undo(may_undo)))?;
    local.service.warn_if_unmanaged();
    Ok(())
}

fn has_admitted(status: &StatusReport, data: &DataDirectory) -> anyhow::Result<bool> {
    let number = |text: &str| u64::from_str_radix(text, 16).ok();
    let own = data.identity()?.incarnation.as_deref().and_then(number);
    Ok(own.is_some()
        && status
            .members
            .iter()
            .any(|member| number(&member.incarnation) == own))
}

fn settings(
    invitation: &Invitation,
    status: &StatusReport,
    options: &NodeOptions,
) -> anyhow::Result<toml::Table> {
    let (peer, _) = hosts::split(&status.node.grpc_address)?;
    let mut settings = local_node::settings(invitation.slot, &invitation.address, Some(peer), options)?;
    let mut peers = BTreeSet::from_iter(status.members.iter().map(|member| member.grpc_address.clone()));
    peers.extend(invitation.invited.iter().cloned());
    peers.remove(&invitation.address);
    settings.insert("join".into(), Vec::from_iter(peers).into());
    if invitation.witness {
        settings.insert("witness".into(), true.into());
    }
    Ok(settings)
}

/// Returns the status of a member of the invitation's cluster. With `is_current`, that member must be in touch with a majority.
fn cluster_status(invitation: &Invitation, is_current: bool) -> anyhow::Result<StatusReport> {
    let nodes = local_node::client_with(&invitation.http, &invitation.credentials)?;
    let mut problems = Vec::new();
    for address in &invitation.http {
        let node = nodes.at(address);
        let ready = if is_current {
            query::<Ready>(&node, "/readyz").map(drop)
        } else {
            Ok(())
        };
        problems.push(
            match ready.and_then(|()| query::<StatusReport>(&node, "/status")) {
                Ok(status) if status.members.is_empty() => format!("{address} is still starting"),
                Ok(status) if status.cluster_id.as_ref() == Some(&invitation.cluster) => return Ok(status),
                Ok(_) => format!("{address} now belongs to another cluster, so you need a new invitation"),
                Err(error) => format!("{error:#}"),
            },
        );
    }
    bail!(
        "cannot reach the cluster (check its status, its host names and the firewall, and that the invitation is for it): {}",
        problems.join("; ")
    )
}
