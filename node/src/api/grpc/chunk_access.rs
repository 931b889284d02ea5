//! Decides which chunks the holder of a mount token may read and put.
//!
//! A chunk is a token's *own* if the session in its ID was opened with that token. Only own chunks may be put, because a store keeps
//! the first bytes that arrive under an ID. Reading any other chunk needs a ticket.
//!
//! A put also needs a token that may write, and cannot change a chunk that a file references.

use crate::node::Components;
use quorumfs_metadata::View;
use quorumfs_proto::{ChunkId, InodeNumber, Sha256};
use quorumfs_wire::{ChunkPart, ChunkStatus, GetChunkRequest, GetChunkResponse, PutChunkRequest, Ticket};

use super::access::Confinement;
use super::tickets::mask;

/// The status and the detail of the response to a request that is not served.
pub(super) type Rejection = (ChunkStatus, String);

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
pub(super) async fn admit_put(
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
    // Files elsewhere may share a committed chunk by now, and a node that lacks it would accept other bytes.
    if request.report.is_none()
        && let Some(record) = view.chunk(chunk).map_err(unavailable)?
    {
        let payload = request.payload.clone();
        let digest = quorumfs_runtime::blocking(move || Sha256::of(&payload)).await;
        if digest.ok() != Some(record.sha256) || request.sha256[..] != record.sha256.0 {
            return Err(denied("the chunk already exists with other data"));
        }
    }
    // Space that is reserved for a file elsewhere is not this client's to use.
    if request.inode != 0 && !confinement.covers(&view, InodeNumber(request.inode)) {
        request.inode = 0;
    }
    Ok(())
}

/// For each range of an admitted read, the ticket that limits the response; `None` for an own chunk.
pub(super) struct ReadLimits(Vec<Option<Ticket>>);

impl ReadLimits {
    /// Removes from `response` everything that the tickets do not cover.
    pub(super) fn apply(self, response: &mut GetChunkResponse) {
        let responses = if response.parts.is_empty() {
            std::slice::from_mut(response)
        } else {
            &mut response.parts[..]
        };
        for (response, ticket) in responses.iter_mut().zip(self.0) {
            if let Some(ticket) = ticket {
                mask(response, ticket);
            }
        }
    }
}

/// Checks all ranges of a read.
pub(super) async fn admit_read(
    parts: &Components,
    confinement: &Confinement,
    request: &mut GetChunkRequest,
) -> Result<ReadLimits, Rejection> {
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
    for range in ranges {
        let chunk: ChunkId = range
            .chunk
            .ok_or_else(|| denied("the chunk id is missing"))?
            .into();
        let is_own = view.session_token(chunk.session) == Some(confinement.id);
        let ticket = range.ticket.filter(|ticket| {
            !is_own
                && confinement
                    .tickets
                    .permits(*ticket, chunk, range.offset, range.length)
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
    Ok(ReadLimits(limits))
}
