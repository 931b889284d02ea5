//! An in-memory cache of chunk data, limited by its total size.
//!
//! For a sequential reader a chunk is fetched and cached as one entry (from its start to the last byte that
//! the file uses); for a random reader as one entry per fetch. Each entry is an allocation of its own, so its
//! weight is the memory it takes. Concurrent readers of the same bytes share one fetch. Scattered data is
//! cached by its position in the file instead, one entry per chunk span.
//!
//! Chunks are immutable, so entries are never stale. This module must not know files or the network: its
//! caller passes the fetch.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};
use quorumfs_client::ChunkPart;
use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use quorumfs_proto::{ChunkId, Extent, FsError, InodeNumber};
use quorumfs_reports::statistics::CacheStatistics;

use super::chunk_span::{CHUNK_SPAN_BYTES, Gathered, parts_of};
use crate::readahead::{FETCH_BYTES, HEAD_BYTES, Pattern};

/// The entry size for which the cache's tables are dimensioned. They grow if the entries are smaller.
const TYPICAL_ENTRY_BYTES: u32 = 64 << 10;

/// Files up to this size are fetched whole, also ahead of their use, and stay cached after this mount has
/// written them.
pub const SMALL_FILE_BYTES_MAX: u64 = 256 << 10;

/// Share of the cache for entries that were used more than once. The rest must hold the readahead of several
/// readers.
const HOT_SHARE: f64 = 0.5;

/// Maximum number of cached chunks that the kernel has too.
const DELIVERED_MAX: usize = 16 << 10;

/// Bytes of one shard: large enough that the largest entry is a small part of it.
const SHARD_BYTES: u64 = 32 << 20;

/// Memory of an entry in addition to its bytes.
const ENTRY_OVERHEAD_BYTES: u64 = 128;

/// How often a reader retries when the shared entry is too short, before it fetches the bytes without the
/// cache.
const SHORT_ENTRIES_MAX: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Span {
    /// The chunk from its start.
    Whole,
    /// The chunk from this offset, which is a multiple of one of [`FETCH_BYTES`] or the start of an extent.
    Block(u32),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Key {
    Chunk(ChunkId, Span),
    /// The chunk span with this number in a file.
    ChunkSpan(InodeNumber, u64),
}

#[derive(Clone, Debug)]
enum Entry {
    Chunk(Bytes),
    ChunkSpan(Arc<Gathered>),
}

impl Entry {
    /// Returns `range` of the entry of a chunk, if it is long enough.
    fn range(&self, range: Range<usize>) -> Option<Bytes> {
        match self {
            Entry::Chunk(bytes) if bytes.len() >= range.end => Some(bytes.slice(range)),
            _ => None,
        }
    }

    fn extents(&self, wanted: &[Extent]) -> Option<Bytes> {
        match self {
            Entry::ChunkSpan(gathered) => gathered.slice(wanted),
            Entry::Chunk(_) => None,
        }
    }
}

#[derive(Clone, Debug)]
struct ByteWeighter;

impl Weighter<Key, Entry> for ByteWeighter {
    fn weight(&self, _: &Key, entry: &Entry) -> u64 {
        let bytes = match entry {
            Entry::Chunk(bytes) => bytes.len(),
            Entry::ChunkSpan(gathered) => gathered.memory_bytes(),
        };
        bytes as u64 + ENTRY_OVERHEAD_BYTES
    }
}

#[derive(Debug)]
pub struct ChunkCache {
    lookups: AtomicU64,
    fetches: AtomicU64,
    entries: Cache<Key, Entry, ByteWeighter>,
    /// The chunks that the kernel has too, oldest first.
    delivered: Mutex<VecDeque<ChunkId>>,
}

impl ChunkCache {
    pub fn new(bytes_max: u64) -> ChunkCache {
        let options = OptionsBuilder::new()
            .estimated_items_capacity((bytes_max / u64::from(TYPICAL_ENTRY_BYTES)).max(64) as usize)
            .weight_capacity(bytes_max)
            .shards((bytes_max / SHARD_BYTES).max(1) as usize)
            .hot_allocation(HOT_SHARE)
            .build()
            .expect("both capacities are given");
        ChunkCache {
            lookups: AtomicU64::new(0),
            fetches: AtomicU64::new(0),
            delivered: Mutex::default(),
            entries: Cache::with_options(
                options,
                ByteWeighter,
                DefaultHashBuilder::default(),
                DefaultLifecycle::default(),
            ),
        }
    }

    /// Returns hits, misses and cached bytes. A read that shares a fetch counts as a hit.
    pub fn statistics(&self) -> CacheStatistics {
        let misses = self.fetches.load(Ordering::Relaxed);
        CacheStatistics {
            hits: self.lookups.load(Ordering::Relaxed).saturating_sub(misses),
            misses,
            bytes: self.bytes(),
        }
    }

    /// Returns the bytes `range` of `chunk` if one entry has all of them.
    pub fn cached(&self, chunk: ChunkId, range: Range<u32>) -> Option<Bytes> {
        self.cached_from(chunk, range, 0)
    }

    /// Like [`Self::cached`], for blocks that were clipped to begin at `lowest`.
    fn cached_from(&self, chunk: ChunkId, range: Range<u32>, lowest: u32) -> Option<Bytes> {
        let blocks = FETCH_BYTES.map(|bytes| (range.start - range.start % bytes).max(lowest));
        let found = [(Span::Whole, 0)]
            .into_iter()
            .chain(blocks.map(|start| (Span::Block(start), start)))
            .find_map(|(span, start)| {
                let in_entry = (range.start - start) as usize..(range.end - start) as usize;
                self.entries.get(&Key::Chunk(chunk, span))?.range(in_entry)
            })?;
        self.lookups.fetch_add(1, Ordering::Relaxed);
        Some(found)
    }

    /// Whether the data of `extents`, the beginning of the file `inode`, is cached. Does not count as a use.
    pub(crate) fn has_head(&self, inode: InodeNumber, extents: &[Extent]) -> bool {
        let is_in_chunk = |extent: &Extent| {
            let entry = self.entries.peek(&Key::Chunk(extent.chunk, Span::Whole));
            matches!(entry, Some(Entry::Chunk(bytes)) if bytes.len() >= (extent.chunk_offset + extent.length) as usize)
        };
        extents.iter().all(is_in_chunk)
            || self
                .entries
                .peek(&Key::ChunkSpan(inode, 0))
                .is_some_and(|gathered| gathered.extents(extents).is_some())
    }

    /// Stores the data of `extents`, which lie in the first chunk span of the file `inode`, from their
    /// `parts`.
    pub(crate) fn keep_head(&self, inode: InodeNumber, extents: Vec<Extent>, parts: Vec<(ChunkPart, Bytes)>) {
        self.fetches.fetch_add(1, Ordering::Relaxed);
        self.lookups.fetch_add(1, Ordering::Relaxed);
        match &parts[..] {
            [(ChunkPart { chunk, offset: 0, .. }, bytes)] => self.keep(*chunk, bytes),
            _ => self.entries.insert(
                Key::ChunkSpan(inode, 0),
                Entry::ChunkSpan(Arc::new(Gathered::new(extents, |_| None, parts))),
            ),
        }
    }

    /// Stores the first `bytes` of `chunk`. They are copied, because they may be part of a much larger
    /// allocation.
    pub(crate) fn keep(&self, chunk: ChunkId, bytes: &[u8]) {
        let key = Key::Chunk(chunk, Span::Whole);
        if self
            .entries
            .peek(&key)
            .is_none_or(|entry| entry.range(0..bytes.len()).is_none())
        {
            self.entries
                .insert(key, Entry::Chunk(Bytes::copy_from_slice(bytes)));
        }
    }

    /// Records that the kernel has all of `chunk`, which then leaves the cache before other entries. Until
    /// then it saves a fetch if another mount changes a part of its file, because the kernel drops all pages.
    /// That does not hold for a file that is larger than the cache, so its chunks leave at once.
    pub(crate) fn delivered(&self, chunk: ChunkId, file_bytes: u64) {
        // Unlike `remove`, this spares a fetch in progress, which belongs to another reader.
        let remove = |chunk| self.entries.remove_if(&Key::Chunk(chunk, Span::Whole), |_| true);
        let capacity = self.entries.capacity();
        if file_bytes > capacity {
            return drop(remove(chunk));
        }
        let mut delivered = self.delivered.lock();
        delivered.push_back(chunk);
        while (self.bytes() > capacity / 4 * 3 || delivered.len() > DELIVERED_MAX)
            && let Some(oldest) = delivered.pop_front()
        {
            remove(oldest);
        }
    }

    /// Returns the bytes `range` of `chunk`, from the cache or from one `fetch(offset, length)`. No byte
    /// outside `bounds` is fetched. Unless `pattern` is random, they must begin with the chunk.
    ///
    /// # Errors
    /// Those of `fetch`; [`FsError::Io`] if it returns too few bytes.
    pub async fn read<Fetching: Future<Output = Result<Bytes, FsError>>>(
        &self,
        chunk: ChunkId,
        range: Range<u32>,
        bounds: Range<u32>,
        pattern: Pattern,
        fetch: impl Fn(u32, u32) -> Fetching,
    ) -> Result<Bytes, FsError> {
        debug_assert!(
            bounds.start <= range.start && range.end <= bounds.end && bounds.end <= CHUNK_BYTES_MAX
        );
        if let Some(bytes) = self.cached_from(chunk, range.clone(), bounds.start) {
            return Ok(bytes);
        }
        let blocks = |bytes: u32| {
            let start = (range.start - range.start % bytes).max(bounds.start);
            (Span::Block(start), range.end.next_multiple_of(bytes))
        };
        let (span, end) = match pattern {
            Pattern::Sequential => (Span::Whole, bounds.end),
            Pattern::Head if bounds.end <= TYPICAL_ENTRY_BYTES => (Span::Whole, bounds.end),
            Pattern::Head if u64::from(range.end) <= HEAD_BYTES => (Span::Whole, 2 * range.end),
            Pattern::Head => blocks(TYPICAL_ENTRY_BYTES),
            Pattern::Random(bytes) => blocks(bytes),
        };
        self.read_entry(chunk, span, range, end.min(bounds.end), &fetch)
            .await
    }

    /// Returns `range` (offsets in the chunk) of the entry for `span`, which is fetched up to `end`.
    async fn read_entry<Fetching: Future<Output = Result<Bytes, FsError>>>(
        &self,
        chunk: ChunkId,
        span: Span,
        range: Range<u32>,
        end: u32,
        fetch: &impl Fn(u32, u32) -> Fetching,
    ) -> Result<Bytes, FsError> {
        let start = match span {
            Span::Whole => 0,
            Span::Block(start) => start,
        };
        let in_entry = (range.start - start) as usize..(range.end - start) as usize;
        self.lookups.fetch_add(1, Ordering::Relaxed);
        let mut head = Bytes::new();
        for _ in 0..SHORT_ENTRIES_MAX {
            let fetched = async {
                self.fetches.fetch_add(1, Ordering::Relaxed);
                let from = start + head.len() as u32;
                let tail = fetch(from, end - from).await?;
                let bytes = if head.is_empty() {
                    tail
                } else {
                    Bytes::from([&head[..], &tail[..]].concat())
                };
                Ok::<Entry, FsError>(Entry::Chunk(bytes))
            };
            let key = Key::Chunk(chunk, span);
            let entry = self.entries.get_or_insert_async(&key, fetched).await?;
            if let Some(bytes) = entry.range(in_entry.clone()) {
                return Ok(bytes);
            }
            // It was fetched for an extent that ends earlier in the same chunk. The fetch of the rest is
            // shared again.
            if let Entry::Chunk(bytes) = entry {
                head = bytes;
            }
            self.entries
                .remove_if(&key, |held| held.range(in_entry.clone()).is_none());
        }
        let bytes = fetch(start, end - start).await?;
        if bytes.len() < in_entry.end {
            tracing::error!(%chunk, requested_bytes = end - start, returned_bytes = bytes.len(), "a node returned fewer bytes of a chunk than requested");
            return Err(FsError::Io);
        }
        Ok(bytes.slice(in_entry))
    }

    /// Returns the bytes from the first to the last of `wanted`, which lie in one chunk span, if they have
    /// been gathered.
    pub(crate) fn cached_chunk_span(&self, inode: InodeNumber, wanted: &[Extent]) -> Option<Bytes> {
        let key = Key::ChunkSpan(inode, wanted.first()?.file_offset / CHUNK_SPAN_BYTES);
        let bytes = self.entries.get(&key)?.extents(wanted)?;
        self.lookups.fetch_add(1, Ordering::Relaxed);
        Some(bytes)
    }

    /// Returns the data of `extents`, which lie in one chunk span, from the cache or from `fetch`.
    pub(crate) async fn gather<Fetching>(
        &self,
        inode: InodeNumber,
        extents: Vec<Extent>,
        may_read: impl Fn(ChunkPart) -> bool,
        fetch: impl FnOnce(Vec<ChunkPart>) -> Fetching,
    ) -> Result<Arc<Gathered>, FsError>
    where
        Fetching: Future<Output = Result<Vec<Bytes>, FsError>>,
    {
        let key = Key::ChunkSpan(
            inode,
            extents
                .first()
                .map_or(0, |first| first.file_offset / CHUNK_SPAN_BYTES),
        );
        self.lookups.fetch_add(1, Ordering::Relaxed);
        let mut outdated = None;
        let vacancy = loop {
            match self.entries.get_value_or_guard_async(&key).await {
                Ok(Entry::ChunkSpan(gathered)) if gathered.slice(&extents).is_some() => return Ok(gathered),
                // The chunk span has been written to or compacted since.
                Ok(entry) => {
                    outdated = Some(entry);
                    self.entries
                        .remove_if(&key, |held| held.extents(&extents).is_none());
                }
                Err(vacancy) => break vacancy,
            }
        };
        let kept = |extent: &Extent| outdated.as_ref()?.extents(&[*extent]);
        let changed = Vec::from_iter(extents.iter().copied().filter(|extent| kept(extent).is_none()));
        let mut parts = Vec::new();
        let mut missing = Vec::new();
        for part in parts_of(&changed, may_read) {
            match self.cached(part.chunk, part.offset..part.offset + part.length) {
                Some(bytes) => parts.push((part, bytes)),
                None => missing.push(part),
            }
        }
        self.fetches.fetch_add(1, Ordering::Relaxed);
        let fetched = fetch(missing.clone()).await?;
        parts.extend(missing.into_iter().zip(fetched));
        let gathered = Arc::new(Gathered::new(extents, kept, parts));
        // This fails only if the key has been removed meanwhile.
        let _ = vacancy.insert(Entry::ChunkSpan(Arc::clone(&gathered)));
        Ok(gathered)
    }

    pub fn bytes(&self) -> u64 {
        self.entries.weight()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use quorumfs_proto::SessionId;

    fn chunk(counter: u64) -> ChunkId {
        ChunkId {
            session: SessionId(1),
            counter,
        }
    }

    fn content(offset: u32, length: u32) -> Bytes {
        (offset..offset + length)
            .map(|at| (at / 7) as u8)
            .collect::<Vec<u8>>()
            .into()
    }

    #[tokio::test]
    async fn both_patterns_return_the_same_bytes_and_fetch_them_once() {
        let fetches = Mutex::new(Vec::new());
        let fetch = |offset, length| {
            fetches.lock().push((offset, length));
            async move { Ok(content(offset, length)) }
        };
        for pattern in [Pattern::ISOLATED, Pattern::Head, Pattern::Sequential] {
            let cache = ChunkCache::new(64 << 20);
            fetches.lock().clear();
            for range in [0..10, 65_000..200_000, 300_000..300_001] {
                let expected = content(range.start, range.len() as u32);
                for _ in 0..2 {
                    let read = cache
                        .read(chunk(1), range.clone(), 0..300_001, pattern, fetch)
                        .await;
                    assert_eq!(read.as_ref(), Ok(&expected));
                }
                assert_eq!(cache.cached(chunk(1), range), Some(expected));
            }
            let expected = match pattern {
                Pattern::Sequential => vec![(0, 300_001)],
                Pattern::Head => vec![(0, 20), (20, 299_981)],
                Pattern::Random(_) => vec![(0, 4096), (61_440, 139_264), (299_008, 993)],
            };
            assert_eq!(*fetches.lock(), expected);
        }
    }

    #[tokio::test]
    async fn an_entry_that_ends_too_early_is_extended() {
        let cache = ChunkCache::new(64 << 20);
        let fetch = |offset, length| async move { Ok(content(offset, length)) };
        cache
            .read(chunk(1), 0..10, 0..10, Pattern::Sequential, fetch)
            .await
            .unwrap();
        let later = cache
            .read(chunk(1), 5..50, 0..60, Pattern::Sequential, fetch)
            .await;
        assert_eq!(later, Ok(content(5, 45)));
    }

    #[tokio::test]
    async fn blocks_are_cached_within_their_bounds() {
        let cache = ChunkCache::new(64 << 20);
        let fetches = Mutex::new(Vec::new());
        let fetch = |offset, length| {
            fetches.lock().push((offset, length));
            async move { Ok(content(offset, length)) }
        };
        for at in [65_500, 1000, 69_900] {
            let read = cache
                .read(
                    chunk(1),
                    at..at + 100,
                    1000..70_000,
                    Pattern::Random(65_536),
                    fetch,
                )
                .await;
            assert_eq!(read, Ok(content(at, 100)));
        }
        assert_eq!(*fetches.lock(), [(1000, 69_000)]);
        assert_eq!(cache.cached(chunk(1), 0..10), None);
    }

    #[tokio::test]
    async fn only_the_new_extents_of_a_chunk_span_are_fetched() {
        let cache = ChunkCache::new(64 << 20);
        let mut extents = Vec::new();
        for number in 0..3_u32 {
            extents.push(Extent {
                file_offset: u64::from(number) * 100,
                length: 100,
                chunk: chunk(number.into()),
                chunk_offset: number * 100,
            });
            let fetch = |parts: Vec<ChunkPart>| async move {
                assert_eq!(parts.len(), 1);
                Ok(vec![content(parts[0].offset, parts[0].length)])
            };
            let gathered = cache
                .gather(InodeNumber(2), extents.clone(), |_| true, fetch)
                .await
                .unwrap();
            assert_eq!(gathered.slice(&extents), Some(content(0, (number + 1) * 100)));
        }
    }

    #[tokio::test]
    async fn a_failed_fetch_is_not_cached() {
        let cache = ChunkCache::new(64 << 20);
        let fails = |_, _| async { Err(FsError::Stale) };
        assert_eq!(
            cache.read(chunk(1), 0..10, 0..10, Pattern::ISOLATED, fails).await,
            Err(FsError::Stale)
        );
        let fetch = |offset, length| async move { Ok(content(offset, length)) };
        assert_eq!(
            cache.read(chunk(1), 0..10, 0..10, Pattern::ISOLATED, fetch).await,
            Ok(content(0, 10))
        );
    }

    #[tokio::test]
    async fn its_size_is_bounded() {
        let cache = ChunkCache::new(16 << 20);
        for counter in 0..100 {
            let fetch = |_, length: u32| async move { Ok(Bytes::from(vec![0; length as usize])) };
            cache
                .read(chunk(counter), 0..1, 0..1 << 20, Pattern::Sequential, fetch)
                .await
                .unwrap();
            assert!(cache.bytes() <= 16 << 20);
        }
        assert!(cache.bytes() >= 8 << 20, "and uses them");
    }
}
