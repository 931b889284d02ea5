//! Decides whether a request may read, write or search an inode.
//!
//! Invariant: [`Access::admit`] sees each entry that a lookup or a listing returns, because the rules for
//! snapshots in [`super::past`] depend on an entry's name.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use bytes::Bytes;
use quorumfs_proto::folder::MARK_PREFIX;
use quorumfs_proto::permissions::{WRITE, depends_on_acl};
use quorumfs_proto::{Acl, AclKind, Attributes, FileKind, InodeNumber, Name, Query, XattrName};

use super::journal::SeenJournal;
use super::memberships::SeenMemberships;
use super::past::SeenPast;
use super::{Access, if_present};
use crate::files::error::CallError;
use crate::files::rights::Actor;

/// A mark is trusted for this long although its directory has changed, as it does with every upload.
const MARK_AGE_MAX: Duration = Duration::from_secs(2);
/// The maximum number of inodes that a request remembers.
const REMEMBERED_MAX: usize = 256;

/// What a request has learned from its lookups.
#[derive(Default)]
pub(super) struct Seen {
    inodes: HashMap<InodeNumber, Attributes>,
    entries: HashMap<(InodeNumber, Name), Option<InodeNumber>>,
    /// The directories that were found to be the token's own, or the user's folders.
    pub(super) own: HashSet<InodeNumber>,
    /// The directories that were found to be above the user's folders, with their paths.
    pub(super) above: HashMap<InodeNumber, Vec<Name>>,
    pub(super) past: SeenPast,
    pub(super) memberships: SeenMemberships,
    pub(super) journal: SeenJournal,
}

impl Seen {
    pub(super) fn note(&mut self, inode: &Attributes) {
        if self.inodes.len().max(self.entries.len()) >= REMEMBERED_MAX {
            self.forget();
        }
        self.inodes.insert(inode.inode, inode.clone());
    }

    pub(super) fn note_entry(&mut self, parent: InodeNumber, name: &Name, found: Option<&Attributes>) {
        if let Some(found) = found {
            self.note(found);
        }
        let inode = found.map(|found| found.inode);
        self.entries.insert((parent, name.clone()), inode);
    }

    /// Drops the attributes and entries, which may be outdated.
    pub(super) fn forget(&mut self) {
        self.inodes.clear();
        self.entries.clear();
    }
}

/// Returns the extended attribute that marks the directories of `token`.
pub(crate) fn mark_of(token: u64) -> XattrName {
    XattrName::new(format!("{MARK_PREFIX}{token:016x}")).expect("the prefix and digits are a valid name")
}

impl Access {
    /// Returns the error for missing permissions. It names no path, because the client may not know it.
    pub(crate) fn denial(&self) -> CallError {
        CallError::Denied(match self.caller.rights.user() {
            Some(_) if self.caller.rights.reach.is_some() => {
                "permission denied: you can work in your home and your team folders, as far as the owners of the \
                 files there permit"
                    .to_string()
            }
            Some(user) => format!(
                "permission denied: the token acts as the user {user}; the owner of a file or directory can grant \
                 access with chmod or setfacl"
            ),
            None => "permission denied".to_string(),
        })
    }

    /// Whether the request has the `wanted` permissions on `inode`.
    pub(crate) async fn may(&self, inode: &Attributes, wanted: u16) -> Result<bool, CallError> {
        let actor = &self.caller.rights.actor;
        let needs_acl = match actor {
            Actor::Unchecked => return Ok(true),
            _ if self.is_above_reach(inode.inode) => return Ok(wanted & WRITE == 0),
            Actor::User(user) => depends_on_acl(inode, Some(user.uid)),
            Actor::Guests { like, .. } => like.iter().any(|(uid, _)| depends_on_acl(inode, *uid)),
        };
        if self.seen.lock().past.denied_by_successor(inode.inode) & wanted != 0 {
            return Ok(false);
        }
        if wanted & WRITE != 0 && self.read_only_folder_of(inode).await?.is_some() {
            return Ok(false);
        }
        let mut acl = None;
        if needs_acl && let Some(value) = self.access_acl(inode).await? {
            acl = Acl::decode(&value).map_err(CallError::Rejected)?;
        }
        Ok(actor.may(inode, acl.as_ref(), wanted))
    }

    /// Fails with 403 unless [`Access::may`] holds.
    pub(crate) async fn require(&self, inode: &Attributes, wanted: u16) -> Result<(), CallError> {
        match self.may(inode, wanted).await? {
            true => Ok(()),
            false => Err(self.denial()),
        }
    }

    /// Like [`Access::require`], for an inode of which only the number is known.
    pub(super) async fn require_on(&self, inode: InodeNumber, wanted: u16) -> Result<(), CallError> {
        if self.caller.rights.actor == Actor::Unchecked || inode.is_list() {
            return Ok(());
        }
        self.require(&self.known(inode).await?, wanted).await
    }

    /// Whether the request may change the mode and the times of `inode`.
    pub(crate) async fn owns(&self, inode: InodeNumber) -> Result<bool, CallError> {
        Ok(match &self.caller.rights.actor {
            Actor::Unchecked => true,
            Actor::User(user) => self.known(inode).await?.uid == user.uid,
            Actor::Guests { .. } => false,
        })
    }

    /// Returns the attributes of `inode` as this request has last seen them.
    pub(crate) async fn known(&self, inode: InodeNumber) -> Result<Attributes, CallError> {
        let known = self.seen.lock().inodes.get(&inode).cloned();
        match known {
            Some(known) => Ok(known),
            None => self.ask(Query::attributes(inode)).await,
        }
    }

    /// Returns the entry `name` of `parent` as this request has last seen it.
    pub(super) async fn known_entry(
        &self,
        parent: InodeNumber,
        name: &Name,
    ) -> Result<Option<Attributes>, CallError> {
        let known = self.seen.lock().entries.get(&(parent, name.clone())).copied();
        if_present(match known {
            Some(None) => return Ok(None),
            Some(Some(inode)) => self.known(inode).await,
            None => self.ask(Query::lookup(parent, name.clone())).await,
        })
    }

    pub(crate) async fn access_acl(&self, inode: &Attributes) -> Result<Option<Bytes>, CallError> {
        self.cached_xattr(inode, AclKind::Access.name(), Duration::ZERO)
            .await
    }

    /// Fails unless the request may learn that `found` is the entry `name` of `parent`: with 404 for a hidden
    /// snapshot or outside a user's reach, and with 403 for a top-level entry that is not the token's own.
    pub(super) async fn admit(
        &self,
        parent: InodeNumber,
        name: &Name,
        found: &Attributes,
    ) -> Result<(), CallError> {
        self.require_reached(parent, name, Some(found))?;
        self.note_parent(parent, found);
        if let Some(token) = self.caller.rights.limited_to
            && parent == InodeNumber::ROOT
        {
            let mark = self.cached_xattr(found, mark_of(token), MARK_AGE_MAX).await?;
            if found.kind != FileKind::Directory || mark.as_deref() != Some(name.as_bytes()) {
                return Err(CallError::Denied(format!(
                    "the token reaches only the top-level directories that it has created; an administrator can \
                     add one with `quorumfs token grant {token:016x} DIRECTORY`"
                )));
            }
            // A restore can bring a mark back, and a rename can put a folder below one.
            if (self.caller.service.node.contains_folder)(name) != Some(false) {
                return Err(CallError::Denied(format!(
                    "'{name}' contains a home or a team folder, so it cannot be the token's own; an administrator \
                     can move that folder out, or create a token with `--directory`"
                )));
            }
            self.seen.lock().own.insert(found.inode);
        }
        if let Some(snapshot) = found.inode.snapshot().filter(|_| !found.inode.is_list()) {
            Box::pin(self.admit_past(parent, name, found, snapshot)).await?;
        }
        Ok(())
    }
}
