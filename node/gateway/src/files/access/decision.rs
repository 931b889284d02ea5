//! Decides whether a request may send a command, by the rules of a mount.
//!
//! Invariants:
//! - The match in [`Decision::allow`] has no wildcard, so a new operation does not compile until it is
//!   classified.
//! - Each inode and entry on which a decision depends becomes a condition of the command, so a concurrent
//!   `chmod` or rename fails it.
//!
//! One rule is stricter than a mount: replacing a file needs write permission on it.

use quorumfs_proto::access::AclDigest;
use quorumfs_proto::command::{
    AttributeChanges, Condition, IfExists, NewInode, NewKind, Privileges, RenameMode, Target,
};
use quorumfs_proto::path_lock::PathLockAction;
use quorumfs_proto::permissions::{READ, SEARCH, User, WRITE};
use quorumfs_proto::scope::Owner;
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Name, Operation};

use super::{Access, if_present};
use crate::files::conditional::{Version, unchanged};
use crate::files::error::CallError;
use crate::files::rights::Actor;

const STICKY: u16 = 0o1000;

struct Decision<'a> {
    access: &'a Access,
    /// `None` for a token that is limited to its own directories.
    user: Option<&'a User>,
    conditions: Vec<Operation>,
    /// The names that earlier operations of the command remove.
    removed: Vec<(InodeNumber, &'a Name)>,
}

impl Access {
    /// Fails with 403 unless the request may send `operations`. Returns the conditions that must precede
    /// them.
    pub(crate) async fn decide(&self, operations: &[Operation]) -> Result<Vec<Operation>, CallError> {
        let rights = &self.caller.rights;
        if !rights.is_restricted() {
            return Ok(Vec::new());
        }
        if matches!(rights.actor, Actor::Guests { .. }) {
            return Err(self.denial());
        }
        let mut decision = Decision {
            access: self,
            user: rights.user(),
            conditions: Vec::new(),
            removed: Vec::new(),
        };
        for operation in operations {
            Box::pin(decision.allow(operation)).await?;
        }
        Ok(decision.conditions)
    }
}

/// Whether `changes` set only the length of a file and the time of its data, as an unprivileged writer.
fn is_rewrite(changes: &AttributeChanges) -> bool {
    let rewrite = AttributeChanges {
        size: changes.size,
        mtime: changes.mtime,
        privileges: Some(Privileges::Drop),
        ..AttributeChanges::default()
    };
    changes.size.is_some() && *changes == rewrite
}

impl<'a> Decision<'a> {
    async fn allow(&mut self, operation: &'a Operation) -> Result<(), CallError> {
        match operation {
            Operation::Require(_) | Operation::SortNames(_) | Operation::CreateUnlinked { .. } => Ok(()),
            Operation::CreateDetached { parent, inode } => {
                self.may_create(inode)?;
                self.change_names(*parent).await.map(drop)
            }
            Operation::Create {
                parent,
                name,
                inode,
                existing,
            } => {
                self.may_create(inode)?;
                let replaced = self
                    .give_name(*parent, name, *existing == IfExists::Open, false)
                    .await?;
                // The operations after this one would treat an existing inode as their own.
                match replaced && *existing == IfExists::Open {
                    true => Err(CallError::Rejected(FsError::Stale)),
                    false => Ok(()),
                }
            }
            Operation::Link {
                inode,
                parent,
                name,
                existing,
            } => {
                // This is the rule of `fs.protected_hardlinks`.
                if let Some(linked) = self.consult(*inode).await?
                    && !self.owns(&linked)
                {
                    self.access.require(&linked, READ | WRITE).await?;
                }
                self.give_name(*parent, name, *existing == IfExists::Open, true)
                    .await
                    .map(drop)
            }
            Operation::Unlink { parent, name, .. } | Operation::RemoveDirectory { parent, name } => {
                self.take_name(*parent, name, false).await.map(drop)
            }
            Operation::Remove { parent, name } => match self.take_name(*parent, name, true).await? {
                // A private file could arrive in the tree after the decision.
                Some(found) if found.kind == FileKind::Directory => Err(CallError::Rejected(FsError::Stale)),
                _ => Ok(()),
            },
            Operation::Rename {
                from_parent,
                from_name,
                to_parent,
                to_name,
                mode,
                ..
            } => {
                self.require_if(matches!(mode, RenameMode::Replace | RenameMode::NoReplace))?;
                self.require_within_reach(*from_parent)?;
                let moved = self.take_name(*from_parent, from_name, true).await?;
                if let Some(moved) = moved.filter(|moved| moved.kind == FileKind::Directory)
                    && from_parent != to_parent
                {
                    self.require(Target::Inode(moved.inode), WRITE).await?;
                }
                self.give_name(*to_parent, to_name, *mode == RenameMode::Replace, true)
                    .await
                    .map(drop)
            }
            // Whoever may write a file may also replace it, and choose the time of the replacement.
            Operation::SetAttributes { inode, changes } if is_rewrite(changes) => {
                self.require(*inode, WRITE).await.map(drop)
            }
            Operation::SetAttributes { inode, changes } => match self.consult(*inode).await? {
                Some(found) => self.require_if(
                    self.owns(&found)
                        && changes.size.is_none()
                        && changes.uid.is_none_or(|uid| uid == found.uid)
                        && changes.gid.is_none_or(|gid| gid == found.gid),
                ),
                None => Ok(()),
            },
            Operation::SetXattr { inode, name, .. } | Operation::RemoveXattr { inode, name } => {
                let Some(found) = self.consult(*inode).await? else {
                    return Ok(());
                };
                let is_of_users = name.as_bytes().starts_with(b"user.");
                let is_sticky = found.kind == FileKind::Directory && found.mode & STICKY != 0;
                self.require_if(self.owns(&found) || (is_of_users && !is_sticky))?;
                self.require(*inode, if is_of_users { WRITE } else { 0 })
                    .await
                    .map(drop)
            }
            // The sender cannot keep a record that it may not read.
            Operation::SetObject { inode, .. } => self.require(*inode, READ | WRITE).await.map(drop),
            Operation::CopyRange { from, to, .. } => {
                if let Target::Inode(from) = from {
                    self.access.require_on(*from, READ).await?;
                }
                self.require(*to, WRITE).await.map(drop)
            }
            Operation::LockPath { path, action } => {
                let Some(found) = if_present(self.access.resolve(path).await)? else {
                    return Ok(());
                };
                // The lock of a tree would also block other users' private directories in it.
                let covers_below = matches!(action, PathLockAction::Take(lock) if lock.covers_below);
                self.require_if(!covers_below || found.kind != FileKind::Directory || self.owns(&found))?;
                self.require(Target::Inode(found.inode), WRITE).await.map(drop)
            }
            Operation::Write { .. }
            | Operation::Append { .. }
            | Operation::ReplaceContent { .. }
            | Operation::Allocate { .. }
            | Operation::Accessed { .. }
            | Operation::ReleaseUnlinked { .. }
            | Operation::Locks { .. }
            | Operation::ReclaimLocks { .. }
            | Operation::ReclaimSharedLocks { .. }
            | Operation::Resume(_)
            | Operation::ReserveInodes { .. }
            | Operation::RecordWriteLeases { .. }
            | Operation::Deferred { .. }
            | Operation::DeferredAccess { .. }
            | Operation::DeferredCreation { .. }
            | Operation::DeferredPermissions { .. }
            | Operation::DeferredRemoval { .. }
            | Operation::DeferredRemovalV1 { .. }
            | Operation::DeferredWrite { .. }
            | Operation::DeferredWriteV1 { .. }
            | Operation::Snapshot(_)
            | Operation::AdministerSnapshots(_)
            | Operation::SetQuota { .. }
            | Operation::SetPublic { .. }
            | Operation::RebindScopes(_)
            | Operation::RebindPublicBuckets(_)
            | Operation::EndScope(_)
            | Operation::Withdraw(_)
            | Operation::ChangeSetting(..)
            | Operation::SetDurability(_)
            | Operation::SetWriteBack { .. }
            | Operation::SetDefersRewrites(_) => Err(self.access.denial()),
        }
    }

    fn require_if(&self, is_permitted: bool) -> Result<(), CallError> {
        is_permitted.ok_or_else(|| self.access.denial())
    }

    fn owns(&self, inode: &Attributes) -> bool {
        self.user.is_none_or(|user| user.uid == inode.uid)
    }

    fn may_create(&self, new: &NewInode) -> Result<(), CallError> {
        let is_device = matches!(new.kind, NewKind::CharacterDevice(_) | NewKind::BlockDevice(_));
        self.require_if(self.user.is_none_or(|user| user.uid == new.uid && !is_device))
    }

    fn require_within_reach(&self, target: Target) -> Result<(), CallError> {
        if self.access.caller.rights.limited_to.is_some() && target == Target::Inode(InodeNumber::ROOT) {
            return Err(CallError::Denied(
                "at the top level, this token can only create and delete directories; use a path inside one, or a \
                 token that was created with `--directory /`"
                    .to_string(),
            ));
        }
        self.require_if(!matches!(target, Target::Inode(inode) if self.access.is_above_reach(inode)))
    }

    fn add(&mut self, condition: Operation) {
        if !self.conditions.contains(&condition) {
            self.conditions.push(condition);
        }
    }

    /// Returns the attributes of `target`, and requires that its permissions stay. Returns `None` if none
    /// apply: to a file that the request is building, for example.
    async fn consult(&mut self, target: Target) -> Result<Option<Attributes>, CallError> {
        self.require_within_reach(target)?;
        let (Some(user), Target::Inode(inode)) = (self.user, target) else {
            return Ok(None);
        };
        if inode.is_past() {
            return Err(CallError::Rejected(FsError::ReadOnly));
        }
        if Some(inode) == self.access.unchecked_in {
            return Ok(None);
        }
        let found = self.access.known(inode).await?;
        self.access.seen.lock().note(&found);
        if found.kind == FileKind::File && found.links == 0 {
            return Ok(None);
        }
        self.access.require_unlimited(&found).await?;
        let mut acl = None;
        if found.uid != user.uid {
            acl = Some(AclDigest::of(self.access.access_acl(&found).await?.as_ref()));
        }
        let Attributes { mode, uid, gid, .. } = found;
        let owner = Owner { uid, gid };
        self.add(Operation::Require(Condition::Permissions {
            inode,
            mode,
            owner,
            acl,
        }));
        Ok(Some(found))
    }

    async fn require(&mut self, target: Target, wanted: u16) -> Result<Option<Attributes>, CallError> {
        let found = self.consult(target).await?;
        if let Some(found) = &found
            && !(self.access.is_building && self.owns(found))
        {
            self.access.require(found, wanted).await?;
        }
        Ok(found)
    }

    async fn change_names(&mut self, parent: Target) -> Result<Option<Attributes>, CallError> {
        self.require(parent, WRITE | SEARCH).await
    }

    /// Returns an entry, and requires that it stays.
    async fn entry(&mut self, parent: InodeNumber, name: &Name) -> Result<Option<Attributes>, CallError> {
        let found = self.access.known_entry(parent, name).await?;
        if let Some(found) = &found {
            self.access.seen.lock().note(found);
        }
        self.add(unchanged(parent, name.clone(), found.as_ref(), Version::Any));
        Ok(found)
    }

    /// In a sticky directory, only its owner and that of an entry may remove the entry.
    async fn require_removable(
        &mut self,
        directory: &Attributes,
        found: &Attributes,
    ) -> Result<(), CallError> {
        if directory.mode & STICKY != 0 && !self.owns(directory) {
            self.consult(Target::Inode(found.inode)).await?;
            self.require_if(self.owns(found))?;
        }
        Ok(())
    }

    /// Allows the removal of a name. Returns its inode if that is `needed`, and permissions apply to it.
    async fn take_name(
        &mut self,
        parent: Target,
        name: &'a Name,
        needed: bool,
    ) -> Result<Option<Attributes>, CallError> {
        if self.user.is_none() && parent == Target::Inode(InodeNumber::ROOT) {
            if let Some(found) = self.entry(InodeNumber::ROOT, name).await? {
                self.access.admit(InodeNumber::ROOT, name, &found).await?;
            }
            return Ok(None);
        }
        let Some(directory) = self.change_names(parent).await? else {
            return Ok(None);
        };
        self.removed.push((directory.inode, name));
        if !needed && directory.mode & STICKY == 0 {
            return Ok(None);
        }
        let found = self.entry(directory.inode, name).await?;
        if let Some(found) = &found {
            self.require_removable(&directory, found).await?;
        }
        Ok(found)
    }

    /// Allows a new name, and returns whether it is in use. With `may_exist`, the operation accepts that, and
    /// then `replaces` the inode or uses it.
    async fn give_name(
        &mut self,
        parent: Target,
        name: &Name,
        may_exist: bool,
        replaces: bool,
    ) -> Result<bool, CallError> {
        let Some(directory) = self.change_names(parent).await? else {
            return Ok(false);
        };
        let is_removed = self.removed.contains(&(directory.inode, name));
        if !may_exist && !is_removed {
            return Ok(false);
        }
        let Some(found) = self.entry(directory.inode, name).await? else {
            return Ok(false);
        };
        if replaces || is_removed {
            self.require_removable(&directory, &found).await?;
            if found.kind == FileKind::File {
                self.require(Target::Inode(found.inode), WRITE).await?;
            }
        }
        Ok(true)
    }
}
