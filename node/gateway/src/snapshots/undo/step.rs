//! The steps of a plan. Inodes and directories have their original numbers; see [`super::history`].

use quorumfs_proto::{InodeNumber, Name};

use super::record::Slot;

/// One change to one inode.
#[derive(Clone, Debug)]
pub(super) struct Step {
    pub(super) inode: InodeNumber,
    /// The path under which it is reported.
    pub(super) path: Vec<Name>,
    pub(super) action: Action,
}

#[derive(Clone, Debug)]
pub(super) enum Action {
    /// Changes the inode in place, so that all its names and its number stay.
    Revert { parts: Parts, at: Option<Slot> },
    /// Gives the inode its earlier name.
    Place {
        source: Source,
        to: Slot,
        displaced: Option<Displaced>,
    },
    /// Removes a name that the actor has added.
    Remove { at: Slot, is_created: bool },
}

/// What is reverted in place.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Parts {
    pub(super) contents: bool,
    pub(super) mtime: bool,
    /// The owner, the mode and the ACLs.
    pub(super) permissions: bool,
    pub(super) xattrs: bool,
}

/// How an inode gets to a name.
#[derive(Clone, Debug)]
pub(super) enum Source {
    /// It moves from `at`, which is reported as `path`.
    Move { at: Slot, path: Option<Vec<Name>> },
    /// It gets a further name.
    Link,
    /// It is copied from its snapshot.
    Copy,
}

/// The inode that has to give up the name.
#[derive(Clone, Debug)]
pub(super) struct Displaced {
    pub(super) inode: InodeNumber,
    /// The name under which it waits for its own step; `None` if the actor has created it, and it is removed
    /// by the command that fills the name.
    pub(super) aside: Option<Name>,
}
