//! Distinguishes sequential from random readers, and decides what to fetch ahead.
//!
//! A handle has several *read runs* of adjacent reads, because all programs of a guest share one handle. What
//! is fetched beyond a read stays in proportion to the bytes of its run: first nothing, then growing blocks,
//! then whole chunks ahead. Only a reader that begins at the start of the file, or states where it will stop,
//! gets whole chunks at once.
//!
//! Invariants: no range is requested twice while a reader continues; the window begins with one chunk and
//! doubles up to its limit, or is full immediately if the offset at which the reader will stop is known. The
//! limit is doubled while a reader in a long sequential run has to wait for its chunks. The readers of a
//! mount share one [`Budget`], so that they do not evict each other's chunks from the cache.
//!
//! This module does no I/O and must not know extents, caches or the cluster.

use std::ops::Range;
use std::sync::{Arc, Weak};

use quorumfs_proto::limits::{BLOCK_BYTES, CHUNK_BYTES_MAX};

/// Maximum number of chunks fetched ahead of a reader that does not have to wait: a few concurrent requests
/// to each of three nodes.
pub const READAHEAD_CHUNKS_MAX: u64 = 8;

const CHUNK: u64 = CHUNK_BYTES_MAX as u64;

/// Maximum distance by which sequential reads arrive out of order, because the kernel sends several
/// concurrently.
const REORDER_BYTES_MAX: u64 = CHUNK;

/// A reader that gets beyond this offset wants more than a header. It allows for the kernel's own readahead.
pub const HEAD_BYTES: u64 = 512 << 10;

/// The sizes of the aligned blocks in which a chunk is fetched for a reader that is not sequential, in
/// ascending order.
pub const FETCH_BYTES: [u32; 4] = [BLOCK_BYTES, 16 << 10, 64 << 10, 256 << 10];

/// The length from which a run counts as sequential.
const SEQUENTIAL_BYTES_MIN: u64 = 512 << 10;

/// Maximum number of runs per handle. A sequential reader is recognized among that many random reads.
const RUNS_MAX: usize = 32;

/// The access pattern of a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pattern {
    /// From front to back: whole chunks are fetched.
    Sequential,
    /// The beginning of a file, which may be all that the reader wants: twice as much as it has read is
    /// fetched.
    Head,
    /// Anywhere: only the blocks of this size, one of [`FETCH_BYTES`], that contain the requested bytes are
    /// fetched.
    Random(u32),
}

impl Pattern {
    /// A read that is not near an earlier one.
    pub const ISOLATED: Pattern = Pattern::Random(FETCH_BYTES[0]);
}

/// The result of observing one read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observation {
    /// The access pattern.
    pub pattern: Pattern,
    /// The range to fetch now in the background; may be empty or extend beyond the end of the file.
    pub ahead: Range<u64>,
    /// The whole chunks that a sequential reader has just left behind; may be empty.
    pub behind: Range<u64>,
}

/// Divides the part of the cache that may hold readahead among the sequential readers of a mount.
#[derive(Debug)]
pub struct Budget {
    chunks: u64,
    /// The chunks that all readers have requested so far. This serves as the clock.
    requested: u64,
    /// The runs that have fetched ahead recently, each with the time of its last request.
    readers: Vec<(Weak<()>, u64)>,
}

impl Budget {
    /// Returns the budget for a cache of `cache_bytes`. Half of the cache is kept for data that is used
    /// repeatedly, and the rest also holds the chunks that are being read.
    pub fn of_cache(cache_bytes: u64) -> Budget {
        Budget {
            chunks: cache_bytes / 4 / CHUNK,
            requested: 0,
            readers: Vec::new(),
        }
    }

    /// Returns the largest window for one reader, in chunks.
    fn share(&self) -> u64 {
        (self.chunks / self.readers.len().max(1) as u64).max(1)
    }

    /// Records that `reader` fetches `chunks` ahead. A reader loses its share when its file is closed, or
    /// when the others have filled the whole cache since its last request.
    fn record(&mut self, reader: &Arc<()>, chunks: u64) {
        self.requested += chunks;
        let reader = Arc::downgrade(reader);
        let oldest = self.requested.saturating_sub(4 * self.chunks);
        self.readers
            .retain(|(other, at)| other.strong_count() > 0 && !other.ptr_eq(&reader) && *at >= oldest);
        self.readers.push((reader, self.requested));
    }
}

/// Limits of the readahead of one reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadaheadLimits {
    /// Maximum number of chunks ahead, at most [`READAHEAD_CHUNKS_MAX`]. Doubled for a reader that has to
    /// wait, unless `end` is set. With 0, the reader counts as [`Pattern::Random`].
    pub chunks: u64,
    /// The offset at which the reader ends, if known: it then reads everything before it, in order.
    pub end: Option<u64>,
}

impl ReadaheadLimits {
    /// For a reader that fetches only the blocks that it reads.
    pub const NONE: ReadaheadLimits = ReadaheadLimits { chunks: 0, end: None };
}

impl Default for ReadaheadLimits {
    fn default() -> ReadaheadLimits {
        ReadaheadLimits {
            chunks: READAHEAD_CHUNKS_MAX,
            end: None,
        }
    }
}

/// The state of one handle.
#[derive(Debug, Default)]
pub struct Readahead {
    /// The most recently continued run is the last.
    runs: Vec<Run>,
    /// The offset up to which a run from the start of the file has [`Pattern::Head`].
    head_to: u64,
}

/// A series of reads, each of which is near the previous one.
#[derive(Debug, Default)]
struct Run {
    began_at: u64,
    /// The total length of the reads.
    bytes: u64,
    /// The offset up to which the limit of the window is doubled.
    doubled_to: u64,
    /// The end of the farthest read.
    read_to: u64,
    /// The end of the range already requested.
    fetched_to: u64,
    /// Chunks ahead; 0 until the run is sequential.
    window_chunks: u64,
    /// The end of the chunks that were reported as left behind.
    passed_to: u64,
    /// Identifies the run in the [`Budget`].
    identity: Arc<()>,
}

impl Readahead {
    /// Makes the reader start without readahead, because it may want only the beginning of a large file.
    pub fn start_small(&mut self) {
        self.head_to = HEAD_BYTES;
    }

    /// Returns how far the reader has got, if it has read in order from the start of the file.
    pub fn reach(&self) -> Option<u64> {
        match &self.runs[..] {
            [only] if only.began_at == 0 && only.read_to > 0 => Some(only.read_to),
            _ => None,
        }
    }

    /// Records that the latest read has to wait for a chunk. Every reader does so at the start of a run,
    /// which does not count.
    pub fn note_wait(&mut self) {
        let window_bytes = READAHEAD_CHUNKS_MAX * CHUNK;
        if let Some(run) = self.runs.last_mut()
            && run.read_to - run.began_at > window_bytes
        {
            run.doubled_to = run.read_to.saturating_add(2 * window_bytes);
        }
    }

    /// Observes a read of `length` bytes at `offset`.
    pub fn observe(
        &mut self,
        offset: u64,
        length: u64,
        limits: ReadaheadLimits,
        budget: &mut Budget,
    ) -> Observation {
        let end = offset.saturating_add(length);
        let is_from_start = self.runs.is_empty() && offset == 0;
        let mut run = match self.runs.iter().rposition(|run| run.is_continued_by(offset..end)) {
            Some(at) => self.runs.remove(at),
            None => Run {
                began_at: offset,
                ..Run::default()
            },
        };
        let is_first = run.bytes == 0;
        run.bytes = run.bytes.saturating_add(length);
        run.read_to = run.read_to.max(end);
        // A part of at most one chunk is fetched in blocks: a whole chunk would be more than the reader
        // wants.
        let is_long = limits.end.is_some_and(|end| end.saturating_sub(offset) > CHUNK);
        let is_proven = run.window_chunks > 0 || (!is_first && run.bytes >= SEQUENTIAL_BYTES_MIN);
        let observation = if limits.chunks > 0 && (is_from_start || is_long || is_proven) {
            let head_to = if run.began_at == 0 { self.head_to } else { 0 };
            run.advance_window(end, head_to, limits, budget)
        } else {
            let is_earned =
                |bytes: &u32| !is_first && limits.chunks > 0 && u64::from(*bytes) <= 2 * run.bytes;
            Observation {
                pattern: FETCH_BYTES
                    .into_iter()
                    .rfind(is_earned)
                    .map_or(Pattern::ISOLATED, Pattern::Random),
                ahead: end..end,
                behind: end..end,
            }
        };
        if self.runs.len() == RUNS_MAX {
            self.runs.remove(0);
        }
        self.runs.push(run);
        observation
    }
}

impl Run {
    fn is_continued_by(&self, read: Range<u64>) -> bool {
        let distance_max = if self.window_chunks > 0 {
            REORDER_BYTES_MAX
        } else {
            self.bytes.min(REORDER_BYTES_MAX)
        };
        // Reading the same bytes again earns nothing.
        let is_repeated = self.window_chunks == 0 && self.began_at <= read.start && read.end <= self.read_to;
        !is_repeated
            && read.start <= self.read_to.saturating_add(distance_max)
            && read.end.saturating_add(distance_max) >= self.read_to
    }

    /// Decides what to fetch ahead of a sequential read up to `end`.
    fn advance_window(
        &mut self,
        end: u64,
        head_to: u64,
        limits: ReadaheadLimits,
        budget: &mut Budget,
    ) -> Observation {
        // A reader that states its end has chosen a limit that fits its share of the cache.
        let chunks_max = match limits.end {
            Some(_) => limits.chunks,
            None if self.read_to < self.doubled_to => budget.share().min(2 * limits.chunks),
            None => budget.share().min(limits.chunks),
        };
        let first_chunks = if limits.end.is_some() { limits.chunks } else { 1 };
        self.window_chunks = self.window_chunks.clamp(first_chunks, chunks_max);
        if self.read_to <= head_to && limits.end.is_none() {
            return Observation {
                pattern: Pattern::Head,
                ahead: end..end,
                behind: end..end,
            };
        }
        // Fetches are batched. A doubled window keeps the batch of a normal one, so that it still reaches a
        // second holder before a refill. Otherwise, readers queue at one node while another node is idle.
        let batch_bytes = self.window_chunks.min(limits.chunks) * CHUNK / 2;
        let wanted_to = (self.read_to / CHUNK + 1 + self.window_chunks) * CHUNK;
        let from = self.fetched_to.max(self.read_to);
        let mut ahead = from..from;
        if from + batch_bytes <= wanted_to {
            self.fetched_to = wanted_to;
            self.window_chunks = (self.window_chunks * 2).min(chunks_max);
            ahead.end = wanted_to.min(limits.end.unwrap_or(u64::MAX)).max(from);
            budget.record(&self.identity, (ahead.end - from).div_ceil(CHUNK));
        }
        let passed_from = self.passed_to.max(self.began_at.next_multiple_of(CHUNK));
        self.passed_to = passed_from.max(end.saturating_sub(REORDER_BYTES_MAX + CHUNK) / CHUNK * CHUNK);
        Observation {
            pattern: Pattern::Sequential,
            ahead,
            behind: passed_from..self.passed_to,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    impl Readahead {
        /// Observes a read of the only reader of a mount.
        fn alone(&mut self, offset: u64, length: u64, limits: ReadaheadLimits) -> Observation {
            self.observe(offset, length, limits, &mut Budget::of_cache(128 << 20))
        }
    }

    #[test]
    fn readers_share_the_budget() {
        let mut budget = Budget::of_cache(128 << 20);
        let mut readers = Vec::from_iter((0..16).map(|_| Readahead::default()));
        let mut window_after = |readers: &mut [Readahead], chunks: Range<u64>| {
            let mut window = 0;
            for offset in chunks.map(|chunk| chunk * CHUNK) {
                for reader in readers.iter_mut() {
                    let seen = reader.observe(offset, CHUNK, ReadaheadLimits::default(), &mut budget);
                    assert!(seen.behind.is_empty() || seen.behind.end < offset);
                    window = window.max(seen.ahead.end.saturating_sub(offset + CHUNK) / CHUNK);
                }
            }
            window
        };
        assert_eq!(window_after(&mut readers, 0..50), 3);
        assert!(
            window_after(&mut readers[..1], 50..250) > 8,
            "the others have paused"
        );
    }

    #[test]
    fn sequential_reader_fetches_once() {
        let mut readahead = Readahead::default();
        let mut fetched_to = 0;
        for at in 0..512u64 {
            let read = 128 << 10;
            let seen = readahead.alone(at * read, read, ReadaheadLimits::default());
            assert_eq!(seen.pattern, Pattern::Sequential);
            let end = (at + 1) * read;
            if !seen.ahead.is_empty() {
                assert!(seen.ahead.start >= fetched_to, "nothing twice");
                assert!(
                    seen.ahead.start == fetched_to || fetched_to <= end,
                    "no gap ahead of the reader"
                );
                fetched_to = seen.ahead.end;
            }
            assert!(fetched_to > end, "the reader never catches up");
            assert!(fetched_to - end <= (READAHEAD_CHUNKS_MAX + 1) * CHUNK, "bounded");
        }
    }

    #[test]
    fn known_end_gets_full_window() {
        let limits = ReadaheadLimits {
            chunks: 4,
            end: Some(12 * CHUNK),
        };
        let mut readahead = Readahead::default();
        let first = readahead.alone(6 * CHUNK, CHUNK, limits);
        assert_eq!(first.pattern, Pattern::Sequential);
        assert_eq!(first.ahead, 7 * CHUNK..12 * CHUNK);
        assert!(
            readahead.alone(7 * CHUNK, CHUNK, limits).ahead.is_empty(),
            "nothing twice"
        );
        let end = Some(6 * CHUNK + 4096);
        let short = Readahead::default().alone(6 * CHUNK, 4096, ReadaheadLimits { chunks: 4, end });
        assert_eq!(short.pattern, Pattern::ISOLATED, "a short part");
    }

    #[test]
    fn the_window_is_larger_only_while_a_long_reader_waits() {
        let mut readahead = Readahead::default();
        let mut at = 0;
        let mut chunks_ahead_max = |chunks: u64, waits: bool| {
            let read = |_| {
                let seen = readahead.alone(at, CHUNK, ReadaheadLimits::default());
                if waits {
                    readahead.note_wait();
                }
                at += CHUNK;
                (seen.ahead.end - at) / CHUNK
            };
            (0..chunks).map(read).max().unwrap()
        };
        assert_eq!(chunks_ahead_max(8, true), 9);
        assert_eq!(chunks_ahead_max(30, false), 9);
        assert_eq!(chunks_ahead_max(30, true), 17);
        chunks_ahead_max(30, false);
        assert_eq!(chunks_ahead_max(30, false), 9);
    }

    #[test]
    fn doubled_window_stays_filled() {
        let mut readahead = Readahead::default();
        let mut fetched_to = 0;
        for chunk in 0..100 {
            let ahead = fetched_to / CHUNK - chunk;
            assert!(chunk < 30 || ahead > 12, "{ahead} chunks ahead of {chunk}");
            let seen = readahead.alone(chunk * CHUNK, CHUNK, ReadaheadLimits::default());
            readahead.note_wait();
            fetched_to = seen.ahead.end;
        }
    }

    #[test]
    fn reordered_reads_stay_sequential() {
        let mut readahead = Readahead::default();
        let read = 128 << 10;
        for at in [0u64, 2, 1, 4, 3, 6, 7, 5, 9, 8] {
            assert_eq!(
                readahead
                    .alone(at * read, read, ReadaheadLimits::default())
                    .pattern,
                Pattern::Sequential,
                "{at}"
            );
        }
    }

    #[test]
    fn fetches_grow_with_the_run() {
        let mut readahead = Readahead::default();
        let mut read = |at| readahead.alone(at, 4096, ReadaheadLimits::default());
        for at in [70u64, 3, 900, 900, 900] {
            assert_eq!(read(at * CHUNK).pattern, Pattern::ISOLATED);
        }
        for pages in 2..SEQUENTIAL_BYTES_MIN / 4096 {
            let seen = read(900 * CHUNK + (pages - 1) * 4096);
            assert_matches!(seen.pattern, Pattern::Random(bytes) if (16_384..=8192 * pages).contains(&bytes.into()));
            assert!(seen.ahead.is_empty());
        }
        let end = 900 * CHUNK + SEQUENTIAL_BYTES_MIN;
        let seen = read(end - 4096);
        assert_eq!((seen.pattern, seen.ahead.start), (Pattern::Sequential, end));
    }

    #[test]
    fn interleaved_readers_keep_their_runs() {
        let mut readahead = Readahead::default();
        let length = 128 << 10;
        for step in 0..100 {
            for start in [1000 * CHUNK, 2000 * CHUNK] {
                let seen = readahead.alone(start + step * length, length, ReadaheadLimits::default());
                assert_eq!(seen.pattern == Pattern::Sequential, step >= 3);
            }
            let stray = readahead.alone((1 + step) * CHUNK, 4096, ReadaheadLimits::default());
            assert_eq!(stray.pattern, Pattern::ISOLATED);
        }
    }
}
