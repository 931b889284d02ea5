//! The extents of one file at one version of its data.
//!
//! Invariants: extents are disjoint; all are of the same version; an unknown range is never taken for a hole. The size is bounded by
//! [`EXTENTS_MAX`]: beyond that, only the ranges around the newest reply are kept. The caches of all files of a mount share one count
//! ([`ExtentCount`]), and the caller clears other caches if it is exceeded.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound::{self, Excluded, Included};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorumfs_proto::limits::FILE_BYTES_MAX;
use quorumfs_proto::{ChunkId, Extent};

use super::cell::dense_chunk_bytes;

/// Maximum number of cached extents per file, unless a single read needs more. They cover 16 GiB of full chunks in about 1 MiB.
pub const EXTENTS_MAX: usize = 16_384;

/// How much of the file before the newest reply stays cached at the limit. It equals the largest read, which may need several
/// replies.
const KEPT_BEFORE_BYTES: u64 = 1 << 20;

/// The number of extents before the newest reply that stay as well, because a reader is that far behind its readahead.
const KEPT_BEFORE_EXTENTS: usize = 6144;

/// Minimum number of extents from which the layout of a part of a file is judged.
const SAMPLE_EXTENTS_MIN: usize = 1024;

/// Memory of an extent, with its share of the other maps.
const EXTENT_COST_BYTES: usize = 128;

/// Maximum memory for the extents of all files of a mount, enough for 256 GiB of full chunks.
const MOUNT_BYTES_MAX: usize = 32 << 20;

/// The number of extents in all caches of a mount. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct ExtentCount(Arc<AtomicUsize>);

impl ExtentCount {
    /// Whether the caches of the mount hold too many extents.
    pub fn is_exceeded(&self) -> bool {
        self.extents() > MOUNT_BYTES_MAX / EXTENT_COST_BYTES
    }

    /// Whether at most half of the limit is used.
    pub fn is_half_free(&self) -> bool {
        self.extents() <= MOUNT_BYTES_MAX / EXTENT_COST_BYTES / 2
    }

    fn extents(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// The share of one cache in the count.
#[derive(Debug, Default)]
struct CountShare {
    count: ExtentCount,
    extents: usize,
}

impl CountShare {
    fn set(&mut self, extents: usize) {
        // The difference wraps around, and so does the addition.
        let added = extents.wrapping_sub(self.extents);
        self.count.0.fetch_add(added, Ordering::Relaxed);
        self.extents = extents;
    }
}

impl Drop for CountShare {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// The cached extents of a file.
#[derive(Debug, Default)]
pub struct ExtentCache {
    count_share: CountShare,
    version: u64,
    extents: BTreeMap<u64, Extent>,
    /// Ranges in which all extents are known, start to end; disjoint and not adjacent.
    known: BTreeMap<u64, u64>,
    /// The end of the used part of each chunk, as far as seen.
    chunk_ends: HashMap<ChunkId, u32>,
    /// The result of [`dense_chunk_bytes`] for the newest reply that was large or complete.
    dense_chunk_bytes: Option<u64>,
}

impl ExtentCache {
    /// Creates an empty cache that adds to `count`.
    pub fn with_count(count: &ExtentCount) -> ExtentCache {
        ExtentCache {
            count_share: CountShare {
                count: count.clone(),
                extents: 0,
            },
            ..ExtentCache::default()
        }
    }

    /// Removes everything and frees the memory.
    pub fn clear(&mut self) {
        self.extents = BTreeMap::new();
        self.known = BTreeMap::new();
        self.chunk_ends = HashMap::new();
        self.dense_chunk_bytes = None;
        self.update_count();
    }

    /// Sets this cache's share of the count.
    fn update_count(&mut self) {
        self.count_share
            .set(self.extents.len().max(self.chunk_ends.len()));
    }

    /// Returns the offset up to which the file is known to use the extent's chunk, so that a chunk with many extents is fetched once.
    pub fn chunk_end(&self, extent: &Extent) -> u32 {
        let end = extent.chunk_offset + extent.length;
        self.chunk_ends
            .get(&extent.chunk)
            .map_or(end, |known_end| end.max(*known_end))
    }

    /// Whether the chunks around the newest reply are known to be mostly in use, and to have at most `bytes_max` in total.
    pub fn chunks_fit(&self, bytes_max: u64) -> bool {
        self.dense_chunk_bytes.is_some_and(|bytes| bytes <= bytes_max)
    }

    /// Returns the extents that overlap `range` at `version`.
    ///
    /// # Errors
    /// The offset of the first byte whose extents are unknown.
    pub fn lookup(&self, version: u64, range: Range<u64>) -> Result<Vec<Extent>, u64> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let known_to = self
            .known
            .range(..=range.start)
            .next_back()
            .map_or(0, |(_, end)| *end);
        if version != self.version || known_to <= range.start {
            return Err(range.start);
        }
        if known_to < range.end {
            return Err(known_to);
        }
        let first = self
            .extents
            .range(..=range.start)
            .next_back()
            .map_or(range.start, |(offset, _)| *offset);
        let extents = self.extents.range(first..range.end).map(|(_, extent)| *extent);
        Ok(extents.filter(|extent| extent.file_end() > range.start).collect())
    }

    /// Returns all extents of a file of `size` bytes at `version`, if they are known and at most `count_max`.
    pub fn all(&self, version: u64, size: u64, count_max: usize) -> Option<Vec<Extent>> {
        (self.extents.len() <= count_max).then(|| self.lookup(version, 0..size).ok())?
    }

    /// Stores the cluster's reply for `range` at `version`; `extents` may extend beyond the range.
    pub fn store(&mut self, version: u64, range: Range<u64>, extents: Vec<Extent>) {
        if version != self.version {
            self.clear();
            self.version = version;
        }
        if range.is_empty() {
            return;
        }
        if self.extents.len() + extents.len() > EXTENTS_MAX {
            let mut before = self
                .extents
                .range(..range.start.saturating_sub(KEPT_BEFORE_BYTES));
            let kept_from = before
                .nth_back(KEPT_BEFORE_EXTENTS)
                .map_or(0, |(offset, _)| *offset);
            self.forget(0..kept_from);
            self.forget(range.end..u64::MAX);
        }
        let is_whole_file = range == (0..FILE_BYTES_MAX);
        if extents.len() >= SAMPLE_EXTENTS_MIN || is_whole_file {
            self.dense_chunk_bytes = dense_chunk_bytes(&extents, is_whole_file);
        }
        self.cut(range.clone());
        for extent in extents {
            if let Some(extent) = extent.within(range.clone()) {
                self.add(extent);
            }
        }
        self.mark_known(range);
        self.update_count();
    }

    /// Applies a command of this mount that wrote `extents`; where they overlap, the later one wins. The command must be the only
    /// change between content versions `after - 1` and `after`. A cache of any other version is cleared.
    pub fn patch(&mut self, after: u64, extents: &[Extent]) {
        if self.version >= after {
            return; // A reply that includes the change arrived first.
        }
        if self.version + 1 != after || self.extents.len() + extents.len() > EXTENTS_MAX {
            self.clear();
            self.version = after;
            return;
        }
        self.dense_chunk_bytes = None;
        self.version = after;
        for extent in extents {
            let range = extent.file_offset..extent.file_end();
            self.cut(range.clone());
            self.add(*extent);
            self.mark_known(range);
        }
        self.update_count();
    }

    fn add(&mut self, extent: Extent) {
        self.extents.insert(extent.file_offset, extent);
        if self.chunk_ends.len() > 2 * EXTENTS_MAX.max(self.extents.len()) {
            // The map still contains chunks that were overwritten.
            self.chunk_ends.clear();
        }
        let known_end = self.chunk_ends.entry(extent.chunk).or_default();
        *known_end = (*known_end).max(extent.chunk_offset + extent.length);
    }

    /// Makes `range` unknown.
    fn forget(&mut self, range: Range<u64>) {
        self.cut(range.clone());
        let touched = entries_around(&self.known, range.start, Excluded(range.end));
        for (start, end) in touched {
            self.known.remove(&start);
            if start < range.start {
                self.known.insert(start, end.min(range.start));
            }
            if end > range.end {
                self.known.insert(range.end, end);
            }
        }
    }

    /// Removes all extents in `range`, and trims those that extend beyond it.
    fn cut(&mut self, range: Range<u64>) {
        let touched = entries_around(&self.extents, range.start, Excluded(range.end));
        for (_, extent) in touched
            .into_iter()
            .filter(|(_, extent)| extent.file_end() > range.start)
        {
            self.extents.remove(&extent.file_offset);
            for rest in [0..range.start, range.end..u64::MAX] {
                if let Some(rest) = extent.within(rest) {
                    self.extents.insert(rest.file_offset, rest);
                }
            }
        }
    }

    fn mark_known(&mut self, range: Range<u64>) {
        let touching = entries_around(&self.known, range.start, Included(range.end));
        let (mut from, mut to) = (range.start, range.end);
        for (start, end) in touching.into_iter().filter(|(_, end)| *end >= range.start) {
            self.known.remove(&start);
            (from, to) = (from.min(start), to.max(end));
        }
        self.known.insert(from, to);
    }
}

/// Returns the last entry before `start`, which may reach into the range, and all later entries up to `end`.
fn entries_around<T: Copy>(map: &BTreeMap<u64, T>, start: u64, end: Bound<u64>) -> Vec<(u64, T)> {
    let first = map.range(..start).next_back().map_or(start, |(key, _)| *key);
    let entries = map.range((Included(first), end));
    entries.map(|(key, value)| (*key, *value)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use quorumfs_proto::{ChunkId, SessionId};

    fn extent(file_offset: u64, length: u32, counter: u64) -> Extent {
        Extent {
            file_offset,
            length,
            chunk: ChunkId {
                session: SessionId(1),
                counter,
            },
            chunk_offset: 0,
        }
    }

    #[test]
    fn an_unknown_range_is_not_a_hole() {
        let mut cache = ExtentCache::default();
        cache.store(3, 10..20, vec![extent(12, 2, 1)]);
        assert_eq!(cache.lookup(3, 10..20), Ok(vec![extent(12, 2, 1)]));
        assert_eq!(cache.lookup(3, 15..25), Err(20));
        assert_eq!(cache.lookup(3, 5..15), Err(5));
        assert_eq!(cache.lookup(4, 10..20), Err(10));
        cache.store(3, 20..30, Vec::new());
        assert_eq!(cache.lookup(3, 15..25), Ok(Vec::new()), "two adjacent answers");
    }

    #[test]
    fn the_extents_of_all_caches_are_counted() {
        let count = ExtentCount::default();
        let mut first = ExtentCache::with_count(&count);
        let mut second = ExtentCache::with_count(&count);
        first.store(1, 0..30, vec![extent(0, 10, 1), extent(10, 10, 2)]);
        second.store(1, 0..30, vec![extent(0, 10, 3)]);
        assert_eq!(count.extents(), 3);
        second.patch(2, &[extent(20, 10, 4)]);
        assert_eq!(count.extents(), 4);
        first.clear();
        assert_eq!(count.extents(), 2);
        drop(second);
        assert_eq!(count.extents(), 0);
    }

    #[test]
    fn the_end_of_a_chunk_is_that_of_its_last_extent() {
        let mut cache = ExtentCache::default();
        let second = Extent {
            chunk_offset: 10,
            ..extent(100, 10, 1)
        };
        cache.store(1, 0..200, vec![extent(0, 10, 1), second]);
        assert_eq!(cache.chunk_end(&extent(0, 10, 1)), 20);
        assert_eq!(
            cache.chunk_end(&extent(0, 10, 2)),
            10,
            "of an unknown chunk only the extent itself"
        );
    }

    #[test]
    fn a_change_by_another_mount_in_between_clears_the_cache() {
        let mut cache = ExtentCache::default();
        cache.store(3, 0..20, Vec::new());
        cache.patch(4, &[extent(0, 5, 1)]);
        assert_eq!(cache.lookup(4, 0..20), Ok(vec![extent(0, 5, 1)]));
        cache.patch(6, &[extent(5, 5, 2)]);
        assert_eq!(cache.lookup(6, 0..20), Err(0));
    }

    #[test]
    fn a_read_of_very_many_extents_finds_all_of_its_answers() {
        let mut cache = ExtentCache::default();
        for at in 0..5 * EXTENTS_MAX as u64 {
            cache.store(1, 8 * at..8 * (at + 1), vec![extent(8 * at, 8, at)]);
        }
        let end = 40 * EXTENTS_MAX as u64;
        let kept = KEPT_BEFORE_BYTES.min(end) - 8;
        assert_eq!(
            cache
                .lookup(1, end - kept..end)
                .map(|extents| extents.len() as u64),
            Ok(kept / 8)
        );
        let mut far = ExtentCache::default();
        for at in 0..2 * EXTENTS_MAX as u64 {
            let offset = at * (KEPT_BEFORE_BYTES / 4);
            far.store(1, offset..offset + 8, vec![extent(offset, 8, at)]);
        }
        assert!(far.extents.len() <= EXTENTS_MAX && far.known.len() <= EXTENTS_MAX);
        assert!(far.lookup(1, 0..8).is_err());
    }

    proptest! {
        #[test]
        fn patches_act_like_writes_on_a_byte_map(
            patches in prop::collection::vec((0u64..200, 1u32..80), 1..40),
            window in (0u64..200, 1u64..100),
        ) {
            let mut cache = ExtentCache::default();
            cache.store(0, 0..300, Vec::new());
            let mut model = [None; 300];
            for (number, (offset, length)) in patches.iter().enumerate() {
                cache.patch(number as u64 + 1, &[extent(*offset, *length, number as u64)]);
                for at in 0..u64::from(*length) {
                    model[(offset + at) as usize] = Some((number as u64, at as u32));
                }
            }
            let range = window.0..window.0 + window.1;
            let mut seen = [None; 300];
            for extent in cache.lookup(patches.len() as u64, range.clone()).unwrap() {
                for at in 0..extent.length {
                    seen[extent.file_offset as usize + at as usize] =
                        Some((extent.chunk.counter, extent.chunk_offset + at));
                }
            }
            let range = range.start as usize..range.end as usize;
            prop_assert_eq!(&seen[range.clone()], &model[range]);
        }
    }
}
