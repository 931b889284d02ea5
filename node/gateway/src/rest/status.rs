//! `GET /status` and `GET /copies/{path}`: the state of the node and of its running copies.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::Uri;
use serde::Serialize;
use serde_json::{Value, json};
use utoipa::ToSchema;

use crate::files::error::{ApiError, ErrorBody};
use crate::files::{ClientHandle, Service, StatusCopy, names_of};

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
    path = "/copies/{path}",
    tag = "files",
    params(("path" = String, Path, description = "The directory; empty for the root")),
    responses(
        (status = 200, description = "The copies and restores in progress", body = Vec<StatusCopy>),
        (status = 400, description = "The path is invalid", body = ErrorBody),
    )
)]
pub(crate) async fn copies(
    State(service): State<Arc<Service>>,
    uri: Uri,
) -> Result<Json<Vec<StatusCopy>>, ApiError> {
    Ok(Json(service.copies.running(&names_of(&uri)?)))
}
