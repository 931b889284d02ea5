//! Writes that are on stable storage when they complete, and for which no thread waits.
//!
//! The file is opened a second time with `O_DIRECT` and `O_DSYNC`, and the kernel's asynchronous I/O (io_submit(2)) writes
//! whole blocks. One system call writes and flushes, and the end of it wakes the task like a message from another node:
//! a thread that writes and flushes costs four context switches more for each batch.
//!
//! A batch rarely begins at the start of a block, so [`DirectWriter`] keeps the bytes of the last block and writes them
//! again, as the page cache would do. The rest of the last block becomes zeros, as in a preallocated file.
//!
//! The first write to a preallocated block also changes the file's metadata, which takes the disk half as long again. So a small batch
//! that reaches such blocks writes zeros ahead for those that follow it.
//!
//! Not every filesystem can do this (tmpfs cannot), nor every sandbox: then [`DirectWriter::open`] says so, and the caller
//! writes in another way. This module does not know what the bytes mean.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt as _};
use std::path::Path;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Direct writes begin and end at multiples of this: the largest block that disks ask for.
const BLOCK_BYTES: usize = 4096;
/// Blocks that a small batch writes when it reaches new ones; also those of the buffer that are kept after a large batch.
const BLOCKS_AHEAD: usize = 64;
/// Most blocks of a small batch. For larger ones zeros would cost more than they save.
const SMALL_BLOCKS_MAX: usize = 4;

#[derive(Clone)]
#[repr(C, align(4096))]
struct Block([u8; BLOCK_BYTES]);

const ZEROS: Block = Block([0; BLOCK_BYTES]);

/// Writes one file at a time; see the module documentation.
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
    /// Opens the file at `path`, whose used bytes end at `end`, and proves with the last block that it can be written so.
    /// Must be called in a tokio runtime.
    ///
    /// # Errors
    /// If it cannot. Nothing has changed then.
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
        (self.file, self.end, self.written) = (file, end, end);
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

    /// Writes `bytes` at `at`, for which [`DirectWriter::continues_at`] must be true, and zeros up to the end of the last
    /// block. They are on stable storage when this returns.
    ///
    /// # Errors
    /// What the system reports. It is not known then what is on disk.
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
        let (mut left, mut from) = (bytes, within);
        for block in &mut self.blocks[..count] {
            let (now, later) = left.split_at(left.len().min(BLOCK_BYTES - from));
            block.0[from..from + now.len()].copy_from_slice(now);
            block.0[from + now.len()..].fill(0);
            (left, from) = (later, 0);
        }
        // SAFETY: the blocks are not touched until the write is done, not even if this future is dropped: `Drop` of the
        // ring waits for the kernel, and the ring is dropped before them.
        unsafe { self.ring.write(&self.file, &self.blocks, first) }.await?;
        self.end = at + bytes.len() as u64;
        self.written = self.written.max(first + size_of_val(&self.blocks[..]) as u64);
        // The next write begins in the last block, or in a new one behind it.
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

/// The end of a request: `struct io_event` there.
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

/// The kernel's queue for one request, and the eventfd that tells its end.
struct Ring {
    context: libc::c_ulong,
    ended: AsyncFd<OwnedFd>,
}

impl Ring {
    fn new() -> io::Result<Ring> {
        // SAFETY: it touches no memory; the descriptor that it returns is new.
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
    /// `blocks` must not be changed or freed before that, or before the ring is dropped.
    async unsafe fn write(&mut self, file: &File, blocks: &[Block], offset: u64) -> io::Result<()> {
        // SAFETY: as the caller promises.
        while let Err(error) = unsafe { self.submit(file, blocks, offset) } {
            // The kernel was short of memory for a moment, and has begun nothing.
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
            // The descriptor is never read: each end of a request makes it ready anew.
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
        // SAFETY: the kernel copies the request; its buffer lives long enough, as the caller promises.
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
        // SAFETY: there is room for the one completion that is asked for.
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
    async fn what_is_written_in_pieces_is_there_and_nothing_else() {
        // Not in the folder for temporary files, which may be in memory.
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
        // Within a block, to its end, from its start, over several, nothing.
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
            // The kernel is done with the buffer: the file has all of the piece, whatever uses the memory now.
            assert_eq!(std::fs::read(&path).unwrap()[..piece.len()], piece);
        }
    }
}
