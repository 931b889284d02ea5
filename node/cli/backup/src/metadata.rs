//! Reads, compares and sets the mode, owner, modification time and extended attributes of local files.
//!
//! What can be stored is tried, and never inferred from the user: root is nobody on sshfs with an ordinary
//! account, and on NFS with `root_squash`.
//!
//! Invariants: [`set`] changes the mode last, so a private entry stays private until it has all its metadata.
//! An entry gets a setuid or setgid bit only together with its owner.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use quorumfs_api::transfer::Details;
use quorumfs_local::tree::{Directory, Entry, sets_links};
use quorumfs_proto::Timestamp;
use quorumfs_proto::limits::{XATTR_LIST_BYTES_MAX, XATTR_VALUE_BYTES_MAX};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT, XattrFlags};
use rustix::io::Errno;

use super::local::{create_private, if_supported};

pub(super) const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
/// Some filesystems round times to two seconds.
pub(super) const MTIME_ERROR_S: u64 = 2;
/// Without its owner, a file with these bits would run as the user who makes the backup.
const SET_IDS: u32 = 0o6000;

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

/// What this user can store on one disk.
#[derive(Clone, Copy)]
pub(super) struct Abilities {
    /// Whether entries can be given to other users. Otherwise, modes bind this user like any owner.
    pub(super) owners: bool,
    /// Whether [`set`] applies to a symbolic link itself.
    pub(super) links: bool,
    modes: bool,
    /// Whether extended attributes outside `user.` and `system.` can be set.
    privileged_xattrs: bool,
    /// The maximum by which a stored time falls short.
    mtime_error_ns: i128,
}

impl Abilities {
    pub(super) const ALL: Abilities = Abilities {
        owners: true,
        links: true,
        modes: true,
        privileged_xattrs: true,
        mtime_error_ns: 0,
    };

    /// Tries everything on drafts in `directory`. If it cannot have one, only a refusal rules anything out.
    pub(super) fn probe(directory: &Directory) -> Abilities {
        Abilities::try_in(directory).unwrap_or_else(|error| Abilities {
            owners: error.kind() != ErrorKind::PermissionDenied,
            privileged_xattrs: error.kind() != ErrorKind::PermissionDenied,
            ..Abilities::ALL
        })
    }

    fn try_in(directory: &Directory) -> io::Result<Abilities> {
        let draft = directory.draft()?;
        let own = create_private(draft.place())?.metadata()?;
        let wanted = Details {
            mode: 0o641,
            owner: (own.uid() ^ 1, own.gid() ^ 1),
            // The last moment of two seconds shows the coarsest rounding.
            mtime: Timestamp {
                seconds: 1_000_000_001,
                nanoseconds: 999_999_999,
            },
            xattrs: vec![(b"trusted.quorumfs".to_vec(), b"probe".to_vec())],
            ..Details::default()
        };
        let entry = Entry::open(draft.place())?;
        set(&wanted, &entry)?;
        let found = entry.file().metadata()?;
        Ok(Abilities {
            owners: owner_of(&found) == wanted.owner,
            links: sets_links(directory.draft()?.place()),
            modes: found.mode() & 0o7777 == wanted.mode,
            privileged_xattrs: xattr(entry.path(), &wanted.xattrs[0].0).is_ok(),
            mtime_error_ns: shortfall_ns(&wanted, &found),
        })
    }

    /// Whether `entry` has `details`, apart from anything that cannot be stored.
    pub(super) fn is_at(&self, details: &Details, entry: &Entry) -> io::Result<bool> {
        let path = entry.path();
        let found = entry.file().metadata()?;
        if found.is_symlink() && !self.links {
            return Ok(true);
        }
        let mode = found.mode() & 0o7777;
        let has_owner = details.owner == owner_of(&found);
        let has_mode =
            (has_owner && mode == details.mode) || (!self.owners && mode == details.mode & !SET_IDS);
        let errors_ns = self.mtime_error_ns.min(0)..=self.mtime_error_ns.max(0);
        Ok((has_mode || !self.modes || found.is_symlink())
            && (has_owner || !self.owners)
            && errors_ns.contains(&shortfall_ns(details, &found))
            && details
                .xattrs
                .iter()
                .all(|(name, wanted)| self.has_xattr(path, name, wanted))
            && replaceable_xattrs(path)?.all(|name| details.xattrs.iter().any(|(wanted, _)| *wanted == name)))
    }

    /// Whether the extended attribute `name` of `path` has the `wanted` value, or cannot be stored or read.
    fn has_xattr(&self, path: &Path, name: &[u8], wanted: &[u8]) -> bool {
        match xattr(path, name) {
            Ok(value) => value == wanted,
            Err(Errno::NODATA) => {
                !(self.privileged_xattrs || name.starts_with(b"user.") || name.starts_with(b"system."))
            }
            Err(_) => true,
        }
    }
}

fn owner_of(found: &fs::Metadata) -> (u32, u32) {
    (found.uid(), found.gid())
}

fn shortfall_ns(wanted: &Details, found: &fs::Metadata) -> i128 {
    (i128::from(wanted.mtime.seconds) - i128::from(found.mtime())) * 1_000_000_000
        + (i128::from(wanted.mtime.nanoseconds) - i128::from(found.mtime_nsec()))
}

/// Whether `entry` has all of `details`, so that the side file need not have them.
pub(super) fn is_stored(details: &Details, entry: &Entry) -> io::Result<bool> {
    let path = entry.path();
    let found = entry.file().metadata()?;
    let has_value = |(name, wanted): &(Vec<u8>, Vec<u8>)| xattr(path, name).as_ref() == Ok(wanted);
    Ok((found.is_symlink() || details.mode == found.mode() & 0o7777)
        && details.owner == owner_of(&found)
        && details.mtime == mtime_of(&found)
        && details.xattrs.iter().all(has_value))
}

/// Gives `entry` as much of `details` as this user and filesystem can. [`is_stored`] tells whether
/// that was everything.
pub(super) fn set(details: &Details, entry: &Entry) -> io::Result<()> {
    let path = entry.path();
    let found = entry.file().metadata()?;
    let (user, group) = details.owner;
    let has_set_ids = details.mode & SET_IDS != 0;
    // A change of owner also removes capabilities, so it precedes the attributes. A mount may show an owner
    // that a file does not have, or ignore a change, so the setuid bit needs both signs.
    let may_set_ids = (has_set_ids || details.owner != owner_of(&found))
        && if_supported(std::os::unix::fs::chown(path, Some(user), Some(group)))?
        && has_set_ids
        && details.owner == owner_of(&entry.file().metadata()?);
    let mut mode = found.mode() & 0o1777;
    let present = Vec::from_iter(replaceable_xattrs(path)?);
    // An owner can change extended attributes only with write permission.
    if !found.is_symlink() && mode & 0o200 == 0 && !(present.is_empty() && details.xattrs.is_empty()) {
        mode |= 0o200;
        if_supported(fs::set_permissions(path, Permissions::from_mode(mode)))?;
    }
    for name in present {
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
        let mode = if may_set_ids {
            details.mode
        } else {
            details.mode & !SET_IDS
        };
        if_supported(fs::set_permissions(path, Permissions::from_mode(mode & 0o7777)))?;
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
