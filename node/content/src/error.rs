//! The errors of the chunk store, as its callers must distinguish them.
//!
//! Callers handle a full disk ([`ContentError::NoSpace`]) and a failed read. A failed flush
//! ([`ContentError::Fatal`]) stops the store: it is unknown which bytes the disk holds.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorumfs_blocks::is_medium_error;
use quorumfs_proto::BadChunk;
use quorumfs_proto::ChunkId;

/// An error of the chunk store. Each message includes its cause.
#[derive(Debug, thiserror::Error)]
pub enum ContentError {
    /// This node has no replica; another node may have one.
    #[error("chunk {id} is not held here")]
    NotFound {
        /// The requested chunk.
        id: ChunkId,
    },
    /// It is not known yet whether this node has a replica, or where it can store one.
    #[error("the disk {} is still opening", disk.display())]
    Opening {
        /// The directory of the disk; the first, if several are opening.
        disk: PathBuf,
    },
    /// This node's replica does not match its checksums; another node's may.
    #[error("chunk {id} is corrupt on this node: {what}")]
    Corrupt {
        /// The requested chunk.
        id: ChunkId,
        /// The part of the replica that is wrong.
        what: &'static str,
    },
    /// The requested range begins at or after the end of the chunk.
    #[error("chunk {id} has {held} bytes, none at offset {offset}")]
    OutOfRange {
        /// The requested chunk.
        id: ChunkId,
        /// Offset of the range.
        offset: u32,
        /// Length of the chunk.
        held: u32,
    },
    /// The data is not a valid chunk. Nothing was written.
    #[error(transparent)]
    Malformed(#[from] BadChunk),
    /// The disk is full, or nearly: a reserve is kept for deletions. The store stays usable.
    #[error("no space left for file data")]
    NoSpace,
    /// A system call failed.
    #[error("cannot {action} {}: {error}", path.display())]
    Io {
        /// The action that failed.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The I/O error.
        error: io::Error,
    },
    /// The segment was written by a newer version.
    #[error("{} has format version {found}, which this version cannot read; upgrade QuorumFS", path.display())]
    UnknownVersion {
        /// Path of the segment.
        path: PathBuf,
        /// The version in the segment.
        found: u32,
    },
    /// The directory cannot be listed, and no other node has replicas of its chunks.
    #[error(
        "{error}; no other node has its data, so it is left unchanged: repair the filesystem of {}, or put a copy of the \
         directory in its place",
        path.display()
    )]
    Unlisted {
        /// Path of the directory.
        path: PathBuf,
        /// The error of the last attempt.
        error: Box<ContentError>,
    },
    /// Another process has the directory open.
    #[error("{} is in use by another process", path.display())]
    InUse {
        /// Path of the directory.
        path: PathBuf,
    },
    /// A flush failed, or files were removed from under the store. A flush is not retried, and nothing is
    /// acknowledged any more.
    #[error("the chunk store has stopped: {reason}")]
    Fatal {
        /// The first failure.
        reason: Arc<str>,
    },
}

/// The state of a store after a flush has failed, or after files were removed from under it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct Stopped {
    /// The first failure.
    pub reason: Arc<str>,
    /// Whether files were removed from under the running store. The disk may be intact: if the store is
    /// opened again, it holds the chunks that are left.
    pub files_gone: bool,
}

impl Stopped {
    /// Creates the state for a failure of `action` on `path`.
    pub(super) fn because(action: &str, path: &Path, source: &io::Error) -> Stopped {
        Stopped {
            reason: format!("cannot {action} {}: {source}", path.display()).into(),
            files_gone: false,
        }
    }
}

impl From<Stopped> for ContentError {
    fn from(Stopped { reason, .. }: Stopped) -> ContentError {
        ContentError::Fatal { reason }
    }
}

impl ContentError {
    /// Whether the error says that the replica is bad. Any other failure to read it (too many open files, no
    /// memory, no permission) says nothing about the replica, which may be the last good one.
    pub fn is_corruption(&self) -> bool {
        match self {
            ContentError::Corrupt { .. } => true,
            ContentError::Io { error, .. } => is_medium_error(error),
            _ => false,
        }
    }

    /// Creates an I/O error with its context. A full disk is [`ContentError::NoSpace`] wherever it is
    /// reported.
    pub(super) fn io(action: &'static str, path: &Path, error: io::Error) -> ContentError {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ContentError::NoSpace,
            _ => ContentError::Io {
                action,
                path: path.to_path_buf(),
                error,
            },
        }
    }
}

/// Returns [`ContentError::io`] as a function for `map_err`.
pub(super) fn cannot(action: &'static str, path: &Path) -> impl Fn(io::Error) -> ContentError + Copy {
    move |error| ContentError::io(action, path, error)
}
