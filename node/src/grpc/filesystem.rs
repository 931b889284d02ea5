//! The gRPC service for mounts: streams of calls and chunks, whose responses may be sent in any order.
//!
//! The service decodes a request, calls the write or read path, and encodes the response. Each stream has a
//! limit on concurrent requests. Further requests wait in the connection's flow-control window, so a client
//! cannot exhaust the node's memory.
//!
//! Every method begins with [`admit`], because the TLS handshake also accepts clients without a certificate.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, PollNext};
use futures::{StreamExt as _, TryStreamExt as _};
use quorumfs_proto::codec;
use quorumfs_runtime::Step;
use quorumfs_wire as wire;
use quorumfs_wire::calls::{ReplyStream, answer_calls, wants_notices};
use quorumfs_wire::file_system_server::FileSystem;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Streaming};

use super::Rpc;
use super::access::{Caller, Confinement, admit, while_valid};
use super::calls;
use super::chunk_streams::ChunkStreams;
use super::cluster_view;
use super::connections::{connection_of, reports_for};
use quorumfs_node_leader::call_stream::{CALLS_PER_STREAM_MAX, CallStream, Notice, Occasion};
use quorumfs_node_shared::filesystem_id::filesystem_id;
use quorumfs_node_shared::node::{Components, Node, NodeHandle};

/// Interval at which open streams notice that a token has expired, or that the free space has changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time within which they notice an applied entry. A new member takes longer than this to become a voter.
const CHECK_DELAY: Duration = Duration::from_millis(500);

/// The service for mounts.
pub struct FileSystemService {
    node: NodeHandle,
    streams: ChunkStreams,
    allows_relays: bool,
}

impl FileSystemService {
    /// Creates the service of `node`, which may not have found its cluster yet. Without `allows_relays`,
    /// clients send all chunks to this node while it leads.
    pub fn new(node: Arc<Node>, allows_relays: bool) -> FileSystemService {
        node.tasks()
            .worker("client-streams", &node)
            .every(CHECK_INTERVAL)
            .on(|node| match node.parts() {
                Some(parts) => parts.context.consensus.next_applied(),
                None => Box::pin(std::future::pending()),
            })
            .gathering(CHECK_DELAY)
            .start(async |node: Arc<Node>| {
                node.stream_checks.notify_waiters();
                Ok(Step::Idle)
            });
        FileSystemService {
            streams: ChunkStreams::new(&node),
            node: Arc::new(node),
            allows_relays,
        }
    }
}

#[tonic::async_trait]
impl FileSystem for FileSystemService {
    type CallsStream = ReplyStream<wire::CallResponse>;
    type PutChunksStream = ReplyStream<wire::PutChunkResponse>;
    type GetChunksStream = ReplyStream<wire::GetChunkResponse>;

    async fn calls(&self, request: Request<Streaming<wire::CallRequest>>) -> Rpc<Self::CallsStream> {
        let caller = admit(self.node.clone(), &request).await?;
        let token = caller.confinement.as_ref().map(|confinement| confinement.id);
        let connection = connection_of(request.extensions()).map(|connection| connection.client);
        let (stream, notices) = CallStream::new(connection, token);
        let waiting = self.node.parts().map(|parts| parts.write_path.waiting.clone());
        let reports = reports_for(&request, waiting.unwrap_or_default());
        if wants_notices(&request) {
            quorumfs_runtime::spawn(cluster_view::publish(
                self.node.clone(),
                self.allows_relays,
                wire::groups::announced_digest(&request),
                stream.notices(),
            ));
        }
        let client = caller.clone();
        let stream = Arc::new(stream);
        let answer = move |mut request: wire::CallRequest| {
            // Handle the hello before spawning the request's task, because the following requests depend on
            // it.
            if let Some(hello) = request.hello.take() {
                stream.hello(&hello);
                stream.comes_from(&request.local_addresses);
            }
            calls::answer(client.clone(), stream.clone(), request)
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
        let client = caller.clone();
        let others = ReceiverStream::new(notices.notices).map(move |notice| encode_notice(&client, notice));
        let notices = stream::select(others, nudges).map(Ok);
        // A recall must be sent before later responses, which may already show the change.
        let prefer_notices = |_: &mut ()| PollNext::Left;
        let responses = stream::select_with_strategy(notices, answers, prefer_notices);
        Ok(Response::new(while_valid(caller, responses)))
    }

    async fn put_chunks(
        &self,
        request: Request<Streaming<wire::PutChunkRequest>>,
    ) -> Rpc<Self::PutChunksStream> {
        let caller = admit(self.node.clone(), &request).await?;
        let peers = self.node.parts().map(|parts| &parts.context.peers);
        let (pushes, inbound) = peers
            .map(|peers| (peers.push_progress(), peers.inbound.clone()))
            .unwrap_or_default();
        let reports = reports_for(&request, pushes);
        let requests = wire::chunk_stream::receive(request, inbound);
        Ok(Response::new(self.streams.puts(caller, requests, reports)))
    }

    async fn get_chunks(
        &self,
        request: Request<Streaming<wire::GetChunkRequest>>,
    ) -> Rpc<Self::GetChunksStream> {
        let caller = admit(self.node.clone(), &request).await?;
        Ok(wire::chunk_stream::response(
            self.streams.gets(caller, request.into_inner()),
        ))
    }

    async fn discover(&self, request: Request<wire::DiscoverRequest>) -> Rpc<wire::DiscoverResponse> {
        let caller = admit(self.node.clone(), &request).await?;
        let mut answer = wire::DiscoverResponse {
            node: Some(self.node.own().clone().into()),
            grant: caller.confinement.as_ref().map(Confinement::grant),
            ..Default::default()
        };
        if let Some(Components { context, .. }) = self.node.parts() {
            let consensus = &context.consensus;
            // Clients follow the leader that most nodes name. Members without a vote could outnumber the
            // voters, and keep naming a deposed leader for as long as they are partitioned from the new one.
            answer.abstains = context.placement.table().is_some()
                && !consensus.is_leader()
                && !consensus.voter_sets().contains(&consensus.id());
            answer.cluster_id = Bytes::copy_from_slice(&consensus.cluster().0);
            if !answer.abstains {
                answer.leader = consensus.leader().map(Into::into);
            }
            answer.members = consensus.members().into_iter().map(Into::into).collect();
            answer.filesystem = filesystem_id(&context.view()).unwrap_or_default();
        }
        Ok(Response::new(answer))
    }
}

fn encode_notice(caller: &Caller, notice: Notice) -> wire::CallResponse {
    let mut response = wire::CallResponse::default();
    match notice {
        Notice::Recall(mut recall, mut updated) => {
            if let (Some(confinement), Some(parts)) = (&caller.confinement, caller.node.parts()) {
                confinement.hide_names(parts, &mut recall);
                updated.retain_mut(|directory| parts.context.view().confine(confinement.id, directory));
            }
            if !updated.is_empty() {
                response.updated = codec::encode(&updated);
                if let Some(parts) = caller.node.parts() {
                    response.updated_extras = codec::encode(&parts.context.view().extras_of(&updated));
                }
            }
            response.recall = codec::encode(&recall);
        }
        Notice::Request(request, occasion) => {
            response.recall = codec::encode(&request);
            response.node_stops = occasion == Occasion::Stop;
            if let Occasion::LateRemoval(files) = occasion {
                response.removed_late = files.iter().map(|file| file.0).collect();
            }
        }
        Notice::Cluster(view) => response.cluster = Some(view),
        Notice::Groups(update) => response.groups = Some(update),
        Notice::ChangedLocks(inode) => response.changed_locks = vec![inode.0],
    }
    response
}
