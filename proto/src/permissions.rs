//! Decides whether a user may read, write or search an inode, as Linux does for a process without
//! capabilities (`generic_permission` in `fs/namei.c`).
//!
//! Invariant: every check that the kernel cannot make, in a node or in a mount, ends in [`permits`].

use std::str::FromStr;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::acl::Acl;
use crate::attributes::Attributes;

/// The permission to read a file, or the names in a directory.
pub const READ: u16 = 0o4;
/// The permission to change a file, or the names in a directory.
pub const WRITE: u16 = 0o2;
/// The permission to look up a name in a directory, or to execute a file.
pub const SEARCH: u16 = 0o1;
/// The permissions to read the names in a directory together with their attributes.
pub const LIST: u16 = READ | SEARCH;

/// Somebody of whom only a user ID or only a group is known. With neither, it stands for all "other" users.
pub type Reader = (Option<u32>, Option<u32>);

/// A user and a group: the owner of a file, or the fixed one of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("{uid}:{gid}")]
pub struct Owner {
    /// The user ID.
    pub uid: u32,
    /// The group ID.
    pub gid: u32,
}

/// The IDs with which a user's permissions are checked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("{uid}:{gid}")]
pub struct User {
    /// The user ID.
    pub uid: u32,
    /// The primary group ID.
    pub gid: u32,
    /// The other groups.
    pub groups: Vec<u32>,
}

impl From<Owner> for User {
    fn from(Owner { uid, gid }: Owner) -> User {
        let groups = Vec::new();
        User { uid, gid, groups }
    }
}

impl User {
    /// Whether this user is a member of the group `gid`.
    pub fn is_in(&self, gid: u32) -> bool {
        gid == self.gid || self.groups.contains(&gid)
    }

    /// Whether this user has the `wanted` permissions on `inode`.
    pub fn may(&self, inode: &Attributes, acl: Option<&Acl>, wanted: u16) -> bool {
        permits(Some(self.uid), |gid| self.is_in(gid), inode, acl, wanted)
    }
}

impl FromStr for Owner {
    type Err = String;

    fn from_str(text: &str) -> Result<Owner, String> {
        // To chown(2), the highest number means "unchanged".
        let id = |part: &str| part.parse::<u32>().ok().filter(|id| *id != u32::MAX);
        let ids = text.split_once(':').and_then(|(uid, gid)| id(uid).zip(id(gid)));
        ids.map(|(uid, gid)| Owner { uid, gid }).ok_or_else(|| {
            format!("{text:?} is not an owner; give numeric IDs as UID:GID, such as 1000:1000")
        })
    }
}

/// Whether [`permits`] needs the access ACL of `inode` for the user `uid`.
pub fn depends_on_acl(inode: &Attributes, uid: Option<u32>) -> bool {
    // The kernel ignores an ACL whose mask is empty.
    inode.xattr_count > 0 && uid != Some(inode.uid) && inode.mode & 0o070 != 0
}

/// Whether a user has all of the `wanted` permissions on `inode`, whose access ACL is `acl`. A user without a
/// `uid` matches neither the owner nor a named user.
pub fn permits(
    uid: Option<u32>,
    is_in_group: impl Fn(u32) -> bool,
    inode: &Attributes,
    acl: Option<&Acl>,
    wanted: u16,
) -> bool {
    let shift = match acl.filter(|_| depends_on_acl(inode, uid)) {
        // Reading and searching are separate checks, so each may pass through another group's entry.
        Some(acl) if wanted == LIST => {
            return [READ, SEARCH]
                .into_iter()
                .all(|part| acl.grants(uid, inode.gid, &is_in_group, part));
        }
        Some(acl) => return acl.grants(uid, inode.gid, is_in_group, wanted),
        None if uid == Some(inode.uid) => 6,
        None if is_in_group(inode.gid) => 3,
        None => 0,
    };
    inode.mode >> shift & wanted == wanted
}

/// Whether every user has the `wanted` permissions, whatever their IDs and groups.
pub fn permits_everyone(inode: &Attributes, acl: Option<&Acl>, wanted: u16) -> bool {
    let bits = wanted * 0o111;
    inode.mode & bits == bits && acl.is_none_or(|acl| acl.grants_everyone(wanted))
}
