//! `GET /status` and `GET /copies/{path}`: the state of the node and of its running copies.

use axum::Json;
use axum::http::Uri;
use quorumfs_api::status::{StatusClient, StatusCopy, StatusReport};
use serde_json::{Value, json};

use crate::files::access::Caller;
use crate::files::error::ApiError;
use crate::files::{ClientHandle, names_of};

/// Returns the status of this node.
///
/// The status includes the node's identity, the leader, and cluster health. It is available even without a
/// quorum.
#[utoipa::path(
    get,
    path = "/status",
    tag = "node",
    responses((status = 200, description = "The node's status", body = StatusReport))
)]
pub(crate) async fn status(caller: Caller) -> Json<Value> {
    let mut status = (caller.service.node.status)();
    let reason = match &*caller.service.node.client.borrow() {
        ClientHandle::Connecting { reason } => Some(reason.clone()),
        ClientHandle::Ready(_) => None,
    };
    let connected = reason.is_none();
    status["client"] = json!(StatusClient { connected, reason });
    status["copies"] = json!(caller.service.copies.running(&caller.rights, &[]));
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
pub(crate) async fn copies(caller: Caller, uri: Uri) -> Result<Json<Vec<StatusCopy>>, ApiError> {
    Ok(Json(
        caller.service.copies.running(&caller.rights, &names_of(&uri)?),
    ))
}
