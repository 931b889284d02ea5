//! Decides which transfers may hold whole chunks.
//!
//! Invariant: no transfer waits for a buffer, because its holders may be arbitrarily slow. A transfer without
//! one continues in pieces that are smaller than a chunk, which costs more CPU time per byte.

use std::time::Duration;

use quorumfs_proto::limits::CHUNK_BYTES_MAX;

use super::budget::{MemoryBudget, Purpose, Reservation};

/// A client is slow if it needs longer for a whole chunk.
const CHUNK_TIME_MAX: Duration = Duration::from_secs(1);

/// The buffers for one direction.
#[derive(Debug)]
pub(crate) struct ChunkBuffers {
    purpose: Purpose,
    buffer_bytes: usize,
}

/// The speed of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    Fast,
    Slow,
}

impl Pace {
    /// Returns the pace of a client for which the node has `waited` while it transferred `bytes`.
    pub(crate) fn of(bytes: u64, waited: Duration) -> Pace {
        if waited <= CHUNK_TIME_MAX.mul_f64(bytes as f64 / f64::from(CHUNK_BYTES_MAX)) {
            Pace::Fast
        } else {
            Pace::Slow
        }
    }
}

impl ChunkBuffers {
    /// A download holds up to two chunks that are being sent.
    pub(crate) const DOWNLOADS: ChunkBuffers = ChunkBuffers {
        purpose: Purpose::DownloadChunks,
        buffer_bytes: 2 * CHUNK_BYTES_MAX as usize,
    };
    pub(crate) const UPLOADS: ChunkBuffers = ChunkBuffers {
        purpose: Purpose::UploadChunks,
        buffer_bytes: CHUNK_BYTES_MAX as usize,
    };

    /// Takes a free buffer. Slow clients leave half of the buffers to fast ones.
    pub(crate) fn take(&self, budget: &MemoryBudget, pace: Pace) -> Option<Reservation> {
        if pace == Pace::Slow && budget.used_bytes(self.purpose) >= self.purpose.quota() / 2 {
            return None;
        }
        // Nobody waits for a buffer, so one client may have all of them.
        let buffer = budget.empty(self.purpose, None);
        buffer.try_grow_to(self.buffer_bytes).then_some(buffer)
    }

    pub(crate) fn in_use(&self, budget: &MemoryBudget) -> usize {
        budget.used_bytes(self.purpose) / self.buffer_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_clients_leave_half_of_the_buffers() {
        let budget = MemoryBudget::default();
        let take_all =
            |pace| Vec::from_iter(std::iter::from_fn(|| ChunkBuffers::UPLOADS.take(&budget, pace)));
        let slow = take_all(Pace::of(1 << 20, 2 * CHUNK_TIME_MAX));
        let fast = take_all(Pace::of(1 << 20, CHUNK_TIME_MAX / 2));
        assert_eq!((slow.len(), fast.len()), (32, 32));
    }
}
