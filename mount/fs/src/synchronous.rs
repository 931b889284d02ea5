//! The mount options `dirsync` and `sync`, and the flags O_SYNC and O_DSYNC.
//!
//! A mount with either option takes no write leases. It therefore defers nothing, and every change of a directory is durable
//! when it returns.
//!
//! With `sync` or these flags, the kernel sends an fsync after each write that went through its page cache. It sends none after a write that
//! bypassed the page cache, nor after copy_file_range(2), so this module commits those.

use quorumfs_proto::FsError;

use super::{Cluster, Filesystem, Handle, OpenFlags, WritePosition};

/// The calls that are durable when they return, whatever the mount's durability is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Synchronous {
    /// The durability decides alone.
    Nothing,
    /// All changes of directories, including the creation of a file (`dirsync`).
    Directories,
    /// All changes of directories and all writes (`sync`).
    Everything,
}

impl<C: Cluster> Filesystem<C> {
    /// On a mount with `sync`, or if the present `flags` of the file ask for it, commits the write at `position` unless the kernel is
    /// going to ask for that.
    ///
    /// # Errors
    /// As [`Filesystem::fsync`].
    pub async fn sync_after_write(
        &self,
        handle: Handle,
        position: WritePosition,
        flags: OpenFlags,
    ) -> Result<(), FsError> {
        if self.options.synchronous != Synchronous::Everything && !flags.sync {
            return Ok(());
        }
        let bypasses_page_cache = self.open.get(handle)?.flags.append;
        // The call has not returned yet, and an append is atomic only if its parts are committed together.
        let continues = matches!(
            position,
            WritePosition::End {
                more_bytes: Some(1..),
                ..
            }
        );
        if bypasses_page_cache && !continues {
            Box::pin(self.fsync(handle)).await?;
        }
        Ok(())
    }

    /// On a mount with `sync`, commits what was copied to the file of `handle`.
    ///
    /// # Errors
    /// As [`Filesystem::fsync`].
    pub async fn sync_after_copy(&self, handle: Handle) -> Result<(), FsError> {
        if self.options.synchronous == Synchronous::Everything {
            self.fsync(handle).await?;
        }
        Ok(())
    }
}
