//! Notifications to the kernel, which invalidate its cached attributes, names and pages.
//!
//! Page notifications wait for the page locks, and therefore for reads in progress. A thread that serves
//! requests must never send them.
//!
//! Two messages bypass fuser's [`Notifier`]: it hides the ENOENT that [`Notifications::may_know`] needs, and
//! it cannot send a FUSE_NOTIFY_STORE without data.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write as _};
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;

use fuser::{INodeNo, Notifier};
use nix::errno::Errno;
use quorumfs_proto::InodeNumber;
use quorumfs_runtime::processes;

use super::inode_map::InodeMap;
use super::readers;
use super::size_probe::SizeProbe;
use quorumfs_fs::{PageCache, Reader};

/// Notification codes from linux/fuse.h.
const NOTIFY_INVAL_INODE: u32 = 2;
const NOTIFY_STORE: u32 = 4;
/// Size of `fuse_out_header`.
const HEADER_BYTES: usize = 16;
/// The offset that invalidates attributes but no pages.
const ATTRIBUTES_ONLY: i64 = -1;
/// The length that invalidates up to the end of the file.
const TO_THE_END: i64 = 0;

/// Sends notifications on one FUSE connection.
pub(super) struct Notifications {
    pub(super) notifier: Notifier,
    pub(super) device: File,
    pub(super) inodes: InodeMap,
    pub(super) probe: SizeProbe,
}

impl Notifications {
    /// Whether the kernel may have `inode` in memory. The probe is a harmless invalidation of its attributes,
    /// which fails with ENOENT for an unknown inode. Blocks while the kernel is evicting the inode.
    pub(super) fn may_know(&self, inode: INodeNo) -> bool {
        let body = [inode.0 as i64, ATTRIBUTES_ONLY, TO_THE_END].map(i64::to_ne_bytes);
        let body = body.as_flattened();
        let sent = (&self.device).write(&[&header(NOTIFY_INVAL_INODE, body.len()), body].concat());
        !sent.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Invalidates the attributes of `inode`. Never waits for a request to this mount.
    pub(super) fn forget_attributes(&self, inode: INodeNo) {
        // This fails only after the connection has ended.
        let _ = self.notifier.inval_inode(inode, ATTRIBUTES_ONLY, TO_THE_END);
    }

    /// Invalidates `name` in `parent`; the kernel drops the entry unless it is in use. Waits for changes in
    /// progress in `parent`.
    pub(super) fn forget_name(&self, parent: INodeNo, name: &[u8]) {
        if !name.is_empty()
            && let Err(error) = self.notifier.inval_entry(parent, OsStr::from_bytes(name))
        {
            tracing::debug!(%parent, %error, "the kernel did not invalidate a name");
        }
    }

    /// Like [`Notifications::forget_name`], but the kernel keeps the entry until the next lookup. Until then,
    /// processes inside a directory still have a path, and mounts below it stay attached. Falls back to
    /// invalidation on kernels that lack this feature.
    pub(super) fn expire_name(&self, parent: INodeNo, name: &[u8]) {
        let expired = self.notifier.expire_entry(parent, OsStr::from_bytes(name));
        if expired.is_err() {
            self.forget_name(parent, name);
        }
    }

    /// Makes the kernel drop the unused names of `inode` that have no cached children. Returns false before
    /// Linux 6.18.
    pub(super) fn prune(&self, inode: INodeNo) -> bool {
        self.notifier.prune(&[inode]).is_ok()
    }

    fn drop_pages(&self, inode: InodeNumber, from: u64, length: i64) {
        let number = self.inodes.to_kernel(inode);
        let from = from.try_into().unwrap_or(i64::MAX);
        if let Err(error) = self.notifier.inval_inode(number, from, length) {
            tracing::warn!(%inode, %error, "the kernel refused to invalidate cached pages");
        }
    }
}

impl PageCache for Notifications {
    fn drop_from(&self, inode: InodeNumber, from: u64) {
        self.drop_pages(inode, from, TO_THE_END);
    }

    fn drop_range(&self, inode: InodeNumber, range: Range<u64>) {
        self.drop_pages(inode, range.start, (range.end - range.start) as i64);
    }

    fn wait_for_readers(&self, readers: &[Reader]) {
        readers::wait_for_readers(readers);
    }

    fn shrink(&self, inode: InodeNumber, user: Reader, wanted: &dyn Fn() -> u64) -> Option<u64> {
        self.probe.shrink(self.inodes.to_kernel(inode), user.0, wanted)
    }

    fn may_map(&self, inode: InodeNumber, process: u32) -> bool {
        processes::may_share_mapping(process, self.probe.device, self.inodes.to_kernel(inode).0)
    }

    /// FUSE has no message for this. FUSE_NOTIFY_STORE raises the size first, and then copies its data into
    /// the page cache. A stored byte could overwrite a newer one of an application, so the message's only
    /// byte lies at an address that the kernel cannot read.
    fn extend(&self, inode: InodeNumber, size: u64) {
        // `fuse_notify_store_out` has the inode, the offset, the number of bytes and padding.
        let place = [self.inodes.to_kernel(inode).0, size - 1].map(u64::to_ne_bytes);
        let body = [place.as_flattened(), [1, 0].map(u32::to_ne_bytes).as_flattened()].concat();
        let mut message = [&header(NOTIFY_STORE, body.len() + 1), &body[..]].concat();
        let parts =
            [(message.as_mut_ptr(), message.len()), (std::ptr::null_mut(), 1)].map(|(start, iov_len)| {
                libc::iovec {
                    iov_base: start.cast(),
                    iov_len,
                }
            });
        // SAFETY: the call only reads, and checks each address.
        let sent = unsafe { libc::writev(self.device.as_raw_fd(), parts.as_ptr(), 2) };
        match Errno::result(sent) {
            // ENOENT means that the kernel has no size for this inode.
            Ok(_) | Err(Errno::EFAULT | Errno::ENOENT) => {}
            Err(error) => {
                tracing::warn!(%inode, %error, "the kernel refused the notification that a file has grown")
            }
        }
    }
}

fn header(code: u32, body_bytes: usize) -> Vec<u8> {
    // The header ends with a 64-bit request id, which is 0 in a notification.
    [(HEADER_BYTES + body_bytes) as u32, code, 0, 0]
        .map(u32::to_ne_bytes)
        .concat()
}
