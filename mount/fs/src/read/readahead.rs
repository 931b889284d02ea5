//! Distinguishes sequential from random readers, and decides what to fetch ahead.
//!
//! Invariants: no range is requested twice while a reader continues; the window begins with one chunk and doubles up to its limit,
//! or is full immediately if the offset at which the reader will stop is known. The limit is doubled while a reader in a long
//! sequential run has to wait for its chunks. Only such a reader benefits, and with doubled windows many slower readers would evict
//! each other's chunks from the cache.
//!
//! This module does no I/O and must not know extents, caches or the cluster.

use std::ops::Range;

use quorumfs_proto::limits::CHUNK_BYTES_MAX;

/// Maximum number of chunks fetched ahead of a reader that does not have to wait: a few concurrent requests to each of three nodes.
pub const READAHEAD_CHUNKS_MAX: u64 = 8;

const CHUNK: u64 = CHUNK_BYTES_MAX as u64;

/// Maximum distance by which sequential reads arrive out of order, because the kernel sends several concurrently.
const REORDER_BYTES_MAX: u64 = CHUNK;

/// A reader that gets beyond this offset wants more than a header. It allows for the kernel's own readahead.
pub const HEAD_BYTES: u64 = 512 << 10;

/// The access pattern of a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pattern {
    /// From front to back: whole chunks are fetched.
    Sequential,
    /// The beginning of a file, which may be all that the reader wants: twice as much as it has read is fetched.
    Head,
    /// Anywhere: only the blocks that contain the requested bytes are fetched.
    Random,
}

/// The result of observing one read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observation {
    /// The access pattern.
    pub pattern: Pattern,
    /// The range to fetch now in the background; may be empty or extend beyond the end of the file.
    pub ahead: Range<u64>,
}

/// Limits of the readahead of one reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadaheadLimits {
    /// Maximum number of chunks ahead, at most [`READAHEAD_CHUNKS_MAX`]. Doubled for a reader that has to wait, unless `end` is
    /// set. With 0, the reader counts as [`Pattern::Random`].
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

/// The state of one reader of one file.
#[derive(Debug, Default)]
pub struct Readahead {
    /// The start of the current run.
    began_at: u64,
    /// The offset up to which the limit of the window is doubled.
    doubled_to: u64,
    /// The end of the farthest read of the current run.
    read_to: u64,
    /// The end of the range already requested.
    fetched_to: u64,
    /// Chunks ahead; 0 while the reader is random.
    window_chunks: u64,
    /// The offset up to which the first run has [`Pattern::Head`].
    head_to: u64,
}

impl Readahead {
    /// Makes the reader start without readahead, because it may want only the beginning of a large file.
    pub fn start_small(&mut self) {
        self.head_to = HEAD_BYTES;
    }

    /// Returns how far the reader has got, if it has read in order from the start of the file.
    pub fn reach(&self) -> Option<u64> {
        (self.began_at == 0 && self.read_to > 0).then_some(self.read_to)
    }

    /// Records that the latest read has to wait for a chunk. Every reader does so at the start of a run, which does not count.
    pub fn note_wait(&mut self) {
        let window_bytes = READAHEAD_CHUNKS_MAX * CHUNK;
        if self.read_to - self.began_at > window_bytes {
            self.doubled_to = self.read_to.saturating_add(2 * window_bytes);
        }
    }

    /// Observes a read of `length` bytes at `offset`.
    pub fn observe(&mut self, offset: u64, length: u64, limits: ReadaheadLimits) -> Observation {
        let end = offset.saturating_add(length);
        let near = offset <= self.read_to.saturating_add(REORDER_BYTES_MAX)
            && end.saturating_add(REORDER_BYTES_MAX) >= self.read_to;
        // A part of at most one chunk is fetched in blocks: a whole chunk would be more than the reader wants.
        let is_long = limits.end.is_some_and(|end| end.saturating_sub(offset) > CHUNK);
        let follows = offset == self.read_to || (self.window_chunks > 0 && near) || is_long;
        if !follows || limits.chunks == 0 {
            *self = Readahead {
                began_at: offset,
                doubled_to: 0,
                read_to: end,
                fetched_to: end,
                window_chunks: 0,
                head_to: 0,
            };
            return Observation {
                pattern: Pattern::Random,
                ahead: end..end,
            };
        }
        self.read_to = self.read_to.max(end);
        // A reader that states its end has chosen a limit that fits its share of the cache.
        let is_doubled = limits.end.is_none() && self.read_to < self.doubled_to;
        let chunks_max = limits.chunks * if is_doubled { 2 } else { 1 };
        let first_chunks = if limits.end.is_some() { limits.chunks } else { 1 };
        self.window_chunks = self.window_chunks.clamp(first_chunks, chunks_max);
        if self.read_to <= self.head_to && limits.end.is_none() {
            return Observation {
                pattern: Pattern::Head,
                ahead: end..end,
            };
        }
        // Fetch only when half of the window is consumed, so that fetches are batched.
        let wanted_to = (self.read_to / CHUNK + 1 + self.window_chunks) * CHUNK;
        let from = self.fetched_to.max(self.read_to);
        let mut ahead = from..from;
        if from + self.window_chunks * CHUNK / 2 <= wanted_to {
            self.fetched_to = wanted_to;
            self.window_chunks = (self.window_chunks * 2).min(chunks_max);
            ahead.end = wanted_to.min(limits.end.unwrap_or(u64::MAX)).max(from);
        }
        Observation {
            pattern: Pattern::Sequential,
            ahead,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_is_fetched_once_and_within_the_window_of_a_sequential_reader() {
        let mut readahead = Readahead::default();
        let mut fetched_to = 0;
        for at in 0..512u64 {
            let read = 128 << 10;
            let seen = readahead.observe(at * read, read, ReadaheadLimits::default());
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
    fn a_reader_whose_end_is_known_gets_the_whole_window_at_its_first_read() {
        let limits = ReadaheadLimits {
            chunks: 4,
            end: Some(12 * CHUNK),
        };
        let mut readahead = Readahead::default();
        let first = readahead.observe(6 * CHUNK, CHUNK, limits);
        assert_eq!(first.pattern, Pattern::Sequential);
        assert_eq!(first.ahead, 7 * CHUNK..12 * CHUNK);
        assert!(
            readahead.observe(7 * CHUNK, CHUNK, limits).ahead.is_empty(),
            "nothing twice"
        );
        let end = Some(6 * CHUNK + 4096);
        let short = Readahead::default().observe(6 * CHUNK, 4096, ReadaheadLimits { chunks: 4, end });
        assert_eq!(short.pattern, Pattern::Random, "a short part");
    }

    #[test]
    fn the_window_is_larger_only_while_a_long_reader_waits() {
        let (mut readahead, mut at) = (Readahead::default(), 0);
        let mut chunks_ahead_max = |chunks: u64, waits: bool| {
            let read = |_| {
                let seen = readahead.observe(at, CHUNK, ReadaheadLimits::default());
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
    fn reordered_reads_stay_sequential() {
        let mut readahead = Readahead::default();
        let read = 128 << 10;
        for at in [0u64, 2, 1, 4, 3, 6, 7, 5, 9, 8] {
            assert_eq!(
                readahead
                    .observe(at * read, read, ReadaheadLimits::default())
                    .pattern,
                Pattern::Sequential,
                "{at}"
            );
        }
    }

    #[test]
    fn random_reads_fetch_nothing_until_a_run_begins() {
        let mut readahead = Readahead::default();
        for at in [70u64, 3, 900, 41] {
            let seen = readahead.observe(at * CHUNK * 3, 4096, ReadaheadLimits::default());
            assert_eq!(seen.pattern, Pattern::Random);
            assert!(seen.ahead.is_empty());
        }
        let after = 41 * CHUNK * 3 + 4096;
        let seen = readahead.observe(after, 4096, ReadaheadLimits::default());
        assert_eq!(seen.pattern, Pattern::Sequential);
        assert_eq!(seen.ahead.start, after + 4096);
    }
}
