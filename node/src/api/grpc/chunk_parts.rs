//! Serves a read of many ranges of chunks in one request.
//!
//! Invariants: the size of the response is bounded, and it covers at least the first range. A chunk that this node lacks is reported
//! as missing and not fetched, because the client requests it from the next node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use quorumfs_content::ContentStore;
use quorumfs_node_cluster::replication::messages::{
    get_error, get_response, place_response, requested_range,
};
use quorumfs_node_leader::read::ReadPath;
use quorumfs_node_storage::{Disks, Store};
use quorumfs_proto::ChunkId;
use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use quorumfs_wire::{ChunkPart, ChunkStatus, GetChunkRequest, GetChunkResponse};

/// The time after which the ranges read so far are returned. A hard disk needs seconds for all of them, and the client would take
/// that silence for a failure.
const READ_TIME_MAX: Duration = Duration::from_millis(200);

/// Reads the `parts` of `request`.
pub(super) async fn get_parts(read_path: &ReadPath, request: &GetChunkRequest) -> GetChunkResponse {
    if request.parts.len() > GetChunkRequest::PARTS_MAX || request.bytes() > CHUNK_BYTES_MAX.into() {
        return get_error(
            ChunkStatus::Invalid,
            "the request has too many ranges or bytes".to_string(),
        );
    }
    read_path
        .context
        .peers
        .note_foreground_work(request.bytes() as usize);
    let mut parts = read_parts(&read_path.context.content, &request.parts).await;
    let has_failed = |(response, part): (&GetChunkResponse, &ChunkPart)| match response.status() {
        ChunkStatus::Corrupt | ChunkStatus::Unavailable => true,
        // The chunk may have moved to another disk meanwhile.
        ChunkStatus::NotFound => id_of(*part).is_some_and(|id| read_path.context.content.contains(id)),
        _ => false,
    };
    let failed_at = parts.iter().zip(&request.parts).position(has_failed);
    if let Some(at) = failed_at
        && let Ok((id, offset, length)) = requested_range(&request.parts[at].into())
    {
        // The read path diagnoses the error and starts the repair. That takes time, so the response ends here.
        parts.truncate(at);
        parts.push(read_path.chunk(id, offset, length).await);
    }
    GetChunkResponse {
        status: ChunkStatus::Ok.into(),
        parts,
        ..GetChunkResponse::default()
    }
}

fn id_of(part: ChunkPart) -> Option<ChunkId> {
    requested_range(&part.into()).ok().map(|(id, ..)| id)
}

/// Reads a prefix of `parts`, on all disks concurrently.
async fn read_parts(disks: &Disks, parts: &[ChunkPart]) -> Vec<GetChunkResponse> {
    let mut by_store: Vec<(Arc<Store>, Vec<ChunkPart>)> = Vec::new();
    let mut order = Vec::with_capacity(parts.len());
    for part in parts {
        let store = id_of(*part).map_or_else(|| disks.home_store(), |id| disks.store_of(id));
        let known = by_store.iter().position(|(other, _)| Arc::ptr_eq(other, &store));
        let at = known.unwrap_or_else(|| {
            by_store.push((store, Vec::new()));
            by_store.len() - 1
        });
        by_store[at].1.push(*part);
        order.push(at);
    }
    let reading = Vec::from_iter(by_store.into_iter().map(|(store, parts)| read_from(store, parts)));
    let mut responses = Vec::from_iter(join_all(reading).await.into_iter().map(Vec::into_iter));
    order.into_iter().map_while(|at| responses[at].next()).collect()
}

/// Reads a prefix of `parts` from one disk.
async fn read_from(store: Arc<Store>, parts: Vec<ChunkPart>) -> Vec<GetChunkResponse> {
    let (began, shares_locations) = (Instant::now(), store.shares_locations());
    let reading = store.read(move |content| {
        let in_time = parts
            .into_iter()
            .enumerate()
            .take_while(|(at, _)| *at == 0 || began.elapsed() < READ_TIME_MAX);
        Ok(Vec::from_iter(
            in_time.map(|(_, part)| read_part(content, part, shares_locations)),
        ))
    });
    reading
        .await
        .unwrap_or_else(|error| vec![get_response(Err(error))])
}

fn read_part(content: &ContentStore, part: ChunkPart, shares_locations: bool) -> GetChunkResponse {
    let (id, offset, length) = match requested_range(&part.into()) {
        Ok(range) => range,
        Err(malformed) => return get_error(malformed.status(), malformed.to_string()),
    };
    if part.accepts_place
        && shares_locations
        && let Ok(place) = content.place(id)
    {
        return place_response(place);
    }
    get_response(content.read(id, offset, length))
}

/// Returns the bytes that `response` delivers. A location counts as the requested range, which the client then reads itself.
pub(super) fn served_bytes(request: &GetChunkRequest, response: &GetChunkResponse) -> u64 {
    let bytes = |length: u32, response: &GetChunkResponse| match response.place {
        Some(_) => u64::from(length),
        None => response.payload.len() as u64,
    };
    let parts = request.parts.iter().zip(&response.parts);
    bytes(request.length, response)
        + parts
            .map(|(part, response)| bytes(part.length, response))
            .sum::<u64>()
}
