//! Forwards requests about mounts and mount tokens to the leader. None is sent below feature level `MOUNT_TOKENS`.

use std::time::Instant;

use crate::node::{Components, Node};
use axum::http::StatusCode;
use quorumfs_consensus::transport::Peer;
use quorumfs_metadata::{View, level};
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_proto::{FsError, codec};
use quorumfs_wire::administer_mounts_request::Action;
use quorumfs_wire::{AdministerMountsRequest, MountContact};

use super::current_view;
use super::membership::{LEADER_TIMEOUT, RETRY_INTERVAL, call_leader};

/// Like [`current_view`], but waits out an election, as [`forward`] does.
pub(super) async fn confirmed_view(parts: &Components) -> Result<View, ApiError> {
    let deadline = Instant::now() + LEADER_TIMEOUT;
    while Instant::now() < deadline {
        if let Ok(view) = current_view(parts).await {
            return Ok(view);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    let reason = parts.health.why_no_leader();
    Err(ApiError::unavailable(reason.unwrap_or_else(|| {
        "this node cannot catch up with a leader".to_string()
    })))
}

/// Fails with 501 unless all nodes support `feature`.
pub(super) fn require_support(view: &View, feature: &str) -> Result<(), ApiError> {
    if view.feature_level() >= level::MOUNT_TOKENS {
        return Ok(());
    }
    let message = format!("not all nodes are known to support {feature} yet");
    Err(
        ApiError::new(StatusCode::NOT_IMPLEMENTED, "not_supported", message)
            .hint("upgrade and start all nodes; `quorumfs status` shows their versions"),
    )
}

/// Returns the leader's decision. Only [`Action::List`] yields contacts.
pub(super) async fn forward(
    node: &Node,
    action: Action,
) -> Result<Result<Vec<MountContact>, FsError>, ApiError> {
    let ask = |mut leader: Peer| {
        let action = Some(action.clone());
        async move {
            let response = leader
                .administer_mounts(AdministerMountsRequest { action })
                .await?
                .into_inner();
            Ok((!response.not_leader).then_some(response))
        }
    };
    let response: quorumfs_wire::AdministerMountsResponse = call_leader(node, ask).await?;
    if response.rejection.is_empty() {
        return Ok(Ok(response.contacts));
    }
    codec::decode(&response.rejection)
        .map(Err)
        .map_err(|error| ApiError::internal(format!("cannot decode the leader's response: {error}")))
}
