//! The chunks of a session and its low-water mark.
//!
//! Invariant: [`SessionChunks::low_water`] is never above a chunk that is still claimed by a [`FreshChunk`]
//! or by a pending mutation that references it. The cluster may delete chunks below the mark that no file
//! references.
//!
//! This module does not know connections.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use quorumfs_proto::chunk::{FilePlace, block_crcs};
use quorumfs_proto::layout::Layout;
use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use quorumfs_proto::{ChunkBody, ChunkId, NewChunk, SessionId, Sha256};
use quorumfs_wire as wire;

use crate::balance::Balance;

/// The chunks of one session.
#[derive(Debug)]
pub(crate) struct SessionChunks {
    session: SessionId,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The minimum counter of the next chunk; starts at 1.
    next: u64,
    /// The number of claims of each chunk.
    held: BTreeMap<u64, u32>,
    /// The chunks that were put, and that the cluster neither references nor knows to be dead.
    undecided: BTreeSet<u64>,
    balance: Balance,
}

/// Keeps the low-water mark at or below one chunk until it is dropped.
#[derive(Debug)]
pub(crate) struct Claim {
    chunks: Arc<SessionChunks>,
    counter: u64,
}

impl SessionChunks {
    pub(crate) fn new(session: SessionId) -> Arc<SessionChunks> {
        Arc::new(SessionChunks {
            session,
            state: Mutex::new(State {
                next: 1,
                ..State::default()
            }),
        })
    }

    /// Returns the low-water mark: chunks of this session with a smaller counter that no file references are
    /// dead.
    pub(crate) fn low_water(&self) -> u64 {
        let state = self.state.lock();
        state.held.keys().next().copied().unwrap_or(state.next)
    }

    /// Records that a command with `low_water` was applied, and that it made files reference the chunks
    /// `referenced`.
    pub(crate) fn note_applied(&self, low_water: u64, referenced: &[Claim]) {
        let undecided = &mut self.state.lock().undecided;
        undecided.retain(|counter| *counter >= low_water);
        for claim in referenced {
            undecided.remove(&claim.counter);
        }
    }

    /// Whether the cluster keeps a chunk only because no command has carried the current low-water mark.
    pub(crate) fn has_unreported_garbage(&self) -> bool {
        let low_water = self.low_water();
        self.state
            .lock()
            .undecided
            .first()
            .is_some_and(|first| *first < low_water)
    }

    /// Claims a chunk that a mutation references; `None` if it belongs to another session.
    pub(crate) fn claim(self: &Arc<Self>, id: ChunkId) -> Option<Claim> {
        (id.session == self.session).then(|| self.hold(&mut self.state.lock(), id.counter))
    }

    fn claim_new(self: &Arc<Self>, bytes: u64, layout: Option<&Layout>) -> Claim {
        let mut state = self.state.lock();
        let next = ChunkId {
            session: self.session,
            counter: state.next,
        };
        let counter = layout.map_or(next.counter, |layout| state.balance.choose(layout, next, bytes));
        state.next = counter + 1;
        self.hold(&mut state, counter)
    }

    fn hold(self: &Arc<Self>, state: &mut State, counter: u64) -> Claim {
        *state.held.entry(counter).or_default() += 1;
        Claim {
            chunks: self.clone(),
            counter,
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut state = self.chunks.state.lock();
        if let Some(times) = state.held.get_mut(&self.counter) {
            *times -= 1;
            if *times == 0 {
                state.held.remove(&self.counter);
            }
        }
    }
}

/// Data with a chunk id that no file references yet. Cheap to clone.
///
/// Keep it until the mutation that references it has returned: while it or a clone exists, the cluster does
/// not delete the chunk.
#[derive(Clone, Debug)]
pub struct FreshChunk {
    fresh: Arc<Fresh>,
}

#[derive(Debug)]
struct Fresh {
    id: ChunkId,
    payload: Bytes,
    /// The checksums, which are computed when they are first needed, unless a node has returned the digest.
    sha256: OnceLock<Sha256>,
    block_crcs: OnceLock<Vec<u32>>,
    /// The file and offset that the data is written to, if known.
    place: Option<FilePlace>,
    /// Keeps the low-water mark at or below the chunk.
    claim: Claim,
}

/// A reference to a [`FreshChunk`] that keeps neither its payload nor its claim.
pub(crate) struct WeakChunk(Weak<Fresh>);

impl WeakChunk {
    pub(crate) fn upgrade(&self) -> Option<FreshChunk> {
        self.0.upgrade().map(|fresh| FreshChunk { fresh })
    }
}

impl FreshChunk {
    /// Assigns a chunk id to `payload`, which will be at `place`. With a `layout`, the id is chosen to
    /// balance the load of its nodes.
    pub(crate) fn new(
        chunks: &Arc<SessionChunks>,
        payload: Bytes,
        place: Option<FilePlace>,
        layout: Option<&Layout>,
    ) -> FreshChunk {
        assert!((1..=CHUNK_BYTES_MAX as usize).contains(&payload.len()));
        let claim = chunks.claim_new(payload.len() as u64, layout);
        let id = ChunkId {
            session: chunks.session,
            counter: claim.counter,
        };
        FreshChunk {
            fresh: Arc::new(Fresh {
                id,
                payload,
                sha256: OnceLock::new(),
                block_crcs: OnceLock::new(),
                place,
                claim,
            }),
        }
    }

    /// Creates a chunk for a [`crate::Cluster`] that assigns ids itself and has no low-water mark.
    pub fn with_id(id: ChunkId, payload: Bytes) -> FreshChunk {
        let chunks = SessionChunks::new(id.session);
        chunks.state.lock().next = id.counter;
        FreshChunk::new(&chunks, payload, None, None)
    }

    /// Returns the id of the chunk.
    pub fn id(&self) -> ChunkId {
        self.fresh.id
    }

    /// Returns the data.
    pub fn payload(&self) -> &Bytes {
        &self.fresh.payload
    }

    /// Returns the SHA-256 of the data.
    pub fn sha256(&self) -> Sha256 {
        *self.fresh.sha256.get_or_init(|| Sha256::of(self.payload()))
    }

    /// Returns the reference to use in a command after [`crate::Cluster::put_chunk`] has returned.
    pub fn stored(&self) -> NewChunk {
        self.named(ChunkBody::Stored)
    }

    /// Returns the chunk in inline form, which needs no put. An inline chunk has at most
    /// [`quorumfs_proto::limits::INLINE_BYTES_MAX`] bytes.
    pub fn inline(&self) -> NewChunk {
        self.named(ChunkBody::Inline(self.payload().clone()))
    }

    pub(crate) fn downgrade(&self) -> WeakChunk {
        WeakChunk(Arc::downgrade(&self.fresh))
    }

    pub(crate) fn has_checksums(&self) -> bool {
        self.fresh.sha256.get().is_some()
    }

    /// Computes the checksums of `chunks` in one batch, which is faster than one by one.
    pub(crate) fn compute_checksums(chunks: &[FreshChunk]) {
        let payloads = Vec::from_iter(chunks.iter().map(|chunk| &chunk.payload()[..]));
        for (chunk, sha256) in chunks.iter().zip(Sha256::of_each(&payloads)) {
            chunk.fresh.sha256.get_or_init(|| sha256);
            chunk.block_crcs();
        }
    }

    /// Adopts the digest in the `response` to a successful put, if it has one.
    pub(crate) fn learn_digest(&self, response: &wire::PutChunkResponse) {
        if let Ok(digest) = response.sha256[..].try_into() {
            self.fresh.sha256.get_or_init(|| Sha256(digest));
        }
    }

    fn block_crcs(&self) -> &[u32] {
        self.fresh.block_crcs.get_or_init(|| block_crcs(self.payload()))
    }

    fn named(&self, body: ChunkBody) -> NewChunk {
        NewChunk {
            id: self.id(),
            length: self.payload().len() as u32,
            sha256: self.sha256(),
            body,
        }
    }

    /// Returns the message that puts the chunk, with its digest if that is known. From now on, the cluster
    /// may hold the chunk.
    pub(crate) fn request(&self) -> wire::PutChunkRequest {
        let Fresh {
            place, claim, sha256, ..
        } = &*self.fresh;
        claim.chunks.state.lock().undecided.insert(claim.counter);
        wire::PutChunkRequest {
            inode: place.map_or(0, |place| place.inode.0),
            file_offset: place.map_or(0, |place| place.offset),
            chunk: Some(self.id().into()),
            sha256: sha256
                .get()
                .map_or_default(|sha256| Bytes::copy_from_slice(&sha256.0)),
            payload: self.payload().clone(),
            block_crcs: self.block_crcs().to_vec(),
            ..wire::PutChunkRequest::default()
        }
    }

    /// Returns the message that tells the leader which nodes a relay has stored the chunk on.
    pub(crate) fn report(&self, holders: Vec<wire::NodeRef>) -> wire::PutChunkRequest {
        let length = self.payload().len() as u32;
        wire::PutChunkRequest {
            payload: Bytes::new(),
            block_crcs: Vec::new(),
            report: Some(wire::RelayReport { length, holders }),
            ..self.request()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_stays_below_held_chunks() {
        let chunks = SessionChunks::new(SessionId(9));
        assert_eq!(chunks.low_water(), 1);
        let chunk = |bytes: &'static [u8]| FreshChunk::new(&chunks, Bytes::from_static(bytes), None, None);
        let (first, second) = (chunk(b"one"), chunk(b"two"));
        assert_eq!(first.id().counter, 1);
        assert_eq!(second.id().counter, 2);
        assert_eq!(chunks.low_water(), 1);

        let clone = first.clone();
        drop(first);
        assert_eq!(chunks.low_water(), 1);
        let in_flight = chunks.claim(clone.id()).unwrap();
        drop(clone);
        assert_eq!(chunks.low_water(), 1, "a mutation still names it");
        drop(in_flight);
        assert_eq!(chunks.low_water(), 2);
        drop(second);
        assert_eq!(chunks.low_water(), 3, "no chunk is claimed");

        let foreign = ChunkId {
            session: SessionId(8),
            counter: 1,
        };
        assert!(chunks.claim(foreign).is_none());
    }

    #[test]
    fn both_ways_of_naming_are_valid() {
        let chunks = SessionChunks::new(SessionId(9));
        let chunk = FreshChunk::new(&chunks, Bytes::from(vec![7; 5000]), None, None);
        assert_eq!(chunk.stored().validate(), Ok(()));
        assert_eq!(chunk.inline().validate(), Ok(()));
        assert_eq!(chunk.stored().sha256, Sha256::of(&[7; 5000]));
        let request = chunk.request();
        assert!(quorumfs_proto::chunk::blocks_match(
            &request.payload,
            &request.block_crcs
        ));
    }
}
