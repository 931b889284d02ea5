//! Makes the directory below a permanent mount immutable.
//!
//! At boot, the mount starts only after the network. A program that runs earlier must get an error, because
//! the mount would hide whatever it wrote. Permissions would not stop root.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;

use nix::errno::Errno;
use quorumfs_runtime::mount_table::{self, topmost};

/// The inode flag that `chattr +i` sets.
const FS_IMMUTABLE_FL: libc::c_int = 0x10;

/// A directory that was opened before a mount hid it.
pub(crate) struct BareDirectory(File);

impl BareDirectory {
    /// Returns `None` unless the caller is root and nothing, not even an automounter, is mounted on `path`.
    pub(crate) fn open(path: &Path) -> Option<BareDirectory> {
        if !nix::unistd::geteuid().is_root() || topmost(&mount_table::read().ok()?, path).is_some() {
            return None;
        }
        File::open(path).ok().map(BareDirectory)
    }

    pub(crate) fn make_immutable(self) -> io::Result<()> {
        let directory = self.0.as_raw_fd();
        let mut flags = 0;
        // SAFETY: the call writes one int.
        Errno::result(unsafe { libc::ioctl(directory, libc::FS_IOC_GETFLAGS, &raw mut flags) })?;
        if flags & FS_IMMUTABLE_FL == 0 {
            flags |= FS_IMMUTABLE_FL;
            // SAFETY: the call reads one int.
            Errno::result(unsafe { libc::ioctl(directory, libc::FS_IOC_SETFLAGS, &raw const flags) })?;
            self.0.sync_all()?;
        }
        Ok(())
    }
}
