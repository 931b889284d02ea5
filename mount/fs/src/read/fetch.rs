//! Fetches committed data into the cache, cell by cell, for a read or ahead of it.
//!
//! A sequential reader fetches whole chunks, unless the cell is scattered ([`crate::caches::cell`]) and its chunks would not stay in
//! the cache until the rest of them is read. A random reader fetches blocks. If a mount token permits only parts of a chunk, a sequential
//! reader treats the cell as scattered, and a random reader clips the blocks to their extent.
//!
//! Invariant: these choices affect only the speed. A read gets the bytes of exactly the extents in its view.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use quorumfs_client::ChunkPart;
use quorumfs_proto::{Extent, FsError};

use super::{EXTENTS_PER_QUERY_MAX, Method, RangeView, Reads, clipped, extents_of};
use crate::caches::cell::{Gathered, cells, is_scattered};
use crate::readahead::Pattern;
use crate::write_buffer::CELL_BYTES;
use crate::{Cluster, OpenInode};

/// Concurrent fetches for one cell.
const CONCURRENT_FETCHES_MAX: usize = 16;

impl<C: Cluster> Reads<C> {
    /// Returns the committed data of `view` that is in `cell`, as pieces with their offsets in the file.
    pub(super) async fn read_cell(
        &self,
        node: &OpenInode<C>,
        view: &RangeView,
        cell: Range<u64>,
        method: Method,
    ) -> Result<Vec<(u64, Bytes)>, FsError> {
        let range = view.range.start.max(cell.start)..view.range.end.min(cell.end);
        let wanted = clipped(&view.extents, &range);
        let Some(start) = wanted.first().map(|first| first.file_offset) else {
            return Ok(Vec::new());
        };
        if let Some(bytes) = self.chunks.cached_cell(node.inode, &wanted) {
            return Ok(vec![(start, bytes)]);
        }
        let (mut pattern, mut scattered) = (Pattern::Random, None);
        if let Method::For(observed) = method {
            pattern = observed;
            let is_sequential = pattern == Pattern::Sequential;
            let fits_query = wanted.len() as u64 * CELL_BYTES
                <= u64::from(EXTENTS_PER_QUERY_MAX) * (range.end - range.start);
            if !self.chunks_fit(node) || self.is_restricted(&view.extents) {
                scattered = if is_sequential
                    && fits_query
                    && let Some(all) = Box::pin(self.cell_extents(node, &cell)).await?
                {
                    // The query may have shown that the chunks fit.
                    self.is_gathered(node, &all).then(|| clipped(&all, &cell))
                } else {
                    (wanted.len() > CONCURRENT_FETCHES_MAX && self.is_gathered(node, &view.extents))
                        .then(|| wanted.clone())
                };
            }
        }
        if let Some(extents) = scattered {
            match Box::pin(self.gather(node, extents))
                .await
                .map(|cell| cell.slice(&wanted))
            {
                Ok(Some(bytes)) => return Ok(vec![(start, bytes)]),
                // The extents have changed since the view was taken, or a chunk is corrupt that this read may not need.
                Ok(None) | Err(FsError::Io) => pattern = Pattern::Random,
                Err(error) => return Err(error),
            }
        }
        let (mut pieces, mut fetches) = (Vec::new(), Vec::new());
        for (extent, used_end) in &view.extents {
            let Some(part) = extent.within(range.clone()) else {
                continue;
            };
            match self
                .chunks
                .cached(part.chunk, part.chunk_offset..part.chunk_offset + part.length)
            {
                Some(bytes) => pieces.push((part.file_offset, bytes)),
                None => fetches.push((part, (*extent, *used_end))),
            }
        }
        let fetches = stream::iter(fetches).map(|(part, whole)| self.fetch(part, whole, pattern));
        pieces.extend(
            fetches
                .buffer_unordered(CONCURRENT_FETCHES_MAX)
                .try_collect::<Vec<_>>()
                .await?,
        );
        Ok(pieces)
    }

    /// Returns the extents of `cell`, unless that takes more than one query.
    async fn cell_extents(
        &self,
        node: &OpenInode<C>,
        cell: &Range<u64>,
    ) -> Result<Option<Vec<(Extent, u32)>>, FsError> {
        let cached = || extents_of(&node.state.lock(), cell);
        if let Ok(extents) = cached() {
            return Ok(Some(extents));
        }
        let _turn = node.extents_lock.lock().await;
        if let Err(from) = cached() {
            self.look_up_extents(node, from, EXTENTS_PER_QUERY_MAX).await?;
        }
        Ok(cached().ok())
    }

    async fn gather(&self, node: &OpenInode<C>, extents: Vec<Extent>) -> Result<Arc<Gathered>, FsError> {
        let get = |parts: Vec<ChunkPart>| async move { self.cluster.get_parts(&parts).await };
        let may_read = |part| self.cluster.may_read(part);
        self.chunks.gather(node.inode, extents, may_read, get).await
    }

    /// Returns the bytes of `part` of `extent`, and their offset in the file. The file uses its chunk up to `used_end`.
    async fn fetch(
        &self,
        part: Extent,
        (extent, used_end): (Extent, u32),
        pattern: Pattern,
    ) -> Result<(u64, Bytes), FsError> {
        let range = part.chunk_offset..part.chunk_offset + part.length;
        let get = |offset, length| self.cluster.get_chunk(part.chunk, offset, length);
        if self.is_restricted(&[(part, used_end)]) {
            let whole = ChunkPart {
                chunk: extent.chunk,
                offset: extent.chunk_offset,
                length: extent.length,
            };
            let bounds = if self.cluster.may_read(whole) {
                whole.offset..whole.offset + whole.length
            } else {
                range.clone()
            };
            let bytes = Box::pin(self.chunks.read_blocks(part.chunk, range, bounds, get)).await?;
            return Ok((part.file_offset, bytes));
        }
        let bytes = self
            .chunks
            .read(part.chunk, range, used_end, pattern, get)
            .await?;
        Ok((part.file_offset, bytes))
    }

    /// Fetches the data of `range` into the cache, in the background. If a fetch fails, the read that needs the chunk retries it
    /// and reports any error.
    pub(super) fn read_ahead(self: &Arc<Self>, node: &OpenInode<C>, range: Range<u64>) {
        let size = node.state.lock().committed_size();
        let range = range.start..range.end.min(size);
        if range.is_empty() {
            return;
        }
        let (reads, node) = (Arc::clone(self), Arc::clone(node));
        quorumfs_runtime::spawn(async move {
            for cell in cells(&range) {
                // With very many extents, readahead does not pay.
                let Ok(Some(mut extents)) = reads.cell_extents(&node, &cell).await else {
                    return;
                };
                let is_gathered = reads.is_gathered(&node, &extents);
                let (reads, node, range) = (Arc::clone(&reads), Arc::clone(&node), range.clone());
                quorumfs_runtime::spawn(async move {
                    if is_gathered {
                        return reads.ahead(reads.gather(&node, clipped(&extents, &cell))).await;
                    }
                    let mut chunks = HashSet::new();
                    extents.retain(|(extent, _)| {
                        extent.within(range.clone()).is_some() && chunks.insert(extent.chunk)
                    });
                    let fetch = |(extent, used_end): (Extent, u32)| {
                        reads.ahead(reads.fetch(
                            Extent { length: 1, ..extent },
                            (extent, used_end),
                            Pattern::Sequential,
                        ))
                    };
                    stream::iter(extents)
                        .for_each_concurrent(CONCURRENT_FETCHES_MAX, fetch)
                        .await;
                });
            }
        });
    }

    /// Runs one fetch of the readahead.
    async fn ahead<T>(&self, fetch: impl Future<Output = Result<T, FsError>>) {
        let _permit = self.readahead_permits.acquire().await;
        if let Err(error) = fetch.await {
            tracing::debug!(%error, "cannot fetch data ahead of its reader");
        }
    }

    /// Whether `extents` are better fetched as ranges than as whole chunks.
    fn is_gathered(&self, node: &OpenInode<C>, extents: &[(Extent, u32)]) -> bool {
        (!self.chunks_fit(node) && is_scattered(extents)) || self.is_restricted(extents)
    }

    /// Whether a chunk of `extents` cannot be read from its start, which is how the cache stores chunks.
    fn is_restricted(&self, extents: &[(Extent, u32)]) -> bool {
        extents.iter().any(|(extent, used_end)| {
            !self.cluster.may_read(ChunkPart {
                chunk: extent.chunk,
                offset: 0,
                length: *used_end,
            })
        })
    }

    /// Whether the file's chunks stay in the cache until a sequential reader has used most of their bytes.
    fn chunks_fit(&self, node: &OpenInode<C>) -> bool {
        let state = node.state.lock();
        state
            .extents
            .chunks_fit((self.cache_bytes / 4 * 3).min(2 * state.committed_size()))
    }
}
