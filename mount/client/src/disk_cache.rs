//! A persistent cache of chunks on a local disk.
//!
//! Chunks are immutable, so entries never become stale. Each chunk has one sparse file: a header with the
//! CRC-32C of each block, followed by the blocks that were read, at their offsets. If a mount token does not
//! permit the whole blocks of a range, that range is stored as if it were a chunk of its own.
//!
//! Invariants:
//! - Each block is verified when it is read (P3), and a mismatch is a cache miss. So nothing needs flushing,
//!   and a file may be truncated, corrupted or lost at any time.
//! - The total size is bounded; the least used files are evicted.
//! - Only one process uses a directory at a time.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use quick_cache::sync::Cache;
use quick_cache::{DefaultHashBuilder, Lifecycle, Weighter};
use quorumfs_proto::chunk::block_crcs;
use quorumfs_proto::limits::{BLOCK_BYTES, CHUNK_BYTES_MAX};
use quorumfs_proto::{ChunkId, ChunkRange, SessionId, Sha256};
use quorumfs_runtime::directories::{create_private_dirs, if_exists};
use quorumfs_wire::Ticket;
use tokio::sync::Semaphore;

use crate::interface::ChunkPart;
use crate::tickets::covers;

/// First bytes of a file.
const MAGIC: [u8; 8] = *b"QFSCACH1";
/// Size of the header: magic, session, counter, chunk length (0 if unknown), then the CRCs. It is padded to
/// one block, so that the data is aligned.
const HEADER_BYTES: u64 = BLOCK_BYTES as u64;
const CRCS_AT: usize = 64;
const BLOCKS_MAX: usize = (CHUNK_BYTES_MAX / BLOCK_BYTES) as usize;
/// Maximum number of pending writes. If the disk is slower than the network, further chunks are not cached.
const WRITES_MAX: usize = 16;
/// Number of subdirectories over which the files are spread.
const DIRECTORIES: u64 = 256;

/// A persistent cache of chunks in one local directory.
#[derive(Debug)]
pub struct DiskCache {
    folder: Arc<Path>,
    /// The space that the file of each chunk takes.
    files: Cache<ChunkId, u64, Space, DefaultHashBuilder, Removal>,
    writes: Arc<Semaphore>,
    _lock: File,
}

#[derive(Clone, Debug)]
struct Space;

impl Weighter<ChunkId, u64> for Space {
    fn weight(&self, _: &ChunkId, bytes: &u64) -> u64 {
        *bytes
    }
}

/// Removes the files of chunks that the cache drops.
#[derive(Clone, Debug)]
struct Removal(Arc<Path>);

impl Lifecycle<ChunkId, u64> for Removal {
    type RequestState = ();

    fn on_evict(&self, (): &mut (), id: ChunkId, _: u64) {
        remove(&self.0, id);
    }
}

impl DiskCache {
    /// Opens or creates a cache of at most `bytes_max` bytes in `folder`, and indexes the existing files.
    /// Blocks.
    ///
    /// # Errors
    /// [`ErrorKind::WouldBlock`] if another process uses the directory, or any I/O error.
    pub fn open(folder: &Path, bytes_max: u64) -> io::Result<DiskCache> {
        // The cache holds data that not every user may read.
        create_private_dirs(folder)?;
        let lock = File::create(folder.join("lock"))?;
        lock.try_lock()?;
        let mut found = find(folder)?;
        found.sort_by_key(|(_, _, used)| *used);
        let folder: Arc<Path> = folder.into();
        let cache = DiskCache {
            files: Cache::with(
                (bytes_max / u64::from(CHUNK_BYTES_MAX)).clamp(1 << 10, 1 << 20) as usize,
                bytes_max,
                Space,
                DefaultHashBuilder::default(),
                Removal(Arc::clone(&folder)),
            ),
            folder,
            writes: Arc::new(Semaphore::new(WRITES_MAX)),
            _lock: lock,
        };
        for (id, bytes, _) in found {
            cache.files.insert(id, bytes);
        }
        Ok(cache)
    }

    /// Reads `part`, if all of it is cached.
    pub(crate) async fn read(&self, part: ChunkPart) -> Option<Bytes> {
        match self.read_file(part.chunk, part.offset, part.length).await {
            None => self.read_file(id_of_range(part), 0, part.length).await,
            found => found,
        }
    }

    async fn read_file(&self, id: ChunkId, offset: u32, length: u32) -> Option<Bytes> {
        self.files.get(&id)?;
        let path = path_of(&self.folder, id);
        let reading = quorumfs_runtime::blocking(move || read(&path, id, offset, length));
        let read = reading.await.ok()?;
        if let Err(error) = &read
            && error.kind() != ErrorKind::NotFound
        {
            tracing::debug!(chunk = %id, %error, "a chunk on the local disk is corrupt; fetching it again");
            self.discard(id);
        }
        read.ok()
    }

    fn discard(&self, id: ChunkId) {
        self.files.remove(&id);
        remove(&self.folder, id);
    }

    /// Caches the blocks of `ranges`, unless too many writes are already pending.
    pub(crate) fn keep(self: &Arc<Self>, ranges: Vec<(ChunkId, ChunkRange)>) {
        let Ok(permit) = Arc::clone(&self.writes).try_acquire_owned() else {
            return;
        };
        let cache = Arc::clone(self);
        drop(quorumfs_runtime::blocking(move || {
            let _permit = permit;
            // Dropped before the permit, so that holding all permits proves that no write still uses the
            // cache.
            let cache = cache;
            for (id, range) in ranges {
                match write(&path_of(&cache.folder, id), id, range) {
                    Ok(bytes) => {
                        // A value that is replaced counts as evicted, and its file would be removed.
                        cache.files.remove(&id);
                        cache.files.insert(id, bytes);
                    }
                    // For example a full disk: everything works without the cache.
                    Err(error) => {
                        tracing::debug!(chunk = %id, %error, "cannot keep a chunk on the local disk");
                        cache.discard(id);
                    }
                }
            }
        }));
    }
}

/// Returns what to keep of the `blocks` that a node sent for `part`. Beyond `ticket`, they have zeros instead
/// of the chunk's data.
pub(crate) fn entry_for(
    part: ChunkPart,
    blocks: ChunkRange,
    ticket: Option<Ticket>,
) -> Option<(ChunkId, ChunkRange)> {
    if ticket.is_none_or(|ticket| covers(&ticket, blocks.offset(), blocks.payload().len() as u32)) {
        return Some((part.chunk, blocks));
    }
    let bytes = blocks.exactly(part.offset, part.length)?;
    let crcs = block_crcs(&bytes);
    let range = ChunkRange::checked(0, bytes, crcs).ok()?;
    Some((id_of_range(part), range))
}

/// Returns the ID under which a range is stored on its own. It is a 128-bit hash, so it equals no other ID.
fn id_of_range(
    ChunkPart {
        chunk,
        offset,
        length,
    }: ChunkPart,
) -> ChunkId {
    let words = [chunk.session.0, chunk.counter, offset.into(), length.into()].map(u64::to_le_bytes);
    let digest = Sha256::of(words.as_flattened());
    let (words, _) = digest.0.as_chunks::<8>();
    ChunkId {
        session: SessionId(u64::from_le_bytes(words[0])),
        counter: u64::from_le_bytes(words[1]),
    }
}

fn path_of(folder: &Path, id: ChunkId) -> PathBuf {
    let inner = format!("{:02x}", id.counter % DIRECTORIES);
    folder
        .join(inner)
        .join(format!("{:016x}-{:016x}", id.session.0, id.counter))
}

fn remove(folder: &Path, id: ChunkId) {
    let path = path_of(folder, id);
    if let Err(error) = if_exists(fs::remove_file(&path)) {
        tracing::warn!(path = %path.display(), %error, "cannot remove a file of the cache");
    }
}

/// Returns the chunks in `folder` with the space that they take and the time of their last use.
fn find(folder: &Path) -> io::Result<Vec<(ChunkId, u64, SystemTime)>> {
    let mut found = Vec::new();
    for inner in (0..DIRECTORIES).map(|number| folder.join(format!("{number:02x}"))) {
        let entries = match fs::read_dir(&inner) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name();
            let numbers = name.to_str().and_then(|name| name.split_once('-'));
            let id = numbers.and_then(|(session, counter)| {
                Some(ChunkId {
                    session: SessionId(u64::from_str_radix(session, 16).ok()?),
                    counter: u64::from_str_radix(counter, 16).ok()?,
                })
            });
            if let Some(id) = id {
                let metadata = entry.metadata()?;
                let used = metadata.accessed().or_else(|_| metadata.modified())?;
                found.push((id, space_of(&metadata), used));
            }
        }
    }
    Ok(found)
}

fn space_of(metadata: &fs::Metadata) -> u64 {
    const SECTOR_BYTES: u64 = 512;
    (metadata.blocks() * SECTOR_BYTES).max(u64::from(BLOCK_BYTES))
}

/// The header of a file.
struct Header([u8; HEADER_BYTES as usize]);

impl Header {
    fn new(id: ChunkId) -> Header {
        let mut header = Header([0; HEADER_BYTES as usize]);
        header.0[..8].copy_from_slice(&MAGIC);
        header.0[8..16].copy_from_slice(&id.session.0.to_le_bytes());
        header.0[16..24].copy_from_slice(&id.counter.to_le_bytes());
        header
    }

    /// Reads the header, which must be that of `id`.
    fn read(file: &File, id: ChunkId) -> io::Result<Header> {
        let mut header = Header([0; HEADER_BYTES as usize]);
        file.read_exact_at(&mut header.0, 0)?;
        if header.0[..24] == Header::new(id).0[..24] {
            Ok(header)
        } else {
            Err(ErrorKind::InvalidData.into())
        }
    }

    fn number(&self, at: usize) -> u32 {
        u32::from_le_bytes(std::array::from_fn(|byte| self.0[at + byte]))
    }

    fn set_number(&mut self, at: usize, number: u32) {
        self.0[at..at + 4].copy_from_slice(&number.to_le_bytes());
    }

    /// Returns the length of the chunk, or the maximum if no short final block has been cached.
    fn length(&self) -> u32 {
        match self.number(24) {
            0 => CHUNK_BYTES_MAX,
            length => length.min(CHUNK_BYTES_MAX),
        }
    }
}

/// # Errors
/// [`ErrorKind::NotFound`] if some of the blocks were never cached; [`ErrorKind::InvalidData`] if one is
/// corrupt.
fn read(path: &Path, id: ChunkId, offset: u32, length: u32) -> io::Result<Bytes> {
    let file = File::open(path)?;
    let header = Header::read(&file, id)?;
    let end = offset + length;
    let blocks = (offset / BLOCK_BYTES) as usize..end.div_ceil(BLOCK_BYTES) as usize;
    let crcs: Vec<u32> = blocks
        .clone()
        .map(|block| header.number(CRCS_AT + 4 * block))
        .collect();
    // A checksum of 0 marks a missing block. One block in four billion really has that checksum, and is
    // always a cache miss.
    if end > header.length() || crcs.contains(&0) {
        return Err(ErrorKind::NotFound.into());
    }
    let from = blocks.start as u32 * BLOCK_BYTES;
    let to = (blocks.end as u32 * BLOCK_BYTES).min(header.length());
    let mut payload = vec![0; (to - from) as usize];
    file.read_exact_at(&mut payload, HEADER_BYTES + u64::from(from))?;
    let blocks = ChunkRange::checked(from, payload.into(), crcs).ok();
    blocks
        .and_then(|blocks| blocks.exactly(offset, length))
        .ok_or(ErrorKind::InvalidData.into())
}

/// Adds blocks to the file of a chunk; returns the space that it takes then.
fn write(path: &Path, id: ChunkId, range: ChunkRange) -> io::Result<u64> {
    let open = || {
        File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path)
    };
    let file = match open() {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            if let Some(folder) = path.parent() {
                fs::create_dir_all(folder)?;
            }
            open()?
        }
        opened => opened?,
    };
    let mut header = Header::read(&file, id).unwrap_or_else(|_| Header::new(id));
    let (offset, payload, crcs) = range.into_parts();
    file.write_all_at(&payload, HEADER_BYTES + u64::from(offset))?;
    let first = (offset / BLOCK_BYTES) as usize;
    for (block, crc) in (first..BLOCKS_MAX).zip(crcs) {
        header.set_number(CRCS_AT + 4 * block, crc);
    }
    if !payload.len().is_multiple_of(BLOCK_BYTES as usize) {
        header.set_number(24, offset + payload.len() as u32);
    }
    // Of two concurrent writes to one chunk, one may lose its checksums. Its blocks are then fetched again.
    file.write_all_at(&header.0, 0)?;
    Ok(space_of(&file.metadata()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: ChunkId = ChunkId {
        session: SessionId(7),
        counter: 0x1234,
    };

    fn part(offset: u32, length: u32) -> ChunkPart {
        ChunkPart {
            chunk: ID,
            offset,
            length,
        }
    }

    fn range(offset: u32, length: usize) -> ChunkRange {
        let payload: Vec<u8> = (0..length).map(|at| (at * 7 + offset as usize) as u8).collect();
        let crcs = block_crcs(&payload);
        ChunkRange::checked(offset, payload.into(), crcs).unwrap()
    }

    async fn written(cache: &DiskCache) {
        drop(cache.writes.acquire_many(WRITES_MAX as u32).await.unwrap());
    }

    #[tokio::test]
    async fn cached_ranges_survive_restart() {
        let folder = tempfile::tempdir().unwrap();
        let place = folder.path().join("cache");
        let (first, last) = (range(0, 8192), range(16384, 5000));
        {
            let cache = Arc::new(DiskCache::open(&place, 1 << 30).unwrap());
            assert_eq!(cache.read(part(0, 10)).await, None);
            cache.keep(vec![(ID, first.clone())]);
            written(&cache).await;
            cache.keep(vec![(ID, last.clone())]);
            written(&cache).await;
            assert!(DiskCache::open(&place, 1).is_err(), "two processes");
        }
        let cache = DiskCache::open(&place, 1 << 30).unwrap();
        assert_eq!(cache.read(part(100, 8000)).await, first.exactly(100, 8000));
        assert_eq!(cache.read(part(16384, 5000)).await, last.exactly(16384, 5000));
        assert_eq!(cache.read(part(20480, 904)).await, last.exactly(20480, 904));
        for (offset, length) in [(8000, 200), (8192, 4096), (16384, 5001), (1 << 19, 1)] {
            assert_eq!(cache.read(part(offset, length)).await, None, "{offset}, {length}");
        }
    }

    #[tokio::test]
    async fn only_the_permitted_bytes_of_a_block_are_kept() {
        let folder = tempfile::tempdir().unwrap();
        let cache = Arc::new(DiskCache::open(folder.path(), 1 << 30).unwrap());
        let blocks = range(0, 8192);
        let offset = 100;
        let length = 5000;
        let ticket = Ticket {
            offset,
            length,
            ..Ticket::default()
        };
        cache.keep(Vec::from_iter(entry_for(
            part(offset, length),
            blocks.clone(),
            Some(ticket),
        )));
        written(&cache).await;
        assert_eq!(
            cache.read(part(offset, length)).await,
            blocks.exactly(offset, length)
        );
        assert_eq!(cache.read(part(0, length)).await, None);
    }

    #[tokio::test]
    async fn p3_a_damaged_block_is_not_there() {
        let folder = tempfile::tempdir().unwrap();
        let cache = Arc::new(DiskCache::open(folder.path(), 1 << 30).unwrap());
        cache.keep(vec![(ID, range(0, 8192))]);
        written(&cache).await;
        let path = path_of(folder.path(), ID);
        let file = File::options().write(true).open(&path).unwrap();
        file.write_all_at(b"x", HEADER_BYTES + 5000).unwrap();
        assert_eq!(cache.read(part(0, 8192)).await, None);
        assert!(!path.exists(), "it is asked for again as a whole");
    }

    #[tokio::test]
    async fn p8_the_space_is_bounded() {
        const BYTES_MAX: u64 = 4 << 20;
        let folder = tempfile::tempdir().unwrap();
        let cache = Arc::new(DiskCache::open(folder.path(), BYTES_MAX).unwrap());
        for counter in 0..40 {
            cache.keep(vec![(ChunkId { counter, ..ID }, range(0, 1 << 18))]);
            written(&cache).await;
        }
        let found = find(folder.path()).unwrap();
        let space: u64 = found.iter().map(|(_, bytes, _)| bytes).sum();
        assert!(
            space <= BYTES_MAX && found.len() > 4,
            "{space} bytes in {} files",
            found.len()
        );
        drop(cache);
        drop(DiskCache::open(folder.path(), BYTES_MAX / 4).unwrap());
        let left: u64 = find(folder.path())
            .unwrap()
            .iter()
            .map(|(_, bytes, _)| bytes)
            .sum();
        assert!(left <= BYTES_MAX / 4, "{left} bytes");
    }
}
