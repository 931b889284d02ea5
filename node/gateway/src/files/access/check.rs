//! Decides whether a request may read, write or search an inode.
//!
//! Invariant: an inode in a snapshot needs its permissions of then, and those of its successor. The successor
//! may be known only by its name, so [`Access::admit`] must see each entry that a lookup or a listing
//! returns.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quorumfs_proto::permissions::{LIST, READ, SEARCH, WRITE, depends_on_acl, permits};
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{
    Acl, AclKind, Attributes, FileKind, FsError, InodeNumber, Name, Query, Timestamp, XattrName,
};

use super::{Access, if_present};
use crate::files::error::CallError;
use crate::files::rights::Actor;

/// The beginning of the extended attribute that makes a top-level directory one of a token's own. The token's
/// ID follows. The value is the name of the directory, so that a copy of it belongs to nobody.
pub(crate) const MARK_PREFIX: &str = "trusted.quorumfs.token.";
/// A mark is trusted for this long although its directory has changed, as it does with every upload.
const MARK_AGE_MAX: Duration = Duration::from_secs(2);
/// The maximum number of cached extended attributes, of up to 4 KiB each.
const GUARDS_MAX: usize = 1024;
/// The maximum number of inodes that a request remembers.
const REMEMBERED_MAX: usize = 256;

/// The ACLs and marks that the node has read, so that a path costs one query at any depth.
#[derive(Default)]
pub(crate) struct GuardCache(Mutex<BTreeMap<(InodeNumber, XattrName), CachedGuard>>);

struct CachedGuard {
    value: Option<Bytes>,
    /// The ctime of the inode, which every change of the value increases.
    ctime: Timestamp,
    read: Instant,
}

/// What a request has learned from its lookups.
#[derive(Default)]
pub(super) struct Seen {
    inodes: HashMap<InodeNumber, Attributes>,
    entries: HashMap<(InodeNumber, Name), Option<InodeNumber>>,
    /// The permissions that the successors of inodes in snapshots deny.
    closed_today: HashMap<InodeNumber, u16>,
    /// The successors of deleted directories.
    namesakes: HashMap<InodeNumber, InodeNumber>,
    /// The directories that were found to be the token's own, or the user's folders.
    pub(super) own: HashSet<InodeNumber>,
    /// The directories that were found to be above the user's folders, with their paths.
    pub(super) above: HashMap<InodeNumber, Vec<Name>>,
    /// The newest snapshot that is known to be hidden, and the oldest that is known to be visible.
    horizon: (SnapshotId, Option<SnapshotId>),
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
        if self
            .seen
            .lock()
            .closed_today
            .get(&inode.inode)
            .is_some_and(|closed| closed & wanted != 0)
        {
            return Ok(false);
        }
        let mut acl = None;
        if needs_acl && let Some(value) = self.access_acl(inode).await? {
            acl = Acl::decode(&value).map_err(CallError::Rejected)?;
        }
        let acl = acl.as_ref();
        Ok(match actor {
            Actor::Unchecked => true,
            Actor::User(user) => user.may(inode, acl, wanted),
            Actor::Guests { like, .. } => {
                (like.iter()).all(|(uid, gid)| permits(*uid, |group| Some(group) == *gid, inode, acl, wanted))
            }
        })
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
        self.guard(inode, AclKind::Access.name(), Duration::ZERO).await
    }

    /// Returns an extended attribute. A value that is younger than `age_max` is used even if the inode has
    /// changed.
    async fn guard(
        &self,
        inode: &Attributes,
        name: XattrName,
        age_max: Duration,
    ) -> Result<Option<Bytes>, CallError> {
        if inode.xattr_count == 0 {
            return Ok(None);
        }
        let cache = &self.caller.service.guards.0;
        let key = (inode.inode, name.clone());
        if let Some(cached) = cache.lock().get(&key)
            && (cached.ctime == inode.ctime || (cached.value.is_some() && cached.read.elapsed() < age_max))
        {
            return Ok(cached.value.clone());
        }
        let (ctime, read) = (inode.ctime, Instant::now());
        let value = match self.ask(Query::xattr(inode.inode, name)).await {
            Err(CallError::Rejected(FsError::NoAttribute)) => None,
            // A slice would keep the whole message in memory.
            value => Some(Bytes::copy_from_slice(&value?)),
        };
        let mut cache = cache.lock();
        if cache.len() >= GUARDS_MAX {
            cache.clear();
        }
        cache.insert(
            key,
            CachedGuard {
                value: value.clone(),
                ctime,
                read,
            },
        );
        Ok(value)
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
        if let Some(token) = self.caller.rights.limited_to
            && parent == InodeNumber::ROOT
        {
            let mark = self.guard(found, mark_of(token), MARK_AGE_MAX).await?;
            if found.kind != FileKind::Directory || mark.as_deref() != Some(name.as_bytes()) {
                return Err(CallError::Denied(format!(
                    "the token reaches only the top-level directories that it has created; an administrator can \
                     add one with `quorumfs token grant {token:016x} DIRECTORY`"
                )));
            }
            self.seen.lock().own.insert(found.inode);
        }
        if let Some(snapshot) = found.inode.snapshot().filter(|_| !found.inode.is_list()) {
            if parent.is_list() && !Box::pin(self.may_see(found.inode, snapshot)).await? {
                return Err(CallError::Rejected(FsError::NotFound));
            }
            if self.caller.rights.actor != Actor::Unchecked {
                Box::pin(self.note_successor(parent, name, found)).await?;
            }
        }
        Ok(())
    }

    /// Records what today's permissions deny on `past`, the entry `name` of `parent`.
    async fn note_successor(
        &self,
        parent: InodeNumber,
        name: &Name,
        past: &Attributes,
    ) -> Result<(), CallError> {
        let inode = past.inode;
        let mut successors = if parent.is_list() {
            // The request has just passed this directory.
            vec![self.known(inode.in_present()).await?]
        } else {
            let namesake = self.seen.lock().namesakes.get(&parent).copied();
            let (directory, name) = (namesake.unwrap_or(parent.in_present()), name.clone());
            self.call(|filesystem| async move {
                filesystem
                    .snapshots()
                    .successor(inode, Some((directory, &name)))
                    .await
            })
            .await?
        }
        .into_iter();
        let Some(today) = successors.next() else {
            return Ok(());
        };
        let is_directory = today.kind == FileKind::Directory;
        let mut closed = 0;
        if !self.may(&today, READ).await? {
            closed |= if is_directory { READ } else { LIST };
        }
        if is_directory && !self.may(&today, SEARCH).await? {
            closed |= SEARCH;
        }
        for above in successors {
            if !self.may(&above, SEARCH).await? {
                closed = LIST;
            }
        }
        let mut seen = self.seen.lock();
        if closed != 0 {
            seen.closed_today.insert(inode, closed);
        }
        if is_directory && today.inode != inode.in_present() {
            seen.namesakes.insert(inode, today.inode);
        }
        Ok(())
    }

    /// Whether the request may see the version of `directory` in `snapshot`. It must have been within reach
    /// at that time: a directory that is moved brings along its `.snapshots`, which show what it contained at
    /// its old place.
    pub(crate) async fn may_see(
        &self,
        directory: InodeNumber,
        snapshot: SnapshotId,
    ) -> Result<bool, CallError> {
        let rights = &self.caller.rights;
        if !self.is_after_horizon(snapshot).await? {
            return Ok(false);
        }
        if rights.home.is_empty() && !rights.is_restricted() {
            return Ok(true);
        }
        if rights.limited_to.is_some() || rights.reach.is_some() {
            let own = self.seen.lock().own.clone();
            let was_in_own = self.was_in(&own, directory, snapshot).await?;
            if !was_in_own || rights.top_depth(&rights.home) > rights.home.len() {
                return Ok(was_in_own);
            }
        }
        let home = self.ask(Query::resolve(InodeNumber::ROOT, rights.home.to_vec()));
        self.was_in(&[home.await?.inode].into(), directory, snapshot)
            .await
    }

    /// Whether the request could have reached `directory` from one of `tops` at the time of `snapshot`.
    async fn was_in(
        &self,
        tops: &HashSet<InodeNumber>,
        directory: InodeNumber,
        snapshot: SnapshotId,
    ) -> Result<bool, CallError> {
        let mut inode = directory.in_present();
        loop {
            let is_above = inode != directory.in_present();
            if !is_above && tops.contains(&inode) {
                return Ok(true);
            }
            let Some(then) = if_present(self.known(inode.in_snapshot(snapshot)).await)? else {
                return Ok(false);
            };
            if is_above && !self.may(&then, SEARCH).await? {
                return Ok(false);
            }
            if tops.contains(&inode) || then.parent.in_present() == inode {
                return Ok(tops.contains(&inode));
            }
            inode = then.parent.in_present();
        }
    }

    /// Whether `snapshot` is new enough for the request's token.
    pub(crate) async fn is_after_horizon(&self, snapshot: SnapshotId) -> Result<bool, CallError> {
        let Some(horizon) = self.caller.rights.horizon else {
            return Ok(true);
        };
        let (mut hidden, mut visible) = self.seen.lock().horizon;
        if snapshot > hidden && visible.is_none() {
            let all = self.ask(Query::snapshots()).await?.snapshots;
            let (old, new) = all.split_at(all.partition_point(|snapshot| snapshot.time < horizon));
            hidden = old.last().map_or(hidden, |last| last.id);
            visible = new.first().map(|first| first.id);
            self.seen.lock().horizon = (hidden, visible);
        }
        Ok(visible.is_some_and(|visible| snapshot >= visible))
    }
}
