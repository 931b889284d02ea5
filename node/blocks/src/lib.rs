//! A storage backend for redb that verifies a checksum on every block it reads.
//!
//! redb verifies its own checksums only during repair. On a normal read it accepts a flipped bit, which loses
//! rows or causes a panic. With [`BlockFile`], such a read fails with [`std::io::ErrorKind::InvalidData`]
//! before redb sees the block, and the file's owner is notified ([`BlockFile::open`]). redb's page cache is
//! above this layer, so only cache misses pay for a checksum.
//!
//! Invariants:
//!
//! - A checksum covers the block's data, its block number and its header's number. This detects misdirected
//!   writes, and blocks that are newer than the header.
//! - A crash loses nothing that was synced. redb never overwrites a block that the last synced header
//!   references, so a torn block is never read. Checksums share sectors, which is safe because disks write
//!   each sector atomically. The header is stored twice ([`header`]).
//!
//! A silently lost write is not detected if it leaves both the block and its checksum in their earlier state.
//!
//! This crate does not interpret the contents of the blocks. Its module [`disk`] serves all stores of a node.

pub mod disk;
mod header;
mod layout;
mod unchanged;

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;

use self::disk::waiting_for_quota;
use self::header::Header;
use self::layout::{BLOCK_BYTES, Run, SUM_BYTES};
pub use self::unchanged::UnchangedFile;

/// Called with a description of the corruption, once for each read that finds corruption.
pub type OnCorruption = Arc<dyn Fn(&str) + Send + Sync>;

/// The first bytes of a plain redb file.
const REDB_MAGIC: [u8; 9] = *b"redb\x1a\n\xa9\r\n";
/// Bytes that [`convert`] copies per step.
const CONVERT_BYTES: usize = 1 << 20;

/// The format of a database file, determined from its first bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Created by [`BlockFile`], or corrupt beyond recognition.
    Blocks,
    /// Created by redb itself, without checksums of blocks.
    Plain,
}

/// Reads the beginning of a file and returns its kind.
///
/// # Errors
/// Any I/O error.
pub fn kind_of(file: &File) -> io::Result<Kind> {
    let mut begins = [0; REDB_MAGIC.len()];
    match file.read_exact_at(&mut begins, 0) {
        Ok(()) if begins == REDB_MAGIC => Ok(Kind::Plain),
        Ok(()) => Ok(Kind::Blocks),
        Err(error) if is_unreadable(&error) => Ok(Kind::Blocks),
        Err(error) => Err(error),
    }
}

/// Copies `plain`, an intact plain redb file that no process has open, to the empty file `into`. The copy is
/// durable when the function returns.
///
/// # Errors
/// Any I/O error.
pub fn convert(plain: &File, into: File) -> io::Result<()> {
    use redb::StorageBackend as _;
    let bytes = plain.metadata()?.len();
    let blocks = BlockFile::create(into, Arc::new(|_| {}));
    blocks.set_len(bytes)?;
    let mut at = BLOCK_BYTES;
    let mut buffer = vec![0; CONVERT_BYTES];
    while at < bytes {
        let piece = &mut buffer[..CONVERT_BYTES.min((bytes - at) as usize)];
        plain.read_exact_at(piece, at)?;
        blocks.write(at, piece)?;
        at += piece.len() as u64;
    }
    blocks.sync_data()?;
    // The header is written last, so that an incomplete copy has none.
    let mut first = vec![0; BLOCK_BYTES as usize];
    plain.read_exact_at(&mut first, 0)?;
    let used = first
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |last| last + 1);
    blocks.write(0, &first[..used])?;
    Ok(blocks.sync_data()?)
}

/// A database file whose blocks are checksummed.
pub struct BlockFile {
    file: File,
    header: Mutex<Header>,
    /// [`Header::number`], for readers that must not wait while `header` is locked for a sync.
    header_number: AtomicU32,
    on_corruption: OnCorruption,
}

impl std::fmt::Debug for BlockFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BlockFile").field("file", &self.file).finish()
    }
}

/// One entry in a checksum block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sum {
    /// The number of the header that the block belongs to; 0 if the block was never written.
    header: u32,
    crc: u32,
}

impl Sum {
    fn of(block: u64, header: u32, bytes: &[u8]) -> Sum {
        let mut crc = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
        for part in [&block.to_le_bytes()[..], &header.to_le_bytes(), bytes] {
            crc.update(part);
        }
        Sum {
            header,
            crc: crc.finalize() as u32,
        }
    }

    fn from_bytes(bytes: &[u8; SUM_BYTES as usize]) -> Sum {
        let word = u64::from_le_bytes(*bytes);
        Sum {
            header: word as u32,
            crc: (word >> 32) as u32,
        }
    }

    fn put(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.header.to_le_bytes());
        out.extend_from_slice(&self.crc.to_le_bytes());
    }
}

impl BlockFile {
    /// Creates a database in an empty file.
    pub fn create(file: File, on_corruption: OnCorruption) -> BlockFile {
        BlockFile::with(file, Header::new(), on_corruption)
    }

    fn with(file: File, header: Header, on_corruption: OnCorruption) -> BlockFile {
        BlockFile {
            file,
            header_number: AtomicU32::new(header.number()),
            header: Mutex::new(header),
            on_corruption,
        }
    }

    /// Opens a file created by [`BlockFile::create`]. `on_corruption` is called before a read returns the
    /// error that a block is corrupt.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidData`] if the file is corrupt; `on_corruption` is not called.
    /// [`ErrorKind::Unsupported`] if a newer version created the file.
    pub fn open(file: File, on_corruption: OnCorruption) -> io::Result<BlockFile> {
        BlockFile::open_with(file, on_corruption, File::sync_data)
    }

    /// [`BlockFile::open`] with a parameter for the function that syncs the file.
    fn open_with(
        file: File,
        on_corruption: OnCorruption,
        sync: impl FnOnce(&File) -> io::Result<()>,
    ) -> io::Result<BlockFile> {
        let bytes = file.metadata()?.len();
        // A file without data blocks is left over from an interrupted creation.
        if layout::logical_bytes(bytes).is_none_or(|logical| logical == 0) {
            return Err(corrupt(&format!("the file size of {bytes} bytes is invalid")));
        }
        let header = Header::read(&file)?;
        // A killed process may have written the newest header without syncing it. Sync it now, because the
        // next header overwrites the other slot, which may hold the only durable header.
        match sync(&file) {
            // A file on a read-only filesystem is never written.
            Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => {}
            synced => synced?,
        }
        Ok(BlockFile::with(file, header, on_corruption))
    }

    fn read_run(&self, run: Run, out: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(out, run.data_at)?;
        let mut sums = vec![0; (run.count * SUM_BYTES) as usize];
        self.file.read_exact_at(&mut sums, run.sums_at)?;
        let newest = self.header_number.load(Ordering::Acquire) + 1;
        let (blocks, _) = out.as_chunks::<{ BLOCK_BYTES as usize }>();
        for ((block, bytes), sum) in (run.block..).zip(blocks).zip(sums.as_chunks().0) {
            let sum = Sum::from_bytes(sum);
            if sum.header == 0 {
                return Err(corrupt(&format!("block {block} was never written")));
            }
            if sum.header > newest {
                return Err(corrupt(&format!("block {block} is newer than the header")));
            }
            if Sum::of(block, sum.header, bytes) != sum {
                return Err(corrupt(&format!("block {block} does not match its checksum")));
            }
        }
        Ok(())
    }

    fn read_blocks(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let mut rest = out;
        for run in layout::runs(blocks_of(offset, rest.len())?) {
            let (now, later) = rest.split_at_mut((run.count * BLOCK_BYTES) as usize);
            self.read_run(run, now)?;
            rest = later;
        }
        Ok(())
    }

    /// Returns `error`, after calling `on_corruption` if it indicates corrupt or unreadable data.
    fn reported(&self, error: io::Error) -> io::Error {
        let error = if is_unreadable(&error) {
            corrupt(&error.to_string())
        } else {
            error
        };
        if error.kind() == ErrorKind::InvalidData {
            (self.on_corruption)(&error.to_string());
        }
        error
    }
}

impl redb::StorageBackend for BlockFile {
    fn len(&self) -> Result<u64, redb::BackendError> {
        let bytes = self.file.metadata()?.len();
        if bytes == 0 {
            return Ok(0);
        }
        let reported = || self.reported(corrupt(&format!("the file size of {bytes} bytes is invalid")));
        Ok(layout::logical_bytes(bytes).ok_or_else(reported)?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), redb::BackendError> {
        if offset < BLOCK_BYTES {
            self.header.lock().copy_to(offset as usize, out);
            return Ok(());
        }
        self.read_blocks(offset, out)
            .map_err(|error| self.reported(error).into())
    }

    fn set_len(&self, len: u64) -> Result<(), redb::BackendError> {
        let bytes = layout::physical_bytes(len)
            .ok_or_else(|| invalid("the length of a database must be a multiple of the block size"))?;
        let before = self.len()?;
        waiting_for_quota(|| self.file.set_len(bytes))?;
        // Clear the checksums of the truncated blocks, because the file may grow again.
        if len < before {
            for run in layout::runs((len / BLOCK_BYTES).max(1)..before / BLOCK_BYTES) {
                if run.sums_at < bytes {
                    let sums = vec![0; (run.count * SUM_BYTES) as usize];
                    waiting_for_quota(|| self.file.write_all_at(&sums, run.sums_at))?;
                }
            }
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), redb::BackendError> {
        // Hold the lock during the sync. Otherwise a concurrently written header would be recorded as synced.
        let mut header = self.header.lock();
        self.file.sync_data()?;
        Ok(header.synced(&self.file)?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), redb::BackendError> {
        if offset < BLOCK_BYTES {
            let mut header = self.header.lock();
            let written = header.write(&self.file, offset as usize, data);
            self.header_number.store(header.number(), Ordering::Release);
            return Ok(written?);
        }
        let header = self.header_number.load(Ordering::Acquire) + 1;
        let mut rest = data;
        for run in layout::runs(blocks_of(offset, data.len())?) {
            let (now, later) = rest.split_at((run.count * BLOCK_BYTES) as usize);
            let mut sums = Vec::with_capacity((run.count * SUM_BYTES) as usize);
            for (block, bytes) in (run.block..).zip(now.as_chunks::<{ BLOCK_BYTES as usize }>().0) {
                Sum::of(block, header, bytes).put(&mut sums);
            }
            waiting_for_quota(|| self.file.write_all_at(now, run.data_at))?;
            waiting_for_quota(|| self.file.write_all_at(&sums, run.sums_at))?;
            rest = later;
        }
        Ok(())
    }
}

fn blocks_of(offset: u64, bytes: usize) -> io::Result<std::ops::Range<u64>> {
    let end = offset + bytes as u64;
    match offset.is_multiple_of(BLOCK_BYTES) && end.is_multiple_of(BLOCK_BYTES) {
        true => Ok(offset / BLOCK_BYTES..end / BLOCK_BYTES),
        false => Err(invalid(
            "offset and length of a read or write must be multiples of the block size",
        )),
    }
}

/// The errors that report unreadable data. EUCLEAN and EBADMSG are checksum mismatches in ext4, XFS and
/// btrfs. ENODATA and EILSEQ are unreadable sectors (errno(3), Linux block/blk-core.c).
const MEDIUM_ERRORS: [i32; 6] = [
    libc::EIO,
    libc::EUCLEAN,
    libc::EBADMSG,
    libc::ENODATA,
    libc::EILSEQ,
    libc::EREMOTEIO,
];

/// Whether the error says that the disk or the filesystem cannot return data. Meaningful for reads only:
/// after a failed write or flush the state of the disk is unknown.
pub fn is_medium_error(error: &io::Error) -> bool {
    error
        .raw_os_error()
        .is_some_and(|errno| MEDIUM_ERRORS.contains(&errno))
}

/// Whether the data is lost because of an unreadable sector or a truncated file.
fn is_unreadable(error: &io::Error) -> bool {
    is_medium_error(error) || error.kind() == ErrorKind::UnexpectedEof
}

fn corrupt(what: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("the database is corrupt: {what}"))
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, what)
}

#[cfg(test)]
mod tests;
