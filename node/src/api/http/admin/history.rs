//! `/history`: the last hour, for the dashboard.

use std::sync::Arc;

use axum::extract::State;
use axum::routing::get;
use axum::{Json, Router};

use quorumfs_node_core::node::Node;
use quorumfs_node_core::observe::history::HistoryReport;

pub(super) fn routes() -> Router<Arc<Node>> {
    Router::new().route("/history", get(history))
}

/// Returns the rates of the last hour, and the last events.
///
/// Each node has its own history, of the whole cluster as far as it saw it.
#[utoipa::path(
    get,
    path = "/history",
    tag = "node",
    responses((status = 200, description = "Samples of the last hour, and the last events", body = HistoryReport))
)]
pub(super) async fn history(State(node): State<Arc<Node>>) -> Json<HistoryReport> {
    Json(node.history().report())
}
