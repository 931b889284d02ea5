//! `/health/status`: reachability and clocks of the nodes. `/healthz` and `/readyz`: liveness and readiness, for
//! systems that only evaluate the status code.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Json, Router};
use serde::Serialize;
use tokio::sync::watch;

use super::parts;
use crate::node::Node;
use quorumfs_node_cluster::health::HealthReport;
use quorumfs_node_gateway::files::ClientHandle;
use quorumfs_node_gateway::files::error::{ApiError, ErrorBody};
use quorumfs_node_status::cluster_health::{ClusterHealth, ClusterState};

pub(super) fn routes() -> Router<Arc<Node>> {
    Router::new()
        .route("/health/status", get(status))
        .route("/healthz", get(alive))
        .route("/readyz", get(ready))
}

/// The response to `GET /healthz` while the process serves requests.
#[derive(Clone, Copy, Debug, Serialize, utoipa::ToSchema)]
pub(super) struct Alive {
    /// Always true while the process serves requests.
    alive: bool,
}

/// The response to `GET /readyz` if the node is ready.
#[derive(Clone, Copy, Debug, Serialize, utoipa::ToSchema)]
pub(super) struct Ready {
    /// Always true; a node that is not ready responds with 503 and the reason in `message`.
    ready: bool,
}

/// The response to `GET /health/status`.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(super) struct Health {
    /// The overall health of the cluster.
    health: ClusterHealth,
    #[serde(flatten)]
    probes: HealthReport,
}

/// Returns reachability, response times and clocks of the nodes, with a list of problems.
#[utoipa::path(
    get,
    path = "/health/status",
    tag = "node",
    responses(
        (status = 200, description = "The view of this node, and the combined view of all nodes", body = Health),
        (status = 503, description = "The node is still starting", body = ErrorBody),
    )
)]
pub(super) async fn status(State(node): State<Arc<Node>>) -> Result<Json<Health>, ApiError> {
    let (mut probes, health) = (parts(&node)?.health.report(), node.health());
    probes.healthy &= health.state == ClusterState::Healthy;
    Ok(Json(Health { health, probes }))
}

/// Returns whether the process serves requests.
#[utoipa::path(
    get,
    path = "/healthz",
    tag = "node",
    responses((status = 200, description = "The process is alive", body = Alive))
)]
pub(super) async fn alive() -> Json<Alive> {
    Json(Alive { alive: true })
}

/// Returns whether this node can serve reads and writes now.
///
/// Responds with 200, or with 503 and the reason. For each request, the leader must confirm its leadership with a quorum within 2 s.
#[utoipa::path(
    get,
    path = "/readyz",
    tag = "node",
    responses(
        (status = 200, description = "The node is ready", body = Ready),
        (status = 503, description = "The node is not ready; the message gives the reason", body = ErrorBody),
    )
)]
pub(super) async fn ready(
    State(node): State<Arc<Node>>,
    Extension(client): Extension<watch::Receiver<ClientHandle>>,
) -> Response {
    match readiness(&node, &client).await {
        Ok(()) => (StatusCode::OK, Json(Ready { ready: true })).into_response(),
        Err(reason) => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "not_ready", reason)
            .hint("`quorumfs status` and the dashboard show the cluster's health")
            .into_response(),
    }
}

async fn readiness(node: &Node, client: &watch::Receiver<ClientHandle>) -> Result<(), String> {
    if let Some(parts) = node.parts() {
        parts.health.confirm_leader().await;
    }
    if let Some(reason) = node.health().why_unavailable() {
        return Err(reason);
    }
    match &*client.borrow() {
        ClientHandle::Ready(_) => Ok(()),
        ClientHandle::Connecting { reason } => {
            Err(format!("this node has no session with the cluster yet: {reason}"))
        }
    }
}
