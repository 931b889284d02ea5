//! Handles peers' requests to store, read, look up and verify chunks in this node's chunk store.

use quorumfs_flow::Activity;
use quorumfs_proto::{Chunk, ChunkId};
use quorumfs_wire as wire;
use quorumfs_wire::calls::{ReplyStream, answer_calls};
use tonic::{Request, Status, Streaming};

use crate::node::Components;
use quorumfs_node_cluster::replication::ReplicaCheck;
use quorumfs_node_cluster::replication::messages::{get_error, get_response, put_status, requested_range};
use quorumfs_node_cluster::replication::peers::VERIFY_IDS_MAX;
use quorumfs_node_leader::connection_info::reports_for;

/// Maximum number of concurrent chunks of one stream.
const CHUNKS_PER_STREAM_MAX: usize = 64;
/// Maximum number of concurrent `AwaitChunks` requests per stream: more than the pushes that a chain head can have in flight.
const AWAITS_PER_STREAM_MAX: usize = 16 << 10;
/// Maximum number of chunk IDs accepted in one query of held chunks.
const HELD_IDS_MAX: usize = 100_000;

/// Stores the chunks of a stream, and forwards them along their chains.
pub(super) fn store(
    parts: &Components,
    request: Request<Streaming<wire::PutChunkRequest>>,
) -> ReplyStream<wire::PutChunkResponse> {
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
    Box::pin(answer_calls(
        wire::chunk_stream::receive(request, parts.context.peers.inbound.clone()),
        CHUNKS_PER_STREAM_MAX,
        (),
        reports,
        answer,
    ))
}

/// Reports whether chunks in transit have arrived at this node.
pub(super) fn await_arrival(
    parts: &Components,
    requests: Streaming<wire::AwaitChunkRequest>,
) -> ReplyStream<wire::PutChunkResponse> {
    let recovery = parts.recovery.clone();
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
    Box::pin(answer_calls(requests, AWAITS_PER_STREAM_MAX, (), None, answer))
}

/// Reads the requested chunk ranges.
pub(super) fn read(
    parts: &Components,
    requests: Streaming<wire::GetChunkRequest>,
) -> ReplyStream<wire::GetChunkResponse> {
    let (content, repair) = (parts.context.content.clone(), parts.repair.clone());
    let peers = parts.context.peers.clone();
    let answer = move |request: wire::GetChunkRequest| {
        let (content, repair) = (content.clone(), repair.clone());
        let is_busy = peers.is_busy();
        async move {
            let (id, offset, length) = match requested_range(&request) {
                Ok(asked) => asked,
                Err(malformed) => return get_error(malformed.status(), malformed.to_string()),
            };
            let range = content.read_async(id, offset, length).await;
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
                holders_unreachable: range.is_err() && may_have_it(),
                ..get_response(range)
            }
        }
    };
    Box::pin(answer_calls(requests, CHUNKS_PER_STREAM_MAX, (), None, answer))
}

/// Returns which of the chunks this node holds.
pub(super) async fn held(
    parts: &Components,
    request: wire::HeldChunksRequest,
) -> Result<wire::HeldChunksResponse, Status> {
    let (content, placement) = (parts.context.content.clone(), parts.context.placement.clone());
    let chunks = request.chunks;
    if chunks.len() > HELD_IDS_MAX {
        return Err(Status::invalid_argument(format!(
            "the query has more than {HELD_IDS_MAX} chunks"
        )));
    }
    // This blocks while excess replicas are deleted, which can wait for the disk, so it must not run on a runtime thread.
    let answered = quorumfs_runtime::blocking(move || {
        let holds = |id: &wire::ChunkId| content.holds(ChunkId::from(*id));
        placement.with_epoch(|| chunks.iter().map(holds).collect())
    });
    let (placement_epoch, held) = answered
        .await
        .map_err(|failed| Status::internal(failed.to_string()))?;
    Ok(wire::HeldChunksResponse {
        held,
        placement_epoch,
    })
}

/// Reads the local replicas of the chunks in full, and reports which are intact.
pub(super) async fn verify(
    parts: &Components,
    request: wire::VerifyChunksRequest,
) -> Result<wire::VerifyChunksResponse, Status> {
    let ids: Vec<ChunkId> = request.chunks.into_iter().map(ChunkId::from).collect();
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
    Ok(wire::VerifyChunksResponse {
        verdicts: verdicts.into_iter().map(answer).collect(),
    })
}
