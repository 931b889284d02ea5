//! Parses the mode, owner, modification time and extended attributes of a backup stream's entries, and compares them with local files.

use std::io::{self, Read};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorumfs_proto::limits::{XATTR_LIST_BYTES_MAX, XATTR_VALUE_BYTES_MAX};
use rustix::fs::Timespec;
use tar::Entry;

pub(super) struct Metadata {
    /// `None` for a symbolic link.
    mode: Option<u32>,
    pub(super) owner: (u32, u32),
    pub(super) mtime: Timespec,
    pub(super) xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The value for the list of S3 metadata.
    pub(super) s3: Option<String>,
}

impl Metadata {
    pub(super) fn of(member: &mut Entry<'_, impl Read>) -> anyhow::Result<Metadata> {
        const NS_PER_S: i128 = 1_000_000_000;
        let header = member.header();
        let mut metadata = Metadata {
            mode: Some(header.mode()?).filter(|_| !header.entry_type().is_symlink()),
            owner: (header.uid()?.try_into()?, header.gid()?.try_into()?),
            mtime: Timespec {
                tv_sec: header.mtime()?.try_into()?,
                tv_nsec: 0,
            },
            xattrs: Vec::new(),
            s3: None,
        };
        for record in member.pax_extensions()?.into_iter().flatten() {
            let record = record?;
            if let Some(name) = record.key_bytes().strip_prefix(b"LIBARCHIVE.xattr.") {
                let name = percent_encoding::percent_decode(name).collect();
                metadata
                    .xattrs
                    .push((name, BASE64_STANDARD.decode(record.value_bytes())?));
            } else if record.key_bytes() == b"QUORUMFS.s3" {
                metadata.s3 = Some(record.value()?.to_string());
            } else if let (b"mtime", Some((seconds, part))) =
                (record.key_bytes(), record.value()?.split_once('.'))
            {
                let all_ns: i128 = format!("{seconds}{part:0<9.9}").parse()?;
                metadata.mtime.tv_sec = all_ns.div_euclid(NS_PER_S).try_into()?;
                metadata.mtime.tv_nsec = all_ns.rem_euclid(NS_PER_S).try_into()?;
            }
        }
        Ok(metadata)
    }

    /// Returns the mode for the local copy. Only root can preserve ownership, so the setuid and setgid bits are cleared for other
    /// users; otherwise the file would run as the user who makes the backup.
    pub(super) fn mode_for(&self, is_root: bool) -> Option<u32> {
        self.mode.map(|mode| if is_root { mode } else { mode & 0o1777 })
    }

    /// Whether the file at `path` already has this metadata, ignoring anything that the current user cannot set. Always false for
    /// the metadata of a symbolic link.
    pub(super) fn is_at(&self, path: &Path, is_root: bool) -> io::Result<bool> {
        let found = path.symlink_metadata()?;
        let has_value = |(name, wanted): &(Vec<u8>, Vec<u8>)| {
            let mut value = vec![0; XATTR_VALUE_BYTES_MAX];
            match rustix::fs::lgetxattr(path, &name[..], &mut value[..]) {
                Ok(length) => value[..length] == *wanted,
                // Ignore attributes that cannot be set or read here.
                Err(error) => {
                    error != rustix::io::Errno::NODATA
                        || !(is_root || name.starts_with(b"user.") || name.starts_with(b"system."))
                }
            }
        };
        Ok(self.mode_for(is_root) == Some(found.mode() & 0o7777)
            && (!is_root || self.owner == (found.uid(), found.gid()))
            && (self.mtime.tv_sec, self.mtime.tv_nsec) == (found.mtime(), found.mtime_nsec())
            && self.xattrs.iter().all(has_value)
            && replaceable_xattrs(path)
                .iter()
                .all(|name| self.xattrs.iter().any(|(wanted, _)| wanted == name)))
    }
}

/// Returns the names of the extended attributes at `path` that come from an earlier snapshot or are inherited from its directory.
/// Other attributes, such as local security labels, are left alone.
pub(super) fn replaceable_xattrs(path: &Path) -> Vec<Vec<u8>> {
    let mut names = [0; XATTR_LIST_BYTES_MAX];
    let length = rustix::fs::llistxattr(path, &mut names[..]).unwrap_or(0);
    let prefixes = [&b"user."[..], b"trusted.", b"system.posix_acl_"];
    let names = names[..length].split(|byte| *byte == 0);
    names
        .filter(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)))
        .map(Vec::from)
        .collect()
}
