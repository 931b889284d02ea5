//! `/webhook/test`: sends a test message. The receiver comes only from the node's settings, and its URL is never returned.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use serde::Serialize;

use crate::node::Node;
use quorumfs_node_gateway::files::error::{ApiError, ErrorBody};

/// A test message that the receiver has accepted.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(super) struct WebhookTest {
    /// The ID of the node that sent it.
    slot: u16,
    /// The host name of the receiver.
    host: String,
}

pub(super) fn routes() -> Router<Arc<Node>> {
    Router::new().route("/webhook/test", post(send_test))
}

/// Sends a test message to this node's webhook.
#[utoipa::path(
    post,
    path = "/webhook/test",
    tag = "node",
    responses(
        (status = 200, description = "The receiver has accepted the message", body = WebhookTest),
        (status = 409, description = "This node has no webhook", body = ErrorBody),
        (status = 502, description = "The receiver is unreachable, or has rejected the message", body = ErrorBody),
    )
)]
pub(super) async fn send_test(State(node): State<Arc<Node>>) -> Result<Json<WebhookTest>, ApiError> {
    let slot = node.own().id.slot;
    let notifier = node.notifier().ok_or_else(|| {
        ApiError::conflict("no_webhook", format!("node {slot} has no webhook"))
            .hint("set `webhook` in its settings and restart it")
    })?;
    notifier.test(&node.observation()).await.map_err(|reason| {
        ApiError::new(
            StatusCode::BAD_GATEWAY,
            "webhook_failed",
            format!("node {slot} {reason}"),
        )
        .hint("check the receiver and the node's `webhook` setting")
    })?;
    let host = notifier.host().to_string();
    Ok(Json(WebhookTest { slot, host }))
}
