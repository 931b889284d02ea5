//! Opens the chunk store in the data directory, in the background if that takes long.
//!
//! Invariant: the store counts as opening until it has the inline data that the log has kept for it, so no
//! read or check finds that data missing.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};
use quorumfs_content::{ContentOptions, ContentStore, Unlisted};
use quorumfs_node_cluster::config::Config;
use quorumfs_node_cluster::membership::formats::CONTENT_DIRECTORY;
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_storage::Disks;
use quorumfs_node_storage::private_files::make_private;
use tracing::info;

use super::stores::has_others;

/// How long a start waits for the store. One that opens in this time spares the cluster a second comparison
/// of all chunks, and one that cannot be opened stops the node before it has won an election.
const HEAD_START: Duration = Duration::from_secs(1);

/// The chunk store in the data directory.
pub enum HomeStore {
    Open(Arc<ContentStore>),
    Opening(BoxFuture<'static, anyhow::Result<Arc<ContentStore>>>),
}

impl HomeStore {
    /// Begins to open the store, and puts it into the service of `disks` if that is done quickly.
    pub async fn begin(config: &Config, disks: &Arc<Disks>) -> anyhow::Result<HomeStore> {
        let directory = config.data.join(CONTENT_DIRECTORY);
        let unlisted = if has_others(config) {
            Unlisted::Quarantine
        } else {
            Unlisted::Refuse
        };
        let opening = quorumfs_runtime::blocking(move || open(&directory, unlisted));
        let mut opening = async { opening.await.context("cannot open the data directory")? }.boxed();
        let Ok(opened) = tokio::time::timeout(HEAD_START, &mut opening).await else {
            info!("the chunk store is still opening; the node starts meanwhile");
            return Ok(HomeStore::Opening(opening));
        };
        let content = opened?;
        let disks = disks.clone();
        let attached = content.clone();
        quorumfs_runtime::blocking(move || disks.attach_home(attached)).await?;
        Ok(HomeStore::Open(content))
    }

    /// Waits until the store is open.
    pub async fn opened(self) -> anyhow::Result<Arc<ContentStore>> {
        match self {
            HomeStore::Open(content) => Ok(content),
            HomeStore::Opening(opening) => opening.await,
        }
    }

    /// Waits until the store is open, and in the service of the running node.
    pub async fn in_service(self, context: &Arc<Context>) -> anyhow::Result<Arc<ContentStore>> {
        let content = match self {
            HomeStore::Open(content) => return Ok(content),
            HomeStore::Opening(opening) => opening.await?,
        };
        let context = context.clone();
        let attaching = quorumfs_runtime::blocking(move || {
            // Raft reports its failure itself, with the remedy.
            if context.consensus.attach_content(content.clone()).is_ok() {
                context.content.attach_home(content.clone());
            }
            content
        });
        Ok(attaching.await?)
    }
}

/// Opens the store in `directory`. Blocking.
fn open(directory: &Path, unlisted: Unlisted) -> anyhow::Result<Arc<ContentStore>> {
    if directory.is_dir() {
        make_private(directory);
    }
    let options = ContentOptions {
        unlisted,
        ..ContentOptions::default()
    };
    let (content, report) = ContentStore::open(directory, options).context("cannot open the chunk store")?;
    // Otherwise, only the first write would show this.
    let is_denied = access(directory, AccessFlags::W_OK) == Err(Errno::EACCES);
    ensure!(!is_denied, "this user may not write {}", directory.display());
    info!(
        segments = report.segments,
        scanned_segments = report.scanned_segments,
        chunks = report.chunks,
        bytes = report.payload_bytes,
        rewritten_records = report.rewritten_records,
        torn_records = report.torn_records,
        elapsed_ms = report.elapsed.as_millis() as u64,
        "chunk store opened"
    );
    Ok(Arc::new(content))
}
