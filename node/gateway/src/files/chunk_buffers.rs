//! Limits the memory in which transfers hold whole chunks.
//!
//! Invariant: no transfer waits for a buffer, because its holders may be arbitrarily slow. A transfer without one continues in pieces
//! that are smaller than a chunk, which costs more CPU time per byte.

use std::sync::Arc;
use std::time::Duration;

use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A client is slow if it needs longer for a whole chunk.
const CHUNK_TIME_MAX: Duration = Duration::from_secs(1);

/// The buffers for one direction.
#[derive(Debug)]
pub(super) struct ChunkBuffers {
    free: Arc<Semaphore>,
    count: usize,
}

/// The right to hold whole chunks, released when it is dropped.
pub(super) type ChunkBuffer = OwnedSemaphorePermit;

/// The speed of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pace {
    Fast,
    Slow,
}

impl Pace {
    /// Returns the pace of a client for which the node has `waited` while it transferred `bytes`.
    pub(super) fn of(bytes: u64, waited: Duration) -> Pace {
        if waited <= CHUNK_TIME_MAX.mul_f64(bytes as f64 / f64::from(CHUNK_BYTES_MAX)) {
            Pace::Fast
        } else {
            Pace::Slow
        }
    }
}

impl ChunkBuffers {
    pub(super) fn new(count: usize) -> ChunkBuffers {
        ChunkBuffers {
            free: Arc::new(Semaphore::new(count)),
            count,
        }
    }

    /// Takes a free buffer. Slow clients leave half of the buffers to fast ones.
    pub(super) fn take(&self, pace: Pace) -> Option<ChunkBuffer> {
        if pace == Pace::Slow && self.in_use() >= self.count / 2 {
            return None;
        }
        Arc::clone(&self.free).try_acquire_owned().ok()
    }

    pub(super) fn in_use(&self) -> usize {
        self.count - self.free.available_permits()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_clients_leave_half_of_the_buffers() {
        let buffers = ChunkBuffers::new(6);
        let take_all = |pace| Vec::from_iter(std::iter::from_fn(|| buffers.take(pace)));
        let slow = take_all(Pace::of(1 << 20, 2 * CHUNK_TIME_MAX));
        let fast = take_all(Pace::of(1 << 20, CHUNK_TIME_MAX / 2));
        assert_eq!((slow.len(), fast.len()), (3, 3));
    }
}
