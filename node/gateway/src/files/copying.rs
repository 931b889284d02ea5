//! What copies and restores have in common: they share content in place of moving it, and the node lists how far they are.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use quorumfs_proto::command::{FileRange, NewKind, Privileges, Target};
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name, Operation, OperationResult};
use serde::Serialize;
use utoipa::ToSchema;

use super::access::Access;
use super::error::{ApiError, CallError};
use super::locate::display_names;

/// Most copies at once. Each is a chain of commands, beside which others must get their turn.
const REPLICAS_MAX: usize = 16;
/// Operations after which a command is sent.
pub(super) const OPERATIONS_MAX: usize = 200;
/// Bytes of files after which a command is sent: some milliseconds of work on each node.
pub(super) const COMMAND_BYTES_MAX: u64 = 64 << 20;

/// The copies in progress.
#[derive(Debug, Default)]
pub(super) struct Replicas {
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

/// A copy of files in progress, or a restore.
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

impl Replicas {
    /// Lists a new copy; 503 if there are too many.
    pub(super) fn begin(self: &Arc<Self>, from: &[Name], to: &[Name]) -> Result<Listed, ApiError> {
        let mut running = self.running.lock();
        if running.len() >= REPLICAS_MAX {
            return Err(ApiError::unavailable(format!(
                "this node makes {REPLICAS_MAX} copies already"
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
        Ok(Listed {
            copies: Arc::clone(self),
            number,
            progress,
        })
    }

    /// Returns what is in progress within `directory`.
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

/// Keeps a copy in the list until it is dropped.
pub(super) struct Listed {
    copies: Arc<Replicas>,
    number: u64,
    progress: Arc<Progress>,
}

impl Listed {
    /// Adds to what is done.
    pub(super) fn count(&self, entries: u64, bytes: u64) {
        self.progress.entries.fetch_add(entries, Ordering::Relaxed);
        self.progress.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the entries and the bytes that are done.
    pub(super) fn done(&self) -> [u64; 2] {
        [&self.progress.entries, &self.progress.bytes].map(|count| count.load(Ordering::Relaxed))
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        self.copies.running.lock().remove(&self.number);
    }
}

/// Returns the kind of a new inode that is like `source`.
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

/// Shares the content of a file with another from `offset` on, as far as it has `size` bytes.
pub(super) async fn share_rest(
    access: &Access,
    from: InodeNumber,
    to: InodeNumber,
    mut offset: u64,
    size: u64,
) -> Result<(), CallError> {
    while offset < size {
        let outcome = access
            .together(vec![share(from, Target::Inode(to), offset, size)])
            .await?;
        match processed(outcome.results.first()) {
            // It has become shorter.
            0 => break,
            bytes => offset += bytes,
        }
    }
    Ok(())
}

/// Returns how many bytes an operation of [`share`] has shared.
pub(super) fn processed(result: Option<&OperationResult>) -> u64 {
    match result {
        Some(OperationResult::Processed { bytes }) => *bytes,
        _ => 0,
    }
}

/// Returns the operation by which `to` has the content of `from` between two offsets.
pub(super) fn share(from: InodeNumber, to: Target, offset: u64, end: u64) -> Operation {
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
