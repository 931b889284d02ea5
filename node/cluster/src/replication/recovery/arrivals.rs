//! The receiving end of replication: stores pushed chunks, forwards them along their chain, and tells the
//! head of the chain when they have arrived. It also stores replicas that are uploaded over HTTP, after
//! checking them against the metadata.
//!
//! Invariants:
//! - A forwarder never waits. If the queue to the next node is full it skips the forward and says so
//!   in its response, so chains that cross each other cannot deadlock.
//! - A chunk that the head is waiting for is in transit, so recovery does not fetch it.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quorumfs_content::ContentError;
use quorumfs_proto::{Chunk, ChunkId, NodeId, Sha256};
use quorumfs_wire::{ChunkStatus, PutChunkResponse};
use tokio::sync::watch;

use super::Recovery;
use crate::replication::messages::{put_response, put_status};

/// Maximum time that one request waits for a chunk. The head repeats the request while it expects the chunk.
const WAIT_TIME: Duration = Duration::from_secs(2);
/// Time after a request during which the chunk counts as in transit: the wait, plus one second for the next
/// request to arrive.
const EXPECTED_TIME: Duration = Duration::from_secs(3);

/// The chunks that are in transit to this node.
#[derive(Default)]
pub(super) struct Arrivals(Mutex<State>);

#[derive(Default)]
struct State {
    /// For each chunk, the time of the latest request and the channel for the result of storing it.
    expected: HashMap<ChunkId, (Instant, watch::Sender<Option<PutChunkResponse>>)>,
    pruned_at: Option<Instant>,
}

impl Arrivals {
    pub(super) fn is_expected(&self, id: ChunkId) -> bool {
        let state = self.0.lock();
        state
            .expected
            .get(&id)
            .is_some_and(|(asked_at, _)| asked_at.elapsed() < EXPECTED_TIME)
    }

    fn expect(&self, id: ChunkId) -> watch::Receiver<Option<PutChunkResponse>> {
        let mut state = self.0.lock();
        let now = Instant::now();
        if state.pruned_at.is_none_or(|at| now - at > EXPECTED_TIME) {
            state
                .expected
                .retain(|_, (asked_at, _)| now - *asked_at < EXPECTED_TIME);
            state.pruned_at = Some(now);
        }
        let (asked_at, result) = state
            .expected
            .entry(id)
            .or_insert_with(|| (now, watch::Sender::new(None)));
        *asked_at = now;
        result.subscribe()
    }

    fn arrived(&self, id: ChunkId, response: &PutChunkResponse) {
        if let Some((_, result)) = self.0.lock().expected.remove(&id) {
            result.send_replace(Some(response.clone()));
        }
    }
}

/// The result of an offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OfferOutcome {
    /// The chunk was missing and is now on disk.
    Stored,
    /// The chunk was already held.
    AlreadyHeld,
}

/// Why a replica was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OfferError {
    /// No file refers to the chunk; new data is put through the leader.
    #[error("no file refers to this chunk")]
    NotNamed,
    /// The data does not match the SHA-256 given in the request.
    #[error("the data does not have the SHA-256 in the request")]
    WrongDigest,
    /// The data does not match the chunk's record in the metadata.
    #[error("the data does not match the chunk's length and SHA-256 in the metadata")]
    OtherContent,
    /// The disk is full.
    #[error("no space left for file data")]
    NoSpace,
    /// A disk or metadata operation failed. The value is the reason.
    #[error("{0}")]
    Failed(String),
}

impl Recovery {
    /// Stores a chunk that another node has pushed, and meanwhile pushes it on to the first node of `chain`.
    #[quorumfs_macros::compiled_once]
    pub async fn receive_push(&self, chunk: Chunk, chain: &[NodeId]) -> PutChunkResponse {
        let id = chunk.id();
        let forward = chain.split_first().and_then(|(next, rest)| {
            let next = self
                .context
                .consensus
                .members()
                .into_iter()
                .find(|member| member.id == *next)?;
            self.context.peers.push(&next, &chunk, rest).ok()
        });
        let is_forwarding = forward.is_some();
        if let Some(forward) = forward {
            // The head learns the result from the next node itself.
            quorumfs_runtime::spawn(forward);
        }
        let response = PutChunkResponse {
            is_forwarding,
            ..put_response(&self.store_replica(chunk).await)
        };
        self.arrivals.arrived(id, &response);
        response
    }

    /// Reports whether chunk `id` is on this node's disk. With `wait`, waits briefly for it to arrive.
    #[quorumfs_macros::compiled_once]
    pub async fn answer_await(&self, id: ChunkId, wait: bool) -> PutChunkResponse {
        // Register before checking the store, so that an arrival in between is not missed.
        let result = wait.then(|| self.arrivals.expect(id));
        if self.context.content.holds(id) {
            return PutChunkResponse {
                is_forwarding: self.context.peers.is_forwarding(id),
                ..put_response(&Ok(()))
            };
        }
        if let Some(mut result) = result
            && let Ok(Ok(response)) = tokio::time::timeout(WAIT_TIME, result.wait_for(Option::is_some)).await
            && let Some(response) = response.clone()
        {
            return response;
        }
        put_status(ChunkStatus::NotFound, String::new())
    }

    /// Stores a replica of a chunk that files refer to, if it is missing here; it is on disk when this
    /// returns.
    #[quorumfs_macros::compiled_once]
    pub async fn offer(
        &self,
        id: ChunkId,
        sha256: Sha256,
        payload: Bytes,
    ) -> Result<OfferOutcome, OfferError> {
        let hashed = {
            let payload = payload.clone();
            quorumfs_runtime::blocking(move || Sha256::of(&payload)).await
        };
        if hashed.map_err(failed)? != sha256 {
            return Err(OfferError::WrongDigest);
        }
        let record = self.record_of(id).map_err(failed)?.ok_or(OfferError::NotNamed)?;
        if record.sha256 != sha256 || record.length as usize != payload.len() {
            return Err(OfferError::OtherContent);
        }
        if self.context.content.holds(id) {
            return Ok(OfferOutcome::AlreadyHeld);
        }
        let chunk = Chunk::with_sha256(id, sha256, payload).map_err(failed)?;
        match self.context.content.put(chunk).await {
            Ok(()) => {
                self.ledger.lock().remove(id);
                Ok(OfferOutcome::Stored)
            }
            Err(ContentError::NoSpace) => Err(OfferError::NoSpace),
            Err(error) => Err(failed(error)),
        }
    }
}

fn failed(reason: impl ToString) -> OfferError {
    OfferError::Failed(reason.to_string())
}
