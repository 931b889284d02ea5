//! Translates owners for a mount token with a fixed owner. Without such a token, nothing is translated.
//!
//! Every owner that an application gives to a file is stored as the token's owner. The kernel checks permissions against the owners
//! that it is shown, so the token's owner can be shown as a local user. The two then swap IDs, so that the local user does not also
//! own the files of whoever has the same ID in the cluster.

use quorumfs_proto::scope::Owner;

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
