//! Hashes a stream of chunks on the blocking pool, so that MD5 cannot delay Raft's heartbeats.
//!
//! Each hash function has its own job. The jobs for one chunk run while the caller writes that chunk and
//! receives the next, so at most one chunk is held here, and none is copied.

use std::ops::Range;

use bytes::Bytes;
use futures::StreamExt as _;
use quorumfs_runtime::{Blocking, blocking};

use super::syntax::checksums::{Digests, Expected, Hasher};
use crate::files::content::Content;
use crate::files::error::ApiError;
use crate::files::store::Inspect;

/// Chunks up to this size are hashed in place. That takes tens of microseconds, about as long as waking the
/// other threads.
const IN_PLACE_BYTES_MAX: usize = 16 << 10;

/// The hashers of one body.
pub(super) struct Hashing {
    idle: Vec<Hasher>,
    running: Vec<Blocking<Hasher>>,
}

impl Hashing {
    pub(super) fn new(expected: &Expected) -> Hashing {
        Hashing {
            idle: expected.hashers(),
            running: Vec::new(),
        }
    }

    /// Waits until all chunks so far are hashed, and takes the hashers.
    pub(super) async fn take(&mut self) -> Result<Vec<Hasher>, ApiError> {
        let mut hashers = std::mem::take(&mut self.idle);
        for job in std::mem::take(&mut self.running) {
            let failed = |error| ApiError::internal(format!("cannot hash an object: {error}"));
            hashers.push(job.await.map_err(failed)?);
        }
        Ok(hashers)
    }
}

impl Inspect for Hashing {
    async fn inspect(&mut self, chunk: &Bytes) -> Result<(), ApiError> {
        for mut hasher in self.take().await? {
            if chunk.len() <= IN_PLACE_BYTES_MAX {
                hasher.update(chunk);
                self.idle.push(hasher);
            } else {
                let chunk = chunk.clone();
                self.running.push(blocking(move || {
                    hasher.update(&chunk);
                    hasher
                }));
            }
        }
        Ok(())
    }
}

/// Reads `range` of a stored file, and returns the digests that `expected` selects.
pub(crate) async fn digests_of(
    content: Content,
    range: Range<u64>,
    expected: &Expected,
) -> Result<Digests, ApiError> {
    let mut chunks = Box::pin(content.stream(range));
    let mut hashing = Hashing::new(expected);
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|error| ApiError::unavailable(error.to_string()))?;
        hashing.inspect(&chunk).await?;
    }
    Ok(expected.verify(hashing.take().await?, |_| None)?)
}
