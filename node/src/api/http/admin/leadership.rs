//! `/membership/transfer-leader`: makes another node the leader. Any node accepts the request and forwards it to the leader.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use axum::routing::post;
use axum::{Json, Router};
use bytes::Bytes;
use quorumfs_wire as wire;
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use super::membership::call_leader;
use super::parts;
use crate::node::Node;
use quorumfs_consensus::transport::Peer;
use quorumfs_node_gateway::files::error::{ApiError, ErrorBody};
use quorumfs_node_gateway::files::json_body::json_body_or_none;

/// Maximum time to wait until this node has heard from the new leader.
const NEWS_TIMEOUT: Duration = Duration::from_secs(1);

/// The node that should lead.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct TransferRequest {
    /// The node ID. If omitted, the leader chooses the most suitable other voter.
    #[schema(maximum = 65535)]
    slot: Option<u16>,
}

/// The result of a leadership transfer.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(super) struct TransferView {
    /// The node ID of the leader.
    leader: u32,
    /// The node ID of the leader before the request; equal to `leader` if that node was the leader already.
    previous_leader: u32,
}

pub(super) fn routes() -> Router<Arc<Node>> {
    Router::new().route("/membership/transfer-leader", post(transfer))
}

/// Transfers leadership to another voter.
///
/// For one hour, the new leader does not transfer leadership automatically because of priority or latency. Naming the
/// current leader succeeds, and starts that hour again.
#[utoipa::path(
    post,
    path = "/membership/transfer-leader",
    tag = "membership",
    request_body = TransferRequest,
    responses(
        (status = 200, description = "The node is the leader", body = TransferView),
        (status = 400, description = "The body is invalid", body = ErrorBody),
        (status = 409, description = "The node is not a voter, or cannot lead now; nothing was changed", body = ErrorBody),
        (status = 413, description = "The body is too large", body = ErrorBody),
        (status = 503, description = "There is no leader, or the node did not take over", body = ErrorBody),
    )
)]
pub(super) async fn transfer(
    State(node): State<Arc<Node>>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<TransferView>, ApiError> {
    let TransferRequest { slot } = json_body_or_none(body, r#"{"slot": 2}"#)?;
    let ask = |mut leader: Peer| async move {
        let slot = slot.map(u32::from);
        match leader.move_leadership(wire::MoveLeadershipRequest { slot }).await {
            Ok(response) => Ok(Some(response.into_inner()).filter(|response| !response.not_leader)),
            Err(status) if status.code() == Code::Unimplemented => Err(Status::failed_precondition(
                "the leader runs an older release that cannot transfer leadership on request; upgrade it",
            )),
            Err(status) => Err(status),
        }
    };
    let response = call_leader(&node, ask).await?;
    if !response.failure.is_empty() {
        return Err(ApiError::unavailable(response.failure));
    }
    // A status request that follows this one should show the new leader.
    let consensus = &parts(&node)?.context.consensus;
    let known_leader = || consensus.leader().map(|leader| u32::from(leader.id.slot));
    consensus
        .within(NEWS_TIMEOUT, || known_leader() == Some(response.slot))
        .await;
    Ok(Json(TransferView {
        leader: response.slot,
        previous_leader: response.previous_slot,
    }))
}
