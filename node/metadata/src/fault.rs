//! The two ways in which a metadata operation can fail. A rejection is a deterministic result that every node
//! returns. A storage fault is local to one node, and must never be returned as if it were a result.

use quorumfs_proto::FsError;
use quorumfs_proto::codec::DecodeError;

/// A fault in this node's metadata storage. Except after [`StorageFault::NoSpace`], the node must stop. If
/// the fault [is corruption](StorageFault::is_corruption), the node rebuilds its metadata. Each message
/// includes its cause.
#[derive(Debug, thiserror::Error)]
pub enum StorageFault {
    /// The database failed.
    #[error("metadata database: {0}")]
    Database(Box<redb::Error>),
    /// A file operation outside redb failed.
    #[error("cannot {doing}: {error}")]
    Io {
        /// The action that failed.
        doing: &'static str,
        /// The operating system's error.
        error: std::io::Error,
    },
    /// A row is corrupt, or has an unsupported layout version.
    #[error("metadata row: {0}")]
    Decode(DecodeError),
    /// The bytes on the disk are not those that were written.
    #[error("the metadata is corrupt: {what}")]
    Damaged {
        /// A description of the corruption.
        what: String,
    },
    /// The rows contradict each other.
    #[error("metadata is inconsistent: {what}")]
    Inconsistent {
        /// A description of the inconsistency.
        what: String,
    },
    /// The database was written by a newer version.
    #[error("metadata format {found} is not supported (this version reads format {known}); upgrade QuorumFS")]
    UnknownFormat {
        /// The database's format.
        found: u32,
        /// The format that this version writes.
        known: u32,
    },
    /// The cluster uses features of a newer version.
    #[error(
        "the cluster's feature level is {found}, but this version supports at most {known}; upgrade QuorumFS"
    )]
    UnknownFeatures {
        /// The cluster's feature level.
        found: u32,
        /// The highest level that this version supports.
        known: u32,
    },
    /// The received data is not a valid snapshot.
    #[error("the snapshot is not usable: {reason}")]
    BadSnapshot {
        /// A description of the defect.
        reason: String,
    },
    /// The disk has too little space for a flush. Nothing was written: the flush may be retried when there is
    /// space.
    #[error(
        "a metadata flush may need {needed_bytes} bytes, but only {available_bytes} are free; free up disk space"
    )]
    NoSpace {
        /// An upper bound on the bytes that the flush writes.
        needed_bytes: u64,
        /// The free space of the disk.
        available_bytes: u64,
    },
}

impl StorageFault {
    /// Whether the data on this node's disk differs from what was written, so that only the other nodes have
    /// the correct data. Inconsistent rows with valid checksums do not count. They indicate a bug that
    /// affects all nodes, so no node may discard its state.
    pub fn is_corruption(&self) -> bool {
        use std::io::ErrorKind;
        match self {
            StorageFault::Decode(DecodeError::Checksum { .. }) | StorageFault::Damaged { .. } => true,
            StorageFault::Database(error) => match &**error {
                redb::Error::Corrupted(_) => true,
                // redb reports this for a file that is not a redb database, or was truncated.
                redb::Error::Io(error) => {
                    matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
                }
                _ => false,
            },
            _ => false,
        }
    }

    /// Returns the I/O error that caused this fault, if there is one.
    pub fn io_error(&self) -> Option<&std::io::Error> {
        match self {
            StorageFault::Io { error, .. } => Some(error),
            StorageFault::Database(error) => match &**error {
                redb::Error::Io(error) => Some(error),
                _ => None,
            },
            _ => None,
        }
    }

    /// Whether a newer version of QuorumFS could read this data.
    pub(super) fn needs_newer_version(&self) -> bool {
        match self {
            StorageFault::Decode(DecodeError::UnknownVersion { .. })
            | StorageFault::UnknownFormat { .. }
            | StorageFault::UnknownFeatures { .. } => true,
            StorageFault::Database(error) => {
                matches!(&**error, redb::Error::Io(error) if error.kind() == std::io::ErrorKind::Unsupported)
            }
            _ => false,
        }
    }

    pub(super) fn corrupt(what: impl Into<String>) -> StorageFault {
        StorageFault::Damaged { what: what.into() }
    }

    pub(super) fn inconsistent(what: impl Into<String>) -> StorageFault {
        StorageFault::Inconsistent { what: what.into() }
    }

    pub(super) fn io(doing: &'static str) -> impl FnOnce(std::io::Error) -> StorageFault {
        move |error| StorageFault::Io { doing, error }
    }
}

// Not `#[from]`: the message includes the cause, which must not be printed again as the source.
impl From<DecodeError> for StorageFault {
    fn from(error: DecodeError) -> StorageFault {
        StorageFault::Decode(error)
    }
}

macro_rules! from_redb {
    ($($error:ty),+) => {$(
        impl From<$error> for StorageFault {
            fn from(error: $error) -> StorageFault {
                StorageFault::Database(Box::new(error.into()))
            }
        }
    )+};
}

from_redb!(
    redb::StorageError,
    redb::TableError,
    redb::TransactionError,
    redb::CommitError,
    redb::DatabaseError,
    redb::SetDurabilityError,
    redb::CursorError
);

/// The failure of a metadata operation.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// A filesystem error, which is the same on every node.
    #[error(transparent)]
    Rejected(#[from] FsError),
    /// A storage fault on this node.
    #[error(transparent)]
    Fault(#[from] StorageFault),
}

impl Failure {
    /// Separates rejections, which callers return to the client, from faults, which stop the node.
    pub fn split<T>(result: Result<T, Failure>) -> Result<Result<T, FsError>, StorageFault> {
        match result {
            Ok(value) => Ok(Ok(value)),
            Err(Failure::Rejected(error)) => Ok(Err(error)),
            Err(Failure::Fault(fault)) => Err(fault),
        }
    }
}
