//! Decides the owner, mode, ACLs and public access block of each restored entry, so that a restore does not
//! reopen what was closed after the snapshot.
//!
//! Invariants:
//! - No restore removes or weakens a public access block.
//! - A token with a fixed owner stands for a person, whose restore keeps the permissions of every entry that
//!   exists.
//! - Both follow an entry to its *successor*: what has become of it under another name, at the source of a
//!   restore to another path or, for a deleted entry, at the time of its deletion. A successor may
//!   rely on a closed parent, so the restored entry gets only the mode bits that both versions have.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use parking_lot::Mutex;
use quorumfs_proto::command::{Target, XattrMode};
use quorumfs_proto::folder::MARK_PREFIX;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{Acl, AclKind, Attributes, FileKind, InodeNumber, Name, Operation, Query, XattrName};

use crate::files::access::{Access, if_present};
use crate::files::error::CallError;
use crate::s3::syntax::access_settings::PublicAccessBlock;

pub(super) const SET_ID_BITS: u16 = 0o6000;

/// The extended attributes that decide who has access to an inode.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Guards {
    access_acl: Option<Bytes>,
    default_acl: Option<Bytes>,
    block: Option<Bytes>,
}

impl Guards {
    /// Whether `name` is one of these attributes.
    pub(super) fn include(name: &XattrName) -> bool {
        AclKind::of(name).is_some() || is_block(name)
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Guards::default()
    }

    /// Returns the size of their values.
    pub(super) fn bytes(&self) -> usize {
        let all = [&self.access_acl, &self.default_acl, &self.block];
        all.into_iter().flatten().map(Bytes::len).sum()
    }

    /// Returns the operations that give them to `inode`.
    pub(super) fn operations(&self, inode: Target) -> Vec<Operation> {
        let block = XattrName::new(PublicAccessBlock::ATTRIBUTE).expect("the constant is a valid name");
        let all = [
            (AclKind::Access.name(), &self.access_acl),
            (AclKind::Default.name(), &self.default_acl),
            (block, &self.block),
        ];
        let set = |(name, value): (XattrName, &Option<Bytes>)| {
            Some(Operation::SetXattr {
                inode,
                name,
                value: value.clone()?,
                mode: XattrMode::Set,
            })
        };
        all.into_iter().filter_map(set).collect()
    }

    fn is_blocked(&self) -> bool {
        let block = self.block.as_deref().and_then(PublicAccessBlock::parse);
        block.is_some_and(PublicAccessBlock::is_on)
    }
}

fn is_block(name: &XattrName) -> bool {
    name.as_bytes() == PublicAccessBlock::ATTRIBUTE.as_bytes()
}

/// A version of an inode with its guards.
#[derive(Clone)]
pub(super) struct Guarded {
    pub(super) attributes: Attributes,
    pub(super) guards: Guards,
}

impl Guarded {
    async fn of(access: &Access, attributes: &Attributes) -> Result<Guarded, CallError> {
        let mut guards = Guards::default();
        for (name, value) in access.xattrs(attributes).await? {
            match AclKind::of(&name) {
                Some(AclKind::Access) => guards.access_acl = Some(value),
                Some(AclKind::Default) => guards.default_acl = Some(value),
                None if is_block(&name) => guards.block = Some(value),
                None => {}
            }
        }
        let attributes = attributes.clone();
        Ok(Guarded { attributes, guards })
    }

    fn permissions(&self) -> (u32, u32, u16, &Guards) {
        let Attributes { uid, gid, mode, .. } = self.attributes;
        (uid, gid, mode, &self.guards)
    }

    /// Takes the owner and the ACLs of `other`, with `mode`.
    fn adopt(&mut self, other: &Guarded, mode: u16) -> Result<(), CallError> {
        if let Some(value) = &other.guards.access_acl {
            let acl = Acl::decode(value).map_err(CallError::Rejected)?;
            self.guards.access_acl = acl.map(|acl| acl.with_mode(mode).encode());
        } else {
            self.guards.access_acl = None;
        }
        if self.attributes.kind == other.attributes.kind {
            self.guards.default_acl.clone_from(&other.guards.default_acl);
        }
        self.attributes.uid = other.attributes.uid;
        self.attributes.gid = other.attributes.gid;
        self.attributes.mode = mode;
        Ok(())
    }

    /// Returns the mode without the bits that `other` denies to the group and to others.
    fn mode_within(&self, other: &Attributes) -> u16 {
        let own = &self.attributes;
        let mut allowed = other.mode | 0o7700;
        if own.kind != FileKind::Directory {
            if (own.uid, own.gid) != (other.uid, other.gid) {
                allowed &= !SET_ID_BITS;
            }
        } else if other.kind != FileKind::Directory {
            // Whoever may read the file may enter the directory.
            allowed |= (other.mode & 0o044) >> 2;
        }
        own.mode & allowed
    }
}

/// Whether the permissions of `other` make sense for `wanted`. Those of a symbolic link allow everything, and
/// those of a device concern only that device.
fn is_comparable(wanted: &Attributes, other: &Attributes) -> bool {
    let has_data = |of: &Attributes| matches!(of.kind, FileKind::File | FileKind::Directory);
    (wanted.kind, wanted.rdev) == (other.kind, other.rdev) || (has_data(wanted) && has_data(other))
}

/// What one restore keeps of the present state.
pub(super) struct Protection {
    access: Access,
    /// The snapshots that are newer than the source, oldest first.
    later: Vec<SnapshotId>,
    /// The before-restore snapshot, which has the successors that the restore itself has removed.
    pub(super) saved: Option<SnapshotId>,
    /// The inode at the top of the restore, and the newest entry at its path.
    top: Option<(InodeNumber, InodeNumber)>,
    /// Maps each directory of the snapshot that was recreated to its successor.
    successors: Mutex<HashMap<InodeNumber, InodeNumber>>,
    /// The directories of the snapshot that end up with other permissions.
    customized: Mutex<HashSet<InodeNumber>>,
}

impl Protection {
    pub(super) async fn of(
        access: &Access,
        source: SnapshotId,
        top: Option<(InodeNumber, InodeNumber)>,
    ) -> Result<Protection, CallError> {
        let all = access.query(Query::snapshots()).await?.snapshots;
        let ids = all.iter().map(|snapshot| snapshot.id);
        Ok(Protection {
            access: access.clone(),
            later: ids.skip_while(|id| *id != source).skip(1).collect(),
            saved: None,
            top,
            successors: Mutex::default(),
            customized: Mutex::default(),
        })
    }

    pub(super) fn keeps_permissions(&self) -> bool {
        self.access.caller.rights.owner.is_some()
    }

    /// Whether an existing directory keeps this attribute although the snapshot lacks it.
    pub(super) fn keeps(&self, name: &XattrName) -> bool {
        is_block(name)
            || name.as_bytes().starts_with(MARK_PREFIX.as_bytes())
            || (self.keeps_permissions() && AclKind::of(name).is_some())
    }

    /// Whether the directory `wanted` has been given other permissions than it has in the snapshot.
    pub(super) fn is_customized(&self, wanted: &Attributes) -> bool {
        self.customized.lock().contains(&wanted.inode)
    }

    /// Returns the guards to set on the directory `present`, which stays in place of `wanted`. They repeat
    /// nothing that is kept, so they cannot undo a concurrent change.
    pub(super) async fn for_existing(
        &self,
        wanted: &Attributes,
        present: &Attributes,
    ) -> Result<Guards, CallError> {
        let then = Guarded::of(&self.access, wanted).await?;
        let now = Guarded::of(&self.access, present).await?;
        let mut guards = Guards::default();
        if !self.keeps_permissions() {
            guards.clone_from(&then.guards);
        }
        let mut blocked = Some(then.guards.clone()).filter(Guards::is_blocked);
        if blocked.is_none() && wanted.inode.in_present() != present.inode {
            let moved = self.moved(wanted).await?;
            blocked = moved.map(|moved| moved.guards).filter(Guards::is_blocked);
        }
        let gains_block = !then.guards.is_blocked() && (now.guards.is_blocked() || blocked.is_some());
        guards.block = blocked
            .filter(|_| !now.guards.is_blocked())
            .and_then(|of| of.block);
        if gains_block || (self.keeps_permissions() && now.permissions() != then.permissions()) {
            self.customized.lock().insert(wanted.inode);
        }
        Ok(guards)
    }

    /// Returns what to create for `wanted`, which replaces `present`. Unless it is at the top of the restore,
    /// it is the entry `name` of the snapshot's `directory`.
    pub(super) async fn for_new(
        &self,
        directory: Option<InodeNumber>,
        name: &Name,
        wanted: &Attributes,
        present: Option<&Attributes>,
    ) -> Result<Guarded, CallError> {
        let then = Guarded::of(&self.access, wanted).await?;
        let is_directory = wanted.kind == FileKind::Directory;
        if !is_directory && !self.keeps_permissions() {
            return Ok(then);
        }
        let mut new = then.clone();
        let mut successors = Vec::new();
        if let Some(present) = present.filter(|present| is_comparable(wanted, present)) {
            let now = Guarded::of(&self.access, present).await?;
            if present.kind == wanted.kind {
                new.adopt(&now, present.mode)?;
                return Ok(new);
            }
            successors.push(now);
        }
        successors.extend(self.namesake(directory, name, wanted).await?);
        match self.moved(wanted).await? {
            None if successors
                .iter()
                .all(|found| found.attributes.kind != wanted.kind) =>
            {
                successors.extend(self.as_deleted(&then).await?);
            }
            moved => successors.extend(moved),
        }
        // The closest successor comes last, and so decides the owner and the ACLs.
        for successor in successors.iter().rev() {
            if self.keeps_permissions() {
                new.adopt(successor, new.mode_within(&successor.attributes))?;
            }
            if is_directory && successor.attributes.kind == FileKind::Directory {
                let inode = successor.attributes.inode;
                self.successors.lock().insert(wanted.inode, inode);
                if successor.guards.is_blocked() {
                    new.guards.block.clone_from(&successor.guards.block);
                }
            }
        }
        if is_directory && new.permissions() != then.permissions() {
            self.customized.lock().insert(wanted.inode);
        }
        Ok(new)
    }

    /// Gives `new`, an entry of the live directory `parent`, to the checked user, who cannot create files for
    /// others. A file that replaces `present` keeps its owner, as if it were written in place.
    pub(super) async fn assign(
        &self,
        new: &mut Guarded,
        parent: InodeNumber,
        present: Option<&Attributes>,
    ) -> Result<(), CallError> {
        let Attributes {
            kind,
            uid,
            gid,
            mut mode,
            ..
        } = new.attributes;
        let Some(user) = self.access.caller.rights.user() else {
            return Ok(());
        };
        if uid == user.uid || (kind == FileKind::File && present.is_some_and(|present| present.kind == kind))
        {
            return Ok(());
        }
        let mut own = new.clone();
        own.attributes.uid = user.uid;
        if !user.is_in(gid) {
            own.attributes.gid = self.access.owner_in(&self.access.known(parent).await?).gid;
        }
        if own.attributes.gid != gid {
            // The new group gets no more than its members had as others.
            mode &= !0o070 | (mode & 0o007) << 3;
        }
        self.customized
            .lock()
            .extend((kind == FileKind::Directory).then_some(new.attributes.inode));
        new.adopt(&own, mode)
    }

    /// Whether `present` may be replaced by a hard link to `target`, whose permissions it would get.
    pub(super) async fn may_link(
        &self,
        present: Option<&Attributes>,
        target: InodeNumber,
    ) -> Result<bool, CallError> {
        let Some(present) = present.filter(|_| self.keeps_permissions()) else {
            return Ok(true);
        };
        let Some(target) = self.read(target).await? else {
            return Ok(false);
        };
        let now = Guarded::of(&self.access, present).await?;
        Ok(!is_comparable(&target.attributes, present) || now.permissions() == target.permissions())
    }

    /// Returns the entry that has taken the place of `wanted` at the source of the restore.
    async fn namesake(
        &self,
        directory: Option<InodeNumber>,
        name: &Name,
        wanted: &Attributes,
    ) -> Result<Option<Guarded>, CallError> {
        let successor = directory.and_then(|directory| self.successors.lock().get(&directory).copied());
        let counts = |inode: &InodeNumber| wanted.kind == FileKind::Directory || !inode.is_past();
        let inode = if let Some(successor) = successor.filter(counts) {
            if_present(self.access.lookup(None, successor, name).await)?.map(|found| found.inode)
        } else {
            let top = self
                .top
                .filter(|(top, _)| directory.is_none() && *top == wanted.inode);
            top.map(|(_, newest)| newest).filter(counts)
        };
        let Some(inode) = inode else {
            return Ok(None);
        };
        let found = self.read(inode).await?;
        Ok(found.filter(|found| is_comparable(wanted, &found.attributes)))
    }

    /// Returns the inode of `wanted` wherever it is now, or was when the restore began.
    async fn moved(&self, wanted: &Attributes) -> Result<Option<Guarded>, CallError> {
        let inode = wanted.inode.in_present();
        match (self.read(inode).await?, self.saved) {
            (None, Some(saved)) => self.read(inode.in_snapshot(saved)).await,
            (found, _) => Ok(found),
        }
    }

    /// Returns the deleted inode of `then` in its last known state, if that may be another.
    async fn as_deleted(&self, then: &Guarded) -> Result<Option<Guarded>, CallError> {
        let mut seen = None;
        if then.attributes.kind == FileKind::Directory {
            seen = self.last_seen(&then.attributes).await?;
        }
        if self.keeps_permissions()
            && let Some(guard) = self.access.last_guard(&then.attributes).await?
        {
            let mut last = seen.as_ref().unwrap_or(then).clone();
            last.attributes.uid = guard.attributes.uid;
            last.attributes.gid = guard.attributes.gid;
            last.attributes.mode = guard.attributes.mode;
            last.guards.access_acl = guard.acl;
            if seen.is_some() || last.permissions() != then.permissions() {
                seen = Some(last);
            }
        }
        Ok(seen)
    }

    /// Returns the deleted inode of `wanted` from the last snapshot that has it.
    async fn last_seen(&self, wanted: &Attributes) -> Result<Option<Guarded>, CallError> {
        let mut left = &self.later[..];
        let mut last = None;
        // A deleted inode never returns, so a binary search finds that snapshot.
        while !left.is_empty() {
            let middle = left.len() / 2;
            let inode = wanted.inode.in_present().in_snapshot(left[middle]);
            if let Some(found) = self.read(inode).await? {
                last = Some(found);
                left = &left[middle + 1..];
            } else {
                left = &left[..middle];
            }
        }
        Ok(last)
    }

    async fn read(&self, inode: InodeNumber) -> Result<Option<Guarded>, CallError> {
        match if_present(self.access.attributes(inode).await)? {
            Some(found) => if_present(Guarded::of(&self.access, &found).await),
            None => Ok(None),
        }
    }
}
