//! The state and the filesystem operations that all protocols share.
//!
//! Like a mount, the gateway uses [`quorumfs_fs::Filesystem`], here with the node's own session. Any node can therefore serve any
//! request, and HTTP clients and mounts see the same files. This module does not depend on a protocol's handlers, on consensus or on
//! the node's peers.

pub(crate) mod access;
mod chunk_buffers;
pub(crate) mod codes;
pub(crate) mod conditional;
pub(crate) mod content;
pub(crate) mod copying;
pub(crate) mod entries;
pub mod error;
pub(crate) mod idempotency;
pub mod json_body;
pub(crate) mod limiter;
pub(crate) mod locate;
pub(crate) mod media;
pub(crate) mod omitted;
pub mod origin;
pub(crate) mod pairs;
pub mod path;
pub(crate) mod range;
pub(crate) mod store;
pub(crate) mod tar_head;
pub mod times;
pub(crate) mod upload_body;
mod upload_turns;
pub(crate) mod walk;
pub(crate) mod zip_framing;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::Uri;
use futures::future::BoxFuture;
use quorumfs_api::files::StatusPublicBucket;
use quorumfs_client::Client;
use quorumfs_fs::{Filesystem, FsOptions};
use quorumfs_proto::quota::QuotaLimits;
use quorumfs_proto::{InodeNumber, Name};
use serde_json::Value;
use tokio::sync::{Semaphore, watch};

use super::connections::{CONNECTIONS_MAX, ClientTimeouts};
use chunk_buffers::ChunkBuffers;
use copying::RunningCopies;
use error::ApiError;
use idempotency::IdempotencyCache;
use limiter::RequestLimiter;
use store::Stored;
use upload_turns::UploadTurns;

pub use access::{MountCertificate, PermittedDirectory, TokenOwner, Unprivileged};

/// Default time for which a request waits for a quorum.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of uploads that fill a whole chunk.
const UPLOAD_BUFFERS_MAX: usize = 64;
/// The maximum amount of uploaded data that is waiting to be stored in the cluster.
const DIRTY_BYTES_MAX: u64 = 48 << 20;
/// The maximum number of concurrent downloads, and separately of uploads. The limit on connections does not bound their memory,
/// because an HTTP/2 connection carries many.
const TRANSFERS_MAX: usize = CONNECTIONS_MAX;
/// The maximum number of downloads that read whole chunks; each holds up to two that are being sent.
const DOWNLOAD_BUFFERS_MAX: usize = 32;
/// Size of the chunk cache, including the readahead of all downloads.
const CACHE_BYTES: u64 = 64 << 20;
/// The maximum size of a small download or upload. Each connection may buffer this much without a permit.
pub(crate) const SMALL_BYTES_MAX: usize = 64 << 10;
/// The concurrency limit for small downloads, and separately for small uploads: 8 MiB in each direction.
const SMALL_MAX: usize = 128;
/// The maximum number of concurrent listings; each holds up to 20 MiB of entries and its page.
const LISTINGS_MAX: usize = 4;
/// The maximum number of concurrent backups and archives of large selections. Each uses as much memory as a listing, and also counts
/// as a download.
const ARCHIVES_MAX: usize = 4;
/// The maximum number of directory entries that all archives share: about 80 MiB.
const ARCHIVE_ITEMS_MAX: usize = 4 * walk::ITEMS_MAX;
/// The memory that the indexes of all ZIP archives share. One archive cannot take all of it.
const ZIP_INDEXES_BYTES_MAX: usize = 2 * zip_framing::INDEX_BYTES_MAX;
/// The maximum number of directory pages that streamed responses read concurrently.
const PAGE_READS_MAX: usize = 16;
/// The maximum number of large XML bodies of S3 requests that are received and parsed concurrently.
const DOCUMENTS_MAX: usize = 4;
/// The maximum number of multipart uploads that are completed concurrently; each holds the records of its parts.
const COMPLETIONS_MAX: usize = 64;

/// Returns the status of the node as a JSON object.
pub type StatusSource = Arc<dyn Fn() -> Value + Send + Sync>;

/// Returns the path and the state of each public bucket after all committed changes, if this node can read them.
pub type PublicBucketSource =
    Arc<dyn Fn() -> BoxFuture<'static, Option<Vec<(Vec<Name>, StatusPublicBucket)>>> + Send + Sync>;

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
    Ready(Arc<Filesystem<Client>>),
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
}

/// The dependencies of the REST API.
#[derive(Clone)]
pub struct RestState {
    /// The node's filesystem.
    pub client: watch::Receiver<ClientHandle>,
    /// The status for `GET /status`; its `reason` is also the message of a 503.
    pub status: StatusSource,
    /// Additional routes, which share this module's handling of errors and panics.
    pub admin: Router,
    /// Returns the cluster's feature level, as far as this node has applied the log.
    pub feature_level: Arc<dyn Fn() -> u32 + Send + Sync>,
    /// Returns why the latest purge cannot be finished, if this node knows.
    pub purge_obstacle: Arc<dyn Fn() -> Option<String> + Send + Sync>,
    /// Returns the facts for a backup of a directory, if this node can read them. It blocks.
    pub backup_facts: Arc<dyn Fn(InodeNumber) -> Option<BackupFacts> + Send + Sync>,
    /// Returns the public buckets.
    pub public_buckets: PublicBucketSource,
    /// The time for which a request waits for a quorum ([`REQUEST_TIMEOUT`]).
    pub request_timeout: Duration,
    /// The timeouts for inactive clients.
    pub timeouts: ClientTimeouts,
}

/// The file API of a node. Its routers share their memory limits.
#[derive(Clone)]
pub struct Gateway(pub(crate) Arc<Service>);

impl Gateway {
    /// Creates the shared state. Must be called in a tokio runtime.
    pub fn new(state: &RestState) -> Gateway {
        Gateway(Arc::new(Service {
            node: state.clone(),
            idempotency: Arc::new(IdempotencyCache::new()),
            uploads: RequestLimiter::new("uploads", TRANSFERS_MAX),
            upload_buffers: ChunkBuffers::new(UPLOAD_BUFFERS_MAX),
            upload_turns: UploadTurns::new(DIRTY_BYTES_MAX as usize),
            small_uploads: RequestLimiter::new("small uploads", SMALL_MAX),
            downloads: RequestLimiter::new("downloads", TRANSFERS_MAX),
            download_buffers: ChunkBuffers::new(DOWNLOAD_BUFFERS_MAX),
            small_downloads: RequestLimiter::new("small downloads", SMALL_MAX),
            lists: RequestLimiter::new("listings", LISTINGS_MAX),
            archives: RequestLimiter::new("archives", ARCHIVES_MAX),
            archive_items: Arc::new(Semaphore::new(ARCHIVE_ITEMS_MAX)),
            zip_index_bytes: Arc::new(Semaphore::new(ZIP_INDEXES_BYTES_MAX)),
            page_reads: Semaphore::new(PAGE_READS_MAX),
            documents: RequestLimiter::new("large XML requests", DOCUMENTS_MAX),
            completions: RequestLimiter::new("completions of multipart uploads", COMPLETIONS_MAX),
            copies: RunningCopies::default(),
        }))
    }
}

/// The state that all requests share.
#[derive(quorumfs_macros::ThreadSafe)]
pub(crate) struct Service {
    pub(crate) node: RestState,
    pub(crate) idempotency: Arc<IdempotencyCache<Stored>>,
    pub(crate) uploads: Arc<RequestLimiter>,
    upload_buffers: ChunkBuffers,
    upload_turns: Arc<UploadTurns>,
    small_uploads: Arc<RequestLimiter>,
    pub(crate) downloads: Arc<RequestLimiter>,
    download_buffers: ChunkBuffers,
    pub(crate) small_downloads: Arc<RequestLimiter>,
    pub(crate) lists: Arc<RequestLimiter>,
    pub(crate) archives: Arc<RequestLimiter>,
    pub(crate) archive_items: Arc<Semaphore>,
    pub(crate) zip_index_bytes: Arc<Semaphore>,
    page_reads: Semaphore,
    pub(crate) documents: Arc<RequestLimiter>,
    pub(crate) completions: Arc<RequestLimiter>,
    pub(crate) copies: RunningCopies,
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
