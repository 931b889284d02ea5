//! `GET /status` and `GET /copies/{path}`: the state of the node and of its running copies.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::Uri;
use quorumfs_api::status::{StatusClient, StatusReport};
use serde_json::{Value, json};

use crate::files::error::ApiError;
use crate::files::{ClientHandle, Service, StatusCopy, names_of};

/// Returns the status of this node.
///
/// The status includes the node's identity, the leader, and cluster health. It is available even without a quorum.
#[utoipa::path(
    get,
    path = "/status",
    tag = "node",
    responses((status = 200, description = "The node's status", body = StatusReport))
)]
pub(crate) async fn status(State(service): State<Arc<Service>>) -> Json<Value> {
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
    path = "/copies/{*path}",
    tag = "files",
    params(("path" = String, Path, description = "The directory; empty for the root")),
    responses(
        (status = 200, description = "The copies and restores in progress", body = Vec<StatusCopy>),
        (status = 400, description = "The path is invalid"),
    )
)]
pub(crate) async fn copies(
    State(service): State<Arc<Service>>,
    uri: Uri,
) -> Result<Json<Vec<StatusCopy>>, ApiError> {
    Ok(Json(service.copies.running(&names_of(&uri)?)))
}
