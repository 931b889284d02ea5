//! `quorumfs join`: reads an invitation, and makes this machine a node, mounts the filesystem or provides
//! volumes.
//!
//! Invariants: an invitation never bootstraps a cluster, because the settings have `join`. It never replaces
//! a member, because the node is configured only after the cluster has confirmed its ID and that the slot is
//! free.

mod laptop;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use nix::unistd::{Uid, User};
use quorumfs_api::endpoints::{GetLayout, GetMembership, GetStatus};
use quorumfs_api::membership::check_spelling;
use quorumfs_api::status::StatusReport;
use quorumfs_api_client::{Connection, Node};
use quorumfs_local::invitation::{self, NodeString, Pasted};
use quorumfs_local::output::{print_result, say, say_aside};
use quorumfs_local::settings::{DEFAULT_FILE, Settings};
use quorumfs_local::{paste, system};
use quorumfs_runtime::Retry;
use quorumfs_runtime::invitation::Invitation;
use quorumfs_runtime::mount_string::MountString;
use serde_json::json;

use super::members;
use crate::setup::data_directory::DataDirectory;
use crate::setup::local_node::{self, LocalNode, NodeOptions, POLL_INTERVAL, query};
use crate::setup::redeem::Record;
use crate::setup::{hosts, mount, worker};

/// How long to wait for new voters before the members are shown. With much data, they get their votes later.
const VOTES_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Where to mount the filesystem, if the invitation is for a mount. A user's folders are mounted below
    /// it.
    #[arg(conflicts_with_all = ["http_port", "s3_port", "zone"])]
    pub directory: Option<String>,
    /// Honour setuid and setgid bits in the mount. Any client that can write to it can then become root on
    /// this machine.
    #[arg(long, requires = "directory")]
    pub suid: bool,
    /// Honour device files in the mount, with the same risk.
    #[arg(long, requires = "directory")]
    pub dev: bool,
    /// The local user who gets the files of the invitation's fixed owner, if it has one. The default is the
    /// user who runs sudo.
    #[arg(long, value_name = "NAME", requires = "directory")]
    pub user: Option<String>,
    #[command(flatten)]
    pub options: NodeOptions,
}

pub fn run(connection: &Connection, wanted: &JoinArgs, json: bool) -> anyhow::Result<()> {
    let is_secret = |word: &String| {
        [
            invitation::PREFIX,
            invitation::WORKER_PREFIX,
            Invitation::WORKER_PREFIX,
        ]
        .iter()
        .any(|prefix| word.starts_with(prefix))
            || MountString::is_secret(word)
    };
    ensure!(
        !wanted.directory.as_ref().is_some_and(is_secret),
        "other users can see a command's arguments; omit the invitation, and paste it when the command asks for it"
    );
    system::require_local_root(&connection.config)?;
    let invitation =
        Pasted::decode(&paste::read().context("cannot read the invitation from standard input")?)?;
    let require_no_directory = || {
        ensure!(
            wanted.directory.is_none(),
            "this invitation is for container volumes; omit the directory"
        );
        Ok(())
    };
    let as_worker = match &invitation {
        Pasted::Worker(long) => Some(require_no_directory().and_then(|()| worker::join_long(long))?),
        Pasted::Short(short) if short.is_worker => {
            Some(require_no_directory().and_then(|()| worker::join(short))?)
        }
        _ => None,
    };
    if let Some(message) = as_worker {
        print_result(json, json!({"message": message}), &message);
        return Ok(());
    }
    if let Some(directory) = &wanted.directory {
        let owner = local_owner(wanted.user.as_deref())?;
        let mut flags = vec![
            if wanted.suid { "suid" } else { "nosuid" },
            if wanted.dev { "dev" } else { "nodev" },
        ];
        flags.extend(owner.as_deref());
        if let Pasted::User(invitation) = &invitation {
            if owner.is_none() {
                say_aside!(
                    "only root can use the folders, unless a local user has the same ID; name one with --user"
                );
            }
            let directories = laptop::set_up(invitation, directory, &flags)?;
            let text = format!("Mounted, now and at boot: {}", directories.join(", "));
            print_result(json, json!({"directories": directories}), &text);
            return Ok(());
        }
        let directory = mount::set_up(&invitation, directory, &flags)?;
        let text = format!("{directory} is mounted, and /etc/fstab mounts it at boot.");
        print_result(json, json!({"directory": directory}), &text);
        return Ok(());
    }
    let slot = join_as_node(invitation, &wanted.options)?;
    if !json {
        say!("This machine is node {slot} of the cluster.");
    }
    let node = local_node::client()?;
    let retry = Retry::every(POLL_INTERVAL).within(VOTES_TIMEOUT);
    while awaits_votes(&node)? && retry.again_blocking() {}
    members::run(&node, None, json)
}

/// Returns the mount option that shows a token's fixed owner as the user `name`, or as the caller of sudo.
fn local_owner(name: Option<&str>) -> anyhow::Result<Option<String>> {
    let user = match name {
        Some(name) => {
            let user = User::from_name(name)?.filter(|user| !user.uid.is_root());
            Some(user.with_context(|| {
                format!("--user needs an ordinary user of this machine, and '{name}' is none")
            })?)
        }
        None => {
            let uid = std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse().ok());
            uid.filter(|uid| *uid != 0)
                .and_then(|uid| User::from_uid(Uid::from_raw(uid)).ok()?)
        }
    };
    Ok(user.map(|user| format!("local-owner={}:{}", user.uid, user.gid)))
}

fn awaits_votes(node: &Node) -> anyhow::Result<bool> {
    let membership = query(node, GetMembership)?;
    Ok(membership.members.len() >= 3 && membership.failures_tolerated == 0)
}

/// Returns the node's slot.
fn join_as_node(invitation: Pasted, options: &NodeOptions) -> anyhow::Result<u16> {
    let _lock = system::lock()?;
    let find = |host: &str| {
        ensure!(
            hosts::is_own(host)?,
            "this invitation is for {host}, which is another machine; each node needs its own"
        );
        LocalNode::find()
    };
    match invitation {
        Pasted::Node(mut string) => {
            become_node(find(hosts::split(&string.address)?.0)?, &mut string, options)?;
            Ok(string.slot)
        }
        Pasted::Short(
            ref short @ Invitation {
                host: Some(ref host), ..
            },
        ) => {
            let local = find(host)?;
            let record = Record::of(short);
            let mut string = match record.node()? {
                Some(string) => string,
                None if local.data.identity()?.cluster.is_some() => bail!(
                    "this machine has joined a cluster with another invitation; {}",
                    how_to_clear(&local)
                ),
                None => record.redeem_node()?,
            };
            become_node(local, &mut string, options)?;
            let slot = string.slot;
            record.finish_node(string)?;
            Ok(slot)
        }
        _ => bail!("this invitation is for a mount; say where, as in `quorumfs join /mnt/shared`"),
    }
}

fn how_to_clear(local: &LocalNode) -> String {
    let path = local.data.0.display();
    format!(
        "run `quorumfs leave --cluster`, and repeat the command. If data remains in {path}, stop the node and move the data \
         away; keep it, because it may be the only replica of some files"
    )
}

fn become_node(
    mut local: LocalNode,
    invitation: &mut NodeString,
    options: &NodeOptions,
) -> anyhow::Result<()> {
    let slot = invitation.slot;
    let identity = local.data.identity()?;
    let remedy = how_to_clear(&local);
    let is_used = invitation.credentials.key.is_empty();
    // A member may have replaced its key and its CA since it joined.
    let installed = local_node::installed_credentials()?;
    let keeps_credentials = installed.is_some() && identity.cluster.is_some();
    ensure!(
        keeps_credentials || !is_used,
        "this invitation was already used, and an invitation never replaces a member; if this node has lost its data or its key, \
         remove it with `quorumfs members remove`, and then get a new invitation"
    );
    if keeps_credentials && let Some(installed) = installed {
        invitation.credentials = installed;
        // All of the invitation's members may have been replaced too.
        invitation
            .http
            .extend(Settings::read(DEFAULT_FILE.as_ref())?.and_then(|own| own.http));
        invitation.http.dedup();
        // A disaster recovery changes the ID of the cluster that this machine has joined.
        if is_used && let Some(cluster) = identity.cluster.clone() {
            invitation.cluster = cluster;
        }
    }
    let invitation = &*invitation;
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
        if let Some(zone) = &options.zone {
            let nodes = local_node::client_with(&invitation.http, &invitation.credentials)?;
            let ask = |address: &String| query(&nodes.at(address), GetLayout).ok();
            let members = invitation
                .http
                .iter()
                .find_map(ask)
                .map_or(Vec::new(), |layout| layout.members);
            let zones = Vec::from_iter(members.iter().filter_map(|member| member.zone.as_deref()));
            check_spelling(zone, &zones).map_err(anyhow::Error::msg)?;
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
            let credentials = (!keeps_credentials).then_some(&invitation.credentials);
            local.configure(settings(invitation, &status, options)?, credentials)?;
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
    invitation: &NodeString,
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

/// Returns the status of a member of the invitation's cluster. With `is_current`, that member must be in
/// touch with a majority.
fn cluster_status(invitation: &NodeString, is_current: bool) -> anyhow::Result<StatusReport> {
    let nodes = local_node::client_with(&invitation.http, &invitation.credentials)?;
    let mut problems = Vec::new();
    for address in &invitation.http {
        let node = nodes.at(address);
        let ready = if is_current {
            local_node::confirm_quorum(&node)
        } else {
            Ok(())
        };
        problems.push(match ready.and_then(|()| query(&node, GetStatus)) {
            Ok(status) if status.health.as_ref().is_some_and(|health| health.removed) => {
                format!("{address} was removed from the cluster")
            }
            Ok(status) if status.members.is_empty() => format!("{address} is still starting"),
            Ok(status) if status.cluster_id.as_ref() == Some(&invitation.cluster) => return Ok(status),
            Ok(_) => format!("{address} now belongs to another cluster, so you need a new invitation"),
            Err(error) => format!("{error:#}"),
        });
    }
    bail!(
        "cannot reach the cluster (check its status, its host names and the firewall, and that the invitation is for it): {}",
        problems.join("; ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixed_owner_is_shown_only_as_an_ordinary_user() {
        let nobody = User::from_name("nobody").unwrap().unwrap();
        let option = format!("local-owner={}:{}", nobody.uid, nobody.gid);
        assert_eq!(local_owner(Some("nobody")).unwrap(), Some(option));
        for name in ["root", "no such user"] {
            assert!(local_owner(Some(name)).unwrap_err().to_string().contains(name));
        }
    }
}
