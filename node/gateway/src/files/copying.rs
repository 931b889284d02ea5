//! Code shared by server-side copies and restores: copying trees, whose data is cloned by sharing its chunks,
//! and progress reporting.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use quorumfs_api::status::StatusCopy;
use quorumfs_proto::command::{FileRange, NewInode, NewKind, Privileges, Target, XattrMode};
use quorumfs_proto::{
    Attributes, FileKind, FsError, InodeNumber, Name, Operation, OperationResult, Outcome, XattrName,
};

use super::access::{Access, Xattrs};
use super::error::{ApiError, CallError};
use super::locate::display_names;
use super::pairs::Compared;
use super::rights::Rights;

/// The maximum number of concurrent copies. Each issues a long series of commands, which must not starve
/// other clients.
const COPIES_MAX: usize = 16;
/// A batch is sent once it contains this many operations.
pub(crate) const OPERATIONS_MAX: usize = 200;
/// A batch is sent once it clones this many bytes, which takes each node a few milliseconds.
pub(crate) const COMMAND_BYTES_MAX: u64 = 64 << 20;

/// The copies in progress.
#[derive(Debug, Default)]
pub(crate) struct RunningCopies(Mutex<Vec<Weak<CopyProgress>>>);

/// The progress of a copy, which is registered until this is dropped.
pub(crate) struct CopyProgress {
    from: Vec<Name>,
    to: Vec<Name>,
    rights: Rights,
    began: Instant,
    entries: AtomicU64,
    bytes: AtomicU64,
}

impl RunningCopies {
    /// Registers a new copy. Fails with 503 if too many are running.
    pub(crate) fn begin(
        &self,
        rights: &Rights,
        from: &[Name],
        to: &[Name],
    ) -> Result<Arc<CopyProgress>, ApiError> {
        let mut running = self.0.lock();
        running.retain(|copy| copy.strong_count() > 0);
        if running.len() >= COPIES_MAX {
            return Err(ApiError::unavailable(format!(
                "this node is already running {COPIES_MAX} copies or restores"
            )));
        }
        let progress = Arc::new(CopyProgress {
            from: from.to_vec(),
            to: to.to_vec(),
            rights: rights.clone(),
            began: Instant::now(),
            entries: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
        });
        running.push(Arc::downgrade(&progress));
        Ok(progress)
    }

    /// Returns the running copies whose source and destination are both inside `directory`, as far as a
    /// client with `rights` may know them.
    pub(crate) fn running(&self, rights: &Rights, directory: &[Name]) -> Vec<StatusCopy> {
        let running = self.0.lock();
        let status = |progress: Arc<CopyProgress>| StatusCopy {
            from: display_names(&progress.from),
            to: display_names(&progress.to),
            entries: progress.entries.load(Ordering::Relaxed),
            bytes: progress.bytes.load(Ordering::Relaxed),
            seconds: progress.began.elapsed().as_secs(),
        };
        running
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|copy| copy.from.starts_with(directory) && copy.to.starts_with(directory))
            .filter(|copy| rights.includes(&copy.rights))
            .map(status)
            .collect()
    }
}

impl CopyProgress {
    /// Adds to the progress counters.
    pub(crate) fn count(&self, entries: u64, bytes: u64) {
        self.entries.fetch_add(entries, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the numbers of entries and bytes copied so far.
    pub(crate) fn done(&self) -> [u64; 2] {
        [&self.entries, &self.bytes].map(|count| count.load(Ordering::Relaxed))
    }
}

/// A source directory, and the live inode that receives its entries.
pub(crate) type Directory = Compared<InodeNumber>;

/// Copies inodes in batches: [`Copier::begin_copy`] adds a copy to a command, and [`Copier::finish_copy`]
/// does what did not fit in it. An implementation decides what a copy keeps of its source.
pub(crate) trait Copier {
    type Error;

    /// Whether a source may become shorter while it is copied. If not, that is an error.
    const ALLOWS_TRUNCATION: bool;
    /// The number of directories that are filled concurrently.
    const DIRECTORIES_MAX: usize;

    fn access(&self) -> &Access;

    /// Sends one command.
    async fn apply(&self, operations: Vec<Operation>) -> Result<Outcome, CallError>;

    /// Returns the mode and owner with which a copy is created.
    fn new_inode(&self, kind: NewKind, source: &Attributes) -> NewInode;

    /// Returns the operation that sets the attributes of `copy` after its data has been written.
    fn final_attributes(&self, source: &Attributes, copy: Target) -> Option<Operation>;

    /// Selects the extended attributes of a copy, given those of `source`.
    fn select_xattrs(&self, source: &Attributes, xattrs: &mut Xattrs);

    /// Copies the entries of one directory, and returns the subdirectories that remain to be filled.
    async fn fill(&self, directory: Directory) -> Result<Vec<Directory>, Self::Error>;

    /// Fills `top` and all directories below it.
    async fn fill_tree(&self, top: Directory) -> Result<(), Self::Error> {
        let mut left = vec![top];
        let mut running = FuturesUnordered::new();
        loop {
            while running.len() < Self::DIRECTORIES_MAX
                && let Some(directory) = left.pop()
            {
                running.push(self.fill(directory));
            }
            match running.next().await {
                Some(below) => left.extend(below?),
                None => return Ok(()),
            }
        }
    }

    /// Adds the operations that copy `source`, without its entries, and returns the index of the first.
    /// `create` places the copy.
    async fn begin_copy(
        &self,
        operations: &mut Vec<Operation>,
        source: &Attributes,
        create: impl FnOnce(NewInode) -> Operation,
    ) -> Result<usize, CallError> {
        let index = operations.len();
        let kind = kind_like(self.access(), source).await?;
        let copy = Target::Created(index as u16);
        operations.push(create(self.new_inode(kind, source)));
        if source.kind == FileKind::File {
            operations.push(share(source.inode, 0..source.size, copy, 0));
        }
        operations.extend(self.final_attributes(source, copy));
        Ok(index)
    }

    /// Completes the copy that began at `index` of a command, and returns its inode.
    async fn finish_copy(
        &self,
        source: &Attributes,
        outcome: &Outcome,
        index: usize,
    ) -> Result<InodeNumber, CallError> {
        let Some(&OperationResult::Entry { inode, .. }) = outcome.results.get(index) else {
            return Err(CallError::Rejected(FsError::Io));
        };
        let copy = Target::Inode(inode);
        let mut shared = processed(outcome.results.get(index + 1));
        // A command shares a bounded number of extents.
        while source.kind == FileKind::File && shared < source.size {
            let mut rest = vec![share(source.inode, shared..source.size, copy, shared)];
            rest.extend(self.final_attributes(source, copy));
            match processed(self.apply(rest).await?.results.first()) {
                0 if Self::ALLOWS_TRUNCATION => break,
                0 => return Err(CallError::Rejected(FsError::Stale)),
                bytes => shared += bytes,
            }
        }
        self.copy_xattrs(source, inode).await?;
        Ok(inode)
    }

    async fn copy_xattrs(&self, source: &Attributes, to: InodeNumber) -> Result<(), CallError> {
        self.set_xattrs(source, self.access().xattrs(source).await?, to)
            .await
    }

    /// Like [`Copier::copy_xattrs`], for a caller that has already read the `xattrs` of `source`.
    async fn set_xattrs(
        &self,
        source: &Attributes,
        mut xattrs: Xattrs,
        to: InodeNumber,
    ) -> Result<(), CallError> {
        self.select_xattrs(source, &mut xattrs);
        // Send one command per attribute: a value can be 64 KiB, and the size of a command is limited.
        for (name, value) in xattrs {
            let set = Operation::SetXattr {
                inode: Target::Inode(to),
                name,
                value,
                mode: XattrMode::Set,
            };
            self.apply(vec![set]).await?;
        }
        Ok(())
    }
}

/// Whether an ordinary user may set this extended attribute: a `user.` attribute or an ACL.
pub(crate) fn is_unprivileged_xattr(name: &XattrName) -> bool {
    name.as_bytes().starts_with(b"user.") || name.as_bytes().starts_with(b"system.")
}

/// Returns the type of inode to create for a copy of `source`.
async fn kind_like(access: &Access, source: &Attributes) -> Result<NewKind, CallError> {
    Ok(match source.kind {
        FileKind::File => NewKind::File,
        FileKind::Directory => NewKind::Directory,
        FileKind::Symlink => NewKind::Symlink(access.read_link(source.inode).await?),
        FileKind::Fifo => NewKind::Fifo,
        FileKind::Socket => NewKind::Socket,
        FileKind::CharacterDevice => NewKind::CharacterDevice(source.rdev),
        FileKind::BlockDevice => NewKind::BlockDevice(source.rdev),
    })
}

/// Clones `range` of `from` to the beginning of `to`, using as many commands as necessary.
pub(crate) async fn share_range(
    access: &Access,
    from: InodeNumber,
    range: Range<u64>,
    to: InodeNumber,
) -> Result<(), CallError> {
    let mut offset = range.start;
    while offset < range.end {
        let at = offset - range.start;
        let outcome = access
            .apply(vec![share(from, offset..range.end, Target::Inode(to), at)])
            .await?;
        match processed(outcome.results.first()) {
            // The source was truncated.
            0 => break,
            bytes => offset += bytes,
        }
    }
    Ok(())
}

/// Returns the number of bytes that a [`share`] operation cloned.
pub(crate) fn processed(result: Option<&OperationResult>) -> u64 {
    match result {
        Some(OperationResult::Processed { bytes }) => *bytes,
        _ => 0,
    }
}

/// Returns the operation that clones `range` of `from` into `to`.
pub(crate) fn share(from: InodeNumber, range: Range<u64>, to: Target, to_offset: u64) -> Operation {
    Operation::CopyRange {
        from: Target::Inode(from),
        range: FileRange {
            offset: range.start,
            // An empty range is invalid, whereas a range past the end of the file simply copies nothing.
            length: (range.end - range.start).max(1),
        },
        to,
        to_offset,
        privileges: Privileges::Keep,
    }
}
