//! The reasons why a mount fails. This module does no I/O.

use std::io;
use std::path::PathBuf;

use quorumfs_client::ConnectError;
use quorumfs_proto::{FsError, Name};

use crate::mountpoint::MountPointError;

/// Why a mount failed to start or to stop cleanly. Each message includes its cause.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// Threads or signals could not be set up.
    #[error("cannot {doing}: {error}")]
    System {
        /// The action that failed.
        doing: &'static str,
        /// The cause of the failure.
        error: io::Error,
    },
    /// No cluster was found, or it refuses this mount.
    #[error("cannot mount: {0}")]
    Connect(ConnectError),
    /// The cache on a local disk cannot be used.
    #[error("cannot use the cache directory {}: {error}", directory.display())]
    DiskCache {
        /// The cache directory.
        directory: PathBuf,
        /// The cause of the failure.
        error: io::Error,
    },
    /// A signal came before the mount was ready.
    #[error("interrupted before the mount was ready")]
    Interrupted,
    /// The subdirectory cannot be mounted.
    #[error("cannot mount the subdirectory /{path}: {error}")]
    Subdirectory {
        /// The path in the filesystem.
        path: String,
        /// The cause of the failure.
        error: FsError,
    },
    /// The snapshot cannot be mounted.
    #[error("cannot mount the snapshot `{0}`: {1}; `quorumfs snapshot list` shows the snapshots")]
    Snapshot(Name, FsError),
    /// The option `claim-root` could not be applied.
    #[error("cannot take ownership of the root directory: {0}")]
    ClaimRoot(FsError),
    /// The option `uid` or `gid` has no owner to translate.
    #[error("the options uid and gid need a mount token that was created with --owner")]
    NoFixedOwner,
    /// The token outlived its directory.
    #[error("the directory of the mount token was deleted; create a new token")]
    ScopeDeleted,
    /// Mounting or unmounting failed.
    #[error(transparent)]
    MountPoint(#[from] MountPointError),
    /// The FUSE connection was aborted, or has failed.
    #[error("the kernel's connection to {0} has ended: {1}; calls fail until you mount it again")]
    Disconnected(PathBuf, io::Error),
    /// Some written data was not committed.
    #[error("data written through this mount did not reach the cluster and is lost: {0}")]
    Unflushed(FsError),
}

impl ServeError {
    pub(super) fn system(doing: &'static str) -> impl FnOnce(io::Error) -> ServeError {
        move |error| ServeError::System { doing, error }
    }
}
