//! The permissions of an inode, in the form in which a deferred change states what its sender saw.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::attributes::Attributes;
use crate::chunk::Sha256;

/// Identifies the value of an ACL. The default stands for an absent ACL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclDigest(u64);

impl AclDigest {
    /// Returns the digest of an ACL in the form of its extended attribute.
    pub fn of(value: Option<&Bytes>) -> AclDigest {
        let digest = value.and_then(|value| Sha256::of(value).0.first_chunk().copied());
        AclDigest(digest.map_or(0, u64::from_le_bytes))
    }
}

/// Everything that decides who may use an inode and the inodes that are created in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// The nine permission bits. The others are left out, because the sender's own writes may clear them.
    pub mode: u16,
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
    /// The access ACL and the default ACL.
    pub acls: [AclDigest; 2],
}

impl Access {
    /// Combines the attributes of an inode with the values of its access ACL and its default ACL.
    pub fn new(attributes: &Attributes, acls: &[Option<Bytes>; 2]) -> Access {
        Access {
            mode: attributes.mode & 0o777,
            uid: attributes.uid,
            gid: attributes.gid,
            acls: acls.each_ref().map(|acl| AclDigest::of(acl.as_ref())),
        }
    }
}
