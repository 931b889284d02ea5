//! Reads, compares and sets the mode, owner, modification time and extended attributes of local files.
//!
//! Invariant: [`set`] changes the mode last, so a private entry stays private until it has all its metadata.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use quorumfs_api::transfer::Details;
use quorumfs_local::tree::Entry;
pub(super) use quorumfs_local::tree::sets_links;
use quorumfs_proto::Timestamp;
use quorumfs_proto::limits::{XATTR_LIST_BYTES_MAX, XATTR_VALUE_BYTES_MAX};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT, XattrFlags};
use rustix::io::Errno;

use super::local::is_root;

pub(super) const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
/// Some filesystems round times to two seconds.
pub(super) const MTIME_ERROR_S: u64 = 2;

/// Returns the metadata of `entry`.
pub(super) fn read(entry: &Entry) -> io::Result<Details> {
    let path = entry.path();
    let found = entry.file().metadata()?;
    let names = xattr_names(path)?
        .into_iter()
        .filter(|name| name != b"security.selinux");
    let with_value = |name: Vec<u8>| xattr(path, &name).map(|value| (name, value));
    let mut details = Details {
        mode: found.mode() & 0o7777,
        owner: (found.uid(), found.gid()),
        mtime: mtime_of(&found),
        device: (rustix::fs::major(found.rdev()), rustix::fs::minor(found.rdev())),
        xattrs: names.map(with_value).collect::<Result<_, _>>()?,
        ..Details::default()
    };
    if found.is_symlink() {
        details.target = entry.target()?;
    }
    Ok(details)
}

pub(super) fn mtime_of(found: &fs::Metadata) -> Timestamp {
    Timestamp {
        seconds: found.mtime(),
        nanoseconds: found.mtime_nsec() as u32,
    }
}

/// Returns the mode for a local copy. Without its owner, it loses the setuid and setgid bits; otherwise the
/// file would run as the user who makes the backup.
fn mode_for(details: &Details, has_owner: bool) -> u32 {
    details.mode & if has_owner { 0o7777 } else { 0o1777 }
}

/// Whether `entry` has `details`, apart from anything that this user or filesystem cannot set.
pub(super) fn is_at(details: &Details, entry: &Entry) -> io::Result<bool> {
    let path = entry.path();
    let found = entry.file().metadata()?;
    let has_value = |(name, wanted): &(Vec<u8>, Vec<u8>)| match xattr(path, name) {
        Ok(value) => value == *wanted,
        Err(Errno::NODATA) => !(is_root() || name.starts_with(b"user.") || name.starts_with(b"system.")),
        Err(_) => true,
    };
    Ok(
        (found.is_symlink() || mode_for(details, is_root()) == found.mode() & 0o7777)
            && (!is_root() || details.owner == (found.uid(), found.gid()))
            && details.mtime == mtime_of(&found)
            && details.xattrs.iter().all(has_value)
            && replaceable_xattrs(path)?.all(|name| details.xattrs.iter().any(|(wanted, _)| *wanted == name)),
    )
}

/// Whether `entry` has all of `details`, so that the side file need not have them.
pub(super) fn is_stored(details: &Details, entry: &Entry) -> io::Result<bool> {
    let path = entry.path();
    let found = entry.file().metadata()?;
    let has_value = |(name, wanted): &(Vec<u8>, Vec<u8>)| xattr(path, name).as_ref() == Ok(wanted);
    Ok((found.is_symlink() || details.mode == found.mode() & 0o7777)
        && details.owner == (found.uid(), found.gid())
        && details.mtime == mtime_of(&found)
        && details.xattrs.iter().all(has_value))
}

/// Gives `entry` as much of `details` as this user and filesystem can. [`is_stored`] tells whether
/// that was everything.
pub(super) fn set(details: &Details, entry: &Entry) -> io::Result<()> {
    let path = entry.path();
    let found = entry.file().metadata()?;
    let (user, group) = details.owner;
    // A change of owner also removes capabilities, so it precedes the attributes.
    let has_owner = is_root()
        && (details.owner == (found.uid(), found.gid())
            || if_supported(std::os::unix::fs::chown(path, Some(user), Some(group)))?);
    let mut mode = found.mode() & 0o7777;
    // An ordinary user can change extended attributes only with write permission.
    if !is_root() && !found.is_symlink() && mode & 0o200 == 0 {
        mode |= 0o200;
        if_supported(fs::set_permissions(path, Permissions::from_mode(mode)))?;
    }
    for name in replaceable_xattrs(path)? {
        // One that stays, such as a public access block, must not be absent for a moment.
        let wanted = details.xattrs.iter().find(|(wanted, _)| *wanted == name);
        if wanted.is_none_or(|(_, value)| xattr(path, &name).as_ref() != Ok(value)) {
            rustix::fs::removexattr(path, name)?;
        }
    }
    // A failure is left to the side file: ext4 reports a large attribute like a full disk.
    for (name, value) in &details.xattrs {
        let value = if name == ACCESS_ACL {
            &acl_with_mode(value, mode)
        } else {
            value
        };
        let _ = rustix::fs::setxattr(path, &name[..], value, XattrFlags::empty());
    }
    set_mtime(details.mtime, entry)?;
    if !found.is_symlink() {
        let mode = Permissions::from_mode(mode_for(details, has_owner));
        if_supported(fs::set_permissions(path, mode))?;
    }
    Ok(())
}

pub(super) fn set_mtime(mtime: Timestamp, entry: &Entry) -> io::Result<()> {
    let times = Timestamps {
        last_access: Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_OMIT,
        },
        last_modification: Timespec {
            tv_sec: mtime.seconds,
            tv_nsec: mtime.nanoseconds.into(),
        },
    };
    if_supported(rustix::fs::utimensat(CWD, entry.path(), &times, AtFlags::empty()).map_err(Into::into))
        .map(drop)
}

/// Returns `acl` as chmod(2) would leave it, so that setting it does not change the file's `mode`.
fn acl_with_mode(acl: &[u8], mode: u32) -> Vec<u8> {
    const HEADER_BYTES: usize = 4;
    const OWNER: u8 = 0x01;
    const MASK: u8 = 0x10;
    const OTHERS: u8 = 0x20;
    let mut acl = acl.to_vec();
    // An entry has a tag and permissions of two little-endian bytes each, and an ID.
    let entries = acl.get_mut(HEADER_BYTES..).unwrap_or_default();
    for entry in entries.as_chunks_mut::<8>().0 {
        let shift = match entry[0] {
            OWNER => 6,
            MASK => 3,
            OTHERS => 0,
            _ => continue,
        };
        entry[2] = (mode >> shift & 0o7) as u8;
    }
    acl
}

/// Returns `false` for the errors with which a filesystem or a user namespace rejects an owner, mode or time.
fn if_supported(result: io::Result<()>) -> io::Result<bool> {
    match result.as_ref().map_err(Errno::from_io_error) {
        Err(Some(Errno::PERM | Errno::OPNOTSUPP | Errno::INVAL)) => Ok(false),
        _ => result.map(|()| true),
    }
}

fn xattr(path: &Path, name: &[u8]) -> Result<Vec<u8>, Errno> {
    let mut value = vec![0; XATTR_VALUE_BYTES_MAX];
    let length = rustix::fs::getxattr(path, name, &mut value[..])?;
    Ok(value[..length].to_vec())
}

fn xattr_names(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    // Most files have none, and need no buffer.
    if matches!(rustix::fs::listxattr_query(path), Ok(0) | Err(Errno::OPNOTSUPP)) {
        return Ok(Vec::new());
    }
    let mut names = vec![0; XATTR_LIST_BYTES_MAX];
    let length = rustix::fs::listxattr(path, &mut names[..])?;
    let names = names[..length].split(|byte| *byte == 0);
    Ok(names.filter(|name| !name.is_empty()).map(Vec::from).collect())
}

/// Returns the names of the extended attributes at `path` that come from an earlier snapshot or are inherited
/// from its directory. Other attributes, such as the labels of this machine's security modules, are left
/// alone.
fn replaceable_xattrs(path: &Path) -> io::Result<impl Iterator<Item = Vec<u8>> + use<>> {
    const PREFIXES: &[&str] = &["user.", "trusted.", "system.posix_acl_", "security."];
    const LABELS: &[&str] = &[
        "security.selinux",
        "security.SMACK64",
        "security.apparmor",
        "security.ima",
        "security.evm",
        "security.bpf.",
    ];
    let has_any =
        |name: &[u8], prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix.as_bytes()));
    let names = xattr_names(path)?.into_iter();
    Ok(names.filter(move |name| has_any(name, PREFIXES) && !has_any(name, LABELS)))
}
