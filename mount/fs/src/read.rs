//! Reads file data from this mount's dirty data, the chunk cache or any node, in that order.
//!
//! Futures that contact the cluster are boxed. The future of a read is moved several times before it runs, and moving it with those
//! futures inline would take longer than a cache hit.

mod fetch;

use std::ops::Range;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures::future::try_join_all;
use quorumfs_proto::chunk::Extent;
use quorumfs_proto::limits::FILE_BYTES_MAX;
use quorumfs_proto::query::ExtentsPage;
use quorumfs_proto::{FsError, Query};
use tokio::sync::Semaphore;

use crate::caches::cell::cells;
use crate::caches::chunk_cache::ChunkCache;
use crate::caches::page_tail::{Order, Reader};
use crate::commit::Committer;
use crate::commit_lock::lock_commits;
use crate::handles::{InodeState, LastByte, OpenFile, OpenFiles, Scope, SharedInode};
use crate::interrupt::{check_interrupted, interruptible};
use crate::metadata::Metadata;
use crate::readahead::{Observation, Pattern, ReadaheadLimits};
use crate::write_back::WriteBack;
use crate::write_buffer::{self, DirtyPart};
use crate::{Cluster, FsOptions, OpenInode, Put};

/// Maximum number of extents per query. They cover 2 GiB of sequentially written data, and take about 40 KiB on the wire.
const EXTENTS_PER_QUERY_MAX: u32 = 2048;

/// Maximum number of attempts of a read that finds a chunk of the same extents missing. The pause below is multiplied by the attempt
/// number.
const READ_ATTEMPTS_MAX: u32 = 5;
const READ_RETRY_MS: u64 = 50;

/// After this many extent queries were outdated by this mount's own commits, a read takes the commit lock for the next query.
const OUTDATED_LOOKUPS_MAX: u32 = 3;

/// Maximum number of retries of a short read because the file has grown meanwhile.
const GROWTH_RETRIES_MAX: u32 = 100;

/// Maximum number of attempts of a read whose data keeps moving to other chunks.
const MOVES_MAX: u32 = 100;

/// What a read fetches.
#[derive(Clone, Copy, Debug)]
enum Method {
    /// Whatever suits this access pattern.
    For(Pattern),
    /// Only blocks of the chunks that the read itself needs.
    Blocks,
}

/// The data of a range as of one moment.
#[derive(Debug)]
struct RangeView {
    /// The version of the committed data.
    version: u64,
    /// The requested range, clipped to the end of the file.
    range: Range<u64>,
    /// Dirty parts, oldest first.
    dirty: Vec<DirtyPart>,
    /// Committed extents, each with the end of the used part of its chunk. Empty if the dirty parts cover the range.
    extents: Vec<(Extent, u32)>,
}

/// Maximum number of concurrent readahead fetches per mount: enough to keep three nodes busy, with at most 16 MiB in flight.
const READAHEAD_FETCHES_MAX: usize = 16;

/// Reads file data, and owns the chunk cache.
pub(crate) struct Reads<C: Cluster> {
    cluster: Arc<C>,
    open: Arc<OpenFiles<Put<C>>>,
    write_back: Arc<WriteBack<C>>,
    committer: Arc<Committer<C>>,
    metadata: Arc<Metadata<C>>,
    chunks: ChunkCache,
    cache_bytes: u64,
    readahead_permits: Semaphore,
}

impl<C: Cluster> Reads<C> {
    pub(crate) fn new(
        cluster: &Arc<C>,
        open: &Arc<OpenFiles<Put<C>>>,
        write_back: &Arc<WriteBack<C>>,
        committer: &Arc<Committer<C>>,
        metadata: &Arc<Metadata<C>>,
        options: &FsOptions,
    ) -> Arc<Self> {
        Arc::new(Reads {
            cluster: Arc::clone(cluster),
            open: Arc::clone(open),
            write_back: Arc::clone(write_back),
            committer: Arc::clone(committer),
            metadata: Arc::clone(metadata),
            chunks: ChunkCache::new(options.cache_bytes),
            cache_bytes: options.cache_bytes,
            readahead_permits: Semaphore::new(READAHEAD_FETCHES_MAX),
        })
    }

    /// Reads on behalf of the kernel, and records a short read for [`crate::caches::page_tail`].
    pub(crate) async fn read_current(
        self: &Arc<Self>,
        file: &OpenFile<Put<C>>,
        offset: u64,
        length: u32,
        order: Order,
        reader: Reader,
    ) -> Result<Bytes, FsError> {
        let range = offset..offset.saturating_add(u64::from(length)).min(FILE_BYTES_MAX);
        let observation = self.observe(file, offset, length, ReadaheadLimits::default());

        if file.flags.direct {
            // Another mount may have written since. Under a lease, this is a cache hit.
            let newest = self.metadata.ask(Query::attributes(file.node.inode)).await?;
            file.node.state.lock().update_attributes(&newest);
        }
        let (mut retries, mut growth_retries) = (Retries::default(), 0);
        loop {
            let view = self.view(&file.node, range.clone()).await?;
            let end = view.range.end;
            let assembled = match self.cached(&view) {
                Some(bytes) => Ok(bytes),
                None => {
                    let method = retries.method(observation.pattern);
                    let mut assembling = Box::pin(interruptible(self.assemble(&file.node, &view, method)));
                    match futures::poll!(&mut assembling) {
                        Poll::Ready(assembled) => assembled,
                        Poll::Pending => {
                            file.readahead.lock().note_wait();
                            assembling.await
                        }
                    }
                }
            };
            match assembled {
                Ok(bytes) if end < range.end => {
                    let mut state = file.node.state.lock();
                    // A larger size may have been reported, and its reader would take the missing bytes for zeros.
                    if state.size() > end && growth_retries < GROWTH_RETRIES_MAX {
                        growth_retries += 1;
                        continue;
                    }
                    if !file.flags.append {
                        state.tail.record_short_read(end, order);
                        state.tail.record_reader(reader, Instant::now());
                    }

                    return Ok(bytes);
                }
                Err(FsError::Stale) => Box::pin(retries.prepare(&file.node, &view)).await?,
                other => return other,
            }
        }
    }

    /// Reads committed data of exactly this content `version`, or fails with [`FsError::Stale`].
    pub(crate) async fn read_at_version(
        self: &Arc<Self>,
        file: &OpenFile<Put<C>>,
        version: u64,
        offset: u64,
        length: u32,
        ahead: ReadaheadLimits,
    ) -> Result<Bytes, FsError> {
        let range = offset..offset.saturating_add(u64::from(length)).min(FILE_BYTES_MAX);
        let observation = self.observe(file, offset, length, ahead);
        let mut retries = Retries::default();
        loop {
            let mut view = self.view(&file.node, range.clone()).await?;
            if !view.dirty.is_empty() {
                // A query can show this version before the reply to the commit that made it arrives.
                drop(lock_commits(&file.node).await?);
                view = self.view(&file.node, range.clone()).await?;
            }
            if view.version != version || !view.dirty.is_empty() {
                return Err(FsError::Stale);
            }
            let method = retries.method(observation.pattern);
            match interruptible(self.assemble(&file.node, &view, method)).await {
                Err(FsError::Stale) => retries.prepare(&file.node, &view).await?,
                other => return other,
            }
        }
    }

    /// Records a read and starts the readahead that it calls for.
    fn observe(
        self: &Arc<Self>,
        file: &OpenFile<Put<C>>,
        offset: u64,
        length: u32,
        ahead: ReadaheadLimits,
    ) -> Observation {
        let observation = file.readahead.lock().observe(offset, u64::from(length), ahead);
        if !observation.ahead.is_empty() {
            self.read_ahead(&file.node, observation.ahead.clone());
        }
        observation
    }

    /// Returns a consistent view of `range`: its dirty parts and its extents, with no commit in between.
    async fn view(&self, node: &OpenInode<C>, range: Range<u64>) -> Result<RangeView, FsError> {
        let known = {
            let state = node.state.lock();
            match state.held_append {
                Some(_) => None,
                None => view_of(&state, range.clone()).ok(),
            }
        };
        match known {
            Some(view) => Ok(view),
            None => Box::pin(self.look_up_view(node, range)).await,
        }
    }

    /// Like [`Self::view`], but queries the extents that are not cached.
    async fn look_up_view(&self, node: &OpenInode<C>, range: Range<u64>) -> Result<RangeView, FsError> {
        let mut outdated = 0;
        loop {
            if node.state.lock().held_append.is_some() {
                // The offset of an append is known after its commit. A failure is recorded for the handles.
                let _recorded = self.committer.commit(node, Scope::Sealed).await;
                check_interrupted().await?;
                continue;
            }
            let from = match view_of(&node.state.lock(), range.clone()) {
                Ok(view) => return Ok(view),
                Err(from) => from,
            };
            let is_current = if outdated < OUTDATED_LOOKUPS_MAX {
                self.look_up_extents(node, from, EXTENTS_PER_QUERY_MAX).await?
            } else {
                self.write_back.commit_queue().await?;
                let _lock = lock_commits(node).await?;
                // Bypass the write-back queue, whose commit may need this lock.
                let query = Query::extents(node.inode, from, FILE_BYTES_MAX, EXTENTS_PER_QUERY_MAX);
                self.keep_extents(node, from, interruptible(self.cluster.ask(query)).await)?
            };
            if !is_current {
                outdated += 1;
            }
        }
    }

    /// Queries attributes and extents from the offset `from` on. Returns whether the reply is of the newest version known, and only
    /// then caches the extents.
    pub(crate) async fn look_up_extents(
        &self,
        node: &OpenInode<C>,
        from: u64,
        extents_max: u32,
    ) -> Result<bool, FsError> {
        let query = Query::extents(node.inode, from, FILE_BYTES_MAX, extents_max);
        self.keep_extents(node, from, self.metadata.ask(query).await)
    }

    /// Like [`Self::look_up_extents`], for a reply that the caller has obtained.
    pub(crate) fn keep_extents(
        &self,
        node: &OpenInode<C>,
        from: u64,
        answer: Result<ExtentsPage, FsError>,
    ) -> Result<bool, FsError> {
        let ExtentsPage {
            attributes,
            extents,
            known_to,
        } = answer.map_err(stale_if_missing)?;
        if known_to <= from && from < attributes.size {
            tracing::error!(inode = %node.inode, from, "the cluster returned extents that end before the requested offset");
            return Err(FsError::Io);
        }
        let mut state = node.state.lock();
        state.update_attributes(&attributes);
        let is_current = state
            .committed
            .as_ref()
            .is_some_and(|committed| committed.content_version == attributes.content_version);
        if is_current {
            // Nothing follows the end of the file, so a reply up to the end is complete.
            let to = if known_to >= attributes.size {
                FILE_BYTES_MAX
            } else {
                known_to
            };
            state.extents.store(attributes.content_version, from..to, extents);
        }
        drop(state);
        self.open.bound_extents(node);
        Ok(is_current)
    }

    /// Returns the last byte of the file, or `None` if it cannot be read or an application on this mount can write to the file's
    /// pages.
    pub(crate) async fn last_byte(&self, node: &OpenInode<C>) -> Option<LastByte> {
        for _ in 0..READ_ATTEMPTS_MAX {
            let version_and_size = |state: &InodeState<Put<C>>| {
                let committed = state.committed.as_ref()?;
                let is_read_only = state.page_writers == 0 && state.buffer.is_clean();
                is_read_only.then_some((committed.content_version, committed.size))
            };
            let (version, size) = {
                let state = node.state.lock();
                let newest = version_and_size(&state)?;
                if let Some(held) = &state.held_append {
                    // The last byte of a held append is known without a commit.
                    let (version, size) = newest;
                    let at = size + held.bytes() as u64 - 1;
                    let byte = *held.second.last().or(held.first.last())?;
                    return Some(LastByte { version, at, byte });
                }
                if let Some(last) = state.last_appended
                    && (last.version, last.at + 1) == newest
                {
                    return Some(last);
                }
                newest
            };
            let range = size.checked_sub(1)?..size;
            let view = self.view(node, range.clone()).await.ok()?;
            if view.range != range || version_and_size(&node.state.lock()) != Some((version, size)) {
                continue;
            }
            let bytes = match self.assemble(node, &view, Method::Blocks).await {
                Err(FsError::Stale) => {
                    node.state.lock().extents.clear();
                    continue;
                }
                read => read.ok()?,
            };
            let (at, byte) = (range.start, *bytes.first()?);
            return Some(LastByte { version, at, byte });
        }
        None
    }

    /// Returns the bytes of `view` if a single cache entry contains them.
    fn cached(&self, view: &RangeView) -> Option<Bytes> {
        let [(extent, _)] = view.extents[..] else {
            return None;
        };
        let part = extent
            .within(view.range.clone())
            .filter(|_| view.dirty.is_empty())?;
        if u64::from(part.length) != view.range.end - view.range.start {
            return None;
        }
        let range = part.chunk_offset..part.chunk_offset + part.length;
        self.chunks.cached(part.chunk, range)
    }

    async fn assemble(
        &self,
        node: &OpenInode<C>,
        view: &RangeView,
        method: Method,
    ) -> Result<Bytes, FsError> {
        let RangeView { range, dirty, .. } = view;
        let reads = Vec::from_iter(cells(range).map(|cell| self.read_cell(node, view, cell, method)));
        let mut fetched = Vec::from_iter(try_join_all(reads).await?.into_iter().flatten());
        let length = (range.end - range.start) as usize;
        if dirty.is_empty() && fetched.len() == 1 && fetched[0].1.len() == length {
            return Ok(fetched.swap_remove(0).1);
        }
        let mut bytes = BytesMut::zeroed(length);
        let dirty = dirty.iter().map(|part| (part.offset, part.bytes.clone()));
        for (offset, part) in fetched.into_iter().chain(dirty) {
            let at = (offset - range.start) as usize;
            bytes[at..at + part.len()].copy_from_slice(&part);
        }
        Ok(bytes.freeze())
    }

    pub(crate) fn chunks(&self) -> &ChunkCache {
        &self.chunks
    }
}

/// The attempts of one read that found a chunk missing, because the data has changed or has moved to other chunks.
#[derive(Default)]
struct Retries {
    total: u32,
    /// The number of consecutive attempts with the extents `last`.
    unchanged: u32,
    last: Vec<Extent>,
}

impl Retries {
    /// Returns the method for the next attempt. A lost chunk must not fail the reads of its neighbours in the cell.
    fn method(&self, pattern: Pattern) -> Method {
        if self.unchanged > 1 {
            Method::Blocks
        } else {
            Method::For(pattern)
        }
    }

    /// Records a failed attempt, and clears the cached extents so that they are queried again. Fails if the chunk is lost.
    async fn prepare<Put>(&mut self, node: &SharedInode<Put>, view: &RangeView) -> Result<(), FsError> {
        let extents = clipped(&view.extents, &view.range);
        self.unchanged = if extents == self.last {
            self.unchanged + 1
        } else {
            1
        };
        (self.last, self.total) = (extents, self.total + 1);
        node.state.lock().extents.clear();
        if self.unchanged == READ_ATTEMPTS_MAX || self.total == MOVES_MAX {
            tracing::error!(inode = %node.inode, offset = view.range.start, "no node has a chunk that the file references; check for unreachable nodes with `quorumfs status`");
            return Err(FsError::Io);
        }
        tracing::debug!(inode = %node.inode, attempt = self.total, "no node has a chunk; the extents are queried again");
        if self.unchanged > 1 {
            tokio::time::sleep(Duration::from_millis(READ_RETRY_MS * u64::from(self.unchanged))).await;
        }
        Ok(())
    }
}

/// Returns the parts of `extents` that are in `range`.
fn clipped(extents: &[(Extent, u32)], range: &Range<u64>) -> Vec<Extent> {
    extents
        .iter()
        .filter_map(|(extent, _)| extent.within(range.clone()))
        .collect()
}

/// Returns the committed extents of `range`, each with the end of the used part of its chunk, or the first offset whose extents are
/// not cached.
fn extents_of<Put>(state: &InodeState<Put>, range: &Range<u64>) -> Result<Vec<(Extent, u32)>, u64> {
    let Some(committed) = &state.committed else {
        return Ok(Vec::new());
    };
    let range = range.start..range.end.min(committed.size).max(range.start);
    let extents = state.extents.lookup(committed.content_version, range)?;
    let used = |extent| (extent, state.extents.chunk_end(&extent));
    Ok(extents.into_iter().map(used).collect())
}

/// Returns a view of `range`, or the first offset whose extents are not cached.
fn view_of<Put>(state: &InodeState<Put>, range: Range<u64>) -> Result<RangeView, u64> {
    let (size, version) = state
        .committed
        .as_ref()
        .map_or((0, 0), |committed| (committed.size, committed.content_version));
    let end = range.end.min(size.max(state.buffer.end()));
    let range = range.start.min(end)..end;
    let dirty = state.buffer.overlay(range.clone());
    let extents = if write_buffer::covers(&dirty, range.clone()) {
        Vec::new()
    } else {
        extents_of(state, &range)?
    };
    Ok(RangeView {
        version,
        range,
        dirty,
        extents,
    })
}

/// Maps a missing inode to a stale one, because it is open here.
fn stale_if_missing(error: FsError) -> FsError {
    match error {
        FsError::NotFound => FsError::Stale,
        other => other,
    }
}
