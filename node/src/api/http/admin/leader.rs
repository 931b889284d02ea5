//! Calls the leader or catches up with it, and retries across elections.

use std::time::{Duration, Instant};

use axum::http::StatusCode;
use quorumfs_consensus::transport::{Peer, Purpose};
use quorumfs_metadata::{ClusterKey, View, level};
use quorumfs_node_cluster::health::Outage;
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_proto::{FsError, codec};
use quorumfs_runtime::Retry;
use quorumfs_wire::administer_mounts_request::Action;
use quorumfs_wire::{AdministerMountsRequest, MountContact};
use tonic::{Code, Response, Status};

use super::{current_view, parts};
use crate::node::{Components, Node};

/// The timeout of a change. It is long because a removal may have to re-replicate data first.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(150);
/// Delay between attempts while leadership changes.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// How long to keep retrying while there is no leader.
pub(super) const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// A cluster that has just been created or upgraded raises its feature level and stores its key within this time.
const NEW_KEY_TIMEOUT: Duration = Duration::from_secs(3);

fn retry_within(limit: Duration) -> Retry {
    Retry::every(RETRY_INTERVAL).within(limit)
}

/// Calls the leader with `ask`. `not_leader` recognizes the reply of a node that does not lead.
///
/// # Errors
/// 409 if the leader rejects the change, 422 if it finds no node at an address, 503 if no leader responds in time.
pub(super) async fn call_leader<Reply, Asking: Future<Output = Result<Response<Reply>, Status>>>(
    node: &Node,
    ask: impl Fn(Peer) -> Asking,
    not_leader: fn(&Reply) -> bool,
) -> Result<Reply, ApiError> {
    let parts = parts(node)?;
    let (began, mut limit) = (Instant::now(), LEADER_TIMEOUT);
    let mut reason = "no leader is known".to_string();
    let mut has_lost_leader = false;
    loop {
        let leader = parts.context.consensus.leader();
        match leader.map(|leader| parts.membership_changes.peer_of(&leader, Purpose::Control)) {
            None => {}
            Some(Err(error)) => reason = error,
            Some(Ok(peer)) => {
                let sent_at = Instant::now();
                let response = tokio::time::timeout(CHANGE_TIMEOUT, ask(peer)).await;
                match response.map_err(|_| ApiError::unavailable("the leader did not respond in time"))? {
                    Ok(response) if not_leader(response.get_ref()) => {
                        reason = "leadership is changing".to_string();
                        // Time that a node spent processing the request does not count towards the timeout for finding a leader.
                        limit += sent_at.elapsed();
                    }
                    Ok(response) => return Ok(response.into_inner()),
                    Err(status) if status.code() == Code::FailedPrecondition => {
                        return Err(ApiError::conflict("membership_refused", status.message()));
                    }
                    Err(status) if status.code() == Code::NotFound => {
                        return Err(ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, "no_node_there", status.message())
                            .hint("start the new node with --join and the address of a member, then specify the new node's gRPC address here"));
                    }
                    Err(status) => {
                        reason = status.message().to_string();
                        // Only a failed connection has a source. The leader may have died long after the request began.
                        if std::error::Error::source(&status).is_some() && !has_lost_leader {
                            has_lost_leader = true;
                            limit += sent_at.elapsed();
                        }
                    }
                }
            }
        }
        let left = limit.min(CHANGE_TIMEOUT).saturating_sub(began.elapsed());
        if !retry_within(left).again().await {
            return Err(ApiError::unavailable(reason));
        }
    }
}

/// Turns the error of a leader that does not know a call into a rejection with this `message`.
pub(super) fn if_older(status: Status, message: &str) -> Status {
    match status.code() {
        Code::Unimplemented => Status::failed_precondition(message),
        _ => status,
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
            return Err(ApiError::unavailable(match parts.health.why_no_leader() {
                Some(Outage::NoLeader(reason) | Outage::CommitsStuck(reason)) => reason,
                None => "this node cannot catch up with a leader".to_string(),
            }));
        }
    }
}

/// Returns the cluster key for new S3 keys and share links, and a view that includes all acknowledged changes. Fails with 501 until
/// all nodes can verify them.
pub(super) async fn key_and_view(parts: &Components) -> Result<(ClusterKey, View), ApiError> {
    let mut retry = None;
    loop {
        let view = confirmed_view(parts).await?;
        if let Some(key) = view.signing_key()
            && view.feature_level() >= level::OBJECTS
        {
            return Ok((key, view));
        }
        if !retry.get_or_insert(retry_within(NEW_KEY_TIMEOUT)).again().await {
            return Err(unsupported("S3 and share links"));
        }
    }
}

/// Fails with 501 unless all nodes support `feature`, which came with mount tokens.
pub(super) fn require_support(view: &View, feature: &str) -> Result<(), ApiError> {
    if view.feature_level() < level::MOUNT_TOKENS {
        return Err(unsupported(feature));
    }
    Ok(())
}

pub(super) fn unsupported(feature: &str) -> ApiError {
    let message = format!("not all nodes are known to support {feature} yet");
    ApiError::new(StatusCode::NOT_IMPLEMENTED, "not_supported", message)
        .hint("upgrade and start all nodes; `quorumfs status` shows their versions")
}

/// Returns the leader's decision, which needs feature level `MOUNT_TOKENS`. Only [`Action::List`] yields contacts.
pub(super) async fn administer_mounts(
    node: &Node,
    action: Action,
) -> Result<Result<Vec<MountContact>, FsError>, ApiError> {
    let request = &AdministerMountsRequest { action: Some(action) };
    let ask = |mut leader: Peer| async move { leader.administer_mounts(request.clone()).await };
    let response = call_leader(node, ask, |reply| reply.not_leader).await?;
    if response.rejection.is_empty() {
        return Ok(Ok(response.contacts));
    }
    codec::decode(&response.rejection)
        .map(Err)
        .map_err(|error| ApiError::internal(format!("cannot decode the leader's response: {error}")))
}
