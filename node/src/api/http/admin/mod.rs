//! The endpoints for administrators and monitoring.
//!
//! Each file has the routes of one subject. The handlers only encode what another module of the node knows. Errors are
//! those of the REST interface.

mod health;
mod history;
mod internal;
mod membership;
mod metrics;
mod nodes;
mod openapi;
mod recovery;
mod repair;
mod tokens;

use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use tower_http::timeout::RequestBodyTimeoutLayer;

use quorumfs_node_http::connections::ClientTimeouts;
use quorumfs_node_http::files::error::ApiError;
use quorumfs_node_parts::node::{Node, Parts};
use quorumfs_transport::ClusterSecret;

/// Default limit of a request body: a path of 4,096 bytes with every byte escaped, and more. Routes with other limits
/// set them.
const BODY_BYTES_MAX: usize = 64 << 10;

/// Returns the routes for `node`; `secret` authenticates the internal endpoints.
pub fn router(node: Arc<Node>, secret: Option<ClusterSecret>) -> Router {
    Router::new()
        .merge(health::routes())
        .merge(history::routes())
        .merge(membership::routes())
        .merge(metrics::routes())
        .merge(nodes::routes())
        .merge(openapi::routes())
        .merge(internal::routes(secret))
        .merge(recovery::routes())
        .merge(repair::routes())
        .merge(tokens::routes())
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(RequestBodyTimeoutLayer::new(
            ClientTimeouts::default().close_after,
        ))
        .with_state(node)
}

/// Returns the parts of the node; 503 if it is still starting.
fn parts(node: &Node) -> Result<&Parts, ApiError> {
    node.parts()
        .ok_or_else(|| ApiError::unavailable(node.not_ready()))
}
