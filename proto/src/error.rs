//! Filesystem errors: the results with which an operation is rejected. A node's storage faults are a separate
//! type.

use serde::{Deserialize, Serialize};

/// The POSIX reason why an operation failed. The mount maps it to an errno, and the REST API to an HTTP
/// status.
///
/// The order of the variants is part of the encoding: append, never reorder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum FsError {
    /// ENOENT
    #[error("no such file or directory")]
    NotFound,
    /// EEXIST
    #[error("file exists")]
    Exists,
    /// ENOTDIR
    #[error("not a directory")]
    NotDirectory,
    /// EISDIR
    #[error("is a directory")]
    IsDirectory,
    /// ENOTEMPTY
    #[error("directory not empty")]
    NotEmpty,
    /// EINVAL
    #[error("invalid argument")]
    InvalidArgument,
    /// ENAMETOOLONG
    #[error("name too long")]
    NameTooLong,
    /// EMLINK
    #[error("too many links")]
    TooManyLinks,
    /// EPERM
    #[error("operation not permitted")]
    NotPermitted,
    /// EACCES
    #[error("permission denied")]
    AccessDenied,
    /// ENODATA
    #[error("no such attribute")]
    NoAttribute,
    /// ERANGE
    #[error("result or argument out of range")]
    Range,
    /// EFBIG
    #[error("file too large")]
    FileTooLarge,
    /// ENOSPC
    #[error("no space left on a quorum of nodes")]
    NoSpace,
    /// ESTALE: the inode no longer exists, or is no longer in the state that the command expects.
    #[error("stale file handle")]
    Stale,
    /// EOPNOTSUPP
    #[error("operation not supported")]
    NotSupported,
    /// EROFS
    #[error("read-only file system")]
    ReadOnly,
    /// EIO: no node could deliver the data, no node was reachable, or the outcome of a command is unknown.
    #[error("input/output error")]
    Io,
    /// No quorum responded within the configured timeout. Applications see EIO.
    #[error("no quorum responded in time")]
    TimedOut,
    /// The command references a dead chunk, below the session's low-water mark. The client uploads the data
    /// again.
    #[error("the command references a deleted chunk")]
    ChunkDead,
    /// E2BIG: an extended attribute, an ACL, the owner description of a path lock or a command exceeds its
    /// size limit.
    #[error("argument list too long")]
    TooBig,
    /// EAGAIN: another owner holds a conflicting lock.
    #[error("the file is locked")]
    WouldBlock,
    /// EDEADLK: waiting for the lock would cause a deadlock.
    #[error("the lock would cause a deadlock")]
    Deadlock,
    /// ENOLCK: the maximum number of locks has been reached.
    #[error("no locks available")]
    NoLocks,
    /// ENXIO: lseek(2) found no data or hole at or after the offset.
    #[error("no data at or after this offset")]
    BeyondEnd,
    /// EDQUOT: a directory would hold more than its quota permits.
    #[error("disk quota exceeded")]
    QuotaExceeded,
    /// EXDEV: the operation would move a non-empty directory, or one of several hard links, across the
    /// boundary of a quota or a mount token, or a non-empty directory out of a directory that is excluded
    /// from snapshots.
    #[error(
        "the two directories have different quotas or mount tokens, or only the source is excluded from snapshots"
    )]
    CrossesQuota,
}

impl FsError {
    /// Whether the command may have taken effect despite this error, because no result arrived.
    pub fn is_undecided(self) -> bool {
        matches!(self, FsError::TimedOut | FsError::Io)
    }
}
