//! `quorumfs init`: creates the CA and a cluster of one node, and invites the other nodes.
//!
//! Invariant: a machine that has belonged to a cluster never bootstraps another, even if its settings and its data are gone.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use quorumfs_api::status::StatusReport;
use serde_json::json;

use super::invite::{self, Guest};
use super::local_node::{self, LocalNode, query};
use super::{hosts, reinstall, system};
use crate::arguments::{Arguments, InitArgs};
use crate::output::{complain, say};
use crate::settings::{CA_DIRECTORY, DEFAULT_FILE};
use crate::tls;

pub fn run(arguments: &Arguments, wanted: &InitArgs) -> anyhow::Result<()> {
    system::require_local_root(arguments)?;
    let _lock = system::lock()?;
    let mut local = LocalNode::find()?;
    let (named, mut guests) = sort_hosts(wanted)?;
    let had_settings = local.address().is_some();
    let exists = local.data.identity()?.cluster.is_some() || local.file.generated.contains_key("join");
    if let Some(address) = local.address().filter(|_| exists) {
        ensure!(
            Path::new(CA_DIRECTORY).exists(),
            "this machine already belongs to a cluster; invite further nodes on the machine that has {CA_DIRECTORY}"
        );
        complain!("this machine is already the node {address}, and keeps its settings in {DEFAULT_FILE}");
        if local.data.identity()?.cluster.is_none() {
            complain!(
                "its data directory is empty, so it rejoins its peers. {}",
                reinstall::how_to_start_over(&local)
            );
        }
        local.start()?;
    } else if reinstall::has_had_cluster(&local)? {
        reinstall::run(&mut local, named, &guests, wanted)?;
    } else {
        let peer = guests.first().map(|guest| guest.host.as_str());
        let own = named.map_or_else(|| hosts::own_name(peer), Ok)?;
        for guest in &guests {
            hosts::check_peer(&own, &guest.host)?;
        }
        bootstrap(&mut local, &own, peer, wanted)?;
    }
    let status: StatusReport = query(&local_node::client()?, "/status")?;
    reinstall::record_cluster()?;
    if status.members.len() > 1 && !had_settings {
        // Members may have joined without an invitation from this machine.
        invite::record_peers(&status, Vec::new())?;
    }
    guests.retain(|guest| guest.slot_in(&status).is_none());
    let invitations = invite::nodes(CA_DIRECTORY.as_ref(), &guests)?;
    local.service.warn_if_unmanaged();
    let invitations = guests.iter().map(|guest| &guest.host).zip(invitations);
    if arguments.json {
        let invitations = std::collections::BTreeMap::from_iter(invitations);
        say!(
            "{}",
            json!({"cluster_id": status.cluster_id, "invitations": invitations})
        );
        return Ok(());
    }
    say!("The cluster is running. Back up {CA_DIRECTORY}, which has the key of its CA.");
    for (host, invitation) in invitations {
        say!(
            "\nOn {host}, run `quorumfs join` as root, and paste this line. Keep it secret.\n\n{invitation}"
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
    let (mut own, mut guests) = (None, Vec::<Guest>::new());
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
        complain!(
            "using the CA in {CA_DIRECTORY}; the certificates that it has issued are valid for the new cluster too"
        );
    }
    let started = invite::credentials(ca, own)
        .and_then(|credentials| local.configure(settings, &credentials))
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
    fs::rename(draft.path(), directory)?;
    Ok(fs::File::open(parent)?.sync_all()?)
}
