//! The FUSE client of QuorumFS, which mounts a cluster as a local directory.
//!
//! **A write.** A fuser thread reads the kernel's WRITE request. [`fuse::FuseAdapter`] decodes it and passes
//! it to [`quorumfs_fs::Filesystem`], whose `write` buffers the data and returns. Full chunks are uploaded in
//! the background by [`quorumfs_client::Cluster::put_chunk`]. A commit waits for these uploads, and then
//! sends a command that references the chunks through [`quorumfs_client::ClusterExt::mutate`]. After that,
//! the data is on disk on a majority of the nodes (P1, P2). `fsync` always waits for the commit. `close`
//! waits for it with `durability=close`. With `durability=fsync`, the default in a new cluster, `close` may
//! return first and leave the commit to the write-back queue.
//!
//! **A read.** On OPEN, the filesystem gets the file's attributes and extents, from its cache if a lease
//! covers them and otherwise from the leader, and tells the kernel whether its cached pages are still valid.
//! READ takes the data from the file's write buffer, from the caches, or through
//! [`quorumfs_client::Cluster::get_chunk`] from any node that has the chunk, and verifies it (P3). For
//! sequential readers, the following chunks are fetched in advance.
//!
//! - [`options`] parses the command line, [`contact`] reads the credentials, and [`daemon`] moves the process
//!   into the background.
//! - [`systemd`] takes the process out of a login session, so that it stops after the services that use it.
//! - [`serve`] runs a mount from connecting to unmounting. If the process is killed, [`guard`] cleans up and
//!   [`restart`] may replace it.
//! - [`sync_listener`] receives sync(2).
//! - [`mountpoint`] mounts and unmounts. [`unmount`] commits pending changes before an unmount or a remount.
//! - [`fuse`] and [`errno`] translate the kernel's requests, and [`statistics`] counts them.
//! - `quorumfs_fs` implements the POSIX operations, buffers and caches, independently of FUSE.
//! - `quorumfs_client` provides sessions, exactly-once calls and chunk transfer.
//!
//! A mount supervises `certificates`, which reloads changed TLS files, and these background tasks, which may
//! finish normally:
//!
//! - `client-leader`: finds the leader.
//! - `client-calls`: maintains the stream for metadata requests.
//! - `client-puts`, `client-small-puts`: maintain the stream for large puts, and the stream for small puts
//!   and reports.
//! - `client-keep-alive`: keeps the session alive.
//! - `client-leases`: renews leases while they are in use.
//! - `heartbeat`: notices that this process was stopped.
//! - `release-unlinked`: releases unlinked files that are no longer in use.
//! - `write-back`: commits dirty data and deferred changes as they age.

pub mod connection_settings;
pub mod daemon;
mod detached_mount;
pub mod errno;
pub mod fuse;
mod fusermount;
pub mod guard;
mod identity;
pub mod mountpoint;
pub mod options;
pub mod quota_text;
pub mod restart;
pub mod serve;
pub mod statistics;
pub mod sync_listener;
pub mod systemd;
pub mod unmount;
