//! Serves the puts and reads of clients, and decides which chunks the holder of a mount token may read and
//! put.
//!
//! A chunk is a token's *own* if the session in its ID was opened with that token. Only own chunks may be
//! put, because a store keeps the first bytes that arrive under an ID. Reading any other chunk needs a
//! ticket.
//!
//! A put also needs a token that may write, and cannot change a chunk that a file references. The node
//! computes its SHA-256, so the client may leave that out and take it from the response.
//!
//! A read may ask for many ranges. The size of its response is bounded, and it covers at least the first
//! range. A chunk that this node lacks is then reported as missing and not fetched, because the client
//! requests it from the next node.

use super::calls::origin_of;
use futures::future::join_all;
use quorumfs_content::ContentStore;
use quorumfs_metadata::View;
use quorumfs_node_cluster::replication::messages::{
    get_error, get_response, place_response, put_status, requested_range,
};
use quorumfs_node_leader::metrics::kinds::OperationKind;
use quorumfs_node_leader::read::ReadPath;
use quorumfs_node_leader::write::PutError;
use quorumfs_node_shared::node::Components;
use quorumfs_node_storage::{Disks, Store};
use quorumfs_proto::chunk::FilePlace;
use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use quorumfs_proto::measure::Ending;
use quorumfs_proto::{Chunk, ChunkId, InodeNumber, SessionId, Sha256};
use quorumfs_wire::{
    ChunkPart, ChunkStatus, GetChunkRequest, GetChunkResponse, PutChunkRequest, PutChunkResponse, Ticket,
    node_ids,
};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::access::{Caller, Confinement};
use super::tickets::{TicketKey, mask};

/// The time after which the ranges read so far are returned. A hard disk needs seconds for all of them, and
/// the client would take that silence for a failure.
const READ_TIME_MAX: Duration = Duration::from_millis(200);

/// The status and the detail of the response to a request that is not served.
type Rejection = (ChunkStatus, String);

/// Serves a put, or a report about one, and records its metrics.
pub(super) async fn put(caller: Arc<Caller>, request: PutChunkRequest) -> PutChunkResponse {
    let began = Instant::now();
    let bytes = request.payload.len() as u64;
    let is_report = request.report.is_some();
    let session = request.chunk.map_or(0, |chunk| chunk.session);
    let response = store(&caller, request)
        .await
        .unwrap_or_else(|(status, detail)| put_status(status, detail));
    if !is_report {
        count(
            &caller,
            OperationKind::PutChunk,
            session,
            response.status(),
            bytes,
            began,
        );
    }
    response
}

/// Serves a read, and records its metrics.
pub(super) async fn get(caller: Arc<Caller>, mut request: GetChunkRequest) -> GetChunkResponse {
    let began = Instant::now();
    let response = read_permitted(&caller, &mut request)
        .await
        .unwrap_or_else(|(status, detail)| get_error(status, detail));
    let bytes = served_bytes(&request, &response);
    count(
        &caller,
        OperationKind::Read,
        request.session,
        response.status(),
        bytes,
        began,
    );
    response
}

fn count(
    caller: &Caller,
    kind: OperationKind,
    session: u64,
    status: ChunkStatus,
    bytes: u64,
    began: Instant,
) {
    let ending = match status {
        ChunkStatus::Ok => Ending::Done,
        _ => Ending::Failed,
    };
    let origin = origin_of(&caller.node, SessionId(session));
    caller
        .node
        .metrics()
        .operation(origin, kind)
        .record(ending, bytes, began.elapsed());
}

async fn store(caller: &Caller, mut request: PutChunkRequest) -> Result<PutChunkResponse, Rejection> {
    let parts = caller.node.ready().map_err(unavailable)?;
    let mut response = put_status(ChunkStatus::Ok, String::new());
    if let Some(confinement) = &caller.confinement {
        admit_put(parts, confinement, &mut request).await?;
        response.sha256 = request.sha256.clone();
    }
    let place = (request.inode != 0).then_some(FilePlace {
        inode: InodeNumber(request.inode),
        offset: request.file_offset,
    });
    let result = if let (Some(report), Some(id)) = (&request.report, request.chunk) {
        let length = report.length.min(CHUNK_BYTES_MAX);
        match parts
            .write_path
            .verify_put(id.into(), length, place, &node_ids(&report.holders))
            .await
        {
            Ok(false) => return Err((ChunkStatus::NotFound, String::new())),
            verified => verified.map(drop),
        }
    } else {
        let as_relay = request.as_relay;
        let chunk =
            Chunk::try_from(request).map_err(|malformed| (malformed.status(), malformed.to_string()))?;
        if as_relay {
            let stored = parts.write_path.relay(chunk).await;
            stored.map(|holders| response.holders = holders.into_iter().map(Into::into).collect())
        } else {
            parts.write_path.put_chunk(chunk, place).await
        }
    };
    match result {
        Ok(()) => {}
        Err(PutError::NotLeader(leader)) => {
            response.set_status(ChunkStatus::NotLeader);
            response.leader = leader.map(|member| member.addresses.grpc).unwrap_or_default();
        }
        Err(error @ PutError::NoSpace) => return Err((ChunkStatus::NoSpace, error.to_string())),
        Err(PutError::Unavailable(reason)) => return Err(unavailable(reason)),
    }
    Ok(response)
}

/// Reads, and removes from the response everything that the tickets of a confined client do not cover.
async fn read_permitted(
    caller: &Caller,
    request: &mut GetChunkRequest,
) -> Result<GetChunkResponse, Rejection> {
    let parts = caller.node.ready().map_err(unavailable)?;
    let limits = match &caller.confinement {
        Some(confinement) => admit_read(parts, confinement, request).await?,
        None => Vec::new(),
    };
    let mut response = read(&parts.read_path, request).await;
    let responses = if response.parts.is_empty() {
        std::slice::from_mut(&mut response)
    } else {
        &mut response.parts[..]
    };
    for (response, ticket) in responses.iter_mut().zip(limits) {
        if let Some(ticket) = ticket {
            mask(response, ticket);
        }
    }
    Ok(response)
}

async fn read(read_path: &ReadPath, request: &GetChunkRequest) -> GetChunkResponse {
    if !request.parts.is_empty() {
        return get_parts(read_path, request).await;
    }
    let (id, offset, length) = match requested_range(request) {
        Ok(range) => range,
        Err(malformed) => return get_error(malformed.status(), malformed.to_string()),
    };
    // If the chunk cannot be located, fall through: the read path diagnoses the error and finds another
    // replica.
    if request.accepts_place
        && let Some(place) = read_path.context.content.place(id, offset, length).await
    {
        return place_response(place);
    }
    read_path.chunk(id, offset, length).await
}

fn denied(reason: &str) -> Rejection {
    (ChunkStatus::Denied, reason.to_string())
}

fn unavailable(reason: impl ToString) -> Rejection {
    (ChunkStatus::Unavailable, reason.to_string())
}

fn view_for(parts: &Components, confinement: &Confinement) -> Result<View, Rejection> {
    confinement
        .check(parts)
        .map_err(|status| unavailable(status.message()))
}

async fn require_own(
    parts: &Components,
    confinement: &Confinement,
    view: &View,
    chunk: ChunkId,
) -> Result<(), Rejection> {
    let mut token = view.session_token(chunk.session);
    let may_be_behind = token.is_none()
        && view.session(chunk.session).map_err(unavailable)?.is_none()
        && view.chunk(chunk).map_err(unavailable)?.is_none();
    if may_be_behind {
        let confirmed = parts.read_path.barrier().await;
        confirmed.map_err(|_| unavailable("this node does not know the session of the chunk"))?;
        token = view_for(parts, confinement)?.session_token(chunk.session);
    }
    if token == Some(confinement.id) {
        Ok(())
    } else {
        Err(denied("the mount token does not cover this chunk"))
    }
}

/// Checks a put, or a report about one.
async fn admit_put(
    parts: &Components,
    confinement: &Confinement,
    request: &mut PutChunkRequest,
) -> Result<(), Rejection> {
    let view = view_for(parts, confinement)?;
    if confinement.token.scope.is_read_only {
        return Err(denied("the mount token is read-only"));
    }
    let chunk = request
        .chunk
        .ok_or_else(|| denied("the chunk id is missing"))?
        .into();
    require_own(parts, confinement, &view, chunk).await?;
    if request.report.is_none() {
        let payload = request.payload.clone();
        let digest = quorumfs_runtime::blocking(move || Sha256::of(&payload)).await;
        let digest = digest.map_err(unavailable)?;
        if request.sha256.is_empty() {
            request.sha256 = digest.0.to_vec().into();
        }
        // Files elsewhere may share a committed chunk by now, and a node that lacks it would accept other
        // bytes.
        let record = view.chunk(chunk).map_err(unavailable)?;
        if record.is_some_and(|record| request.sha256[..] != record.sha256.0) {
            return Err(denied("the chunk already exists with other data"));
        }
        if request.sha256[..] != digest.0 {
            // The status of a wrong CRC, because the data may have been damaged on its way.
            return Err((
                ChunkStatus::Corrupt,
                "the data does not match its SHA-256".to_string(),
            ));
        }
    }
    // Space that is reserved for a file elsewhere is not this client's to use.
    if request.inode != 0 && !confinement.covers(&view, InodeNumber(request.inode)) {
        request.inode = 0;
    }
    Ok(())
}

/// Checks all ranges of a read. Returns for each the ticket that limits its response; `None` for an own
/// chunk.
async fn admit_read(
    parts: &Components,
    confinement: &Confinement,
    request: &mut GetChunkRequest,
) -> Result<Vec<Option<Ticket>>, Rejection> {
    let view = view_for(parts, confinement)?;
    if request.parts.len() > GetChunkRequest::PARTS_MAX {
        return Err((
            ChunkStatus::Invalid,
            "the request has too many ranges".to_string(),
        ));
    }
    let mut single = [ChunkPart {
        chunk: request.chunk,
        offset: request.offset,
        length: request.length,
        accepts_place: request.accepts_place,
        ticket: request.ticket,
    }];
    let ranges = if request.parts.is_empty() {
        &mut single[..]
    } else {
        &mut request.parts[..]
    };
    let mut limits = Vec::with_capacity(ranges.len());
    let key = TicketKey::of(&view, confinement.id);
    for range in ranges {
        let chunk: ChunkId = range
            .chunk
            .ok_or_else(|| denied("the chunk id is missing"))?
            .into();
        let is_own = view.session_token(chunk.session) == Some(confinement.id);
        let ticket = range.ticket.filter(|ticket| {
            !is_own
                && key
                    .as_ref()
                    .is_some_and(|key| key.permits(*ticket, chunk, range.offset, range.length))
        });
        match ticket {
            // A location comes with the CRCs of the entire chunk.
            Some(ticket) if range.accepts_place => {
                range.accepts_place =
                    matches!(view.chunk(chunk), Ok(Some(record)) if record.length == ticket.length);
            }
            Some(_) => {}
            None => require_own(parts, confinement, &view, chunk).await?,
        }
        limits.push(ticket);
    }
    request.accepts_place = single[0].accepts_place;
    Ok(limits)
}

/// Reads the `parts` of `request`.
async fn get_parts(read_path: &ReadPath, request: &GetChunkRequest) -> GetChunkResponse {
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
    let disks = &read_path.context.content;
    let mut parts = read_parts(disks, &request.parts).await;
    let failed_at = parts
        .iter()
        .zip(&request.parts)
        .position(|(response, part)| has_failed(disks, part, response));
    if let Some(at) = failed_at
        && let Ok((id, offset, length)) = requested_range(&request.parts[at].into())
    {
        // The read path diagnoses the error and starts the repair. That takes time, so the response ends
        // here.
        parts.truncate(at);
        parts.push(read_path.chunk(id, offset, length).await);
    }
    GetChunkResponse {
        status: ChunkStatus::Ok.into(),
        parts,
        ..GetChunkResponse::default()
    }
}

/// Whether `response` lacks a `part` that `disks` should have.
fn has_failed(disks: &Disks, part: &ChunkPart, response: &GetChunkResponse) -> bool {
    match response.status() {
        ChunkStatus::Corrupt | ChunkStatus::Unavailable => true,
        // The chunk may have moved to another disk meanwhile.
        ChunkStatus::NotFound => id_of(*part).is_some_and(|id| disks.contains(id)),
        _ => false,
    }
}

fn id_of(part: ChunkPart) -> Option<ChunkId> {
    requested_range(&part.into()).ok().map(|(id, ..)| id)
}

/// Reads a prefix of `parts`, on all disks concurrently. It ends with the first part that must wait for the
/// home store to open.
async fn read_parts(disks: &Disks, parts: &[ChunkPart]) -> Vec<GetChunkResponse> {
    let mut by_store: Vec<(Arc<Store>, Vec<ChunkPart>)> = Vec::new();
    let mut order = Vec::with_capacity(parts.len());
    let mut unread = None;
    for part in parts {
        let store = match id_of(*part).map_or_else(|| disks.home_store(), |id| disks.store_of(id)) {
            Ok(store) => store,
            Err(opening) => {
                unread = Some(get_response(Err(opening)));
                break;
            }
        };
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
    let read = order.into_iter().map(|at| responses[at].next());
    read.chain([unread]).map_while(|response| response).collect()
}

/// Reads a prefix of `parts` from one disk.
async fn read_from(store: Arc<Store>, parts: Vec<ChunkPart>) -> Vec<GetChunkResponse> {
    let began = Instant::now();
    let shares_locations = store.shares_locations();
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
        && let Ok(place) = content.place(id, offset, length)
    {
        return place_response(place);
    }
    get_response(content.read(id, offset, length))
}

/// Returns the bytes that `response` delivers. A location counts as the requested range, which the client
/// then reads itself.
fn served_bytes(request: &GetChunkRequest, response: &GetChunkResponse) -> u64 {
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
