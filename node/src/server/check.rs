//! `quorumfs-node --check`: finds what would keep the node from starting, in the order of [`super::serve`].
//!
//! Invariants: it changes no file, and holds the directory's lock and the ports only for an instant. It
//! neither opens the stores nor tries the ports of a running node. Damage that the node repairs by itself, or
//! from other nodes, is no error.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, bail};
use nix::unistd::{AccessFlags, access, geteuid};
use quorumfs_consensus::{ConsensusError, ConsensusOptions, Remains};
use quorumfs_metadata::MetadataStore;
use quorumfs_node_cluster::config::Config;
use quorumfs_node_cluster::membership::formats::{
    CONTENT_DIRECTORY, LOG_DIRECTORY, METADATA_FILE, require_known_formats,
};
use quorumfs_node_cluster::membership::identity::{DataDirectory, IdentityError};
use quorumfs_node_http::authorization::own_token::OwnToken;
use quorumfs_node_storage::require_intact_disk_list;

use super::listeners::Listeners;
use super::stores::{has_others, is_corrupt_metadata, read_tls};

/// Checks that this user could start the node. Blocking.
///
/// # Errors
/// The first reason why the node would not start.
pub fn check(config: &Config) -> anyhow::Result<()> {
    if let Some(address) = Listeners::missing_address(config) {
        bail!("{address} is not an address of this machine; check the network, --slot and --listen-*");
    }
    read_tls(config)?;
    let data = &config.data;
    DataDirectory::require_usable(data, config.slot)?;
    OwnToken::read(data).context("cannot read admin-token in the data directory")?;
    require_intact_disk_list(data).context("cannot read disks.toml in the data directory")?;
    require_access(&data.join(METADATA_FILE))?;
    for directory in [LOG_DIRECTORY, CONTENT_DIRECTORY] {
        // With the final slash, a file of that name is an error.
        require_access(&data.join(directory).join(""))?;
    }
    let member = match DataDirectory::inspect(data, config.slot) {
        Err(IdentityError::InUse(_)) => return Ok(()),
        found => found.map(|found| (found.id(), found.membership(), found.took_part())),
    };
    tokio::runtime::Runtime::new()?.block_on(Listeners::bind(config))?;
    require_known_formats(data)?;
    let Ok((id, Some(membership), took_part)) = member else {
        return Ok(());
    };
    let file = data.join(METADATA_FILE);
    let metadata = file.exists().then(|| MetadataStore::inspect(&file)).transpose();
    let state = match metadata.context("cannot open the metadata") {
        Err(error) if is_corrupt_metadata(&error) && has_others(config) => return Ok(()),
        metadata => metadata?.map(|store| store.durable_position()),
    };
    let options = ConsensusOptions::new(id, membership.cluster, data.join(LOG_DIRECTORY));
    match Remains::read(options, state.unwrap_or_default()) {
        Err(ConsensusError::AllLost) if !took_part => Ok(()),
        Err(error) if error.costs_incarnation() && has_others(config) => Ok(()),
        log => log.map(drop).context("cannot start Raft"),
    }
}

/// Checks that this user can read and write `path` and everything below it, as far as that exists.
fn require_access(path: &Path) -> anyhow::Result<()> {
    let tried = path.metadata().and_then(|found| {
        // The start resets the mode of a file of its own that other users can access.
        if found.uid() == geteuid().as_raw() && found.mode() & 0o077 != 0 {
            return Ok(());
        }
        Ok(access(path, AccessFlags::R_OK | AccessFlags::W_OK)?)
    });
    // The log works without its reserve of disk space.
    let is_optional = path.ends_with("lost+found") || path.ends_with("reserve");
    match tried {
        Err(error) if error.kind() == ErrorKind::NotFound || is_optional => return Ok(()),
        tried => tried.with_context(|| format!("cannot use {}", path.display()))?,
    }
    let mut entries = path.read_dir().into_iter().flatten().map_while(Result::ok);
    entries.try_for_each(|entry| require_access(&entry.path()))
}
