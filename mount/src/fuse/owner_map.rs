//! Translates owners for a mount token with a fixed owner. Without such a token, nothing is translated.
//!
//! Every new owner that an application gives to a file is stored as the token's owner. The kernel checks
//! permissions against the owners that it is shown, so the token's owner can be shown as a local user. The
//! two then swap IDs, so that the local user does not also own the files of whoever has the same ID in the
//! cluster.

use bytes::Bytes;
use quorumfs_proto::scope::Owner;
use quorumfs_proto::{Acl, AclKind};

/// The translation of user IDs, or of group IDs.
#[derive(Clone, Copy, Debug, Default)]
pub struct IdMap {
    fixed: Option<u32>,
    local: Option<u32>,
}

impl IdMap {
    /// Returns the ID that is stored when an application gives a file to `id`.
    pub fn stored(self, id: u32) -> u32 {
        self.fixed.unwrap_or(id)
    }

    /// Returns the ID to store for a chown to `id` of a file that has `current`; `None` leaves it as it is.
    /// Editors repeat the IDs that a file already has, such as the group of a setgid directory, and that must
    /// not replace them.
    pub fn changed(self, current: u32, id: u32) -> Option<u32> {
        let stored = self.stored(id);
        (stored == current || self.swap(id) != current).then_some(stored)
    }

    /// Translates an ID of the cluster to the kernel's, or back.
    pub fn swap(self, id: u32) -> u32 {
        match self.fixed.zip(self.local) {
            Some((fixed, local)) if id == fixed => local,
            Some((fixed, local)) if id == local => fixed,
            _ => id,
        }
    }
}

/// The translation of one mount.
#[derive(Clone, Copy, Debug, Default)]
pub struct OwnerMap {
    pub users: IdMap,
    pub groups: IdMap,
}

impl OwnerMap {
    pub fn is_fixed(self) -> bool {
        self.users.fixed.is_some()
    }

    /// Translates the `value` of an extended attribute to the kernel's IDs or back, if it is an `acl`.
    pub fn swap_in_xattr(self, acl: Option<AclKind>, value: Bytes) -> Bytes {
        match acl.filter(|_| self.is_fixed()).map(|_| Acl::decode(&value)) {
            Some(Ok(Some(acl))) => acl
                .with_ids(|uid| self.users.swap(uid), |gid| self.groups.swap(gid))
                .encode(),
            _ => value,
        }
    }

    /// Returns the translation that shows the token's `owner` as `uid` and `gid`, where they are given.
    pub fn new(owner: Owner, uid: Option<u32>, gid: Option<u32>) -> OwnerMap {
        let map = |fixed, local| IdMap {
            fixed: Some(fixed),
            local,
        };
        OwnerMap {
            users: map(owner.uid, uid),
            groups: map(owner.gid, gid),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes an ACL with entries for these users and this group.
    fn acl(users: [u32; 2], group: u32) -> Bytes {
        let none = u32::MAX;
        let entries = [
            (1, none),
            (2, users[0]),
            (2, users[1]),
            (4, none),
            (8, group),
            (0x10, none),
            (0x20, none),
        ];
        let words = entries
            .into_iter()
            .flat_map(|(tag, id): (u32, u32)| [tag | (6 << 16), id]);
        [2].into_iter().chain(words).flat_map(u32::to_le_bytes).collect()
    }

    #[test]
    fn ids_are_swapped_in_acls_only() {
        let owner = Owner { uid: 2001, gid: 2100 };
        let map = OwnerMap::new(owner, Some(1500), Some(1600));
        let stored = acl([1800, 2001], 2100);
        let shown = map.swap_in_xattr(Some(AclKind::Default), stored.clone());
        assert_eq!(shown, acl([1500, 1800], 1600));
        assert_eq!(map.swap_in_xattr(Some(AclKind::Default), shown), stored);
        assert_eq!(map.swap_in_xattr(None, stored.clone()), stored);
    }
}
