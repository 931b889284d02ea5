//! `/webhook`: stores, shows and tests the receiver of notifications.
//!
//! Invariants:
//! - The URL is a secret: only `GET /webhook`, which needs an administrator, returns more than its host.
//! - A request cannot name a file, as a node's own setting can.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use quorumfs_api::endpoints;
use quorumfs_api::health::{WebhookRequest, WebhookTest, WebhookView};
use quorumfs_metadata::LogBody;
use quorumfs_node_cluster::administration::AdminRequest;
use quorumfs_node_cluster::config::Webhook;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_node_shared::node::Node;
use quorumfs_node_status::notifier::Source;

use super::leader::{call_leader, confirmed_view};
use super::{RequestBody, parts};

pub(super) fn routes() -> super::Routes {
    super::Routes::default()
        .serve(endpoints::GetWebhook::ROUTE, show)
        .serve(endpoints::SetWebhook::ROUTE, set)
        .serve(endpoints::RemoveWebhook::ROUTE, remove)
        .serve(endpoints::TestWebhook::ROUTE, test)
}

/// Serves `GetWebhook`.
async fn show(State(node): State<Arc<Node>>) -> Json<WebhookView> {
    let notifier = node.notifier();
    let url = notifier.cluster_url();
    let host_of = |webhook: Webhook| webhook.host().to_string();
    Json(WebhookView {
        host: url
            .as_deref()
            .and_then(|url| Webhook::from_url(url).ok())
            .map(host_of),
        own_host: notifier.webhook(Source::Node).map(host_of),
        url,
    })
}

/// Serves `SetWebhook`.
async fn set(State(node): State<Arc<Node>>, body: RequestBody) -> Result<Json<WebhookTest>, ApiError> {
    let WebhookRequest { url } = json_body(body, r#"{"url": "https://ntfy.sh/TOPIC"}"#)?;
    let webhook = Webhook::from_url(&url).map_err(|reason| ErrorCode::InvalidArgument.because(reason))?;
    store(&node, Some(url.trim().to_string())).await?;
    send_test(&node, &[webhook], "the webhook is stored, but ").await
}

/// Serves `RemoveWebhook`.
async fn remove(State(node): State<Arc<Node>>) -> Result<StatusCode, ApiError> {
    store(&node, None).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Serves `TestWebhook`.
async fn test(State(node): State<Arc<Node>>) -> Result<Json<WebhookTest>, ApiError> {
    let webhooks = [Source::Node, Source::Cluster].map(|source| node.notifier().webhook(source));
    let webhooks = Vec::from_iter(webhooks.into_iter().flatten());
    if webhooks.is_empty() {
        return Err(ErrorCode::NoWebhook
            .because(format!("node {} has no webhook", node.own().id.slot))
            .hint("run `quorumfs webhook set URL`"));
    }
    send_test(&node, &webhooks, "").await
}

/// Commits the change, and waits until this node has applied it.
async fn store(node: &Node, url: Option<String>) -> Result<(), ApiError> {
    let parts = parts(node)?;
    call_leader(node, AdminRequest::Commit(LogBody::SetWebhook(url))).await??;
    confirmed_view(parts).await.map(drop)
}

/// Tries all `webhooks`. The message of a failure begins with `preface`.
async fn send_test(node: &Node, webhooks: &[Webhook], preface: &str) -> Result<Json<WebhookTest>, ApiError> {
    let slot = node.own().id.slot;
    let seen = node.observation();
    let tests = Vec::from_iter(
        webhooks
            .iter()
            .map(|webhook| node.notifier().test(webhook, &seen)),
    );
    for result in futures::future::join_all(tests).await {
        result.map_err(|reason| {
            ErrorCode::WebhookFailed
                .because(format!("{preface}node {slot} {reason}"))
                .hint("check the receiver and its URL, then run `quorumfs webhook test`")
        })?;
    }
    let host = Vec::from_iter(webhooks.iter().map(Webhook::host)).join(", ");
    Ok(Json(WebhookTest { slot, host }))
}
