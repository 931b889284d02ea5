//! Translates between [`AdminRequest`] and the eight RPCs that carry it below feature level `THEFT`, in both
//! directions.
//!
//! This module exists only for rolling upgrades. It gets no new requests, and goes away with those RPCs.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use bytes::Bytes;
use quorumfs_consensus::transport::Peer;
use quorumfs_metadata::TokenId;
use quorumfs_proto::layout::Slot;
use quorumfs_proto::{SessionId, codec};
use quorumfs_wire as wire;
use quorumfs_wire::AdminReply;
use quorumfs_wire::administer_mounts_request::Action;
use quorumfs_wire::change_layout_request::Change;
use serde::de::DeserializeOwned;
use tonic::{Code, Status};

use super::messages::{AdminError, AdminRequest, AdminResult};

/// Sends `request` with the RPC that older releases have for it. The outer error means that no decision has
/// arrived.
pub(super) async fn send(peer: Peer, request: &AdminRequest) -> Result<AdminResult, Status> {
    let status = match Box::pin(call(peer, request.clone())).await {
        Ok(result) => return Ok(result),
        Err(status) => status,
    };
    let reason = status.message().to_string();
    Ok(Err(match (status.code(), request) {
        (Code::FailedPrecondition, _) => AdminError::Refused(reason),
        (Code::NotFound, _) => AdminError::NoNodeThere(reason),
        (Code::Unimplemented, AdminRequest::TransferLeadership { .. }) => {
            refused("the leader runs an older release that cannot transfer leadership on request; upgrade it")
        }
        (
            Code::Unimplemented,
            AdminRequest::EnableLayout
            | AdminRequest::SetRebuildAfter(_)
            | AdminRequest::SetMaintenance { .. }
            | AdminRequest::SetMember { .. },
        ) => refused("the leader runs an older release: upgrade all nodes first"),
        _ => return Err(status),
    }))
}

async fn call(mut peer: Peer, request: AdminRequest) -> Result<AdminResult, Status> {
    let widened = |slots: BTreeSet<Slot>| Vec::from_iter(slots.into_iter().map(u32::from));
    let or_zero = |seconds: Option<NonZeroU32>| seconds.map_or(0, NonZeroU32::get);
    let set = |id: TokenId, token: Bytes| wire::SetTokenRequest { id: id.0, token };
    let action = match request {
        AdminRequest::AddMember(grpc_address) => {
            let response = peer.add_member(wire::AddMemberRequest { grpc_address }).await?;
            return Ok(done_unless(response.get_ref().not_leader));
        }
        AdminRequest::RemoveMembers {
            slots,
            accept_loss,
            is_repeated,
        } => {
            let request = wire::RemoveMembersRequest {
                slots: widened(slots),
                repeated_request: is_repeated,
                cancel_slots: Vec::new(),
                accept_loss,
            };
            let response = peer.remove_members(request).await?.into_inner();
            return Ok(done_unless(response.not_leader).map(|reply| AdminReply {
                pending: response.pending,
                warning: response.warning,
                out: response.out,
                ..reply
            }));
        }
        AdminRequest::CancelRemoval(slots) => {
            let request = wire::RemoveMembersRequest {
                cancel_slots: widened(slots),
                ..Default::default()
            };
            let response = peer.remove_members(request).await?.into_inner();
            if !response.not_leader && !response.cancelled {
                let reason = "the leader runs an older release: cancel the removal by adding the node again";
                return Ok(Err(refused(reason)));
            }
            return Ok(done_unless(response.not_leader));
        }
        AdminRequest::SetReplicas(replicas) => {
            let replicas = replicas.into();
            let response = peer.set_replicas(wire::SetReplicasRequest { replicas }).await?;
            return Ok(done_unless(response.get_ref().not_leader));
        }
        AdminRequest::EnableLayout => return change_layout(peer, 0, Change::Enable(true)).await,
        AdminRequest::SetRebuildAfter(seconds) => {
            return change_layout(peer, 0, Change::RebuildAfterS(or_zero(seconds))).await;
        }
        AdminRequest::SetMaintenance { slot, seconds } => {
            return change_layout(peer, slot, Change::MaintenanceS(or_zero(seconds))).await;
        }
        AdminRequest::SetMember {
            slot,
            zone,
            fixed_weight_bytes,
        } => {
            let change = wire::MemberChange {
                sets_zone: zone.is_some(),
                zone: zone.flatten(),
                sets_weight: fixed_weight_bytes.is_some(),
                fixed_weight_bytes: fixed_weight_bytes.flatten(),
            };
            return change_layout(peer, slot, Change::Member(change)).await;
        }
        AdminRequest::TransferLeadership { to } => return move_leadership(peer, to).await,
        AdminRequest::BeginAudit => {
            let response = peer.begin_audit(wire::BeginAuditRequest {}).await?;
            return Ok(done_unless(response.get_ref().not_leader));
        }
        AdminRequest::SetToken(id, token) => {
            let token = token.as_ref().map(codec::encode).unwrap_or_default();
            let response = peer.set_token(set(id, token)).await?;
            return Ok(done_unless(response.get_ref().not_leader));
        }
        AdminRequest::SetTokenWithOwner(id, token, owner) => {
            Action::SetTokenWithOwner(codec::encode(&(id, token, owner)))
        }
        AdminRequest::CreateMountToken(id, token) => Action::SetToken(set(id, codec::encode(&token))),
        AdminRequest::RevokeMountToken(id) => Action::SetToken(set(id, Bytes::new())),
        AdminRequest::ListMounts => Action::List(true),
        AdminRequest::EvictMount(session) => Action::EvictSession(session.0),
        AdminRequest::FenceMount(session) => Action::FenceMount(session.0),
        AdminRequest::PrepareForStop => Action::NodeStops(true),
        AdminRequest::ChangeBackupJob(id, change) => Action::ChangeBackupJob(codec::encode(&(id, change))),
        AdminRequest::ChangeIdentities(next) => Action::ChangeIdentities(codec::encode(&next)),
        _ => return Ok(Err(refused("not all nodes support this request: upgrade them"))),
    };
    administer_mounts(peer, action).await
}

async fn change_layout(mut peer: Peer, slot: Slot, change: Change) -> Result<AdminResult, Status> {
    let request = wire::ChangeLayoutRequest {
        slot: slot.into(),
        change: Some(change),
    };
    Ok(done_unless(
        peer.change_layout(request).await?.get_ref().not_leader,
    ))
}

async fn move_leadership(mut peer: Peer, to: Option<Slot>) -> Result<AdminResult, Status> {
    let slot = to.map(u32::from);
    let response = peer.move_leadership(wire::MoveLeadershipRequest { slot }).await?;
    let response = response.into_inner();
    if !response.failure.is_empty() {
        return Ok(Err(AdminError::Failed(response.failure)));
    }
    Ok(done_unless(response.not_leader).map(|reply| AdminReply {
        leader_slot: response.slot,
        previous_leader_slot: response.previous_slot,
        ..reply
    }))
}

async fn administer_mounts(mut peer: Peer, action: Action) -> Result<AdminResult, Status> {
    let request = wire::AdministerMountsRequest { action: Some(action) };
    let response = peer.administer_mounts(request).await?.into_inner();
    if !response.rejection.is_empty() {
        return Ok(Err(AdminError::Rejected(decode(&response.rejection)?)));
    }
    Ok(done_unless(response.not_leader).map(|reply| AdminReply {
        contacts: response.contacts,
        ..reply
    }))
}

fn done_unless(not_leader: bool) -> AdminResult {
    if not_leader {
        return Err(AdminError::NotLeader(None));
    }
    Ok(AdminReply::default())
}

fn refused(reason: &str) -> AdminError {
    AdminError::Refused(reason.to_string())
}

/// The request message of an older RPC, as its receiver sees it.
pub trait OlderRequest {
    /// The RPC's response message.
    type Response;

    /// Returns the equivalent request.
    fn translate(&self) -> Result<AdminRequest, Status>;

    /// Reports the result of that request in the way that older releases expect.
    fn respond(&self, result: AdminResult) -> Result<Self::Response, Status>;
}

impl OlderRequest for wire::AddMemberRequest {
    type Response = wire::AddMemberResponse;

    fn translate(&self) -> Result<AdminRequest, Status> {
        Ok(AdminRequest::AddMember(self.grpc_address.clone()))
    }

    fn respond(&self, result: AdminResult) -> Result<Self::Response, Status> {
        let (not_leader, leader, _) = referral(result)?;
        Ok(wire::AddMemberResponse { not_leader, leader })
    }
}

impl OlderRequest for wire::RemoveMembersRequest {
    type Response = wire::RemoveMembersResponse;

    fn translate(&self) -> Result<AdminRequest, Status> {
        let slots = self.slots.iter().chain(&self.cancel_slots);
        let slots = slots.map(|slot| slot_of(*slot)).collect::<Result<_, _>>()?;
        if !self.cancel_slots.is_empty() {
            return Ok(AdminRequest::CancelRemoval(slots));
        }
        Ok(AdminRequest::RemoveMembers {
            slots,
            accept_loss: self.accept_loss,
            is_repeated: self.repeated_request,
        })
    }

    fn respond(&self, result: AdminResult) -> Result<Self::Response, Status> {
        let (not_leader, leader, reply) = referral(result)?;
        Ok(wire::RemoveMembersResponse {
            not_leader,
            leader,
            pending: reply.pending,
            out: reply.out,
            warning: reply.warning,
            cancelled: !self.cancel_slots.is_empty(),
        })
    }
}

impl OlderRequest for wire::SetReplicasRequest {
    type Response = wire::SetReplicasResponse;

    fn translate(&self) -> Result<AdminRequest, Status> {
        u8::try_from(self.replicas)
            .map(AdminRequest::SetReplicas)
            .map_err(|_| Status::invalid_argument("the number of replicas is above 255"))
    }

    fn respond(&self, result: AdminResult) -> Result<Self::Response, Status> {
        let (not_leader, leader, _) = referral(result)?;
        Ok(wire::SetReplicasResponse { not_leader, leader })
    }
}

impl OlderRequest for wire::ChangeLayoutRequest {
    type Response = wire::ChangeLayoutResponse;

    fn translate(&self) -> Result<AdminRequest, Status> {
        let slot = slot_of(self.slot)?;
        Ok(match self.change.clone().ok_or_else(unknown_request)? {
            Change::Enable(_) => AdminRequest::EnableLayout,
            Change::RebuildAfterS(seconds) => AdminRequest::SetRebuildAfter(NonZeroU32::new(seconds)),
            Change::MaintenanceS(seconds) => AdminRequest::SetMaintenance {
                slot,
                seconds: NonZeroU32::new(seconds),
            },
            Change::Member(member) => AdminRequest::SetMember {
                slot,
                zone: member.sets_zone.then_some(member.zone),
                fixed_weight_bytes: member.sets_weight.then_some(member.fixed_weight_bytes),
            },
        })
    }

    fn respond(&self, result: AdminResult) -> Result<Self::Response, Status> {
        let (not_leader, ..) = referral(result)?;
        Ok(wire::ChangeLayoutResponse { not_leader })
    }
}

impl OlderRequest for wire::MoveLeadershipRequest {
    type Response = wire::MoveLeadershipResponse;

    fn translate(&self) -> Result<AdminRequest, Status> {
        let to = self.slot.map(slot_of).transpose()?;
        Ok(AdminRequest::TransferLeadership { to })
    }

    fn respond(&self, result: AdminResult) -> Result<Self::Response, Status> {
        if let Err(AdminError::Failed(failure)) = result {
            return Ok(wire::MoveLeadershipResponse {
                failure,
                ..Default::default()
            });
        }
        let (not_leader, _, reply) = referral(result)?;
        Ok(wire::MoveLeadershipResponse {
            not_leader,
            slot: reply.leader_slot,
            previous_slot: reply.previous_leader_slot,
            failure: String::new(),
        })
    }
}

impl OlderRequest for wire::BeginAuditRequest {
    type Response = wire::BeginAuditResponse;

    fn translate(&self) -> Result<AdminRequest, Status> {
        Ok(AdminRequest::BeginAudit)
    }

    fn respond(&self, result: AdminResult) -> Result<Self::Response, Status> {
        let (not_leader, ..) = referral(result)?;
        Ok(wire::BeginAuditResponse { not_leader })
    }
}

impl OlderRequest for wire::SetTokenRequest {
    type Response = wire::SetTokenResponse;

    fn translate(&self) -> Result<AdminRequest, Status> {
        let token = (!self.token.is_empty()).then(|| decode(&self.token));
        Ok(AdminRequest::SetToken(TokenId(self.id), token.transpose()?))
    }

    fn respond(&self, result: AdminResult) -> Result<Self::Response, Status> {
        let (not_leader, leader, _) = referral(result)?;
        Ok(wire::SetTokenResponse { not_leader, leader })
    }
}

impl OlderRequest for wire::AdministerMountsRequest {
    type Response = wire::AdministerMountsResponse;

    fn translate(&self) -> Result<AdminRequest, Status> {
        Ok(match self.action.as_ref().ok_or_else(unknown_request)? {
            Action::List(_) => AdminRequest::ListMounts,
            Action::EvictSession(session) => AdminRequest::EvictMount(SessionId(*session)),
            Action::FenceMount(session) => AdminRequest::FenceMount(SessionId(*session)),
            Action::NodeStops(_) => AdminRequest::PrepareForStop,
            Action::SetToken(set) if set.token.is_empty() => AdminRequest::RevokeMountToken(TokenId(set.id)),
            Action::SetToken(set) => AdminRequest::CreateMountToken(TokenId(set.id), decode(&set.token)?),
            Action::SetTokenWithOwner(set) => {
                let (id, token, owner) = decode(set)?;
                AdminRequest::SetTokenWithOwner(id, token, owner)
            }
            Action::ChangeBackupJob(change) => {
                let (id, change) = decode(change)?;
                AdminRequest::ChangeBackupJob(id, change)
            }
            Action::ChangeIdentities(next) => AdminRequest::ChangeIdentities(decode(next)?),
        })
    }

    fn respond(&self, result: AdminResult) -> Result<Self::Response, Status> {
        if let Err(AdminError::Rejected(error)) = result {
            return Ok(wire::AdministerMountsResponse {
                rejection: codec::encode(&error),
                ..Default::default()
            });
        }
        let (not_leader, _, reply) = referral(result)?;
        Ok(wire::AdministerMountsResponse {
            not_leader,
            rejection: Bytes::new(),
            contacts: reply.contacts,
        })
    }
}

/// Returns whether the request must go to another leader, that leader's address (empty if unknown), and the
/// reply.
fn referral(result: AdminResult) -> Result<(bool, String, AdminReply), Status> {
    match result {
        Ok(reply) => Ok((false, String::new(), reply)),
        Err(AdminError::NotLeader(leader)) => Ok((true, leader.unwrap_or_default(), AdminReply::default())),
        Err(error) => Err(error.into()),
    }
}

fn slot_of(slot: u32) -> Result<Slot, Status> {
    Slot::try_from(slot).map_err(|_| Status::invalid_argument("the slot is above 65535"))
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Status> {
    codec::decode(bytes).map_err(|error| Status::invalid_argument(error.to_string()))
}

fn unknown_request() -> Status {
    Status::failed_precondition("the leader does not know this request: upgrade all nodes")
}
