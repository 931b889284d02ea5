//! `/membership`: lists, adds and removes nodes, sets the replica count, and transfers leadership.
//!
//! Any node accepts a change and forwards it to the leader, retrying with the new leader after an election.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use quorumfs_api::endpoints;
use quorumfs_api::membership::{
    AddRequest, MemberView, MembershipView, RemoveRequest, ReplicasRequest, TransferRequest, TransferView,
};
use quorumfs_wire::AdminReply;

use super::leader::{LEADER_TIMEOUT, call_leader};
use super::{RequestBody, parts};
use quorumfs_node_cluster::administration::AdminRequest;
use quorumfs_node_cluster::config::is_host_and_port;
use quorumfs_node_gateway::files::authorship::{ActNote, Noted};
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::{json_body, json_body_or_none};
use quorumfs_node_shared::identities::keeper::await_revocations;
use quorumfs_node_shared::node::Node;

/// Maximum time to wait until this node has heard from the new leader.
const NEWS_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum replica count.
const REPLICAS_MAX: u8 = 9;

pub(super) fn routes() -> super::Routes {
    super::Routes::default()
        .serve(endpoints::GetMembership::ROUTE, show)
        .serve(endpoints::AddMember::ROUTE, add)
        .serve(endpoints::RemoveMembers::ROUTE, remove)
        .serve(endpoints::SetReplicas::ROUTE, set_replicas)
        .serve(endpoints::TransferLeader::ROUTE, transfer)
}

/// Serves `GetMembership`.
async fn show(State(node): State<Arc<Node>>) -> Result<Json<MembershipView>, ApiError> {
    view(&node).map(Json)
}

fn view(node: &Node) -> Result<MembershipView, ApiError> {
    let parts = parts(node)?;
    let consensus = &parts.context.consensus;
    // A promotion shows only once it is complete. Until then, the earlier voters must keep their majority.
    let (_, applied) = quorumfs_consensus::voters_at(&parts.context.metadata.position()).unwrap_or_default();
    let mut voters = consensus.voters();
    voters.retain(|voter| applied.iter().all(|set| set.contains(voter)));
    let changes = &parts.membership_changes;
    let wanted = changes.wanted_voters();
    let mut members: Vec<MemberView> = consensus
        .members()
        .into_iter()
        .map(|member| MemberView {
            slot: member.id.slot,
            incarnation: format!("{:016x}", member.id.incarnation),
            voter: voters.contains(&member.id),
            awaits_vote: Some(!voters.contains(&member.id) && wanted.contains(&member.id.slot)),
            behind_entries: consensus.lag_of(member.id),
            grpc_address: member.addresses.grpc,
            http_address: member.addresses.http,
        })
        .collect();
    members.sort_by_key(|member| (member.slot, !member.voter));
    // A learner never receives the log entry that removes it.
    let is_removed = parts.relocations.is_removed() && parts.context.metadata.layout().is_some();
    members.retain(|member| !is_removed || member.slot != consensus.id().slot);
    Ok(MembershipView {
        members,
        failures_tolerated: consensus.voter_sets().failures_tolerated(),
        survives: Some(node.health().survives),
        replicas: parts.context.placement.replicas(),
        replica_count: changes.wanted_copies(),
        removal: if is_removed {
            None
        } else {
            changes.pending_removal()
        },
        warning: None,
    })
}

/// Serves `AddMember`.
async fn add(
    State(node): State<Arc<Node>>,
    body: RequestBody,
) -> Result<Noted<(StatusCode, Json<MembershipView>)>, ApiError> {
    let AddRequest { grpc_address } = json_body(body, r#"{"grpc_address": "HOST:PORT"}"#)?;
    let note = ActNote::named(&grpc_address);
    if !is_host_and_port(&grpc_address) {
        return Err(ErrorCode::InvalidAddress.because(format!(
            "grpc_address '{grpc_address}' is not of the form HOST:PORT, as in 127.0.0.1:3030"
        )));
    }
    call_leader(&node, AdminRequest::AddMember(grpc_address)).await??;
    Ok(Noted(note, (StatusCode::ACCEPTED, Json(view(&node)?))))
}

/// Serves `RemoveMembers`.
async fn remove(
    State(node): State<Arc<Node>>,
    body: RequestBody,
) -> Result<Noted<(StatusCode, Json<MembershipView>)>, ApiError> {
    let RemoveRequest {
        slots,
        cancel,
        accept_loss,
    } = json_body(body, r#"{"slots": [4, 5]}"#)?;
    if slots.is_empty() {
        return Err(ErrorCode::NoSlots.because("`slots` is empty; specify at least one node ID"));
    }

    let request = if cancel {
        AdminRequest::CancelRemoval(slots.clone())
    } else {
        AdminRequest::RemoveMembers {
            slots: slots.clone(),
            accept_loss,
            is_repeated: false,
        }
    };
    let AdminReply { pending, warning, .. } = call_leader(&node, request).await??;
    let mut view = view(&node)?;
    view.warning = Some(warning).filter(|text| !text.is_empty());
    let mut status = StatusCode::OK;
    view.removal = if cancel {
        // This node may not have applied the cancellation yet.
        None
    } else if pending.is_empty() {
        await_revocations(&parts(&node)?.context, &slots).await;
        view.members.retain(|member| !slots.contains(&member.slot));
        None
    } else {
        status = StatusCode::ACCEPTED;
        Some(format!("{pending}. The removal continues in the background"))
    };
    let note = ActNote::named(format!("{slots:?}{}", if cancel { " (canceled)" } else { "" }));
    Ok(Noted(note, (status, Json(view))))
}

/// Serves `SetReplicas`.
async fn set_replicas(
    State(node): State<Arc<Node>>,
    body: RequestBody,
) -> Result<Json<MembershipView>, ApiError> {
    let ReplicasRequest { replicas } = json_body(body, r#"{"replicas": 3}"#)?;
    if !(1..=REPLICAS_MAX).contains(&replicas) {
        return Err(ErrorCode::ReplicasOutOfBounds
            .because(format!("replicas is {replicas}; it must be 1 to {REPLICAS_MAX}")));
    }
    call_leader(&node, AdminRequest::SetReplicas(replicas)).await??;
    // The leader has applied the change. Wait for this node to apply it too, so that the response reflects
    // it.
    let context = &parts(&node)?.context;
    let is_applied = || context.placement.replicas() == replicas;
    context.consensus.within(LEADER_TIMEOUT, is_applied).await;
    let mut view = view(&node)?;
    if view.replica_count > usize::from(replicas) && view.failures_tolerated > 1 {
        view.warning = Some(format!(
            "the cluster keeps its voters, and so needs {} replicas to tolerate {} failures",
            view.replica_count, view.failures_tolerated
        ));
    }
    Ok(Json(view))
}

/// Serves `TransferLeader`.
async fn transfer(
    State(node): State<Arc<Node>>,
    body: RequestBody,
) -> Result<Noted<Json<TransferView>>, ApiError> {
    let TransferRequest { slot } = json_body_or_none(body, r#"{"slot": 2}"#)?;
    let reply = call_leader(&node, AdminRequest::TransferLeadership { to: slot }).await??;
    // A status request that follows this one should show the new leader.
    let consensus = &parts(&node)?.context.consensus;
    let known_leader = || consensus.leader().map(|leader| u32::from(leader.id.slot));
    consensus
        .within(NEWS_TIMEOUT, || known_leader() == Some(reply.leader_slot))
        .await;
    let note = ActNote::named(reply.leader_slot);
    Ok(Noted(
        note,
        Json(TransferView {
            leader: reply.leader_slot,
            previous_leader: reply.previous_leader_slot,
        }),
    ))
}
