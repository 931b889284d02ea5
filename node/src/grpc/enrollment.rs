//! The service with which a machine redeems an invitation. It needs no credential, and is on the gRPC port
//! because clients need not reach any other.
//!
//! Invariants: an invitation is used up only by a request that can be served, and each client address gets
//! few attempts.

mod laptop;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::connections::{connection_of, machine_of};
use parking_lot::Mutex;
use quorumfs_api::errors::ErrorCode;
use quorumfs_metadata::TokenId;
use quorumfs_metadata::identities::{Credentials, Identities};
use quorumfs_metadata::machines::CredentialId;
use quorumfs_metadata::people::Holding;
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_gateway::connections::ClientAddress;
use quorumfs_node_shared::sightings;
use quorumfs_proto::Sha256;
use quorumfs_runtime::tls::issue::{CERTIFICATE_DAYS, Subject};
use quorumfs_runtime::tls::{Certificates, fingerprint};
use quorumfs_wire::enrollment_server::Enrollment;
use quorumfs_wire::redeem_request::Key;
use quorumfs_wire::{AuthorityReply, AuthorityRequest, RedeemReply, RedeemRequest};
use tonic::{Request, Response, Status};

use self::laptop::Plan;
use super::Rpc;
use quorumfs_node_shared::identities::rules::{self, IdentityError};
use quorumfs_node_shared::identities::{certificates, store};
use quorumfs_node_shared::node::{Node, NodeHandle};

/// In each period, a node serves this many attempts from each of this many addresses.
const PERIOD: Duration = Duration::from_secs(10);
const ATTEMPTS_MAX: u32 = 10;
const ADDRESSES_MAX: usize = 1024;

/// The attempts of the current period.
struct Attempts {
    since: Instant,
    counts: HashMap<Option<ClientAddress>, u32>,
}

impl Attempts {
    fn admit(&mut self, from: Option<ClientAddress>, now: Instant) -> bool {
        if now >= self.since + PERIOD {
            self.since = now;
            self.counts.clear();
        }
        if self.counts.len() >= ADDRESSES_MAX && !self.counts.contains_key(&from) {
            return false;
        }
        let count = self.counts.entry(from).or_default();
        *count = count.saturating_add(1);
        *count <= ATTEMPTS_MAX
    }
}

/// The service for invited machines.
pub struct EnrollmentService {
    node: NodeHandle,
    attempts: Mutex<Attempts>,
}

impl EnrollmentService {
    /// Creates the service of `node`, which may not have found its cluster yet.
    pub fn new(node: Arc<Node>) -> EnrollmentService {
        EnrollmentService {
            node: Arc::new(node),
            attempts: Mutex::new(Attempts {
                since: Instant::now(),
                counts: HashMap::new(),
            }),
        }
    }

    fn ready(&self) -> Result<(&Context, Arc<Certificates>), Status> {
        let context = &self
            .node
            .parts()
            .ok_or_else(|| Status::unavailable("the node is still starting"))?
            .context;
        let tls = context
            .transport
            .certificates()
            .ok_or_else(|| Status::unauthenticated("this node does not use TLS"))?;
        Ok((context, tls))
    }
}

#[tonic::async_trait]
impl Enrollment for EnrollmentService {
    async fn authority(&self, _: Request<AuthorityRequest>) -> Rpc<AuthorityReply> {
        Ok(Response::new(AuthorityReply {
            pem: self.ready()?.1.authority_pem(),
        }))
    }

    async fn redeem(&self, request: Request<RedeemRequest>) -> Rpc<RedeemReply> {
        let from = connection_of(request.extensions()).and_then(|connection| connection.client.peer());
        if !self
            .attempts
            .lock()
            .admit(from.map(|from| from.ip().into()), Instant::now())
        {
            return Err(Status::resource_exhausted(
                "too many attempts to redeem invitations; try again in ten seconds",
            ));
        }
        let (context, tls) = self.ready()?;
        let reply = Mutex::new(RedeemReply::default());
        let change = |identities: &mut Identities, credentials: &mut Credentials| {
            redeem(context, &tls, identities, credentials, request.get_ref()).map(|next| *reply.lock() = next)
        };
        store::update(context, &change)
            .await
            .map_err(|error| match error {
                IdentityError::Refused(_, reason) => Status::unauthenticated(reason),
                other => Status::unavailable(other.to_string()),
            })?;
        let mut reply = reply.into_inner();
        let id = TokenId(reply.token_id);
        let mut held = Vec::new();
        if let Some(Key::PublicKey(key)) = &request.get_ref().key {
            held.push(CredentialId::key(&fingerprint(key)));
        } else {
            let plan = Plan::of(
                &context.view(),
                id,
                &request.get_ref().installed,
                context.stamps.now(),
            );
            match plan.map_err(|fault| Status::unavailable(fault.to_string()))? {
                Some(plan) => {
                    plan.revoke_spare(context).await;
                    let folders = plan.mounts.folders.iter();
                    held.extend(folders.map(|folder| CredentialId::Token(TokenId(folder.token_id))));
                    reply.user_mounts = Some(plan.mounts);
                }
                None => {
                    let people = context.view().people();
                    reply.is_shared = matches!(people.holder(id), Some((_, _, Holding::Mount(Some(_)))));
                    held.push(CredentialId::Token(id));
                }
            }
        }
        if let Some(machine) = machine_of(&request) {
            // The machine may not use its credentials before it is stolen.
            for held in held {
                if sightings::record(context, held, &machine).await.is_err() {
                    self.node.sightings().note(held, machine.clone());
                }
            }
        }
        tracing::info!(
            id = format!("{:016x}", reply.token_id),
            from = from.map(|from| from.to_string()),
            "an invitation was redeemed"
        );
        Ok(Response::new(reply))
    }
}

fn redeem(
    context: &Context,
    tls: &Certificates,
    identities: &mut Identities,
    credentials: &mut Credentials,
    request: &RedeemRequest,
) -> Result<RedeemReply, IdentityError> {
    let invalid = |reason: String| IdentityError::Refused(ErrorCode::InvalidParameter, reason);
    let key = match &request.key {
        Some(Key::PublicKey(key)) => Some((fingerprint(key), true)),
        Some(Key::TokenDigest(digest)) => digest[..].try_into().ok().map(|digest| (digest, false)),
        None => None,
    };
    let (key, is_node) = key.ok_or_else(|| invalid("the request has no valid key".into()))?;
    let now = context.stamps.now();
    let (id, invitation) = rules::redeem(identities, Sha256::of(&request.secret), key, is_node, now)?;
    let mut addresses = Vec::from_iter(
        context
            .consensus
            .members()
            .into_iter()
            .map(|member| member.addresses),
    );
    // While a node is being replaced, two members have its address.
    addresses.dedup();
    let (grpc_addresses, http_addresses) = addresses
        .into_iter()
        .map(|known| (known.grpc, known.http))
        .unzip();
    let mut reply = RedeemReply {
        authority: tls.authority_pem(),
        cluster: context.consensus.cluster().to_string(),
        grpc_addresses,
        http_addresses,
        token_id: id.0,
        ..RedeemReply::default()
    };
    if let (Some(seat), Some(Key::PublicKey(key))) = (invitation.node, &request.key) {
        let ca = rules::issuer(identities, tls.own())?;
        let host = seat.host().to_string();
        let subject = Subject {
            name: host.clone(),
            role: "node".into(),
            hosts: vec![host],
            public_key: key.to_vec(),
            since_unix_s: None,
        };
        // A long invitation may be used years later. A node that runs replaces this certificate with a short
        // one.
        reply.certificate = subject
            .certify(CERTIFICATE_DAYS, &ca.certificate, &ca.key)
            .map_err(|error| invalid(format!("{error:#}")))?;
        let provenance = context.view().provenance(id);
        let provenance = provenance.map_err(|failure| IdentityError::Unavailable(failure.to_string()))?;
        certificates::record_issued(identities, credentials, tls, &reply.certificate, provenance, now)?;
        let open = identities
            .invitations
            .values()
            .filter(|other| rules::is_open(other, now));
        reply.invited = open
            .filter_map(|other| Some(other.node.as_ref()?.address.clone()))
            .collect();
        reply.slot = seat.slot.into();
        reply.address = seat.address;
        reply.witness = seat.is_witness;
    }
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_are_limited_per_address() {
        let now = Instant::now();
        let mut attempts = Attempts {
            since: now,
            counts: HashMap::new(),
        };
        let [one, other] = [1, 2].map(|host| Some(std::net::IpAddr::from([10, 0, 0, host]).into()));
        assert_eq!((0..100).filter(|_| attempts.admit(one, now)).count(), 10);
        assert!(attempts.admit(other, now));
        assert!(attempts.admit(one, now + PERIOD));
    }
}
