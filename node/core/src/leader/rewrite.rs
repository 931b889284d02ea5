//! Extent compaction on the leader, in the background and on demand.
//!
//! Small appends leave a file with one extent and one chunk per write. `apply` marks such files ([`View::fragmented`]). The
//! background loop finds runs of adjacent extents ([`View::runs`]), stores each run as one chunk on f + 1 voters (P2), and proposes
//! [`LogBody::Rewrite`]. Applications see no change, so no lease is recalled. The rewrite is rejected if the extents have changed
//! since they were read, which makes concurrent writes safe. A client that has cached the old extents finds their chunks gone and
//! looks the extents up again.
//!
//! Every client mutation passes through [`Rewriter::mutate`]. If it would replace more extents than one command may, the extents are
//! compacted and the mutation is proposed again.
//!
//! The new chunks belong to a session of this node. The session is short-lived, because freeing unlinked files waits for every live
//! session.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use quorumfs_proto::call::Mutation;
use quorumfs_proto::limits::BLOCK_BYTES;
use quorumfs_proto::{
    Chunk, ChunkBody, ChunkId, ClientResponse, Extent, FsError, InodeNumber, NewChunk, Refusal, SessionId,
    Sha256,
};
use tracing::{debug, info, warn};

use crate::leader::read::ReadPath;
use crate::leader::sessions::SessionTracker;
use crate::leader::write::WritePath;
use crate::rate::Pacer;
use quorumfs_consensus::Consensus;
use quorumfs_metadata::{
    ApplyResult, COMMAND_FREED_EXTENTS_MAX, Failure, LogBody, MetadataStore, Run, RunTerms, Runs, SessionKey,
    TooFragmented, View,
};

/// Interval between checks for fragmented files.
const CHECK_INTERVAL_MS: u64 = 2_000;
/// Bytes of data rewritten per second in the background.
const REWRITE_BYTES_PER_S: u64 = 8 << 20;
/// Fixed number of bytes that each command is charged against the rate limit. This bounds the number of commands for runs of tiny
/// extents.
const COMMAND_COST_BYTES: u64 = 256 << 10;
/// Number of fragmented files listed at a time.
const FILES_PER_ROUND_MAX: usize = 64;
/// Bounds on the delay before a file is searched again, and the ratio of that delay to the duration of the search. The delay keeps
/// large, constantly changing files from being searched all the time.
const DEFER_MS_MIN: u64 = 5_000;
const DEFER_MS_MAX: u64 = 600_000;
const DEFER_PER_SEARCH: u32 = 20;
/// Minimum delay for a file whose small extents are in recent snapshots. Extents added during the delay are still compacted before
/// the next snapshot.
const DEFER_RECENT_MS: u64 = 20_000;
/// Bytes of one file rewritten before the other files have their turn.
const TURN_BYTES_MAX: u64 = 256 << 20;
/// Pause after one page of extents, as a multiple of the time to read it.
const PAUSE_PER_PAGE: u32 = 3;
/// Maximum number of postponed files. Beyond that, the list is cleared and all files are examined again.
const DEFERRED_FILES_MAX: usize = 4096;
/// Lifetime of a session of this node.
const SESSION_LIFE_MS: u64 = 10_000;
/// Extents of a run read concurrently.
const READS_CONCURRENT_MAX: usize = 16;
/// Maximum time spent on one mutation before its client is told to retry.
const COMBINE_MS_MAX: u64 = 20_000;
/// The human-readable description of the session.
const DESCRIPTION: &str = "rewriting of fragmented files";

/// Compacts fragmented files.
pub struct Rewriter {
    consensus: Consensus,
    metadata: Arc<MetadataStore>,
    write_path: Arc<WritePath>,
    read_path: Arc<ReadPath>,
    sessions: Arc<SessionTracker>,
    session: tokio::sync::Mutex<Option<Arc<OwnSession>>>,
    /// Ensures that extents are compacted for only one mutation at a time.
    combining: tokio::sync::Mutex<()>,
    pace: Mutex<Pacer>,
}

/// A session of this node.
struct OwnSession {
    id: SessionId,
    term: u64,
    opened: Instant,
    next_counter: AtomicU64,
}

impl OwnSession {
    fn is_due(&self) -> bool {
        self.opened.elapsed() >= Duration::from_millis(SESSION_LIFE_MS)
    }
}

/// The result of rewriting a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rewritten {
    Done,
    /// The file has changed in that range.
    Overtaken,
}

impl Rewriter {
    /// Creates a rewriter; it does nothing in the background before [`Rewriter::run`].
    pub fn new(
        consensus: Consensus,
        metadata: Arc<MetadataStore>,
        write_path: Arc<WritePath>,
        read_path: Arc<ReadPath>,
        sessions: Arc<SessionTracker>,
    ) -> Arc<Rewriter> {
        Arc::new(Rewriter {
            consensus,
            metadata,
            write_path,
            read_path,
            sessions,
            session: tokio::sync::Mutex::new(None),
            combining: tokio::sync::Mutex::new(()),
            pace: Mutex::new(Pacer::new(REWRITE_BYTES_PER_S)),
        })
    }

    /// Applies a client's mutation, compacting extents first if necessary.
    pub async fn mutate(&self, mutation: Mutation) -> ClientResponse {
        let may_be_too_fragmented = mutation
            .command
            .signatures()
            .any(|signature| signature.content.is_some());
        let again = may_be_too_fragmented.then(|| mutation.clone());
        let mut fragmented = match self.write_path.mutate(mutation).await {
            Ok(reply) => return reply,
            Err(fragmented) => fragmented,
        };
        let Some(mutation) = again else {
            let inode = fragmented.inode;
            return Refusal::unavailable(format!(
                "inode {inode} has too many extents to be changed by one command"
            ))
            .into();
        };
        let unavailable = |fragmented: TooFragmented, why: &str| {
            let inode = fragmented.inode;
            Refusal::unavailable(format!(
                "the extents of inode {inode} must be compacted first{why}"
            ))
            .into()
        };
        let deadline = Instant::now() + Duration::from_millis(COMBINE_MS_MAX);
        while Instant::now() < deadline {
            if let Err(reason) = self.combine_extents(fragmented, deadline).await {
                warn!(inode = %fragmented.inode, reason, "cannot compact the extents that block a write");
                return unavailable(fragmented, &format!(": {reason}"));
            }
            match self.write_path.mutate(mutation.clone()).await {
                Ok(reply) => return reply,
                Err(again) => fragmented = again,
            }
        }
        unavailable(fragmented, "")
    }

    /// Makes one compaction pass over the extents that block a mutation.
    async fn combine_extents(&self, fragmented: TooFragmented, deadline: Instant) -> Result<(), String> {
        let _turn = self.combining.lock().await;
        let TooFragmented { inode, from, to } = fragmented;
        let mut at = from;
        let mut extents = 0;
        while Instant::now() < deadline {
            let found = match self.runs(inode, at, to, RunTerms::Any).await? {
                // The file is gone; the mutation gets that as its result.
                None => return Ok(()),
                Some(found) => found,
            };
            if found.has_cuts {
                let extents_max = COMMAND_FREED_EXTENTS_MAX;
                let step = LogBody::ReclaimUnlinked { inode, extents_max };
                self.write_path
                    .housekeep(step)
                    .await
                    .map_err(|error| error.to_string())?;
                continue;
            }
            extents += found.extents;
            for run in &found.runs {
                self.rewrite(inode, run).await?;
            }
            match found.goes_on_at {
                Some(next) => at = next,
                None => break,
            }
        }
        info!(%inode, from, to, extents, "compacted the extents that blocked a write");
        Ok(())
    }

    /// Compacts fragmented files while this node leads. Never returns.
    pub async fn run(self: Arc<Self>) {
        let mut deferred = HashMap::new();
        loop {
            tokio::time::sleep(Duration::from_millis(CHECK_INTERVAL_MS)).await;
            if !self.consensus.is_leader() {
                deferred.clear();
                continue;
            }
            if let Err(reason) = self.round(&mut deferred).await {
                // A disk may be full, or another node leads by now: the next round tries again.
                debug!(
                    reason,
                    "cannot rewrite fragmented files now; the next round tries again"
                );
            }
            self.end_session_if(|_| true).await;
        }
    }

    /// Examines each file that is marked as fragmented.
    async fn round(&self, deferred: &mut HashMap<InodeNumber, Instant>) -> Result<(), String> {
        let mut after = None;
        loop {
            let noted = self
                .read_metadata(move |view| view.fragmented(after, FILES_PER_ROUND_MAX))
                .await?;
            let Some(last) = noted.last() else { return Ok(()) };
            after = Some(*last);
            let now = Instant::now();
            deferred.retain(|_, until| *until > now);
            if deferred.len() > DEFERRED_FILES_MAX {
                deferred.clear();
            }
            for inode in noted {
                if deferred.contains_key(&inode) {
                    continue;
                }
                if !self.consensus.is_leader() {
                    return Ok(());
                }
                let began = Instant::now();
                let defer_ms_min = self.rewrite_file(inode).await.unwrap_or_else(|reason| {
                    // A problem with one file must not stop the rewriting of others.
                    debug!(%inode, reason, "cannot rewrite a fragmented file now; a later round tries again");
                    DEFER_MS_MIN
                });
                let defer = (began.elapsed() * DEFER_PER_SEARCH).clamp(
                    Duration::from_millis(defer_ms_min),
                    Duration::from_millis(DEFER_MS_MAX),
                );
                deferred.insert(inode, Instant::now() + defer);
            }
        }
    }

    /// Compacts the worthwhile runs of one file, or clears its mark if there are none. Returns the minimum delay until the next
    /// search, in milliseconds.
    async fn rewrite_file(&self, inode: InodeNumber) -> Result<u64, String> {
        let (mut at, mut through_version) = (0, None);
        let (mut rewritten, mut turn_bytes, mut has_recent) = (0, 0, false);
        loop {
            let began = Instant::now();
            let Some(found) = self.runs(inode, at, u64::MAX, RunTerms::Worthwhile).await? else {
                // The file was deleted, so clear its mark regardless of the version.
                return self.settle(inode, u64::MAX).await.map(|()| DEFER_MS_MIN);
            };
            let pause = began.elapsed() * PAUSE_PER_PAGE;
            if found.has_cuts {
                return Ok(DEFER_MS_MIN);
            }
            // Use the version of the first page, because the search may have missed later changes.
            let through = *through_version.get_or_insert(found.content_version);
            has_recent |= found.has_recent;
            for run in &found.runs {
                let bytes = run.to() - run.from() + COMMAND_COST_BYTES;
                turn_bytes += bytes;
                let wait = self.pace.lock().take(Instant::now(), bytes);
                tokio::time::sleep(wait).await;
                self.end_session_if(OwnSession::is_due).await;
                if self.rewrite(inode, run).await? == Rewritten::Done {
                    rewritten += run.extents.len();
                }
            }
            match found.goes_on_at {
                Some(_) if turn_bytes >= TURN_BYTES_MAX => return Ok(DEFER_MS_MIN),
                Some(next) => at = next,
                None if rewritten > 0 || !found.runs.is_empty() => {
                    debug!(%inode, extents = rewritten, "small extents were compacted");
                    return Ok(DEFER_MS_MIN);
                }
                None if has_recent => return Ok(DEFER_RECENT_MS),
                None => return self.settle(inode, through).await.map(|()| DEFER_MS_MIN),
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn settle(&self, inode: InodeNumber, through_version: u64) -> Result<(), String> {
        let settle = LogBody::Settle {
            inode,
            through_version,
        };
        let settled = self.write_path.housekeep(settle).await;
        settled.map(|_| ()).map_err(|error| error.to_string())
    }

    /// Reads a run, stores it as one chunk, and replaces the extents.
    async fn rewrite(&self, inode: InodeNumber, run: &Run) -> Result<Rewritten, String> {
        let Some(payload) = self.read(run).await? else {
            return Ok(Rewritten::Overtaken);
        };
        let session = self.own_session().await?;
        self.sessions.in_use(session.id);
        let id = ChunkId {
            session: session.id,
            counter: session.next_counter.fetch_add(1, Ordering::Relaxed),
        };
        let created = quorumfs_runtime::blocking(move || Chunk::new(id, payload));
        let stored = created.await.map_err(|panic| panic.to_string())?;
        let stored = stored.map_err(|bad| bad.to_string())?;
        let chunk = NewChunk {
            id,
            length: stored.length(),
            sha256: stored.sha256(),
            body: ChunkBody::Stored,
        };
        self.write_path
            .put_chunk(stored, None)
            .await
            .map_err(|error| error.to_string())?;
        let body = LogBody::Rewrite {
            inode,
            from: run.from(),
            extents: run.replaced,
            digest: run.digest,
            chunk,
        };
        match self.write_path.commit_with_chunk(body, id).await {
            Ok(ApplyResult::Done) => Ok(Rewritten::Done),
            Ok(ApplyResult::Outcome(Err(FsError::Stale))) => Ok(Rewritten::Overtaken),
            Ok(other) => {
                self.forget_session().await;
                Err(format!("the rewrite has an unexpected result: {other}"))
            }
            Err(error) => {
                self.forget_session().await;
                Err(error.to_string())
            }
        }
    }

    /// Reads the bytes of a run, with zeros for holes; `None` if a chunk is gone because the file has changed.
    async fn read(&self, run: &Run) -> Result<Option<bytes::Bytes>, String> {
        let read = |wanted: ReadRange| async move {
            let chunk = wanted.chunk();
            let (offset, length) = (wanted.offset, wanted.end - wanted.offset);
            let range = self.read_path.chunk(chunk, offset, length).await;
            let range = range.map_err(|error| (chunk, error.to_string()))?;
            let parts = wanted.extents.into_iter().map(|extent| {
                let bytes = range.exactly(extent.chunk_offset, extent.length);
                bytes.map(|bytes| (extent, bytes))
            });
            let parts: Option<Vec<(Extent, bytes::Bytes)>> = parts.collect();
            parts.ok_or_else(|| (chunk, "the replica is too short".to_string()))
        };
        let parts = futures::stream::iter(read_ranges(&run.extents))
            .map(read)
            .buffered(READS_CONCURRENT_MAX)
            .try_collect::<Vec<_>>()
            .await;
        let parts = match parts {
            Ok(parts) => parts,
            Err((chunk, reason)) => {
                let named = self.read_metadata(move |view| view.chunk(chunk)).await?;
                return match named {
                    None => Ok(None),
                    Some(_) => Err(format!("cannot read chunk {chunk}: {reason}")),
                };
            }
        };
        let mut bytes = BytesMut::zeroed((run.to() - run.from()) as usize);
        for (extent, part) in parts.into_iter().flatten() {
            let at = (extent.file_offset - run.from()) as usize;
            bytes[at..at + part.len()].copy_from_slice(&part);
        }
        Ok(Some(bytes.freeze()))
    }

    async fn runs(
        &self,
        inode: InodeNumber,
        from: u64,
        to: u64,
        terms: RunTerms,
    ) -> Result<Option<Runs>, String> {
        self.read_metadata(move |view| match view.runs(inode, from, to, terms) {
            Ok(found) => Ok(Some(found)),
            Err(Failure::Rejected(_)) => Ok(None),
            Err(fault) => Err(fault),
        })
        .await
    }

    /// Reads the metadata on a blocking thread.
    async fn read_metadata<T: Send + 'static>(
        &self,
        read: impl FnOnce(&View) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, String> {
        let metadata = self.metadata.clone();
        let result = quorumfs_runtime::blocking(move || read(&metadata.view()?)).await;
        match result {
            Ok(found) => found.map_err(|fault| fault.to_string()),
            Err(panic) => Err(panic.to_string()),
        }
    }

    /// Returns the session that owns new chunks, opening one if necessary.
    async fn own_session(&self) -> Result<Arc<OwnSession>, String> {
        let mut own = self.session.lock().await;
        let term = self.consensus.term();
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
        match self.write_path.housekeep(open).await {
            Ok(ApplyResult::Done) => Ok(Arc::clone(own.insert(Arc::new(session)))),
            Ok(other) => Err(format!("opening a session has an unexpected result: {other}")),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Ends the session if it is unused and `should_end` returns true. Its referenced chunks are unaffected.
    async fn end_session_if(&self, should_end: impl FnOnce(&OwnSession) -> bool) {
        let mut own = self.session.lock().await;
        let ends = own
            .as_ref()
            .is_some_and(|session| Arc::strong_count(session) == 1 && should_end(session));
        let Some(session) = own.take_if(|_| ends) else {
            return;
        };
        drop(own);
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

    /// Abandons the session and lets it expire, because its last command had an unknown or unexpected result.
    async fn forget_session(&self) {
        *self.session.lock().await = None;
    }
}

/// A range of one chunk that covers several nearby extents and is read in one request.
struct ReadRange {
    /// Offset in the chunk.
    offset: u32,
    end: u32,
    /// At least one extent.
    extents: Vec<Extent>,
}

impl ReadRange {
    fn chunk(&self) -> ChunkId {
        self.extents[0].chunk
    }
}

fn read_ranges(extents: &[Extent]) -> Vec<ReadRange> {
    let mut read_ranges: Vec<ReadRange> = Vec::new();
    for extent in extents {
        let end = extent.chunk_offset + extent.length;
        match read_ranges.last_mut() {
            Some(last)
                if last.chunk() == extent.chunk
                    && (last.end..=last.end.saturating_add(BLOCK_BYTES)).contains(&extent.chunk_offset) =>
            {
                last.end = end;
                last.extents.push(*extent);
            }
            _ => read_ranges.push(ReadRange {
                offset: extent.chunk_offset,
                end,
                extents: vec![*extent],
            }),
        }
    }
    read_ranges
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
        let read: Vec<(u32, u32, usize)> = read_ranges(&extents)
            .into_iter()
            .map(|range| (range.offset, range.end, range.extents.len()))
            .collect();
        let far = 1 << 19;
        assert_eq!(
            read,
            [(0, 25, 3), (25, 30, 1), (25, 30, 1), (far, far + 5, 1), (0, 5, 1)]
        );
    }
}
