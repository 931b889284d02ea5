//! `/recovery/…`: the replicas that this node is missing, and its progress in fetching them.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};

use super::parts;
use crate::node::Node;
use quorumfs_node_cluster::replication::recovery::{RecoveryStatus, SyncReport};
use quorumfs_node_gateway::files::error::{ApiError, ErrorBody};

pub(super) fn routes() -> Router<Arc<Node>> {
    Router::new()
        .route("/recovery/status", get(status))
        .route("/recovery/sync", post(sync))
}

/// Returns how much data this node is missing, and the progress of its recovery.
///
/// The result includes every change that was applied before the request.
#[utoipa::path(
    get,
    path = "/recovery/status",
    tag = "healing",
    responses(
        (status = 200, description = "The amounts of stored and missing data", body = RecoveryStatus),
        (status = 503, description = "The node is still starting", body = ErrorBody),
    )
)]
pub(super) async fn status(State(node): State<Arc<Node>>) -> Result<Json<RecoveryStatus>, ApiError> {
    Ok(Json(parts(&node)?.recovery.status_now().await))
}

/// Starts a recovery pass over all referenced chunks, unless one is already running.
#[utoipa::path(
    post,
    path = "/recovery/sync",
    tag = "healing",
    responses(
        (status = 202, description = "A pass has started, or was already running", body = SyncReport),
        (status = 503, description = "The node is still starting", body = ErrorBody),
    )
)]
pub(super) async fn sync(State(node): State<Arc<Node>>) -> Result<(StatusCode, Json<SyncReport>), ApiError> {
    Ok((StatusCode::ACCEPTED, Json(parts(&node)?.recovery.sync())))
}
