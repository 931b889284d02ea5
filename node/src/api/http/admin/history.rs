//! `/history`: the last hour of activity, for the dashboard.

use std::sync::Arc;

use axum::extract::State;
use axum::routing::get;
use axum::{Json, Router};

use crate::node::Node;
use quorumfs_node_status::history::HistoryReport;

pub(super) fn routes() -> Router<Arc<Node>> {
    Router::new().route("/history", get(history))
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
pub(super) async fn history(State(node): State<Arc<Node>>) -> Json<HistoryReport> {
    Json(node.history().report())
}
