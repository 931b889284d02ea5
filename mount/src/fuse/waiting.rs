//! Serves a mount that has not reached its cluster yet. The kernel knows only the root then, and has no open
//! files.
//!
//! `stat` and `statfs` of the root get provisional replies, because systemd, container engines and umount(8)
//! must not wait. All other calls wait, as in any outage. They finally get ESTALE, on which the kernel
//! repeats them, now to the real filesystem. fuser cannot pass requests on, so this module reads the device
//! itself.
//!
//! Invariant: the kernel caches no provisional reply, and none grants access to an ordinary user.

use std::fs::File;
use std::io::{self, Read as _};
use std::pin::pin;
use std::time::{Duration, Instant};

use futures::stream::{FuturesUnordered, StreamExt as _};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use quorumfs_fs::interrupt::{Caller, Callers, InterruptedBy};
use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use tokio::io::{Interest, unix::AsyncFd};
use tokio::sync::SetOnce;

use super::raw::{REQUEST_HEADER_BYTES, RawRequest, field, reply, structure};
use crate::unmount::LEAVING_UNCHECKED;

const GETATTR: u32 = 3;
const STATFS: u32 = 17;
const GETXATTR: u32 = 22;
const INTERRUPT: u32 = 36;
const STATX: u32 = 52;

/// The kernel demands a buffer that could hold the largest write with its headers.
pub(super) const BUFFER_BYTES: usize = CHUNK_BYTES_MAX as usize + 4096;

/// With a group bit, and an owner that is reserved and thus never the caller, the kernel requests the ACL
/// before it enters the root. That is the place to wait: the caller holds no lock, and the kernel always
/// repeats that part of a path walk. It would not repeat the LOOKUP of a `mkdir`.
const ROOT_OWNER: u32 = 65535;
const ROOT_MODE: u32 = libc::S_IFDIR | 0o710;

/// Serves `device` until `work` is done. Returns `None` if the mount has ended first.
pub(super) async fn hold_calls<T>(
    device: File,
    call_timeout: Option<Duration>,
    work: impl Future<Output = T>,
) -> io::Result<Option<T>> {
    fcntl(&device, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    // SAFETY: the result owns the file, so the descriptor stays open and unchanged while it is registered.
    let polled = unsafe { AsyncFd::register_with_interest(device, Interest::READABLE) }?;
    let device = polled.get_ref();
    let callers = Callers::default();
    let finished = SetOnce::new();
    let hold = async |caller: Caller| {
        let request = caller.request;
        let waiting = pin!(tokio::time::timeout(
            call_timeout.unwrap_or(Duration::MAX),
            finished.wait()
        ));
        let errno = match callers.serve(caller, Instant::now(), waiting).await {
            Some(Ok(())) => libc::ESTALE,
            Some(Err(_)) => libc::EIO,
            None => libc::EINTR,
        };
        reply(device, request, errno, &[]);
    };
    let mut work = pin!(work);
    let mut held = FuturesUnordered::new();
    let mut buffer = vec![0; BUFFER_BYTES];
    let result = loop {
        let reading = polled.async_io(Interest::READABLE | Interest::ERROR, |mut device| {
            device.read(&mut buffer)
        });
        let read = tokio::select! {
            biased;
            result = &mut work => break result,
            Some(()) = held.next() => continue,
            read = reading => read,
        };
        match read {
            Ok(_) => held.extend(reply_or_hold(device, &buffer, &callers).map(&hold)),
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => return Ok(None),
            Err(error) => return Err(error),
        }
    };
    let _ = finished.set(());
    held.count().await;
    fcntl(device, FcntlArg::F_SETFL(OFlag::empty()))?;
    Ok(Some(result))
}

/// Replies to the request at the start of `buffer`, or returns its caller if that must wait.
fn reply_or_hold(device: &File, buffer: &[u8], callers: &Callers) -> Option<Caller> {
    let RawRequest {
        opcode,
        id: request,
        thread,
    } = RawRequest::parse(buffer);
    let arguments = &buffer[REQUEST_HEADER_BYTES..];
    let inode = 1u64.to_ne_bytes();
    let links = 2u32.to_ne_bytes();
    let owner = ROOT_OWNER.to_ne_bytes();
    let body = match opcode {
        GETATTR => {
            let mode = ROOT_MODE.to_ne_bytes();
            structure(
                104,
                &[
                    (16, &inode),
                    (76, &mode),
                    (80, &links),
                    (84, &owner),
                    (88, &owner),
                ],
            )
        }
        STATX => {
            let basic_fields = 0x7ffu32.to_ne_bytes();
            let mode = (ROOT_MODE as u16).to_ne_bytes();
            structure(
                288,
                &[
                    (32, &basic_fields),
                    (48, &links),
                    (52, &owner),
                    (56, &owner),
                    (60, &mode),
                    (64, &inode),
                ],
            )
        }
        // `df` omits a filesystem without blocks.
        STATFS => {
            let block_bytes = 4096u32.to_ne_bytes();
            let name_bytes = 255u32.to_ne_bytes();
            structure(80, &[(40, &block_bytes), (44, &name_bytes), (48, &block_bytes)])
        }
        // There is nothing to commit before an unmount.
        GETXATTR if arguments[8..].starts_with(LEAVING_UNCHECKED.to_bytes_with_nul()) => structure(8, &[]),
        INTERRUPT => {
            if !callers.interrupt(u64::from_ne_bytes(field(arguments, 0))) {
                reply(device, request, libc::EAGAIN, &[]);
            }
            return None;
        }
        _ => {
            return Some(Caller {
                request,
                thread,
                process: 0,
                interrupted_by: InterruptedBy::TerminationRequests,
            });
        }
    };
    reply(device, request, 0, &body);
    None
}
