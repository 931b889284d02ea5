//! WebDAV COPY.
//!
//! No file data is transferred: the copy shares the source's chunks, so a tree takes a few commands per hundred files. The copy is
//! built detached from the namespace and linked in by the last command. It therefore appears atomically, and is cleaned up
//! automatically if the node fails. Copying continues if the client disconnects; `GET /status` lists the copies in progress.
//!
//! A copied tree is not a point-in-time snapshot: each directory is copied as it was when it was read. The copy fails if the tree
//! or one of its directories is removed in the meantime.

use std::sync::Arc;

use crate::webdav::headers::Depth;
use quorumfs_client::Client;
use quorumfs_fs::{Destination, Detached, NewFile};
use quorumfs_proto::command::{
    AttributeChanges, Condition, IfExists, NewInode, NewKind, SetTime, Target, XattrMode,
};
use quorumfs_proto::query::DirectoryEntry;
use quorumfs_proto::{
    Acl, AclKind, Attributes, FileKind, FsError, InodeNumber, Name, Operation, OperationResult,
};

use super::super::access::{ATTEMPTS_MAX, OpenFile, changed_each_time, fs_result, is_outdated};
use super::super::copying::{
    COMMAND_BYTES_MAX, CopyProgress, OPERATIONS_MAX, is_unprivileged_xattr, kind_like, processed, share,
    share_rest,
};
use super::super::error::ApiError;
use super::super::guard::{Version, needs_newer_nodes};
use super::super::locate::display_names;
use super::super::omitted::Omitted;
use super::Call;
use super::changes::{SourceAndDestination, removal};

/// A copy in progress.
struct Running {
    call: Arc<Call>,
    listed: CopyProgress,
    /// The default ACL of the destination's parent directory.
    default_acl: Option<Acl>,
}

/// A copy that has no name yet.
enum Unnamed {
    File(OpenFile, NewFile),
    Tree(Detached<Client>),
}

impl Call {
    /// Performs the copy. Returns `true` if the destination did not exist before.
    pub(super) async fn copy(
        self: Arc<Self>,
        paths: SourceAndDestination,
        depth: Depth,
    ) -> Result<bool, ApiError> {
        let listed = self.service.copies.begin(&paths.from.names, &paths.to.names)?;
        let running = Running {
            call: self,
            listed,
            default_acl: None,
        };
        // Use a separate task, so that the copy continues if the client disconnects.
        let copied = quorumfs_runtime::spawn(async move { running.run(paths, depth).await });
        copied
            .await
            .map_err(|error| ApiError::internal(format!("a copy failed: {error}")))?
    }
}

impl Running {
    async fn run(mut self, mut paths: SourceAndDestination, depth: Depth) -> Result<bool, ApiError> {
        let call = &self.call;
        let source = paths.from.existing()?.clone();
        call.destination_entry(&paths).await?;
        let (_, parent) = call.entry(&paths.to).await?;
        self.default_acl = call.access.default_acl(&parent).await?;
        let copy = match source.kind {
            FileKind::Directory if !call.access.has_conditions => {
                return Err(needs_newer_nodes("copying a directory"));
            }
            FileKind::Directory => Unnamed::Tree(self.copy_tree(&source, &parent, depth).await?),
            FileKind::File => self.copy_file(&source, &parent).await?,
            _ => return Err(FsError::NotSupported.into()),
        };
        for _ in 0..ATTEMPTS_MAX {
            let (into, replaced) = call.destination_entry(&paths).await?;
            // This is checked after copying, because a path may have been purged meanwhile.
            if let Some(replaced) = &replaced {
                let omitted = Omitted::in_source(&call.access, source.inode).await?;
                omitted
                    .protect_purged(&call.access, source.inode, replaced, &paths.to.names)
                    .await?;
            }
            let guard = call.guard(&paths.from).await?;
            let (from, _) = call.entry(&paths.from).await?;
            if from.found.as_ref().map(|found| found.inode) != Some(source.inode) {
                return Err(removed_meanwhile(&paths.from.names));
            }
            let mut before = guard.preconditions(&call.access, &from)?;
            if from.parent.is_past() {
                // A snapshot is immutable, and commands must not refer to its directories, so drop the condition on the source.
                before.retain(|required| !matches!(required, Operation::Require(Condition::Entry { parent, .. }) if *parent == Target::Inode(from.parent)));
            } else if call.access.has_conditions {
                before.push(from.unchanged(Version::Any));
            }
            before.extend(call.requirements_of_destination(&guard, &into)?);
            let is_directory = |found: &Attributes| found.kind == FileKind::Directory;
            let named = match &copy {
                Unnamed::File(file, new) => {
                    before.extend(replaced.filter(is_directory).map(|_| removal(&into)));
                    let (handle, new) = (file.handle, *new);
                    let destination = Destination {
                        directory: into.parent,
                        missing: Vec::new(),
                        new_directory: new,
                        default_acl: None,
                        name: into.name(),
                        attributes: Vec::new(),
                        mtime: Some(source.mtime),
                        object: None,
                        before,
                        existing: IfExists::Open,
                    };
                    let linked = call.access.change(move |filesystem| async move {
                        filesystem.link_into(handle, new, destination).await
                    });
                    linked.await.map(drop)
                }
                Unnamed::Tree(tree) => {
                    before.extend(replaced.map(|_| removal(&into)));
                    before.push(Operation::Link {
                        inode: Target::Inode(tree.inode),
                        parent: Target::Inode(into.parent),
                        name: into.name(),
                        existing: IfExists::Refuse,
                    });
                    call.access.apply(before).await.map(drop)
                }
            };
            match fs_result(named)? {
                Ok(()) => {
                    if let Unnamed::Tree(tree) = copy {
                        tree.named();
                    }
                    return Ok(into.found.is_none());
                }
                Err(other) if is_outdated(other) => call.resolve_again(&mut paths).await?,
                Err(other) => return Err(other.into()),
            }
        }
        Err(changed_each_time())
    }

    /// Copies one consistent version of a file, retrying if it is modified.
    async fn copy_file(&self, source: &Attributes, parent: &Attributes) -> Result<Unnamed, ApiError> {
        let access = &self.call.access;
        let new = NewFile {
            mode: source.mode & 0o777,
            umask: 0,
            uid: parent.uid,
            gid: parent.gid,
        };
        for _ in 0..ATTEMPTS_MAX {
            let file = access.change(move |filesystem| async move {
                let handle = filesystem.create_unnamed(new).await?;
                Ok(OpenFile::new(filesystem, handle))
            });
            let file = file.await?;
            let copy = file.attributes()?.inode;
            let before = access.attributes(source.inode).await?;
            share_rest(&self.call.access, source.inode, copy, 0, before.size).await?;
            let inherited = self.copy_attributes(&before, copy).await?;
            if access.attributes(source.inode).await?.content_version == before.content_version {
                self.listed.count(1, 0);
                let mode = inherited.map_or(new.mode, |list| list.merged_into(new.mode));
                return Ok(Unnamed::File(file, NewFile { mode, ..new }));
            }
        }
        Err(ApiError::unavailable(
            "the file kept changing while it was being copied",
        ))
    }

    /// Copies the `user.` extended attributes and the ACLs. An ACL that the source lacks is inherited from the destination
    /// directory. Returns the access ACL if it was inherited.
    async fn copy_attributes(&self, source: &Attributes, to: InodeNumber) -> Result<Option<Acl>, ApiError> {
        let access = &self.call.access;
        let mut found = match source.xattr_count {
            0 => Vec::new(),
            _ => access.xattrs(source.inode).await?,
        };
        found.retain(|(name, _)| is_unprivileged_xattr(name));
        let mut inherited = None;
        if let Some(default) = self
            .default_acl
            .as_ref()
            .filter(|_| source.kind != FileKind::Symlink)
        {
            let lacks = |kind: AclKind| found.iter().all(|(name, _)| *name != kind.name());
            inherited = lacks(AclKind::Access).then(|| default.inherited(source.mode));
            if source.kind == FileKind::Directory && lacks(AclKind::Default) {
                found.push((AclKind::Default.name(), default.encode()));
            }
            found.extend(
                inherited
                    .iter()
                    .map(|list| (AclKind::Access.name(), list.encode())),
            );
        }
        // Send one command per attribute: a value can be 64 KiB, and the size of a command is limited.
        for (name, value) in found {
            let set = Operation::SetXattr {
                inode: Target::Inode(to),
                name,
                value,
                mode: XattrMode::Set,
            };
            access.apply(vec![set]).await?;
        }
        Ok(inherited)
    }

    /// Copies a directory, recursively if `depth` is infinity.
    async fn copy_tree(
        &self,
        source: &Attributes,
        parent: &Attributes,
        depth: Depth,
    ) -> Result<Detached<Client>, ApiError> {
        let access = &self.call.access;
        let (place, owner) = (parent.inode, (parent.uid, parent.gid));
        let new = new_inode(NewKind::Directory, source, owner);
        let tree = access
            .change(move |filesystem| async move { filesystem.create_detached(place, new).await })
            .await?;
        self.copy_attributes(source, tree.inode).await?;
        self.listed.count(1, 0);
        let mut left = vec![(source.inode, tree.inode)];
        while let (Some((from, to)), Depth::Infinity) = (left.pop(), depth) {
            let mut after = 0;
            loop {
                let page = match fs_result(access.list_directory(from, after).await)? {
                    Ok(page) => page,
                    Err(FsError::NotFound | FsError::Stale) => return Err(removed_meanwhile(&[])),
                    Err(other) => return Err(other.into()),
                };
                let last = page.entries.last().map(|entry| entry.cookie);
                self.copy_entries(page.entries, to, owner, &mut left).await?;
                match last.filter(|_| !page.end) {
                    Some(last) => after = last,
                    None => break,
                }
            }
            // A removed directory is emptied gradually. If this one is still linked, its listing was complete.
            if fs_result(access.attributes(from).await)?.map_or(0, |found| found.links) == 0 {
                return Err(removed_meanwhile(&[]));
            }
        }
        Ok(tree)
    }

    /// Copies entries into the directory `to`; adds each subdirectory and its copy to `left`, to be filled later.
    async fn copy_entries(
        &self,
        entries: Vec<DirectoryEntry>,
        to: InodeNumber,
        owner: (u32, u32),
        left: &mut Vec<(InodeNumber, InodeNumber)>,
    ) -> Result<(), ApiError> {
        let (mut operations, mut made, mut bytes) = (Vec::new(), Vec::new(), 0);
        for entry in entries {
            let Some(source) = entry.attributes else { continue };
            let index = operations.len() as u16;
            let kind = kind_like(&self.call.access, &source).await?;
            operations.push(Operation::Create {
                parent: Target::Inode(to),
                name: entry.name,
                inode: new_inode(kind, &source, owner),
                existing: IfExists::Refuse,
            });
            let copy = Target::Created(index);
            if source.kind == FileKind::File {
                operations.push(share(source.inode, copy, 0, source.size));
                operations.push(copy_mtime(copy, &source));
                bytes += source.size;
            }
            made.push((usize::from(index), source));
            if operations.len() >= OPERATIONS_MAX || bytes >= COMMAND_BYTES_MAX {
                self.make(std::mem::take(&mut operations), std::mem::take(&mut made), left)
                    .await?;
                bytes = 0;
            }
        }
        self.make(operations, made, left).await
    }

    async fn make(
        &self,
        operations: Vec<Operation>,
        made: Vec<(usize, Attributes)>,
        left: &mut Vec<(InodeNumber, InodeNumber)>,
    ) -> Result<(), ApiError> {
        if operations.is_empty() {
            return Ok(());
        }
        let outcome = self.call.access.apply(operations).await?;
        self.listed.count(made.len() as u64, 0);
        for (index, source) in made {
            let Some(OperationResult::Entry { inode: copy, .. }) = outcome.results.get(index).cloned() else {
                return Err(ApiError::internal("a create operation returned no entry"));
            };
            self.copy_attributes(&source, copy).await?;
            match source.kind {
                FileKind::Directory => left.push((source.inode, copy)),
                FileKind::File => {
                    let shared = processed(outcome.results.get(index + 1));
                    self.listed.count(0, source.size);
                    // A command shares a bounded number of extents.
                    if shared < source.size {
                        share_rest(&self.call.access, source.inode, copy, shared, source.size).await?;
                        let written = copy_mtime(Target::Inode(copy), &source);
                        self.call.access.apply(vec![written]).await?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Creates the 409 for a source that was removed during the copy.
fn removed_meanwhile(path: &[Name]) -> ApiError {
    let what = if path.is_empty() {
        "a subdirectory of the source".to_string()
    } else {
        format!("'{}'", display_names(path))
    };
    let message = format!("{what} was removed or replaced while it was being copied; no copy was created");
    ApiError::conflict("removed_meanwhile", message)
}

/// Returns the operation that gives `copy` the modification time of `source`.
fn copy_mtime(copy: Target, source: &Attributes) -> Operation {
    let changes = AttributeChanges {
        mtime: Some(SetTime::At(source.mtime)),
        ..AttributeChanges::default()
    };
    Operation::SetAttributes { inode: copy, changes }
}

/// Describes a new inode with the permissions of `source` and the given owner.
fn new_inode(kind: NewKind, source: &Attributes, (uid, gid): (u32, u32)) -> NewInode {
    NewInode {
        kind,
        mode: source.mode & 0o777,
        uid,
        gid,
    }
}
