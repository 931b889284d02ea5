//! `GET /status` and `GET /copies/{path}`: the state of the node and of its running copies.

use axum::Json;
use axum::http::Uri;
use quorumfs_api::status::{StatusClient, StatusCopy};
use serde_json::{Value, json};

use crate::files::access::Caller;
use crate::files::error::ApiError;
use crate::files::{ClientHandle, names_of};

/// Serves `GetStatus`.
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

/// Serves `ListCopies`.
pub(crate) async fn copies(caller: Caller, uri: Uri) -> Result<Json<Vec<StatusCopy>>, ApiError> {
    Ok(Json(
        caller.service.copies.running(&caller.rights, &names_of(&uri)?),
    ))
}
