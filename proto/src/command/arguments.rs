//! The arguments of operations: ranges, flags and changed attributes.

use serde::{Deserialize, Serialize};

use crate::attributes::Timestamp;
use crate::error::FsError;
use crate::limits;

/// A range of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRange {
    /// The offset of the first byte.
    pub offset: u64,
    /// Number of bytes; not 0.
    pub length: u64,
}

impl FileRange {
    /// Returns the offset after the last byte.
    ///
    /// # Errors
    /// [`FsError::InvalidArgument`] without any bytes, [`FsError::FileTooLarge`] if no file can have them.
    pub fn end(&self) -> Result<u64, FsError> {
        if self.length == 0 {
            return Err(FsError::InvalidArgument);
        }
        self.offset
            .checked_add(self.length)
            .filter(|end| *end <= limits::FILE_BYTES_MAX)
            .ok_or(FsError::FileTooLarge)
    }
}

/// What a create does if the name exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IfExists {
    /// It fails with [`FsError::Exists`] (O_EXCL, mkdir, mknod, symlink, link).
    Refuse,
    /// It takes the existing inode instead, as open(O_CREAT) does: `Entry` with `created: false`.
    Open,
}

/// Whether the sending session holds open an inode that loses its last name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Held {
    /// The session holds it open, and will release it.
    Open,
    /// The session does not hold it open, and refuses cached opens of it from now on.
    NotOpen,
}

/// The flags of renameat2(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameMode {
    /// Replaces the inode that has the new name, if that is allowed.
    Replace,
    /// Fails with [`FsError::Exists`] if the new name exists (RENAME_NOREPLACE).
    NoReplace,
    /// Exchanges the two inodes (RENAME_EXCHANGE).
    Exchange,
    /// Like `Replace`; the old name then has a character device 0:0, by which an overlay filesystem knows that a name was
    /// removed (RENAME_WHITEOUT).
    Whiteout,
}

/// The flags of setxattr(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum XattrMode {
    /// Creates or replaces the attribute.
    Set,
    /// Fails with [`FsError::Exists`] if the attribute exists (XATTR_CREATE).
    Create,
    /// Fails with [`FsError::NoAttribute`] if the attribute does not exist (XATTR_REPLACE).
    Replace,
}

/// What happens to set-user-id, set-group-id and file capabilities.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Privileges {
    /// They are kept.
    Keep,
    /// They are dropped (FUSE_HANDLE_KILLPRIV_V2).
    Drop,
}

/// The source of a timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetTime {
    /// The command's own time stamp (UTIME_NOW).
    Now,
    /// This point in time.
    At(Timestamp),
}

/// The attributes to change; `None` leaves one as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttributeChanges {
    /// The low twelve bits of the mode.
    pub mode: Option<u16>,
    /// User id of the owner.
    pub uid: Option<u32>,
    /// Id of the group.
    pub gid: Option<u32>,
    /// The new size (truncate(2), ftruncate(2)): content beyond it is cut off, a new part is a hole.
    pub size: Option<u64>,
    /// Time of the last access.
    pub atime: Option<SetTime>,
    /// Time of the last change of content.
    pub mtime: Option<SetTime>,
    /// Whether privileges are dropped: always by chown, by truncation if the caller is not privileged.
    pub privileges: Option<Privileges>,
}
