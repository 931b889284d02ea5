//! `/nodes`: the status of every member, requested from all members for each call.

use std::sync::Arc;

use axum::extract::State;
use axum::routing::get;
use axum::{Json, Router};

use super::parts;
use crate::node::Node;
use quorumfs_node_cluster::health::NodeView;
use quorumfs_node_gateway::files::error::{ApiError, ErrorBody};

pub(super) fn routes() -> Router<Arc<Node>> {
    Router::new().route("/nodes", get(nodes))
}

/// Returns the status of every member.
#[utoipa::path(
    get,
    path = "/nodes",
    tag = "membership",
    responses(
        (status = 200, description = "All members, sorted by node ID", body = Vec<NodeView>),
        (status = 503, description = "The node is still starting", body = ErrorBody),
    )
)]
pub(super) async fn nodes(State(node): State<Arc<Node>>) -> Result<Json<Vec<NodeView>>, ApiError> {
    let health = &parts(&node)?.health;
    health.refresh().await;
    Ok(Json(health.members()))
}
