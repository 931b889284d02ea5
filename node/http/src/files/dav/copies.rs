//! COPY.
//!
//! No content is moved: a copy shares the chunks of its source, so that a tree takes some commands for each hundred files. It is made
//! without a name, and gets that with the last command. So it appears as a whole, or not at all, and goes by itself if the node does.
//! It goes on when the client is gone; `GET /status` lists those in progress.
//!
//! A copy of a tree is no picture of one moment: it has each directory as it was when it was read. If the tree, or a directory in it, is
//! removed meanwhile, there is no copy.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use quorumfs_client::Client;
use quorumfs_fs::{Apart, Destination, NewFile};
use quorumfs_node_dav::headers::Depth;
use quorumfs_proto::command::{
    AttributeChanges, FileRange, IfExists, NewInode, NewKind, Privileges, SetTime, Target, XattrMode,
};
use quorumfs_proto::query::DirectoryEntry;
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Name, Operation, OperationResult};
use serde::Serialize;
use utoipa::ToSchema;

use super::super::access::{OpenFile, verdict};
use super::super::error::ApiError;
use super::super::guard::{Version, needs_newer_nodes};
use super::super::locate::display_names;
use super::Call;
use super::changes::{Places, changed_each_time, is_outdated, removal};

/// Most copies at once. Each is a chain of commands, beside which others must get their turn.
const COPIES_MAX: usize = 16;
/// Operations after which a command is sent.
const OPERATIONS_MAX: usize = 200;
/// Bytes of files after which a command is sent: some milliseconds of work on each node.
const COMMAND_BYTES_MAX: u64 = 64 << 20;
/// Attempts if a file is written while it is copied, or others change the names.
const ATTEMPTS_MAX: usize = 20;

/// The copies in progress.
#[derive(Debug, Default)]
pub(in super::super) struct Copies {
    running: Mutex<BTreeMap<u64, Arc<Progress>>>,
    began: AtomicU64,
}

#[derive(Debug)]
struct Progress {
    from: Vec<Name>,
    to: Vec<Name>,
    began: Instant,
    entries: AtomicU64,
    bytes: AtomicU64,
}

/// A copy of files in progress.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct StatusCopy {
    /// The path that is copied.
    from: String,
    /// The path of the copy, which appears when it is complete.
    to: String,
    /// Files and directories so far.
    entries: u64,
    /// Bytes of files so far.
    bytes: u64,
    /// Seconds since it began.
    seconds: u64,
}

impl Copies {
    /// Returns what is in progress within `directory`.
    pub(in super::super) fn running(&self, directory: &[Name]) -> Vec<StatusCopy> {
        let running = self.running.lock();
        let status = |progress: &Arc<Progress>| StatusCopy {
            from: display_names(&progress.from),
            to: display_names(&progress.to),
            entries: progress.entries.load(Ordering::Relaxed),
            bytes: progress.bytes.load(Ordering::Relaxed),
            seconds: progress.began.elapsed().as_secs(),
        };
        running
            .values()
            .filter(|copy| copy.from.starts_with(directory) && copy.to.starts_with(directory))
            .map(status)
            .collect()
    }
}

/// Removes a copy from the list when it ends.
struct Running {
    call: Arc<Call>,
    number: u64,
    progress: Arc<Progress>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.call.service.copies.running.lock().remove(&self.number);
    }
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
    Tree(Apart<Client>),
}

impl Call {
    /// Copies; returns whether the destination named nothing before.
    pub(super) async fn copy(self: Arc<Self>, places: Places, depth: Depth) -> Result<bool, ApiError> {
        let copies = &self.service.copies;
        let progress = Arc::new(Progress {
            from: places.from.names.clone(),
            to: places.to.names.clone(),
            began: Instant::now(),
            entries: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
        });
        let number = copies.began.fetch_add(1, Ordering::Relaxed);
        {
            let mut running = copies.running.lock();
            if running.len() >= COPIES_MAX {
                let message = format!("this node makes {COPIES_MAX} copies already");
                return Err(ApiError::unavailable(message));
            }
            running.insert(number, Arc::clone(&progress));
        }
        let running = Running {
            call: Arc::clone(&self),
            number,
            progress,
        };
        // A separate task: it goes on when the client is gone.
        let copied = quorumfs_tasks::spawn(async move { running.run(places, depth).await });
        copied
            .await
            .map_err(|error| ApiError::internal(format!("a copy failed: {error}")))?
    }
}

impl Running {
    async fn run(self, mut places: Places, depth: Depth) -> Result<bool, ApiError> {
        let call = &self.call;
        let source = places.from.existing()?.clone();
        call.destination_entry(&places).await?;
        let (_, parent) = call.entry(&places.to).await?;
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
            if call.access.has_conditions {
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
            self.copy_content(source.inode, copy, 0, before.size).await?;
            self.copy_attributes(&before, copy).await?;
            if access.attributes(source.inode).await?.content_version == before.content_version {
                self.progress.entries.fetch_add(1, Ordering::Relaxed);
                return Ok(Unnamed::File(file, new));
            }
        }
        Err(ApiError::unavailable(
            "the file was written during each attempt to copy it",
        ))
    }

    /// Shares the content of a file with another from `offset` on, as far as it has `size` bytes.
    async fn copy_content(
        &self,
        from: InodeNumber,
        to: InodeNumber,
        mut offset: u64,
        size: u64,
    ) -> Result<(), ApiError> {
        while offset < size {
            let share = share(from, Target::Inode(to), offset, size);
            let outcome = self.call.access.together(vec![share]).await?;
            let Some(OperationResult::Processed { bytes: 1.. }) = outcome.results.first() else {
                // It has become shorter.
                return Ok(());
            };
            offset += processed(outcome.results.first());
        }
        Ok(())
    }

    /// Copies what programs have set, and the access control lists.
    async fn copy_attributes(&self, source: &Attributes, to: InodeNumber) -> Result<(), ApiError> {
        if source.xattr_count == 0 {
            return Ok(());
        }
        let access = &self.call.access;
        let mut found = access.xattrs(source.inode).await?;
        found.retain(|(name, _)| {
            [&b"user."[..], b"system."]
                .iter()
                .any(|own| name.as_bytes().starts_with(own))
        });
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
        Ok(())
    }

    /// Copies a directory, with all below it unless `depth` says otherwise.
    async fn copy_tree(
        &self,
        source: &Attributes,
        parent: &Attributes,
        depth: Depth,
    ) -> Result<Apart<Client>, ApiError> {
        let access = &self.call.access;
        let (place, owner) = (parent.inode, (parent.uid, parent.gid));
        let new = new_inode(NewKind::Directory, source, owner);
        let tree = access
            .change(move |filesystem| async move { filesystem.create_apart(place, new).await })
            .await?;
        self.copy_attributes(source, tree.inode).await?;
        self.progress.entries.fetch_add(1, Ordering::Relaxed);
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
            let kind = match source.kind {
                FileKind::File => NewKind::File,
                FileKind::Directory => NewKind::Directory,
                FileKind::Symlink => {
                    let target = self.call.access.read_link(source.inode);
                    NewKind::Symlink(target.await?)
                }
                FileKind::Fifo => NewKind::Fifo,
                FileKind::Socket => NewKind::Socket,
                FileKind::CharacterDevice => NewKind::CharacterDevice(source.rdev),
                FileKind::BlockDevice => NewKind::BlockDevice(source.rdev),
            };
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
        self.progress
            .entries
            .fetch_add(made.len() as u64, Ordering::Relaxed);
        for (index, kind, source) in made {
            let Some(OperationResult::Entry { inode: copy, .. }) = outcome.results.get(index).cloned() else {
                return Err(ApiError::internal("the outcome of a creation has no entry"));
            };
            self.copy_attributes(&source, copy).await?;
            match kind {
                Made::Directory => left.push((source.inode, copy)),
                Made::File => {
                    let shared = processed(outcome.results.get(index + 1));
                    self.progress.bytes.fetch_add(source.size, Ordering::Relaxed);
                    // A command shares a bounded number of extents.
                    if shared < source.size {
                        self.copy_content(source.inode, copy, shared, source.size).await?;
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

fn processed(result: Option<&OperationResult>) -> u64 {
    match result {
        Some(OperationResult::Processed { bytes }) => *bytes,
        _ => 0,
    }
}

/// Returns the operation by which `to` has the content of `from` between two offsets.
fn share(from: InodeNumber, to: Target, offset: u64, end: u64) -> Operation {
    Operation::CopyRange {
        from: Target::Inode(from),
        range: FileRange {
            offset,
            // An empty range is none; beyond the end there is nothing.
            length: (end - offset).max(1),
        },
        to,
        to_offset: offset,
        privileges: Privileges::Keep,
    }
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
