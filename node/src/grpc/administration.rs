//! Executes administrative requests on the leader, by passing each to the component that decides it.
//!
//! This module does not know which RPC has carried a request.

use std::collections::HashMap;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use quorumfs_metadata::LogBody;
use quorumfs_node_cluster::administration::{
    AdminError, AdminRequest, AdminResult, body_of_previous_release,
};
use quorumfs_node_cluster::membership::changes::{DataLoss, UnknownSlots};
use quorumfs_node_leader::calls::LeaderCalls;
use quorumfs_node_leader::leadership::Transfer;
use quorumfs_node_leader::rebalance::MemberChange;
use quorumfs_node_leader::{backups, mounts};
use quorumfs_proto::{ClientResponse, FsError, Refusal};
use quorumfs_wire::{AdminReply, MountContact};

use quorumfs_node_shared::node::{Components, Node};

/// Carries out `request`, which another member has validated and forwarded.
pub(super) async fn execute(node: &Node, parts: &Components, request: AdminRequest) -> AdminResult {
    let changes = &parts.membership_changes;
    let rebalancer = &parts.rebalancer;
    let mut reply = AdminReply::default();
    parts.context.first_raise().await.map_err(Refusal::from)?;
    match request {
        AdminRequest::AddMember(address) => {
            changes.invite(&address).await?;
        }
        AdminRequest::RemoveMembers {
            slots,
            accept_loss,
            is_repeated,
        } => {
            let unknown_slots = if is_repeated {
                UnknownSlots::Ignore
            } else {
                UnknownSlots::Refuse
            };
            let data_loss = if accept_loss {
                DataLoss::Accept
            } else {
                DataLoss::Prevent
            };
            reply.warning = changes.removal_warning(&slots).unwrap_or_default();
            reply.pending = changes
                .remove(&slots, unknown_slots, data_loss)
                .await?
                .unwrap_or_default();
        }
        AdminRequest::CancelRemoval(slots) => changes.cancel_removal(&slots).await?,
        AdminRequest::SetReplicas(replicas) => committed(parts.write_path.set_replicas(replicas).await)?,
        AdminRequest::EnableLayout => {}
        AdminRequest::SetRebuildAfter(seconds) => {
            rebalancer.set_rebuild_after(seconds.map(NonZeroU32::get)).await?;
        }
        AdminRequest::SetMaintenance { slot, seconds } => {
            let duration = seconds.map(|seconds| Duration::from_secs(seconds.get().into()));
            rebalancer.set_maintenance(slot, duration).await?;
        }
        AdminRequest::SetMember {
            slot,
            zone,
            fixed_weight_bytes,
        } => {
            let change = MemberChange {
                zone,
                fixed_weight_bytes,
            };
            rebalancer.set_member(slot, change).await?;
        }
        AdminRequest::TransferLeadership { to } => {
            reply.previous_leader_slot = parts.context.consensus.id().slot.into();
            reply.leader_slot = match parts.leadership.clone().transfer(to).await? {
                Transfer::Done(slot) => slot.into(),
                Transfer::Failed(reason) => return Err(AdminError::Failed(reason)),
            };
        }
        AdminRequest::BeginAudit => parts.auditor.begin().await.map_err(Refusal::from)?,
        AdminRequest::SetToken(id, token) => committed(parts.write_path.set_token(id, token).await)?,
        AdminRequest::CreateCredential(id, credential, hold) => {
            mounts::create_credential(leader(parts).await?.clone(), id, credential, hold).await??;
        }
        AdminRequest::CreateMountToken(id, token) => {
            mounts::create_token(leader(parts).await?.clone(), id, token).await??;
        }
        AdminRequest::RevokeMountToken(id) => mounts::revoke_token(leader(parts).await?, id).await??,
        AdminRequest::ListMounts => {
            leader(parts).await?;
            reply.contacts = contacts(node, parts);
        }
        AdminRequest::EvictMount(session) => {
            let verdict = mounts::evict(leader(parts).await?, session).await?;
            node.metrics().mounts.closed(session);
            verdict?;
        }
        AdminRequest::FenceMount(session) => {
            for ended in mounts::fence(leader(parts).await?, session).await?? {
                node.metrics().mounts.closed(ended);
            }
        }
        AdminRequest::PrepareForStop => mounts::prepare_for_stop(leader(parts).await?).await,
        AdminRequest::ChangeBackupJob(id, change) => {
            backups::change_job(leader(parts).await?, id, change).await??;
        }
        AdminRequest::FenceMachine(machine, true) => {
            for ended in mounts::fence_machine(leader(parts).await?, machine).await?? {
                node.metrics().mounts.closed(ended);
            }
        }
        AdminRequest::FenceMachine(machine, is_fenced) => {
            commit(parts, LogBody::FenceMachine { machine, is_fenced }).await?;
        }
        AdminRequest::ChangePeople(next) => {
            mounts::change_people(leader(parts).await?, LogBody::ChangePeople(Box::new(next))).await??;
        }
        AdminRequest::Commit(body @ LogBody::EditPeople(_)) => {
            mounts::change_people(leader(parts).await?, body).await??;
        }
        AdminRequest::Commit(body) => commit(parts, body).await?,
        old @ (AdminRequest::SetLink(..)
        | AdminRequest::ChangeIdentities(_)
        | AdminRequest::ChangeCredentials(..)
        | AdminRequest::SetTokenWithOwner(..)
        | AdminRequest::SetLimitedToken(..)
        | AdminRequest::SetProvenance(..)
        | AdminRequest::NoteMachine(..)
        | AdminRequest::SetContactKey(..)
        | AdminRequest::SetRestore(..)
        | AdminRequest::NoteUse(..)
        | AdminRequest::SetWebhook(_)) => {
            let body = body_of_previous_release(old);
            let unknown = || AdminError::Failed("the leader does not implement this request".to_string());
            commit(parts, body.ok_or_else(unknown)?).await?;
        }
    }
    Ok(reply)
}

/// Checks that this node leads, and initializes the lease table for its term.
async fn leader(parts: &Components) -> Result<&Arc<LeaderCalls>, AdminError> {
    parts.read_path.must_lead()?;
    parts.calls.enter_term().await?;
    Ok(&parts.calls)
}

/// Commits `body`, unless the cluster is still below its feature level.
async fn commit(parts: &Components, body: LogBody) -> Result<(), AdminError> {
    let leader = leader(parts).await?;
    if parts.context.feature_level() < body.level() {
        return Err(AdminError::upgrade_incomplete());
    }
    Ok(mounts::commit(leader, body).await??)
}

/// Interprets the write path's response to a setting or an API token.
fn committed(response: ClientResponse) -> Result<(), AdminError> {
    match response {
        ClientResponse::Refused(refusal) => Err(refusal.into()),
        ClientResponse::Outcome(Err(FsError::NoSpace)) => Err(AdminError::Refused(
            "the cluster has the maximum number of tokens; revoke one first".to_string(),
        )),
        ClientResponse::Outcome(_) | ClientResponse::Session(_) | ClientResponse::Reply(_) => Ok(()),
    }
}

fn contacts(node: &Node, parts: &Components) -> Vec<MountContact> {
    let rows = node.metrics().mounts.rows();
    let reports: HashMap<_, _> = rows.iter().map(|row| (row.session.as_str(), row)).collect();
    let contacts = parts.sessions.last_contacts().into_iter();
    Vec::from_iter(contacts.map(|(session, address, silence)| {
        let report = reports.get(session.to_string().as_str()).copied();
        let bytes_of = |verb| report.map(|report| report.statistics.bytes_of(verb));
        MountContact {
            session: session.0,
            address: address.map(|address| address.ip().to_canonical().to_string()),
            silent_s: silence.as_secs(),
            read_bytes: bytes_of("read"),
            written_bytes: bytes_of("write"),
            trust: parts.sessions.trust_of(session),
            rates: report.and_then(|report| report.rates).map(Into::into),
        }
    }))
}
