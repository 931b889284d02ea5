//! Calls the leader or catches up with it for a handler, and turns the failures into HTTP errors.

use std::time::Duration;

use quorumfs_metadata::{ClusterKey, View};
use quorumfs_node_cluster::administration::{AdminError, AdminRequest, ask_leader};
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_proto::FsError;
use quorumfs_runtime::Retry;
use quorumfs_wire::AdminReply;

use super::{current_view, parts};
use crate::no_leader;
use quorumfs_node_shared::node::{Components, Node};

/// Delay between attempts while leadership changes.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// How long to keep retrying while there is no leader.
pub(super) const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn retry_within(limit: Duration) -> Retry {
    Retry::every(RETRY_INTERVAL).within(limit)
}

/// Has the leader carry out `request`. The inner error is the state machine's rejection, which the caller may
/// want to explain.
///
/// # Errors
/// 409 if the leader refuses the change, 422 if it finds no node at an address, 503 if no leader responds in
/// time.
pub(super) async fn call_leader(
    node: &Node,
    request: AdminRequest,
) -> Result<Result<AdminReply, FsError>, ApiError> {
    match ask_leader(&parts(node)?.context, request, LEADER_TIMEOUT).await {
        Ok(reply) => Ok(Ok(reply)),
        Err(AdminError::Rejected(error)) => Ok(Err(error)),
        Err(AdminError::Refused(reason)) => Err(ErrorCode::MembershipRefused.because(reason)),
        Err(AdminError::NoNodeThere(reason)) => {
            Err(ErrorCode::NoNodeThere.because(reason)
                .hint("start the new node with --join and the address of a member, then specify the new node's gRPC address here"))
        }
        Err(AdminError::NotLeader(_) | AdminError::Unavailable(_)) if parts(node)?.health.why_no_leader().is_some() => {
            Err(no_leader(parts(node)?))
        }
        Err(error @ (AdminError::NotLeader(_) | AdminError::Unavailable(_) | AdminError::Failed(_))) => {
            Err(ApiError::unavailable(error.to_string()))
        }
    }
}

/// Like [`current_view`], but waits out an election.
pub(super) async fn confirmed_view(parts: &Components) -> Result<View, ApiError> {
    let retry = retry_within(LEADER_TIMEOUT);
    loop {
        if let Ok(view) = current_view(parts).await {
            return Ok(view);
        }
        if !retry.again().await {
            return Err(no_leader(parts));
        }
    }
}

/// Returns the cluster key for new S3 keys and share links, and a view that includes all acknowledged
/// changes. Fails with 503 until the leader has created the key.
pub(super) async fn key_and_view(parts: &Components) -> Result<(ClusterKey, View), ApiError> {
    let view = confirmed_view(parts).await?;
    let key = view.signing_key().ok_or_else(|| {
        ApiError::unavailable("the cluster does not have its key yet").hint("try again shortly")
    })?;
    Ok((key, view))
}
