//! Writing the records of whole chunks past the page cache.
//!
//! A large file is a stream of chunks of [`CHUNK_BYTES_MAX`]. Pages for them cost more processor time than anything else that a node
//! does with them, and push out what is read again. Their records are whole pages, so they can be written with `O_DIRECT`.
//!
//! This module does not know what a record is, nor flushes: a direct write is not durable by itself.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use quorumfs_proto::limits::CHUNK_BYTES_MAX;

use super::record::PAGE_BYTES;

/// Most records in one write: the disk works on them at once, and one with a long latency is asked less often.
pub const RECORDS_TOGETHER_MAX: usize = 4;

const PAGE: usize = PAGE_BYTES as usize;
const BUFFER_BYTES: usize = RECORDS_TOGETHER_MAX * (PAGE + CHUNK_BYTES_MAX as usize);

/// A file that is open for direct writes, and their memory.
#[derive(Debug)]
pub struct DirectFile {
    file: File,
    /// Never grows beyond its capacity, so it does not move. The bytes of a write begin at `start`, on a page.
    buffer: Vec<u8>,
    start: usize,
}

impl DirectFile {
    /// Opens the file at `path`.
    ///
    /// # Errors
    /// If its filesystem has no direct I/O.
    pub fn open(path: &Path) -> io::Result<DirectFile> {
        let mut options = OpenOptions::new();
        let file = options.write(true).custom_flags(libc::O_DIRECT).open(path)?;
        let buffer: Vec<u8> = Vec::with_capacity(PAGE + BUFFER_BYTES);
        let start = buffer.as_ptr().addr().wrapping_neg() % PAGE;
        Ok(DirectFile { file, buffer, start })
    }

    /// Writes `parts`, one after the other, at `at`. They are the pages of at most [`RECORDS_TOGETHER_MAX`] records.
    pub fn write<'a>(&mut self, at: u64, parts: impl Iterator<Item = &'a [u8]>) -> io::Result<()> {
        self.buffer.resize(self.start, 0);
        parts.for_each(|part| self.buffer.extend_from_slice(part));
        let pages = &self.buffer[self.start..];
        debug_assert!(pages.len() <= BUFFER_BYTES && pages.len().is_multiple_of(PAGE));
        self.file.write_all_at(pages, at)
    }
}
