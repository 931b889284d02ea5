//! Serves a read of many ranges of chunks in one request.
//!
//! Invariants: the size of the response is bounded, and it covers at least the first range. A chunk that this node lacks is reported
//! as missing and not fetched, because the client requests it from the next node.

use std::time::{Duration, Instant};

use quorumfs_node_core::disks::Disks;
use quorumfs_node_core::leader::read::ReadPath;
use quorumfs_node_core::replication::messages::{get_error, get_response, place_response, requested_range};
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
    read_path.peers.note_foreground_work(request.bytes() as usize);
    let (content, wanted, began) = (read_path.content.clone(), request.parts.clone(), Instant::now());
    let reading = read_path.disk_reads.run(move || {
        let in_time = wanted
            .into_iter()
            .enumerate()
            .take_while(|(at, _)| *at == 0 || began.elapsed() < READ_TIME_MAX);
        Vec::from_iter(in_time.map(|(_, part)| read_part(&content, part)))
    });
    let mut parts = match reading.await {
        Ok(parts) => parts,
        Err(unfinished) => return get_error(ChunkStatus::Unavailable, unfinished.to_string()),
    };
    let has_failed =
        |part: &GetChunkResponse| matches!(part.status(), ChunkStatus::Corrupt | ChunkStatus::Unavailable);
    if let Some(at) = parts.iter().position(has_failed)
        && let Ok((id, offset, length)) = requested_range(&request.parts[at].into())
    {
        // The read path diagnoses the error and starts the repair. That takes time, so the response ends here.
        parts.truncate(at);
        parts.push(get_response(read_path.chunk(id, offset, length).await));
    }
    GetChunkResponse {
        status: ChunkStatus::Ok.into(),
        parts,
        ..GetChunkResponse::default()
    }
}

fn read_part(content: &Disks, part: ChunkPart) -> GetChunkResponse {
    let (id, offset, length) = match requested_range(&part.into()) {
        Ok(range) => range,
        Err(malformed) => return get_error(malformed.status(), malformed.to_string()),
    };
    if part.accepts_place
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
