//! The administration and monitoring endpoints.
//!
//! Each submodule has the handlers for one topic. They decode requests, call the node's components and encode the results.
//! Errors have the same format as in the file API.

mod authority;
mod backups;
mod certificates;
mod disks;
mod healing;
mod health;
mod internal;
mod invitations;
mod layout;
mod leader;
mod membership;
mod metrics;
mod mounts;
mod openapi;
mod provenance;
mod shares;
mod thefts;
mod tokens;
mod usage;

use std::sync::Arc;

use axum::extract::DefaultBodyLimit;
use axum::{Extension, Router};
use tower_http::timeout::RequestBodyTimeoutLayer;

use super::parts;
use crate::node::{Components, Node};
use quorumfs_consensus::transport::ClusterSecret;
use quorumfs_metadata::{Failure, View};
use quorumfs_node_gateway::connections::ClientTimeouts;
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_gateway::openapi::with_empty_path;
use quorumfs_node_gateway::rest::list::no_directory;
use quorumfs_proto::{FileKind, InodeNumber, Name};
use utoipa_axum::router::{OpenApiRouter, UtoipaMethodRouterExt as _};
use utoipa_axum::routes;

pub use self::shares::share_downloads;

/// The default size limit of a request body, which easily fits a fully escaped path of 4,096 bytes. Routes may override it.
const BODY_BYTES_MAX: usize = 64 << 10;

/// A body, or the reason why it could not be read. A handler reports both kinds of failure in the format of the API.
type RequestBody = Result<axum::body::Bytes, axum::extract::rejection::BytesRejection>;

/// The URLs at which clients reach this node. The handlers expect them as a request extension.
#[derive(Clone, Debug)]
pub struct Urls {
    /// The HTTP service.
    pub http: String,
    /// The S3 service, if it is enabled.
    pub s3: Option<String>,
}

/// Returns the routes for `node`; `secret` authenticates the internal endpoints.
pub fn router(node: Arc<Node>, secret: Option<ClusterSecret>) -> Router {
    Router::from(routes(secret))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(RequestBodyTimeoutLayer::new(
            ClientTimeouts::default().close_after,
        ))
        .with_state(node)
}

/// Lists the handlers. Those in one `routes!` must have the same path.
fn routes(secret: Option<ClusterSecret>) -> OpenApiRouter<Arc<Node>> {
    let usage = routes!(usage::usage).layer(Extension(usage::SharedCache::default()));
    OpenApiRouter::new()
        .routes(routes!(authority::show, authority::adopt))
        .routes(routes!(authority::rotate))
        .routes(routes!(certificates::list, certificates::issue))
        .routes(routes!(certificates::revoke))
        .routes(routes!(thefts::list, thefts::report))
        .routes(routes!(backups::list, backups::add))
        .routes(routes!(backups::show, backups::remove))
        .routes(routes!(backups::begin))
        .routes(routes!(backups::finish))
        .routes(routes!(backups::verified))
        .routes(routes!(backups::authority))
        .routes(routes!(invitations::list, invitations::create))
        .routes(routes!(invitations::revoke))
        .routes(routes!(disks::list))
        .routes(routes!(disks::add))
        .routes(routes!(disks::drain))
        .routes(routes!(disks::forget))
        .routes(routes!(health::status))
        .routes(routes!(health::alive))
        .routes(routes!(health::ready))
        .routes(routes!(health::nodes))
        .routes(routes!(health::history))
        .routes(routes!(health::test_webhook))
        .routes(routes!(layout::show))
        .routes(routes!(layout::enable))
        .routes(routes!(layout::set_rebuild_after))
        .routes(routes!(layout::set_maintenance))
        .routes(routes!(layout::set_member))
        .routes(routes!(membership::show))
        .routes(routes!(membership::add))
        .routes(routes!(membership::remove))
        .routes(routes!(membership::set_replicas))
        .routes(routes!(membership::transfer))
        .routes(routes!(metrics::metrics))
        .routes(routes!(metrics::tradeoffs))
        .routes(routes!(mounts::list))
        .routes(routes!(mounts::evict))
        .routes(routes!(mounts::fence))
        .routes(routes!(openapi::openapi))
        .routes(routes!(healing::recovery_status))
        .routes(routes!(healing::sync))
        .routes(routes!(healing::repair_status))
        .routes(routes!(healing::verify))
        .routes(routes!(healing::audit, healing::begin_audit))
        .routes(routes!(tokens::s3_keys_of_caller))
        .routes(routes!(tokens::s3_keys_of_token))
        .routes(routes!(shares::create))
        .routes(routes!(tokens::list, tokens::create))
        .routes(routes!(tokens::revoke))
        .routes(routes!(tokens::unused_scopes))
        .routes(routes!(usage::snapshot_space).layer(Extension(usage::ScanLock::default())))
        .merge(with_empty_path(usage, &["", "/"]))
        .merge(with_empty_path(routes!(usage::quotas), &["", "/"]))
        .merge(internal::routes(secret))
}

/// Returns a metadata view that includes all acknowledged changes.
async fn current_view(parts: &Components) -> Result<View, ApiError> {
    parts.context.catch_up().await.map_err(ApiError::unavailable)?;
    Ok(parts.context.view())
}

/// Returns the current view, and the directory at `path` in it. Fails with 404 if it does not exist.
async fn existing_directory(parts: &Components, path: &[Name]) -> Result<(View, InodeNumber), ApiError> {
    let view = current_view(parts).await?;
    match view.resolve(InodeNumber::ROOT, path) {
        Ok(found) if found.kind == FileKind::Directory => Ok((view, found.inode)),
        Ok(_) | Err(Failure::Rejected(_)) => Err(no_directory(path)),
        Err(fault) => Err(refusal(fault)),
    }
}

fn refusal(failure: Failure) -> ApiError {
    match failure {
        Failure::Rejected(verdict) => verdict.into(),
        Failure::Fault(fault) => ApiError::unavailable(fault.to_string()),
    }
}

/// Runs blocking work. Fails with 500 if it panics.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
    quorumfs_runtime::blocking(work)
        .await
        .map_err(|failed| ApiError::internal(failed.to_string()))
}
