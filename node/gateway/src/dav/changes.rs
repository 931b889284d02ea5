//! MKCOL, DELETE and COPY, and the headers of MOVE. Each of the first two is a single atomic command,
//! regardless of the size of the directory, unless a checked user removes a tree.
//!
//! COPY transfers no file data: the copy shares the source's chunks, so a tree takes a few commands per
//! hundred files. The copy is built detached from the namespace and linked in by the last command. It
//! therefore appears atomically, and is cleaned up automatically if the node fails. Copying continues if the
//! client disconnects; `GET /status` lists the copies in progress.
//!
//! A copied tree is not a point-in-time snapshot: each directory is copied as it was when it was read. The
//! copy fails if the tree or one of its directories is removed in the meantime.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use quorumfs_api::files::{MODE_HEADER, OWNER_HEADER};
use quorumfs_fs::{Destination, Detached, NewFile};
use quorumfs_proto::command::{AttributeChanges, IfExists, NewInode, NewKind, SetTime, Target};
use quorumfs_proto::object::{ObjectChange, ObjectDetail, ObjectLookup};
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::query::DirectoryEntry;
use quorumfs_proto::rules::team::Permissions;
use quorumfs_proto::scope::Owner;
use quorumfs_proto::upload_modes::{TEAM_UMASK, mode_of_copy};
use quorumfs_proto::{Acl, AclKind, Attributes, FileKind, FsError, InodeNumber, Name, Operation, Outcome};

use super::resource::{Resource, destination};
use super::syntax::headers::{Depth, overwrite};
use super::unfinished::{Mark, is_unfinished};
use super::{Call, bad_header};
use crate::files::access::{
    ATTEMPTS_MAX, Access, OpenFile, Unlinked, Xattrs, changed_each_time, fs_result, if_present, is_outdated,
    unless_outdated,
};
use crate::files::conditional::{Entry, Guard, Version};
use crate::files::copying::{
    COMMAND_BYTES_MAX, Copier, CopyProgress, Directory, OPERATIONS_MAX, is_unprivileged_xattr, share_range,
};
use crate::files::entries::Entries;
use crate::files::error::{ApiError, CallError, ErrorCode};
use crate::files::locate::display_names;
use crate::files::omitted::{Omitted, would_lose_excluded};
use crate::files::originals::Originals;
use crate::files::teams::{Arrival, acl_among, replace_acls};
use crate::files::tree_permissions::to_the_end;
use crate::rest::upload::client_mode;
use quorumfs_proto::permissions::READ;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transfer {
    Move,
    Copy,
}

/// The source and destination of a MOVE or COPY, which are resolved again for each attempt.
#[derive(Clone, Debug)]
pub(super) struct SourceAndDestination {
    pub(super) from: Resource,
    pub(super) to: Resource,
    /// Whether an existing destination may be replaced.
    pub(super) may_replace: bool,
    /// Whether a move ignores the WebDAV locks in its source.
    pub(super) overrides_locks: bool,
}

/// What a copy keeps of its source, besides the data and the `user.` attributes.
pub(super) enum Keeping {
    /// The permissions and the ACLs, but not the owner.
    Permissions,
    /// What the folder leaves of them into which a person puts it.
    Adapted(Arrival),
    /// All that a rename would keep.
    Everything,
}

impl Call {
    pub(super) async fn mkcol(
        mut self,
        resource: Resource,
        owner: Option<Owner>,
        body: &[u8],
    ) -> Result<Response, ApiError> {
        if !body.is_empty() {
            let message = "MKCOL with a request body is not supported";
            return Err(ErrorCode::Body.because(message));
        }
        if resource.found.is_some() {
            return Err(exists_already(&resource.names));
        }
        let (entry, parent) = self.entry(&resource).await?;
        self.access.caller.rights.owner = owner.or(self.access.caller.rights.owner);
        let mode = client_mode(&self.headers)?;
        let confirmation = owner.map(|owner| [(OWNER_HEADER, owner.to_string())]);
        let guard = self.guard(&resource).await?;
        let required = guard.requirements(&entry, PathUse::Adds)?;
        let made = self
            .access
            .create(&parent, &entry.path, NewKind::Directory, mode, required);
        match fs_result(made.await)? {
            Ok(made) => Ok((
                StatusCode::CREATED,
                confirmation,
                [(MODE_HEADER, format!("{:03o}", made.mode))],
            )
                .into_response()),
            Err(FsError::Exists) => Err(exists_already(&resource.names)),
            Err(other) => Err(other.into()),
        }
    }

    pub(super) async fn delete(self, mut resource: Resource) -> Result<Response, ApiError> {
        for _ in 0..ATTEMPTS_MAX {
            let kind = resource.of_any_kind()?.kind;
            if self.depth()? != Some(Depth::Infinity) && kind == FileKind::Directory {
                return Err(bad_header("Depth", "deleting a directory requires infinity"));
            }
            let (entry, _) = self.entry(&resource).await?;
            let guard = self.guard(&resource).await?;
            let mut operations = guard.requirements(&entry, PathUse::Removes)?;
            operations.push(entry.removal());
            match fs_result(self.access.apply(operations).await)? {
                Ok(_) => return Ok(StatusCode::NO_CONTENT.into_response()),
                Err(other) if is_outdated(other) => resource = self.resource(resource.names).await?,
                Err(other) => return Err(other.into()),
            }
        }
        Err(changed_each_time())
    }

    pub(super) async fn move_or_copy(self, from: Resource, transfer: Transfer) -> Result<Response, ApiError> {
        let to = destination(&self.headers)?.ok_or_else(|| bad_header("Destination", "it is missing"))?;
        let may_replace = match self.header("overwrite")? {
            None => true,
            Some(value) => overwrite(value).ok_or_else(|| bad_header("Overwrite", "expected T or F"))?,
        };
        if transfer == Transfer::Move && from.found.is_none() {
            Box::pin(self.finish_renaming_move(from, to)).await?;
            return Ok(StatusCode::CREATED.into_response());
        }
        let source = match transfer {
            Transfer::Move => from.of_any_kind()?,
            Transfer::Copy => from.existing()?,
        };
        let depth = self
            .depth()?
            .ok_or_else(|| bad_header("Depth", "expected 0 or infinity"))?;
        let is_permitted = match transfer {
            Transfer::Move => depth == Depth::Infinity,
            Transfer::Copy => depth != Depth::One,
        };
        if source.kind == FileKind::Directory && !is_permitted {
            return Err(bad_header(
                "Depth",
                "moving a directory requires infinity, and copying one requires 0 or infinity",
            ));
        }
        let to = self.resource(to).await?;
        reject_overlap(&from.names, &to.names)?;
        let mut omitted = Omitted::in_source(&self.access, source.inode).await?;
        if let Some(replaced) = &to.found
            && may_replace
            && source.inode.is_past()
        {
            let live = Omitted::of(&self.access, None).await?;
            if omitted.has_excluded(source.inode)
                || live.has_excluded(replaced.inode)
                || live.covers(&to.names)
            {
                return Err(would_lose_excluded(&to.names));
            }
        }
        omitted
            .hide_unlisted(&self.access, source.inode, &from.names)
            .await?;
        let excluded = omitted.headers(source.inode);
        let paths = SourceAndDestination {
            from,
            to,
            may_replace,
            overrides_locks: false,
        };
        let is_new = match transfer {
            Transfer::Move => self.move_to(paths).await?,
            Transfer::Copy => self.copy(paths, depth).await?,
        };
        Ok(if is_new {
            (StatusCode::CREATED, excluded).into_response()
        } else {
            StatusCode::NO_CONTENT.into_response()
        })
    }

    /// Performs the copy. Returns `true` if the destination did not exist before.
    async fn copy(self, paths: SourceAndDestination, depth: Depth) -> Result<bool, ApiError> {
        let keeping = self.keeping_of_copy(&paths).await?;
        to_the_end(self.copy_as(paths, depth, keeping, None)).await
    }

    pub(super) async fn keeping_of_copy(&self, paths: &SourceAndDestination) -> Result<Keeping, ApiError> {
        if self.access.caller.rights.reach.is_none() {
            return Ok(Keeping::Permissions);
        }
        let (_, parent) = self.entry(&paths.to).await?;
        let arrival = Arrival::of(&self.access, &paths.from.names, &paths.to.names, &parent).await?;
        Ok(arrival.map_or(Keeping::Permissions, Keeping::Adapted))
    }

    /// Like [`Call::copy`], in the present task. A move has what is copied recorded in `originals`.
    pub(super) async fn copy_as(
        self,
        paths: SourceAndDestination,
        depth: Depth,
        keeping: Keeping,
        originals: Option<Originals>,
    ) -> Result<bool, ApiError> {
        let listed = self.access.caller.service.copies.begin(
            &self.access.caller.rights,
            &paths.from.names,
            &paths.to.names,
        )?;
        let source = paths.from.of_any_kind()?.clone();
        self.access.require(&source, READ).await?;
        let (into, parent) = self.destination_entry(&paths).await?;
        self.access
            .decide(&[into.linking(Target::Created(0), IfExists::Refuse)])
            .await?;
        let default_acl = self.access.default_acl(&parent).await?;
        let running = Running {
            owner: self.access.owner_in(&parent),
            is_for_team: self.access.umask_in(&parent).await? == TEAM_UMASK,
            filling: self.access.clone().building(),
            call: self,
            listed,
            parent: parent.inode,
            default_acl,
            keeping,
            originals,
        };
        Box::pin(running.run(source, paths, depth)).await
    }

    /// Returns the destination and its parent. Fails with 412 if it exists and must not be overwritten.
    pub(super) async fn destination_entry(
        &self,
        paths: &SourceAndDestination,
    ) -> Result<(Entry, Attributes), ApiError> {
        let (into, parent) = self.entry(&paths.to).await?;
        if into.found.is_some() && !paths.may_replace {
            let message = format!("'{}' already exists", display_names(&into.path));
            Err(
                ApiError::new(StatusCode::PRECONDITION_FAILED, ErrorCode::Exists, message)
                    .hint("send Overwrite: T to replace it"),
            )
        } else {
            Ok((into, parent))
        }
    }

    pub(super) async fn resolve_again(&self, paths: &mut SourceAndDestination) -> Result<(), ApiError> {
        paths.from = self.resource(std::mem::take(&mut paths.from.names)).await?;
        paths.to = self.resource(std::mem::take(&mut paths.to.names)).await?;
        Ok(())
    }
}

/// Rejects a destination that is the source, its ancestor or its descendant, because one would destroy the
/// other.
fn reject_overlap(from: &[Name], to: &[Name]) -> Result<(), ApiError> {
    if !from.starts_with(to) && !to.starts_with(from) {
        return Ok(());
    }
    let message = format!(
        "cannot move or copy '{}' to '{}': the paths are the same, or one contains the other",
        display_names(from),
        display_names(to)
    );
    Err(ErrorCode::OntoItself.because(message))
}

fn exists_already(names: &[Name]) -> ApiError {
    let message = format!("'{}' already exists", display_names(names));
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, ErrorCode::Exists, message)
}

/// A copy in progress.
struct Running {
    call: Call,
    /// The access with which the copy is filled.
    filling: Access,
    listed: Arc<CopyProgress>,
    /// The destination's parent directory.
    parent: InodeNumber,
    /// The owner of the copies.
    owner: Owner,
    /// Whether `parent` is a team directory.
    is_for_team: bool,
    /// The default ACL of `parent`.
    default_acl: Option<Acl>,
    keeping: Keeping,
    originals: Option<Originals>,
}

/// A copy that has no name yet.
enum Unnamed {
    File(OpenFile, NewFile),
    Tree(Detached),
    /// A symbolic link or a special file. It has no data, so the command that names it also creates it.
    Special,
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
            FileKind::Directory => Unnamed::Tree(self.copy_tree(&source, depth).await?),
            FileKind::File => self.copy_file(&source).await?,
            _ => Unnamed::Special,
        };
        if let Unnamed::Tree(tree) = &copy
            && self.originals.is_some()
        {
            let mark = Mark::of_move(source.inode, &paths.to.names);
            mark.set(&call.access, tree.inode).await?;
        }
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
            let mut before = guard.preconditions(&from)?;
            if from.parent.is_past() {
                // A snapshot is immutable, and commands must not refer to its directories, so drop the
                // condition on the source.
                before.clear();
            } else {
                before.push(from.unchanged(Version::Any));
            }
            before.extend(requirements_of_destination(&guard, &into)?);
            if self.originals.is_some() {
                // This copy lacks the originals that the other request has removed meanwhile.
                if is_unfinished(&call.access, &paths.from, &paths.to).await? {
                    return Err(moved_meanwhile(&paths));
                }
                before.push(into.unchanged(Version::Any));
            }
            // Linking a file replaces anything but a directory by itself.
            if replaced
                .is_some_and(|found| found.kind == FileKind::Directory || source.kind != FileKind::File)
            {
                before.push(into.removal());
            }
            let named = match &copy {
                Unnamed::File(file, new) => {
                    let handle = file.handle;
                    let new = *new;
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
                    call.access
                        .link(Unlinked::File(handle), new, destination)
                        .await
                        .map(drop)
                }
                Unnamed::Tree(tree) => {
                    before.push(into.linking(Target::Inode(tree.inode), IfExists::Refuse));
                    call.access.apply(before).await.map(drop)
                }
                Unnamed::Special => self.copy_special(&source, &into, before).await,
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

    /// Creates the copy of a symbolic link or a special file as `into`, in one command with `operations`.
    async fn copy_special(
        &self,
        source: &Attributes,
        into: &Entry,
        mut operations: Vec<Operation>,
    ) -> Result<(), CallError> {
        let create = |inode| Operation::Create {
            parent: Target::Inode(into.parent),
            name: into.name(),
            inode,
            existing: IfExists::Refuse,
        };
        let index = self.begin_copy(&mut operations, source, create).await?;
        let outcome = self.call.access.apply(operations).await?;
        let copy = self.finish_copy(source, &outcome, index).await?;
        self.listed.count(1, 0);
        self.note_original(source, copy).await
    }

    /// Copies one consistent version of a file, retrying if it is modified.
    async fn copy_file(&self, source: &Attributes) -> Result<Unnamed, ApiError> {
        let access = &self.call.access;
        let NewInode { mode, uid, gid, .. } = self.new_inode(NewKind::File, source);
        let new = NewFile {
            mode,
            umask: 0,
            uid,
            gid,
        };
        for _ in 0..ATTEMPTS_MAX {
            let file = access.create_unnamed(new, Vec::new()).await?;
            let copy = file.attributes()?.inode;
            let before = access.attributes(source.inode).await?;
            share_range(access, source.inode, 0..before.size, copy).await?;
            let xattrs = access.xattrs(&before).await?;
            // Linking sets the mode, which must not widen the mask of the source's own ACL.
            let mode = match (
                &self.keeping,
                self.inherited_acl(&before, &xattrs, AclKind::Access),
            ) {
                (Keeping::Adapted(arrival), _) => self.adapted(arrival, &before, &xattrs).mode,
                (Keeping::Everything, _) => before.mode,
                (_, Some(list)) => list.merged_into(new.mode),
                (_, None) if has_acl(&xattrs, AclKind::Access) => source.mode & 0o777,
                (_, None) => new.mode,
            };
            self.set_xattrs(&before, xattrs, copy).await?;
            if access.attributes(source.inode).await?.content_version == before.content_version {
                self.listed.count(1, 0);
                self.note_original(&before, copy).await?;
                return Ok(Unnamed::File(file, NewFile { mode, ..new }));
            }
        }
        Err(ApiError::unavailable(
            "the file kept changing while it was being copied",
        ))
    }

    /// In a move, records that `source` has been copied, and gives `copy` its ETag and its headers for S3.
    async fn note_original(&self, source: &Attributes, copy: InodeNumber) -> Result<(), CallError> {
        let Some(originals) = &self.originals else {
            return Ok(());
        };
        originals.note(source, copy);
        if !matches!(source.kind, FileKind::File | FileKind::Directory) {
            return Ok(());
        }
        let detail = ObjectDetail {
            parts: true,
            extents: false,
        };
        let asked = self.filling.object_with(source.inode, Vec::new(), detail);
        let Some((lookup, _)) = if_present(Box::pin(asked).await)? else {
            return Ok(());
        };
        let ObjectLookup { found, parts, .. } = *lookup;
        // The record of a later version does not describe the copy.
        let found = found.filter(|found| {
            source.kind == FileKind::Directory || found.attributes.content_version == source.content_version
        });
        if let Some(record) = found.and_then(|found| found.record).map(Box::new) {
            let set = Operation::SetObject {
                inode: Target::Inode(copy),
                change: ObjectChange::Record { record, parts },
            };
            self.filling.apply_unchecked(vec![set]).await?;
        }
        Ok(())
    }

    /// Returns the permissions with which the copy of `source`, which has `xattrs`, arrives in a folder.
    fn adapted(&self, arrival: &Arrival, source: &Attributes, xattrs: &Xattrs) -> Permissions {
        let [access, default] = [AclKind::Access, AclKind::Default].map(|kind| acl_among(xattrs, kind));
        arrival.adapt(Permissions {
            owner: self.owner,
            ..Permissions::of(source, access, default)
        })
    }

    /// Returns the ACL that a copy inherits from the destination directory, unless `source` has its own among
    /// its `xattrs`.
    fn inherited_acl(&self, source: &Attributes, xattrs: &Xattrs, kind: AclKind) -> Option<Acl> {
        let default = self.default_acl.as_ref()?;
        match kind {
            _ if has_acl(xattrs, kind) => None,
            AclKind::Access => (source.kind != FileKind::Symlink).then(|| default.inherited(source.mode)),
            AclKind::Default => (source.kind == FileKind::Directory).then(|| default.clone()),
        }
    }

    /// Copies a directory, recursively if `depth` is infinity.
    async fn copy_tree(&self, source: &Attributes, depth: Depth) -> Result<Detached, ApiError> {
        let create = Operation::CreateDetached {
            parent: Target::Inode(self.parent),
            inode: self.new_inode(NewKind::Directory, source),
        };
        let (_, mut made) = self.call.access.apply_detached(vec![create]).await?;
        let tree = made.pop().ok_or(FsError::Io)?;
        // A setgid parent has passed on its group.
        if let Some(restoring) = self.final_attributes(source, Target::Inode(tree.inode)) {
            self.apply(vec![restoring]).await?;
        }
        self.copy_xattrs(source, tree.inode).await?;
        self.note_original(source, tree.inode).await?;
        self.listed.count(1, 0);
        if depth == Depth::Infinity {
            self.fill_tree(Directory::new(tree.inode, source, None)).await?;
        }
        Ok(tree)
    }

    /// Copies as many entries as fit in one command into the directory `to`. Adds each subdirectory and its
    /// copy to `left`, to be filled later.
    async fn copy_batch(
        &self,
        entries: impl Iterator<Item = DirectoryEntry>,
        to: InodeNumber,
        left: &mut Vec<Directory>,
    ) -> Result<(), CallError> {
        let mut operations = Vec::new();
        let mut made = Vec::new();
        let mut bytes = 0;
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
            self.note_original(&source, copy).await?;
            if source.kind == FileKind::Directory {
                left.push(Directory::new(copy, &source, None));
            }
        }
        Ok(())
    }
}

/// [`Keeping`] decides about a copy's permissions. A file keeps its modification time, and so does a moved
/// directory.
impl Copier for Running {
    type Error = ApiError;

    const ALLOWS_TRUNCATION: bool = true;
    const DIRECTORIES_MAX: usize = 1;

    async fn fill(&self, directory: Directory) -> Result<Vec<Directory>, ApiError> {
        let access = self.access();
        let from = directory.wanted.inode;
        let lost = || removed_meanwhile("a subdirectory of the source");
        let mut entries = Entries::of(from);
        let mut left = Vec::new();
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
        if self.originals.is_some() {
            let changes = AttributeChanges {
                mtime: Some(SetTime::At(directory.wanted.mtime)),
                ..AttributeChanges::default()
            };
            let inode = Target::Inode(directory.place);
            let set = Operation::SetAttributes { inode, changes };
            access.apply_unchecked(vec![set]).await?;
        }
        Ok(left)
    }

    fn access(&self) -> &Access {
        &self.filling
    }

    async fn apply(&self, operations: Vec<Operation>) -> Result<Outcome, CallError> {
        self.filling.apply(operations).await
    }

    fn new_inode(&self, kind: NewKind, source: &Attributes) -> NewInode {
        let Permissions { mode, owner, .. } = match &self.keeping {
            Keeping::Permissions => Permissions {
                mode: mode_of_copy(source.mode, self.is_for_team),
                owner: self.owner,
                ..Permissions::of(source, None, None)
            },
            // The ACLs follow while the copy has no name, and correct the mode.
            Keeping::Adapted(arrival) => self.adapted(arrival, source, &Vec::new()),
            Keeping::Everything => Permissions::of(source, None, None),
        };
        let Owner { uid, gid } = owner;
        NewInode { kind, mode, uid, gid }
    }

    fn final_attributes(&self, source: &Attributes, copy: Target) -> Option<Operation> {
        let keeps_all = matches!(self.keeping, Keeping::Everything);
        let changes = AttributeChanges {
            mode: (keeps_all && source.kind != FileKind::Symlink).then_some(source.mode),
            gid: keeps_all.then_some(source.gid),
            mtime: Some(SetTime::At(source.mtime)),
            ..AttributeChanges::default()
        };
        (keeps_all || source.kind == FileKind::File)
            .then_some(Operation::SetAttributes { inode: copy, changes })
    }

    fn select_xattrs(&self, source: &Attributes, xattrs: &mut Xattrs) {
        if matches!(self.keeping, Keeping::Everything) {
            return;
        }
        xattrs.retain(|(name, _)| is_unprivileged_xattr(name));
        if let Keeping::Adapted(arrival) = &self.keeping {
            let adapted = self.adapted(arrival, source, xattrs);
            if source.xattr_count > 0 || adapted.access.is_some() || adapted.default.is_some() {
                replace_acls(xattrs, &adapted);
            }
            return;
        }
        for kind in [AclKind::Default, AclKind::Access] {
            let inherited = self.inherited_acl(source, xattrs, kind);
            xattrs.extend(inherited.map(|list| (kind.name(), list.encode())));
        }
    }
}

fn has_acl(xattrs: &Xattrs, kind: AclKind) -> bool {
    xattrs.iter().any(|(name, _)| AclKind::of(name) == Some(kind))
}

/// Creates the 409 for a source that was removed during the copy.
fn removed_meanwhile(what: &str) -> ApiError {
    let message = format!("{what} was removed or replaced while it was being copied; no copy was created");
    ErrorCode::RemovedMeanwhile.because(message)
}

/// Creates the 409 for a move that another request for the same move has overtaken.
fn moved_meanwhile(paths: &SourceAndDestination) -> ApiError {
    let [from, to] = [&paths.from, &paths.to].map(|resource| display_names(&resource.names));
    ErrorCode::ChangedMeanwhile
        .because(format!("another request is already moving '/{from}' to '/{to}'"))
        .hint("repeat the move if the original does not disappear")
}

/// Returns the lock conditions for the destination. HTTP preconditions apply only to the source.
pub(super) fn requirements_of_destination(guard: &Guard, into: &Entry) -> Result<Vec<Operation>, ApiError> {
    let change = if into.found.is_some() {
        PathUse::Replaces
    } else {
        PathUse::Adds
    };
    guard.of_locks().requirements(into, change)
}
