//! Preconditions that are checked atomically when a command is applied.

use serde::{Deserialize, Serialize};

use super::Target;
use crate::access::AclDigest;
use crate::conflict::Seen;
use crate::ids::InodeNumber;
use crate::lease::Tenure;
use crate::name::Name;
use crate::path_lock::{LockToken, PathUse};
use crate::permissions::Owner;
use crate::snapshot::SnapshotId;

/// A precondition of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// The name still refers to the inode that the sender saw. Otherwise the command fails with
    /// [`crate::FsError::Stale`].
    Entry {
        /// The parent directory.
        parent: Target,
        /// Name of the entry.
        name: Name,
        /// The expected inode, or `None` if the name must not exist.
        seen: Option<SeenInode>,
    },
    /// No path lock forbids the change for the holder of `tokens`. Otherwise the command fails with
    /// [`crate::FsError::WouldBlock`].
    Unlocked {
        /// The path, as components from the root.
        path: Vec<Name>,
        /// The kind of change that the command makes to the path.
        change: PathUse,
        /// The lock tokens that the sender presents.
        tokens: Vec<LockToken>,
    },
    /// The command is part of a restore whose snapshot still exists. Otherwise it fails with
    /// [`crate::FsError::Stale`]. Such a command may use the metadata reserve, and keeps the leader from
    /// deleting the snapshot.
    Restoring {
        /// The snapshot that is being restored.
        source: SnapshotId,
        /// Whether quotas do not reject the command, because the sender has found that the completed restore
        /// fits.
        overdraws_quotas: bool,
    },
    /// The directory is implicit, so S3 may remove it once it is empty. Otherwise the command fails with
    /// [`crate::FsError::Stale`].
    Implicit {
        /// The directory.
        directory: InodeNumber,
    },
    /// The command completes a multipart upload whose directory still has a name. Otherwise it fails with
    /// [`crate::FsError::Stale`]. If the command removes that directory, the quotas that contain it disregard
    /// the parts, although only later log entries free them. Such a command may use the metadata reserve.
    Completing {
        /// The directory of the parts.
        upload: InodeNumber,
        /// The total size of the parts.
        part_bytes: u64,
    },
    /// The directory has no folder marker, and none of the settings of
    /// [`crate::object::ObjectLookup::has_settings`]. Otherwise the command fails with
    /// [`crate::FsError::Stale`].
    Plain {
        /// The directory.
        directory: InodeNumber,
    },
    /// This is the sender's current tenure. Otherwise the command fails with [`crate::FsError::Stale`], and
    /// the sender must check what other clients have changed before it sends the command again.
    Tenure(Tenure),
    /// The data of the file has this version. Otherwise the command fails with [`crate::FsError::Stale`].
    Version {
        /// The file.
        inode: InodeNumber,
        /// The expected content version.
        content_version: u64,
    },
    /// Always holds. The command saves a rejected change in the recovery directory, and may exceed quotas as
    /// that change could have.
    Recovering,
    /// The inode still has the permissions for which the sender has allowed the command. Otherwise it fails
    /// with [`crate::FsError::Stale`].
    Permissions {
        /// The inode.
        inode: InodeNumber,
        /// The expected mode.
        mode: u16,
        /// The expected user and group.
        owner: Owner,
        /// The expected access ACL, or `None` if the decision did not depend on it.
        acl: Option<AclDigest>,
    },
    /// Always holds. A node sends the command for one of the WebDAV clients that share its session.
    OnBehalfOf {
        /// A number that is the same for all requests of that client.
        client: u64,
    },
}

/// An expected inode, optionally with its content version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenInode {
    /// Its number.
    pub inode: InodeNumber,
    /// The expected version of its data, or `None` to accept any version.
    pub content_version: Option<u64>,
}

/// The state of an inode that a deferred change was based on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenState {
    /// Its number.
    pub inode: InodeNumber,
    /// The content version. For a file it is compared before the command, and for a directory before the
    /// operation.
    pub content_version: u64,
    /// Its link count before the operation.
    pub links: u32,
}

impl From<&SeenState> for Seen {
    fn from(state: &SeenState) -> Seen {
        Seen {
            content_version: Some(state.content_version),
            links: Some(state.links),
            ..Seen::unknown(state.inode)
        }
    }
}
