//! Opens the TLS files, the data directory, its metadata and the further disks, and derives
//! the Raft options. `check` must foresee each failure.

use std::sync::Arc;

use anyhow::Context as _;
use quorumfs_proto::ClusterId;

use super::log_only;
use crate::grpc::connections::require_role_of_node;
use quorumfs_consensus::{ConsensusOptions, FatalError};
use quorumfs_metadata::{MetadataOptions, MetadataStore, StorageFault};
use quorumfs_node_cluster::config::Config;
use quorumfs_node_cluster::membership::formats::{
    LOG_DIRECTORY, METADATA_FILE, record_version, require_known_formats,
};
use quorumfs_node_cluster::membership::identity::DataDirectory;
use quorumfs_node_cluster::membership::rejoin::StateDiscarded;
use quorumfs_node_shared::node::Node;
use quorumfs_node_storage::{DiskManager, Disks, Owner, first_marked};
use quorumfs_runtime::tls::Certificates;

/// Reads the node's certificates, if it uses TLS.
pub fn read_tls(config: &Config) -> anyhow::Result<Option<Arc<Certificates>>> {
    let tls = config.tls.as_ref().map(Certificates::read).transpose()?;
    let identity = config.tls.as_ref().and_then(|files| files.identity.as_ref());
    if let Some(identity) = identity
        && has_others(config)
    {
        require_role_of_node(identity, &config.data)?;
    }
    Ok(tls)
}

/// Locks the data directory, and creates or upgrades its identity.
pub async fn open_directory(config: &Config) -> anyhow::Result<DataDirectory> {
    require_known_formats(&config.data)?;
    let mut directory = DataDirectory::open(&config.data, config.slot)?;
    record_version(&directory);
    if directory.is_fresh() {
        directory.set_marked_disk(first_marked(&config.disks).await);
    }
    Ok(directory)
}

/// Begins to open the node's further disks in the background, and starts to watch them.
pub async fn open_disks(
    config: &Config,
    node: &Arc<Node>,
    cluster: ClusterId,
    disks: &Arc<Disks>,
) -> anyhow::Result<Arc<DiskManager>> {
    let running = Arc::downgrade(node);
    let owner = Owner {
        cluster,
        slot: config.slot,
        replaces: node.directory().replaced(),
        raise_version: Box::new(move || {
            let node = running
                .upgrade()
                .ok_or_else(|| std::io::Error::other("the node is stopping"))?;
            node.directory().note_disks().map_err(std::io::Error::other)
        }),
    };
    let manager = DiskManager::open(disks.clone(), owner, config.disks.clone()).await?;
    manager.start(node.tasks());
    Ok(manager)
}

/// Opens the metadata. Its error is returned separately, because a node can vote without it.
pub async fn open_metadata(config: &Config) -> anyhow::Result<anyhow::Result<Arc<MetadataStore>>> {
    let data = config.data.clone();
    let opened = quorumfs_runtime::blocking(move || {
        log_only::tidy(&data)?;
        let metadata = MetadataStore::open(&data.join(METADATA_FILE), MetadataOptions::default());
        Ok(metadata.map(Arc::new).context("cannot open the metadata"))
    });
    opened.await.context("cannot open the data directory")?
}

/// Returns this node's Raft options. The log is sized in proportion to the disk, which it shares with the
/// chunk store.
pub fn consensus_options(
    config: &Config,
    node: &Node,
    cluster: ClusterId,
    disks: &Disks,
) -> anyhow::Result<ConsensusOptions> {
    let mut options = ConsensusOptions::new(node.own().id, cluster, config.data.join(LOG_DIRECTORY));
    let capacity_bytes = disks
        .home_space()
        .context("cannot get the size of the disk")?
        .capacity_bytes;
    options.fit_log_to_disk(capacity_bytes);
    options.had_log = node.directory().took_part();
    options.tasks = node.tasks().clone();
    if let Some(ms) = config.election_ms {
        options.set_elections_after(ms);
    }
    Ok(options)
}

/// Whether there are other nodes from which lost state can be rebuilt.
pub fn has_others(config: &Config) -> bool {
    config.members.len() > 1 || !config.bootstraps
}

/// Whether metadata that cannot be opened must be rebuilt.
pub fn is_corrupt_metadata(error: &anyhow::Error) -> bool {
    let fault = error.downcast_ref::<StorageFault>();
    fault.is_some_and(StorageFault::is_corruption)
}

/// Converts a fatal metadata error into the reason for rejoining as a new incarnation.
pub fn lost_state(fatal: &FatalError) -> StateDiscarded {
    StateDiscarded::Metadata {
        reason: fatal.to_string(),
        entry: fatal.entry,
    }
}
