//! The *fate* of an inode in a snapshot: who may use it today and where it is, or both as they were when it
//! was deleted. An earlier version opens only for those whom its fate admits too.
//!
//! The nodes report facts here. The gateway and the mounts know the user, and decide.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::acl::Acl;
use crate::attributes::Attributes;
use crate::ids::InodeNumber;
use crate::name::Name;
use crate::permissions::{permits, permits_everyone};

/// Maximum number of [`Withdrawal`]s in one operation.
pub const WITHDRAWALS_MAX: usize = 256;

/// The permissions of an inode that may no longer exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guard {
    /// The attributes. A deleted inode has no links, and only its kind, owner and mode are known.
    pub attributes: Attributes,
    /// The encoded access ACL.
    pub acl: Option<Bytes>,
}

impl Guard {
    /// Whether the inode still has a name.
    pub fn is_live(&self) -> bool {
        self.attributes.links > 0
    }

    /// Returns the decoded access ACL. The nodes store only valid ones.
    pub fn decoded_acl(&self) -> Option<Acl> {
        Acl::decode(self.acl.as_ref()?).ok().flatten()
    }

    /// Whether the user `uid` has the `wanted` permissions. An unknown user could be anyone.
    pub fn permits(&self, uid: Option<u32>, is_in_group: impl Fn(u32) -> bool, wanted: u16) -> bool {
        let acl = self.decoded_acl();
        match uid {
            Some(_) => permits(uid, is_in_group, &self.attributes, acl.as_ref(), wanted),
            None => permits_everyone(&self.attributes, acl.as_ref(), wanted),
        }
    }
}

/// What has become of an inode since a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fate {
    /// Its newest permissions, which after a [`Withdrawal`] are those of the copy.
    pub guard: Guard,
    /// Its newest place.
    pub whereabouts: Whereabouts,
}

impl Fate {
    /// Whether `uid` is the newest owner, whom neither a move nor a deletion locks out.
    pub fn is_owned_by(&self, uid: Option<u32>) -> bool {
        uid == Some(self.guard.attributes.uid)
    }

    /// Returns the attributes of the live inodes on which the fate depends.
    pub fn live_attributes(&self) -> impl Iterator<Item = &Attributes> {
        let all = std::iter::once(&self.guard).chain(self.directories());
        all.filter(|guard| guard.is_live()).map(|guard| &guard.attributes)
    }

    /// Returns the directories that must be searchable, innermost first.
    pub fn directories(&self) -> &[Guard] {
        match &self.whereabouts {
            Whereabouts::Moved { directories, .. } => directories,
            Whereabouts::Unmoved | Whereabouts::Lost => &[],
        }
    }
}

/// Where an inode is, or was last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Whereabouts {
    /// In the directory that the query has named, as far as is known.
    Unmoved,
    /// In another directory.
    Moved {
        /// That directory and its ancestors. The list ends with the root, with the directory of the sender's
        /// mount token, or with a deleted directory that also contained the earlier place.
        directories: Vec<Guard>,
        /// The path of the innermost live directory among these and the inode itself, if the list ends with
        /// the root.
        path: Option<Vec<Name>>,
    },
    /// Below a deleted directory that no snapshot has, so that nobody can tell who could enter it.
    Lost,
}

/// A move that was carried out by copying, and by removing the original.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Withdrawal {
    /// The file, or the top of the tree, that is about to be removed.
    pub original: InodeNumber,
    /// Its copy, which has its name already.
    pub copy: InodeNumber,
}
