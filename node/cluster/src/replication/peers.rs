//! The client for peers' chunk stores: pushes, fetches, and queries for which chunks a peer holds.
//!
//! Concurrent calls share one long-lived stream per peer and direction. A transfer fails if the peer is
//! silent, never because it is slow. Fetches wait for a per-peer byte budget. Pushes are implemented in
//! `pushes`. The caller chooses the peer.
//!
//! Invariant: fetched data has been verified against its CRCs, and a complete chunk also against its SHA-256.

mod pushes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_api::statistics::LinkStatistics;
use quorumfs_flow::{Activity, BULK_BYTES_MIN, LinkMeter};
use quorumfs_proto::{Chunk, ChunkId, ChunkRange, Member, NewChunk, NodeId, Sha256};
use quorumfs_wire::calls::{NodeCalls, NodeLimits};
use quorumfs_wire::{
    ChunkDigest, ChunkStatus, GetChunkRequest, GetChunkResponse, HeldChunksRequest, VerifyChunksRequest,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use quorumfs_consensus::transport::{Purpose, Transport};
use quorumfs_wire::MalformedChunk;

use self::pushes::Pushes;
pub use self::pushes::{PushError, Receipt, STALL_TIME};
use super::outbox::Outbox;
use super::rpc;

/// Maximum bytes of fetches in flight from one peer: enough to fill the connection's flow-control window.
const FETCH_BYTES_MAX: usize = 32 << 20;
/// Bytes per semaphore permit. Permit counts are limited to 32 bits.
const PERMIT_BYTES: usize = 1 << 10;
/// Time without progress, while calls are outstanding, after which a peer is considered unreachable; far
/// above the flush time of a slow disk.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between the end of a stream and the next attempt, so that a peer that is down is not called in a
/// tight loop.
const RECONNECT_PAUSE_MS: u64 = 100;
/// Maximum number of streams over which a call is sent: one retry, because the peer may just have restarted.
const STREAMS_MAX: u32 = 2;
/// Time for which background work yields after a bulk transfer of a client; longer than a chunk takes at
/// 2 Mbit/s.
const FOREGROUND_TIME: Duration = Duration::from_secs(5);
/// Maximum number of chunk IDs in one query of held chunks: sending that many takes half a second at
/// 2 Mbit/s.
pub const HELD_IDS_MAX: usize = 1 << 13;
/// Timeout of a query of held chunks, which the peer serves from memory or from the headers of recent
/// records.
const HELD_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of chunks in one verification: 64 MiB, which even a busy old disk reads and hashes within
/// the time limit.
pub const VERIFY_IDS_MAX: usize = 64;
/// Timeout of a verification.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of verifying a replica on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaCheck {
    /// The replica matches the SHA-256 recorded in the metadata.
    Healthy,
    /// There is no replica.
    Missing,
    /// The replica is corrupt. The value describes the mismatch.
    Corrupt(String),
    /// The replica could not be verified. The value is the reason.
    Unknown(String),
}

/// Why a fetch failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FetchError {
    /// The peer does not hold the chunk.
    #[error("node {peer} does not hold the chunk")]
    NotFound {
        /// The peer that was called.
        peer: NodeId,
        /// Whether one of its disks is missing or has failed.
        lacks_disk: bool,
    },
    /// The peer cannot tell yet whether it holds the chunk.
    #[error("the chunk may be on a disk of node {peer} that is still opening")]
    Opening {
        /// The peer that was called.
        peer: NodeId,
    },
    /// The replica is corrupt, was corrupted in transit, or differs from the metadata.
    #[error("the replica on node {peer} is corrupt: {what}")]
    Corrupt {
        /// The peer that was called.
        peer: NodeId,
        /// A description of the mismatch.
        what: String,
    },
    /// The peer refused the request.
    #[error("node {peer} did not send the chunk: {} {detail}", .status.as_str_name())]
    Refused {
        /// The peer that was called.
        peer: NodeId,
        /// The status of the response.
        status: ChunkStatus,
        /// The reason that the peer gave.
        detail: String,
    },
    /// The peer did not respond.
    #[error("cannot reach node {peer}: {reason}")]
    Unreachable {
        /// The peer that was called.
        peer: NodeId,
        /// The reason.
        reason: String,
    },
}

const WRONG_COUNT: &str = "the response has a different number of chunks";

/// The streams of chunks to and from one peer. Each fetch holds a permit for its bytes.
struct PeerStreams {
    address: String,
    pushes: Arc<Pushes>,
    fetch: NodeCalls<GetChunkRequest, GetChunkResponse, OwnedSemaphorePermit>,
    fetch_admission: Arc<Semaphore>,
}

/// The chunk stores of the other nodes.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct PeerChunks {
    transport: Arc<Transport>,
    progress_timeout: Duration,
    push_progress: Activity,
    /// Chunks received from clients and still waiting for their first push.
    pub outbox: Outbox,
    /// Measures the arrival of the chunks that clients and peers send to this node. A slow sender makes this
    /// node's link look slow too, so the measurement is used only to extend timeouts.
    pub inbound: LinkMeter,
    /// Bulk transfers for clients on this node, and on the peers that it fetches from.
    foreground: Activity,
    peer_foreground: Activity,
    // One entry for each node that was contacted. Locked only for a lookup.
    streams: Mutex<BTreeMap<NodeId, Arc<PeerStreams>>>,
}

impl PeerChunks {
    /// Creates the client without connections.
    pub fn new(transport: Arc<Transport>) -> PeerChunks {
        PeerChunks::with_progress_timeout(transport, PROGRESS_TIMEOUT)
    }

    /// Like [`PeerChunks::new`], with a custom progress timeout.
    pub fn with_progress_timeout(transport: Arc<Transport>, progress_timeout: Duration) -> PeerChunks {
        PeerChunks {
            transport,
            progress_timeout,
            push_progress: Activity::default(),
            outbox: Outbox::default(),
            inbound: LinkMeter::default(),
            foreground: Activity::default(),
            peer_foreground: Activity::default(),
            streams: Mutex::default(),
        }
    }

    /// Records that this node transfers `bytes` of a chunk for a client. Transfers below the bulk size are
    /// ignored.
    pub fn note_foreground_work(&self, bytes: usize) {
        if bytes >= BULK_BYTES_MIN {
            self.foreground.advance();
        }
    }

    /// Whether this node is transferring bulk data for clients, so that background work should yield.
    pub fn is_busy(&self) -> bool {
        self.foreground.is_recent(FOREGROUND_TIME)
    }

    /// Whether a peer that this node recently fetched from is transferring bulk data for clients.
    pub fn is_source_busy(&self) -> bool {
        self.peer_foreground.is_recent(FOREGROUND_TIME)
    }

    /// Returns the measurements of the links over which this node has pushed chunks, in the order of the
    /// peers.
    pub fn links(&self) -> Vec<(NodeId, LinkStatistics)> {
        let streams = self.streams.lock();
        let links = streams
            .iter()
            .map(|(id, streams)| (*id, streams.pushes.meter.reading()));
        links.collect()
    }

    /// Returns how long pending fetches from `member` have gone without receiving any data.
    pub fn fetch_silence(&self, member: &Member) -> Duration {
        self.streams(member)
            .map_or(Duration::MAX, |streams| streams.fetch.silence())
    }

    /// Fetches the blocks of `id` that contain the bytes `offset..offset + length` from `from`, and verifies
    /// their CRCs.
    #[quorumfs_macros::compiled_once]
    pub async fn fetch(
        &self,
        from: &Member,
        id: ChunkId,
        offset: u32,
        length: u32,
    ) -> Result<ChunkRange, FetchError> {
        let peer = from.id;
        let unreachable = |reason: String| FetchError::Unreachable { peer, reason };
        let corrupt = |what: &str| FetchError::Corrupt {
            peer,
            what: what.to_string(),
        };
        let streams = self
            .streams(from)
            .map_err(|error| unreachable(error.to_string()))?;
        let admission = Arc::clone(&streams.fetch_admission)
            .acquire_many_owned(permits(length as usize))
            .await
            .map_err(|error| unreachable(error.to_string()))?;
        let request = GetChunkRequest {
            chunk: Some(id.into()),
            offset,
            length,
            ..GetChunkRequest::default()
        };
        let answer = streams
            .fetch
            .call(request, admission)
            .await
            .map_err(|error| unreachable(rpc::without_errno(&error.to_string())))?;
        if answer.is_busy {
            self.peer_foreground.advance();
        }
        match answer.status() {
            ChunkStatus::Ok => {
                let range = ChunkRange::try_from(answer).map_err(|error| match error {
                    MalformedChunk::Invalid(what) | MalformedChunk::Corrupt(what) => corrupt(&what),
                })?;
                match range.exactly(offset, length) {
                    Some(_) => Ok(range),
                    None => Err(corrupt("the response does not cover the requested range")),
                }
            }
            ChunkStatus::NotFound => Err(FetchError::NotFound {
                peer,
                lacks_disk: answer.holders_unreachable,
            }),
            ChunkStatus::Corrupt => Err(corrupt(&answer.detail)),
            ChunkStatus::Unavailable if answer.is_opening => Err(FetchError::Opening { peer }),
            status => Err(FetchError::Refused {
                peer,
                status,
                detail: answer.detail,
            }),
        }
    }

    /// Fetches the complete chunk `id` from the peer `from`, and verifies it against `length` and `sha256`
    /// from the metadata.
    pub async fn fetch_whole(
        &self,
        from: &Member,
        id: ChunkId,
        length: u32,
        sha256: Sha256,
    ) -> Result<Chunk, FetchError> {
        let range = self.fetch(from, id, 0, length).await?;
        let peer = from.id;
        let corrupt = |what: &str| FetchError::Corrupt {
            peer,
            what: what.to_string(),
        };
        if range.payload().len() != length as usize {
            return Err(corrupt("the length differs from the metadata"));
        }
        let chunk = range
            .into_chunk(id, sha256)
            .map_err(|bad| corrupt(&bad.to_string()))?;
        // Hashing takes about a millisecond, too long for a runtime thread.
        quorumfs_runtime::blocking(move || (Sha256::of(chunk.payload()) == chunk.sha256()).then_some(chunk))
            .await
            .ok()
            .flatten()
            .ok_or_else(|| corrupt("the SHA-256 differs from the metadata"))
    }

    /// Returns, for each chunk in `ids`, whether the peer `at` has the chunk on disk.
    #[quorumfs_macros::compiled_once]
    pub async fn held(&self, at: &Member, ids: &[ChunkId]) -> Result<Vec<bool>, String> {
        let mut held = Vec::with_capacity(ids.len());
        for page in ids.chunks(HELD_IDS_MAX) {
            held.extend(self.held_under_epoch(at, page).await?.1);
        }
        Ok(held)
    }

    /// Returns for each of at most [`HELD_IDS_MAX`] chunks whether `at` has it on disk, and the epoch of the
    /// placement under which the response is valid.
    pub async fn held_under_epoch(&self, at: &Member, ids: &[ChunkId]) -> Result<(u64, Vec<bool>), String> {
        self.ask_held(at, ids, Vec::new()).await
    }

    /// Returns for each of the `chunks` of a command whether `at` has it on disk, with the declared SHA-256
    /// and length.
    #[quorumfs_macros::compiled_once]
    pub async fn held_as_declared(&self, at: &Member, chunks: &[&NewChunk]) -> Result<Vec<bool>, String> {
        let ids = Vec::from_iter(chunks.iter().map(|chunk| chunk.id));
        let digests = Vec::from_iter(chunks.iter().map(|chunk| ChunkDigest {
            sha256: chunk.sha256.0.to_vec().into(),
            length: chunk.length,
        }));
        Ok(self.ask_held(at, &ids, digests).await?.1)
    }

    async fn ask_held(
        &self,
        at: &Member,
        ids: &[ChunkId],
        digests: Vec<ChunkDigest>,
    ) -> Result<(u64, Vec<bool>), String> {
        let peer = self.transport.member(at, Purpose::Control);
        let mut request = tonic::Request::new(HeldChunksRequest {
            digests,
            chunks: ids.iter().map(|id| (*id).into()).collect(),
        });
        request.set_timeout(HELD_TIMEOUT);
        let answer = rpc::call(peer, HELD_TIMEOUT, async |mut peer| {
            peer.held_chunks(request).await
        })
        .await
        .map_err(|reason| no_response(at, &reason))?;
        if answer.held.len() != ids.len() {
            return Err(no_response(at, WRONG_COUNT));
        }
        Ok((answer.placement_epoch, answer.held))
    }

    /// Makes `at` verify at most [`VERIFY_IDS_MAX`] chunks on its disk. The peer repairs any corrupt replicas
    /// itself.
    #[quorumfs_macros::compiled_once]
    pub async fn verify(&self, at: &Member, ids: &[ChunkId]) -> Result<Vec<ReplicaCheck>, String> {
        let peer = self.transport.member(at, Purpose::Control);
        let request = VerifyChunksRequest {
            chunks: ids.iter().map(|id| (*id).into()).collect(),
        };
        let answer = rpc::call(peer, VERIFY_TIMEOUT, async |mut peer| {
            peer.verify_chunks(request).await
        })
        .await
        .map_err(|reason| no_response(at, &reason))?;
        if answer.verdicts.len() != ids.len() {
            return Err(no_response(at, WRONG_COUNT));
        }
        let verdict = |answer: quorumfs_wire::ChunkVerdict| match answer.status() {
            ChunkStatus::Ok => ReplicaCheck::Healthy,
            ChunkStatus::NotFound => ReplicaCheck::Missing,
            ChunkStatus::Corrupt => ReplicaCheck::Corrupt(answer.detail),
            _ => ReplicaCheck::Unknown(answer.detail),
        };
        Ok(answer.verdicts.into_iter().map(verdict).collect())
    }

    fn streams(&self, member: &Member) -> Result<Arc<PeerStreams>, tonic::transport::Error> {
        let mut streams = self.streams.lock();
        let address = &member.addresses.grpc;
        if let Some(known) = streams.get(&member.id)
            && known.address == *address
        {
            return Ok(Arc::clone(known));
        }
        let limits = |queue_max| NodeLimits {
            queue_max,
            streams_max: STREAMS_MAX,
            silence_max: self.progress_timeout,
            pause: Duration::from_millis(RECONNECT_PAUSE_MS),
        };
        let bulk = self.transport.member(member, Purpose::Bulk)?;
        let control = self.transport.member(member, Purpose::Control)?;
        let arrivals = self.transport.arrivals(member, Purpose::Bulk)?;
        let created = Arc::new(PeerStreams {
            address: address.clone(),
            pushes: Pushes::new(
                bulk.clone(),
                control,
                limits,
                self.push_progress.clone(),
                self.outbox.clone(),
            ),
            fetch: NodeCalls::new(
                limits(FETCH_BYTES_MAX / PERMIT_BYTES),
                arrivals,
                move |requests| {
                    let mut peer = bulk.clone();
                    async move {
                        peer.fetch_chunks(requests)
                            .await
                            .map(quorumfs_wire::chunk_stream::responses)
                    }
                },
            ),
            fetch_admission: Arc::new(Semaphore::new(FETCH_BYTES_MAX / PERMIT_BYTES)),
        });
        streams.insert(member.id, Arc::clone(&created));
        Ok(created)
    }
}

fn permits(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(PERMIT_BYTES).max(1)).unwrap_or(u32::MAX)
}

/// Returns those of `ids` for which a peer's answer is true.
pub fn confirmed(ids: &[ChunkId], answers: Vec<bool>) -> impl Iterator<Item = ChunkId> {
    ids.iter()
        .zip(answers)
        .filter_map(|(id, answer)| answer.then_some(*id))
}

fn no_response(at: &Member, reason: &str) -> String {
    format!("node {} did not respond: {reason}", at.id)
}
