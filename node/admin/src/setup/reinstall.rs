//! Continues `quorumfs init` on a machine that has belonged to a cluster but has lost its settings, as after a purge.
//!
//! Invariants: the settings that are written here never bootstrap a cluster, because either the data directory already has one, or
//! they have `join`. A failure removes neither data nor keys.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::ensure;

use super::invite::{self, Guest, SLOTS_FILE};
use super::local_node::{self, LocalNode, TLS_DIRECTORY};
use super::{hosts, system};
use crate::arguments::{InitArgs, NodeOptions};
use crate::doctor;
use crate::output::complain;
use crate::settings::{CA_DIRECTORY, DEFAULT_FILE};

/// The defaults of `--grpc-port` and `--http-port`. They give way to the ports with which the cluster was created.
const DEFAULT_GRPC_PORT: u16 = 3030;
const DEFAULT_HTTP_PORT: u16 = 8081;

/// Whether this machine has belonged to a cluster. The remains of an interrupted `init` do not count.
pub fn has_had_cluster(local: &LocalNode) -> anyhow::Result<bool> {
    let ca = Path::new(CA_DIRECTORY);
    Ok(local.data.identity()?.cluster.is_some()
        || ca.join(SLOTS_FILE).exists()
        || (!ca.exists() && local_node::installed_credentials()?.is_some()))
}

/// Records for [`has_had_cluster`] that the cluster exists.
pub fn record_cluster() -> anyhow::Result<()> {
    let file = Path::new(CA_DIRECTORY).join(SLOTS_FILE);
    if !file.exists() {
        system::rewrite(file, "")?;
    }
    Ok(())
}

/// Explains how to give up the old cluster.
pub fn how_to_start_over(local: &LocalNode) -> String {
    format!(
        "For a new cluster instead, stop the node, empty {}, delete any generated settings in {DEFAULT_FILE}, and move \
         {CA_DIRECTORY} and {TLS_DIRECTORY} away.",
        local.data.0.display()
    )
}

/// Writes the settings again and starts the node. `named` is this machine's name, if the command has it.
pub fn run(
    local: &mut LocalNode,
    named: Option<String>,
    guests: &[Guest],
    wanted: &InitArgs,
) -> anyhow::Result<()> {
    let (ca, start_over) = (Path::new(CA_DIRECTORY), how_to_start_over(local));
    ensure!(
        ca.exists(),
        "this machine already belongs to a cluster; restore {DEFAULT_FILE}, or repeat `quorumfs join` with its invitation. {start_over}"
    );
    let (identity, slots) = (local.data.identity()?, invite::reserved_slots(ca)?);
    let (mut own, mut port) = (named, wanted.grpc_port);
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
        complain!(
            "{data} has the data of a cluster, so its node is set up again; add your own settings to {DEFAULT_FILE} again"
        );
    } else {
        ensure!(
            ca.join(format!("{own}.pem")).exists() && doctor::require_reachable(&peers).is_ok(),
            "{CA_DIRECTORY} belongs to an existing cluster, but {data} does not have its data, and {own} finds no node to rejoin. \
             Mount the data's disk, set `data` in {DEFAULT_FILE}, or start the other nodes; then repeat the command. {start_over}"
        );
        complain!("{data} does not have this node's data, so the node rejoins its peers");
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
    let credentials =
        local_node::installed_credentials()?.map_or_else(|| invite::credentials(ca, &own), Ok)?;
    local.configure(settings, &credentials)?;
    local.start().map_err(|error| {
        let mut undo = || {
            ensure!(!local.service.is_running(), "the cluster may need this node");
            local.service.stop()?;
            local.remove_settings()
        };
        system::after_undo(&error, undo())
    })
}
