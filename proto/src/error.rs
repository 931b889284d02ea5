//! The verdicts of the filesystem: values with which `apply` answers, never faults of a node.

use serde::{Deserialize, Serialize};

/// Why an operation was refused, in the terms of POSIX. The mount converts each to its errno, REST to a status.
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
    /// ESTALE: the inode no longer exists.
    #[error("stale file handle")]
    Stale,
    /// EOPNOTSUPP
    #[error("operation not supported")]
    NotSupported,
    /// EROFS
    #[error("read-only file system")]
    ReadOnly,
    /// EIO: no node could deliver the bytes, or no node could be reached with the call.
    #[error("input/output error")]
    Io,
    /// ETIMEDOUT inside, EIO for programs: no quorum answered within the time-out that the user set.
    #[error("no quorum answered in time")]
    TimedOut,
    /// The command names a chunk that is already dead (below the session's low-water mark). The client puts it again.
    #[error("the command names a chunk that is dead")]
    ChunkDead,
    /// E2BIG: an extended attribute is larger than 64 KiB.
    #[error("argument list too long")]
    TooBig,
    /// EAGAIN: another program has a conflicting lock.
    #[error("the file is locked")]
    WouldBlock,
    /// EDEADLK: the program would wait for a lock of one that waits for it.
    #[error("the lock would cause a deadlock")]
    Deadlock,
    /// ENOLCK: the file has as many locks as it can have.
    #[error("no locks available")]
    NoLocks,
    /// ENXIO: lseek(2) finds nothing from that offset on.
    #[error("there is nothing behind this offset")]
    BeyondEnd,
    /// EDQUOT: a directory would hold more than its quota permits.
    #[error("disk quota exceeded")]
    QuotaExceeded,
    /// EXDEV: the inode would count towards another quota with everything below it, or with its other names.
    #[error("the two directories have different quotas")]
    CrossesQuota,
}

impl FsError {
    /// Whether a command that ended so may have taken effect: no verdict has come.
    pub fn is_undecided(self) -> bool {
        matches!(self, FsError::TimedOut | FsError::Io)
    }
}
