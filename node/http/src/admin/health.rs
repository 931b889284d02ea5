//! Monitoring: the nodes' reports, reachability and clocks, and the history.
//! `/healthz` and `/readyz` are for systems that only evaluate the status code.

use std::sync::Arc;

use axum::extract::State;
use axum::{Extension, Json};
use quorumfs_api::endpoints;
use quorumfs_api::health::{Alive, ClusterState, Health, Ready};
use quorumfs_api::history::HistoryReport;
use quorumfs_api::nodes::NodeView;
use tokio::sync::watch;

use super::parts;
use quorumfs_node_gateway::files::ClientHandle;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_shared::node::Node;
use quorumfs_node_status::members::node_view;

pub(super) fn routes() -> super::Routes {
    super::Routes::default()
        .serve(endpoints::GetHealth::ROUTE, status)
        .serve(endpoints::CheckAlive::ROUTE, alive)
        .serve(endpoints::CheckReady::ROUTE, ready)
        .serve(endpoints::ListNodes::ROUTE, nodes)
        .serve(endpoints::GetHistory::ROUTE, history)
}

/// Serves `GetHealth`.
async fn status(State(node): State<Arc<Node>>) -> Result<Json<Health>, ApiError> {
    let mut probes = parts(&node)?.health.report();
    let health = node.health();
    probes.healthy &= health.state == ClusterState::Healthy;
    Ok(Json(Health { health, probes }))
}

/// Serves `CheckAlive`.
async fn alive() -> Json<Alive> {
    Json(Alive { alive: true })
}

/// Serves `CheckReady`.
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

/// Serves `ListNodes`.
async fn nodes(State(node): State<Arc<Node>>) -> Result<Json<Vec<NodeView>>, ApiError> {
    let health = &parts(&node)?.health;
    health.refresh().await;
    Ok(Json(health.members().iter().map(node_view).collect()))
}

/// Serves `GetHistory`.
async fn history(State(node): State<Arc<Node>>) -> Json<HistoryReport> {
    Json(node.history.report())
}
