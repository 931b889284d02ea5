//! What changes of inodes mean for the leases on them.

use serde::{Deserialize, Serialize};

use crate::ids::{InodeNumber, SessionId};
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
    /// Those of these write leases that the session no longer uses. It commits its deferred changes and names them in its response.
    IdleWrites(Vec<InodeNumber>),
}

/// The period between two evictions of a session. A deferred change that arrives in a later tenure than the one in which it was made
/// is *late*: other sessions may have worked on the same inodes in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Tenure {
    /// The session that held the write leases.
    pub session: SessionId,
    /// How often it had been evicted before.
    pub evictions: u64,
}

/// How much a session may add to the filesystem with changes that are not committed yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Allowance {
    /// Bytes of file data.
    pub bytes: u64,
    /// New inodes.
    pub inodes: u64,
}

impl Allowance {
    /// The allowance where no quota is near: the maximum size of a write-back queue.
    pub const MAX: Allowance = Allowance {
        bytes: crate::limits::QUEUE_BYTES_MAX,
        inodes: crate::limits::QUEUE_ENTRIES_MAX as u64,
    };

    /// Combines the bytes of both, and the inodes of both, with `combine`.
    #[must_use]
    pub fn with(self, other: Allowance, combine: fn(u64, u64) -> u64) -> Allowance {
        Allowance {
            bytes: combine(self.bytes, other.bytes),
            inodes: combine(self.inodes, other.inodes),
        }
    }

    /// Whether `other` is no larger in either respect.
    pub fn covers(self, other: Allowance) -> bool {
        self.bytes >= other.bytes && self.inodes >= other.inodes
    }
}

/// The terms under which a session holds its write leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct WriteTerms {
    /// The tenure in which they were granted.
    pub tenure: Tenure,
    /// The space and quota that the leader has reserved for the session.
    pub allowance: Allowance,
    /// Whether O_APPEND writes may be deferred.
    pub defers_appends: bool,
}

/// A granted write lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct WriteLease {
    /// The directory or file.
    pub inode: InodeNumber,
    /// The innermost directory whose quota counts what is written there; `None` outside all quotas.
    pub quota: Option<InodeNumber>,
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
