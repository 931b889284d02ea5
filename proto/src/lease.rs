//! The types of the lease protocol: grants, recalls, and the changes that cause recalls.

use serde::{Deserialize, Serialize};

use crate::ids::{InodeNumber, SessionId};
use crate::name::Name;
use crate::settings::ClusterSettings;

/// The leader's request that a session invalidate cached state. The change that caused it is acknowledged
/// only after the session has responded ([`crate::ClientRequest::ReturnLeases`]) or its lease has expired.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Recall {
    /// The number of the recall, which the acknowledgement repeats. The leader numbers recalls across all
    /// sessions.
    pub number: u64,
    /// The log index of the change. Replies that show these inodes at an earlier index are also stale.
    pub index: u64,
    /// The leases that are recalled.
    pub scope: RecallScope,
}

/// The leases that a [`Recall`] applies to.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RecallScope {
    /// These inodes.
    Inodes(Vec<ChangedInode>),
    /// All leases granted so far, because the session has nearly used up its share of the leader's lease
    /// table. The session also commits its write-back queue.
    All,
    /// The write leases on these inodes: the session must commit its deferred changes. An empty list means
    /// that a snapshot is about to be taken, and that the session must commit everything its applications
    /// have written.
    Writes(Vec<InodeNumber>),
    /// The write leases on these inodes, if they are idle. The session commits its deferred changes and lists
    /// the returned leases in its response. A lease is idle if it has not been used for 600 ms.
    IdleWrites(Vec<InodeNumber>),
}

impl InodeNumber {
    /// Returns the key under which a session may cache that this file has no locks. If a real inode ever has
    /// that number, the two merely share their recalls.
    #[must_use]
    pub fn of_locks(self) -> InodeNumber {
        InodeNumber(self.in_present().0 ^ (1 << (crate::snapshot::INODE_BITS - 1)))
    }
}

/// The period between two evictions of a session. A change that arrives in a later tenure than the one in
/// which it was made is *late*: other sessions may have worked on the same inodes in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Tenure {
    /// The session.
    pub session: SessionId,
    /// The number of earlier evictions of the session.
    pub evictions: u64,
}

impl Tenure {
    /// Stands for the time after the end of `session`. No command is applied in it.
    pub fn ended(session: SessionId) -> Tenure {
        Tenure {
            session,
            evictions: u64::MAX,
        }
    }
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
    /// The allowance if no quota is nearly exhausted: the maximum size of a write-back queue.
    pub const MAX: Allowance = Allowance {
        bytes: crate::limits::QUEUE_BYTES_MAX,
        inodes: crate::limits::QUEUE_ENTRIES_MAX as u64,
    };

    /// Applies `combine` to the two byte counts and to the two inode counts.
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
    /// The settings of the cluster at the time of the grant.
    pub settings: ClusterSettings,
    /// The feature level of the cluster.
    pub level: u32,
    /// The group ID of the team, if [`crate::rules::team`] applies to the session's changes.
    pub team: Option<u32>,
}

/// A granted write lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct WriteLease {
    /// The directory or file.
    pub inode: InodeNumber,
    /// The innermost quota directory that is charged for writes to the inode, if any.
    pub quota: Option<InodeNumber>,
}

/// Whether a session may keep caching the unchanged names of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum OtherNames {
    /// The session may keep the names, and is notified of further changes.
    Kept,
    /// There are no names to keep: the inode is not a directory, or has been removed.
    Gone,
}

/// Whether the data of a file changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ContentChange {
    /// The data is unchanged.
    Same,
    /// Bytes or size changed.
    Changed,
}

/// A change of one inode, as far as sessions can see it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ChangedInode {
    /// The inode number.
    pub inode: InodeNumber,
    /// Names that changed, if it is a directory.
    pub names: Vec<Name>,
    /// Whether the names that did not change are still valid.
    pub other_names: OtherNames,
    /// Whether its data changed, if it is a file.
    pub content: ContentChange,
}

impl ChangedInode {
    /// Describes a change to the attributes of a non-directory, or of a removed inode.
    pub fn without_names(inode: InodeNumber) -> ChangedInode {
        ChangedInode {
            inode,
            names: Vec::new(),
            other_names: OtherNames::Gone,
            content: ContentChange::Same,
        }
    }
}
