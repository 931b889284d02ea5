//! The service for other nodes: consensus messages, chunks and administrative requests.
//!
//! Every request except `Hello`, `Join`, `Invite` and `MayRenounce` must name this cluster, so that data of
//! two clusters never mixes. A request that names another cluster, another node, or an earlier incarnation of
//! this node is refused.

use std::sync::Arc;

use super::connections::reports_for;
use bytes::Bytes;
use quorumfs_api::health::OTHER_CLUSTER;
use quorumfs_content::ContentError;
use quorumfs_flow::Activity;
use quorumfs_node_cluster::administration::AdminError;
use quorumfs_node_cluster::replication::ReplicaCheck;
use quorumfs_node_cluster::replication::messages::{get_error, get_response, put_status, requested_range};
use quorumfs_node_cluster::replication::peers::VERIFY_IDS_MAX;
use quorumfs_node_cluster::replication::report::encode_disk;
use quorumfs_node_status::metrics::report::throughput;
use quorumfs_proto::{Chunk, ChunkId, ClusterId, Member, codec};
use quorumfs_wire as wire;
use quorumfs_wire::administer_response::Outcome;
use quorumfs_wire::calls::{ReplyStream, answer_calls};
use quorumfs_wire::peer_server::Peer;
use tonic::{Request, Response, Status, Streaming};

use super::{Rpc, administration};
use quorumfs_consensus::Consensus;
use quorumfs_consensus::transport::{CLUSTER_KEY, NODE_KEY};
use quorumfs_metadata::level;
use quorumfs_node_cluster::membership::changes::{ChangeError, IfSilent};
use quorumfs_node_cluster::membership::identity::Membership;
use quorumfs_node_cluster::replication::lost::LostChunks;
use quorumfs_node_shared::node::{Components, Node, NodeHandle};
use quorumfs_node_status::metrics::links::{self, slow_links};

/// The error that peers get while this node starts. It omits the reason, which might quote an error from
/// those same peers.
const NOT_READY: &str = "the node is still starting; its /status shows the reason";
/// Maximum number of concurrent chunks of one stream.
const CHUNKS_PER_STREAM_MAX: usize = 64;
/// Maximum number of concurrent `AwaitChunks` requests per stream: more than the pushes that a chain head can
/// have in flight.
const AWAITS_PER_STREAM_MAX: usize = 16 << 10;
/// Maximum number of chunk IDs accepted in one query of held chunks.
const HELD_IDS_MAX: usize = 100_000;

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
        let parts = self.admit_to_read(request)?;
        // The cluster must not count on the replicas of a node that will discard them, or be recovered with
        // another history.
        if parts.context.consensus.has_diverged() {
            return Err(Status::failed_precondition(
                "the node has left the cluster to keep its history",
            ));
        }
        Ok(parts)
    }

    /// Like [`PeerService::admit`], for the requests that a node with a diverged history still serves.
    fn admit_to_read<T>(&self, request: &Request<T>) -> Result<&Components, Status> {
        let parts = self.node.parts().ok_or_else(|| Status::unavailable(NOT_READY))?;
        self.check_address(request)?;
        Ok(parts)
    }

    /// Like [`PeerService::admit`], for Raft messages: a node that lost its state still votes with its log.
    fn admit_to_consensus<T>(&self, request: &Request<T>) -> Result<&Consensus, Status> {
        let consensus = self.check_address(request)?;
        consensus.check_lineage(request.metadata())?;
        Ok(consensus)
    }

    fn check_address<T>(&self, request: &Request<T>) -> Result<&Consensus, Status> {
        let consensus = self
            .node
            .consensus()
            .ok_or_else(|| Status::unavailable(NOT_READY))?;
        let cluster = consensus.cluster();
        let named = request
            .metadata()
            .get(CLUSTER_KEY)
            .and_then(|value| value.to_str().ok())
            .unwrap_or("none");
        if named != cluster.to_string() {
            return Err(Status::failed_precondition(format!(
                "this node {OTHER_CLUSTER} {cluster}, not {named}"
            )));
        }
        // The caller attributes the response to the incarnation that it addressed, so no other incarnation
        // may respond.
        let own = self.node.own().id.to_string();
        match request.metadata().get(NODE_KEY) {
            Some(meant) if meant.as_bytes() != own.as_bytes() => Err(Status::failed_precondition(format!(
                "this is node {own}, but the request is for another node"
            ))),
            _ => Ok(consensus),
        }
    }
}

fn other_cluster(own: ClusterId) -> Status {
    Status::failed_precondition(format!("this node {OTHER_CLUSTER} {own}"))
}

fn member_of(member: Option<wire::Member>) -> Result<Member, Status> {
    let member = member.ok_or_else(|| Status::invalid_argument("the request names no node"))?;
    Member::try_from(member).map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Returns whether the request must go to another leader, that leader's address (empty if unknown), and the
/// result if this node has made the change.
fn changed_here<T>(result: Result<T, ChangeError>) -> Result<(bool, String, Option<T>), Status> {
    match result {
        Ok(value) => Ok((false, String::new(), Some(value))),
        Err(ChangeError::NotLeader(leader)) => Ok((
            true,
            leader.map(|member| member.addresses.grpc).unwrap_or_default(),
            None,
        )),
        Err(error) => Err(AdminError::from(error).into()),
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
        let mut asker_is_member = None;
        let mut asker_was_removed = false;
        let mut leader = None;
        if let (Some(parts), Some(from)) = (self.node.parts(), from) {
            parts.relocations.claim(&from);
            let consensus = &parts.context.consensus;
            asker_is_member = Some(consensus.members().iter().any(|member| member.id == from.id));
            if ClusterId::from_bytes(&request.cluster_id) == Some(consensus.cluster()) {
                asker_was_removed = consensus.confirms_removal(from.id).await;
                leader = consensus.leader().map(|leader| leader.addresses.grpc);
            }
        }
        let (cluster_id, members) = self
            .node
            .membership()
            .map(|known| (Bytes::copy_from_slice(&known.cluster.0), known.initial_members))
            .unwrap_or_default();
        Ok(Response::new(wire::HelloResponse {
            node: Some(self.node.own().clone().into()),
            cluster_id,
            empty: self.node.directory().is_fresh(),
            members: members.into_iter().map(Into::into).collect(),
            feature_level: level::NEWEST,
            trouble: self
                .node
                .trouble()
                .or_else(|| self.node.consensus()?.trouble())
                .unwrap_or_default(),
            asker_is_member,
            asker_was_removed,
            leader,
            profile: Some(self.node.profile.get().into()),
        }))
    }

    async fn join(&self, request: Request<wire::JoinRequest>) -> Rpc<wire::JoinResponse> {
        let parts = self.node.parts().ok_or_else(|| Status::unavailable(NOT_READY))?;
        let request = request.into_inner();
        let cluster = parts.context.consensus.cluster();
        let wanted = ClusterId::from_bytes(&request.cluster_id);
        if wanted.is_some_and(|wanted| wanted != cluster) {
            return Err(other_cluster(cluster));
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
        let (not_leader, leader, members) = changed_here(joined)?;
        Ok(Response::new(wire::JoinResponse {
            not_leader,
            leader,
            cluster_id: Bytes::copy_from_slice(&cluster.0),
            members: members.into_iter().flatten().map(Into::into).collect(),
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
        let cluster = parts.context.consensus.cluster();
        let directory = self.node.directory();
        let is_related =
            || codec::decode(&request.lineage).is_ok_and(|theirs| self.node.lineage().is_related_to(&theirs));
        // The caller belongs to the cluster that this node replaced in a manual recovery, or to another
        // recovery of that cluster, so it needs no quorum. Only this node knows that, and it might not be the
        // leader any more.
        if of.is_some_and(|of| {
            directory.replaces(of) || (of != cluster && !directory.replaced().is_empty() && is_related())
        }) {
            return Ok(Response::new(wire::MayRenounceResponse {
                lineage: codec::encode(&self.node.lineage()),
                is_recovered: true,
                ..Default::default()
            }));
        }
        if of != Some(cluster) {
            return Err(other_cluster(cluster));
        }
        let node = member_of(request.node)?.id;
        let (not_leader, leader, _) =
            changed_here(parts.membership_changes.permit_rejoin(node, request.entry).await)?;
        Ok(Response::new(wire::MayRenounceResponse {
            not_leader,
            leader,
            lineage: codec::encode(&self.node.lineage()),
            is_recovered: false,
        }))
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
        *self.node.invitation.lock() = Some(Membership {
            cluster,
            initial_members: Vec::new(),
        });
        Ok(Response::new(wire::InviteResponse {}))
    }

    async fn administer(&self, request: Request<wire::AdministerRequest>) -> Rpc<wire::AdministerResponse> {
        let parts = self.admit(&request)?;
        let request = codec::decode(&request.get_ref().request)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let outcome = match Box::pin(administration::execute(&self.node, parts, request)).await {
            Ok(reply) => Outcome::Reply(reply),
            Err(error) => Outcome::Error(codec::encode(&error)),
        };
        Ok(Response::new(wire::AdministerResponse {
            outcome: Some(outcome),
        }))
    }

    async fn content_complete(
        &self,
        request: Request<wire::ContentCompleteRequest>,
    ) -> Rpc<wire::ContentCompleteResponse> {
        let parts = self.admit(&request)?;
        let wire::ContentCompleteRequest {
            through_index,
            table_epoch,
            ..
        } = request.into_inner();
        let lack = parts.recovery.lack(table_epoch, through_index).await;
        let lack = lack.map_err(Status::unavailable)?;
        Ok(Response::new(wire::ContentCompleteResponse {
            complete: lack.groups.is_empty(),
            through_index,
            missing: lack.chunks,
            missing_bytes: lack.bytes,
            on_absent_disks: lack.on_absent_disks,
            has_excess: lack.has_excess,
            incomplete_groups: lack.groups.into_iter().map(u32::from).collect(),
        }))
    }

    async fn append_entries(
        &self,
        request: Request<Streaming<wire::RaftMessage>>,
    ) -> Rpc<Self::AppendEntriesStream> {
        let consensus = self.admit_to_consensus(&request)?;
        Ok(consensus.append_stream(Box::pin(request.into_inner())))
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
            consensus.install_snapshot(Box::pin(request.into_inner())).await?,
        ))
    }

    async fn push_chunks(
        &self,
        request: Request<Streaming<wire::PutChunkRequest>>,
    ) -> Rpc<Self::PushChunksStream> {
        let parts = self.admit(&request)?;
        let recovery = parts.recovery.clone();
        let answer = move |request: wire::PutChunkRequest| {
            let recovery = recovery.clone();
            async move {
                let chain = wire::node_ids(&request.forward_to);
                match Chunk::try_from(request) {
                    Ok(chunk) => recovery.receive_push(chunk, &chain).await,
                    Err(malformed) => put_status(malformed.status(), malformed.to_string()),
                }
            }
        };
        let reports = reports_for(&request, Activity::default());
        Ok(Response::new(Box::pin(answer_calls(
            wire::chunk_stream::receive(request, parts.context.peers.inbound.clone()),
            CHUNKS_PER_STREAM_MAX,
            (),
            reports,
            answer,
        ))))
    }

    async fn await_chunks(
        &self,
        request: Request<Streaming<wire::AwaitChunkRequest>>,
    ) -> Rpc<Self::AwaitChunksStream> {
        let recovery = self.admit(&request)?.recovery.clone();
        let answer = move |request: wire::AwaitChunkRequest| {
            let recovery = recovery.clone();
            async move {
                match request.chunk {
                    Some(id) => recovery.answer_await(id.into(), request.wait).await,
                    None => put_status(
                        wire::ChunkStatus::Invalid,
                        String::from("the chunk id is missing"),
                    ),
                }
            }
        };
        Ok(Response::new(Box::pin(answer_calls(
            request.into_inner(),
            AWAITS_PER_STREAM_MAX,
            (),
            None,
            answer,
        ))))
    }

    async fn fetch_chunks(
        &self,
        request: Request<Streaming<wire::GetChunkRequest>>,
    ) -> Rpc<Self::FetchChunksStream> {
        let parts = self.admit_to_read(&request)?;
        let content = parts.context.content.clone();
        let repair = parts.repair.clone();
        let peers = parts.context.peers.clone();
        let answer = move |request: wire::GetChunkRequest| {
            let content = content.clone();
            let repair = repair.clone();
            let is_busy = peers.is_busy();
            async move {
                let (id, offset, length) = match requested_range(&request) {
                    Ok(asked) => asked,
                    Err(malformed) => return get_error(malformed.status(), malformed.to_string()),
                };
                let mut range = content.read_async(id, offset, length).await;
                if matches!(range, Err(ContentError::NotFound { .. })) && repair.retry_quarantined(id).await {
                    range = content.read_async(id, offset, length).await;
                }
                if let Err(bad) = &range
                    && bad.is_corruption()
                {
                    // The caller will try another node, but this replica must still be repaired.
                    let reason = bad.to_string();
                    quorumfs_runtime::spawn(async move { repair.report_corrupt(id, reason).await });
                }
                // The second condition covers a disk that has returned since the read.
                let may_have_it =
                    || content.list().iter().any(|disk| disk.state.is_lost()) || content.contains(id);
                wire::GetChunkResponse {
                    is_busy,
                    is_opening: matches!(range, Err(ContentError::Opening { .. })),
                    holders_unreachable: range.is_err() && may_have_it(),
                    ..get_response(range)
                }
            }
        };
        let responses = answer_calls(request.into_inner(), CHUNKS_PER_STREAM_MAX, (), None, answer);
        Ok(wire::chunk_stream::response(Box::pin(responses)))
    }

    async fn held_chunks(&self, request: Request<wire::HeldChunksRequest>) -> Rpc<wire::HeldChunksResponse> {
        let parts = self.admit(&request)?;
        let content = parts.context.content.clone();
        let placement = parts.context.placement.clone();
        let wire::HeldChunksRequest { chunks, digests } = request.into_inner();
        if chunks.len() > HELD_IDS_MAX {
            return Err(Status::invalid_argument(format!(
                "the query has more than {HELD_IDS_MAX} chunks"
            )));
        }
        let declared = Vec::from_iter(chunks.iter().copied().zip(digests));
        // This blocks while excess replicas are deleted, which can wait for the disk, so it must not run on a
        // runtime thread.
        let answered = quorumfs_runtime::blocking(move || {
            let holds = |id: &wire::ChunkId| content.holds(ChunkId::from(*id));
            placement.with_epoch(|| chunks.iter().map(holds).collect())
        });
        let (placement_epoch, mut held): (_, Vec<bool>) = answered
            .await
            .map_err(|failed| Status::internal(failed.to_string()))?;
        for (held, (id, digest)) in held.iter_mut().zip(declared) {
            let sha256 = digest.sha256[..].try_into().map(quorumfs_proto::Sha256);
            let sha256 = sha256.map_err(|_| Status::invalid_argument("a SHA-256 must have 32 bytes"))?;
            *held &= !parts
                .context
                .content
                .differs(id.into(), sha256, digest.length)
                .await;
        }
        Ok(Response::new(wire::HeldChunksResponse {
            held,
            placement_epoch,
        }))
    }

    async fn verify_chunks(
        &self,
        request: Request<wire::VerifyChunksRequest>,
    ) -> Rpc<wire::VerifyChunksResponse> {
        let parts = self.admit(&request)?;
        let ids: Vec<ChunkId> = request
            .into_inner()
            .chunks
            .into_iter()
            .map(ChunkId::from)
            .collect();
        if ids.len() > VERIFY_IDS_MAX {
            return Err(Status::invalid_argument(format!(
                "the request has more than {VERIFY_IDS_MAX} chunks"
            )));
        }
        let verdicts = parts.repair.verify_own(ids).await;
        let answer = |verdict: ReplicaCheck| {
            let (status, detail) = match verdict {
                ReplicaCheck::Healthy => (wire::ChunkStatus::Ok, String::new()),
                ReplicaCheck::Missing => (wire::ChunkStatus::NotFound, String::new()),
                ReplicaCheck::Corrupt(what) => (wire::ChunkStatus::Corrupt, what),
                ReplicaCheck::Unknown(why) => (wire::ChunkStatus::Unavailable, why),
            };
            wire::ChunkVerdict {
                status: status.into(),
                detail,
            }
        };
        Ok(Response::new(wire::VerifyChunksResponse {
            verdicts: verdicts.into_iter().map(answer).collect(),
        }))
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

    async fn read_index(&self, request: Request<wire::ReadIndexRequest>) -> Rpc<wire::ReadIndexResponse> {
        let parts = self.admit(&request)?;
        let confirmed = async {
            parts.context.first_raise().await?;
            parts.context.consensus.barrier().await
        };
        confirmed
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(wire::ReadIndexResponse {
            index: parts.context.metadata.position().index,
        }))
    }

    async fn node_status(&self, request: Request<wire::NodeStatusRequest>) -> Rpc<wire::NodeStatusResponse> {
        let parts = self.admit_to_read(&request)?;
        let space = parts.space.report();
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
            bytes_to_fetch: space.bytes_to_fetch,
            has_metadata_reserve: space.has_metadata_reserve,
            disks: if space.has_lost_disk { disks() } else { Vec::new() },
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
        let bad_replicas = parts.repair.unrepaired_count();
        let (ending_certificates, certificate_ends) = self.node.expiring_certificates().into_iter().unzip();
        let is_counting_missing = !parts.recovery.knows_what_is_missing();
        let recovery = parts.recovery.status();
        let metrics = self.node.metrics();
        let now = throughput(metrics);
        let mounts = metrics.mounts.rows();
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
            http_certificate_error: self.node.http_certificate_error(),
            profile: Some(self.node.profile.get().into()),
            ending_certificates,
            certificate_ends,
            has_diverged: parts.context.consensus.has_diverged(),
            bad_replicas,
            candidacy: Some(parts.leadership.candidacy()),
            misses_only_new: parts.recovery.misses_only_new() || parts.recovery.misses_only_planned(),
            is_counting_missing,
            flushed_index: Some(parts.context.consensus.flushed_index()),
            bulk_blocked_term: parts.health.bulk_blocked_term(),
            lost: LostChunks::report(&parts.recovery.lost(), &parts.context.placement.snapshot()),
            uptime_ms: metrics.uptime().as_millis() as u64,
            aside: Some(aside.unwrap_or_default()),
            ..brief
        }))
    }

    async fn probe(&self, request: Request<wire::ProbeRequest>) -> Rpc<wire::ProbeResponse> {
        let health = &self.admit_to_read(&request)?.health;
        Ok(Response::new(health.answer(request.into_inner()).await))
    }
}
