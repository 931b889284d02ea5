//! Scopes: the rights of a mount that presents a mount token.
//!
//! This module makes the decisions that need no state, so nodes and mounts share them. Only the nodes know
//! which inodes are inside a scope. The decisions are part of the replicated state machine, so changing one
//! needs a new feature level.
//!
//! Invariant: the matches on operations and queries have no wildcard, so a new variant does not compile until
//! it is classified.

use serde::{Deserialize, Serialize};

use crate::acl::AclKind;
use crate::command::{Condition, NewInode, NewKind, Operation, RenameMode};
use crate::error::FsError;
use crate::ids::InodeNumber;
use crate::lock::{LockAction, LockMode};
use crate::name::XattrName;
pub use crate::permissions::Owner;
use crate::query::Query;

const SET_USER_ID: u16 = 0o4000;
const SET_GROUP_ID: u16 = 0o2000;

impl Owner {
    fn may_create(self, new: &NewInode) -> bool {
        let forbidden = match new.kind {
            NewKind::CharacterDevice(_) | NewKind::BlockDevice(_) => return false,
            // On a directory, setgid only passes the group on.
            NewKind::Directory => SET_USER_ID,
            NewKind::File | NewKind::Symlink(_) | NewKind::Fifo | NewKind::Socket => {
                SET_USER_ID | SET_GROUP_ID
            }
        };
        (new.uid, new.gid) == (self.uid, self.gid) && new.mode & forbidden == 0
    }
}

/// The rights that a mount token grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    /// The directory to which the mount is confined.
    pub root: InodeNumber,
    /// Whether changes and exclusive locks are rejected.
    pub is_read_only: bool,
    /// The fixed owner. It also rules out set-ID bits, devices and privileged extended attributes.
    pub owner: Option<Owner>,
}

impl Scope {
    /// Checks that a mount may send `operation`, provided that its inodes are inside the scope.
    ///
    /// # Errors
    /// [`FsError::ReadOnly`] for a change in a read-only scope, and otherwise [`FsError::NotPermitted`].
    pub fn permits(&self, operation: &Operation) -> Result<(), FsError> {
        let is_permitted = match operation {
            Operation::ReleaseUnlinked { .. }
            | Operation::Resume(_)
            | Operation::ReclaimLocks { .. }
            | Operation::ReclaimSharedLocks { .. } => return Ok(()),
            Operation::Locks { action, .. } if !is_exclusive(action) => return Ok(()),
            Operation::Require(Condition::Tenure(_)) => return Ok(()),
            // The nodes trust their own gateway to keep trees without a name free of cycles. No system call
            // needs such a tree.
            Operation::CreateDetached { inode, .. } if inode.kind != NewKind::File => {
                return Err(FsError::NotPermitted);
            }
            Operation::Remove { .. }
            | Operation::SetQuota { .. }
            | Operation::RebindScopes(_)
            | Operation::RebindPublicBuckets(_)
            | Operation::EndScope(_)
            | Operation::SetPublic { .. }
            | Operation::LockPath { .. }
            | Operation::Require(
                Condition::Unlocked { .. } | Condition::Restoring { .. } | Condition::Permissions { .. },
            )
            | Operation::Require(
                Condition::Implicit { .. } | Condition::Plain { .. } | Condition::Completing { .. },
            )
            | Operation::Require(Condition::OnBehalfOf { .. })
            | Operation::SetObject { .. }
            | Operation::Snapshot(_)
            | Operation::AdministerSnapshots(_)
            | Operation::SetDurability(_)
            | Operation::SortNames(_)
            | Operation::Withdraw(_)
            | Operation::SetWriteBack { .. }
            | Operation::ChangeSetting(..)
            | Operation::SetDefersRewrites(_)
            | Operation::RecordWriteLeases { .. } => return Err(FsError::NotPermitted),
            Operation::Create { inode, .. }
            | Operation::CreateUnlinked { inode }
            | Operation::CreateDetached { inode, .. } => {
                self.owner.is_none_or(|owner| owner.may_create(inode))
            }
            // Whether setgid is allowed depends on the kind of the inode, which `apply` checks.
            Operation::SetAttributes { changes, .. } => self.owner.is_none_or(|owner| {
                changes.uid.is_none_or(|uid| uid == owner.uid)
                    && changes.gid.is_none_or(|gid| gid == owner.gid)
                    && changes.mode.is_none_or(|mode| mode & SET_USER_ID == 0)
            }),
            Operation::Rename { mode, .. } => self.owner.is_none() || *mode != RenameMode::Whiteout,
            Operation::SetXattr { name, .. } => self.owner.is_none() || is_unprivileged(name),
            // The kernel removes file capabilities before any user's write.
            Operation::RemoveXattr { name, .. } => {
                self.owner.is_none() || is_unprivileged(name) || name.as_bytes() == crate::name::CAPABILITY
            }
            Operation::Link { .. }
            | Operation::Unlink { .. }
            | Operation::RemoveDirectory { .. }
            | Operation::Write { .. }
            | Operation::ReplaceContent { .. }
            | Operation::Append { .. }
            | Operation::Allocate { .. }
            | Operation::CopyRange { .. }
            | Operation::Accessed { .. }
            | Operation::Locks { .. }
            | Operation::Require(
                Condition::Entry { .. } | Condition::Version { .. } | Condition::Recovering,
            )
            | Operation::ReserveInodes { .. }
            | Operation::Deferred { .. }
            | Operation::DeferredAccess { .. }
            | Operation::DeferredCreation { .. }
            | Operation::DeferredPermissions { .. }
            | Operation::DeferredRemoval { .. }
            | Operation::DeferredRemovalV1 { .. }
            | Operation::DeferredWrite { .. }
            | Operation::DeferredWriteV1 { .. } => true,
        };
        if self.is_read_only {
            Err(FsError::ReadOnly)
        } else if is_permitted {
            Ok(())
        } else {
            Err(FsError::NotPermitted)
        }
    }

    /// Like [`Scope::permits`], for a person's mount. [`crate::rules::team`] drops the set-ID bits there,
    /// because `cp -a` and `mv` would leave a file private if its `chmod` failed.
    ///
    /// # Errors
    /// As for [`Scope::permits`].
    pub fn permits_person(&self, operation: &Operation) -> Result<(), FsError> {
        if !crate::rules::team::concerns(operation) {
            return self.permits(operation);
        }
        let mut plain = operation.clone();
        let mode = match &mut plain {
            Operation::Create { inode, .. }
            | Operation::CreateUnlinked { inode }
            | Operation::CreateDetached { inode, .. } => Some(&mut inode.mode),
            Operation::SetAttributes { changes, .. } => changes.mode.as_mut(),
            _ => None,
        };
        if let Some(mode) = mode {
            *mode &= !(SET_USER_ID | SET_GROUP_ID);
        }
        self.permits(&plain)
    }

    /// Returns the inode that must be inside a scope for `query`, or `None` if the reply reveals nothing
    /// about files.
    ///
    /// # Errors
    /// [`FsError::NotPermitted`] if no scope allows the query.
    pub fn inode_required_by(query: &Query) -> Result<Option<InodeNumber>, FsError> {
        match query {
            Query::Lookup { parent: inode, .. }
            | Query::Resolve { from: inode, .. }
            | Query::Attributes { inode }
            | Query::Identify { inode }
            | Query::Fate { inode, .. }
            | Query::ReadDirectory { inode, .. }
            | Query::ReadLink { inode }
            | Query::GetXattr { inode, .. }
            | Query::ListXattrs { inode }
            | Query::Extents { inode, .. }
            | Query::Locks { inode }
            | Query::Quotas { inode } => Ok(Some(*inode)),
            Query::Space | Query::Durability | Query::WriteBack | Query::DefersRewrites | Query::Settings => {
                Ok(None)
            }
            // A prefetch is executed as ordinary queries, each of which is checked.
            Query::Prefetch(_)
            | Query::PathLocks { .. }
            | Query::Past(_)
            | Query::Journal(_)
            | Query::SpaceAdvice
            | Query::Object { .. }
            | Query::ListKeysFor(..)
            | Query::FileUser(_)
            | Query::LookupAll(..)
            | Query::Unchanged { .. }
            | Query::ListKeys(_) => Err(FsError::NotPermitted),
        }
    }
}

fn is_exclusive(action: &LockAction) -> bool {
    match action {
        LockAction::Take { lock, .. } => lock.mode == LockMode::Exclusive,
        LockAction::State { locks } => locks.iter().any(|lock| lock.mode == LockMode::Exclusive),
        LockAction::Release { .. } | LockAction::StopWaiting { .. } => false,
    }
}

fn is_unprivileged(name: &XattrName) -> bool {
    name.as_bytes().starts_with(b"user.") || AclKind::of(name).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_is_two_numbers() {
        let owner = Owner { uid: 1000, gid: 0 };
        assert_eq!(owner.to_string().parse(), Ok(owner));
        for text in ["", "1", "1:", "ada:ada", "-1:1", "1:2:3", "4294967295:1"] {
            assert!(text.parse::<Owner>().is_err(), "{text}");
        }
    }
}
