//! Reads chunks from the files of a node on this machine: this takes one memory copy instead of six, and no
//! request once the location of a chunk is known.
//!
//! A node reports the location to any client that accepts locations. The client then tries to open the file,
//! whose name has a random part and so exists on no other machine. Ordinary file permissions apply.
//!
//! Invariants:
//! - Every returned byte was verified against the CRC-32C that came with the location (P3).
//! - A file is open only during one read, because an open file would keep the space of a segment that the
//!   node removed.
//! - Only files with the name of a segment are opened: a node cannot make this process read others.
//!
//! This module does not know nodes or connections.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use nix::libc;
use quick_cache::sync::Cache;
use quorumfs_proto::ChunkId;
use quorumfs_proto::chunk::blocks_match;
use quorumfs_proto::limits::{BLOCK_BYTES, CHUNK_BYTES_MAX};
use quorumfs_runtime::file_reads::{Source, read_from, start_reading};
use quorumfs_wire::GetChunkResponse;

use crate::interface::ChunkPart;

/// Maximum number of cached locations. Each has about 1 KiB of checksums; together they cover 8 GiB of data.
const PLACES_MAX: usize = 8 << 10;
/// Only files with this name prefix are opened.
const NAME_PREFIX: &[u8] = b"segment-";

/// The cached locations of chunks.
pub(crate) struct ChunkFiles {
    places: Cache<ChunkId, Arc<ChunkFile>>,
}

impl ChunkFiles {
    pub(crate) fn new() -> ChunkFiles {
        ChunkFiles {
            places: Cache::new(PLACES_MAX),
        }
    }

    /// Reads `part`, if the chunk's location is cached and still valid.
    pub(crate) async fn read(&self, part: ChunkPart) -> Option<Bytes> {
        let file = self.places.get(&part.chunk)?;
        let read = file.read(part).await;
        if let Err(error) = &read {
            tracing::debug!(chunk = %part.chunk, %error, "a chunk is no longer where it was");
            self.places.remove(&part.chunk);
        }
        read.ok()
    }

    /// Reads the missing bytes of those `parts` whose locations are cached and still valid. Returns how many
    /// parts it has read.
    pub(crate) async fn read_parts(&self, parts: &mut [(ChunkPart, Option<Bytes>)]) -> usize {
        let mut reads = Vec::new();
        for (at, (part, _)) in parts.iter().enumerate().filter(|(_, (_, bytes))| bytes.is_none()) {
            let result = Err(io::ErrorKind::WouldBlock);
            reads.extend(self.places.get(&part.chunk).map(|place| PartRead {
                at,
                part: *part,
                place,
                result,
            }));
        }
        reads.sort_by(|a, b| a.place.path.as_os_str().cmp(b.place.path.as_os_str()));
        // The first pass hands all cache misses to the disk, which then works on them concurrently.
        read_pending(&mut reads, Source::PageCache);
        if reads.iter().any(PartRead::is_pending) {
            let reading = quorumfs_runtime::blocking(move || {
                read_pending(&mut reads, Source::Disk);
                reads
            });
            reads = reading.await.unwrap_or_default();
        }
        let count = reads.iter().filter(|read| read.result.is_ok()).count();
        for read in reads {
            match read.result {
                Ok(bytes) => parts[read.at].1 = Some(bytes),
                Err(_) => drop(self.places.remove(&read.part.chunk)),
            }
        }
        count
    }

    /// Caches the location in `answer`, if it is well-formed.
    pub(crate) fn remember(&self, id: ChunkId, answer: GetChunkResponse) {
        if let Ok(file) = ChunkFile::from_reply(answer) {
            self.places.insert(id, Arc::new(file));
        }
    }

    /// Reads from the location in `answer`, and caches that location.
    ///
    /// # Errors
    /// The file is on another machine, is inaccessible, or does not match the checksums.
    pub(crate) async fn read_new(&self, answer: GetChunkResponse, part: ChunkPart) -> io::Result<Bytes> {
        let file = Arc::new(ChunkFile::from_reply(answer)?);
        let bytes = file.read(part).await?;
        self.places.insert(part.chunk, file);
        Ok(bytes)
    }
}

/// The read of the part with the index `at` in a batch.
struct PartRead {
    at: usize,
    part: ChunkPart,
    place: Arc<ChunkFile>,
    result: Result<Bytes, io::ErrorKind>,
}

impl PartRead {
    fn is_pending(&self) -> bool {
        matches!(self.result, Err(io::ErrorKind::WouldBlock))
    }
}

/// Tries each pending read. Adjacent reads from one file open it once, because opening costs more than
/// reading a block.
fn read_pending(reads: &mut [PartRead], source: Source) {
    for of_file in reads.chunk_by_mut(|a, b| a.place.path.as_os_str() == b.place.path.as_os_str()) {
        let mut file = None;
        for read in of_file.iter_mut().filter(|read| read.is_pending()) {
            read.result = match file.get_or_insert_with(|| read.place.open()) {
                Ok(file) => read
                    .place
                    .read_from(file, read.part, source)
                    .map_err(|error| error.kind()),
                Err(error) => Err(error.kind()),
            };
        }
    }
}

/// A chunk in a file.
#[derive(Debug)]
struct ChunkFile {
    path: PathBuf,
    position: u64,
    length: u32,
    block_crcs: Vec<u32>,
}

impl ChunkFile {
    fn from_reply(answer: GetChunkResponse) -> io::Result<ChunkFile> {
        let place = answer.place.ok_or(io::ErrorKind::NotFound)?;
        let path = Path::new(OsStr::from_bytes(&place.path));
        let name = path.file_name().unwrap_or_default().as_bytes();
        if !path.is_absolute() || !name.starts_with(NAME_PREFIX) || place.length > CHUNK_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(ChunkFile {
            path: path.to_path_buf(),
            position: place.position,
            length: place.length,
            block_crcs: answer.block_crcs,
        })
    }

    /// Reads and verifies the blocks that contain the range. Data in the page cache is read on the current
    /// thread, which is cheaper than switching threads.
    async fn read(&self, part: ChunkPart) -> io::Result<Bytes> {
        let (position, bytes) = self.blocks(part)?;
        let file = self.open()?;
        let payload = match read_blocks(Source::PageCache, &file, position, bytes) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                quorumfs_runtime::blocking(move || read_blocks(Source::Disk, &file, position, bytes))
                    .await??
            }
            read => read?,
        };
        self.verified(payload, part)
    }

    /// Reads `part` from `file`, which is the file at this location.
    fn read_from(&self, file: &File, part: ChunkPart, source: Source) -> io::Result<Bytes> {
        let (position, bytes) = self.blocks(part)?;
        self.verified(read_blocks(source, file, position, bytes)?, part)
    }

    /// Returns the position in the file and the size of the blocks that contain a range.
    fn blocks(&self, ChunkPart { offset, length, .. }: ChunkPart) -> io::Result<(u64, usize)> {
        let from = offset - offset % BLOCK_BYTES;
        let end = offset.saturating_add(length);
        if end > self.length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let bytes = end.next_multiple_of(BLOCK_BYTES).min(self.length) - from;
        Ok((self.position + u64::from(from), bytes as usize))
    }

    /// Verifies `payload`, the blocks that contain a range, and returns the range.
    fn verified(&self, payload: Vec<u8>, ChunkPart { offset, length, .. }: ChunkPart) -> io::Result<Bytes> {
        let blocks = (offset / BLOCK_BYTES) as usize..(offset + length).div_ceil(BLOCK_BYTES) as usize;
        if !self
            .block_crcs
            .get(blocks)
            .is_some_and(|crcs| blocks_match(&payload, crcs))
        {
            let what = "a block does not match its checksum";
            return Err(io::Error::new(io::ErrorKind::InvalidData, what));
        }
        let begin = (offset % BLOCK_BYTES) as usize;
        Ok(Bytes::from(payload).slice(begin..begin + length as usize))
    }

    fn open(&self) -> io::Result<File> {
        // Without O_NONBLOCK the open of a named pipe would wait.
        let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK | libc::O_NOCTTY;
        File::options().read(true).custom_flags(flags).open(&self.path)
    }
}

/// Reads `bytes` at `position`. If they are not in the page cache, the disk reads them and nothing else, even
/// if the call does not wait for that.
fn read_blocks(source: Source, file: &File, position: u64, bytes: usize) -> io::Result<Vec<u8>> {
    if source == Source::PageCache {
        start_reading(file, position..position + bytes as u64);
    }
    read_from(source, file, position, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorumfs_proto::SessionId;
    use quorumfs_proto::chunk::block_crcs;
    use quorumfs_wire::ChunkPlace;

    const ID: ChunkId = ChunkId {
        session: SessionId(1),
        counter: 1,
    };

    fn part(offset: u32, length: u32) -> ChunkPart {
        ChunkPart {
            chunk: ID,
            offset,
            length,
        }
    }

    fn payload(length: usize) -> Vec<u8> {
        (0..length).map(|at| (at / 5) as u8).collect()
    }

    /// Creates a file with 100 unrelated bytes followed by `payload`, and the response that gives the
    /// payload's location.
    fn placed(folder: &Path, name: &str, payload: &[u8]) -> GetChunkResponse {
        let path = folder.join(name);
        std::fs::write(&path, [&[9; 100], payload].concat()).unwrap();
        GetChunkResponse {
            block_crcs: block_crcs(payload),
            place: Some(ChunkPlace {
                path: path.into_os_string().into_encoded_bytes().into(),
                position: 100,
                length: payload.len() as u32,
            }),
            ..GetChunkResponse::default()
        }
    }

    #[tokio::test]
    async fn exactly_the_range_is_read_and_the_place_remembered() {
        let folder = tempfile::tempdir().unwrap();
        let files = ChunkFiles::new();
        let content = payload(10_000);
        assert_eq!(files.read(part(0, 1)).await, None);
        let answer = placed(folder.path(), "segment-1", &content);
        assert_eq!(
            files.read_new(answer, part(5000, 3000)).await.unwrap(),
            content[5000..8000]
        );
        for (offset, length) in [(0, 10_000), (4095, 2), (4096, 4096), (9999, 1)] {
            let read = files.read(part(offset, length)).await;
            assert_eq!(
                read.unwrap(),
                content[offset as usize..(offset + length) as usize]
            );
        }
        assert_eq!(files.read(part(9999, 2)).await, None, "beyond the end");
    }

    #[tokio::test]
    async fn p3_a_changed_or_removed_file_is_not_read() {
        let folder = tempfile::tempdir().unwrap();
        let files = ChunkFiles::new();
        let answer = placed(folder.path(), "segment-1", &payload(10_000));
        files.read_new(answer.clone(), part(0, 1)).await.unwrap();
        let path = folder.path().join("segment-1");
        let mut changed = std::fs::read(&path).unwrap();
        changed[100 + 5000] ^= 1;
        std::fs::write(&path, &changed).unwrap();
        assert_eq!(
            files.read(part(0, 4096)).await.unwrap(),
            payload(4096),
            "this block is whole"
        );
        assert_eq!(files.read(part(4096, 10)).await, None);
        assert_eq!(files.read(part(0, 4096)).await, None, "the place is forgotten");
        assert!(files.read_new(answer.clone(), part(4096, 10)).await.is_err());
        changed.truncate(6000);
        std::fs::write(&path, &changed).unwrap();
        assert!(files.read_new(answer.clone(), part(8192, 10)).await.is_err());
        std::fs::remove_file(&path).unwrap();
        assert!(files.read_new(answer, part(0, 10)).await.is_err());
    }

    #[tokio::test]
    async fn only_segments_are_opened() {
        let folder = tempfile::tempdir().unwrap();
        let files = ChunkFiles::new();
        let other = placed(folder.path(), "shadow", &payload(10));
        assert!(files.read_new(other, part(0, 10)).await.is_err());
        let link = placed(folder.path(), "segment-1", &payload(10));
        std::fs::rename(folder.path().join("segment-1"), folder.path().join("other")).unwrap();
        std::os::unix::fs::symlink("other", folder.path().join("segment-1")).unwrap();
        assert!(files.read_new(link, part(0, 10)).await.is_err());
    }
}
