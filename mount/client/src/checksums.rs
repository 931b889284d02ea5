//! Computes the checksums of bulk chunks in batches, on a thread outside the runtime.
//!
//! On a CPU without SHA-256 instructions, hashing a chunk takes several milliseconds. That exceeds all other
//! work on the chunk, and would delay every transfer and call on the same thread. Such a CPU hashes a batch
//! in little more time than one chunk. So a chunk is hashed as late as possible, just before it is sent,
//! together with the chunks created meanwhile. No chunk waits for others to be created.

use std::collections::VecDeque;

use parking_lot::Mutex;
use quorumfs_flow::BULK_BYTES_MIN;

use crate::chunk::{FreshChunk, WeakChunk};

/// Maximum number of chunks in a batch: the number of SIMD lanes of the widest vector registers.
const BATCH_CHUNKS_MAX: usize = 16;
/// The maximum number of remembered chunks: more than the write buffers of a mount hold.
const WAITING_MAX: usize = 1_024;

/// The bulk chunks of one client that have no checksums yet.
#[derive(Default)]
pub(crate) struct Checksums {
    /// Oldest first, which is the order in which they are usually sent.
    waiting: Mutex<VecDeque<WeakChunk>>,
    /// Held while a batch is hashed, so that the chunks that arrive meanwhile form the next batch.
    turn: tokio::sync::Mutex<()>,
}

impl Checksums {
    /// Records a new chunk, which may be hashed together with an earlier one.
    pub(crate) fn expect(&self, chunk: &FreshChunk) {
        if chunk.payload().len() >= BULK_BYTES_MIN {
            let mut waiting = self.waiting.lock();
            if waiting.len() == WAITING_MAX {
                waiting.pop_front();
            }
            waiting.push_back(chunk.downgrade());
        }
    }

    /// Computes the checksums of `chunk`.
    pub(crate) async fn compute(&self, chunk: &FreshChunk) {
        if chunk.payload().len() < BULK_BYTES_MIN {
            return FreshChunk::compute_checksums(std::slice::from_ref(chunk));
        }
        // A chunk that an earlier batch has hashed also takes its turn. If it overtook the waiting chunks,
        // the nodes would store it out of order, and a hard disk would seek for it when the file is read.
        let _turn = self.turn.lock().await;
        if !chunk.has_checksums() {
            let batch = self.batch_with(chunk);
            // Fails only if the runtime is shutting down.
            let _ = quorumfs_runtime::blocking(move || FreshChunk::compute_checksums(&batch)).await;
        }
    }

    fn batch_with(&self, first: &FreshChunk) -> Vec<FreshChunk> {
        let mut waiting = self.waiting.lock();
        let others = std::iter::from_fn(|| waiting.pop_front())
            .filter_map(|chunk| chunk.upgrade())
            .filter(|chunk| chunk.id() != first.id() && !chunk.has_checksums());
        let batch = std::iter::once(first.clone()).chain(others);
        batch.take(BATCH_CHUNKS_MAX).collect()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use quorumfs_proto::{SessionId, Sha256};

    use super::*;
    use crate::chunk::SessionChunks;

    #[tokio::test]
    async fn waiting_chunks_are_hashed_together() {
        let session = SessionChunks::new(SessionId(9));
        let checksums = Checksums::default();
        let create = |byte| {
            let chunk = FreshChunk::new(&session, vec![byte; BULK_BYTES_MIN].into(), None, None);
            checksums.expect(&chunk);
            chunk
        };
        drop(create(99));
        let chunks = Vec::from_iter((0..20).map(create));
        assert_eq!(session.low_water(), 2, "a dropped chunk is not kept");
        let unhashed = || Vec::from_iter((0..20).filter(|at| !chunks[*at].has_checksums()));
        checksums.compute(&chunks[18]).await;
        assert_eq!(unhashed(), [15, 16, 17, 19]);
        checksums.compute(&chunks[3]).await;
        assert_eq!(unhashed(), [15, 16, 17, 19]);
        checksums.compute(&chunks[15]).await;
        assert!(unhashed().is_empty());
        for chunk in &chunks {
            assert_eq!(chunk.sha256(), Sha256::of(chunk.payload()));
        }
    }

    #[tokio::test]
    async fn hashed_chunk_keeps_its_place() {
        let session = SessionChunks::new(SessionId(9));
        let checksums = Checksums::default();
        let chunk = FreshChunk::new(&session, vec![1; BULK_BYTES_MIN].into(), None, None);
        checksums.compute(&chunk).await;
        let earlier = checksums.turn.lock().await;
        assert!(checksums.compute(&chunk).now_or_never().is_none());
        drop(earlier);
        assert!(checksums.compute(&chunk).now_or_never().is_some());
    }
}
