//! Decodes an administrator's request about mounts, which another node has validated and forwarded, and passes it to the leader's
//! components.

use std::collections::HashMap;

use crate::node::{Components, Node};
use quorumfs_metadata::{TokenId, level};
use quorumfs_node_leader::mounts::MountAdministration;
use quorumfs_proto::{Refusal, SessionId, codec};
use quorumfs_wire::administer_mounts_request::Action;
use quorumfs_wire::{AdministerMountsRequest, AdministerMountsResponse, MountContact};
use tonic::Status;

use crate::api::grpc::calls::enter_term;

pub(super) async fn administer(
    node: &Node,
    parts: &Components,
    request: AdministerMountsRequest,
) -> Result<AdministerMountsResponse, Status> {
    match execute(node, parts, request).await {
        Ok(response) => Ok(response),
        Err(Refusal::NotLeader { .. }) => Ok(AdministerMountsResponse {
            not_leader: true,
            ..AdministerMountsResponse::default()
        }),
        Err(Refusal::Unavailable { reason }) => Err(Status::unavailable(reason)),
        Err(Refusal::Invalid { reason }) => Err(Status::invalid_argument(reason)),
        Err(other) => Err(Status::internal(format!("the command was refused: {other:?}"))),
    }
}

async fn execute(
    node: &Node,
    parts: &Components,
    request: AdministerMountsRequest,
) -> Result<AdministerMountsResponse, Refusal> {
    if !parts.context.consensus.is_leader() {
        return Err(Refusal::not_leader(parts.context.consensus.leader()));
    }
    if parts.context.placement.feature_level() < level::MOUNT_TOKENS {
        return Err(Refusal::unavailable(
            "not all members are known to support mount tokens yet",
        ));
    }
    enter_term(node, parts).await?;
    let leader = MountAdministration {
        leases: parts.leases.clone(),
        sessions: parts.sessions.clone(),
        read_path: parts.read_path.clone(),
        write_path: parts.write_path.clone(),
    };
    let invalid = |reason: String| Refusal::Invalid { reason };
    let mut response = AdministerMountsResponse::default();
    let result = match request.action {
        Some(Action::List(_)) => {
            response.contacts = contacts(node, parts);
            Ok(())
        }
        Some(Action::EvictSession(session)) => {
            let result = leader.evict(SessionId(session)).await?;
            node.metrics().mounts.closed(SessionId(session));
            result
        }
        Some(Action::NodeStops(_)) => {
            leader.prepare_for_stop().await;
            Ok(())
        }
        Some(Action::SetToken(set)) if set.token.is_empty() => leader.revoke_token(TokenId(set.id)).await?,
        Some(Action::SetToken(set)) => {
            let token =
                codec::decode(&set.token).map_err(|error| invalid(format!("not a mount token: {error}")))?;
            leader.create_token(TokenId(set.id), token).await?
        }
        None => {
            return Err(invalid(
                "the leader does not know this request: upgrade all nodes".into(),
            ));
        }
    };
    if let Err(error) = result {
        response.rejection = codec::encode(&error);
    }
    Ok(response)
}

fn contacts(node: &Node, parts: &Components) -> Vec<MountContact> {
    let rows = node.metrics().mounts.rows();
    let reports: HashMap<_, _> = rows.iter().map(|row| (row.session.as_str(), row)).collect();
    let contacts = parts.sessions.last_contacts().into_iter();
    Vec::from_iter(contacts.map(|(session, address, silence)| {
        let report = reports.get(session.to_string().as_str()).copied();
        let bytes_of = |verb: &str| {
            let mut verbs = report?.statistics.verbs.iter();
            Some(verbs.find(|row| row.verb == verb).map_or(0, |row| row.bytes))
        };
        MountContact {
            session: session.0,
            address: address.map(|address| address.ip().to_canonical().to_string()),
            silent_s: silence.as_secs(),
            description: report.map(|report| report.description.clone()),
            read_bytes: bytes_of("read"),
            written_bytes: bytes_of("write"),
        }
    }))
}
