//! POSIX operations on a QuorumFS cluster, in plain async Rust. This crate does not depend on FUSE.
//!
//! [`Filesystem`] implements the calls on top of these components. Each component uses only those above it in
//! the table.
//!
//! | component | responsibility |
//! |---|---|
//! | [`caches`], [`state`] | cached and uncommitted state, without I/O |
//! | [`handles::OpenFiles`] | handles, and the state that all handles of a file share |
//! | [`handles::dirty::DirtyData`] | uncommitted data, its puts and its memory limit |
//! | [`Leases`] | cached metadata, and the commands in flight that affect it |
//! | [`mount::Mount`] | the state that the components below share, and commands that carry file data ([`write::send`]) |
//! | [`WriteBack`] | deferred changes: admission, ordered commit, rejections, and their save on the local disk |
//! | [`commit::Committer`] | when a file is committed; appends |
//! | [`prefetch::Prefetcher`] | listings, small files and write leases ahead of their use |
//! | [`Metadata`] | queries and changes of metadata |
//! | [`read::Reads`] | reads of file data, and readahead |
//! | [`KernelPages`] | consistency of the kernel's page cache |
//! | [`FileLocks`], [`Directories`], [`Snapshots`] | locks, listings and `.snapshots` |
//! | [`metadata::reclaim::Reclaimer`] | the release of unlinked inodes |
//!
//! **A write.** [`Filesystem::write`] waits until the mount's dirty data is below its limit, copies the bytes
//! into the file's [`state::buffer::WriteBuffer`] and returns. A full chunk is uploaded ("put") immediately,
//! in the background. A commit is triggered by the amount or age of the data, by memory pressure, by
//! [`Filesystem::fsync`] or by [`Filesystem::flush`] (close, which may defer it with `durability=fsync`). It
//! seals the remaining bytes into *packs* (future chunks), waits for their puts, and sends a `Write` command
//! that references the chunks. The bytes then leave the buffer, and the file's cached extents are updated.
//!
//! **A read.** [`Filesystem::open`] queries the file's attributes and extents atomically (close-to-open
//! consistency). [`Filesystem::read`] fetches committed data through the chunk cache and overlays the dirty
//! data, while the next chunks of a sequential reader are prefetched. If no node has a chunk, the file has
//! changed, and its extents are queried again.
//!
//! **An HTTP upload** writes an unnamed file and links it together with its last bytes
//! ([`Filesystem::link_into`]), or takes a single command ([`Filesystem::store`]).
//!
//! Invariants:
//! - Commands that change the data of a file are sent one at a time, in the order of the writes.
//! - mtime is the time of the write, not of its commit, and the commit of a write never undoes a later change
//!   of attributes.
//! - After an absence, no data is changed until the open files are validated ([`write::validation`]).
//! - A write is accepted only if there is space for it ([`state::space`]).
//! - A change keeps the author of its call ([`as_author`]), whoever commits it.
//! - Only the write-back queue predicts a decision of the cluster.
//!
//! Every operation must be polled to completion, so a caller that may be dropped must spawn it. An operation
//! that is only waiting ends early if its caller is interrupted ([`kernel::interrupt`]), but not while it
//! commits data of other callers.
//!
//! Any operation can return the cluster's errors. Changes fail with [`FsError::ReadOnly`] on a read-only
//! mount, and calls with an unknown handle fail with [`FsError::Stale`]. `# Errors` sections list only
//! further errors.

mod at_risk;
pub mod caches;
mod call_time;
mod commit;
mod counted;
mod filesystem;
mod handles;
mod kernel;
mod locks;
mod metadata;
mod mount;
mod pages;
mod prefetch;
mod read;
pub mod readahead;
mod state;
mod write;
mod write_back;

/// The future of a filesystem call, which can run as a task of its own.
pub trait Pending<Value>: Future<Output = Result<Value, FsError>> + Send + 'static {}

impl<Value, Work: Future<Output = Result<Value, FsError>> + Send + 'static> Pending<Value> for Work {}

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, Shared};
use quorumfs_proto::{FsError, InodeNumber};

use crate::handles::SharedInode;

pub use self::at_risk::AtRisk;
pub use self::caches::page_tail::{Order, Reader};
pub use self::call_time::spawn_commit;
pub use self::commit::may_be_first_part;
pub use self::filesystem::replay::{RecoveredQueue, recover_saved_queue};
pub use self::filesystem::{
    Allocation, Destination, Detached, Filesystem, MovedDirectories, NewFile, Opened, PathStep, Stored,
    Transfer, WritePosition,
};
pub use self::handles::Handle;
pub use self::kernel::interrupt;
pub use self::kernel::open_flags::{AccessTime, OpenFlags};
pub use self::locks::{FileLocks, WantedLock};
pub use self::metadata::Metadata;
pub use self::metadata::directory::{Directories, DirectoryItem};
pub use self::metadata::quota::FreeSpace;
pub use self::metadata::reclaim::KernelInodes;
pub use self::metadata::snapshots::Snapshots;
pub use self::mount::leased::Leases;
pub use self::pages::{KernelPages, PageCache};
pub use self::read::seek::Sought;
pub use self::state::buffer as write_buffer;
pub use self::state::recent_lookups::ThreadId;
pub use self::state::unlinked::UnlinkedBy;
pub use self::write_back::{DivertedDirectories, RecoveryDirectory, Safety, Saving, WriteBack};
pub use quorumfs_client::{Author, Cluster, ClusterExt, FreshChunk, as_author};
pub use quorumfs_proto::Durability;

/// The calls that are durable when they return, regardless of [`Durability`]. A mount with `dirsync` or
/// `sync` takes no write leases, and therefore defers nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Synchronous {
    /// Only [`Durability`] applies.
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
    /// Maximum size of the chunk cache.
    pub cache_bytes: u64,
    /// Maximum memory for the extents of all open files.
    pub extent_cache_bytes: u64,
    /// Maximum amount of uncommitted data. Writes wait at this limit.
    pub dirty_bytes_max: u64,
    /// Age at which written bytes are committed without a sync. The commit starts up to a quarter of this
    /// time later, and guarantee P1 allows one second in total.
    pub dirty_age_ms: u64,
    /// Minimum time after a lookup during which the inode can be opened even if another mount has unlinked
    /// it; the maximum is twice as long. The kernel may cache a name for the length of a lease, so the open
    /// can arrive that late, or later on a busy machine.
    pub lookup_grace_ms: u64,
    /// The mounted directory; it is its own parent.
    pub root: InodeNumber,
    /// The name under which each directory shows its snapshots; `None` hides them.
    pub snapshots_name: Option<quorumfs_proto::Name>,
    /// Whether snapshots of the whole cluster can be made and deleted although `root` is a subdirectory.
    pub manages_snapshots: bool,
    /// Whether system accounts, such as that of a web server, may enter snapshots too.
    pub shows_snapshots_to_all: bool,
    /// Whether reading a file updates its atime.
    pub access_times: bool,
    /// Maximum time that a call waits for earlier changes, or `None` for no limit. The changes are still
    /// committed after a timeout.
    pub call_timeout: Option<Duration>,
    /// Where the filesystem publishes what a crash would lose.
    pub at_risk: Option<&'static AtRisk>,
    /// Where changes are saved that cannot be committed in time; `None` keeps them only in memory.
    pub saving: Option<Saving>,
}

impl Default for FsOptions {
    fn default() -> FsOptions {
        FsOptions {
            durability: Durability::Close,
            synchronous: Synchronous::Nothing,
            cache_bytes: 128 << 20,
            // 1.3 million extents.
            extent_cache_bytes: 160 << 20,
            dirty_bytes_max: quorumfs_proto::limits::BUFFERED_BYTES_MAX,
            dirty_age_ms: 750,
            lookup_grace_ms: 2500,
            root: InodeNumber::ROOT,
            snapshots_name: Some(quorumfs_proto::Name::of_snapshots()),
            manages_snapshots: false,
            shows_snapshots_to_all: false,
            access_times: false,
            call_timeout: None,
            at_risk: None,
            saving: None,
        }
    }
}

/// The future of a chunk that is being put.
type Put = Shared<BoxFuture<'static, Result<FreshChunk, FsError>>>;

/// The state shared by all handles of a file.
type OpenInode = Arc<SharedInode<Put>>;
