//! Saves inline chunks from the log before a snapshot replaces it.
//!
//! A snapshot references chunks but does not contain them, and installing it drops the log. An acknowledged
//! replica that exists only in the log would be lost. So the chunks that the snapshot references are saved to
//! the chunk store in two passes: before openraft sees the snapshot, because it may truncate a diverging log
//! immediately, and again before installation, because more entries may have arrived.
//!
//! The entries need not be committed: a chunk is stored only if its SHA-256 matches the snapshot.

use std::time::{Duration, Instant};

use quorumfs_proto::Chunk;

use super::log::LogStore;
use super::types::inline_chunks;
use quorumfs_content::{ContentError, ContentStore};
use quorumfs_metadata::{Failure, View};

/// After a snapshot is rejected for lack of space, further snapshots are rejected unread for this long,
/// because transferring a snapshot is expensive.
const NEXT_ATTEMPT: Duration = Duration::from_secs(15);
/// How long snapshots are rejected if installing them would drop chunks that do not fit on the disk. This
/// gives the other holders time to create new replicas. It is limited because the node needs the snapshot to
/// learn of the deletes that would free its space.
const REFUSAL_TIME_MAX: Duration = Duration::from_secs(300);

/// Why the data could not be saved.
#[derive(Debug, thiserror::Error)]
pub enum RescueError {
    /// The new state cannot be read.
    #[error("cannot look up chunks in the snapshot: {0}")]
    State(#[from] Failure),
    /// The chunk store failed.
    #[error("cannot store a chunk from the log: {0}")]
    Content(#[from] ContentError),
}

/// Copies the inline chunks that `state` references from `log` to the chunk store, starting at entry `first`,
/// and flushes the store. Returns the number of chunks that did not fit on the disk. Blocking.
pub fn rescue_content(
    content: &ContentStore,
    log: &LogStore,
    state: &View,
    first: u64,
) -> Result<u64, RescueError> {
    let mut without_space = 0;
    let held = log.range();
    for index in first.max(held.start)..held.end {
        let entry = match log.read_entry(index) {
            Ok(Some(entry)) => entry,
            // The entry was purged or truncated meanwhile.
            Ok(None) => continue,
            Err(error) => {
                tracing::warn!(index, %error, "cannot read an entry of the log; recovery will fetch any chunks in it from other nodes");
                continue;
            }
        };
        for (chunk, payload) in inline_chunks(&entry) {
            if content.contains(chunk.id) {
                continue;
            }
            let named = state.chunk(chunk.id)?;
            if !named.is_some_and(|named| named.sha256 == chunk.sha256 && named.length == chunk.length) {
                continue;
            }
            let chunk = Chunk::with_sha256(chunk.id, chunk.sha256, payload.clone());
            match chunk
                .map_err(ContentError::from)
                .and_then(|chunk| content.append(&chunk))
            {
                Ok(()) => {}
                Err(ContentError::NoSpace) => without_space += 1,
                Err(error) => return Err(error.into()),
            }
        }
    }
    content.sync()?;
    Ok(without_space)
}

/// The times at which snapshots were refused for lack of space.
#[derive(Clone, Copy, Debug, Default)]
pub struct SpaceRefusals {
    first_and_last: Option<(Instant, Instant)>,
}

impl SpaceRefusals {
    /// Whether the last refusal was less than `NEXT_ATTEMPT` ago.
    pub fn is_too_soon(&self) -> bool {
        self.first_and_last
            .is_some_and(|(_, last)| last.elapsed() < NEXT_ATTEMPT)
    }

    /// Records a refusal. Returns whether snapshots have been refused for so long that this one must be
    /// accepted.
    pub fn note(&mut self) -> bool {
        let now = Instant::now();
        // Old refusals say nothing about what other nodes hold now.
        let first = match self.first_and_last {
            Some((first, last)) if last.elapsed() < REFUSAL_TIME_MAX => first,
            _ => now,
        };
        self.first_and_last = Some((first, now));
        first.elapsed() >= REFUSAL_TIME_MAX
    }

    /// Records that a snapshot was accepted.
    pub fn clear(&mut self) {
        self.first_and_last = None;
    }
}
