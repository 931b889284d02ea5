//! Scrub progress. A scrub pass visits all local chunks in ID order. Its progress and its age are saved
//! periodically, so that a restart neither repeats a pass nor postpones the next one. The date is used only
//! to estimate how long the node was down.
//!
//! The file has 112 bytes: a magic number, the counters, and a CRC-32C. A corrupt file only restarts the
//! pass.
//!
//! All numbers are little-endian and have 8 bytes:
//!
//! ```text
//! offset  field
//!  0      magic QFSscrb2
//!  8      1 if there is a cursor, else 0
//! 16      cursor: session and counter of the last chunk examined
//! 32      start of this pass, in ms since 1970
//! 40      chunks and bytes examined in this pass
//! 56      passes completed
//! 64      end time, duration in ms and chunk count of the last completed pass
//! 88      age of the latest pass in ms, and the time at which it had that age
//! 104     CRC-32C of bytes 0 to 103
//! ```
//!
//! Version 1 has the magic QFSscrb1, and its CRC at offset 88.

use std::io;
use std::path::Path;

use bytes::Buf as _;
use quorumfs_proto::crc::crc32c;
use quorumfs_proto::{ChunkId, SessionId};
use quorumfs_runtime::atomic_file::{self, Flush, PRIVATE};

const MAGIC_1: u64 = u64::from_le_bytes(*b"QFSscrb1");
const MAGIC: u64 = u64::from_le_bytes(*b"QFSscrb2");
/// A node that seems to have been down for longer probably has a wrong date, or had one.
const DOWNTIME_MS_MAX: u64 = 90 * 86_400_000;

/// The progress of the current scrub pass, and statistics of completed passes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubPass {
    /// The last chunk that was examined; `None` at the beginning of a scrub pass.
    pub cursor: Option<ChunkId>,
    /// Start of the scrub pass, in milliseconds since 1970; 0 if it has not begun.
    pub began_unix_ms: u64,
    /// Number of chunks examined in this scrub pass.
    pub chunks: u64,
    /// Bytes of these chunks.
    pub bytes: u64,
    /// Scrub passes completed since the data directory was created.
    pub completed: u64,
    /// End of the last completed scrub pass, in milliseconds since 1970; 0 if there is none.
    pub completed_unix_ms: u64,
    /// Duration of the last completed pass in milliseconds, including pauses and restarts.
    pub completed_duration_ms: u64,
    /// Number of chunks in the last completed pass.
    pub completed_chunks: u64,
    /// Milliseconds since the latest pass began, whether or not it has ended.
    pub age_ms: u64,
    /// When `age_ms` was last updated, in milliseconds since 1970.
    pub aged_unix_ms: u64,
}

impl ScrubPass {
    /// Whether a pass has begun and not ended.
    pub fn is_unfinished(&self) -> bool {
        self.began_unix_ms > 0
    }

    /// Begins a pass, unless one is unfinished.
    pub fn begin(&mut self, now_unix_ms: u64) {
        if !self.is_unfinished() {
            self.began_unix_ms = now_unix_ms.max(1);
            self.age_ms = 0;
        }
    }

    /// Adds the time since the pass was saved to its age, if the date is plausible.
    pub fn add_downtime(&mut self, now_unix_ms: u64) {
        let downtime_ms = now_unix_ms.saturating_sub(self.aged_unix_ms);
        if downtime_ms <= DOWNTIME_MS_MAX {
            self.age_ms += downtime_ms;
        }
    }

    /// Records that `id`, of `length` bytes, was examined.
    pub fn examined(&mut self, id: ChunkId, length: u32) {
        self.cursor = Some(id);
        self.chunks += 1;
        self.bytes += u64::from(length);
    }

    /// Completes the scrub pass: no chunk follows the cursor, and the next scrub pass starts at the
    /// beginning.
    pub fn complete(&mut self, now_unix_ms: u64) {
        *self = ScrubPass {
            completed: self.completed + 1,
            completed_unix_ms: now_unix_ms,
            completed_duration_ms: self.age_ms,
            age_ms: self.age_ms,
            completed_chunks: self.chunks,
            ..ScrubPass::default()
        };
    }

    /// Returns the percentage of `held_bytes` that was examined.
    pub fn percent(&self, held_bytes: u64) -> f64 {
        match held_bytes {
            0 => 100.0,
            _ => (self.bytes as f64 * 100.0 / held_bytes as f64).min(100.0),
        }
    }

    /// Loads the scrub pass from `path`; returns a new one if the file is missing or corrupt.
    pub fn load(path: &Path) -> ScrubPass {
        std::fs::read(path)
            .ok()
            .and_then(|bytes| ScrubPass::decode(&bytes))
            .unwrap_or_default()
    }

    /// Saves the progress to `path` atomically.
    pub fn save(&self, path: &Path, flush: Flush) -> io::Result<()> {
        atomic_file::replace(path, &self.encode(), PRIVATE, flush)
    }

    fn encode(&self) -> Vec<u8> {
        let (session, counter) = self.cursor.map_or((0, 0), |id| (id.session.0, id.counter));
        let numbers = [
            MAGIC,
            u64::from(self.cursor.is_some()),
            session,
            counter,
            self.began_unix_ms,
            self.chunks,
            self.bytes,
            self.completed,
            self.completed_unix_ms,
            self.completed_duration_ms,
            self.completed_chunks,
            self.age_ms,
            self.aged_unix_ms,
        ];
        let mut bytes = numbers.map(u64::to_le_bytes).concat();
        bytes.extend_from_slice(&u64::from(crc32c(&bytes)).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<ScrubPass> {
        let (mut body, crc) = bytes.split_last_chunk()?;
        if u64::from_le_bytes(*crc) != u64::from(crc32c(body)) {
            return None;
        }
        let mut next = || body.try_get_u64_le().unwrap_or(0);
        let magic = next();
        let has_cursor = next() == 1;
        let session = SessionId(next());
        let counter = next();
        let mut pass = ScrubPass {
            cursor: has_cursor.then_some(ChunkId { session, counter }),
            began_unix_ms: next(),
            chunks: next(),
            bytes: next(),
            completed: next(),
            completed_unix_ms: next(),
            completed_duration_ms: next(),
            completed_chunks: next(),
            age_ms: next(),
            aged_unix_ms: next(),
        };
        match magic {
            MAGIC => {}
            MAGIC_1 if pass.is_unfinished() => pass.aged_unix_ms = pass.began_unix_ms,
            MAGIC_1 => {
                pass.age_ms = pass.completed_duration_ms;
                pass.aged_unix_ms = pass.completed_unix_ms;
            }
            _ => return None,
        }
        Some(pass)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_date_adds_no_downtime() {
        let today = 1_800_000_000_000;
        for (aged_unix_ms, now, age_ms) in [(today, today + 5, 12), (today, 9, 7), (9, today, 7)] {
            let mut pass = ScrubPass {
                age_ms: 7,
                aged_unix_ms,
                ..ScrubPass::default()
            };
            pass.add_downtime(now);
            assert_eq!(pass.age_ms, age_ms);
        }
    }

    #[test]
    fn version_1_is_read() {
        let mut bytes = [MAGIC_1, 0, 0, 0, 0, 0, 0, 3, 900, 40, 5]
            .map(u64::to_le_bytes)
            .concat();
        bytes.extend(u64::from(crc32c(&bytes)).to_le_bytes());
        let pass = ScrubPass::decode(&bytes).unwrap();
        assert_eq!((pass.completed, pass.age_ms, pass.aged_unix_ms), (3, 40, 900));
    }

    #[test]
    fn pass_is_restored_unless_corrupt() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("scrub");
        assert_eq!(ScrubPass::load(&path), ScrubPass::default());
        let mut pass = ScrubPass {
            began_unix_ms: 1000,
            age_ms: 4000,
            ..ScrubPass::default()
        };
        let id = ChunkId {
            session: SessionId(7),
            counter: 9,
        };
        pass.examined(id, 500);
        pass.save(&path, Flush::Contents).unwrap();
        assert_eq!(ScrubPass::load(&path), pass);
        assert_eq!(pass.percent(1000), 50.0);
        let bytes = std::fs::read(&path).unwrap();
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 4;
            assert_eq!(ScrubPass::decode(&damaged), None, "byte {at}");
        }
        assert_eq!(ScrubPass::decode(&bytes[..bytes.len() - 1]), None);
        pass.complete(5000);
        assert_eq!(pass.cursor, None);
        assert_eq!((pass.completed, pass.completed_duration_ms), (1, 4000));
        assert_eq!((pass.chunks, pass.completed_chunks), (0, 1));
    }
}
