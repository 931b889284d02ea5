//! Lookup, mkdir, link, rename and unlink, and the atomic multi-operation changes that WebDAV needs.
//!
//! Invariant: a command that may remove the last name of an inode tells the cluster to keep the inode
//! (`Held::Open`), which is released later ([`crate::state::unlinked`]). Only after the command is it
//! certain which inode had the name, and whether it was opened.

use std::sync::Arc;

use quorumfs_proto::command::{IfExists, NewInode, OpenBySender, RenameMode, Target};
use quorumfs_proto::path_lock::LockedPath;
use quorumfs_proto::{
    Attributes, Command, FileKind, FsError, InodeNumber, Name, Operation, OperationResult, Outcome, Query,
    SymlinkTarget,
};

use super::Filesystem;
use crate::state::failures::ReportedBy;
use crate::state::queue::Deferral;
use crate::state::recent_lookups::ThreadId;
use crate::state::unlinked::UnlinkedBy;
use crate::write::send::{Requester, entry_of};

/// The directories that a rename moved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MovedDirectories {
    /// The renamed directory.
    pub renamed: Option<InodeNumber>,
    /// The directory that it was exchanged with.
    pub exchanged: Option<InodeNumber>,
}

/// A directory or file that is filled before it is linked, so that it appears atomically. It is removed on
/// drop unless it was linked.
pub struct Detached {
    filesystem: Arc<Filesystem>,
    /// The inode number.
    pub inode: InodeNumber,
    has_name: bool,
}

impl Detached {
    /// Records that a command has linked the inode.
    pub fn named(mut self) {
        self.has_name = true;
    }
}

impl Drop for Detached {
    fn drop(&mut self) {
        let unlinked = &self.filesystem.mount.unlinked;
        if !self.has_name {
            // It is released soon.
            unlinked.add(self.inode, UnlinkedBy::ThisMount);
        }
        unlinked.remove_detached(self.inode);
    }
}

impl Filesystem {
    /// Looks up `name` in `parent`. Supports "." and ".." in every existing directory.
    #[quorumfs_macros::compiled_once]
    pub async fn lookup(&self, parent: InodeNumber, name: &[u8]) -> Result<Attributes, FsError> {
        match name {
            b"." => Box::pin(self.identify(parent)).await,
            // The mounted directory is its own parent.
            b".." if parent == self.mount.options.root => self.attributes(parent, None).await,
            b".." => {
                let above = self.metadata.attributes(parent).await?.parent;
                self.attributes(above, None).await
            }
            _ => {
                let name = Name::new(name.to_vec())?;
                let attributes = {
                    // Until the lookup is recorded, only this guard keeps the inode from being reported as
                    // unused.
                    let _pending = self.mount.unlinked.begin_call();
                    let attributes = self.snapshots.find_name(parent, name.clone()).await?;
                    self.recovery().note_found(&attributes, parent, &name);
                    self.mount.recent_lookups.add(attributes.inode);
                    attributes
                };
                Ok(self.pages.present(attributes).await)
            }
        }
    }

    /// Finds an inode by its number alone, as the kernel does for a file handle whose inode it has not
    /// cached.
    async fn identify(&self, inode: InodeNumber) -> Result<Attributes, FsError> {
        let mut attributes = self.attributes(inode, None).await?;
        // A deferred removal of a directory has a write lease on it, which the first query has recalled.
        if attributes.kind != FileKind::Directory && !inode.is_past() {
            let current = self.metadata.ask(Query::identify(inode)).await?;
            attributes = self.pages.present(current).await;
        }
        if attributes.links == 0 && self.mount.open.find(inode).is_none() {
            return Err(FsError::Stale);
        }
        Ok(attributes)
    }

    /// Looks up `path` below the mounted directory. Does not follow symbolic links.
    #[quorumfs_macros::compiled_once]
    pub async fn resolve(&self, path: &[Name]) -> Result<Attributes, FsError> {
        let attributes = {
            let _pending = self.mount.unlinked.begin_call();
            let attributes = self.snapshots.find_path(path).await?;
            self.mount.recent_lookups.add(attributes.inode);
            attributes
        };
        Ok(self.pages.present(attributes).await)
    }

    /// Like [`Filesystem::lookup`], for a thread that may just have failed to create the file because it
    /// exists.
    #[quorumfs_macros::compiled_once]
    pub async fn lookup_for(
        &self,
        caller: ThreadId,
        parent: InodeNumber,
        name: &[u8],
    ) -> Result<Attributes, FsError> {
        match self.mount.recent_lookups.take_existing(caller, parent, name) {
            Some(found) => Ok(self.pages.present(found).await),
            None => self.lookup(parent, name).await,
        }
    }

    /// Creates a directory, a special file or a symbolic link, provided that `conditions`
    /// ([`Operation::Require`]) hold. `umask` applies as in [`crate::NewFile`].
    #[quorumfs_macros::compiled_once]
    pub async fn make_node(
        &self,
        parent: InodeNumber,
        name: &[u8],
        mut inode: NewInode,
        umask: u16,
        conditions: &[Operation],
    ) -> Result<Attributes, FsError> {
        let stays_in_place = self.write_back.diverted().watch(parent);
        let mut then = self
            .metadata
            .inherit_permissions(parent, &mut inode, umask)
            .await?;
        then.extend_from_slice(conditions);
        let make = Operation::Create {
            parent: Target::Inode(parent),
            name: Name::new(name.to_vec())?,
            inode,
            existing: IfExists::Refuse,
        };
        let outcome = self
            .metadata
            .mutate_with(make, &then, Deferral::IfAllowed)
            .await?;
        stays_in_place()?;
        let made = entry_of(&outcome)?;
        self.mount.recent_lookups.add(made.inode);
        Ok(made)
    }

    /// Returns the target of a symbolic link.
    #[quorumfs_macros::compiled_once]
    pub async fn read_link(&self, inode: InodeNumber) -> Result<SymlinkTarget, FsError> {
        self.metadata.ask(Query::read_link(inode)).await
    }

    /// Creates a hard link, or gives an O_TMPFILE file its first name. The file's dirty data is committed no
    /// later than the link.
    #[quorumfs_macros::compiled_once]
    pub async fn link(
        &self,
        inode: InodeNumber,
        parent: InodeNumber,
        name: &[u8],
    ) -> Result<Attributes, FsError> {
        let link = Operation::Link {
            inode: Target::Inode(inode),
            parent: Target::Inode(parent),
            name: Name::new(name.to_vec())?,
            existing: IfExists::Refuse,
        };
        let stays_in_place = self.write_back.diverted().watch(parent);
        let open_inode = self.mount.open.find(inode);
        if let Some(unnamed) = open_inode.as_ref().filter(|open_inode| open_inode.is_unlinked()) {
            // The first name publishes the file, so it must not appear if data was lost without the
            // application knowing.
            self.committer.commit_before_change(unnamed).await?;
            if let Some(loss) = self.mount.open.failures.unsynced(inode) {
                return Err(loss.error);
            }
        }
        let outcome = match open_inode.filter(|open_inode| !self.write_back.defer_content(open_inode)) {
            Some(open_inode) => {
                self.committer
                    .commit_with(&open_inode, link, Requester::Nobody)
                    .await?
            }
            None => self.metadata.mutate(link).await?,
        };
        self.mount.recent_lookups.add(inode);
        self.mount.unlinked.linked(inode);
        stays_in_place()?;
        match outcome.attributes_of(inode) {
            Some(attributes) => Ok(self.pages.present(attributes.clone()).await),
            None => self.attributes(inode, None).await,
        }
    }

    /// Removes the name of a file.
    #[quorumfs_macros::compiled_once]
    pub async fn unlink(&self, parent: InodeNumber, name: &[u8]) -> Result<(), FsError> {
        self.remove(Operation::Unlink {
            parent: Target::Inode(parent),
            name: Name::new(name.to_vec())?,
            held: OpenBySender::Yes,
        })
        .await
    }

    /// Removes an empty directory.
    #[quorumfs_macros::compiled_once]
    pub async fn remove_directory(&self, parent: InodeNumber, name: &[u8]) -> Result<(), FsError> {
        self.remove(Operation::RemoveDirectory {
            parent: Target::Inode(parent),
            name: Name::new(name.to_vec())?,
        })
        .await
    }

    /// Renames (renameat2(2)). Bytes written to the renamed files are committed first: a replaced name never
    /// refers to a file without its bytes.
    ///
    /// # Errors
    /// The error with which a file has lost data, if it would replace another before an `fsync` has reported
    /// that.
    #[quorumfs_macros::compiled_once]
    pub async fn rename(
        &self,
        from_parent: InodeNumber,
        from_name: &[u8],
        to_parent: InodeNumber,
        to_name: &[u8],
        mode: RenameMode,
    ) -> Result<MovedDirectories, FsError> {
        let from_name = Name::new(from_name.to_vec())?;
        let to_name = Name::new(to_name.to_vec())?;
        let stays_in_place = self.write_back.diverted().watch(to_parent);
        let began = self.mount.tenures.period();
        let mut loss = self.commit_named(from_parent, &from_name).await?;
        if mode == RenameMode::Exchange {
            loss = loss.or(self.commit_named(to_parent, &to_name).await?);
        }
        // If the directory is diverted while the rename itself waits for the queue, it fails like any
        // destructive change.
        stays_in_place()?;
        let allowed_mode = match (loss, mode) {
            (None, _) => mode,
            (Some(_), RenameMode::Replace | RenameMode::NoReplace) => RenameMode::NoReplace,
            (Some(error), _) => return Err(refuse_replacement(&to_name, error)),
        };
        let _pending = self.mount.unlinked.begin_call();
        let rename = Operation::Rename {
            from_parent: Target::Inode(from_parent),
            from_name,
            to_parent: Target::Inode(to_parent),
            to_name: to_name.clone(),
            mode: allowed_mode,
            held: OpenBySender::Yes,
        };
        let outcome = self
            .metadata
            .mutate_for(&began, rename, &[], Deferral::IfAllowed)
            .await
            .map_err(|error| match loss {
                Some(lost) if error == FsError::Exists && allowed_mode != mode => {
                    refuse_replacement(&to_name, lost)
                }
                _ => error,
            })?;
        let Some(OperationResult::Renamed { inode, other }) = outcome.results.first() else {
            return Ok(MovedDirectories::default());
        };
        if let Some(moved) = outcome.attributes_of(*inode) {
            self.recovery().note_found(moved, to_parent, &to_name);
        }
        if mode != RenameMode::Exchange {
            self.record_removals(&outcome);
        }
        let directory = |inode: &InodeNumber| {
            let attributes = outcome.attributes_of(*inode)?;
            (attributes.kind == FileKind::Directory).then_some(*inode)
        };
        Ok(MovedDirectories {
            renamed: directory(inode),
            exchanged: match other {
                Some(other) if mode == RenameMode::Exchange => directory(other),
                _ => None,
            },
        })
    }

    /// Commits bytes written to the file of this name, or appends them to the queue. Returns the error with
    /// which the file has lost data, unless an `fsync` has reported it.
    async fn commit_named(&self, parent: InodeNumber, name: &Name) -> Result<Option<FsError>, FsError> {
        // In this order, because a loss is recorded before its file becomes clean.
        if self.mount.dirty.is_empty() && self.mount.open.failures.is_empty() {
            return Ok(None);
        }
        let inode = match self.metadata.ask(Query::lookup(parent, name.clone())).await {
            Ok(attributes) => attributes.inode,
            Err(error) if error.is_undecided() => return Err(error),
            // The rename reports the error.
            Err(_) => return Ok(None),
        };
        let open_inode = self.mount.open.find(inode);
        if let Some(open_inode) = open_inode
            .as_ref()
            .filter(|open_inode| !self.write_back.defer_content(open_inode))
        {
            self.committer.commit_before_change(open_inode).await?;
        }
        match self.mount.open.failures.unsynced(inode) {
            // The writer is about to publish the file, and has had no chance to see the error.
            Some(loss) if open_inode.is_some() && loss.reported_by == ReportedBy::Nothing => Err(loss.error),
            Some(loss) => Ok(Some(loss.error)),
            None if self.mount.open.failures.is_empty() => Ok(None),
            // The `fsync` of another process has not told the writer.
            None => Ok(self.mount.open.loss_of_writer(inode)),
        }
    }

    /// Applies an `operation` that removes one name.
    async fn remove(&self, operation: Operation) -> Result<(), FsError> {
        let _pending = self.mount.unlinked.begin_call();
        let outcome = self.metadata.mutate(operation).await?;
        self.record_removals(&outcome);
        Ok(())
    }

    /// Records the inodes whose last names a command has removed or replaced.
    fn record_removals(&self, outcome: &Outcome) {
        for result in &outcome.results {
            match result {
                OperationResult::Removed { inode, last: true } => self.record_unlinked(*inode),
                OperationResult::Renamed {
                    other: Some(other), ..
                } if outcome
                    .attributes_of(*other)
                    .is_none_or(|attributes| attributes.links == 0) =>
                {
                    self.record_unlinked(*other);
                }
                _ => {}
            }
        }
    }

    /// Records that `inode` has no name and is kept by the cluster for this mount.
    fn record_unlinked(&self, inode: InodeNumber) {
        // This must precede the reply, which may let the last user of the inode continue and release it.
        self.mount.unlinked.add(inode, UnlinkedBy::ThisMount);
        let Some(open_inode) = self.mount.open.find(inode) else {
            return self.mount.open.failures.forget(inode);
        };
        if let Some(committed) = &mut open_inode.state.lock().committed {
            committed.links = 0;
        }
    }

    /// Applies `operations` atomically; they may include conditions ([`Operation::Require`]). If one fails,
    /// none takes effect.
    #[quorumfs_macros::compiled_once]
    pub async fn apply_atomically(&self, operations: Vec<Operation>) -> Result<Outcome, FsError> {
        let _pending = self.mount.unlinked.begin_call();
        let outcome = self.metadata.mutate_all(Command::of(operations), &[]).await?;
        self.record_removals(&outcome);
        Ok(outcome)
    }

    /// Creates an unnamed directory that will later be linked into `parent`.
    pub async fn create_detached(
        self: &Arc<Self>,
        parent: InodeNumber,
        inode: NewInode,
    ) -> Result<Detached, FsError> {
        let create = Operation::CreateDetached {
            parent: Target::Inode(parent),
            inode,
        };
        let (_, mut made) = self.apply_detached(vec![create]).await?;
        made.pop().ok_or(FsError::Io)
    }

    /// Applies `operations`, which create and fill unnamed inodes, and returns those inodes in order.
    #[quorumfs_macros::compiled_once]
    pub async fn apply_detached(
        self: &Arc<Self>,
        operations: Vec<Operation>,
    ) -> Result<(Outcome, Vec<Detached>), FsError> {
        let _pending = self.mount.unlinked.begin_call();
        let outcome = self.metadata.mutate_all(Command::of(operations), &[]).await?;
        let mut made = Vec::new();
        for result in &outcome.results {
            if let OperationResult::Entry { inode, created: true } = *result {
                self.mount.unlinked.add_detached(inode);
                made.push(Detached {
                    filesystem: Arc::clone(self),
                    inode,
                    has_name: false,
                });
            }
        }
        Ok((outcome, made))
    }

    /// Returns the WebDAV locks that affect `path`, which starts at the root.
    #[quorumfs_macros::compiled_once]
    pub async fn path_locks(&self, path: Vec<Name>) -> Result<Vec<LockedPath>, FsError> {
        self.metadata.ask(Query::path_locks(path)).await
    }
}

/// Logs why a rename fails, because `error` alone would suggest that the disk is still full.
fn refuse_replacement(name: &Name, error: FsError) -> FsError {
    tracing::warn!(
        %name,
        %error,
        "refused to replace a file with one that has lost written data; write the new file again, or accept it with `sync FILE`"
    );
    error
}
