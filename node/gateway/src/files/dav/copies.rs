//! COPY.
//!
//! No content is moved: a copy shares the chunks of its source, so that a tree takes some commands for each hundred files. It is made
//! without a name, and gets that with the last command. So it appears as a whole, or not at all, and goes by itself if the node does.
//! It goes on when the client is gone; `GET /status` lists those in progress.
//!
//! A copy of a tree is no picture of one moment: it has each directory as it was when it was read. If the tree, or a directory in it, is
//! removed meanwhile, there is no copy.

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

use super::super::access::{OpenFile, verdict};
use super::super::copying::{
    COMMAND_BYTES_MAX, Listed, OPERATIONS_MAX, kind_like, processed, share, share_rest,
};
use super::super::error::ApiError;
use super::super::guard::{Version, needs_newer_nodes};
use super::super::locate::display_names;
use super::Call;
use super::changes::{Places, changed_each_time, is_outdated, removal};

/// Attempts if a file is written while it is copied, or others change the names.
const ATTEMPTS_MAX: usize = 20;

/// A copy in progress.
struct Running {
    call: Arc<Call>,
    listed: Listed,
    /// The default access control list of the directory that gets the copy.
    default_acl: Option<Acl>,
}

/// What a command is about to make in a directory.
enum Made {
    Directory,
    File,
    Other,
}

/// A copy that has no name yet.
enum Unnamed {
    File(OpenFile, NewFile),
    Tree(Detached<Client>),
}

impl Call {
    /// Copies; returns whether the destination named nothing before.
    pub(super) async fn copy(self: Arc<Self>, places: Places, depth: Depth) -> Result<bool, ApiError> {
        let listed = self.service.copies.begin(&places.from.names, &places.to.names)?;
        let running = Running {
            call: self,
            listed,
            default_acl: None,
        };
        // A separate task: it goes on when the client is gone.
        let copied = quorumfs_runtime::spawn(async move { running.run(places, depth).await });
        copied
            .await
            .map_err(|error| ApiError::internal(format!("a copy failed: {error}")))?
    }
}

impl Running {
    async fn run(mut self, mut places: Places, depth: Depth) -> Result<bool, ApiError> {
        let call = &self.call;
        let source = places.from.existing()?.clone();
        call.destination_entry(&places).await?;
        let (_, parent) = call.entry(&places.to).await?;
        self.default_acl = call.access.default_acl(&parent).await?;
        let copy = match source.kind {
            FileKind::Directory if !call.access.has_conditions => {
                return Err(needs_newer_nodes("to copy a directory"));
            }
            FileKind::Directory => Unnamed::Tree(self.copy_tree(&source, &parent, depth).await?),
            FileKind::File => self.copy_file(&source, &parent).await?,
            _ => return Err(FsError::NotSupported.into()),
        };
        for _ in 0..ATTEMPTS_MAX {
            let (into, replaced) = call.destination_entry(&places).await?;
            let guard = call.guard(&places.from).await?;
            let (from, _) = call.entry(&places.from).await?;
            if from.found.as_ref().map(|found| found.inode) != Some(source.inode) {
                return Err(removed_meanwhile(&places.from.names));
            }
            let mut before = guard.preconditions(&call.access, &from)?;
            if from.parent.is_past() {
                // A snapshot stays as it was found, and no command may name its directories.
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
                    call.access.together(before).await.map(drop)
                }
            };
            match verdict(named)? {
                Ok(()) => {
                    if let Unnamed::Tree(tree) = copy {
                        tree.named();
                    }
                    return Ok(into.found.is_none());
                }
                Err(other) if is_outdated(other) => call.look_again(&mut places).await?,
                Err(other) => return Err(other.into()),
            }
        }
        Err(changed_each_time())
    }

    /// Copies a file in one version.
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
            "the file was written during each attempt to copy it",
        ))
    }

    /// Copies what programs have set, and the access control lists. A list that the source lacks is inherited from the destination;
    /// returns the access list if that was.
    async fn copy_attributes(&self, source: &Attributes, to: InodeNumber) -> Result<Option<Acl>, ApiError> {
        let access = &self.call.access;
        let mut found = match source.xattr_count {
            0 => Vec::new(),
            _ => access.xattrs(source.inode).await?,
        };
        found.retain(|(name, _)| {
            [&b"user."[..], b"system."]
                .iter()
                .any(|own| name.as_bytes().starts_with(own))
        });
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
        // Each may have 64 KiB, and a command not many of them.
        for (name, value) in found {
            let set = Operation::SetXattr {
                inode: Target::Inode(to),
                name,
                value,
                mode: XattrMode::Set,
            };
            access.together(vec![set]).await?;
        }
        Ok(inherited)
    }

    /// Copies a directory, with all below it unless `depth` says otherwise.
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
                let page = match verdict(access.list_directory(from, after).await)? {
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
            // A removed directory loses its entries one by one. This one had its name until now, so all were there.
            if verdict(access.attributes(from).await)?.map_or(0, |found| found.links) == 0 {
                return Err(removed_meanwhile(&[]));
            }
        }
        Ok(tree)
    }

    /// Copies entries into the directory `to`; adds directories to `left`.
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
                bytes += source.size;
            }
            let kind = match source.kind {
                FileKind::Directory => Made::Directory,
                FileKind::File => {
                    operations.push(written_at(copy, &source));
                    Made::File
                }
                _ => Made::Other,
            };
            made.push((usize::from(index), kind, source));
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
        made: Vec<(usize, Made, Attributes)>,
        left: &mut Vec<(InodeNumber, InodeNumber)>,
    ) -> Result<(), ApiError> {
        if operations.is_empty() {
            return Ok(());
        }
        let outcome = self.call.access.together(operations).await?;
        self.listed.count(made.len() as u64, 0);
        for (index, kind, source) in made {
            let Some(OperationResult::Entry { inode: copy, .. }) = outcome.results.get(index).cloned() else {
                return Err(ApiError::internal("the outcome of a creation has no entry"));
            };
            self.copy_attributes(&source, copy).await?;
            match kind {
                Made::Directory => left.push((source.inode, copy)),
                Made::File => {
                    let shared = processed(outcome.results.get(index + 1));
                    self.listed.count(0, source.size);
                    // A command shares a bounded number of extents.
                    if shared < source.size {
                        share_rest(&self.call.access, source.inode, copy, shared, source.size).await?;
                        let written = written_at(Target::Inode(copy), &source);
                        self.call.access.together(vec![written]).await?;
                    }
                }
                Made::Other => {}
            }
        }
        Ok(())
    }
}

/// Creates a 409: there is nothing whole to copy any more.
fn removed_meanwhile(path: &[Name]) -> ApiError {
    let what = match path.is_empty() {
        true => "a directory in it".to_string(),
        false => format!("'{}'", display_names(path)),
    };
    let message = format!("{what} was removed or replaced while it was copied; there is no copy");
    ApiError::conflict("removed_meanwhile", message)
}

/// Returns the operation that gives a copy the time at which its source was written.
fn written_at(copy: Target, source: &Attributes) -> Operation {
    let changes = AttributeChanges {
        mtime: Some(SetTime::At(source.mtime)),
        ..AttributeChanges::default()
    };
    Operation::SetAttributes { inode: copy, changes }
}

/// Returns an inode like `source`, which belongs to `owner`.
fn new_inode(kind: NewKind, source: &Attributes, (uid, gid): (u32, u32)) -> NewInode {
    NewInode {
        kind,
        mode: source.mode & 0o777,
        uid,
        gid,
    }
}
