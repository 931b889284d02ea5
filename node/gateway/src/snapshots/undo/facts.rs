//! What the planner knows of the present and of snapshots. [`super::inquiry`] collects it.
//!
//! Inodes and directories are keyed by their original numbers; see [`super::history`]. Attributes have the
//! real ones.

use std::collections::HashMap;

use quorumfs_api::journal::KeptReason;
use quorumfs_proto::access::AclDigest;
use quorumfs_proto::{Attributes, InodeNumber, Name, Timestamp};

use super::record::{Hole, Slot};

/// A version of an inode.
#[derive(Clone, Debug)]
pub(super) struct State {
    pub(super) attributes: Attributes,
    /// The access ACL and the default ACL.
    pub(super) acls: [AclDigest; 2],
    /// A digest of the other extended attributes that the caller may restore.
    pub(super) xattrs: u64,
}

/// An inode that has a name.
#[derive(Clone, Debug)]
pub(super) struct Live {
    pub(super) state: State,
    pub(super) may_write: bool,
    /// Whether the caller may change its mode and its times.
    pub(super) is_own: bool,
}

/// An inode in the last snapshot before the actor's first change to it.
#[derive(Clone, Debug)]
pub(super) struct Past {
    /// The log index of the snapshot.
    pub(super) index: u64,
    /// Its mode lacks the set-ID bits that the caller may not restore.
    pub(super) state: State,
}

/// A directory that has a name.
#[derive(Clone, Debug)]
pub(super) struct Directory {
    pub(super) path: Vec<Name>,
    /// Its own number and those of its ancestors.
    pub(super) ancestry: Vec<InodeNumber>,
    /// Whether the caller finds it at that path, and may list it.
    pub(super) is_reached: bool,
    pub(super) may_change: bool,
    /// Whether snapshots leave it out, so that nothing could reverse the undo there.
    pub(super) is_excluded: bool,
}

/// The state on which a plan is based.
#[derive(Default)]
pub(super) struct Facts {
    pub(super) live: HashMap<InodeNumber, Live>,
    pub(super) past: HashMap<InodeNumber, Result<Past, KeptReason>>,
    pub(super) directories: HashMap<InodeNumber, Directory>,
    /// The parents of those directories, and of their ancestors.
    pub(super) parents: HashMap<InodeNumber, InodeNumber>,
    /// What has the names that the history mentions, with its original number.
    pub(super) occupants: HashMap<Slot, (InodeNumber, Attributes)>,
    /// The inodes that must be left alone for a reason that their history does not show.
    pub(super) blocked: HashMap<InodeNumber, KeptReason>,
    pub(super) holes: Vec<Hole>,
    /// The log index after which the journal is complete.
    pub(super) complete_after: u64,
    pub(super) may_chown: bool,
    pub(super) now: Timestamp,
}

impl Facts {
    pub(super) fn occupant(&self, slot: &Slot) -> Option<InodeNumber> {
        self.occupants.get(slot).map(|(inode, _)| *inode)
    }

    pub(super) fn past_of(&self, inode: InodeNumber) -> Result<&Past, KeptReason> {
        match self.past.get(&inode) {
            Some(Ok(past)) => Ok(past),
            Some(Err(reason)) => Err(*reason),
            None => Err(KeptReason::NoSnapshot),
        }
    }

    /// Returns the present path of `slot`, unless its directory is gone.
    pub(super) fn path_of(&self, slot: &Slot) -> Option<Vec<Name>> {
        let mut path = self.directories.get(&slot.directory)?.path.clone();
        path.push(slot.name.clone());
        Some(path)
    }
}
