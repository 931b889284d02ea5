//! Reads file data from this mount's dirty data, the chunk cache or any node, in that order.
//!
//! Futures that contact the cluster are boxed. The future of a read is moved several times before it runs,
//! and moving it with those futures inline would take longer than a cache hit.
//!
//! # Fetching
//!
//! Committed data is fetched into the cache, one chunk span at a time, for a read or ahead of it.
//!
//! A sequential reader fetches whole chunks, unless the chunk span is scattered
//! ([`crate::caches::chunk_span`]) and its chunks would not stay in the cache until the rest of them is
//! read. A random reader fetches blocks, clipped to their extent. If a mount token permits only parts of a
//! chunk, a sequential reader treats the chunk span as scattered.
//!
//! Invariant: these choices affect only the speed. A read gets the bytes of exactly the extents in its view.

pub(crate) mod seek;

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures::future::{FutureExt as _, try_join_all};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use quorumfs_client::ChunkPart;
use quorumfs_client::ClusterExt as _;
use quorumfs_proto::limits::FILE_BYTES_MAX;
use quorumfs_proto::query::ExtentsPage;
use quorumfs_proto::{Extent, FsError, Query};
use tokio::sync::Semaphore;

use crate::caches::chunk_span::{CHUNK_SPAN_BYTES, Gathered, chunk_spans, is_scattered};
use crate::caches::extent_cache::QUERY_EXTENTS_MAX;
use crate::caches::page_tail::{Order, Reader};
use crate::commit::Committer;
use crate::handles::{InodeState, OpenFile, SharedInode};
use crate::kernel::interrupt::{check_interrupted, interruptible};
use crate::metadata::Metadata;
use crate::mount::Mount;
use crate::pages::KernelPages;
use crate::readahead::{Budget, FETCH_BYTES, Observation, Pattern, ReadaheadLimits};
use crate::state::buffer::{self, DirtyPart, Scope};
use crate::write_back::WriteBack;
use crate::{OpenInode, Put};

/// Concurrent fetches for one chunk span.
const CONCURRENT_FETCHES_MAX: usize = 16;

/// Maximum number of attempts of a read that finds a chunk of the same extents missing. The pause below is
/// multiplied by the attempt number.
const READ_ATTEMPTS_MAX: u32 = 5;
const READ_RETRY_MS: u64 = 50;

/// After this many extent queries were outdated by this mount's own commits, a read takes the commit lock for
/// the next query.
const OUTDATED_LOOKUPS_MAX: u32 = 3;

/// Maximum number of retries of a short read because the size of the file has changed meanwhile.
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
    /// See [`is_overtaken`].
    is_overtaken: bool,
    /// The version of the committed data.
    version: u64,
    /// The requested range, clipped to the end of the file.
    range: Range<u64>,
    /// Dirty parts, oldest first.
    dirty: Vec<DirtyPart>,
    /// Committed extents, each with the end of the used part of its chunk. Empty if the dirty parts cover the
    /// range.
    extents: Vec<(Extent, u32)>,
}

/// Maximum number of concurrent readahead fetches per mount: enough to keep three nodes busy, with at most
/// 16 MiB in flight.
const READAHEAD_FETCHES_MAX: usize = 16;

/// Reads file data.
pub(crate) struct Reads {
    mount: Arc<Mount>,
    write_back: Arc<WriteBack>,
    committer: Arc<Committer>,
    metadata: Arc<Metadata>,
    pages: Arc<KernelPages>,
    readahead_permits: Semaphore,
    /// Locked after the readahead state of a handle.
    readahead_budget: Mutex<Budget>,
}

impl Reads {
    pub(crate) fn new(
        mount: Arc<Mount>,
        write_back: Arc<WriteBack>,
        committer: Arc<Committer>,
        metadata: Arc<Metadata>,
        pages: Arc<KernelPages>,
    ) -> Self {
        Reads {
            write_back,
            committer,
            metadata,
            pages,
            readahead_permits: Semaphore::new(READAHEAD_FETCHES_MAX),
            readahead_budget: Mutex::new(Budget::of_cache(mount.options.cache_bytes)),
            mount,
        }
    }

    /// Reads on behalf of the kernel, and records a short read for [`crate::caches::page_tail`].
    pub(crate) async fn read_current(
        self: &Arc<Self>,
        file: &OpenFile<Put>,
        offset: u64,
        length: u32,
        is_direct: bool,
        order: Order,
        reader: Reader,
    ) -> Result<Bytes, FsError> {
        let range = offset..offset.saturating_add(u64::from(length)).min(FILE_BYTES_MAX);
        let Observation { pattern, behind, .. } =
            self.observe(file, offset, length, ReadaheadLimits::default());
        if !is_direct && !behind.is_empty() {
            self.release_delivered(&file.open_inode, &behind);
        }
        if is_direct {
            // Another mount may have written since. Under a lease, this is a cache hit.
            let newest = self.metadata.attributes(file.open_inode.inode).await?;
            file.open_inode.update_attributes(&newest);
        }
        let mut retries = Retries::default();
        let (mut growth_retries, mut shrinks, mut can_shrink) = (0, 0, true);
        loop {
            let view = self.view(&file.open_inode, range.clone()).await?;
            if view.is_overtaken {
                Box::pin(self.set_overtaken_aside(&file.open_inode)).await?;
                continue;
            }
            let end = view.range.end;
            if offset == 0 && end > 0 {
                self.metadata
                    .prefetcher
                    .note_read(file.open_inode.inode, &clipped(&view.extents, &(0..1)));
            }
            let assembled = match self.cached(&view) {
                Some(bytes) => Ok(bytes),
                None => {
                    let method = retries.method(pattern);
                    let mut assembling =
                        Box::pin(interruptible(self.assemble(&file.open_inode, &view, method)));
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
                    {
                        let mut state = file.open_inode.state.lock();
                        // A larger size may have been reported, and its reader would take the missing bytes
                        // for zeros.
                        if state.size() > end && growth_retries < GROWTH_RETRIES_MAX {
                            growth_retries += 1;
                            continue;
                        }
                        if !(can_shrink
                            && state.has_cached_reads
                            && self.pages.may_exceed(file.open_inode.inode, state.size()))
                        {
                            if !file.flags.append {
                                state.tail.record_short_read(end, order);
                                state.tail.record_reader(reader, Instant::now());
                            }
                            return Ok(bytes);
                        }
                    }
                    shrinks += 1;
                    can_shrink = Box::pin(self.pages.shrink(&file.open_inode, reader)).await
                        && shrinks < GROWTH_RETRIES_MAX;
                }
                Err(FsError::Stale) => {
                    self.mount.leases.extents.forget(file.open_inode.inode);
                    Box::pin(retries.prepare(&file.open_inode, &view)).await?;
                }
                other => return other,
            }
        }
    }

    /// Retries the data that [`is_overtaken`], which moves it to the recovery directory. Fails if there is no
    /// space for that either, because a read would mix the file with data that will never be part of it.
    async fn set_overtaken_aside(&self, open_inode: &OpenInode) -> Result<(), FsError> {
        let _recorded = self.committer.commit(open_inode, Scope::Everything).await;
        check_interrupted()?;
        match is_overtaken(&open_inode.state.lock()) {
            true => Err(FsError::Io),
            false => Ok(()),
        }
    }

    /// Reads committed data of one of these content `versions`, or fails with [`FsError::Stale`].
    pub(crate) async fn read_at_version(
        self: &Arc<Self>,
        file: &OpenFile<Put>,
        versions: std::ops::RangeInclusive<u64>,
        offset: u64,
        length: u32,
        ahead: ReadaheadLimits,
    ) -> Result<Bytes, FsError> {
        let range = offset..offset.saturating_add(u64::from(length)).min(FILE_BYTES_MAX);
        let pattern = self.observe(file, offset, length, ahead).pattern;
        let mut retries = Retries::default();
        loop {
            let mut view = self.view(&file.open_inode, range.clone()).await?;
            if !view.dirty.is_empty() {
                // A query can show this version before the reply to the commit that made it arrives.
                drop(file.open_inode.lock_commits().await?);
                view = self.view(&file.open_inode, range.clone()).await?;
            }
            if !versions.contains(&view.version) || !view.dirty.is_empty() {
                return Err(FsError::Stale);
            }
            let method = retries.method(pattern);
            match interruptible(self.assemble(&file.open_inode, &view, method)).await {
                Err(FsError::Stale) => retries.prepare(&file.open_inode, &view).await?,
                other => return other,
            }
        }
    }

    /// Records a read, and starts the readahead that it calls for.
    fn observe(
        self: &Arc<Self>,
        file: &OpenFile<Put>,
        offset: u64,
        length: u32,
        ahead: ReadaheadLimits,
    ) -> Observation {
        let mut readahead = file.readahead.lock();
        let observation = readahead.observe(offset, length.into(), ahead, &mut self.readahead_budget.lock());
        drop(readahead);
        if !observation.ahead.is_empty() {
            self.read_ahead(&file.open_inode, observation.ahead.clone());
        }
        observation
    }

    /// Tells the cache that the kernel's page cache has the chunks in `range` now, except those that another
    /// part of the file may need.
    fn release_delivered(&self, open_inode: &OpenInode, range: &Range<u64>) {
        let extents = extents_of(&open_inode.state.lock(), range).unwrap_or_default();
        let file_bytes = open_inode.committed_size();
        for (extent, used_end) in extents {
            if extent.length == used_end && extent.file_end() <= range.end {
                self.mount.chunks.delivered(extent.chunk, file_bytes);
            }
        }
    }

    /// Returns a consistent view of `range`: its dirty parts and its extents, with no commit in between.
    async fn view(&self, open_inode: &OpenInode, range: Range<u64>) -> Result<RangeView, FsError> {
        {
            let state = open_inode.state.lock();
            if state.pending().held_append().is_none()
                && let Ok(view) = view_of(&state, range.clone())
            {
                return Ok(view);
            }
        }
        Box::pin(self.look_up_view(open_inode, range)).await
    }

    /// Like [`Self::view`], but queries the extents that are not cached.
    async fn look_up_view(&self, open_inode: &OpenInode, range: Range<u64>) -> Result<RangeView, FsError> {
        let mut outdated = 0;
        let mut last_version = None;
        loop {
            if open_inode.has_held_append() {
                // The offset of an append is known after its commit. A failure is recorded for the handles.
                let _recorded = self.committer.commit(open_inode, Scope::Sealed).await;
                check_interrupted()?;
                if let Some(awaiting) = open_inode.awaiting_space() {
                    return Err(awaiting.error);
                }
                continue;
            }
            let version = open_inode.state.lock().committed_version().unwrap_or(0);
            open_inode.await_own_change(version).await;
            let next_query = || {
                let state = open_inode.state.lock();
                let version = state.committed_version().unwrap_or(0);
                view_of(&state, range.clone()).map_err(|missing| state.extents.next_query(version, missing))
            };
            // Concurrent readers would fetch the same extents again, which matters only for large queries.
            let turn = match next_query() {
                Err((_, QUERY_EXTENTS_MAX)) => {
                    Some(interruptible(open_inode.extents_lock.lock().map(Ok)).await?)
                }
                _ => None,
            };
            if open_inode.has_held_append() {
                continue;
            }
            let (from, extents_max) = match next_query() {
                Ok(view) => return Ok(view),
                Err(query) => query,
            };
            // A change by another mount discards the earlier replies, so several small queries might never
            // cover the range.
            let (from, extents_max) = match last_version.replace(version) {
                Some(last) if last != version => (range.start, QUERY_EXTENTS_MAX),
                _ => (from, extents_max),
            };
            let is_current = if outdated < OUTDATED_LOOKUPS_MAX {
                self.look_up_extents(open_inode, from, extents_max).await?
            } else {
                drop(turn);
                self.write_back.commit_queue().await?;
                let _lock = open_inode.lock_commits().await?;
                // Bypass the write-back queue, whose commit may need this lock.
                let query = Query::extents(open_inode.inode, from, FILE_BYTES_MAX, QUERY_EXTENTS_MAX);
                self.keep_extents(
                    open_inode,
                    from,
                    interruptible(self.mount.cluster.ask(query)).await,
                )?
            };
            if !is_current {
                outdated += 1;
            }
        }
    }

    /// Queries attributes and extents from the offset `from` on. Returns whether the reply fits the newest
    /// version known, and only then caches the extents.
    pub(crate) async fn look_up_extents(
        &self,
        open_inode: &OpenInode,
        from: u64,
        extents_max: u32,
    ) -> Result<bool, FsError> {
        let query = Query::extents(open_inode.inode, from, FILE_BYTES_MAX, extents_max);
        let answer = self.metadata.ask(query).await;
        if let Ok(page) = &answer {
            open_inode.await_own_change(page.attributes.content_version).await;
        }
        self.keep_extents(open_inode, from, answer)
    }

    /// Like [`Self::look_up_extents`], for a reply that the caller has obtained.
    pub(crate) fn keep_extents(
        &self,
        open_inode: &OpenInode,
        from: u64,
        answer: Result<ExtentsPage, FsError>,
    ) -> Result<bool, FsError> {
        let ExtentsPage {
            attributes,
            extents,
            known_to,
        } = match answer {
            // The inode is open here.
            Err(FsError::NotFound) => return Err(FsError::Stale),
            page => page?,
        };
        if known_to <= from && from < attributes.size {
            tracing::error!(inode = %open_inode.inode, from, "the cluster returned extents that end before the requested offset");
            return Err(FsError::Io);
        }
        let mut state = open_inode.state.lock();
        state.update_attributes(&attributes);
        let version = attributes.content_version;
        let is_current = state
            .committed_version()
            .is_some_and(|current| current == version || state.extents.accepts_older(version, current));
        if is_current {
            // Nothing follows the end of the file, so a reply up to the end is complete.
            let to = if known_to >= attributes.size {
                FILE_BYTES_MAX
            } else {
                known_to
            };
            state.extents.store(version, from..to, extents);
        }
        drop(state);
        self.mount.open.bound_extents(open_inode);
        Ok(is_current)
    }

    /// Returns the bytes of `view` if a single cache entry contains them.
    fn cached(&self, view: &RangeView) -> Option<Bytes> {
        let [(extent, _)] = view.extents[..] else {
            return None;
        };
        let part = extent.within(view.range.clone())?;
        if !view.dirty.is_empty() || u64::from(part.length) != view.range.end - view.range.start {
            return None;
        }
        let range = part.chunk_offset..part.chunk_offset + part.length;
        self.mount.chunks.cached(part.chunk, range)
    }

    async fn assemble(
        &self,
        open_inode: &OpenInode,
        view: &RangeView,
        method: Method,
    ) -> Result<Bytes, FsError> {
        let RangeView { range, dirty, .. } = view;
        let reads = Vec::from_iter(
            chunk_spans(range).map(|chunk_span| self.read_chunk_span(open_inode, view, chunk_span, method)),
        );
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

    /// Returns the committed data of `view` that is in `chunk_span`, as pieces with their offsets in the
    /// file.
    async fn read_chunk_span(
        &self,
        open_inode: &OpenInode,
        view: &RangeView,
        chunk_span: Range<u64>,
        method: Method,
    ) -> Result<Vec<(u64, Bytes)>, FsError> {
        let range = view.range.start.max(chunk_span.start)..view.range.end.min(chunk_span.end);
        let wanted = clipped(&view.extents, &range);
        let Some(start) = wanted.first().map(|first| first.file_offset) else {
            return Ok(Vec::new());
        };
        if let Some(bytes) = self.mount.chunks.cached_chunk_span(open_inode.inode, &wanted) {
            return Ok(vec![(start, bytes)]);
        }
        let mut pattern = Pattern::ISOLATED;
        let mut scattered = None;
        if let Method::For(observed) = method {
            pattern = observed;
            let fits_query = wanted.len() as u64 * CHUNK_SPAN_BYTES
                <= u64::from(QUERY_EXTENTS_MAX) * (range.end - range.start);
            if matches!(pattern, Pattern::Random(_)) {
                scattered = (wanted.len() > CONCURRENT_FETCHES_MAX).then(|| wanted.clone());
            } else if !self.chunks_fit(open_inode) || self.is_restricted(&view.extents) {
                scattered = if pattern == Pattern::Sequential
                    && fits_query
                    && let Some(all) = Box::pin(self.chunk_span_extents(open_inode, &chunk_span)).await?
                {
                    // The query may have shown that the chunks fit.
                    self.is_gathered(open_inode, &all)
                        .then(|| clipped(&all, &chunk_span))
                } else {
                    (wanted.len() > CONCURRENT_FETCHES_MAX && self.is_gathered(open_inode, &view.extents))
                        .then(|| wanted.clone())
                };
            }
        }
        if let Some(extents) = scattered {
            match Box::pin(self.gather(open_inode, extents))
                .await
                .map(|gathered| gathered.slice(&wanted))
            {
                Ok(Some(bytes)) => return Ok(vec![(start, bytes)]),
                // The extents have changed since the view was taken, or a chunk is corrupt that this read may
                // not need.
                Ok(None) | Err(FsError::Io) => pattern = Pattern::ISOLATED,
                Err(error) => return Err(error),
            }
        }
        let mut pieces = Vec::new();
        let mut fetches = Vec::new();
        for (extent, used_end) in &view.extents {
            let Some(part) = extent.within(range.clone()) else {
                continue;
            };
            match self
                .mount
                .chunks
                .cached(part.chunk, part.chunk_offset..part.chunk_offset + part.length)
            {
                Some(bytes) => pieces.push((part.file_offset, bytes)),
                None => fetches.push((part, *extent, *used_end)),
            }
        }
        let fetches =
            stream::iter(fetches).map(|(part, extent, used_end)| self.fetch(part, extent, used_end, pattern));
        pieces.extend(
            fetches
                .buffer_unordered(CONCURRENT_FETCHES_MAX)
                .try_collect::<Vec<_>>()
                .await?,
        );
        Ok(pieces)
    }

    /// Returns the extents of `chunk_span`, unless that takes more than one query.
    async fn chunk_span_extents(
        &self,
        open_inode: &OpenInode,
        chunk_span: &Range<u64>,
    ) -> Result<Option<Vec<(Extent, u32)>>, FsError> {
        let cached = || extents_of(&open_inode.state.lock(), chunk_span);
        if let Ok(extents) = cached() {
            return Ok(Some(extents));
        }
        let _turn = open_inode.extents_lock.lock().await;
        if let Err(from) = cached() {
            self.look_up_extents(open_inode, from, QUERY_EXTENTS_MAX).await?;
        }
        Ok(cached().ok())
    }

    async fn gather(&self, open_inode: &OpenInode, extents: Vec<Extent>) -> Result<Arc<Gathered>, FsError> {
        let get = |parts: Vec<ChunkPart>| async move { self.mount.cluster.get_parts(&parts).await };
        let may_read = |part| self.mount.cluster.may_read(part);
        self.mount
            .chunks
            .gather(open_inode.inode, extents, may_read, get)
            .await
    }

    /// Returns the bytes of `part` of `extent`, and their offset in the file. The file uses its chunk up to
    /// `used_end`.
    async fn fetch(
        &self,
        part: Extent,
        extent: Extent,
        used_end: u32,
        pattern: Pattern,
    ) -> Result<(u64, Bytes), FsError> {
        let range = part.chunk_offset..part.chunk_offset + part.length;
        let get = |offset, length| self.mount.cluster.get_chunk(part.chunk, offset, length);
        let whole = ChunkPart {
            chunk: extent.chunk,
            offset: extent.chunk_offset,
            length: extent.length,
        };
        let of_extent = || {
            if self.mount.cluster.may_read(whole) {
                whole.offset..whole.offset + whole.length
            } else {
                range.clone()
            }
        };
        let (bounds, pattern) = match pattern {
            Pattern::Random(_) => (of_extent(), pattern),
            _ if self.is_restricted(&[(part, used_end)]) => (of_extent(), Pattern::Random(FETCH_BYTES[2])),
            _ => (0..used_end, pattern),
        };
        let bytes = self
            .mount
            .chunks
            .read(part.chunk, range, bounds, pattern, get)
            .await?;
        Ok((part.file_offset, bytes))
    }

    /// Fetches the data of `range` into the cache, in the background. If a fetch fails, the read that needs
    /// the chunk retries it and reports any error.
    fn read_ahead(self: &Arc<Self>, open_inode: &OpenInode, range: Range<u64>) {
        let size = open_inode.committed_size();
        let range = range.start..range.end.min(size);
        if range.is_empty() {
            return;
        }
        let reads = Arc::clone(self);
        let open_inode = Arc::clone(open_inode);
        // One task starts all fetches, because a hard disk must get the requests in order.
        quorumfs_runtime::spawn(async move {
            let reads = &reads;
            let open_inode = &open_inode;
            let range = &range;
            let with_extents = |chunk_span| async move {
                // With very many extents, readahead does not pay.
                let extents = reads.chunk_span_extents(open_inode, &chunk_span).await.ok()??;
                Some((chunk_span, extents))
            };
            stream::iter(Vec::from_iter(chunk_spans(range)))
                .then(with_extents)
                .scan((), |(), found| std::future::ready(found))
                .for_each_concurrent(None, |(chunk_span, extents)| {
                    reads.fetch_chunk_span_ahead(open_inode, chunk_span, extents, range)
                })
                .await;
        });
    }

    /// Fetches those `extents` of `chunk_span` that lie in `range`, or all of them if they are gathered.
    async fn fetch_chunk_span_ahead(
        &self,
        open_inode: &OpenInode,
        chunk_span: Range<u64>,
        mut extents: Vec<(Extent, u32)>,
        range: &Range<u64>,
    ) {
        if self.is_gathered(open_inode, &extents) {
            return self
                .ahead(self.gather(open_inode, clipped(&extents, &chunk_span)))
                .await;
        }
        let mut chunks = HashSet::new();
        extents.retain(|(extent, _)| extent.within(range.clone()).is_some() && chunks.insert(extent.chunk));
        let fetch = |(extent, used_end): (Extent, u32)| {
            self.ahead(self.fetch(
                Extent { length: 1, ..extent },
                extent,
                used_end,
                Pattern::Sequential,
            ))
        };
        stream::iter(extents)
            .for_each_concurrent(CONCURRENT_FETCHES_MAX, fetch)
            .await;
    }

    /// Runs one fetch of the readahead.
    async fn ahead<T>(&self, fetch: impl Future<Output = Result<T, FsError>>) {
        let _permit = self.readahead_permits.acquire().await;
        if let Err(error) = fetch.await {
            tracing::debug!(%error, "cannot fetch data ahead of its reader");
        }
    }

    /// Whether `extents` are better fetched as ranges than as whole chunks.
    fn is_gathered(&self, open_inode: &OpenInode, extents: &[(Extent, u32)]) -> bool {
        (!self.chunks_fit(open_inode) && is_scattered(extents)) || self.is_restricted(extents)
    }

    /// Whether a chunk of `extents` cannot be read from its start, which is how the cache stores chunks.
    fn is_restricted(&self, extents: &[(Extent, u32)]) -> bool {
        extents.iter().any(|(extent, used_end)| {
            !self.mount.cluster.may_read(ChunkPart {
                chunk: extent.chunk,
                offset: 0,
                length: *used_end,
            })
        })
    }

    /// Whether the file's chunks stay in the cache until a sequential reader has used most of their bytes.
    fn chunks_fit(&self, open_inode: &OpenInode) -> bool {
        let state = open_inode.state.lock();
        state
            .extents
            .chunks_fit((self.mount.options.cache_bytes / 4 * 3).min(2 * state.committed_size()))
    }
}

/// The attempts of one read that found a chunk missing, because the data has changed or has moved to other
/// chunks.
#[derive(Default)]
struct Retries {
    total: u32,
    /// The number of consecutive attempts with the extents `last`.
    unchanged: u32,
    last: Vec<Extent>,
}

impl Retries {
    /// Returns the method for the next attempt. A lost chunk must not fail the reads of its neighbours in the
    /// chunk span.
    fn method(&self, pattern: Pattern) -> Method {
        if self.unchanged > 1 {
            Method::Blocks
        } else {
            Method::For(pattern)
        }
    }

    /// Records a failed attempt, and forgets the extents of its chunk spans so that they are queried again.
    /// Fails if the chunk is lost.
    async fn prepare<Put>(&mut self, open_inode: &SharedInode<Put>, view: &RangeView) -> Result<(), FsError> {
        let extents = clipped(&view.extents, &view.range);
        self.unchanged = if extents == self.last {
            self.unchanged + 1
        } else {
            1
        };
        self.last = extents;
        self.total += 1;
        for chunk_span in chunk_spans(&view.range) {
            open_inode.state.lock().extents.forget(chunk_span);
        }
        if self.unchanged == READ_ATTEMPTS_MAX || self.total == MOVES_MAX {
            tracing::error!(inode = %open_inode.inode, offset = view.range.start, "no node has a chunk that the file references; check for unreachable nodes with `quorumfs status`");
            return Err(FsError::Io);
        }
        tracing::debug!(inode = %open_inode.inode, attempt = self.total, "no node has a chunk; the extents are queried again");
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

/// Returns the committed extents of `range`, each with the end of the used part of its chunk, or the first
/// offset whose extents are not cached.
fn extents_of<Put>(state: &InodeState<Put>, range: &Range<u64>) -> Result<Vec<(Extent, u32)>, u64> {
    let Some(committed) = &state.committed else {
        return Ok(Vec::new());
    };
    let range = range.start..range.end.min(state.committed_size()).max(range.start);
    let extents = state.extents.lookup(committed.content_version, range)?;
    let used = |extent| (extent, state.extents.chunk_end(&extent));
    Ok(extents.into_iter().map(used).collect())
}

/// Returns a view of `range`, or the first offset whose extents are not cached.
fn view_of<Put>(state: &InodeState<Put>, range: Range<u64>) -> Result<RangeView, u64> {
    let end = range.end.min(state.size());
    let range = range.start.min(end)..end;
    let dirty = state.pending().buffer().overlay(range.clone());
    let extents = if buffer::covers(&dirty, range.clone()) {
        Vec::new()
    } else {
        extents_of(state, &range)?
    };
    Ok(RangeView {
        version: state.committed_version().unwrap_or(0),
        is_overtaken: is_overtaken(state),
        range,
        dirty,
        extents,
    })
}

/// Whether another client has changed the file while data of this mount awaits space.
fn is_overtaken<Put>(state: &InodeState<Put>) -> bool {
    let awaiting = state.pending().awaiting_space();
    awaiting.is_some_and(|awaiting| state.committed_version() > Some(awaiting.content_version))
}
