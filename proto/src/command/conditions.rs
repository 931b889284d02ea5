//! What must be true when a command is applied.

use serde::{Deserialize, Serialize};

use super::Target;
use crate::ids::InodeNumber;
use crate::name::Name;
use crate::path_lock::{LockToken, PathUse};

/// What must be true when a command is applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// A name refers to what the sender has seen there; otherwise the verdict is [`crate::FsError::Stale`].
    Entry {
        /// The directory that has the name.
        parent: Target,
        /// Name of the entry.
        name: Name,
        /// What was seen; `None`: the name was not there.
        seen: Option<SeenInode>,
    },
    /// No lock forbids the change to who shows `tokens`; otherwise the verdict is [`crate::FsError::WouldBlock`].
    Unlocked {
        /// Names from the root.
        path: Vec<Name>,
        /// What the command does there.
        change: PathUse,
        /// The tokens.
        tokens: Vec<LockToken>,
    },
}

/// An inode, in one version or in any.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenInode {
    /// Its number.
    pub inode: InodeNumber,
    /// The version of its content, if that matters.
    pub content_version: Option<u64>,
}

/// The state of an inode on which a deferred change was decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenState {
    /// Its number.
    pub inode: InodeNumber,
    /// Its content version: of a file before the command, of a directory before the operation.
    pub content_version: u64,
    /// Its link count before the operation.
    pub links: u32,
}
