//! Copies file data to new chunks on the leader, for background compaction and for writes that too many
//! extents block.
//!
//! A new chunk is stored on f + 1 voters (P2) before a command refers to it. Applications see no change. A
//! client that has cached the old extents finds their chunks gone and looks the extents up again.
//!
//! Every client mutation passes through [`Rewriter::mutate`]. If it would replace more extents than one
//! command may, the extents are compacted and the mutation is proposed again.
//!
//! The new chunks belong to a session of this node. The session is short-lived, because freeing unlinked
//! files waits for every live session.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use bytes::BytesMut;
use futures::StreamExt as _;
use quorumfs_proto::call::Mutation;
use quorumfs_proto::journal::Attribution;
use quorumfs_proto::limits::BLOCK_BYTES;
use quorumfs_proto::{
    Chunk, ChunkBody, ChunkId, ClientResponse, Extent, FsError, NewChunk, Refusal, SessionId, Sha256,
};
use tokio::sync::Mutex;
use tracing::{debug, info, warn};

use crate::read::ReadPath;
use crate::sessions::SessionTracker;
use crate::write::WritePath;
use quorumfs_content::COMPACTION_COUNTER_MIN;
use quorumfs_metadata::{ApplyResult, CALL_FREED_EXTENTS_MAX, Failure, LogBody, SessionKey, TooFragmented};

/// Lifetime of a session of this node.
const SESSION_LIFE: Duration = Duration::from_secs(10);
/// Extents of a run read concurrently.
const READS_CONCURRENT_MAX: usize = 16;
/// Maximum time spent on one mutation before its client is told to retry.
const COMBINE_TIME_MAX: Duration = Duration::from_secs(20);
/// The human-readable description of the session.
const DESCRIPTION: &str = "rewriting of fragmented files";

/// Copies file data to new chunks.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct Rewriter {
    write_path: Arc<WritePath>,
    read_path: Arc<ReadPath>,
    sessions: Arc<SessionTracker>,
    session: Mutex<Option<Arc<OwnSession>>>,
    /// Ensures that extents are compacted for only one mutation at a time.
    combining: Mutex<()>,
}

/// A session of this node.
struct OwnSession {
    id: SessionId,
    term: u64,
    opened: Instant,
    next_counter: AtomicU64,
}

/// The reason for a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A client waits for it.
    Write,
    /// Background work that frees space, and may therefore use the reserve of a full disk.
    Compaction,
}

/// The result of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rewritten {
    Done,
    /// The file has changed in that range.
    Overtaken,
    /// No reachable node can deliver this chunk, although it is in use.
    Unreadable(ChunkId),
}

impl Rewriter {
    /// Creates a rewriter.
    pub fn new(
        write_path: &Arc<WritePath>,
        read_path: &Arc<ReadPath>,
        sessions: &Arc<SessionTracker>,
    ) -> Arc<Rewriter> {
        Arc::new(Rewriter {
            write_path: write_path.clone(),
            read_path: read_path.clone(),
            sessions: sessions.clone(),
            session: Mutex::default(),
            combining: Mutex::default(),
        })
    }

    /// Applies a client's mutation, compacting extents first if necessary.
    #[quorumfs_macros::compiled_once]
    pub async fn mutate(&self, mutation: Mutation, by: &Attribution) -> ClientResponse {
        let may_be_too_fragmented = mutation
            .command
            .signatures()
            .any(|signature| signature.content.is_some());
        let again = may_be_too_fragmented.then(|| mutation.clone());
        let mut fragmented = match self.write_path.mutate(mutation, by).await {
            Ok(reply) => return reply,
            Err(fragmented) => fragmented,
        };
        let Some(mutation) = again else {
            return Refusal::unavailable(format!(
                "inode {} has too many extents to be changed by one command",
                fragmented.inode
            ))
            .into();
        };
        let deadline = Instant::now() + COMBINE_TIME_MAX;
        let mut why = String::new();
        while Instant::now() < deadline {
            if let Err(reason) = self.combine_extents(fragmented, deadline).await {
                warn!(inode = %fragmented.inode, %reason, "cannot compact the extents that block a write");
                why = format!(": {reason}");
                break;
            }
            match self.write_path.mutate(mutation.clone(), by).await {
                Ok(reply) => return reply,
                Err(again) => fragmented = again,
            }
        }
        Refusal::unavailable(format!(
            "the extents of inode {} must be compacted first{why}",
            fragmented.inode
        ))
        .into()
    }

    /// Makes one compaction pass over the extents that block a mutation.
    async fn combine_extents(&self, fragmented: TooFragmented, deadline: Instant) -> anyhow::Result<()> {
        let _turn = self.combining.lock().await;
        let TooFragmented { inode, from, to } = fragmented;
        let mut at = from;
        let mut extents = 0;
        while Instant::now() < deadline {
            let found = self
                .read_path
                .context
                .read_metadata(move |view| Ok(Failure::split(view.runs(inode, at, to))?));
            // If the file is gone, the mutation gets that as its result.
            let Ok(found) = found.await? else { return Ok(()) };
            if found.has_cuts {
                let extents_max = CALL_FREED_EXTENTS_MAX;
                let step = LogBody::ReclaimUnlinked { inode, extents_max };
                self.write_path.housekeep(step).await?;
                continue;
            }
            extents += found.extents;
            for run in &found.runs {
                let body = |chunk| LogBody::Rewrite {
                    inode,
                    from: run.from(),
                    extents: run.replaced,
                    digest: run.digest,
                    chunk,
                };
                let copying = self.copy(&run.extents, run.from()..run.to(), Purpose::Write, body);
                if let Rewritten::Unreadable(chunk) = copying.await? {
                    bail!("cannot read chunk {chunk}");
                }
            }
            match found.goes_on_at {
                Some(next) => at = next,
                None => break,
            }
        }
        info!(%inode, from, to, extents, "compacted the extents that blocked a write");
        Ok(())
    }

    /// Stores the `range` of a file with these `extents` as one chunk, and commits the command that `body`
    /// makes for it.
    pub(super) async fn copy(
        &self,
        extents: &[Extent],
        range: Range<u64>,
        purpose: Purpose,
        body: impl FnOnce(NewChunk) -> LogBody,
    ) -> anyhow::Result<Rewritten> {
        let payload = match self.read(extents, range).await {
            Ok(payload) => payload,
            Err((chunk, reason)) => {
                debug!(%chunk, reason, "cannot read a chunk in order to copy it");
                let record = self
                    .read_path
                    .context
                    .read_metadata(move |view| view.chunk(chunk))
                    .await?;
                return Ok(record.map_or(Rewritten::Overtaken, |_| Rewritten::Unreadable(chunk)));
            }
        };
        self.end_session_after(SESSION_LIFE).await;
        let first_counter = match purpose {
            Purpose::Write => 0,
            Purpose::Compaction => COMPACTION_COUNTER_MIN,
        };
        let session = self.own_session().await?;
        self.sessions.in_use(session.id);
        let id = ChunkId {
            session: session.id,
            counter: first_counter + session.next_counter.fetch_add(1, Ordering::Relaxed),
        };
        let stored = quorumfs_runtime::blocking(move || Chunk::new(id, payload)).await??;
        let chunk = NewChunk {
            id,
            length: stored.length(),
            sha256: stored.sha256(),
            body: ChunkBody::Stored,
        };
        match purpose {
            Purpose::Write => self.write_path.put_chunk(stored, None).await?,
            Purpose::Compaction => self.write_path.put_admitted(stored).await?,
        }
        let reason = match self.write_path.commit_with_chunk(body(chunk), id).await {
            Ok(ApplyResult::Done) => return Ok(Rewritten::Done),
            Ok(ApplyResult::Outcome(Err(FsError::Stale | FsError::TooBig))) => {
                return Ok(Rewritten::Overtaken);
            }
            Ok(other) => anyhow!("the rewrite has an unexpected result: {other}"),
            Err(error) => error.into(),
        };
        // Abandon the session and let it expire, because its last command had an unknown or unexpected
        // result.
        *self.session.lock().await = None;
        Err(reason)
    }

    /// Reads a range of a file, with zeros for holes. An error names the chunk that could not be read, and
    /// the reason.
    async fn read(&self, extents: &[Extent], range: Range<u64>) -> Result<bytes::Bytes, (ChunkId, String)> {
        let mut extents = extents.to_vec();
        extents.sort_by_key(|extent| (extent.chunk, extent.chunk_offset));
        let reads = Vec::from_iter(extents.chunk_by(is_nearby).map(Vec::from));
        let reads = futures::stream::iter(reads).map(|wanted| async move {
            let (first, last) = (wanted[0], wanted[wanted.len() - 1]);
            let length = last.chunk_offset + last.length - first.chunk_offset;
            (
                self.read_path
                    .chunk_in_background(first.chunk, first.chunk_offset, length)
                    .await,
                wanted,
            )
        });
        let mut reads = reads.buffered(READS_CONCURRENT_MAX);
        let mut bytes = BytesMut::zeroed((range.end - range.start) as usize);
        while let Some((found, wanted)) = reads.next().await {
            let found = found.map_err(|error| (wanted[0].chunk, error.to_string()))?;
            for extent in wanted {
                let part = found
                    .exactly(extent.chunk_offset, extent.length)
                    .ok_or_else(|| (extent.chunk, "the replica is too short".to_string()))?;
                let at = (extent.file_offset - range.start) as usize;
                bytes[at..at + part.len()].copy_from_slice(&part);
            }
        }
        Ok(bytes.freeze())
    }

    /// Returns the session that owns new chunks, opening one if necessary.
    async fn own_session(&self) -> anyhow::Result<Arc<OwnSession>> {
        let mut own = self.session.lock().await;
        let term = self.read_path.context.consensus.term();
        if let Some(session) = own.as_ref().filter(|session| session.term == term) {
            return Ok(Arc::clone(session));
        }
        let session = OwnSession {
            id: SessionId(rand::random()),
            term,
            opened: Instant::now(),
            next_counter: AtomicU64::new(0),
        };
        let open = LogBody::OpenContentSession {
            session: session.id,
            description: DESCRIPTION.to_string(),
            key: SessionKey {
                secret: Sha256(rand::random()),
                certificate: None,
            },
        };
        match self.write_path.housekeep(open).await? {
            ApplyResult::Done => Ok(Arc::clone(own.insert(Arc::new(session)))),
            other => bail!("opening a session has an unexpected result: {other}"),
        }
    }

    /// Ends the session if it is unused and at least `age` old. Its referenced chunks are unaffected.
    pub(super) async fn end_session_after(&self, age: Duration) {
        let ended = self
            .session
            .lock()
            .await
            .take_if(|session| Arc::strong_count(session) == 1 && session.opened.elapsed() >= age);
        let Some(session) = ended else { return };
        for body in [
            LogBody::EndSession { session: session.id },
            LogBody::ForgetSession { session: session.id },
        ] {
            // If this is not committed, this leader or a later one ends the session after its timeout.
            if let Err(error) = self.write_path.housekeep(body).await {
                debug!(%error, "cannot end a session of this node; it will expire");
            }
        }
    }
}

/// Whether `next` follows `extent` so closely in the same chunk that both are read in one request.
fn is_nearby(extent: &Extent, next: &Extent) -> bool {
    let end = extent.chunk_offset + extent.length;
    extent.chunk == next.chunk && (end..=end.saturating_add(BLOCK_BYTES)).contains(&next.chunk_offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbours_in_one_chunk_are_read_together() {
        let extent = |file_offset, counter, chunk_offset, length| Extent {
            file_offset,
            length,
            chunk: ChunkId {
                session: SessionId(1),
                counter,
            },
            chunk_offset,
        };
        let extents = [
            extent(0, 1, 0, 10),
            extent(10, 1, 10, 5),
            extent(15, 1, 20, 5),
            extent(20, 2, 25, 5),
            extent(25, 1, 25, 5),
            extent(30, 1, 1 << 19, 5),
            extent(35, 1, 0, 5),
        ];
        let read: Vec<(u32, u32, usize)> = extents
            .chunk_by(is_nearby)
            .map(|run| {
                let last = run.last().unwrap();
                (run[0].chunk_offset, last.chunk_offset + last.length, run.len())
            })
            .collect();
        let far = 1 << 19;
        assert_eq!(
            read,
            [(0, 25, 3), (25, 30, 1), (25, 30, 1), (far, far + 5, 1), (0, 5, 1)]
        );
    }
}
