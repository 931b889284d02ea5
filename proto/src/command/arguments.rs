//! The arguments of operations: ranges, flags, changed attributes and new inodes.

use serde::{Deserialize, Serialize};

use crate::attributes::{Attributes, FileKind, Timestamp};
use crate::error::FsError;
use crate::ids::InodeNumber;
use crate::limits;
use crate::name::SymlinkTarget;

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
    /// [`FsError::InvalidArgument`] if the range is empty, [`FsError::FileTooLarge`] if it ends beyond the
    /// maximum file size.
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

/// The behavior of a creation if the name already exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IfExists {
    /// Fail with [`FsError::Exists`] (O_EXCL, mkdir, mknod, symlink, link).
    Refuse,
    /// Return the existing inode as `Entry` with `created: false`, like open(O_CREAT).
    Open,
}

/// Whether the sending session holds open an inode that loses its last name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpenBySender {
    /// The session holds it open, and will release it.
    Yes,
    /// The session does not hold it open, and refuses cached opens of it from now on.
    No,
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
    /// Like `Replace`, but leaves a character device 0:0 under the old name, which overlayfs reads as a
    /// deletion (RENAME_WHITEOUT).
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

/// Whether an operation clears the setuid and setgid bits and the file capabilities.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Privileges {
    /// They are kept, except that from feature level 3 on, a write or truncation always drops the file
    /// capabilities.
    Keep,
    /// They are dropped (FUSE_HANDLE_KILLPRIV_V2).
    Drop,
}

/// The source of a timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetTime {
    /// The command's own timestamp (UTIME_NOW).
    Now,
    /// This point in time.
    At(Timestamp),
}

/// The attributes to change; `None` leaves one as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttributeChanges {
    /// The low twelve bits of the mode.
    pub mode: Option<u16>,
    /// User ID of the owner.
    pub uid: Option<u32>,
    /// The group ID.
    pub gid: Option<u32>,
    /// The new size (truncate(2)). Data beyond it is discarded, and any added range is a hole.
    pub size: Option<u64>,
    /// Time of the last access.
    pub atime: Option<SetTime>,
    /// Time of the last change of file data.
    pub mtime: Option<SetTime>,
    /// Whether privileges are dropped: always by chown, by truncation if the caller is not privileged.
    pub privileges: Option<Privileges>,
}

/// An inode to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewInode {
    /// Kind of the inode.
    pub kind: NewKind,
    /// The low twelve bits of the mode, with the caller's umask applied.
    pub mode: u16,
    /// User ID of the owner.
    pub uid: u32,
    /// The group ID. A setgid parent directory overrides it.
    pub gid: u32,
}

impl NewInode {
    /// Returns the attributes of the inode when it is created at `now` with one name in `directory`, from
    /// which it may inherit the group. Without a directory it inherits nothing.
    pub fn attributes(
        &self,
        inode: InodeNumber,
        directory: Option<&Attributes>,
        now: Timestamp,
    ) -> Attributes {
        const SET_GROUP_ID: u16 = 0o2000;
        const SYMLINK_MODE: u16 = 0o777;
        let inherited = directory
            .filter(|directory| directory.mode & SET_GROUP_ID != 0)
            .map(|directory| directory.gid);
        let (kind, rdev, size) = match &self.kind {
            NewKind::File => (FileKind::File, 0, 0),
            NewKind::Directory => (FileKind::Directory, 0, 0),
            NewKind::Symlink(target) => (FileKind::Symlink, 0, target.as_bytes().len() as u64),
            NewKind::Fifo => (FileKind::Fifo, 0, 0),
            NewKind::Socket => (FileKind::Socket, 0, 0),
            NewKind::CharacterDevice(device) => (FileKind::CharacterDevice, *device, 0),
            NewKind::BlockDevice(device) => (FileKind::BlockDevice, *device, 0),
        };
        Attributes {
            inode,
            kind,
            mode: match kind {
                FileKind::Symlink => SYMLINK_MODE,
                FileKind::Directory if inherited.is_some() => self.mode | SET_GROUP_ID,
                _ => self.mode,
            },
            uid: self.uid,
            gid: inherited.unwrap_or(self.gid),
            links: match kind {
                FileKind::Directory => 2,
                _ => 1,
            },
            size,
            allocated_bytes: 0,
            rdev,
            atime: now,
            mtime: now,
            ctime: now,
            birth_time: now,
            content_version: 1,
            xattr_count: 0,
            has_capability: false,
            parent: match (kind, directory) {
                (FileKind::Directory, Some(directory)) => directory.inode,
                // Only directories have a parent.
                _ => InodeNumber(0),
            },
        }
    }
}

/// The kind of inode to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewKind {
    /// An empty regular file.
    File,
    /// An empty directory.
    Directory,
    /// A symbolic link with this target (its mode is always 0777).
    Symlink(SymlinkTarget),
    /// A named pipe.
    Fifo,
    /// A Unix socket.
    Socket,
    /// A character device with this device number.
    CharacterDevice(u32),
    /// A block device with this device number.
    BlockDevice(u32),
}

/// An earlier session of a mount, as the mount remembers it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessor {
    /// Its ID.
    pub session: crate::SessionId,
    /// The digest of its secret.
    pub key: crate::Sha256,
    /// For each lane that was used, the last sequence number that may have been sent.
    pub sent: Vec<u64>,
}
