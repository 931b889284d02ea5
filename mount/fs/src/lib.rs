//! The filesystem: POSIX operations on a cluster, in plain async Rust.
//!
//! **One write.** [`Filesystem::write`] waits until the mount's dirty bytes are below their limit, copies the bytes
//! into the file's [`crate::write_buffer::WriteBuffer`] and returns. A full chunk is put at once, in the background
//! (`start_puts`). A commit (`commit`) is started by the number of sealed packs, by age, by memory pressure, by
//! [`Filesystem::fsync`] and by [`Filesystem::flush`] (close): it seals the remaining bytes, waits for the puts, and
//! sends one `Write` command that names all chunks. Committed bytes leave the buffer, and the cached extents of the
//! file are patched.
//!
//! **One read.** [`Filesystem::open`] queries the file's attributes and extents as of one moment (close-to-open).
//! [`Filesystem::read`] takes a snapshot of dirty bytes and extents, fetches clean bytes through the
//! [`crate::caches::chunk_cache::ChunkCache`], and overlays the dirty bytes. Meanwhile the next chunks of a sequential
//! reader are fetched (`read_ahead`). If no node has a chunk, the file has changed: its extents are queried again.
//!
//! **One whole file.** A file can be written before it has a name and be linked into place together with its last
//! bytes, or be stored in one command (`unnamed`). Uploads over HTTP do this.
//!
//! Invariants: commands that change the content of one file are sent one after another, in the order of the writes
//! (`SharedInode::commit_lock`); mtime is the time of the write, not of its commit; attributes are never set before
//! bytes that were written earlier are committed; no decision of the cluster is anticipated, except by the `queue`.
//!
//! Every operation must be polled to completion; a caller that may be dropped spawns it. An operation that only waits
//! ends early if its caller is interrupted ([`crate::interrupt`]), but not while it commits bytes of other callers.
//! This crate must not know FUSE or a kernel.
//!
//! Errors are those of the cluster. `# Errors` lists only those that an operation adds.

mod access_times;
pub mod caches;
mod call_time;
mod commit;
mod commit_lock;
mod counted;
mod directory;
mod dirty;
mod drain_limit;
mod failures;
mod filesystem;
mod handles;
pub mod interrupt;
mod leased;
mod lock_table;
mod locks;
mod metadata;
mod open_flags;
mod pages;
mod queue;
mod quota;
mod read;
pub mod readahead;
mod recent_lookups;
mod reclaim;
mod seek;
mod send;
mod snapshots;
mod unlinked;
mod write_back;
pub mod write_buffer;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, Shared};
use quorumfs_proto::{FsError, InodeNumber};

use crate::handles::SharedInode;

pub use self::caches::page_tail::{Order, Reader};
pub use self::call_time::spawn_commit;
pub use self::commit::may_be_first_part;
pub use self::directory::{Directories, DirectoryItem};
pub use self::filesystem::{
    Allocation, Destination, Detached, Filesystem, MovedDirectories, NewFile, Opened, Stored, WritePosition,
};
pub use self::handles::Handle;
pub use self::leased::Leases;
pub use self::locks::{FileLocks, WantedLock};
pub use self::metadata::Metadata;
pub use self::open_flags::OpenFlags;
pub use self::pages::{KernelPages, PageCache};
pub use self::quota::FreeSpace;
pub use self::recent_lookups::ThreadId;
pub use self::reclaim::KernelInodes;
pub use self::seek::Sought;
pub use self::snapshots::Snapshots;
pub use self::unlinked::UnlinkedBy;
pub use self::write_back::{RecoveryDirectory, WriteBack};
pub use quorumfs_client::{Cluster, FreshContent};
pub use quorumfs_proto::Durability;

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

/// Options of a filesystem.
#[derive(Clone, Debug)]
pub struct FsOptions {
    /// Which calls wait for their commit.
    pub durability: Durability,
    /// Which calls are durable when they return because of the mount options `dirsync` and `sync`.
    pub synchronous: Synchronous,
    /// Whether all changes are refused.
    pub read_only: bool,
    /// Most bytes of chunks in the cache.
    pub cache_bytes: u64,
    /// Most bytes that are written but not committed; beyond it, writes wait.
    pub dirty_bytes_max: u64,
    /// Age at which written bytes are committed without a sync.
    pub dirty_age_ms: u64,
    /// Shortest time for which a looked-up inode can be opened although another mount has unlinked it meanwhile; the
    /// longest is twice as much. The kernel sends the open up to the length of a lease after the lookup (it may cache a
    /// name that long), and later on a busy machine.
    pub lookup_grace_ms: u64,
    /// The mounted directory; it is its own parent.
    pub root: InodeNumber,
    /// The name under which each directory shows its snapshots; `None` hides them.
    pub snapshots_name: Option<quorumfs_proto::Name>,
    /// Whether snapshots of the whole cluster can be made and deleted although `root` is a subdirectory.
    pub manages_snapshots: bool,
    /// Whether reading a file moves its atime.
    pub access_times: bool,
    /// The longest time for which a call waits for changes that were made before it; `None` means no limit. They are committed
    /// later all the same.
    pub call_timeout: Option<Duration>,
}

impl FsOptions {
    fn writable(&self) -> Result<(), FsError> {
        if self.read_only {
            Err(FsError::ReadOnly)
        } else {
            Ok(())
        }
    }
}

impl Default for FsOptions {
    fn default() -> FsOptions {
        FsOptions {
            durability: Durability::Close,
            synchronous: Synchronous::Nothing,
            read_only: false,
            cache_bytes: 128 << 20,
            dirty_bytes_max: 64 << 20,
            dirty_age_ms: 1000,
            lookup_grace_ms: 2500,
            root: InodeNumber::ROOT,
            snapshots_name: Some(quorumfs_proto::Name::of_snapshots()),
            manages_snapshots: false,
            access_times: false,
            call_timeout: None,
        }
    }
}

/// The future of a chunk that is being put.
type Put<C> = Shared<BoxFuture<'static, Result<<C as Cluster>::Chunk, FsError>>>;

/// The state shared by all handles of a file.
type OpenInode<C> = Arc<SharedInode<Put<C>>>;
