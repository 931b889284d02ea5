//! Reads ranges of segment files, for a node and for the mounts on its machine.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd as _;

use nix::errno::Errno;
use nix::libc;

/// The kernel cuts one request to the larger of the disk's readahead and its largest transfer, and the
/// default readahead is this size.
const REQUEST_BYTES: usize = 128 << 10;

/// Whether a read may wait for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The read fails with [`io::ErrorKind::WouldBlock`] if any bytes are not in the page cache, or if the
    /// filesystem cannot tell.
    PageCache,
    /// The read needs a thread that may block.
    Disk,
}

/// Returns exactly `length` bytes at `at`. The buffer is not zeroed first, which would cost as much as a
/// copy.
pub fn read_from(source: Source, file: &File, at: u64, length: usize) -> io::Result<Vec<u8>> {
    let flags = if source == Source::Disk {
        0
    } else {
        libc::RWF_NOWAIT
    };
    let mut bytes = Vec::with_capacity(length);
    while bytes.len() < length {
        let done = bytes.len();
        let rest = libc::iovec {
            iov_base: bytes.spare_capacity_mut().as_mut_ptr().cast(),
            iov_len: length - done,
        };
        let position = (at + done as u64) as libc::off_t;
        // SAFETY: the kernel writes at most `iov_len` bytes, which the spare capacity has.
        match Errno::result(unsafe { libc::preadv2(file.as_raw_fd(), &rest, 1, position, flags) }) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            // SAFETY: the kernel has written this many bytes of the spare capacity.
            Ok(read) => unsafe { bytes.set_len(done + read as usize) },
            Err(Errno::EINTR) => {}
            Err(Errno::EOPNOTSUPP) if source == Source::PageCache => {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(bytes)
}

/// Makes the disk read exactly `range` into the page cache. A later read of the range then starts no
/// readahead. This is a hint, which does not wait for the data.
pub fn start_reading(file: &File, range: Range<u64>) {
    for at in range.clone().step_by(REQUEST_BYTES) {
        let bytes = (range.end - at).min(REQUEST_BYTES as u64);
        // SAFETY: the call touches no memory.
        unsafe {
            libc::posix_fadvise(
                file.as_raw_fd(),
                at as libc::off_t,
                bytes as libc::off_t,
                libc::POSIX_FADV_WILLNEED,
            )
        };
    }
}
