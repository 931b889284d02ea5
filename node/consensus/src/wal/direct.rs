//! Asynchronous writes that are durable when they complete.
//!
//! The file is opened a second time with `O_DIRECT` and `O_DSYNC`, and whole blocks are written with
//! io_submit(2). One system call both writes and flushes, and its completion wakes the task like a network
//! message. A dedicated thread would cost four more context switches per batch.
//!
//! A batch rarely starts on a block boundary, so [`DirectWriter`] keeps the last block and rewrites it, as
//! the page cache would. The rest of the last block is zeroed, as in a preallocated file.
//!
//! The first write to a preallocated block also updates the file's metadata, which makes it about 50 %
//! slower. So a small batch that reaches new blocks also zeroes the blocks after it.
//!
//! Some filesystems (such as tmpfs) and sandboxes do not support this. [`DirectWriter::open`] then fails, and
//! the caller falls back to buffered writes.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt as _};
use std::path::Path;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Alignment of direct writes: the largest block size that disks require.
const BLOCK_BYTES: usize = 4096;
/// Number of blocks that a small batch writes when it reaches new blocks. The buffer also shrinks to this
/// size after a large batch.
const BLOCKS_AHEAD: usize = 64;
/// Maximum number of blocks of a small batch. For larger ones zeros would cost more than they save.
const SMALL_BLOCKS_MAX: usize = 4;

#[derive(Clone)]
#[repr(C, align(4096))]
struct Block([u8; BLOCK_BYTES]);

const ZEROS: Block = Block([0; BLOCK_BYTES]);

/// Writes one file at a time.
pub struct DirectWriter {
    ring: Ring,
    /// Open with `O_DIRECT` and `O_DSYNC`.
    file: File,
    /// Begins with the block in which the last write ended, as it is on disk.
    blocks: Vec<Block>,
    /// Where the last write ended.
    end: u64,
    /// The blocks up to here have been written.
    written: u64,
    /// The length of the file.
    length: u64,
}

impl DirectWriter {
    /// Opens the file at `path`, whose used bytes end at `end`, and rewrites its last block to test direct
    /// writes. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// Fails if direct writes are not possible. The file is unchanged in that case.
    #[quorumfs_macros::compiled_once]
    pub async fn open(path: &Path, end: u64) -> io::Result<DirectWriter> {
        let (file, last) = open_at(path, end)?;
        let mut writer = DirectWriter {
            ring: Ring::new()?,
            length: file.metadata()?.len(),
            file,
            blocks: vec![last],
            end,
            written: end,
        };
        writer.write(end, &[]).await?;
        Ok(writer)
    }

    /// Continues with the file at `path`, whose used bytes end at `end`. Blocking, but short.
    ///
    /// # Errors
    /// If it cannot be opened or read.
    pub fn follow(&mut self, path: &Path, end: u64) -> io::Result<()> {
        let (file, last) = open_at(path, end)?;
        self.length = file.metadata()?.len();
        self.file = file;
        self.end = end;
        self.written = end;
        self.blocks.clear();
        self.blocks.push(last);
        Ok(())
    }

    /// Whether a write may begin at `at`: where the last one ended, or before that in the same block.
    pub fn continues_at(&self, at: u64) -> bool {
        (self.end - self.end % BLOCK_BYTES as u64..=self.end).contains(&at)
    }

    /// Returns the end of the last block that a write of `bytes` at `at` changes.
    pub fn reach(at: u64, bytes: usize) -> u64 {
        (at + bytes as u64).next_multiple_of(BLOCK_BYTES as u64)
    }

    /// Writes `bytes` at `at`, for which [`DirectWriter::continues_at`] must be true, and zeros up to the end
    /// of the last block. They are on stable storage when this returns.
    ///
    /// # Errors
    /// Any I/O error. The state on disk is then unknown.
    #[quorumfs_macros::compiled_once]
    pub async fn write(&mut self, at: u64, bytes: &[u8]) -> io::Result<()> {
        assert!(
            self.continues_at(at),
            "the block at {at} is not the last one written"
        );
        let first = at - at % BLOCK_BYTES as u64;
        let within = (at - first) as usize;
        let count = (within + bytes.len()).div_ceil(BLOCK_BYTES).max(1);
        let is_new = first + (count * BLOCK_BYTES) as u64 > self.written;
        let ahead = if is_new && !bytes.is_empty() && count <= SMALL_BLOCKS_MAX {
            BLOCKS_AHEAD.min(self.length.saturating_sub(first) as usize / BLOCK_BYTES)
        } else {
            0
        };
        self.blocks.resize(count.max(ahead), ZEROS);
        let mut left = bytes;
        let mut from = within;
        for block in &mut self.blocks[..count] {
            let (now, later) = left.split_at(left.len().min(BLOCK_BYTES - from));
            block.0[from..from + now.len()].copy_from_slice(now);
            block.0[from + now.len()..].fill(0);
            left = later;
            from = 0;
        }
        // SAFETY: the blocks are not touched until the write is done, not even if this future is dropped:
        // `Drop` of the ring waits for the kernel, and the ring is dropped before them.
        unsafe { self.ring.write(&self.file, &self.blocks, first) }.await?;
        self.end = at + bytes.len() as u64;
        self.written = self.written.max(first + size_of_val(&self.blocks[..]) as u64);
        // The next write begins in the last block, or in the next block if the last one is full.
        match self.end % BLOCK_BYTES as u64 {
            0 => self.blocks[0] = ZEROS,
            _ => self.blocks.swap(0, count - 1),
        }
        self.blocks.truncate(1);
        self.blocks.shrink_to(BLOCKS_AHEAD);
        Ok(())
    }
}

/// Opens a file for direct writes; also returns the block in which its used bytes end.
fn open_at(path: &Path, end: u64) -> io::Result<(File, Block)> {
    let flags = libc::O_DIRECT | libc::O_DSYNC;
    let direct = OpenOptions::new().write(true).custom_flags(flags).open(path)?;
    let within = end as usize % BLOCK_BYTES;
    let mut last = ZEROS;
    File::open(path)?.read_exact_at(&mut last.0[..within], end - within as u64)?;
    Ok((direct, last))
}

/// An asynchronous write as the kernel takes it: `struct iocb` in linux/aio_abi.h.
#[repr(C)]
#[derive(Default)]
struct Request {
    data: u64,
    /// Two fields, whose order depends on the byte order; both are 0.
    key_and_flags: u64,
    operation: u16,
    priority: i16,
    file: u32,
    buffer: u64,
    length: u64,
    offset: i64,
    reserved: u64,
    flags: u32,
    event_file: u32,
}

/// A completion event: `struct io_event` in linux/aio_abi.h.
#[repr(C)]
#[derive(Default)]
struct Completion {
    data: u64,
    request: u64,
    result: i64,
    result_2: i64,
}

/// The pause before a request that the kernel could not take is submitted again.
const SUBMIT_AGAIN: std::time::Duration = std::time::Duration::from_millis(5);
const OPERATION_WRITE: u16 = 1;
const FLAG_EVENT_FILE: u32 = 1;

/// The kernel's queue for one request, and the eventfd that signals its completion.
struct Ring {
    context: libc::c_ulong,
    ended: AsyncFd<OwnedFd>,
}

impl Ring {
    fn new() -> io::Result<Ring> {
        // SAFETY: `eventfd` takes no pointers; the descriptor that it returns is new.
        let ended = unsafe {
            let descriptor = libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK);
            checked(descriptor.into())?;
            OwnedFd::from_raw_fd(descriptor)
        };
        // SAFETY: the descriptor is open as long as its owner, which is not replaced.
        let ended = unsafe { AsyncFd::register_with_interest(ended, Interest::READABLE) }?;
        let mut context: libc::c_ulong = 0;
        // SAFETY: the kernel writes the context into the variable.
        checked(unsafe { libc::syscall(libc::SYS_io_setup, 1 as libc::c_long, &raw mut context) })?;
        Ok(Ring { context, ended })
    }

    /// Writes `blocks` to `file` at `offset` and returns when the write is done.
    ///
    /// # Safety
    /// `blocks` must not be changed or freed until the write has completed or the ring has been dropped.
    async unsafe fn write(&mut self, file: &File, blocks: &[Block], offset: u64) -> io::Result<()> {
        // SAFETY: the caller guarantees that `blocks` stays valid and unchanged.
        while let Err(error) = unsafe { self.submit(file, blocks, offset) } {
            // The kernel was temporarily short of memory, and has not started the write.
            if !matches!(
                error.kind(),
                io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
            ) {
                return Err(error);
            }
            tokio::time::sleep(SUBMIT_AGAIN).await;
        }
        loop {
            let mut ready = self.ended.readable().await?;
            let ended = self.completion()?;
            // The eventfd is never read; each completion triggers a new readiness event.
            ready.clear_ready();
            match ended {
                None => {}
                Some(written) if written == size_of_val(blocks) as i64 => return Ok(()),
                Some(failed) if failed < 0 => return Err(io::Error::from_raw_os_error(-failed as i32)),
                Some(_) => return Err(io::ErrorKind::WriteZero.into()),
            }
        }
    }

    /// Begins a write.
    ///
    /// # Safety
    /// `blocks` must not be changed or freed before the write is done.
    unsafe fn submit(&mut self, file: &File, blocks: &[Block], offset: u64) -> io::Result<()> {
        let request = Request {
            operation: OPERATION_WRITE,
            file: file.as_raw_fd() as u32,
            buffer: blocks.as_ptr() as u64,
            length: size_of_val(blocks) as u64,
            offset: offset as i64,
            flags: FLAG_EVENT_FILE,
            event_file: self.ended.as_raw_fd() as u32,
            ..Request::default()
        };
        let requests = [&raw const request];
        // SAFETY: the kernel copies the request; its buffer lives long enough, as the caller guarantees.
        checked(unsafe {
            libc::syscall(
                libc::SYS_io_submit,
                self.context,
                1 as libc::c_long,
                requests.as_ptr(),
            )
        })?;
        Ok(())
    }

    /// Returns the result of the request if it is done.
    fn completion(&self) -> io::Result<Option<i64>> {
        let mut completion = Completion::default();
        let no_wait = libc::timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        // SAFETY: there is space for the single completion that is requested.
        let count = checked(unsafe {
            libc::syscall(
                libc::SYS_io_getevents,
                self.context,
                0 as libc::c_long,
                1 as libc::c_long,
                &raw mut completion,
                &raw const no_wait,
            )
        })?;
        Ok((count > 0).then_some(completion.result))
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // Waits for a request in progress.
        // SAFETY: the context is not used after this.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.context) };
    }
}

/// Returns what a system call returned, or its error.
fn checked(returned: libc::c_long) -> io::Result<libc::c_long> {
    match returned {
        -1 => Err(io::Error::last_os_error()),
        returned => Ok(returned),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn writer(path: &Path, end: u64) -> DirectWriter {
        let opened = DirectWriter::open(path, end).await;
        opened.expect("the source tree lies on a filesystem with O_DIRECT")
    }

    #[tokio::test]
    async fn piecewise_writes_read_back_exactly() {
        // Not in the directory for temporary files, which may be in memory.
        let folder = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = folder.path().join("file");
        let before = vec![9; 5000];
        std::fs::write(&path, &before).unwrap();
        File::options()
            .write(true)
            .open(&path)
            .unwrap()
            .set_len(64 << 10)
            .unwrap();
        let mut writer = writer(&path, before.len() as u64).await;
        let mut expected = before;
        // The writes lie within a block, end at its end, begin at its start, span several blocks, or are
        // empty.
        for (number, length) in [100, 3092, 4096, 1, 9000, 0, 7383, 30].into_iter().enumerate() {
            let piece = vec![number as u8 + 1; length];
            writer.write(expected.len() as u64, &piece).await.unwrap();
            expected.extend(piece);
            let found = std::fs::read(&path).unwrap();
            assert_eq!(found.len(), 64 << 10, "the zeros ahead end with the file");
            assert_eq!(found[..expected.len()], expected, "piece {number}");
            assert!(
                found[expected.len()..].iter().all(|byte| *byte == 0),
                "piece {number}"
            );
        }
        // The last piece is replaced, as a seal of the log is.
        expected.truncate(expected.len() - 30);
        assert!(writer.continues_at(expected.len() as u64));
        writer.write(expected.len() as u64, b"instead").await.unwrap();
        expected.extend(b"instead");
        let found = std::fs::read(&path).unwrap();
        assert_eq!(found[..expected.len()], expected);
        assert!(found[expected.len()..].iter().all(|byte| *byte == 0));

        let other = folder.path().join("other");
        std::fs::write(&other, b"first").unwrap();
        File::options()
            .write(true)
            .open(&other)
            .unwrap()
            .set_len(8192)
            .unwrap();
        writer.follow(&other, 5).unwrap();
        writer.write(5, b" second").await.unwrap();
        assert_eq!(std::fs::read(&other).unwrap()[..12], *b"first second");
    }

    #[tokio::test]
    async fn a_write_that_nobody_waits_for_any_more_does_no_harm() {
        let folder = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = folder.path().join("file");
        std::fs::write(&path, vec![0; 64 << 10]).unwrap();
        for number in 1..20 {
            let mut writer = writer(&path, 0).await;
            let piece = vec![number; 32 << 10];
            let write = futures::poll!(Box::pin(writer.write(0, &piece)));
            assert!(write.is_pending() || write.is_ready());
            drop(writer);
            // The kernel is done with the buffer: the file has all of the piece, whatever uses the memory
            // now.
            assert_eq!(std::fs::read(&path).unwrap()[..piece.len()], piece);
        }
    }
}
