//! Opens a database without modifying its file.
//!
//! redb writes its header and some bookkeeping pages when it opens and closes a database, and its read-only
//! mode rejects a file left by a killed process. This backend keeps those writes in memory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use redb::StorageBackend;

use super::layout::BLOCK_BYTES;
use super::{BlockFile, Kind, kind_of};

/// A backend that never writes to its file.
#[derive(Debug)]
pub struct UnchangedFile {
    source: Source,
    changes: Mutex<Changes>,
    /// The bytes of further blocks that may be written.
    left_bytes: Arc<AtomicU64>,
}

#[derive(Debug)]
enum Source {
    Blocks(Box<BlockFile>),
    Plain(File),
}

#[derive(Debug)]
struct Changes {
    length: u64,
    /// The written blocks, by offset.
    blocks: BTreeMap<u64, Vec<u8>>,
}

impl UnchangedFile {
    /// Opens a database file of either [`Kind`].
    ///
    /// # Errors
    /// The same as [`BlockFile::open`].
    pub fn open(file: File) -> io::Result<UnchangedFile> {
        let (length, source) = match kind_of(&file)? {
            Kind::Plain => (file.metadata()?.len(), Source::Plain(file)),
            Kind::Blocks => {
                let blocks = BlockFile::open_with(file, Arc::new(|_| {}), |_| Ok(()))?;
                (blocks.len()?, Source::Blocks(Box::new(blocks)))
            }
        };
        let blocks = BTreeMap::new();
        Ok(UnchangedFile {
            source,
            changes: Mutex::new(Changes { length, blocks }),
            left_bytes: Arc::new(AtomicU64::new(u64::MAX)),
        })
    }

    /// Deducts each block that is written for the first time from `left_bytes`, and fails like a full disk
    /// once they are used up.
    pub fn limited_to(self, left_bytes: Arc<AtomicU64>) -> UnchangedFile {
        UnchangedFile { left_bytes, ..self }
    }

    /// Returns the block that begins at `offset`.
    fn block(&self, offset: u64) -> io::Result<Vec<u8>> {
        if let Some(written) = self.changes.lock().blocks.get(&offset) {
            return Ok(written.clone());
        }
        let mut block = vec![0; BLOCK_BYTES as usize];
        match &self.source {
            Source::Blocks(file) => file.read(offset, &mut block)?,
            Source::Plain(file) => file.read_exact_at(&mut block, offset)?,
        }
        Ok(block)
    }
}

/// Splits `length` bytes at `offset` into the offset of each block, and the range in it.
fn pieces(offset: u64, length: usize) -> impl Iterator<Item = (u64, std::ops::Range<usize>)> {
    let end = offset + length as u64;
    let blocks = (offset - offset % BLOCK_BYTES..end).step_by(BLOCK_BYTES as usize);
    blocks.map(move |at| {
        (
            at,
            offset.saturating_sub(at) as usize..(end - at).min(BLOCK_BYTES) as usize,
        )
    })
}

impl StorageBackend for UnchangedFile {
    fn len(&self) -> Result<u64, redb::BackendError> {
        Ok(self.changes.lock().length)
    }

    fn read(&self, offset: u64, mut out: &mut [u8]) -> Result<(), redb::BackendError> {
        pieces(offset, out.len())
            .try_for_each(|(at, range)| io::Write::write_all(&mut out, &self.block(at)?[range]))?;
        Ok(())
    }

    fn set_len(&self, length: u64) -> Result<(), redb::BackendError> {
        self.changes.lock().length = length;
        Ok(())
    }

    fn sync_data(&self) -> Result<(), redb::BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, mut data: &[u8]) -> Result<(), redb::BackendError> {
        for (at, range) in pieces(offset, data.len()) {
            let mut block = match range.len() as u64 {
                BLOCK_BYTES => vec![0; range.len()],
                _ => self.block(at)?,
            };
            io::Read::read_exact(&mut data, &mut block[range])?;
            let mut changes = self.changes.lock();
            if !changes.blocks.contains_key(&at) {
                let left_bytes = self.left_bytes.load(Ordering::Relaxed).checked_sub(BLOCK_BYTES);
                let left_bytes = left_bytes.ok_or(io::Error::from(io::ErrorKind::StorageFull))?;
                self.left_bytes.store(left_bytes, Ordering::Relaxed);
            }
            changes.blocks.insert(at, block);
        }
        Ok(())
    }
}
