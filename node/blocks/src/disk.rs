//! The filesystem under the data directory, as all stores see it: its free space, its quota, and how it frees
//! space.
//!
//! Invariant: a quota looks like a full disk. Once the node has met the quota, [`Disk::space`] reflects it,
//! and this module reports EDQUOT as [`ErrorKind::StorageFull`].
//!
//! This module does not know what the stores write.

mod quota;
pub mod reserve;

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statfs::fstatfs;
use nix::sys::statvfs::fstatvfs;

pub use self::quota::QUOTA_RESERVE_BYTES;
use self::quota::{Quota, attempt, is_exceeded};

/// Size of the extents that are preallocated on btrfs, which frees an extent only when no part of it is
/// referenced.
const EXTENT_BYTES: u64 = 1 << 20;
/// Their size in the part of a file that may be cut off.
const TAIL_EXTENT_BYTES: u64 = 16 << 10;
/// Pause between the attempts of a write that must not fail.
const WAIT_INTERVAL: Duration = Duration::from_secs(1);

// The types of filesystems, from statfs(2).
const BTRFS: u32 = 0x9123_683e;
const EXT4: u32 = 0xef53;
const F2FS: u32 = 0xf2f5_2010;
const TMPFS: u32 = 0x0102_1994;
const XFS: u32 = 0x5846_5342;
const ZFS: u32 = 0x2fc1_2fc1;

/// The effect of punching a hole into a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Punching {
    /// The blocks become free, and `st_blocks` tells what the file still occupies.
    FreesBlocks,
    /// Only whole extents become free, whatever `st_blocks` says.
    FreesExtents,
    /// Perhaps nothing becomes free.
    Unknown,
}

/// The size and the free space of a filesystem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Size of the filesystem, regardless of any quota.
    pub capacity_bytes: u64,
    /// Bytes that this node can still allocate.
    pub available_bytes: u64,
    /// Whether a quota determines `available_bytes`.
    pub is_under_quota: bool,
}

/// The filesystem of one directory. All handles for the same filesystem share their knowledge of its quota.
#[derive(Debug)]
pub struct Disk {
    directory: File,
    punching: Punching,
    /// `None` on tmpfs, where a reserve and measurements would cost memory, and after
    /// [`Disk::without_quota`].
    quota: Option<Arc<Quota>>,
}

impl Disk {
    /// Returns the filesystem of the directory at `path`.
    ///
    /// # Errors
    /// The directory cannot be opened or inspected.
    pub fn of(path: &Path) -> io::Result<Disk> {
        Disk::open(path, true)
    }

    /// Like [`Disk::of`], for a filesystem without log and metadata. Its quota is not tracked, because that
    /// takes locks which the log needs too, and which this disk would keep if it hung.
    ///
    /// # Errors
    /// As [`Disk::of`].
    pub fn without_quota(path: &Path) -> io::Result<Disk> {
        Disk::open(path, false)
    }

    fn open(path: &Path, tracks_quota: bool) -> io::Result<Disk> {
        let directory = File::open(path)?;
        let kind = fstatfs(&directory)?.filesystem_type().0 as u32;
        let punching = match kind {
            EXT4 | F2FS | TMPFS | XFS | ZFS => Punching::FreesBlocks,
            BTRFS => Punching::FreesExtents,
            _ => Punching::Unknown,
        };
        let quota = (tracks_quota && kind != TMPFS).then(|| Quota::of(&directory, kind == BTRFS));
        Ok(Disk {
            quota: quota.transpose()?,
            directory,
            punching,
        })
    }

    /// Returns the effect of punching holes here.
    pub fn punching(&self) -> Punching {
        self.punching
    }

    /// Returns the size and the free space, without waiting for a measurement.
    ///
    /// # Errors
    /// statvfs(3) failed.
    pub fn space(&self) -> io::Result<DiskSpace> {
        let stat = fstatvfs(&self.directory)?;
        let shown_bytes = stat.blocks_available() * stat.fragment_size();
        let available_bytes = self
            .quota
            .as_ref()
            .map_or(shown_bytes, |quota| quota.available_bytes(shown_bytes));
        Ok(DiskSpace {
            capacity_bytes: stat.blocks() * stat.fragment_size(),
            available_bytes,
            is_under_quota: available_bytes < shown_bytes,
        })
    }

    /// Returns the free space for a write of `needed_bytes` that cannot be preallocated. Under a quota, free
    /// space is an estimate, so this verifies it by a trial. Blocks.
    ///
    /// # Errors
    /// As [`Disk::space`].
    pub fn available_for(&self, needed_bytes: u64) -> io::Result<u64> {
        let space = self.space()?;
        match &self.quota {
            Some(quota) if space.is_under_quota && space.available_bytes >= needed_bytes => {
                quota.verify(needed_bytes);
                Ok(self.space()?.available_bytes)
            }
            _ => Ok(space.available_bytes),
        }
    }

    /// Announces that a store is about to grow by `bytes`. A node that grows takes a reserve, in case there
    /// is a quota. Blocks.
    pub fn prepare_growth(&self, bytes: u64) {
        if let Some(quota) = &self.quota {
            quota.prepare_growth(bytes);
        }
    }

    /// Extends the empty `file` to `bytes`, and preallocates them if the filesystem can.
    ///
    /// # Errors
    /// [`ErrorKind::StorageFull`] if they do not fit, or any other I/O error. The file is empty again.
    pub fn allocate(&self, file: &File, bytes: u64) -> io::Result<()> {
        self.allocate_with_tail(file, bytes, 0)
    }

    /// Like [`Disk::allocate`], and ensures that cutting off up to `tail_bytes` later frees their space.
    ///
    /// # Errors
    /// As [`Disk::allocate`].
    pub fn allocate_with_tail(&self, file: &File, bytes: u64, tail_bytes: u64) -> io::Result<()> {
        let tail = bytes.saturating_sub(tail_bytes);
        let step_at = |at: u64| match self.punching {
            Punching::FreesExtents if at < tail => EXTENT_BYTES.min(tail - at),
            Punching::FreesExtents => TAIL_EXTENT_BYTES,
            _ => bytes,
        };
        let allocate = || {
            let mut at = 0;
            while at < bytes {
                let step = step_at(at);
                match fallocate(
                    file,
                    FallocateFlags::empty(),
                    at as i64,
                    step.min(bytes - at) as i64,
                ) {
                    Ok(()) => at += step,
                    Err(Errno::EINTR) => {}
                    // The file is sparse then, and a write detects a full disk.
                    Err(Errno::EOPNOTSUPP) => return file.set_len(bytes),
                    Err(errno) => return file.set_len(0).and(Err(errno.into())),
                }
            }
            Ok(())
        };
        match &self.quota {
            Some(quota) => quota.allocating(bytes, allocate),
            None => allocate(),
        }
        .map_err(as_full_disk)
    }

    /// Records that space was freed which is needed soon, so that a refresh becomes due.
    pub fn note_freed(&self) {
        if let Some(quota) = &self.quota {
            quota.note_freed();
        }
    }

    /// Whether the caller should now call [`Disk::refresh`]. Never true for an idle node without a quota.
    pub fn take_refresh_due(&self) -> bool {
        self.quota.as_ref().is_some_and(|quota| quota.take_refresh_due())
    }

    /// Makes [`Disk::space`] reflect the space that was freed, and a quota that was changed. Blocks.
    pub fn refresh(&self) {
        if let Some(quota) = &self.quota {
            quota.refresh();
        }
    }
}

/// Calls `change`. If it exceeds a quota, releases the reserve and calls it once more. Must not be used for a
/// flush of data that `change` does not write again, because a second flush proves nothing.
///
/// # Errors
/// That of `change`, with [`ErrorKind::StorageFull`] for EDQUOT.
pub fn within_quota<T>(change: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    attempt(change).map_err(as_full_disk)
}

/// Like [`within_quota`], but waits for as long as the quota is exceeded, because redb does not survive a
/// failed write.
pub(crate) fn waiting_for_quota(mut change: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    let mut result = attempt(&mut change);
    if is_exceeded(&result) {
        tracing::warn!(
            "the metadata cannot be written until there is space: raise the filesystem quota of the data directory"
        );
    }
    while is_exceeded(&result) {
        std::thread::sleep(WAIT_INTERVAL);
        result = attempt(&mut change);
    }
    result
}

fn as_full_disk(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::QuotaExceeded => io::Error::new(
            ErrorKind::StorageFull,
            format!("{error}; raise the filesystem quota of the data directory"),
        ),
        _ => error,
    }
}
