//! Serves streams of puts and reads within a budget of memory: those that come over the network, and those of
//! the node's own client, which bypass it.

use std::sync::Arc;

use futures::{Stream, StreamExt as _};
use quorumfs_client::OwnNode;
use quorumfs_node_shared::node::{Node, NodeHandle};
use quorumfs_node_shared::roles::Role;
use quorumfs_proto::NodeId;
use quorumfs_proto::journal::Principal;
use quorumfs_proto::limits::{BLOCK_BYTES, CHUNK_BYTES_MAX};
use quorumfs_wire::calls::{ReplyStream, Reports, answer_calls};
use quorumfs_wire::{GetChunkRequest, GetChunkResponse, PutChunkRequest, PutChunkResponse};
use tokio::sync::Semaphore;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::access::{Caller, while_valid};
use super::chunks;
use super::transfer_budget::{PutBudget, StreamBudget, TRANSFER_BYTES_MAX};

/// Maximum number of concurrent chunks of one stream, within the budget of all streams
/// ([`TRANSFER_BYTES_MAX`]).
const CHUNKS_PER_STREAM_MAX: usize = 48;

/// The streams that share a budget. The node's own client has the windows of a client as its bound.
pub struct ChunkStreams {
    node: NodeHandle,
    budget: Arc<Semaphore>,
}

impl ChunkStreams {
    /// Creates a budget for streams to `node`.
    pub fn new(node: &Arc<Node>) -> ChunkStreams {
        ChunkStreams {
            node: Arc::new(node.clone()),
            budget: Arc::new(Semaphore::new(TRANSFER_BYTES_MAX)),
        }
    }

    pub(super) fn puts(
        &self,
        caller: Arc<Caller>,
        requests: impl Stream<Item = Result<PutChunkRequest, Status>> + Send + Unpin + 'static,
        reports: Option<Reports<PutChunkResponse>>,
    ) -> ReplyStream<PutChunkResponse> {
        let budget = PutBudget {
            bytes: StreamBudget::new(&self.budget, put_bytes),
            node: self.node.clone(),
        };
        let client = caller.clone();
        let put = move |request| chunks::put(client.clone(), request);
        while_valid(
            caller,
            answer_calls(requests, CHUNKS_PER_STREAM_MAX, budget, reports, put),
        )
    }

    pub(super) fn gets(
        &self,
        caller: Arc<Caller>,
        requests: impl Stream<Item = Result<GetChunkRequest, Status>> + Send + Unpin + 'static,
    ) -> ReplyStream<GetChunkResponse> {
        let budget = StreamBudget::new(&self.budget, get_bytes);
        let client = caller.clone();
        let get = move |request| chunks::get(client.clone(), request);
        while_valid(
            caller,
            answer_calls(requests, CHUNKS_PER_STREAM_MAX, budget, None, get),
        )
    }

    fn own_client(&self) -> Arc<Caller> {
        Arc::new(Caller {
            node: self.node.clone(),
            role: Role::Node,
            principal: Principal::Cluster,
            confinement: None,
        })
    }
}

impl std::fmt::Debug for ChunkStreams {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "node {}", self.id())
    }
}

impl OwnNode for ChunkStreams {
    fn id(&self) -> NodeId {
        self.node.own().id
    }

    fn put_chunks(&self, requests: ReceiverStream<PutChunkRequest>) -> ReplyStream<PutChunkResponse> {
        let pushes = self.node.parts().map(|parts| parts.context.peers.push_progress());
        let pushes = pushes.unwrap_or_default();
        // No bytes arrive, so the pushes of others also show that a put that waits for its turn is not stuck.
        let reports = Reports::new(pushes.clone(), pushes);
        self.puts(self.own_client(), requests.map(Ok), Some(reports))
    }

    fn get_chunks(&self, requests: ReceiverStream<GetChunkRequest>) -> ReplyStream<GetChunkResponse> {
        self.gets(self.own_client(), requests.map(Ok))
    }
}

/// Returns the bytes that a put holds in memory.
fn put_bytes(request: &PutChunkRequest) -> u32 {
    request.payload.len().min(CHUNK_BYTES_MAX as usize) as u32
}

/// Returns the size of the response to a read. The rounding to whole blocks matters only if there are many
/// ranges.
fn get_bytes(request: &GetChunkRequest) -> u32 {
    let rounding = 2 * BLOCK_BYTES * request.parts.len().min(GetChunkRequest::PARTS_MAX) as u32;
    request.bytes().min(CHUNK_BYTES_MAX.into()) as u32 + rounding
}
