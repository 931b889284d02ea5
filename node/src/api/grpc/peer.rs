//! The service for other nodes: consensus messages and chunks.
//!
//! Every request except `Hello`, `Join`, `Invite` and `MayRenounce` must name this cluster, so that data of two
//! clusters never mixes. A request that names another cluster, another node, or an earlier incarnation of this node is
//! refused.

mod chunks;
mod layout;
mod mounts;

use std::sync::Arc;

use bytes::Bytes;
use quorumfs_node_cluster::health::encode_disk;
use quorumfs_node_status::metrics::report::throughput;
use quorumfs_proto::{ClientResponse, ClusterId, FsError, Member, Refusal, codec};
use quorumfs_wire as wire;
use quorumfs_wire::calls::ReplyStream;
use quorumfs_wire::peer_server::Peer;
use tonic::{Request, Response, Status, Streaming};

use super::Rpc;
use crate::node::{Components, Node, NodeHandle};
use quorumfs_consensus::transport::{CLUSTER_KEY, NODE_KEY};
use quorumfs_consensus::{BarrierError, Consensus, ProposeError};
use quorumfs_metadata::{Token, TokenId, level};
use quorumfs_node_cluster::membership::changes::{ChangeError, Gone, IfSilent, TheirData};
use quorumfs_node_cluster::membership::identity::Membership;
use quorumfs_node_cluster::replication::lost::LostChunks;
use quorumfs_node_leader::leadership::Transfer;
use quorumfs_node_status::metrics::links::{self, slow_links};

/// The error that peers get while this node starts. It omits the reason, which might quote an error from those same peers.
const NOT_READY: &str = "the node is still starting; its /status shows the reason";

/// The service for other nodes.
pub struct PeerService {
    node: NodeHandle,
}

impl PeerService {
    /// Creates the service of `node`, which may not have found its cluster yet.
    pub fn new(node: Arc<Node>) -> PeerService {
        PeerService { node: Arc::new(node) }
    }

    /// Checks that the request is addressed to this cluster and node, and returns the node's components.
    fn admit<T>(&self, request: &Request<T>) -> Result<&Components, Status> {
        let parts = self.node.parts().ok_or_else(|| Status::unavailable(NOT_READY))?;
        self.check_recipient(request, parts.cluster)?;
        Ok(parts)
    }

    /// Like [`PeerService::admit`], for Raft messages: a node that lost its state still votes with its log.
    fn admit_to_consensus<T>(&self, request: &Request<T>) -> Result<Consensus, Status> {
        let consensus = self.node.consensus();
        let (cluster, consensus) = consensus.ok_or_else(|| Status::unavailable(NOT_READY))?;
        self.check_recipient(request, cluster)?;
        Ok(consensus.clone())
    }

    fn check_recipient<T>(&self, request: &Request<T>, cluster: ClusterId) -> Result<(), Status> {
        let named = request
            .metadata()
            .get(CLUSTER_KEY)
            .and_then(|value| value.to_str().ok())
            .unwrap_or("none");
        if named != cluster.to_string() {
            return Err(Status::failed_precondition(format!(
                "this node belongs to cluster {cluster}, not {named}"
            )));
        }
        // The caller attributes the response to the incarnation that it addressed, so no other incarnation may respond.
        let own = self.node.own().id.to_string();
        match request.metadata().get(NODE_KEY) {
            Some(meant) if meant.as_bytes() != own.as_bytes() => Err(Status::failed_precondition(format!(
                "this is node {own}, but the request is for another node"
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the reason why this node's state cannot be trusted, or an empty string if there is none.
    fn trouble(&self) -> String {
        let of_consensus = || {
            self.node
                .consensus()
                .and_then(|(_, consensus)| consensus.trouble())
        };
        self.node.trouble().or_else(of_consensus).unwrap_or_default()
    }
}

fn other_cluster(own: ClusterId) -> Status {
    Status::failed_precondition(format!("this node belongs to cluster {own}"))
}

fn member_of(member: Option<wire::Member>) -> Result<Member, Status> {
    let member = member.ok_or_else(|| Status::invalid_argument("the request names no node"))?;
    Member::try_from(member).map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Returns `None` if the command was applied. If this node is not the leader, returns the leader's address (empty if unknown).
fn other_leader(response: ClientResponse) -> Result<Option<String>, Status> {
    match response {
        ClientResponse::Refused(Refusal::NotLeader { leader }) => Ok(Some(leader.unwrap_or_default())),
        ClientResponse::Refused(Refusal::Unavailable { reason }) => Err(Status::unavailable(reason)),
        ClientResponse::Refused(_) => Err(Status::internal("the command was refused")),
        ClientResponse::Outcome(Err(FsError::NoSpace)) => Err(Status::failed_precondition(
            "the cluster has the maximum number of tokens; revoke one first",
        )),
        ClientResponse::Outcome(_) | ClientResponse::Session(_) | ClientResponse::Reply(_) => Ok(None),
    }
}

/// Returns the gRPC address of the leader, empty if unknown; converts other errors to a status.
fn leader_or_status(error: ChangeError) -> Result<String, Status> {
    match error {
        ChangeError::NotLeader(leader) => Ok(leader.map(|member| member.addresses.grpc).unwrap_or_default()),
        ChangeError::Refused(reason) => Err(Status::failed_precondition(reason)),
        ChangeError::Unavailable(reason) => Err(Status::unavailable(reason)),
        ChangeError::NobodyThere(reason) => Err(Status::not_found(reason)),
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    type AppendEntriesStream = ReplyStream<wire::RaftMessage>;
    type PushChunksStream = ReplyStream<wire::PutChunkResponse>;
    type AwaitChunksStream = ReplyStream<wire::PutChunkResponse>;
    type FetchChunksStream = ReplyStream<wire::GetChunkResponse>;

    async fn hello(&self, request: Request<wire::HelloRequest>) -> Rpc<wire::HelloResponse> {
        let request = request.into_inner();
        let from = request.from.and_then(|from| Member::try_from(from).ok());
        let (mut asker_is_member, mut asker_was_removed, mut leader) = (None, false, None);
        if let (Some(parts), Some(from)) = (self.node.parts(), from) {
            parts.relocations.claim(&from);
            let consensus = &parts.context.consensus;
            asker_is_member = Some(consensus.members().iter().any(|member| member.id == from.id));
            if ClusterId::from_bytes(&request.cluster_id) == Some(parts.cluster) {
                asker_was_removed = consensus.confirms_removal(from.id).await;
                leader = consensus.leader().map(|leader| leader.addresses.grpc);
            }
        }
        let membership = self.node.membership();
        let (cluster_id, members) = match &membership {
            Some(known) => (
                Bytes::copy_from_slice(&known.cluster.0),
                known.initial_members.clone(),
            ),
            None => (Bytes::new(), Vec::new()),
        };
        Ok(Response::new(wire::HelloResponse {
            node: Some(self.node.own().clone().into()),
            cluster_id,
            empty: self.node.directory().is_fresh(),
            members: members.into_iter().map(Into::into).collect(),
            feature_level: level::NEWEST,
            trouble: self.trouble(),
            asker_is_member,
            asker_was_removed,
            leader,
            profile: Some(self.node.profile().get().into()),
        }))
    }

    async fn join(&self, request: Request<wire::JoinRequest>) -> Rpc<wire::JoinResponse> {
        let parts = self.node.parts().ok_or_else(|| Status::unavailable(NOT_READY))?;
        let request = request.into_inner();
        let wanted = ClusterId::from_bytes(&request.cluster_id);
        if wanted.is_some_and(|wanted| wanted != parts.cluster) {
            return Err(other_cluster(parts.cluster));
        }
        let member = member_of(request.node)?;
        let if_silent = if request.replace {
            IfSilent::Replace
        } else {
            IfSilent::Wait
        };
        let joined = parts
            .membership_changes
            .add_learner(&member, request.feature_level, if_silent)
            .await;
        let (not_leader, leader, members) = match joined {
            Ok(members) => (false, String::new(), members),
            Err(error) => (true, leader_or_status(error)?, Vec::new()),
        };
        Ok(Response::new(wire::JoinResponse {
            not_leader,
            leader,
            cluster_id: Bytes::copy_from_slice(&parts.cluster.0),
            members: members.into_iter().map(Into::into).collect(),
        }))
    }

    async fn may_renounce(
        &self,
        request: Request<wire::MayRenounceRequest>,
    ) -> Rpc<wire::MayRenounceResponse> {
        // Omit the reason, because nodes that wait for each other would keep nesting each other's messages.
        let parts = self
            .node
            .parts()
            .ok_or_else(|| Status::unavailable("the node is not participating in consensus"))?;
        let request = request.into_inner();
        let of = ClusterId::from_bytes(&request.cluster_id);
        // The caller belongs to the cluster that this node replaced in a manual recovery, so its state is no longer needed. Only this
        // node knows that, and it might not be the leader any more.
        if of.is_some_and(|of| self.node.directory().replaces(of)) {
            return Ok(Response::new(wire::MayRenounceResponse::default()));
        }
        if of != Some(parts.cluster) {
            return Err(other_cluster(parts.cluster));
        }
        let node = member_of(request.node)?.id;
        let (not_leader, leader) = match parts.membership_changes.permit_rejoin(node, request.entry).await {
            Ok(()) => (false, String::new()),
            Err(error) => (true, leader_or_status(error)?),
        };
        Ok(Response::new(wire::MayRenounceResponse { not_leader, leader }))
    }

    async fn invite(&self, request: Request<wire::InviteRequest>) -> Rpc<wire::InviteResponse> {
        let request = request.into_inner();
        if member_of(request.node)?.id != self.node.own().id {
            return Err(Status::failed_precondition("the invitation is for another node"));
        }
        let cluster = ClusterId::from_bytes(&request.cluster_id)
            .ok_or_else(|| Status::invalid_argument("the request names no cluster"))?;
        if self
            .node
            .membership()
            .is_some_and(|known| known.cluster != cluster)
        {
            return Err(Status::failed_precondition(
                "this node belongs to another cluster",
            ));
        }
        *self.node.invitation().lock() = Some(Membership {
            cluster,
            initial_members: Vec::new(),
        });
        Ok(Response::new(wire::InviteResponse {}))
    }

    async fn add_member(&self, request: Request<wire::AddMemberRequest>) -> Rpc<wire::AddMemberResponse> {
        let parts = self.admit(&request)?;
        let added = parts
            .membership_changes
            .invite(&request.get_ref().grpc_address)
            .await;
        let (leader, node) = match added {
            Ok(member) => (None, Some(member.into())),
            Err(error) => (Some(leader_or_status(error)?), None),
        };
        Ok(Response::new(wire::AddMemberResponse {
            not_leader: leader.is_some(),
            leader: leader.unwrap_or_default(),
            node,
        }))
    }

    async fn remove_members(
        &self,
        request: Request<wire::RemoveMembersRequest>,
    ) -> Rpc<wire::RemoveMembersResponse> {
        let parts = self.admit(&request)?;
        let wire::RemoveMembersRequest {
            slots, cancel_slots, ..
        } = request.get_ref();
        let slots = slots.iter().chain(cancel_slots).map(|slot| u16::try_from(*slot));
        let slots = slots
            .collect::<Result<_, _>>()
            .map_err(|_| Status::invalid_argument("the slot is above 65535"))?;
        let gone = if request.get_ref().repeated_request {
            Gone::PassOver
        } else {
            Gone::Refuse
        };
        let mut answer = wire::RemoveMembersResponse::default();
        let changes = &parts.membership_changes;
        answer.cancelled = !cancel_slots.is_empty();
        let removal = if answer.cancelled {
            changes.cancel_removal(&slots).await.map(|()| None)
        } else {
            answer.warning = changes.removal_warning(&slots).unwrap_or_default();
            let data = if request.get_ref().accept_loss {
                TheirData::Lost
            } else {
                TheirData::Needed
            };
            changes.remove(&slots, gone, data).await
        };
        match removal {
            Ok(pending) => answer.pending = pending.unwrap_or_default(),
            Err(error) => (answer.leader, answer.not_leader) = (leader_or_status(error)?, true),
        }
        Ok(Response::new(answer))
    }

    async fn set_replicas(
        &self,
        request: Request<wire::SetReplicasRequest>,
    ) -> Rpc<wire::SetReplicasResponse> {
        let parts = self.admit(&request)?;
        let replicas = u8::try_from(request.get_ref().replicas)
            .map_err(|_| Status::invalid_argument("the number of replicas is above 255"))?;
        let leader = other_leader(parts.write_path.set_replicas(replicas).await)?;
        Ok(Response::new(wire::SetReplicasResponse {
            not_leader: leader.is_some(),
            leader: leader.unwrap_or_default(),
        }))
    }

    async fn change_layout(
        &self,
        request: Request<wire::ChangeLayoutRequest>,
    ) -> Rpc<wire::ChangeLayoutResponse> {
        let parts = self.admit(&request)?;
        let result = layout::change(&parts.rebalancer, request.into_inner()).await;
        let not_leader = result.err().map(leader_or_status).transpose()?.is_some();
        Ok(Response::new(wire::ChangeLayoutResponse { not_leader }))
    }

    async fn move_leadership(
        &self,
        request: Request<wire::MoveLeadershipRequest>,
    ) -> Rpc<wire::MoveLeadershipResponse> {
        let parts = self.admit(&request)?;
        let slot = request.get_ref().slot.map(u16::try_from).transpose();
        let slot = slot.map_err(|_| Status::invalid_argument("the slot is above 65535"))?;
        let mut response = wire::MoveLeadershipResponse {
            previous_slot: parts.context.consensus.id().slot.into(),
            ..wire::MoveLeadershipResponse::default()
        };
        match parts.leadership.transfer(slot).await {
            Ok(Transfer::Done(slot)) => response.slot = slot.into(),
            Ok(Transfer::Failed(reason)) => response.failure = reason,
            Err(error) => response.not_leader = leader_or_status(error).map(|_| true)?,
        }
        Ok(Response::new(response))
    }

    async fn set_token(&self, request: Request<wire::SetTokenRequest>) -> Rpc<wire::SetTokenResponse> {
        let parts = self.admit(&request)?;
        let wire::SetTokenRequest { id, token } = request.into_inner();
        let token = (!token.is_empty())
            .then(|| codec::decode::<Token>(&token))
            .transpose();
        let token = token.map_err(|error| Status::invalid_argument(format!("not a token: {error}")))?;
        let leader = other_leader(parts.write_path.set_token(TokenId(id), token).await)?;
        Ok(Response::new(wire::SetTokenResponse {
            not_leader: leader.is_some(),
            leader: leader.unwrap_or_default(),
        }))
    }

    async fn administer_mounts(
        &self,
        request: Request<wire::AdministerMountsRequest>,
    ) -> Rpc<wire::AdministerMountsResponse> {
        let parts = self.admit(&request)?;
        let response = mounts::administer(&self.node, parts, request.into_inner()).await?;
        Ok(Response::new(response))
    }

    async fn content_complete(
        &self,
        request: Request<wire::ContentCompleteRequest>,
    ) -> Rpc<wire::ContentCompleteResponse> {
        let parts = self.admit(&request)?;
        let wire::ContentCompleteRequest {
            voters,
            through_index,
            table_epoch,
        } = request.into_inner();
        let voters = wire::node_ids(&voters);
        let lack = parts.recovery.lack(table_epoch, &voters, through_index).await;
        let lack = lack.map_err(Status::unavailable)?;
        Ok(Response::new(wire::ContentCompleteResponse {
            complete: lack.groups.is_empty(),
            through_index,
            missing: lack.chunks,
            missing_bytes: lack.bytes,
            on_absent_disks: lack.on_absent_disks,
            incomplete_groups: lack.groups.into_iter().map(u32::from).collect(),
        }))
    }

    async fn append_entries(
        &self,
        request: Request<Streaming<wire::RaftMessage>>,
    ) -> Rpc<ReplyStream<wire::RaftMessage>> {
        let consensus = self.admit_to_consensus(&request)?;
        Ok(consensus.append_stream(request.into_inner()))
    }

    async fn vote(&self, request: Request<wire::RaftMessage>) -> Rpc<wire::RaftMessage> {
        let consensus = self.admit_to_consensus(&request)?;
        Ok(Response::new(consensus.vote(request.into_inner()).await?))
    }

    async fn pre_vote(&self, request: Request<wire::RaftMessage>) -> Rpc<wire::RaftMessage> {
        let consensus = self.admit_to_consensus(&request)?;
        Ok(Response::new(consensus.pre_vote(request.into_inner()).await?))
    }

    async fn transfer_leader(&self, request: Request<wire::RaftMessage>) -> Rpc<wire::RaftMessage> {
        let consensus = self.admit_to_consensus(&request)?;
        Ok(Response::new(
            consensus.transfer_leader(request.into_inner()).await?,
        ))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotPart>>,
    ) -> Rpc<wire::RaftMessage> {
        let consensus = self.admit_to_consensus(&request)?;
        Ok(Response::new(
            consensus.install_snapshot(request.into_inner()).await?,
        ))
    }

    async fn push_chunks(
        &self,
        request: Request<Streaming<wire::PutChunkRequest>>,
    ) -> Rpc<ReplyStream<wire::PutChunkResponse>> {
        let parts = self.admit(&request)?;
        Ok(Response::new(chunks::store(parts, request)))
    }

    async fn await_chunks(
        &self,
        request: Request<Streaming<wire::AwaitChunkRequest>>,
    ) -> Rpc<ReplyStream<wire::PutChunkResponse>> {
        let parts = self.admit(&request)?;
        Ok(Response::new(chunks::await_arrival(parts, request.into_inner())))
    }

    async fn fetch_chunks(
        &self,
        request: Request<Streaming<wire::GetChunkRequest>>,
    ) -> Rpc<ReplyStream<wire::GetChunkResponse>> {
        let parts = self.admit(&request)?;
        Ok(Response::new(chunks::read(parts, request.into_inner())))
    }

    async fn held_chunks(&self, request: Request<wire::HeldChunksRequest>) -> Rpc<wire::HeldChunksResponse> {
        let parts = self.admit(&request)?;
        Ok(Response::new(chunks::held(parts, request.into_inner()).await?))
    }

    async fn verify_chunks(
        &self,
        request: Request<wire::VerifyChunksRequest>,
    ) -> Rpc<wire::VerifyChunksResponse> {
        let parts = self.admit(&request)?;
        Ok(Response::new(chunks::verify(parts, request.into_inner()).await?))
    }

    async fn state_digest(
        &self,
        request: Request<wire::StateDigestRequest>,
    ) -> Rpc<wire::StateDigestResponse> {
        let digest = self.admit(&request)?.auditor.digest_at(request.get_ref().index);
        Ok(Response::new(wire::StateDigestResponse {
            sha256: digest.map_or_else(Bytes::new, |digest| Bytes::copy_from_slice(&digest.0)),
        }))
    }

    async fn begin_audit(&self, request: Request<wire::BeginAuditRequest>) -> Rpc<wire::BeginAuditResponse> {
        let not_leader = match self.admit(&request)?.auditor.begin().await {
            Ok(()) => false,
            Err(ProposeError::NotLeader { .. }) => true,
            Err(error) => return Err(Status::unavailable(error.to_string())),
        };
        Ok(Response::new(wire::BeginAuditResponse { not_leader }))
    }

    async fn read_index(&self, request: Request<wire::ReadIndexRequest>) -> Rpc<wire::ReadIndexResponse> {
        let parts = self.admit(&request)?;
        let refused = |error: BarrierError| Status::unavailable(error.to_string());
        parts.context.consensus.barrier().await.map_err(refused)?;
        Ok(Response::new(wire::ReadIndexResponse {
            index: parts.context.metadata.position().index,
        }))
    }

    async fn node_status(&self, request: Request<wire::NodeStatusRequest>) -> Rpc<wire::NodeStatusResponse> {
        let parts = self.admit(&request)?;
        let space = parts.space.own();
        let disks = || Vec::from_iter(parts.context.content.list().into_iter().map(encode_disk));
        // Omit the field `node`: no version reads it, and it would make up a third of this frequent message.
        let brief = wire::NodeStatusResponse {
            capacity_bytes: space.capacity_bytes,
            available_bytes: space.available_bytes,
            added_available_bytes: space.added_available_bytes,
            has_room: space.has_space(),
            has_only_content_space: space.has_content_space && !space.has_log_space,
            has_only_log_space: space.has_log_space && !space.has_content_space,
            chunk_bytes_held: space.stored_bytes,
            has_metadata_reserve: space.has_metadata_reserve,
            disks: if space.has_lost_disk { disks() } else { Vec::new() },
            available_bytes_of_all: parts.space.available_bytes_of_all(),
            cluster_full: parts.context.consensus.is_leader() && !parts.space.quorum_has_space(),
            applied_index: parts.context.metadata.position().index,
            feature_level: level::NEWEST,
            ..wire::NodeStatusResponse::default()
        };
        if request.get_ref().brief {
            parts.space.note_asked();
            return Ok(Response::new(brief));
        }
        // Read these flags first, so that the counts below are at least as recent.
        let aside = self
            .node
            .trouble()
            .or_else(|| parts.context.consensus.why_not_participating());
        let is_counting_missing = !parts.recovery.knows_what_is_missing();
        let (recovery, metrics) = (parts.recovery.status(), self.node.metrics());
        let (now, mounts) = (throughput(metrics), metrics.mounts.rows());
        let (chunks_held, chunk_bytes_held) = parts.context.content.counts();
        Ok(Response::new(wire::NodeStatusResponse {
            slow_links: slow_links(
                self.node.own().id.slot,
                &links::rows(&parts.context.peers),
                &mounts,
            ),
            usable_bytes: parts.space.own_usable_bytes(),
            disks: disks(),
            chunks_held,
            chunk_bytes_held,
            chunks_missing: recovery.missing_chunks,
            operations_per_s: now.operations_per_s,
            read_bytes_per_s: now.read_bytes_per_s,
            written_bytes_per_s: now.written_bytes_per_s,
            commit_p50_us: now.commit_latency.p50_us,
            commit_p99_us: now.commit_latency.p99_us,
            mounts: mounts.into_iter().map(|mount| mount.description).collect(),
            bytes_missing: recovery.missing_bytes,
            recovery_seconds_to_go: recovery.seconds_to_go,
            version: env!("CARGO_PKG_VERSION").to_string(),
            outdated_settings: self.node.outdated_settings(parts),
            profile: Some(self.node.profile().get().into()),
            ending_certificates: self.node.expiring_certificates(),
            candidacy: Some(parts.leadership.candidacy()),
            misses_only_new: parts.recovery.misses_only_new() || parts.recovery.misses_only_planned(),
            is_counting_missing,
            flushed_index: Some(parts.context.consensus.flushed_index()),
            bulk_blocked_term: parts.health.bulk_blocked_term(),
            lost: LostChunks::report(&parts.recovery.lost(), &parts.context.placement.snapshot()),
            uptime_ms: self.node.metrics().uptime().as_millis() as u64,
            aside: Some(aside.unwrap_or_default()),
            ..brief
        }))
    }

    async fn probe(&self, request: Request<wire::ProbeRequest>) -> Rpc<wire::ProbeResponse> {
        let health = self.admit(&request)?.health.clone();
        Ok(Response::new(health.answer(request.into_inner()).await))
    }
}
