//! WebDAV COPY.
//!
//! No file data is transferred: the copy shares the source's chunks, so a tree takes a few commands per hundred files. The copy is
//! built detached from the namespace and linked in by the last command. It therefore appears atomically, and is cleaned up
//! automatically if the node fails. Copying continues if the client disconnects; `GET /status` lists the copies in progress.
//!
//! A copied tree is not a point-in-time snapshot: each directory is copied as it was when it was read. The copy fails if the tree
//! or one of its directories is removed in the meantime.

use std::sync::Arc;

use quorumfs_client::Client;
use quorumfs_fs::{Destination, Detached, NewFile};
use quorumfs_proto::command::{AttributeChanges, IfExists, NewInode, NewKind, SetTime, Target};
use quorumfs_proto::query::DirectoryEntry;
use quorumfs_proto::{Acl, AclKind, Attributes, FileKind, FsError, InodeNumber, Operation, Outcome};

use super::Call;
use super::changes::SourceAndDestination;
use super::syntax::headers::Depth;
use crate::files::access::{
    ATTEMPTS_MAX, Access, OpenFile, Xattrs, changed_each_time, fs_result, if_present, needs_newer_nodes,
    unless_outdated,
};
use crate::files::conditional::Version;
use crate::files::copying::{
    COMMAND_BYTES_MAX, Copier, CopyProgress, Directory, OPERATIONS_MAX, is_unprivileged_xattr, share_range,
};
use crate::files::entries::Entries;
use crate::files::error::{ApiError, CallError};
use crate::files::locate::display_names;
use crate::files::omitted::Omitted;

/// A copy in progress.
struct Running {
    call: Call,
    listed: Arc<CopyProgress>,
    /// The destination's parent directory, whose owner the copies get.
    parent: Attributes,
    /// The default ACL of `parent`.
    default_acl: Option<Acl>,
}

/// A copy that has no name yet.
enum Unnamed {
    File(OpenFile, NewFile),
    Tree(Detached<Client>),
}

impl Call {
    /// Performs the copy. Returns `true` if the destination did not exist before.
    pub(super) async fn copy(self, paths: SourceAndDestination, depth: Depth) -> Result<bool, ApiError> {
        let listed = self
            .access
            .caller
            .service
            .copies
            .begin(&paths.from.names, &paths.to.names)?;
        // Use a separate task, so that the copy continues if the client disconnects.
        let copied = quorumfs_runtime::spawn(async move {
            let source = paths.from.existing()?.clone();
            let (_, parent) = self.destination_entry(&paths).await?;
            let default_acl = self.access.default_acl(&parent).await?;
            let running = Running {
                call: self,
                listed,
                parent,
                default_acl,
            };
            running.run(source, paths, depth).await
        });
        copied
            .await
            .map_err(|error| ApiError::internal(format!("a copy failed: {error}")))?
    }
}

impl Running {
    async fn run(
        self,
        source: Attributes,
        mut paths: SourceAndDestination,
        depth: Depth,
    ) -> Result<bool, ApiError> {
        let call = &self.call;
        let copy = match source.kind {
            FileKind::Directory if !call.access.has_conditions => {
                return Err(needs_newer_nodes("copying a directory"));
            }
            FileKind::Directory => Unnamed::Tree(self.copy_tree(&source, depth).await?),
            FileKind::File => self.copy_file(&source).await?,
            _ => return Err(FsError::NotSupported.into()),
        };
        for _ in 0..ATTEMPTS_MAX {
            let (into, _) = call.destination_entry(&paths).await?;
            let replaced = into.found.as_ref();
            // This is checked after copying, because a path may have been purged meanwhile.
            if let Some(replaced) = replaced {
                let omitted = Omitted::in_source(&call.access, source.inode).await?;
                omitted
                    .protect_purged(&call.access, source.inode, replaced, &paths.to.names)
                    .await?;
            }
            let guard = call.guard(&paths.from).await?;
            let (from, _) = call.entry(&paths.from).await?;
            if from.found.as_ref().map(|found| found.inode) != Some(source.inode) {
                return Err(removed_meanwhile(&format!("'{}'", display_names(&from.path))));
            }
            let mut before = guard.preconditions(&call.access, &from)?;
            if from.parent.is_past() {
                // A snapshot is immutable, and commands must not refer to its directories, so drop the condition on the source.
                before.clear();
            } else if call.access.has_conditions {
                before.push(from.unchanged(Version::Any));
            }
            before.extend(call.requirements_of_destination(&guard, &into)?);
            // Linking a file replaces anything but a directory by itself.
            if replaced
                .is_some_and(|found| found.kind == FileKind::Directory || source.kind == FileKind::Directory)
            {
                before.push(into.removal());
            }
            let named = match &copy {
                Unnamed::File(file, new) => {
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
                    before.push(Operation::Link {
                        inode: Target::Inode(tree.inode),
                        parent: Target::Inode(into.parent),
                        name: into.name(),
                        existing: IfExists::Refuse,
                    });
                    call.access.apply(before).await.map(drop)
                }
            };
            if unless_outdated(named)?.is_some() {
                if let Unnamed::Tree(tree) = copy {
                    tree.named();
                }
                return Ok(into.found.is_none());
            }
            call.resolve_again(&mut paths).await?;
        }
        Err(changed_each_time())
    }

    /// Copies one consistent version of a file, retrying if it is modified.
    async fn copy_file(&self, source: &Attributes) -> Result<Unnamed, ApiError> {
        let access = &self.call.access;
        let new = NewFile {
            mode: source.mode & 0o777,
            umask: 0,
            uid: self.parent.uid,
            gid: self.parent.gid,
        };
        for _ in 0..ATTEMPTS_MAX {
            let file = access.create_unnamed(new).await?;
            let copy = file.attributes()?.inode;
            let before = access.attributes(source.inode).await?;
            share_range(access, source.inode, 0..before.size, copy).await?;
            let xattrs = access.xattrs(&before).await?;
            let inherited = self.inherited_acl(&before, &xattrs, AclKind::Access);
            self.set_xattrs(&before, xattrs, copy).await?;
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

    /// Returns the ACL that a copy inherits from the destination directory, unless `source` has its own among its `xattrs`.
    fn inherited_acl(&self, source: &Attributes, xattrs: &Xattrs, kind: AclKind) -> Option<Acl> {
        let default = self.default_acl.as_ref()?;
        match kind {
            _ if xattrs.iter().any(|(name, _)| *name == kind.name()) => None,
            AclKind::Access => (source.kind != FileKind::Symlink).then(|| default.inherited(source.mode)),
            AclKind::Default => (source.kind == FileKind::Directory).then(|| default.clone()),
        }
    }

    /// Copies a directory, recursively if `depth` is infinity.
    async fn copy_tree(&self, source: &Attributes, depth: Depth) -> Result<Detached<Client>, ApiError> {
        let access = &self.call.access;
        let (place, new) = (self.parent.inode, self.new_inode(NewKind::Directory, source));
        let tree = access
            .change(move |filesystem| async move { filesystem.create_detached(place, new).await })
            .await?;
        self.copy_xattrs(source, tree.inode).await?;
        self.listed.count(1, 0);
        if depth == Depth::Infinity {
            self.fill_tree(Directory::new(tree.inode, source, None)).await?;
        }
        Ok(tree)
    }

    /// Copies as many entries as fit in one command into the directory `to`. Adds each subdirectory and its copy to `left`, to be
    /// filled later.
    async fn copy_batch(
        &self,
        entries: impl Iterator<Item = DirectoryEntry>,
        to: InodeNumber,
        left: &mut Vec<Directory>,
    ) -> Result<(), CallError> {
        let (mut operations, mut made, mut bytes) = (Vec::new(), Vec::new(), 0);
        for entry in entries {
            let Some(source) = entry.attributes else { continue };
            let create = |inode| Operation::Create {
                parent: Target::Inode(to),
                name: entry.name,
                inode,
                existing: IfExists::Refuse,
            };
            if source.kind == FileKind::File {
                bytes += source.size;
            }
            made.push((self.begin_copy(&mut operations, &source, create).await?, source));
            if operations.len() >= OPERATIONS_MAX || bytes >= COMMAND_BYTES_MAX {
                break;
            }
        }
        if operations.is_empty() {
            return Ok(());
        }
        let outcome = self.apply(operations).await?;
        self.listed.count(made.len() as u64, bytes);
        for (index, source) in made {
            let copy = self.finish_copy(&source, &outcome, index).await?;
            if source.kind == FileKind::Directory {
                left.push(Directory::new(copy, &source, None));
            }
        }
        Ok(())
    }
}

/// A copy keeps the permissions, the ACLs and the `user.` extended attributes. A file also keeps its modification time.
impl Copier for Running {
    type Error = ApiError;

    const ALLOWS_TRUNCATION: bool = true;
    const DIRECTORIES_MAX: usize = 1;

    async fn fill(&self, directory: Directory) -> Result<Vec<Directory>, ApiError> {
        let (access, from) = (self.access(), directory.wanted.inode);
        let lost = || removed_meanwhile("a subdirectory of the source");
        let (mut entries, mut left) = (Entries::of(from), Vec::new());
        while let Some(page) = if_present(entries.next_page(access).await)?.ok_or_else(lost)? {
            let mut page = page.into_iter();
            while page.len() > 0 {
                self.copy_batch(&mut page, directory.place, &mut left).await?;
            }
        }
        // A removed directory is emptied gradually. If this one is still linked, its listing was complete.
        if fs_result(access.attributes(from).await)?.map_or(0, |found| found.links) == 0 {
            return Err(lost());
        }
        Ok(left)
    }

    fn access(&self) -> &Access {
        &self.call.access
    }

    async fn apply(&self, operations: Vec<Operation>) -> Result<Outcome, CallError> {
        self.call.access.apply(operations).await
    }

    fn new_inode(&self, kind: NewKind, source: &Attributes) -> NewInode {
        NewInode {
            kind,
            mode: source.mode & 0o777,
            uid: self.parent.uid,
            gid: self.parent.gid,
        }
    }

    fn final_attributes(&self, source: &Attributes, copy: Target) -> Option<Operation> {
        let changes = AttributeChanges {
            mtime: Some(SetTime::At(source.mtime)),
            ..AttributeChanges::default()
        };
        (source.kind == FileKind::File).then_some(Operation::SetAttributes { inode: copy, changes })
    }

    fn select_xattrs(&self, source: &Attributes, xattrs: &mut Xattrs) {
        xattrs.retain(|(name, _)| is_unprivileged_xattr(name));
        for kind in [AclKind::Default, AclKind::Access] {
            let inherited = self.inherited_acl(source, xattrs, kind);
            xattrs.extend(inherited.map(|list| (kind.name(), list.encode())));
        }
    }
}

/// Creates the 409 for a source that was removed during the copy.
fn removed_meanwhile(what: &str) -> ApiError {
    let message = format!("{what} was removed or replaced while it was being copied; no copy was created");
    ApiError::conflict("removed_meanwhile", message)
}
