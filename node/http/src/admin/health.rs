//! Monitoring: the nodes' reports, reachability and clocks, and the history.
//! `/healthz` and `/readyz` are for systems that only evaluate the status code.

use std::sync::Arc;

use axum::extract::State;
use axum::{Extension, Json};
use quorumfs_api::errors;
use quorumfs_api::health::{Alive, ClusterState, Health, Ready};
use quorumfs_api::history::HistoryReport;
use quorumfs_api::nodes::NodeView;
use tokio::sync::watch;
use utoipa_axum::routes;

use super::parts;
use quorumfs_node_gateway::files::ClientHandle;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_shared::node::Node;
use quorumfs_node_status::members::node_view;

pub(super) fn routes() -> super::Routes {
    super::Routes::new()
        .routes(routes!(status))
        .routes(routes!(alive))
        .routes(routes!(ready))
        .routes(routes!(nodes))
        .routes(routes!(history))
}

/// Returns reachability, response times and clocks of the nodes, with a list of problems.
#[utoipa::path(
    get,
    path = "/health/status",
    tag = "node",
    responses(
        (status = 200, description = "The view of this node, and the combined view of all nodes", body = Health),
        errors::Starting,
    )
)]
async fn status(State(node): State<Arc<Node>>) -> Result<Json<Health>, ApiError> {
    let mut probes = parts(&node)?.health.report();
    let health = node.health();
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
async fn alive() -> Json<Alive> {
    Json(Alive { alive: true })
}

/// Returns whether this node can serve reads and writes now.
///
/// Responds with 200, or with 503 and the reason. For each request, the leader must confirm its leadership
/// with a quorum within 2 s.
#[utoipa::path(
    get,
    path = "/readyz",
    tag = "node",
    responses(
        (status = 200, description = "The node is ready", body = Ready),
        (status = 503, description = "The node is not ready; the message gives the reason"),
    )
)]
async fn ready(
    State(node): State<Arc<Node>>,
    Extension(client): Extension<watch::Receiver<ClientHandle>>,
) -> Result<Json<Ready>, ApiError> {
    if let Some(parts) = node.parts() {
        parts.health.confirm_leader().await;
    }
    let reason = match (node.health().why_unavailable(), &*client.borrow()) {
        (Some(reason), _) => reason,
        (None, ClientHandle::Ready(_)) => return Ok(Json(Ready { ready: true })),
        (None, ClientHandle::Connecting { reason }) => {
            format!("this node has no session with the cluster yet: {reason}")
        }
    };
    Err(ErrorCode::NotReady
        .because(reason)
        .hint("`quorumfs status` and the dashboard show the cluster's health"))
}

/// Returns the status of every member.
#[utoipa::path(
    get,
    path = "/nodes",
    tag = "membership",
    responses(
        (status = 200, description = "All members, sorted by node ID", body = Vec<NodeView>),
        errors::Starting,
    )
)]
async fn nodes(State(node): State<Arc<Node>>) -> Result<Json<Vec<NodeView>>, ApiError> {
    let health = &parts(&node)?.health;
    health.refresh().await;
    Ok(Json(health.members().iter().map(node_view).collect()))
}

/// Returns the last hour of activity rates, and recent events.
///
/// Each node keeps its own history of the cluster, based on what it observed.
#[utoipa::path(
    get,
    path = "/history",
    tag = "node",
    responses((status = 200, description = "The last hour of samples, and recent events", body = HistoryReport))
)]
async fn history(State(node): State<Arc<Node>>) -> Json<HistoryReport> {
    Json(node.history.report())
}
