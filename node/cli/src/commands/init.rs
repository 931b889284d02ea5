//! `quorumfs init`: creates the CA and a cluster of one node, and invites the other nodes.
//!
//! Invariants: a machine that has belonged to a cluster never bootstraps another, even if its settings and
//! its data are gone, and neither does one that is given the host of a running node. The cluster gets the key
//! of a CA only if this command has created that CA for it.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Args, value_parser};
use quorumfs_api::endpoints::{AdoptAuthority, GetStatus};
use quorumfs_api::identities::AdoptRequest;
use quorumfs_api_client::Connection;
use quorumfs_local::output::{print_json, say, say_aside};
use quorumfs_local::settings::{CA_DIRECTORY, DEFAULT_FILE};
use quorumfs_local::system;
use quorumfs_runtime::Retry;
use serde_json::json;

use super::invite::{self, Form, Guest};
use super::{doctor, tls};
use crate::setup::hosts::{self, host};
use crate::setup::local_node::{self, LocalNode, NodeOptions, POLL_INTERVAL, TLS_DIRECTORY, query};
use crate::setup::probe;

/// Marks a CA that this command has created, until the cluster has its key.
const HAND_OVER_FILE: &str = "hand-over";
/// How long a new cluster may take to reach its feature level.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Args)]
pub struct InitArgs {
    /// Names or IP addresses of the nodes. If this machine is not among them, it is added.
    #[arg(value_name = "HOST", value_parser = host)]
    pub hosts: Vec<String>,
    /// Also invite this machine, as a node that votes but normally stores no file data.
    #[arg(long, value_name = "HOST", value_parser = host)]
    pub witness: Vec<String>,
    /// The port on which all nodes serve each other and the mounts.
    #[arg(long, value_name = "PORT", default_value_t = 3030, value_parser = value_parser!(u16).range(1..))]
    pub grpc_port: u16,
    #[command(flatten)]
    pub options: NodeOptions,
}

pub fn run(connection: &Connection, wanted: &InitArgs, json: bool) -> anyhow::Result<()> {
    system::require_local_root(&connection.config)?;
    let _lock = system::lock()?;
    let mut local = LocalNode::find()?;
    let (named, mut guests) = sort_hosts(wanted)?;
    let had_settings = local.address().is_some();
    let exists = local.data.identity()?.cluster.is_some() || local.file.generated.contains_key("join");
    let is_new = !((exists && had_settings) || has_had_cluster(&local)?);
    if exists && let Some(address) = local.address() {
        ensure!(
            Path::new(CA_DIRECTORY).exists(),
            "this machine already belongs to a cluster; `quorumfs invite HOST` adds further nodes"
        );
        say_aside!("this machine is already the node {address}, and keeps its settings in {DEFAULT_FILE}");
        if local.data.identity()?.cluster.is_none() {
            say_aside!(
                "its data directory is empty, so it rejoins its peers. {}",
                how_to_start_over(&local)
            );
        }
        local.start()?;
    } else if !is_new {
        reinstall(&mut local, named, &guests, wanted)?;
    } else {
        let peer = guests.first().map(|guest| guest.host.as_str());
        let own = named.map_or_else(|| hosts::own_name(peer), Ok)?;
        for guest in &guests {
            hosts::check_peer(&own, &guest.host)?;
        }
        refuse_other_clusters(&guests, wanted, |_| false)?;
        bootstrap(&mut local, &own, peer, wanted)?;
    }
    let status = query(&local_node::client()?, GetStatus)?;
    record_cluster()?;
    hand_over_ca().context("cannot give the cluster the key of its CA; repeat the command")?;
    if status.members.len() > 1 && !had_settings {
        // Members may have joined without an invitation from this machine.
        invite::record_peers(&status, Vec::new())?;
    }
    guests.retain(|guest| guest.slot_in(&status).is_none());
    if !is_new {
        // A guest that is still joining is no member yet, but already has a certificate of this cluster.
        let node = local_node::client()?;
        refuse_other_clusters(&guests, wanted, |address| {
            query(&node.at(address), GetStatus)
                .is_ok_and(|other| other.cluster_id.is_none() || other.cluster_id == status.cluster_id)
        })?;
    }
    let invitations = invite::nodes(CA_DIRECTORY.as_ref(), &guests, Form::Short)?;
    local.service.warn_if_unmanaged();
    let invitations = guests.iter().map(|guest| &guest.host).zip(invitations);
    if json {
        let invitations = std::collections::BTreeMap::from_iter(invitations);
        print_json(json!({"cluster_id": status.cluster_id, "invitations": invitations}));
        return Ok(());
    }
    if invite::cluster_has_key(&local_node::client()?)? {
        say!("The cluster is running.");
    } else {
        say!("The cluster is running. Back up {CA_DIRECTORY}, which has the key of its CA.");
    }
    for (host, invitation) in invitations {
        say!(
            "\nOn {host}, run `quorumfs join` as root, and paste this line. {}\n\n{invitation}",
            invite::caution(&invitation, Form::Short)
        );
    }
    say!(
        "\nThen, on this machine:\n  \
         quorumfs invite NAME --mount               lets a machine mount the filesystem\n  \
         quorumfs invite HOST                       adds a node; three survive the failure of one\n  \
         quorumfs status                            shows the cluster's health\n  \
         quorumfs token create NAME --scope admin   lets you log in at https://{}/",
        status.node.http_address
    );
    Ok(())
}

/// Returns the host that is this machine, and the others.
fn sort_hosts(wanted: &InitArgs) -> anyhow::Result<(Option<String>, Vec<Guest>)> {
    let mut own = None;
    let mut guests = Vec::<Guest>::new();
    for host in wanted.hosts.iter().chain(&wanted.witness) {
        let witness = wanted.witness.contains(host);
        if own.is_none() && hosts::is_own(host)? {
            ensure!(
                !witness,
                "the first node cannot be a witness; run this command on a machine that stores data"
            );
            own = Some(host.clone());
        } else if guests.iter().all(|guest| guest.host != *host) {
            guests.push(Guest {
                host: host.clone(),
                witness,
            });
        }
    }
    Ok((own, guests))
}

/// Fails if a guest runs a node, unless `is_ours` recognizes that by its HTTP address.
fn refuse_other_clusters(
    guests: &[Guest],
    wanted: &InitArgs,
    is_ours: impl Fn(&str) -> bool,
) -> anyhow::Result<()> {
    let names = Vec::from_iter(guests.iter().map(|guest| guest.host.as_str()));
    let ports = [wanted.options.http_port, DEFAULT_HTTP_PORT];
    for host in probe::with_node(&names, wanted.grpc_port, ports) {
        ensure!(
            ports.iter().any(|port| is_ours(&hosts::address(host, *port))),
            "{host} already runs a node of another cluster. To add this machine to that cluster, run `quorumfs invite` on \
             {host}, and `quorumfs join` here. Otherwise omit {host}, or first run `quorumfs leave --cluster` there"
        );
    }
    Ok(())
}

fn bootstrap(local: &mut LocalNode, own: &str, peer: Option<&str>, wanted: &InitArgs) -> anyhow::Result<()> {
    let address = hosts::address(own, wanted.grpc_port);
    let mut settings = local_node::settings(1, &address, peer, &wanted.options)?;
    settings.insert("members".into(), vec![address].into());
    local
        .undo(|| Ok(()))
        .context("cannot create a cluster until the old data is moved away")?;
    let ca = Path::new(CA_DIRECTORY);
    let is_new_ca = !ca.exists();
    if is_new_ca {
        create_ca(ca).with_context(|| format!("cannot create the CA in {CA_DIRECTORY}"))?;
    } else {
        fs::set_permissions(ca, fs::Permissions::from_mode(0o700))?;
        say_aside!(
            "using the CA in {CA_DIRECTORY}; the certificates that it has issued are valid for the new cluster too"
        );
    }
    let started = invite::credentials(ca, own)
        .and_then(|credentials| local.configure(settings, Some(&credentials)))
        .and_then(|()| local.start());
    started.map_err(|error| {
        let mut undone = local.undo(|| Ok(()));
        if is_new_ca && undone.is_ok() {
            undone = fs::remove_dir_all(ca).context(CA_DIRECTORY);
        }
        system::after_undo(&error, undone)
    })
}

/// Creates the directory atomically, so that an interruption cannot leave a key without its certificate.
fn create_ca(directory: &Path) -> anyhow::Result<()> {
    let parent = directory.parent().context("it has no parent")?;
    let draft = tempfile::Builder::new()
        .permissions(fs::Permissions::from_mode(0o700))
        .tempdir_in(parent)?;
    tls::create_ca(draft.path())?;
    system::rewrite(draft.path().join(HAND_OVER_FILE), "")?;
    fs::rename(draft.path(), directory)?;
    Ok(fs::File::open(parent)?.sync_all()?)
}

/// Lets every node issue certificates, if the CA was created for this cluster.
fn hand_over_ca() -> anyhow::Result<()> {
    let ca = Path::new(CA_DIRECTORY);
    let node = local_node::client()?;
    let marker = ca.join(HAND_OVER_FILE);
    let retry = Retry::every(POLL_INTERVAL).within(LEVEL_TIMEOUT);
    if marker.exists() && !invite::cluster_has_key(&node)? {
        let request = AdoptRequest {
            reserved_slots: Vec::new(),
            key: system::read(ca.join(tls::CA_KEY))?,
        };
        while let Err(error) = node.reply(AdoptAuthority { body: &request }) {
            ensure!(retry.again_blocking(), error);
        }
    }
    system::remove(&marker)
}

/// The defaults of `--grpc-port` and `--http-port`. They give way to the ports with which the cluster was
/// created.
const DEFAULT_GRPC_PORT: u16 = 3030;
const DEFAULT_HTTP_PORT: u16 = 8081;

/// Whether this machine has belonged to a cluster. The remains of an interrupted `init` do not count.
fn has_had_cluster(local: &LocalNode) -> anyhow::Result<bool> {
    let ca = Path::new(CA_DIRECTORY);
    Ok(local.data.identity()?.cluster.is_some()
        || ca.join(tls::SLOTS_FILE).exists()
        || (!ca.exists() && local_node::installed_credentials()?.is_some()))
}

/// Records for [`has_had_cluster`] that the cluster exists.
fn record_cluster() -> anyhow::Result<()> {
    let file = Path::new(CA_DIRECTORY).join(tls::SLOTS_FILE);
    if !file.exists() {
        system::rewrite(file, "")?;
    }
    Ok(())
}

/// Explains how to give up the old cluster.
fn how_to_start_over(local: &LocalNode) -> String {
    format!(
        "For a new cluster instead, stop the node, delete any generated settings in {DEFAULT_FILE}, and move \
         {CA_DIRECTORY}, {TLS_DIRECTORY} and the contents of {} away. Keep them, because the old cluster may need them.",
        local.data.0.display()
    )
}

/// Sets up a machine that has belonged to a cluster but has lost its settings, as after a purge. `named` is
/// its name, if the command has it.
///
/// These settings never bootstrap a cluster, because either the data directory already has one, or they have
/// `join`. A failure removes neither data nor keys.
fn reinstall(
    local: &mut LocalNode,
    named: Option<String>,
    guests: &[Guest],
    wanted: &InitArgs,
) -> anyhow::Result<()> {
    let ca = Path::new(CA_DIRECTORY);
    let start_over = how_to_start_over(local);
    ensure!(
        ca.exists(),
        "this machine already belongs to a cluster; restore {DEFAULT_FILE}, or repeat `quorumfs join` with its invitation. {start_over}"
    );
    let identity = local.data.identity()?;
    let slots = tls::reserved_slots(ca)?;
    let mut own = named;
    let mut port = wanted.grpc_port;
    let mut options = NodeOptions {
        zone: wanted.options.zone.clone(),
        ..wanted.options
    };
    if let Some(initial) = identity
        .members
        .iter()
        .find(|member| Some(member.slot) == identity.slot)
    {
        let (host, initial_port) = hosts::split(&initial.grpc)?;
        own.get_or_insert_with(|| host.to_string());
        if port == DEFAULT_GRPC_PORT {
            port = initial_port;
        }
        if options.http_port == DEFAULT_HTTP_PORT {
            options.http_port = hosts::split(&initial.http)?.1;
        }
    }
    // The name of a machine that has left may no longer resolve.
    let others = slots.keys().chain(guests.iter().map(|guest| &guest.host));
    let others = BTreeSet::from_iter(others.filter(|host| matches!(hosts::is_own(host), Ok(false))));
    let peer = others.first().map(|host| host.as_str());
    let peers = Vec::from_iter(others.iter().map(|host| hosts::address(host, port)));
    let own = own.map_or_else(|| hosts::own_name(peer), Ok)?;
    let data = local.data.0.display();
    if identity.cluster.is_some() {
        say_aside!(
            "{data} has the data of a cluster, so its node is set up again; add your own settings to {DEFAULT_FILE} again"
        );
    } else {
        ensure!(
            ca.join(format!("{own}.pem")).exists() && doctor::require_reachable(&peers).is_ok(),
            "{CA_DIRECTORY} belongs to an existing cluster, but {data} does not have its data, and {own} finds no node to rejoin. \
             Mount the data's disk, set `data` in {DEFAULT_FILE}, or start the other nodes; then repeat the command. {start_over}"
        );
        say_aside!("{data} does not have this node's data, so the node rejoins its peers");
    }
    // Only the first node had no invitation.
    let slot = identity.slot.or_else(|| slots.get(&own).copied()).unwrap_or(1);
    let address = hosts::address(&own, port);
    let mut settings = local_node::settings(slot, &address, peer, &options)?;
    if peers.is_empty() {
        settings.insert("members".into(), vec![address].into());
    } else {
        settings.insert("join".into(), peers.into());
    }
    // The installed files may have been renewed.
    let is_missing = local_node::installed_credentials()?.is_none();
    let credentials = is_missing.then(|| invite::credentials(ca, &own)).transpose()?;
    local.configure(settings, credentials.as_ref())?;
    local.start().map_err(|error| {
        let mut undo = || {
            ensure!(!local.service.is_running(), "the cluster may need this node");
            local.service.stop()?;
            local.remove_settings()
        };
        system::after_undo(&error, undo())
    })
}
