//! A node that is being stopped tells its clients to come again, instead of failing their requests with its session.

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use tokio::sync::watch;

use quorumfs_node_gateway::files::error::ApiError;

/// Answers all requests with 503 from when `stopping` is true, also those in progress.
pub fn until_stopping(router: Router, stopping: watch::Receiver<bool>) -> Router {
    router.layer(from_fn_with_state(stopping, answer))
}

async fn answer(State(mut stopping): State<watch::Receiver<bool>>, request: Request, next: Next) -> Response {
    tokio::select! {
        biased;
        _ = stopping.wait_for(|stopping| *stopping) => {
            let refusal = ApiError::unavailable("this node is being stopped; a change may have taken effect or not");
            refusal.hint("repeat the request, at another node or in a moment").into_response()
        }
        response = next.run(request) => response,
    }
}
