//! The state and the filesystem operations that all protocols share.
//!
//! Like a mount, the gateway uses [`quorumfs_fs::Filesystem`], here with the node's own session. Any node can
//! therefore serve any request, and HTTP clients and mounts see the same files. This module does not depend
//! on a protocol's handlers, on consensus or on the node's peers.

pub(crate) mod access;
pub mod authorship;
pub(crate) mod budget;
pub mod buffered;
pub(crate) mod chunk_buffers;
pub(crate) mod conditional;
pub(crate) mod content;
pub(crate) mod copying;
mod directories;
pub(crate) mod entries;
pub mod error;
pub(crate) mod idempotency;
pub mod json_body;
pub(crate) mod locate;
pub(crate) mod media;
pub(crate) mod omitted;
pub mod origin;
pub(crate) mod originals;
pub(crate) mod pairs;
pub(crate) mod range;
mod rights;
mod sorted_keys;
pub(crate) mod store;
pub(crate) mod tar_head;
pub(crate) mod teams;
pub mod times;
pub(crate) mod tree_pages;
pub(crate) mod tree_permissions;
pub(crate) mod upload_body;
mod upload_order;
mod upload_turns;
pub(crate) mod walk;
pub(crate) mod zip_framing;

use std::sync::Arc;
use std::time::Duration;

use axum::http::Uri;
use futures::future::BoxFuture;
use quorumfs_api::files::StatusPublicBucket;
use quorumfs_fs::{Filesystem, FsOptions};
use quorumfs_proto::quota::QuotaLimits;
use quorumfs_proto::{ClusterId, InodeNumber, Name, journal};
use serde_json::Value;
use tokio::sync::watch;

use super::connections::ClientTimeouts;
use access::XattrCache;
use budget::MemoryBudget;
use copying::RunningCopies;
use error::ApiError;
use idempotency::IdempotencyCache;
use sorted_keys::KeyCache;
use store::Stored;
use upload_order::UploadOrder;
use upload_turns::UploadTurns;

pub use access::{MountCertificate, Unprivileged};
pub use quorumfs_api::path;
pub use rights::{Actor, Reach, Rights, Validity};
pub use tree_permissions::PrivateEntries;

/// Default time for which a request waits for a quorum.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum amount of uploaded data that is waiting to be stored in the cluster.
const DIRTY_BYTES_MAX: u64 = 48 << 20;
/// Size of the chunk cache, including the readahead of all downloads.
const CACHE_BYTES: u64 = 64 << 20;
/// The maximum size of a small download or upload. Each connection may buffer this much without a
/// reservation.
pub(crate) const SMALL_BYTES_MAX: usize = 64 << 10;

/// Returns the status of the node as a JSON object.
pub type StatusSource = Arc<dyn Fn() -> Value + Send + Sync>;

/// Returns the path and the state of each public bucket after all committed changes, if this node can read
/// them.
pub type PublicBucketSource =
    Arc<dyn Fn() -> BoxFuture<'static, Option<Vec<(Vec<Name>, StatusPublicBucket)>>> + Send + Sync>;

/// See [`RestState::contains_folder`].
pub type FolderTest = Arc<dyn Fn(&Name) -> Option<bool> + Send + Sync>;

/// Returns the options of the filesystem of a node.
pub fn filesystem_options() -> FsOptions {
    FsOptions {
        cache_bytes: CACHE_BYTES,
        // Downloads are sequential, and need few extents at a time.
        extent_cache_bytes: 32 << 20,
        dirty_bytes_max: DIRTY_BYTES_MAX,
        ..FsOptions::default()
    }
}

/// The node's filesystem, which exists after the node has connected to its cluster.
#[derive(Clone)]
pub enum ClientHandle {
    /// The node is not connected yet.
    Connecting {
        /// Why the node is not connected.
        reason: String,
    },
    /// The filesystem is available.
    Ready(Arc<Filesystem>),
}

/// The facts that a backup of a directory saves, and that no filesystem query returns.
#[derive(Default)]
pub struct BackupFacts {
    /// The ID of the filesystem.
    pub filesystem_id: Option<String>,
    /// The quotas in the directory's tree, with paths that begin there.
    pub quotas: Vec<(Vec<Name>, QuotaLimits)>,
    /// The paths of all public buckets.
    pub public_buckets: Vec<Vec<Name>>,
    /// The users and groups.
    pub people: quorumfs_api::people::SavedPeople,
    /// The paths of the restores from backups, each with the snapshots in which it is unfinished.
    pub restores: Vec<(
        Vec<Name>,
        std::ops::RangeInclusive<quorumfs_proto::snapshot::SnapshotId>,
    )>,
}

/// The dependencies of the REST API.
#[derive(Clone)]
pub struct RestState {
    /// The node's filesystem.
    pub client: watch::Receiver<ClientHandle>,
    /// The status for `GET /status`; its `reason` is also the message of a 503.
    pub status: StatusSource,
    /// Returns why the latest purge cannot be finished, if this node knows.
    pub purge_obstacle: Arc<dyn Fn() -> Option<String> + Send + Sync>,
    /// Returns the facts for a backup of a directory after all committed changes, if this node can read them.
    pub backup_facts: Arc<dyn Fn(InodeNumber) -> BoxFuture<'static, Option<BackupFacts>> + Send + Sync>,
    /// Returns the public buckets.
    pub public_buckets: PublicBucketSource,
    /// Returns the name of the user with an ID.
    pub user_name: Arc<dyn Fn(u32) -> Option<String> + Send + Sync>,
    /// Returns whether a top-level directory is or contains a home or a team folder, if this node knows.
    pub contains_folder: FolderTest,
    /// Returns the feature level that this node has applied.
    pub feature_level: Arc<dyn Fn() -> u32 + Send + Sync>,
    /// Returns the ID of the cluster, once this node is a member.
    pub cluster_id: Arc<dyn Fn() -> Option<ClusterId> + Send + Sync>,
    /// Resolves once this node has applied a log entry after the one with an index.
    pub applied_beyond: Arc<dyn Fn(u64) -> BoxFuture<'static, ()> + Send + Sync>,
    /// The time for which a request waits for a quorum ([`REQUEST_TIMEOUT`]).
    pub request_timeout: Duration,
    /// The timeouts for inactive clients.
    pub timeouts: ClientTimeouts,
}

/// The file API of a node. Its routers share one memory budget. The second field is the author of
/// [`Gateway::on_behalf_of`].
#[derive(Clone)]
pub struct Gateway(pub(crate) Arc<Service>, Option<journal::Actor>);

impl Gateway {
    /// Creates the shared state. Must be called in a tokio runtime.
    pub fn new(state: &RestState) -> Gateway {
        let service = Service {
            node: state.clone(),
            idempotency: Arc::new(IdempotencyCache::new()),
            memory: MemoryBudget::default(),
            upload_turns: UploadTurns::new(DIRTY_BYTES_MAX as usize),
            upload_order: UploadOrder::default(),
            copies: RunningCopies::default(),
            access_xattrs: XattrCache::default(),
            sorted_keys: Arc::default(),
        };
        Gateway(Arc::new(service), None)
    }

    /// Returns a gateway that attributes the directories which it creates, moves and opens to `author`.
    pub fn on_behalf_of(&self, author: journal::Actor) -> Gateway {
        Gateway(Arc::clone(&self.0), Some(author))
    }
}

/// The state that all requests share.
#[derive(quorumfs_macros::ThreadSafe)]
pub(crate) struct Service {
    pub(crate) node: RestState,
    pub(crate) idempotency: Arc<IdempotencyCache<Stored>>,
    pub(crate) memory: MemoryBudget,
    upload_turns: Arc<UploadTurns>,
    upload_order: UploadOrder,
    pub(crate) copies: RunningCopies,
    access_xattrs: XattrCache,
    sorted_keys: Arc<KeyCache>,
}

/// Returns the path components that follow the first segment of a URL.
///
/// # Errors
/// 400 if the path is invalid.
pub fn names_of(uri: &Uri) -> Result<Vec<Name>, ApiError> {
    path::decode_names(path_of(uri))
}

/// Returns the path after the first segment of a URL, percent-encoded.
pub(crate) fn path_of(uri: &Uri) -> &str {
    let path = uri.path().strip_prefix('/').unwrap_or(uri.path());
    path.split_once('/').map_or("", |(_, path)| path)
}
