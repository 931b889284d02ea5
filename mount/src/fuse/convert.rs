//! Pure conversions between the kernel's types and those of the filesystem.

use bytes::Bytes;
use fuser::{FileAttr, FileType, INodeNo, RenameFlags, TimeOrNow, WriteFlags};
use quorumfs_proto::command::{AttributeChanges, NewKind, Privileges, RenameMode, SetTime, XattrMode};
use quorumfs_proto::{Attributes, FileKind, FsError, XattrName};

use quorumfs_fs::{Allocation, DirectoryItem, WritePosition};

/// The preferred I/O size, which the C library uses for its stream buffers. A larger size means fewer
/// requests, but costs memory in every open stream.
const PREFERRED_IO_BYTES: u32 = 128 << 10;

/// The unit of `st_blocks`, whatever the block size.
const STAT_BLOCK_BYTES: u64 = 512;

/// Converts `attributes` for the kernel, which knows the inode as `inode`.
pub fn file_attr(attributes: &Attributes, inode: INodeNo) -> FileAttr {
    FileAttr {
        ino: inode,
        size: attributes.size,
        blocks: attributes.allocated_bytes.div_ceil(STAT_BLOCK_BYTES),
        atime: attributes.atime.into(),
        mtime: attributes.mtime.into(),
        ctime: attributes.ctime.into(),
        crtime: attributes.birth_time.into(),
        kind: file_type(attributes.kind),
        perm: attributes.mode,
        nlink: attributes.links,
        uid: attributes.uid,
        gid: attributes.gid,
        rdev: attributes.rdev,
        blksize: PREFERRED_IO_BYTES,
        flags: 0,
    }
}

/// Returns, for a listing from `start`, the offset at which the kernel continues after each item.
///
/// That is the item's cookie. If several items share a cookie, only the last one gets it, and the others
/// repeat the preceding offset. If the kernel's buffer ends between them, they are listed again rather than
/// skipped.
pub fn resume_offsets(start: u64, items: &[DirectoryItem]) -> impl Iterator<Item = u64> {
    let mut before = start;
    (0..items.len()).map(move |at| {
        let cookie = items[at].cookie;
        if items.get(at + 1).is_none_or(|next| next.cookie != cookie) {
            before = cookie;
        }
        before
    })
}

pub fn file_type(kind: FileKind) -> FileType {
    match kind {
        FileKind::File => FileType::RegularFile,
        FileKind::Directory => FileType::Directory,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Fifo => FileType::NamedPipe,
        FileKind::Socket => FileType::Socket,
        FileKind::CharacterDevice => FileType::CharDevice,
        FileKind::BlockDevice => FileType::BlockDevice,
    }
}

/// Returns the kind of inode that mknod(2) creates.
///
/// # Errors
/// [`FsError::InvalidArgument`] for kinds that mknod does not create, [`FsError::NotPermitted`] for a
/// directory, as POSIX requires.
pub fn node_kind(kind: FileType, rdev: u32) -> Result<NewKind, FsError> {
    match kind {
        FileType::RegularFile => Ok(NewKind::File),
        FileType::NamedPipe => Ok(NewKind::Fifo),
        FileType::Socket => Ok(NewKind::Socket),
        FileType::CharDevice => Ok(NewKind::CharacterDevice(rdev)),
        FileType::BlockDevice => Ok(NewKind::BlockDevice(rdev)),
        FileType::Directory => Err(FsError::NotPermitted),
        FileType::Symlink => Err(FsError::InvalidArgument),
    }
}

pub fn set_time(time: TimeOrNow) -> SetTime {
    match time {
        TimeOrNow::Now => SetTime::Now,
        TimeOrNow::SpecificTime(time) => SetTime::At(time.into()),
    }
}

/// Returns whether a SETATTR request for `changes` also clears setuid and setgid.
///
/// With FUSE_HANDLE_KILLPRIV_V2 the mount is responsible for clearing setuid and setgid. It does so when the
/// kernel sets `kill_suid_gid`, on every chown, and on a request without any fields, which the kernel sends
/// for only that purpose.
pub fn privileges_after(changes: &AttributeChanges, kill_suid_gid: bool) -> Option<Privileges> {
    let is_chown = changes.uid.or(changes.gid).is_some();
    (kill_suid_gid || is_chown || *changes == AttributeChanges::default()).then_some(Privileges::Drop)
}

/// Returns the position of a WRITE, and whether it clears setuid and setgid. `open_flags` are the file's
/// current flags, which fcntl(2) may have changed since the open.
pub fn write_terms(offset: u64, open_flags: i32, write_flags: WriteFlags) -> (WritePosition, Privileges) {
    let position = if open_flags & libc::O_APPEND == 0 {
        WritePosition::At(offset)
    } else {
        WritePosition::End {
            offset,
            more_bytes: None,
        }
    };
    let privileges = if write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID) {
        Privileges::Drop
    } else {
        Privileges::Keep
    };
    (position, privileges)
}

/// Converts the flags of renameat2(2). Unknown or combined flags are invalid.
pub fn rename_mode(flags: RenameFlags) -> Result<RenameMode, FsError> {
    match flags {
        RenameFlags::RENAME_NOREPLACE => Ok(RenameMode::NoReplace),
        RenameFlags::RENAME_EXCHANGE => Ok(RenameMode::Exchange),
        RenameFlags::RENAME_WHITEOUT => Ok(RenameMode::Whiteout),
        _ if flags.is_empty() => Ok(RenameMode::Replace),
        _ => Err(FsError::InvalidArgument),
    }
}

/// Converts the mode of fallocate(2). Modes that the kernel does not forward are not supported.
pub fn allocation(mode: i32) -> Result<Allocation, FsError> {
    let extends = mode & libc::FALLOC_FL_KEEP_SIZE == 0;
    let clears = match mode & !libc::FALLOC_FL_KEEP_SIZE {
        0 => false,
        libc::FALLOC_FL_PUNCH_HOLE if !extends => true,
        libc::FALLOC_FL_ZERO_RANGE => true,
        _ => return Err(FsError::NotSupported),
    };
    Ok(Allocation { clears, extends })
}

/// Converts the flags of setxattr(2). Unknown or combined flags are invalid.
pub fn xattr_mode(flags: i32) -> Result<XattrMode, FsError> {
    match flags {
        0 => Ok(XattrMode::Set),
        libc::XATTR_CREATE => Ok(XattrMode::Create),
        libc::XATTR_REPLACE => Ok(XattrMode::Replace),
        _ => Err(FsError::InvalidArgument),
    }
}

/// Validates the name of an extended attribute, including its namespace.
pub fn xattr_name(name: &[u8]) -> Result<XattrName, FsError> {
    let name = XattrName::new(Bytes::copy_from_slice(name))?;
    name.require_known_namespace()?;
    Ok(name)
}

/// The kind of reply to getxattr(2) or listxattr(2).
#[derive(Debug, PartialEq, Eq)]
pub enum XattrFit {
    /// The caller requested only the size.
    Size(u32),
    /// The data fits.
    Data,
}

/// Chooses the reply for a value of `length` bytes and a buffer of `buffer_bytes`, where 0 requests the size.
/// Fails with [`FsError::Range`] if the buffer is too small.
pub fn xattr_fit(length: usize, buffer_bytes: u32) -> Result<XattrFit, FsError> {
    let length = u32::try_from(length).map_err(|_| FsError::TooBig)?;
    if buffer_bytes == 0 {
        Ok(XattrFit::Size(length))
    } else if length > buffer_bytes {
        Err(FsError::Range)
    } else {
        Ok(XattrFit::Data)
    }
}

/// Returns names in the form of listxattr(2): concatenated, each ended by a NUL.
pub fn joined_xattr_names(names: &[XattrName]) -> Vec<u8> {
    let mut joined = Vec::with_capacity(names.iter().map(|name| name.as_bytes().len() + 1).sum());
    for name in names {
        joined.extend_from_slice(name.as_bytes());
        joined.push(0);
    }
    joined
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorumfs_proto::Timestamp;

    #[test]
    fn moments_before_1970_arrive_as_they_were_sent() {
        for (seconds, nanoseconds) in [
            (0, 0),
            (0, 1),
            (1_700_000_000, 999_999_999),
            (-1, 0),
            (-1, 999_999_999),
            (-2, 500_000_000),
            (-1_000_000_000, 123),
        ] {
            let sent = Timestamp { seconds, nanoseconds };
            assert_eq!(set_time(TimeOrNow::SpecificTime(sent.into())), SetTime::At(sent));
        }
    }

    #[test]
    fn privileges_are_dropped_when_the_kernel_would() {
        let changed = privileges_after;
        let truncate = AttributeChanges {
            size: Some(0),
            ..AttributeChanges::default()
        };
        let chown = AttributeChanges {
            gid: Some(1),
            ..AttributeChanges::default()
        };
        let chmod = AttributeChanges {
            mode: Some(0o4755),
            ..AttributeChanges::default()
        };
        assert_eq!(
            changed(&AttributeChanges::default(), false),
            Some(Privileges::Drop),
            "the kill request"
        );
        assert_eq!(changed(&truncate, false), None);
        assert_eq!(changed(&truncate, true), Some(Privileges::Drop));
        assert_eq!(changed(&chown, false), Some(Privileges::Drop));
        assert_eq!(changed(&chmod, false), None);
    }

    #[test]
    fn rename_takes_one_flag() {
        assert_eq!(rename_mode(RenameFlags::empty()), Ok(RenameMode::Replace));
        assert_eq!(
            rename_mode(RenameFlags::RENAME_NOREPLACE),
            Ok(RenameMode::NoReplace)
        );
        assert_eq!(
            rename_mode(RenameFlags::RENAME_EXCHANGE),
            Ok(RenameMode::Exchange)
        );
        assert_eq!(
            rename_mode(RenameFlags::RENAME_WHITEOUT),
            Ok(RenameMode::Whiteout)
        );
        for bad in [
            RenameFlags::RENAME_WHITEOUT | RenameFlags::RENAME_EXCHANGE,
            RenameFlags::RENAME_NOREPLACE | RenameFlags::RENAME_EXCHANGE,
            RenameFlags::from_bits_retain(1 << 9),
        ] {
            assert_eq!(rename_mode(bad), Err(FsError::InvalidArgument));
        }
    }

    #[test]
    fn mknod_creates_neither_directories_nor_symlinks() {
        assert_eq!(node_kind(FileType::RegularFile, 0), Ok(NewKind::File));
        assert_eq!(
            node_kind(FileType::BlockDevice, 0x801),
            Ok(NewKind::BlockDevice(0x801))
        );
        assert_eq!(node_kind(FileType::Directory, 0), Err(FsError::NotPermitted));
        assert_eq!(node_kind(FileType::Symlink, 0), Err(FsError::InvalidArgument));
    }

    #[test]
    fn xattrs_fit_or_do_not() {
        assert_eq!(xattr_fit(5, 0), Ok(XattrFit::Size(5)));
        assert_eq!(xattr_fit(5, 5), Ok(XattrFit::Data));
        assert_eq!(xattr_fit(5, 4), Err(FsError::Range));
        assert_eq!(xattr_fit(0, 4), Ok(XattrFit::Data));
        let names = [b"user.a", b"user.b"].map(|name| XattrName::new(&name[..]).unwrap());
        assert_eq!(joined_xattr_names(&names), b"user.a\0user.b\0");
        assert_eq!(joined_xattr_names(&[]), b"");
    }

    #[test]
    fn names_of_extended_attributes_are_those_that_local_filesystems_take() {
        for known in [
            &b"user.a"[..],
            b"user.system.x",
            b"trusted.overlay.opaque",
            b"security.capability",
            b"system.posix_acl_access",
        ] {
            assert!(xattr_name(known).is_ok(), "{}", known.escape_ascii());
        }
        for unknown in [&b"system.x"[..], b"a", b"user", b"users.a", b".a"] {
            let refused = Err(FsError::NotSupported);
            assert_eq!(xattr_name(unknown), refused, "{}", unknown.escape_ascii());
        }
        for empty in [&b"user."[..], b"trusted.", b"security."] {
            let refused = Err(FsError::InvalidArgument);
            assert_eq!(xattr_name(empty), refused, "{}", empty.escape_ascii());
        }
        assert_eq!(xattr_name(b""), Err(FsError::Range));
        assert_eq!(xattr_mode(0), Ok(XattrMode::Set));
        assert_eq!(xattr_mode(3), Err(FsError::InvalidArgument));
    }

    #[test]
    fn a_listing_continues_after_all_items_of_a_cookie() {
        let item = |cookie| DirectoryItem {
            name: Bytes::new(),
            inode: quorumfs_proto::InodeNumber(9),
            kind: FileKind::File,
            cookie,
            attributes: None,
            is_newest: true,
        };
        let items = [3, 5, 5, 5, 8].map(item);
        assert_eq!(
            resume_offsets(2, &items).collect::<Vec<_>>(),
            [3, 3, 3, 5, 8],
            "after the first 5 comes the first 5 again"
        );
        assert_eq!(resume_offsets(4, &items[1..4]).collect::<Vec<_>>(), [4, 4, 5]);
        assert_eq!(resume_offsets(0, &[]).count(), 0);
    }
}
