//! The parameters and initial attributes of a new inode.

use serde::{Deserialize, Serialize};

use crate::attributes::{Attributes, FileKind, Timestamp};
use crate::ids::InodeNumber;
use crate::name::SymlinkTarget;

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
    /// Returns the attributes of the inode when it is created at `now` with one name in `directory`, from which it may
    /// inherit the group. Without a directory it inherits nothing.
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
