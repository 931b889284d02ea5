//! Code shared by server-side copies and restores: cloning file data by sharing its chunks, and progress reporting.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use quorumfs_proto::command::{FileRange, NewKind, Privileges, Target};
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name, Operation, OperationResult, XattrName};
use serde::Serialize;
use utoipa::ToSchema;

use super::access::Access;
use super::error::{ApiError, CallError};
use super::locate::display_names;

/// The maximum number of concurrent copies. Each issues a long series of commands, which must not starve other clients.
const COPIES_MAX: usize = 16;
/// A batch is sent once it contains this many operations.
pub(super) const OPERATIONS_MAX: usize = 200;
/// A batch is sent once it clones this many bytes, which takes each node a few milliseconds.
pub(super) const COMMAND_BYTES_MAX: u64 = 64 << 20;

/// The copies in progress.
#[derive(Debug, Default)]
pub(super) struct RunningCopies {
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

/// A server-side copy or restore in progress.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct StatusCopy {
    /// The source path.
    from: String,
    /// The destination path. A copy appears there only when it is complete.
    to: String,
    /// The number of files and directories copied so far.
    entries: u64,
    /// The number of bytes copied so far.
    bytes: u64,
    /// The elapsed time, in seconds.
    seconds: u64,
}

impl RunningCopies {
    /// Registers a new copy. Fails with 503 if too many are running.
    pub(super) fn begin(self: &Arc<Self>, from: &[Name], to: &[Name]) -> Result<CopyProgress, ApiError> {
        let mut running = self.running.lock();
        if running.len() >= COPIES_MAX {
            return Err(ApiError::unavailable(format!(
                "this node is already running {COPIES_MAX} copies or restores"
            )));
        }
        let progress = Arc::new(Progress {
            from: from.to_vec(),
            to: to.to_vec(),
            began: Instant::now(),
            entries: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
        });
        let number = self.began.fetch_add(1, Ordering::Relaxed);
        running.insert(number, Arc::clone(&progress));
        Ok(CopyProgress {
            copies: Arc::clone(self),
            number,
            progress,
        })
    }

    /// Returns the running copies whose source and destination are both inside `directory`.
    pub(super) fn running(&self, directory: &[Name]) -> Vec<StatusCopy> {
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

/// Keeps a copy registered until dropped.
pub(super) struct CopyProgress {
    copies: Arc<RunningCopies>,
    number: u64,
    progress: Arc<Progress>,
}

impl CopyProgress {
    /// Adds to the progress counters.
    pub(super) fn count(&self, entries: u64, bytes: u64) {
        self.progress.entries.fetch_add(entries, Ordering::Relaxed);
        self.progress.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the numbers of entries and bytes copied so far.
    pub(super) fn done(&self) -> [u64; 2] {
        [&self.progress.entries, &self.progress.bytes].map(|count| count.load(Ordering::Relaxed))
    }
}

impl Drop for CopyProgress {
    fn drop(&mut self) {
        self.copies.running.lock().remove(&self.number);
    }
}

/// Whether an ordinary user may set this extended attribute: a `user.` attribute or an ACL.
pub(super) fn is_unprivileged_xattr(name: &XattrName) -> bool {
    name.as_bytes().starts_with(b"user.") || name.as_bytes().starts_with(b"system.")
}

/// Returns the type of inode to create for a copy of `source`.
pub(super) async fn kind_like(access: &Access, source: &Attributes) -> Result<NewKind, CallError> {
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

/// Clones the range `offset..size` of `from` into `to`, using as many commands as necessary.
pub(super) async fn share_rest(
    access: &Access,
    from: InodeNumber,
    to: InodeNumber,
    offset: u64,
    size: u64,
) -> Result<(), CallError> {
    share_range(access, from, offset..size, to, offset).await
}

/// Like [`share_rest`], but the clone of `range` begins at `to_offset`.
pub(super) async fn share_range(
    access: &Access,
    from: InodeNumber,
    range: Range<u64>,
    to: InodeNumber,
    to_offset: u64,
) -> Result<(), CallError> {
    let mut offset = range.start;
    while offset < range.end {
        let at = to_offset + (offset - range.start);
        let outcome = access
            .apply(vec![share_at(from, offset..range.end, Target::Inode(to), at)])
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
pub(super) fn processed(result: Option<&OperationResult>) -> u64 {
    match result {
        Some(OperationResult::Processed { bytes }) => *bytes,
        _ => 0,
    }
}

/// Returns the operation that clones the range `offset..end` of `from` into `to`.
pub(super) fn share(from: InodeNumber, to: Target, offset: u64, end: u64) -> Operation {
    share_at(from, offset..end, to, offset)
}

fn share_at(from: InodeNumber, range: Range<u64>, to: Target, to_offset: u64) -> Operation {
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
