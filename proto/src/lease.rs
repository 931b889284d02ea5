//! What changes of inodes mean for the leases on them.

use serde::{Deserialize, Serialize};

use crate::ids::InodeNumber;
use crate::name::Name;

/// The leader asks a session to forget what a change has made outdated. The change is acknowledged only when the session
/// has answered ([`crate::ClientRequest::ReturnLeases`]) or its lease has lapsed.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Recall {
    /// Counts the recalls of this session; the answer names it.
    pub number: u64,
    /// Log index of the change. Answers that show an earlier state of these inodes are outdated too.
    pub index: u64,
    /// What is recalled.
    pub scope: RecallScope,
}

/// What a [`Recall`] concerns.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RecallScope {
    /// These inodes.
    Inodes(Vec<RecalledInode>),
    /// Everything that was granted before: the leader needs the memory.
    All,
    /// The write leases on these inodes: the session commits the changes that it holds back. Without inodes it
    /// commits all that its programs have written: a snapshot is about to be made.
    Writes(Vec<InodeNumber>),
}

/// An inode whose attributes a session must forget.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RecalledInode {
    /// Number of the inode.
    pub inode: InodeNumber,
    /// Names that changed, if the inode is a directory.
    pub names: Vec<Name>,
    /// Whether the session may keep the names that did not change.
    pub other_names: OtherNames,
    /// Whether the content of the file changed.
    pub content: ContentChange,
}

/// What becomes of the names of a directory that did not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum OtherNames {
    /// The session may keep them, and is told of further changes.
    Kept,
    /// There are none: the inode is no directory, or has no name any more.
    Gone,
}

/// Whether the content of a file changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ContentChange {
    /// It is the same.
    Same,
    /// Bytes or size changed.
    Changed,
}

/// A change of one inode, as far as sessions can see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedInode {
    /// Number of the inode.
    pub inode: InodeNumber,
    /// Names that changed, if it is a directory.
    pub names: Vec<Name>,
    /// Whether the names that did not change are still valid.
    pub other_names: OtherNames,
    /// Whether its content changed, if it is a file.
    pub content: ContentChange,
}

impl ChangedInode {
    /// Returns a change of the attributes of an inode that is no directory, or has no name any more.
    pub fn without_names(inode: InodeNumber) -> ChangedInode {
        ChangedInode {
            inode,
            names: Vec::new(),
            other_names: OtherNames::Gone,
            content: ContentChange::Same,
        }
    }
}
