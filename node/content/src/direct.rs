//! Writes and reads full-size chunks with `O_DIRECT`, bypassing the page cache.
//!
//! A large file arrives as chunks of [`CHUNK_BYTES_MAX`]. Caching them would cost more CPU time than all
//! other work on them, and would evict more useful pages. Their records consist of whole pages, which allows
//! direct I/O. A second reader of such a chunk uses the disk again.
//!
//! A direct write is not durable until the caller flushes the file.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSliceMut};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use bytes::Bytes;
use nix::errno::Errno;
use quorumfs_proto::chunk_buffer::ChunkBuffer;
use quorumfs_proto::limits::CHUNK_BYTES_MAX;

use super::record::{Layout, PAGE_BYTES};
use super::segment::write_parts;

/// Maximum number of records per write. The disk processes them in parallel, which hides its latency.
pub const RECORDS_TOGETHER_MAX: usize = 4;

const PAGE: usize = PAGE_BYTES as usize;
const BUFFER_BYTES: usize = RECORDS_TOGETHER_MAX * (PAGE + CHUNK_BYTES_MAX as usize);

/// A file opened for direct writes, and its aligned buffer.
#[derive(Debug)]
pub struct DirectFile {
    file: File,
    /// Never grows beyond its capacity, so it does not move. The bytes of a write begin at `start`, which is
    /// page-aligned.
    buffer: Vec<u8>,
    start: usize,
}

impl DirectFile {
    /// Opens the file at `path`.
    ///
    /// # Errors
    /// Fails if the file cannot be opened, for example because its filesystem does not support direct I/O.
    pub fn open(path: &Path) -> io::Result<DirectFile> {
        let mut options = OpenOptions::new();
        let file = options.write(true).custom_flags(libc::O_DIRECT).open(path)?;
        let buffer: Vec<u8> = Vec::with_capacity(PAGE + BUFFER_BYTES);
        let start = buffer.as_ptr().addr().wrapping_neg() % PAGE;
        Ok(DirectFile { file, buffer, start })
    }

    /// Writes `parts`, one after the other, at `at`. They are the pages of at most [`RECORDS_TOGETHER_MAX`]
    /// records. A part that consists of whole pages, in memory and in the file, is written from where it is;
    /// the others are copied.
    pub fn write<'a>(&mut self, at: u64, parts: impl Iterator<Item = &'a [u8]>) -> io::Result<()> {
        self.buffer.resize(self.start, 0);
        // The parts that are written without copying, each with the buffer position at which it belongs.
        let mut in_place = Vec::new();
        for part in parts {
            let bounds = [part.as_ptr().addr(), part.len(), self.buffer.len() - self.start];
            if bounds.iter().all(|bound| bound.is_multiple_of(PAGE)) {
                in_place.push((self.buffer.len(), part))
            } else {
                self.buffer.extend_from_slice(part)
            }
        }
        let copied_bytes = self.buffer.len() - self.start;
        debug_assert!(copied_bytes <= BUFFER_BYTES && copied_bytes.is_multiple_of(PAGE));
        let mut pages = Vec::new();
        let mut from = self.start;
        for (to, part) in in_place {
            pages.extend([&self.buffer[from..to], part]);
            from = to;
        }
        pages.push(&self.buffer[from..]);
        write_parts(&self.file, at, &pages)
    }
}

/// Reads the full-size record at `layout` of the file at `path` with one request to the disk. Returns its
/// header with the block CRCs, and its payload.
///
/// # Errors
/// [`io::ErrorKind::InvalidInput`] if the filesystem does not support this read.
pub fn read_record(path: &Path, layout: Layout) -> io::Result<(Vec<u8>, Bytes)> {
    /// A header may straddle two pages.
    #[repr(align(4096))]
    struct HeadPages([u8; 2 * PAGE]);

    let file = File::options()
        .read(true)
        .custom_flags(libc::O_DIRECT)
        .open(path)?;
    let head_from = (layout.position % PAGE_BYTES) as usize;
    let mut at = layout.position - head_from as u64;
    let mut pages = HeadPages([0; _]);
    let head = &mut pages.0[..(layout.payload_at() - at) as usize];
    let mut payload = ChunkBuffer::take();
    let mut rest = &mut [IoSliceMut::new(head), IoSliceMut::new(&mut payload)][..];
    while !rest.is_empty() {
        let (parts, count) = (rest.as_ptr().cast(), rest.len() as libc::c_int);
        // SAFETY: `IoSliceMut` has the layout of `iovec`, and the kernel writes only within the slices.
        match Errno::result(unsafe { libc::preadv2(file.as_raw_fd(), parts, count, at as libc::off_t, 0) }) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(read) => {
                at += read as u64;
                IoSliceMut::advance_slices(&mut rest, read as usize);
            }
            Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok((
        head[head_from..][..layout.head_bytes()].to_vec(),
        payload.freeze(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_written_in_order_whether_or_not_they_are_aligned() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let memory = Vec::from_iter((0..8 * PAGE).map(|at| (at % 251) as u8));
        let pages = &memory[memory.as_ptr().align_offset(PAGE)..];
        let parts = [
            &pages[..0],
            &pages[PAGE..3 * PAGE],
            &pages[1..=PAGE],
            &pages[..PAGE],
            &pages[..100],
            &pages[4 * PAGE..5 * PAGE],
            &pages[100..PAGE],
        ];
        let mut direct = DirectFile::open(file.path()).unwrap();
        direct.write(0, parts.into_iter()).unwrap();
        assert_eq!(std::fs::read(file.path()).unwrap(), parts.concat());
    }
}
