//! Replaces or removes the mount of a process that has died.
//!
//! Invariants: during a replacement, one of the two mounts always hides the directory. The dead mount is
//! addressed through a descriptor, so a concurrent unmount makes a call fail instead of redirecting it to
//! whatever lies below.

use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::path::{Path, PathBuf};

use nix::NixPath as _;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::mount::{MntFlags, umount2};
use nix::sys::stat::Mode;
use quorumfs_runtime::mount_table::{self, topmost};

use super::child_calls::is_abandoned;

/// Flags from `linux/mount.h`, which the libc crate does not define for every target.
const OPEN_TREE_CLONE: libc::c_int = 1;
const MOVE_MOUNT_EMPTY_PATHS: libc::c_uint = 0x44;
const MOVE_MOUNT_BENEATH: libc::c_uint = 0x200;

pub(super) struct DeadMount {
    root: OwnedFd,
    link: PathBuf,
}

impl DeadMount {
    /// Fails unless the topmost mount on `directory` is of this `kind` and dead.
    pub(super) fn open(directory: &Path, kind: &str) -> io::Result<DeadMount> {
        if topmost(&mount_table::read()?, directory).is_some_and(|top| top.kind == kind) {
            let root = nix::fcntl::open(directory, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
            // The probe runs in a child, which has another `self`.
            let link = Path::new("/proc/self/fd")
                .canonicalize()?
                .join(root.as_raw_fd().to_string());
            if is_abandoned(&link)? {
                return Ok(DeadMount { root, link });
            }
        }
        Err(io::Error::other(
            "another process has just removed or replaced it",
        ))
    }

    /// Returns a path that leads to this mount, or to the topmost one on it.
    pub(super) fn path(&self) -> &Path {
        &self.link
    }

    pub(super) fn remove(self) -> io::Result<()> {
        Ok(umount2(&self.link, MntFlags::MNT_DETACH)?)
    }

    /// Swaps this mount with the new one that covers it on `directory`, and removes it. Returns false if the
    /// kernel cannot do that, as before Linux 6.5; the new mount then stays on top.
    pub(super) fn remove_from_below(self, directory: &Path) -> io::Result<bool> {
        let flags = OPEN_TREE_CLONE | libc::O_CLOEXEC;
        // SAFETY: open_tree touches no memory but the path.
        let copy = directory.with_nix_path(|path| unsafe {
            libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags)
        })?;
        if copy < 0 {
            return Ok(false);
        }
        // SAFETY: the descriptor was just created, so nothing else owns it.
        let copy = unsafe { OwnedFd::from_raw_fd(copy as RawFd) };
        let attach = |flags: libc::c_uint| {
            let from = copy.as_raw_fd();
            let to = self.root.as_raw_fd();
            let empty = c"".as_ptr();
            // SAFETY: move_mount touches no memory but the two paths.
            Errno::result(unsafe { libc::syscall(libc::SYS_move_mount, from, empty, to, empty, flags) })
        };
        umount2(&self.link, MntFlags::MNT_DETACH)?;
        if attach(MOVE_MOUNT_EMPTY_PATHS | MOVE_MOUNT_BENEATH).is_err() {
            attach(MOVE_MOUNT_EMPTY_PATHS)?;
            return Ok(false);
        }
        self.remove().map(|()| true)
    }
}
