//! The file API: REST, WebDAV and S3 access to the filesystem, served by every node.
//!
//! Like a mount, it uses [`quorumfs_fs::Filesystem`], here with the node's own session. Any node can therefore serve any request,
//! and HTTP clients and mounts see the same files. This module does not depend on consensus or on the node's peers.
//!
//! Guarantees of the REST routes:
//!
//! - **Paths** are percent-decoded bytes and are not normalized. An empty component, `.`, `..`, NUL, an encoded slash, a name over
//!   255 bytes or a path over 4,096 bytes fails with 400.
//! - **Uploads** are atomic. Replacing a file keeps its owner, mode (except setuid, setgid, sticky), ACL and `user.` attributes;
//!   readers that have it open keep the old file. A new file belongs to its directory's owner and has mode 0644, and missing
//!   directories are created with 0755, unless a default ACL applies. The upload fails with 409 if the path is not a regular file
//!   or a parent is not a directory. With `If-None-Match: *`, it fails with 412 if the path exists. `Idempotency-Key` (cached per
//!   node, in memory) replays the first response. After a 503 the outcome may be unknown, but retrying is always safe.
//! - **Preconditions** (`If-Match`, `If-None-Match`, `If-Unmodified-Since`) are checked atomically with the change, and fail with
//!   412. Changing a path that a WebDAV client has locked fails with 423.
//! - **Downloads** return exactly the version in their `ETag`. If an in-place write makes that impossible, the connection is
//!   aborted. A request may specify one range or suffix range.
//! - **Symbolic links** can be listed and deleted but are never followed, because their meaning depends on the mount point. Other
//!   requests for a path that contains a link fail with a 409 that names the target.
//! - **Deletes** are not recursive: a non-empty directory fails with 409.
//! - **Listings** ([`list`]) are in bytewise path order by default. Unless `kind` is given, a recursive listing includes only files
//!   and symbolic links. Another page exists if and only if the response has a `Link: …; rel="next"` header. A page may be short if
//!   the walk reached the request timeout.
//! - **Errors** are JSON objects `{code, message, hint}`. A timeout while waiting for a quorum is a 503 with `Retry-After`.
//! - **Memory** is limited to 176 MiB for all uploads and 144 MiB for all downloads. Each transfer needs a permit, and fails with
//!   503 if none becomes free within the request timeout. One client can hold at most three quarters of the permits. An inactive
//!   client loses its permit to a waiting request after 3 s, and is disconnected after 30 s. Transfers of up to 64 KiB use separate
//!   permits, which they hold only while the node is processing them. An S3 upload may hold one more chunk while it is hashed.

mod access;
mod archive;
mod conditional;
mod confinement;
mod content;
mod copying;
pub mod dav;
mod delete;
mod download;
mod durability;
mod entries;
pub mod error;
mod guard;
mod idempotency;
pub mod json_body;
mod limiter;
mod linger;
pub mod list;
mod locate;
mod omitted;
pub mod openapi;
pub mod origin;
pub mod path;
mod quota;
mod range;
pub mod s3;
pub mod share;
mod snapshots;
mod store;
mod tar_head;
pub mod times;
mod upload;
mod upload_body;
mod upload_turns;
mod walk;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::Router;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, options};
use quorumfs_client::Client;
use quorumfs_fs::{Filesystem, FsOptions};
use quorumfs_proto::{Name, level};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::watch;
use tower_http::catch_panic::CatchPanicLayer;
use utoipa::ToSchema;

use access::Access;
use copying::RunningCopies;
pub use copying::StatusCopy;
use error::{ApiError, ErrorBody};
use idempotency::IdempotencyCache;
use limiter::{RequestLimiter, RequestPermit};
use path::FilePath;
pub use snapshots::{Unprivileged, no_snapshot, snapshot_named_in};
use store::Stored;
use upload_turns::UploadTurns;

use super::connections::{ClientProgress, ClientTimeouts};

/// Default time for which a request waits for a quorum.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of concurrent uploads; each holds one chunk that is being filled.
const UPLOADS_MAX: usize = 64;
/// The maximum amount of uploaded data that is waiting to be stored in the cluster.
const DIRTY_BYTES_MAX: u64 = 48 << 20;
/// The maximum number of concurrent downloads; each holds one chunk that is being sent.
const DOWNLOADS_MAX: usize = 64;
/// Size of the chunk cache, including the readahead of all downloads.
const CACHE_BYTES: u64 = 64 << 20;
/// The maximum size of a small download or upload. Each connection may buffer this much without a permit.
const SMALL_BYTES_MAX: usize = 64 << 10;
/// The concurrency limit for small downloads, and separately for small uploads: 8 MiB in each direction.
const SMALL_MAX: usize = 128;
/// The maximum size of a JSON request body.
const JSON_BYTES_MAX: usize = 4 << 10;
/// The maximum number of concurrent listings; each holds up to 20 MiB of entries and its page.
const LISTINGS_MAX: usize = 4;
/// The maximum number of concurrent archives. Each uses as much memory as a listing, and also counts as a download.
const ARCHIVES_MAX: usize = 4;
/// The maximum number of large XML bodies of S3 requests that are received and parsed concurrently.
const DOCUMENTS_MAX: usize = 4;

/// Returns the status of the node as a JSON object.
pub type StatusSource = Arc<dyn Fn() -> Value + Send + Sync>;

/// Returns the options of the filesystem of a node.
pub fn filesystem_options() -> FsOptions {
    FsOptions {
        cache_bytes: CACHE_BYTES,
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
    /// The time for which a request waits for a quorum ([`REQUEST_TIMEOUT`]).
    pub request_timeout: Duration,
    /// The timeouts for inactive clients.
    pub timeouts: ClientTimeouts,
}

/// Returns the routes of the REST API. Must be called in a tokio runtime.
pub fn router(state: RestState) -> Router {
    Gateway::new(&state).rest(state.admin)
}

/// The file API of a node. Its routers share their memory limits.
#[derive(Clone)]
pub struct Gateway(Arc<Service>);

impl Gateway {
    /// Creates the shared state. Must be called in a tokio runtime.
    pub fn new(state: &RestState) -> Gateway {
        Gateway(Arc::new(Service {
            client: state.client.clone(),
            status: state.status.clone(),
            feature_level: state.feature_level.clone(),
            purge_obstacle: state.purge_obstacle.clone(),
            request_timeout: state.request_timeout,
            timeouts: state.timeouts,
            idempotency: Arc::new(IdempotencyCache::new()),
            uploads: RequestLimiter::new("uploads", UPLOADS_MAX),
            upload_turns: UploadTurns::new(DIRTY_BYTES_MAX as usize),
            small_uploads: RequestLimiter::new("small uploads", SMALL_MAX),
            downloads: RequestLimiter::new("downloads", DOWNLOADS_MAX),
            small_downloads: RequestLimiter::new("small downloads", SMALL_MAX),
            lists: RequestLimiter::new("listings", LISTINGS_MAX),
            archives: RequestLimiter::new("archives", ARCHIVES_MAX),
            documents: RequestLimiter::new("large XML requests", DOCUMENTS_MAX),
            copies: Arc::default(),
        }))
    }

    /// Returns the routes of REST and WebDAV, together with `admin`.
    pub fn rest(&self, admin: Router) -> Router {
        rest_router(Arc::clone(&self.0), admin)
    }

    /// Returns the router of the S3 port.
    pub fn s3(&self, options: s3::S3Options) -> Router {
        s3::router(Arc::clone(&self.0), options)
    }
}

fn rest_router(service: Arc<Service>, admin: Router) -> Router {
    // `get` also handles HEAD. The file routes are also registered without a path, so that they report an empty path instead of 404.
    let file = get(download::download)
        .post(upload::upload)
        .put(upload::upload)
        .delete(delete::delete);
    let read_only = get(download::download);
    let durability = get(durability::show)
        .put(durability::set)
        .layer(DefaultBodyLimit::max(JSON_BYTES_MAX));
    let quota = get(quota::show)
        .put(quota::set)
        .delete(quota::remove)
        .layer(DefaultBodyLimit::max(JSON_BYTES_MAX));
    Router::new()
        .route("/upload", file.clone())
        .route("/upload/", file.clone())
        .route("/upload/{*path}", file)
        .route("/download", read_only.clone())
        .route("/download/", read_only.clone())
        .route("/download/{*path}", read_only)
        // Windows sends `OPTIONS /` before it connects to a WebDAV share.
        .route("/", options(dav::options))
        .route("/dav", any(dav::serve))
        .route("/dav/", any(dav::serve))
        .route("/dav/{*path}", any(dav::serve))
        .route("/archive/", get(archive::archive))
        .route("/archive/{*path}", get(archive::archive))
        .route("/copies/", get(copies))
        .route("/copies/{*path}", get(copies))
        .route("/files", get(list::list))
        .route("/durability", durability)
        .route("/quota", quota.clone())
        .route("/quota/", quota.clone())
        .route("/quota/{*path}", quota)
        .route("/status", get(status))
        .merge(snapshots::routes().layer(DefaultBodyLimit::max(4 * JSON_BYTES_MAX)))
        .layer(axum::middleware::from_fn(confinement::note_home))
        .layer(axum::middleware::map_response_with_state(
            service.clone(),
            explain_full_disks,
        ))
        .with_state(service)
        .merge(admin)
        .fallback(not_found)
        .method_not_allowed_fallback(method_not_allowed)
        .layer(DefaultBodyLimit::disable())
        .layer(axum::middleware::from_fn(origin::reject_cross_site))
        .layer(CatchPanicLayer::custom(panicked))
}

async fn explain_full_disks(State(service): State<Arc<Service>>, response: Response) -> Response {
    error::with_space_advice(response, || {
        (service.status)()["space_advice"].as_str().map(String::from)
    })
}

/// The state that all requests share.
#[derive(quorumfs_macros::ThreadSafe)]
struct Service {
    client: watch::Receiver<ClientHandle>,
    status: StatusSource,
    feature_level: Arc<dyn Fn() -> u32 + Send + Sync>,
    purge_obstacle: Arc<dyn Fn() -> Option<String> + Send + Sync>,
    request_timeout: Duration,
    timeouts: ClientTimeouts,
    idempotency: Arc<IdempotencyCache<Stored>>,
    uploads: Arc<RequestLimiter>,
    upload_turns: Arc<UploadTurns>,
    small_uploads: Arc<RequestLimiter>,
    downloads: Arc<RequestLimiter>,
    small_downloads: Arc<RequestLimiter>,
    lists: Arc<RequestLimiter>,
    archives: Arc<RequestLimiter>,
    documents: Arc<RequestLimiter>,
    copies: Arc<RunningCopies>,
}

impl Service {
    /// Returns the filesystem; 503 if the node does not connect in time.
    async fn access(&self) -> Result<Access, ApiError> {
        let mut client = self.client.clone();
        let ready = client.wait_for(|handle| matches!(handle, ClientHandle::Ready(_)));
        let handle = match tokio::time::timeout(self.request_timeout, ready).await {
            Ok(Ok(handle)) => handle.clone(),
            Ok(Err(_)) | Err(_) => self.client.borrow().clone(),
        };
        let filesystem = match handle {
            ClientHandle::Ready(filesystem) => filesystem,
            ClientHandle::Connecting { reason } => return Err(ApiError::unavailable(reason)),
        };
        let feature_level = (self.feature_level)();
        Ok(Access {
            filesystem,
            timeout: self.request_timeout,
            status: Arc::clone(&self.status),
            has_conditions: feature_level >= level::CONDITIONS,
            has_space_level: feature_level >= level::SPACE,
            has_objects: feature_level >= level::OBJECTS,
            home: confinement::home(),
        })
    }

    /// Waits for a permit of `limiter`.
    async fn permit(
        &self,
        limiter: &Arc<RequestLimiter>,
        progress: &Arc<ClientProgress>,
    ) -> Result<RequestPermit, ApiError> {
        limiter.acquire(progress, self.request_timeout).await
    }
}

/// Returns the path components that follow the first segment of a URL.
///
/// # Errors
/// 400 if the path is invalid.
pub fn names_of(uri: &Uri) -> Result<Vec<Name>, ApiError> {
    let path = path_of(uri);
    // WebDAV directory URLs end in a slash.
    match path.strip_suffix('/').unwrap_or(path) {
        "" => Ok(Vec::new()),
        path => Ok(FilePath::from_url(path)?.names().to_vec()),
    }
}

/// Returns the path after the first segment of a URL, percent-encoded.
fn path_of(uri: &Uri) -> &str {
    let path = uri.path().strip_prefix('/').unwrap_or(uri.path());
    path.split_once('/').map_or("", |(_, path)| path)
}

/// The state of the session that serves the file API.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct StatusClient {
    /// Whether the node has a session with its cluster; without one, file requests fail with 503.
    connected: bool,
    /// Why there is no session.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
}

/// Returns the node's status, adding the session state and the running copies. The daemon supplies the OpenAPI description.
async fn status(State(service): State<Arc<Service>>) -> Json<Value> {
    let mut status = (service.status)();
    let reason = match &*service.client.borrow() {
        ClientHandle::Connecting { reason } => Some(reason.clone()),
        ClientHandle::Ready(_) => None,
    };
    let connected = reason.is_none();
    status["client"] = json!(StatusClient { connected, reason });
    status["copies"] = json!(service.copies.running(&[]));
    Json(status)
}

/// Returns the progress of the copies and restores that this node is running within a directory.
#[utoipa::path(
    get,
    path = "/copies/{path}",
    tag = "files",
    params(("path" = String, Path, description = "The directory; empty for the root")),
    responses(
        (status = 200, description = "The copies and restores in progress", body = Vec<StatusCopy>),
        (status = 400, description = "The path is invalid", body = ErrorBody),
    )
)]
async fn copies(State(service): State<Arc<Service>>, uri: Uri) -> Result<Json<Vec<StatusCopy>>, ApiError> {
    Ok(Json(service.copies.running(&names_of(&uri)?)))
}

async fn not_found(uri: Uri) -> ApiError {
    let message = format!("there is no endpoint {}", uri.path());
    ApiError::not_found("no_such_endpoint", message)
        .hint("the main endpoints are /upload/PATH, /download/PATH, /files and /status; /openapi.json describes all of them")
}

async fn method_not_allowed(method: Method, request: Request) -> ApiError {
    let message = format!("{} does not support {method}", request.uri().path());
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", message)
        .hint("the Allow header lists the supported methods")
}

fn panicked(panic: Box<dyn std::any::Any + Send>) -> Response {
    let text = panic
        .downcast_ref::<String>()
        .cloned()
        .or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string))
        .unwrap_or_default();
    ApiError::internal(format!("a request panicked: {text}")).into_response()
}
