//! The extents of one file at one version of its data.
//!
//! Invariants: extents are disjoint; all are of the same version; an unknown range is never taken for a hole.
//! The caches of all files of a mount share one [`ExtentBudget`], of which a single file may use all. The
//! caller evicts ranges when it is exceeded.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound::{self, Excluded, Included};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorumfs_proto::limits::FILE_BYTES_MAX;
use quorumfs_proto::{ChunkId, Extent};

use super::chunk_span::dense_chunk_bytes;

/// Minimum number of extents per query, which cost little more than one.
const QUERY_EXTENTS_MIN: u32 = 64;
/// Maximum number of extents per query. They cover 2 GiB of sequentially written data, and take about 40 KiB
/// on the wire.
pub const QUERY_EXTENTS_MAX: u32 = 2048;

/// How much of the file before the newest reply is never evicted. It equals the largest read, which may need
/// several replies.
const KEPT_BEFORE_BYTES: u64 = 1 << 20;

/// The number of extents before the newest reply that stay as well, because a reader is that far behind its
/// readahead.
const KEPT_BEFORE_EXTENTS: usize = 6144;

/// Minimum number of extents from which the layout of a part of a file is judged.
const SAMPLE_EXTENTS_MIN: usize = 1024;

/// Memory of an extent, with its share of the other maps.
const EXTENT_COST_BYTES: usize = 128;

/// One eviction frees this part of the budget.
const EVICTED_PART: usize = 64;

/// The number of extents in all caches of a mount, and their limit. Clones share the number.
#[derive(Clone, Debug)]
pub struct ExtentBudget {
    used: Arc<AtomicUsize>,
    extents_max: usize,
}

impl Default for ExtentBudget {
    /// A budget without a limit.
    fn default() -> ExtentBudget {
        ExtentBudget::new(u64::MAX)
    }
}

impl ExtentBudget {
    /// Creates a budget for this much memory.
    pub fn new(bytes: u64) -> ExtentBudget {
        ExtentBudget {
            used: Arc::default(),
            extents_max: usize::try_from(bytes).unwrap_or(usize::MAX) / EXTENT_COST_BYTES,
        }
    }

    /// Returns how many extents must be evicted. That is more than the excess, so that evictions are rare.
    pub fn excess(&self) -> usize {
        match self.extents().saturating_sub(self.extents_max) {
            0 => 0,
            excess => excess + self.extents_max / EVICTED_PART,
        }
    }

    /// Whether further extents would soon evict others.
    fn is_nearly_used(&self) -> bool {
        self.extents() >= self.extents_max - 2 * (self.extents_max / EVICTED_PART)
    }

    fn extents(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }
}

/// The share of one cache in the count.
#[derive(Debug, Default)]
struct CountShare {
    budget: ExtentBudget,
    extents: usize,
}

impl CountShare {
    fn set(&mut self, extents: usize) {
        // The difference wraps around, and so does the addition.
        let added = extents.wrapping_sub(self.extents);
        self.budget.used.fetch_add(added, Ordering::Relaxed);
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
    /// The oldest version whose extents are still valid for the unknown ranges, because all later changes are
    /// in known ranges.
    unchanged_since: u64,
    /// The range of the newest reply.
    newest: Range<u64>,
    extents: BTreeMap<u64, Extent>,
    /// Ranges in which all extents are known, start to end; disjoint and not adjacent.
    known: BTreeMap<u64, u64>,
    /// The end of the used part of each chunk, as far as seen.
    chunk_ends: HashMap<ChunkId, u32>,
    /// The result of [`dense_chunk_bytes`] for the newest reply that was large or complete.
    dense_chunk_bytes: Option<u64>,
}

impl ExtentCache {
    /// Creates an empty cache that uses `budget`.
    pub fn within(budget: &ExtentBudget) -> ExtentCache {
        ExtentCache {
            count_share: CountShare {
                budget: budget.clone(),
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
        self.unchanged_since = self.version;
        self.newest = 0..0;
        self.update_count();
    }

    /// The number of cached extents.
    pub fn count(&self) -> usize {
        self.extents.len()
    }

    /// Whether the cache is one change short of `version`, and took more than one small query to fill.
    pub fn is_worth_patching_to(&self, version: u64) -> bool {
        self.version + 1 == version && self.count() > QUERY_EXTENTS_MIN as usize
    }

    /// Returns the offset and the number of extents to query for a random read that misses the offset
    /// `missing`. Queries grow with the cache, so they stay small for a file that another mount keeps
    /// changing, and for one whose extents do not fit.
    pub fn next_query(&self, version: u64, missing: u64) -> (u64, u32) {
        if version != self.version || self.count_share.budget.is_nearly_used() {
            return (missing, QUERY_EXTENTS_MIN);
        }
        let extents = self
            .count()
            .clamp(QUERY_EXTENTS_MIN as usize, QUERY_EXTENTS_MAX as usize);
        // Starting where the unknown range does avoids slivers, each of which would cost another query.
        let known_to = self
            .known
            .range(..=missing)
            .next_back()
            .map_or(0, |(_, end)| *end);
        let is_near = self.newest.end < FILE_BYTES_MAX
            && missing.saturating_sub(known_to) < self.newest.end - self.newest.start;
        (
            if is_near { known_to.min(missing) } else { missing },
            extents as u32,
        )
    }

    /// Evicts up to `count` extents from the ends of the file, and returns their number. If the file
    /// `is_in_use`, those around the newest reply stay.
    pub fn evict(&mut self, count: usize, is_in_use: bool) -> usize {
        let before = self.count();
        let mut kept_from = u64::MAX;
        let mut kept_to = u64::MAX;
        if is_in_use {
            let mut earlier = self
                .extents
                .range(..self.newest.start.saturating_sub(KEPT_BEFORE_BYTES));
            kept_from = earlier
                .nth_back(KEPT_BEFORE_EXTENTS)
                .map_or(0, |(offset, _)| *offset);
            // A reply that reaches the end of the file also covers all that this mount writes there later.
            let beyond = self
                .extents
                .range(self.newest.start..)
                .nth(QUERY_EXTENTS_MAX as usize);
            kept_to = beyond.map_or(self.newest.end, |(offset, _)| self.newest.end.min(*offset));
        }
        let first_kept = self.extents.range(..kept_from).nth(count);
        self.forget(0..first_kept.map_or(kept_from, |(offset, _)| *offset));
        if let Some(more) = count.checked_sub(before - self.count() + 1) {
            let first_evicted = self.extents.range(kept_to..).nth_back(more);
            self.forget(first_evicted.map_or(kept_to, |(offset, _)| *offset)..u64::MAX);
        }
        before.saturating_sub(self.count())
    }

    /// Sets this cache's share of the count.
    fn update_count(&mut self) {
        let extents = self.extents.len();
        if self.chunk_ends.len() > extents + extents / 4 + QUERY_EXTENTS_MAX as usize {
            // The map still contains chunks that were overwritten or evicted.
            self.chunk_ends = HashMap::new();
            for extent in self.extents.values() {
                note_chunk_end(&mut self.chunk_ends, extent);
            }
        }
        self.count_share.set(extents);
    }

    /// Returns the offset up to which the file is known to use the extent's chunk, so that a chunk with many
    /// extents is fetched once.
    pub fn chunk_end(&self, extent: &Extent) -> u32 {
        let end = extent.chunk_offset + extent.length;
        self.chunk_ends
            .get(&extent.chunk)
            .map_or(end, |known_end| end.max(*known_end))
    }

    /// Whether the chunks around the newest reply are known to be mostly in use, and to have at most
    /// `bytes_max` in total.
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

    /// Whether a reply at the older `version` can still be [stored](Self::store) in this cache of the version
    /// `current`.
    pub fn accepts_older(&self, version: u64, current: u64) -> bool {
        self.version == current && (self.unchanged_since..current).contains(&version)
    }

    /// Stores the cluster's reply for `range` at `version`; `extents` may extend beyond the range. A reply
    /// that only this mount's patches have outdated fills the unknown ranges.
    pub fn store(&mut self, version: u64, range: Range<u64>, extents: Vec<Extent>) {
        if self.accepts_older(version, self.version) {
            return self.fill_unknown(range, &extents);
        }
        if version != self.version {
            self.version = version;
            self.clear();
        }
        if range.is_empty() {
            return;
        }
        self.newest = range.clone();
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

    fn fill_unknown(&mut self, range: Range<u64>, extents: &[Extent]) {
        let known = entries_around(&self.known, range.start, Excluded(range.end));
        let mut from = range.start;
        for (start, end) in known.into_iter().chain([(range.end, range.end)]) {
            let first = extents.partition_point(|extent| extent.file_end() <= from);
            for extent in extents[first..]
                .iter()
                .map_while(|extent| extent.within(from..start.max(from)))
            {
                self.add(extent);
            }
            from = from.max(end);
        }
        self.newest = range.clone();
        self.mark_known(range);
        self.update_count();
    }

    /// Applies a command of this mount that wrote `extents`; where they overlap, the later one wins. The
    /// command must be the only change between content versions `after - 1` and `after`. A cache of any other
    /// version is cleared.
    pub fn patch(&mut self, after: u64, extents: &[Extent]) {
        if self.version >= after {
            return; // A reply that includes the change arrived first.
        }
        if self.version + 1 != after {
            self.version = after;
            return self.clear();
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
        note_chunk_end(&mut self.chunk_ends, &extent);
    }

    /// Makes `range` unknown.
    pub fn forget(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        self.unchanged_since = self.version;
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
        self.update_count();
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
            from = from.min(start);
            to = to.max(end);
        }
        self.known.insert(from, to);
    }
}

fn note_chunk_end(chunk_ends: &mut HashMap<ChunkId, u32>, extent: &Extent) {
    let known_end = chunk_ends.entry(extent.chunk).or_default();
    *known_end = (*known_end).max(extent.chunk_offset + extent.length);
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
        let count = ExtentBudget::default();
        let mut first = ExtentCache::within(&count);
        let mut second = ExtentCache::within(&count);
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
    fn eviction_keeps_the_range_being_read() {
        let budget = ExtentBudget::new(10_000 * EXTENT_COST_BYTES as u64);
        let mut cache = ExtentCache::within(&budget);
        for at in (0..30_000).chain((40_000..50_000).rev()) {
            cache.store(1, 4096 * at..4096 * (at + 1), vec![extent(4096 * at, 4096, at)]);
            if budget.excess() > 0 {
                cache.evict(budget.excess(), true);
            }
            assert!(cache.count() <= 10_000 && cache.chunk_ends.len() < 15_000);
            let behind = if at < 30_000 { at.saturating_sub(256) } else { at };
            assert_eq!(
                cache.lookup(1, 4096 * behind..4096 * behind + 1),
                Ok(vec![extent(4096 * behind, 4096, behind)])
            );
        }
        assert!(cache.count() > 9000, "only a part is evicted");
        assert_eq!(cache.lookup(1, 0..8), Err(0), "an evicted range is not a hole");
        assert_eq!(cache.next_query(1, 77), (77, QUERY_EXTENTS_MIN));
    }

    #[test]
    fn late_reply_does_not_undo_a_patch() {
        let mut cache = ExtentCache::default();
        cache.store(3, 0..10, Vec::new());
        cache.patch(4, &[extent(20, 5, 2)]);
        cache.store(3, 10..40, vec![extent(10, 30, 1)]);
        let rest = extent(10, 30, 1).within(25..40).unwrap();
        assert_eq!(
            cache.lookup(4, 0..40),
            Ok(vec![extent(10, 10, 1), extent(20, 5, 2), rest])
        );
        cache.forget(20..25);
        assert!(!cache.accepts_older(3, 4), "the patch is no longer known");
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
