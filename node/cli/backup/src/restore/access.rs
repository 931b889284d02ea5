//! Compares the permissions of directories, and recognizes those that a restore has not finished.
//!
//! A restore creates a directory with the mode [`UNFINISHED`], and sets its metadata at the very end. The
//! mark thus appears with the directory, outlives a kill, and needs no file of its own. An administrator who
//! closes a directory has no use for the sticky bit. An existing directory that a restore has closed also has
//! the setuid bit, which Linux ignores on directories.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use quorumfs_api::transfer::Details;
use quorumfs_local::tree::Entry;
use quorumfs_proto::Acl;
use quorumfs_proto::permissions::SEARCH;
use rustix::fs::XattrFlags;

use crate::metadata::ACCESS_ACL;

const UNFINISHED: u32 = 0o1700;
const EXISTED: u32 = 0o4000;
/// The attribute in which a bucket has its public access block. Modes do not restrict a public bucket.
const BLOCK: &[u8] = b"user.s3.public-access-block";
/// The rights of the group and of others to list and to search.
const ENTER: u32 = 0o055;

/// Creates a directory that only this user can enter.
pub(super) fn create_unfinished(place: &Path) -> io::Result<()> {
    DirBuilder::new().mode(UNFINISHED).create(place)
}

/// Closes an existing directory until the restore finishes it.
pub(super) fn make_unfinished(directory: &Entry) -> io::Result<()> {
    // The owner goes first: a directory with another's name and this mode would not be recognized. If the
    // disk refuses, then it will not take the saved owner either.
    let _ = std::os::unix::fs::chown(directory.path(), Some(nix::unistd::geteuid().as_raw()), None);
    fs::set_permissions(directory.path(), Permissions::from_mode(UNFINISHED | EXISTED))
}

/// Whether a restore has created the directory `found`, and nobody else has had access to it yet.
pub(super) fn was_created(found: &fs::Metadata) -> bool {
    found.is_dir()
        && found.mode() & (EXISTED | 0o1777) == UNFINISHED
        && found.uid() == nix::unistd::geteuid().as_raw()
}

/// Whether a restore has created or closed the directory `live`, and has not given it all of `saved`.
pub(super) fn is_unfinished(live: &Details, saved: &Details) -> bool {
    let owners = [nix::unistd::geteuid().as_raw(), saved.owner.0];
    live.mode & 0o1777 == UNFINISHED && owners.contains(&live.owner.0)
}

/// Whether `new` may let a user enter a directory that `old` keeps out. Group memberships are unknown, so any
/// change of a group or an ACL counts.
pub(super) fn is_wider(new: &Details, old: &Details) -> bool {
    let admits_all =
        |acl: &[u8]| Acl::decode(acl).is_ok_and(|acl| acl.is_none_or(|acl| acl.grants_everyone(SEARCH)));
    if old.mode & ENTER == ENTER && attribute(old, ACCESS_ACL).is_none_or(admits_all) {
        return false;
    }
    let has_other_members =
        new.owner.1 != old.owner.1 || attribute(new, ACCESS_ACL) != attribute(old, ACCESS_ACL);
    ![0, old.owner.0].contains(&new.owner.0)
        || new.mode & !old.mode & ENTER != 0
        || (has_other_members && new.mode & ENTER != 0)
}

/// Returns `saved` with the public access block of `live`, if that is on. No restore lifts one.
pub(super) fn keeping_block(saved: &Details, live: &Details) -> Details {
    let mut details = saved.clone();
    if let Some(block) = active_block(live) {
        details.xattrs.retain(|(name, _)| name != BLOCK);
        details.xattrs.push((BLOCK.to_vec(), block.to_vec()));
    }
    details
}

/// Gives `directory` the public access block of `saved`, if that is on, before any file arrives in it.
pub(super) fn block_public_access(directory: &Entry, saved: &Details) -> io::Result<()> {
    if let Some(block) = active_block(saved)
        && !is_blocked(&crate::metadata::read(directory)?)
    {
        rustix::fs::setxattr(directory.path(), BLOCK, block, XattrFlags::empty())?;
    }
    Ok(())
}

pub(super) fn is_blocked(details: &Details) -> bool {
    active_block(details).is_some()
}

/// Returns the document of the public access block, if any of its switches is on.
fn active_block(details: &Details) -> Option<&[u8]> {
    attribute(details, BLOCK).filter(|block| block.windows(4).any(|word| word.eq_ignore_ascii_case(b"true")))
}

fn attribute<'a>(details: &'a Details, wanted: &[u8]) -> Option<&'a [u8]> {
    let found = details.xattrs.iter().find(|(name, _)| name == wanted);
    found.map(|(_, value)| &value[..])
}
