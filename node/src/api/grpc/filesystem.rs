//! The gRPC service for mounts: streams of calls and chunks, whose responses may be sent in any order.
//!
//! The service decodes a request, calls the write or read path, and encodes the response. Each stream has a limit on concurrent
//! requests. Further requests wait in the connection's flow-control window, so a client cannot exhaust the node's memory.
//!
//! Every method begins with [`admit`], because the TLS handshake also accepts clients without a certificate.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::{self, PollNext};
use futures::{StreamExt as _, TryStreamExt as _};
use quorumfs_proto::chunk::FilePlace;
use quorumfs_proto::limits::{BLOCK_BYTES, CHUNK_BYTES_MAX};
use quorumfs_proto::measure::Ending;
use quorumfs_proto::{Chunk, InodeNumber, SessionId, codec};
use quorumfs_runtime::Step;
use quorumfs_wire as wire;
use quorumfs_wire::calls::{ReplyStream, answer_calls, wants_notices};
use quorumfs_wire::file_system_server::FileSystem;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Streaming};

use super::Rpc;
use super::access::{Confinement, admit, filesystem_id, while_valid};
use super::calls::{self, origin_of};
use super::chunk_access::{admit_put, admit_read};
use super::chunk_parts::{get_parts, served_bytes};
use super::cluster_view;
use super::transfer_budget::{PutBudget, TransferBudget};
use crate::node::{Components, Node, NodeHandle};
use quorumfs_node_cluster::replication::messages::{get_error, place_response, put_status, requested_range};
use quorumfs_node_leader::call_stream::{CALLS_PER_STREAM_MAX, CallStream, Notice, Occasion};
use quorumfs_node_leader::connection_info::{Role, connection_of, reports_for, role_of_client};
use quorumfs_node_leader::metrics::kinds::OperationKind;
use quorumfs_node_leader::write::PutError;

/// Maximum number of concurrent chunks of one stream, within the budget of all streams ([`TransferBudget`]).
const CHUNKS_PER_STREAM_MAX: usize = 48;
/// Interval at which open streams notice that a token has expired, or that the free space has changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time within which they notice an applied entry. A new member takes longer than this to become a voter.
const CHECK_DELAY: Duration = Duration::from_millis(500);

/// The service for mounts.
pub struct FileSystemService {
    node: NodeHandle,
    transfers: TransferBudget,
    allows_stand_ins: bool,
}

impl FileSystemService {
    /// Creates the service of `node`, which may not have found its cluster yet. Without `allows_stand_ins`, clients send all chunks
    /// to this node while it leads.
    pub fn new(node: Arc<Node>, allows_stand_ins: bool) -> FileSystemService {
        node.tasks()
            .worker("client-streams", &node)
            .every(CHECK_INTERVAL)
            .on(|node| match node.parts() {
                Some(parts) => parts.context.consensus.next_applied(),
                None => Box::pin(std::future::pending()),
            })
            .gathering(CHECK_DELAY)
            .start(async |node: Arc<Node>| {
                node.stream_checks().notify_waiters();
                Ok(Step::Idle)
            });
        FileSystemService {
            node: Arc::new(node),
            transfers: TransferBudget::default(),
            allows_stand_ins,
        }
    }
}

/// Returns the bytes that a put holds in memory.
fn put_bytes(request: &wire::PutChunkRequest) -> u32 {
    u32::try_from(request.payload.len())
        .unwrap_or(u32::MAX)
        .min(CHUNK_BYTES_MAX)
}

/// Returns the size of the response to a read. The rounding to whole blocks matters only if there are many ranges.
fn get_bytes(request: &wire::GetChunkRequest) -> u32 {
    let rounding = 2 * BLOCK_BYTES * request.parts.len().min(wire::GetChunkRequest::PARTS_MAX) as u32;
    request.bytes().min(CHUNK_BYTES_MAX.into()) as u32 + rounding
}

#[tonic::async_trait]
impl FileSystem for FileSystemService {
    type CallsStream = ReplyStream<wire::CallResponse>;
    type PutChunksStream = ReplyStream<wire::PutChunkResponse>;
    type GetChunksStream = ReplyStream<wire::GetChunkResponse>;

    async fn calls(
        &self,
        request: Request<Streaming<wire::CallRequest>>,
    ) -> Rpc<ReplyStream<wire::CallResponse>> {
        let confinement = admit(self.node.clone(), &request).await?;
        let (node, confined) = (self.node.clone(), confinement.clone());
        let extensions = request.extensions();
        let token = confinement.as_ref().map(|confinement| confinement.id);
        let role = role_of_client(extensions)
            .filter(|_| token.is_none())
            .unwrap_or(Role::Mount);
        let (stream, notices) = CallStream::new(connection_of(extensions), token);
        let waiting = node.parts().map(|parts| parts.write_path.waiting.clone());
        let reports = reports_for(&request, waiting.unwrap_or_default());
        if wants_notices(&request) {
            quorumfs_runtime::spawn(cluster_view::publish(
                node.clone(),
                self.allows_stand_ins,
                wire::groups::announced_digest(&request),
                stream.notices(),
            ));
        }
        let stream = Arc::new(stream);
        let answer = move |mut request: wire::CallRequest| {
            let (node, stream, confined) = (node.clone(), stream.clone(), confined.clone());
            // Handle the hello before spawning the request's task, because the following requests depend on it.
            if let Some(hello) = request.hello.take() {
                stream.hello(&hello);
                stream.comes_from(&request.local_addresses);
            }
            async move { calls::answer(&node, &stream, role, confined.as_deref(), request).await }
        };
        let answers = answer_calls(request.into_inner(), CALLS_PER_STREAM_MAX, (), reports, answer);
        let node = self.node.clone();
        let answers = answers.map_ok(move |mut response: wire::CallResponse| {
            response.frees_space = response.pending_from != 0
                && node.parts().is_some_and(|parts| parts.space.demand.has_waiters());
            response
        });
        let nudges = ReceiverStream::new(notices.nudges).map(|()| wire::CallResponse {
            keep_alive_now: true,
            ..wire::CallResponse::default()
        });
        let (node, confined) = (self.node.clone(), confinement.clone());
        let others = ReceiverStream::new(notices.notices).map(move |notice| match notice {
            Notice::Recall(mut recall) => {
                if let (Some(confinement), Some(parts)) = (&confined, node.parts()) {
                    confinement.hide_names(parts, &mut recall);
                }
                wire::CallResponse {
                    recall: codec::encode(&recall),
                    ..wire::CallResponse::default()
                }
            }
            Notice::Request(request, occasion) => wire::CallResponse {
                recall: codec::encode(&request),
                node_stops: occasion == Occasion::Stop,
                removed_late: match occasion {
                    Occasion::LateRemoval(files) => files.iter().map(|file| file.0).collect(),
                    Occasion::Commit | Occasion::Stop => Vec::new(),
                },
                ..wire::CallResponse::default()
            },
            Notice::Cluster(view) => wire::CallResponse {
                cluster: Some(view),
                ..wire::CallResponse::default()
            },
            Notice::Groups(update) => wire::CallResponse {
                groups: Some(update),
                ..wire::CallResponse::default()
            },
            Notice::ChangedLocks(inode) => wire::CallResponse {
                changed_locks: vec![inode.0],
                ..wire::CallResponse::default()
            },
        });
        let notices = stream::select(others, nudges).map(Ok);
        // A recall must be sent before later responses, which may already show the change.
        let prefer_notices = |_: &mut ()| PollNext::Left;
        let responses = stream::select_with_strategy(notices, answers, prefer_notices);
        Ok(Response::new(while_valid(
            self.node.clone(),
            confinement,
            responses,
        )))
    }

    async fn put_chunks(
        &self,
        request: Request<Streaming<wire::PutChunkRequest>>,
    ) -> Rpc<ReplyStream<wire::PutChunkResponse>> {
        let confinement = admit(self.node.clone(), &request).await?;
        let peers = self.node.parts().map(|parts| &parts.context.peers);
        let (pushes, inbound) = peers
            .map(|peers| (peers.push_progress(), peers.inbound.clone()))
            .unwrap_or_default();
        let reports = reports_for(&request, pushes);
        let (node, confined) = (self.node.clone(), confinement.clone());
        let answer = move |request: wire::PutChunkRequest| {
            let (node, confined) = (node.clone(), confined.clone());
            async move {
                if request.report.is_some() {
                    return put_chunk(&node, confined.as_deref(), request).await;
                }
                let (began, bytes) = (Instant::now(), request.payload.len() as u64);
                let session = request.chunk.as_ref().map_or(0, |chunk| chunk.session);
                let response = put_chunk(&node, confined.as_deref(), request).await;
                count_chunk(
                    &node,
                    OperationKind::PutChunk,
                    session,
                    response.status(),
                    bytes,
                    began,
                );
                response
            }
        };
        let responses = answer_calls(
            wire::chunk_stream::receive(request, inbound),
            CHUNKS_PER_STREAM_MAX,
            PutBudget {
                bytes: self.transfers.stream(put_bytes),
                node: self.node.clone(),
            },
            reports,
            answer,
        );
        Ok(Response::new(while_valid(
            self.node.clone(),
            confinement,
            responses,
        )))
    }

    async fn get_chunks(
        &self,
        request: Request<Streaming<wire::GetChunkRequest>>,
    ) -> Rpc<ReplyStream<wire::GetChunkResponse>> {
        let confinement = admit(self.node.clone(), &request).await?;
        let (node, confined) = (self.node.clone(), confinement.clone());
        let answer = move |mut request: wire::GetChunkRequest| {
            let (node, confined) = (node.clone(), confined.clone());
            async move {
                let (began, session) = (Instant::now(), request.session);
                let response = get_chunk(&node, confined.as_deref(), &mut request).await;
                let (status, bytes) = (response.status(), served_bytes(&request, &response));
                count_chunk(&node, OperationKind::Read, session, status, bytes, began);
                response
            }
        };
        let responses = answer_calls(
            request.into_inner(),
            CHUNKS_PER_STREAM_MAX,
            self.transfers.stream(get_bytes),
            None,
            answer,
        );
        Ok(Response::new(while_valid(
            self.node.clone(),
            confinement,
            responses,
        )))
    }

    async fn discover(&self, request: Request<wire::DiscoverRequest>) -> Rpc<wire::DiscoverResponse> {
        let confinement = admit(self.node.clone(), &request).await?;
        let grant = confinement.map(|confinement| confinement.grant());
        let own = Some(self.node.own().clone().into());
        let answer = match self.node.parts() {
            None => wire::DiscoverResponse {
                cluster_id: Bytes::new(),
                node: own,
                leader: None,
                members: Vec::new(),
                abstains: false,
                grant,
                filesystem: String::new(),
            },
            Some(parts) => {
                // Clients follow the leader that most nodes name. Members without a vote could outnumber the voters, and keep naming a
                // deposed leader for as long as they are partitioned from the new one.
                let abstains = parts.context.placement.table().is_some()
                    && !parts.context.consensus.is_leader()
                    && !parts
                        .context
                        .consensus
                        .voters_and_members()
                        .0
                        .contains(&parts.context.consensus.id());
                wire::DiscoverResponse {
                    cluster_id: Bytes::copy_from_slice(&parts.cluster.0),
                    node: own,
                    leader: parts
                        .context
                        .consensus
                        .leader()
                        .filter(|_| !abstains)
                        .map(Into::into),
                    members: parts
                        .context
                        .consensus
                        .members()
                        .into_iter()
                        .map(Into::into)
                        .collect(),
                    abstains,
                    grant,
                    filesystem: parts
                        .context
                        .metadata
                        .view()
                        .ok()
                        .as_ref()
                        .and_then(filesystem_id)
                        .unwrap_or_default(),
                }
            }
        };
        Ok(Response::new(answer))
    }
}

fn count_chunk(
    node: &Node,
    kind: OperationKind,
    session: u64,
    status: wire::ChunkStatus,
    bytes: u64,
    began: Instant,
) {
    let ending = match status {
        wire::ChunkStatus::Ok => Ending::Done,
        _ => Ending::Failed,
    };
    let origin = origin_of(node, SessionId(session));
    node.metrics()
        .operation(origin, kind)
        .record(ending, bytes, began.elapsed());
}

async fn get_chunk(
    node: &Node,
    confinement: Option<&Confinement>,
    request: &mut wire::GetChunkRequest,
) -> wire::GetChunkResponse {
    let Some(parts) = node.parts() else {
        return get_error(wire::ChunkStatus::Unavailable, node.not_ready());
    };
    let Some(confinement) = confinement else {
        return read_chunk(parts, request).await;
    };
    match admit_read(parts, confinement, request).await {
        Ok(limits) => {
            let mut response = read_chunk(parts, request).await;
            limits.apply(&mut response);
            response
        }
        Err((status, detail)) => get_error(status, detail),
    }
}

async fn read_chunk(parts: &Components, request: &wire::GetChunkRequest) -> wire::GetChunkResponse {
    if !request.parts.is_empty() {
        return get_parts(&parts.read_path, request).await;
    }
    let (id, offset, length) = match requested_range(request) {
        Ok(range) => range,
        Err(malformed) => return get_error(malformed.status(), malformed.to_string()),
    };
    if request.accepts_place {
        // If the chunk cannot be located, fall through: the read path diagnoses the error and finds another replica.
        if let Some(place) = parts.context.content.place(id).await {
            return place_response(place);
        }
    }
    parts.read_path.chunk(id, offset, length).await
}

async fn put_chunk(
    node: &Node,
    confinement: Option<&Confinement>,
    mut request: wire::PutChunkRequest,
) -> wire::PutChunkResponse {
    use wire::ChunkStatus;
    let Some(parts) = node.parts() else {
        return put_status(ChunkStatus::Unavailable, node.not_ready());
    };
    if let Some(confinement) = confinement
        && let Err((status, detail)) = admit_put(parts, confinement, &mut request).await
    {
        return put_status(status, detail);
    }
    let place = (request.inode != 0).then_some(FilePlace {
        inode: InodeNumber(request.inode),
        offset: request.file_offset,
    });
    let stored = || put_status(ChunkStatus::Ok, String::new());
    let result = if let (Some(report), Some(id)) = (&request.report, request.chunk) {
        let (length, claimed) = (
            report.length.min(CHUNK_BYTES_MAX),
            wire::node_ids(&report.holders),
        );
        let verified = parts
            .write_path
            .verify_put(id.into(), length, place, &claimed)
            .await;
        verified.map(|is_on_quorum| {
            if is_on_quorum {
                stored()
            } else {
                put_status(ChunkStatus::NotFound, String::new())
            }
        })
    } else {
        let as_stand_in = request.as_stand_in;
        let chunk = match Chunk::try_from(request) {
            Ok(chunk) => chunk,
            Err(malformed) => return put_status(malformed.status(), malformed.to_string()),
        };
        if as_stand_in {
            parts
                .write_path
                .stand_in(chunk)
                .await
                .map(|holders| wire::PutChunkResponse {
                    holders: holders.into_iter().map(Into::into).collect(),
                    ..stored()
                })
        } else {
            parts.write_path.put_chunk(chunk, place).await.map(|()| stored())
        }
    };
    match result {
        Ok(response) => response,
        Err(PutError::NotLeader(leader)) => wire::PutChunkResponse {
            status: ChunkStatus::NotLeader.into(),
            leader: leader.map(|member| member.addresses.grpc).unwrap_or_default(),
            ..wire::PutChunkResponse::default()
        },
        Err(PutError::NoSpace) => put_status(ChunkStatus::NoSpace, PutError::NoSpace.to_string()),
        Err(PutError::Unavailable(reason)) => put_status(ChunkStatus::Unavailable, reason),
    }
}
