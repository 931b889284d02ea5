//! The administration and monitoring endpoints.
//!
//! Each submodule has the routes for one topic. The handlers decode requests, call the node's components and encode the results.
//! Errors have the same format as in the file API.

mod cluster_key;
mod disks;
mod health;
mod history;
mod internal;
mod layout;
mod layout_view;
mod leadership;
mod membership;
mod metrics;
mod mount_requests;
mod mount_tokens;
mod mounts;
mod nodes;
mod openapi;
mod recovery;
mod repair;
mod s3_credentials;
mod shares;
mod snapshot_space;
mod tokens;
mod usage;
mod webhook;

use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use tower_http::timeout::RequestBodyTimeoutLayer;

use crate::node::{Components, Node};
use quorumfs_consensus::transport::ClusterSecret;
use quorumfs_metadata::{Failure, View};
use quorumfs_node_gateway::connections::ClientTimeouts;
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_gateway::rest::list::no_directory;
use quorumfs_proto::{FileKind, InodeNumber, Name};

pub use self::shares::share_downloads;

/// The default size limit of a request body, which easily fits a fully escaped path of 4,096 bytes. Routes may override it.
const BODY_BYTES_MAX: usize = 64 << 10;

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
    Router::new()
        .merge(disks::routes())
        .merge(health::routes())
        .merge(history::routes())
        .merge(layout::routes())
        .merge(leadership::routes())
        .merge(membership::routes())
        .merge(metrics::routes())
        .merge(mounts::routes())
        .merge(nodes::routes())
        .merge(openapi::routes())
        .merge(internal::routes(secret))
        .merge(recovery::routes())
        .merge(repair::routes())
        .merge(s3_credentials::routes())
        .merge(shares::routes())
        .merge(snapshot_space::routes())
        .merge(tokens::routes())
        .merge(usage::routes())
        .merge(webhook::routes())
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(RequestBodyTimeoutLayer::new(
            ClientTimeouts::default().close_after,
        ))
        .with_state(node)
}

/// Returns the node's components, or 503 if it is still starting.
fn parts(node: &Node) -> Result<&Components, ApiError> {
    node.parts()
        .ok_or_else(|| ApiError::unavailable(node.not_ready()))
}

/// Returns a metadata view that includes all acknowledged changes.
async fn current_view(parts: &Components) -> Result<View, ApiError> {
    parts.context.catch_up().await.map_err(ApiError::unavailable)?;
    parts
        .context
        .metadata
        .view()
        .map_err(|fault| refusal(fault.into()))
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
