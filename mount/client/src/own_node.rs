//! The streams of chunks between a node's own client and that node, which need no connection.
//!
//! They carry the same messages as those over the network, so the client treats its node like any other.

use std::fmt::Debug;

use quorumfs_proto::NodeId;
use quorumfs_wire::calls::ReplyStream;
use quorumfs_wire::{GetChunkRequest, GetChunkResponse, PutChunkRequest, PutChunkResponse};
use tokio_stream::wrappers::ReceiverStream;

/// The node in whose process a client runs.
pub trait OwnNode: Debug + Send + Sync {
    /// Returns the node's ID.
    fn id(&self) -> NodeId;

    /// Serves puts, with progress reports.
    fn put_chunks(&self, requests: ReceiverStream<PutChunkRequest>) -> ReplyStream<PutChunkResponse>;

    /// Serves reads.
    fn get_chunks(&self, requests: ReceiverStream<GetChunkRequest>) -> ReplyStream<GetChunkResponse>;
}
