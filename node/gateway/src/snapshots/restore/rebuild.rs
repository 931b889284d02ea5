//! Restores a live tree to its state in a snapshot, using ordinary commands that share the snapshot's chunks.
//!
//! Existing directories keep their inodes, so their snapshots, quotas, mounts and the processes working in
//! them are unaffected. Unchanged files also keep their inodes. The restore as a whole is not atomic; if it
//! is interrupted, it must be run again.
//!
//! Invariant: nothing is removed before its replacement is complete. A replacement is built without a name,
//! and takes the name in one command. Entries that are not in the snapshot are removed last, because they may
//! be renamed versions of entries that are.
//!
//! Invariant: a new entry has its final permissions as soon as it has a name, because a repeated restore may
//! keep them.

pub(super) mod returns;

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use quorumfs_fs::Detached;
use quorumfs_proto::command::{AttributeChanges, Condition, IfExists, NewInode, NewKind, SetTime, Target};
use quorumfs_proto::object::ObjectChange;
use quorumfs_proto::snapshot::{Snapshot, SnapshotId};
use quorumfs_proto::{
    Attributes, FileKind, FsError, InodeNumber, Name, Operation, Outcome, Query, XattrName,
};
use quorumfs_runtime::Retry;
use tokio::sync::Mutex;

use super::protection::{Guarded, Guards, Protection, SET_ID_BITS};
use super::spared::Spared;
use crate::files::access::{Access, Xattrs, if_present};
use crate::files::copying::{
    COMMAND_BYTES_MAX, Copier, CopyProgress, Directory, OPERATIONS_MAX, is_unprivileged_xattr,
};
use crate::files::error::CallError;
use crate::files::omitted::Omitted;
use crate::files::pairs::{Pair, Pairs, is_hard_linked, is_unchanged};

/// The maximum number of operations that one entry adds to a command.
const ENTRY_OPERATIONS: usize = 3;
/// The size of guards at which they are sent.
const GUARD_BYTES_MAX: usize = 64 << 10;
/// How long a command is repeated after ENOSPC. The reserve recovers when the nodes flush their metadata and
/// purge their logs.
const RECOVERY_TIME: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// A new leader must hear of a restore before it begins to delete snapshots.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(2);

/// The number of restored directories that one command reports.
const REPORTED_COPIES_MAX: usize = 4096;

/// An entry to create or replace.
struct Entry {
    name: Name,
    /// The inode in the snapshot, with the owner and mode that its copy gets.
    wanted: Attributes,
    guards: Guards,
    replaces: bool,
    /// The live inode to link, once it is complete.
    inode: Option<InodeNumber>,
}

/// The next entries of one directory, and the subdirectories that remain to be restored.
#[derive(Default)]
struct Batch {
    entries: Vec<Entry>,
    /// The inodes that were built for the entries. They are discarded if the restore fails.
    detached: Vec<Detached>,
    bytes: u64,
    below: Vec<Directory>,
}

/// The directories that have another inode than in the snapshot, as (original, copy).
#[derive(Default)]
pub(crate) struct Copies {
    /// An earlier restore that was interrupted may have created some of these.
    all: Vec<(InodeNumber, InodeNumber)>,
    /// Those that this restore has created. Any other may be somebody's private bucket with the old name, and
    /// must not become public.
    created: Vec<(InodeNumber, InodeNumber)>,
}

/// One restore.
pub(crate) struct Rebuild {
    pub(crate) commands: RestoreCommands,
    pub(crate) listed: Arc<CopyProgress>,
    pub(crate) spared: Spared,
    pub(super) protection: Protection,
    /// Whether to also restore setuid and setgid bits, file capabilities and `trusted.` attributes.
    pub(crate) is_privileged: bool,
    /// Maps each hard-linked file in the snapshot to its live inode.
    pub(crate) linked: Mutex<HashMap<InodeNumber, InodeNumber>>,
    /// The number of entries removed because they are not in the snapshot.
    pub(crate) removed: AtomicU64,
    /// `None` if mount tokens and public access must not follow.
    pub(crate) copies: Option<parking_lot::Mutex<Copies>>,
}

impl Rebuild {
    /// Restores one entry. Returns it if it is a directory whose contents remain to be restored.
    pub(crate) async fn name(&self, parent: InodeNumber, pair: Pair) -> Result<Option<Directory>, CallError> {
        let mut batch = Batch::default();
        self.add(&mut batch, None, parent, pair).await?;
        self.send(&mut batch, parent, Vec::new()).await?;
        Ok(batch.below.pop())
    }

    /// Restores a directory recursively, but leaves the entries that are not in the snapshot.
    pub(crate) fn tree(&self, top: Directory) -> BoxFuture<'_, Result<(), CallError>> {
        Box::pin(self.fill_tree(top))
    }

    /// Remembers a directory for [`Rebuild::rebind`].
    pub(crate) fn note_copy(&self, directory: &Directory) {
        let original = directory.wanted.inode.in_present();
        if let Some(copies) = &self.copies
            && original != directory.place
        {
            let mut copies = copies.lock();
            copies.all.push((original, directory.place));
            // An administrator's token that is restricted to a directory may not publish.
            let may_publish = self.access().caller.rights.home.is_empty();
            if may_publish && directory.other.is_none() {
                copies.created.push((original, directory.place));
            }
        }
    }

    /// Moves the mount tokens and the public access of deleted directories to their copies. This comes last,
    /// so that no client sees half a tree, and because the restore itself may delete an original that was
    /// renamed.
    pub(crate) async fn rebind(&mut self) -> Result<(), CallError> {
        let copies = self.copies.take().unwrap_or_default().into_inner();
        for copies in copies.all.chunks(REPORTED_COPIES_MAX) {
            self.apply(vec![Operation::RebindScopes(copies.to_vec())]).await?;
        }
        for copies in copies.created.chunks(REPORTED_COPIES_MAX) {
            self.apply(vec![Operation::RebindPublicBuckets(copies.to_vec())])
                .await?;
        }
        Ok(())
    }

    /// Removes the entries of the live directory `inode` that are not in `wanted`, provided that the snapshot
    /// `saved` preserves them.
    pub(crate) async fn remove_added(
        &self,
        wanted: &Attributes,
        inode: InodeNumber,
        saved: &Snapshot,
    ) -> Result<(), CallError> {
        let mut pairs = Pairs::of(wanted.inode, Some(inode));
        let parent = Target::Inode(inode);
        let mut names = Vec::new();
        while let Some(pair) = self.spared.next(&mut pairs, self.access()).await? {
            if let (None, Some(added)) = (&pair.wanted, &pair.other)
                && self.is_saved(added, saved).await?
            {
                names.push(pair.name);
            }
            if names.len() >= self.access().operations_max(OPERATIONS_MAX) {
                let operations = self.removals(wanted, parent, std::mem::take(&mut names)).await?;
                self.apply(operations).await?;
            }
        }
        let mut operations = self.removals(wanted, parent, names).await?;
        if self.access().owns(inode).await? {
            operations.push(self.finish_directory(wanted, parent));
        }
        self.apply(operations).await.map(drop)
    }

    /// Returns the operations that remove `names`, except for those that `wanted` lacks only because of a
    /// concurrent purge. No snapshot could bring those back.
    async fn removals(
        &self,
        wanted: &Attributes,
        parent: Target,
        mut names: Vec<Name>,
    ) -> Result<Vec<Operation>, CallError> {
        let access = self.access();
        // Only a purge changes the size of a directory in a snapshot, which is much cheaper to read than the
        // omissions.
        if access.attributes(wanted.inode).await?.size != wanted.size {
            let omitted = Omitted::in_source(access, wanted.inode).await?;
            names.retain(|name| omitted.purged_in(wanted.inode).all(|purged| purged != name));
        }
        self.removed.fetch_add(names.len() as u64, Ordering::Relaxed);
        Ok(Vec::from_iter(
            names.into_iter().map(|name| Operation::Remove { parent, name }),
        ))
    }

    /// Returns `false` for an entry that was created or written after the restore began.
    async fn is_saved(&self, entry: &Attributes, saved: &Snapshot) -> Result<bool, CallError> {
        if entry.ctime < saved.time {
            return Ok(true);
        }
        let then = if_present(self.access().attributes(entry.inode.in_snapshot(saved.id)).await)?;
        Ok(then.is_some_and(|then| then.content_version == entry.content_version))
    }

    /// Adds `pair` to the batch of the live directory `parent`, which is being filled from `directory`.
    async fn add(
        &self,
        batch: &mut Batch,
        directory: Option<InodeNumber>,
        parent: InodeNumber,
        pair: Pair,
    ) -> Result<(), CallError> {
        if let Some((wanted, present)) = pair.directories() {
            batch
                .below
                .push(Directory::new(present.inode, wanted, Some(present)));
            return Ok(());
        }
        if pair.is_unchanged() {
            return Ok(());
        }
        let Some(wanted) = pair.wanted else {
            return Ok(());
        };
        let source = wanted.inode;
        let replaces = pair.other.is_some();
        let mut linked = if is_hard_linked(&wanted) {
            Some(self.linked.lock().await)
        } else {
            None
        };
        let mut inode = linked.as_ref().and_then(|linked| linked.get(&source).copied());
        let present = pair.other.as_ref();
        if present.is_some_and(|present| Some(present.inode) == inode) {
            return Ok(());
        }
        if let Some(target) = inode
            && !self.protection.may_link(present, target).await?
        {
            inode = None;
            linked = None;
        }
        let mut new = self
            .protection
            .for_new(directory, &pair.name, &wanted, present)
            .await?;
        self.protection.assign(&mut new, parent, present).await?;
        let Guarded {
            attributes: wanted,
            guards,
        } = new;
        // Guards can be large, so a command carries those of only one entry.
        let fills_command = wanted.kind != FileKind::File && !guards.is_empty();
        if wanted.kind == FileKind::Directory && replaces {
            let made = self.build_directory(parent, &wanted, &guards).await?;
            inode = Some(made.inode);
            batch.detached.push(made);
        } else if wanted.kind == FileKind::File && inode.is_none() {
            batch.bytes += wanted.size;
        }
        batch.entries.push(Entry {
            name: pair.name,
            wanted,
            guards,
            replaces,
            inode,
        });
        // Send the batch now, because the file's other hard links need the new inode number.
        if let Some(mut linked) = linked
            && inode.is_none()
        {
            linked.extend(
                self.send(batch, parent, Vec::new())
                    .await?
                    .map(|made| (source, made)),
            );
        } else if fills_command {
            self.send(batch, parent, Vec::new()).await?;
        }
        Ok(())
    }

    /// Builds a complete, unnamed copy of the directory `wanted`.
    async fn build_directory(
        &self,
        parent: InodeNumber,
        wanted: &Attributes,
        guards: &Guards,
    ) -> Result<Detached, CallError> {
        let create = Operation::CreateDetached {
            parent: Target::Inode(parent),
            inode: self.new_inode(NewKind::Directory, wanted),
        };
        let mut operations = vec![create, self.set_attributes(wanted, Target::Created(0))];
        operations.extend(guards.operations(Target::Created(0)));
        let (_, mut made) = self.commands.apply_detached(operations).await?;
        let made = made.pop().ok_or(CallError::Rejected(FsError::Io))?;
        self.copy_xattrs(wanted, made.inode).await?;
        self.tree(Directory::new(made.inode, wanted, None)).await?;
        Ok(made)
    }

    /// Builds complete, unnamed copies of the batch's regular files.
    async fn build_files(&self, batch: &mut Batch) -> Result<(), CallError> {
        let mut files = Vec::from_iter(&mut batch.entries);
        files.retain(|entry| entry.wanted.kind == FileKind::File && entry.inode.is_none());
        if files.is_empty() {
            return Ok(());
        }
        let mut operations = Vec::new();
        for Entry { wanted, .. } in &files {
            self.begin_copy(&mut operations, wanted, |inode| Operation::CreateUnlinked {
                inode,
            })
            .await?;
        }
        let (outcome, made) = self.commands.apply_detached(operations).await?;
        // Each file in a team folder has an ACL, so the guards share commands.
        let (mut guards, mut bytes) = (Vec::new(), 0);
        for (number, (entry, made)) in files.into_iter().zip(made).enumerate() {
            self.finish_copy(&entry.wanted, &outcome, number * ENTRY_OPERATIONS)
                .await?;
            guards.extend(entry.guards.operations(Target::Inode(made.inode)));
            bytes += entry.guards.bytes();
            entry.inode = Some(made.inode);
            batch.detached.push(made);
            if bytes >= GUARD_BYTES_MAX {
                self.apply(std::mem::take(&mut guards)).await?;
                bytes = 0;
            }
        }
        if !guards.is_empty() {
            self.apply(guards).await?;
        }
        Ok(())
    }

    /// Puts the batch's entries in place with one command, which ends with `last`. Returns the inode of the
    /// last entry.
    async fn send(
        &self,
        batch: &mut Batch,
        parent: InodeNumber,
        last: Vec<Operation>,
    ) -> Result<Option<InodeNumber>, CallError> {
        if batch.entries.is_empty() && last.is_empty() {
            return Ok(None);
        }
        self.build_files(batch).await?;
        let parent = Target::Inode(parent);
        let existing = IfExists::Refuse;
        let mut operations = Vec::new();
        let mut named_at = Vec::new();
        for entry in &batch.entries {
            let name = entry.name.clone();
            operations.extend(entry.replaces.then(|| Operation::Remove {
                parent,
                name: name.clone(),
            }));
            // A live file that only gets another name may have been written since, so its record stays.
            let built = batch.detached.iter().find(|made| Some(made.inode) == entry.inode);
            operations.extend(built.and_then(|made| self.set_object(&entry.wanted, made.inode)));
            named_at.push(operations.len());
            if let Some(inode) = entry.inode.map(Target::Inode) {
                operations.push(Operation::Link {
                    inode,
                    parent,
                    name,
                    existing,
                });
            } else {
                let create = |inode| Operation::Create {
                    parent,
                    name,
                    inode,
                    existing,
                };
                let index = self.begin_copy(&mut operations, &entry.wanted, create).await?;
                operations.extend(entry.guards.operations(Target::Created(index as u16)));
            }
        }
        operations.extend(last);
        let outcome = self.apply(operations).await?;
        batch.detached.drain(..).for_each(Detached::named);
        self.listed
            .count(batch.entries.len() as u64, std::mem::take(&mut batch.bytes));
        let mut last_inode = None;
        for (entry, index) in std::mem::take(&mut batch.entries).into_iter().zip(named_at) {
            last_inode = entry.inode;
            if entry.inode.is_none() {
                let inode = self.finish_copy(&entry.wanted, &outcome, index).await?;
                last_inode = Some(inode);
                if entry.wanted.kind == FileKind::Directory {
                    batch.below.push(Directory::new(inode, &entry.wanted, None));
                }
            }
        }
        Ok(last_inode)
    }

    fn set_attributes(&self, wanted: &Attributes, inode: Target) -> Operation {
        let changes = AttributeChanges {
            mode: Some(restored_mode(wanted, self.is_privileged)),
            uid: Some(wanted.uid),
            gid: Some(wanted.gid),
            atime: Some(SetTime::At(wanted.atime)),
            mtime: Some(SetTime::At(wanted.mtime)),
            ..AttributeChanges::default()
        };
        Operation::SetAttributes { inode, changes }
    }

    /// Returns the operation that sets the attributes of a directory after its entries have changed.
    fn finish_directory(&self, wanted: &Attributes, inode: Target) -> Operation {
        if !self.protection.keeps_permissions() {
            return self.set_attributes(wanted, inode);
        }
        let changes = AttributeChanges {
            atime: Some(SetTime::At(wanted.atime)),
            mtime: Some(SetTime::At(wanted.mtime)),
            ..AttributeChanges::default()
        };
        Operation::SetAttributes { inode, changes }
    }

    async fn set_guards(&self, guards: &Guards, inode: InodeNumber) -> Result<(), CallError> {
        if !guards.is_empty() {
            self.apply(guards.operations(Target::Inode(inode))).await?;
        }
        Ok(())
    }

    /// Returns the operation that gives `to` the ETag and the headers that S3 showed for `wanted`.
    pub(crate) fn set_object(&self, wanted: &Attributes, to: InodeNumber) -> Option<Operation> {
        // S3 removes an implicit directory when it becomes empty, and its permissions with it.
        let applies = !self.protection.is_customized(wanted);
        applies.then_some(Operation::SetObject {
            inode: Target::Inode(to),
            change: ObjectChange::Restore { from: wanted.inode },
        })
    }

    fn may_set(&self, name: &XattrName) -> bool {
        self.is_privileged || is_unprivileged_xattr(name)
    }

    /// Replaces the extended attributes of `present` with those of `wanted`, except for kept guards.
    async fn replace_xattrs(&self, wanted: &Attributes, present: &Attributes) -> Result<(), CallError> {
        let inode = Target::Inode(present.inode);
        let values = self.access().xattrs(wanted).await?;
        let guards = self.protection.for_existing(wanted, present).await?;
        self.set_guards(&guards, present.inode).await?;
        if present.xattr_count > 0 {
            for name in self.access().query(Query::xattr_names(present.inode)).await? {
                if self.may_set(&name)
                    && !self.protection.keeps(&name)
                    && values.iter().all(|(stays, _)| *stays != name)
                {
                    self.apply(vec![Operation::RemoveXattr { inode, name }]).await?;
                }
            }
        }
        self.set_xattrs(wanted, values, present.inode).await
    }
}

fn restored_mode(wanted: &Attributes, is_privileged: bool) -> u16 {
    if is_privileged || wanted.kind == FileKind::Directory {
        wanted.mode
    } else {
        wanted.mode & !SET_ID_BITS
    }
}

impl Copier for Rebuild {
    type Error = CallError;

    const ALLOWS_TRUNCATION: bool = false;
    /// Small directories then share log flushes.
    const DIRECTORIES_MAX: usize = 4;

    async fn fill(&self, directory: Directory) -> Result<Vec<Directory>, CallError> {
        self.note_copy(&directory);
        let mut pairs = directory.pairs();
        let Directory {
            place: inode,
            wanted,
            other: present,
        } = directory;
        let mut batch = Batch::default();
        let mut has_changed = !is_unchanged(&wanted, present.as_ref());
        // A checked user changes only the entries of another user's directory.
        let is_own = self.access().owns(inode).await?;
        if let Some(present) = present
            && has_changed
            && is_own
        {
            self.replace_xattrs(&wanted, &present).await?;
        }
        while let Some(pair) = self.spared.next(&mut pairs, self.access()).await? {
            if pair.wanted.is_none() {
                continue;
            }
            has_changed |= pair.directories().is_none() && !pair.is_unchanged();
            self.add(&mut batch, Some(wanted.inode), inode, pair).await?;
            if batch.entries.len() * ENTRY_OPERATIONS >= self.access().operations_max(OPERATIONS_MAX)
                || batch.bytes >= COMMAND_BYTES_MAX
            {
                self.send(&mut batch, inode, Vec::new()).await?;
            }
        }
        // Set the directory's attributes last, because changing its entries updates its mtime.
        let mut last = Vec::new();
        if has_changed && is_own {
            last.push(self.finish_directory(&wanted, Target::Inode(inode)));
            // In the other order, a change of the mode or owner would remove the mark of an implicit
            // directory.
            last.extend(self.set_object(&wanted, inode));
        }
        self.send(&mut batch, inode, last).await?;
        Ok(batch.below)
    }

    fn access(&self) -> &Access {
        &self.commands.access
    }

    async fn apply(&self, operations: Vec<Operation>) -> Result<Outcome, CallError> {
        self.commands.apply(operations).await
    }

    fn new_inode(&self, kind: NewKind, source: &Attributes) -> NewInode {
        NewInode {
            kind,
            mode: 0,
            uid: source.uid,
            gid: source.gid,
        }
    }

    fn final_attributes(&self, source: &Attributes, copy: Target) -> Option<Operation> {
        Some(self.set_attributes(source, copy))
    }

    fn select_xattrs(&self, _: &Attributes, xattrs: &mut Xattrs) {
        xattrs.retain(|(name, _)| self.may_set(name) && !Guards::include(name));
    }
}

/// Sends the commands of a restore. Each is marked as such, so that it may use the metadata reserve and its
/// snapshot is kept.
#[derive(Clone)]
pub(super) struct RestoreCommands {
    pub(super) access: Access,
    pub(super) source: SnapshotId,
    /// See [`Condition::Restoring`].
    pub(super) overdraws_quotas: bool,
}

impl RestoreCommands {
    /// Applies `operations` atomically.
    pub(super) async fn apply(&self, operations: Vec<Operation>) -> Result<Outcome, CallError> {
        self.send(operations, |operations| self.access.apply(operations))
            .await
    }

    /// Applies `operations`, and returns the unnamed inodes that they create.
    async fn apply_detached(
        &self,
        operations: Vec<Operation>,
    ) -> Result<(Outcome, Vec<Detached>), CallError> {
        self.send(operations, |operations| self.access.apply_detached(operations))
            .await
    }

    /// Keeps the snapshot from being deleted automatically, even while the restore finds nothing to change.
    pub(super) async fn keep_source(&self) -> Infallible {
        loop {
            tokio::time::sleep(ANNOUNCE_INTERVAL).await;
            // The restore itself meets and reports any lasting error.
            let _ = self.apply(Vec::new()).await;
        }
    }

    async fn send<T, Sending: Future<Output = Result<T, CallError>>>(
        &self,
        mut operations: Vec<Operation>,
        send: impl Fn(Vec<Operation>) -> Sending,
    ) -> Result<T, CallError> {
        operations.push(Operation::Require(Condition::Restoring {
            source: self.source,
            overdraws_quotas: self.overdraws_quotas,
        }));
        let retry = Retry::every(RETRY_INTERVAL).within(RECOVERY_TIME);
        loop {
            let result = send(operations.clone()).await;
            if !matches!(result, Err(CallError::Rejected(FsError::NoSpace))) || !retry.again().await {
                return result;
            }
        }
    }
}
