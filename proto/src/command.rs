//! Changes of metadata: one [`Command`] is one Raft log entry and takes effect as a whole or not at all.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::attributes::Timestamp;
use crate::chunk::{ChunkBody, Extent, NewChunk};
use crate::codec;
use crate::durability::{Durability, WriteBackSettings};
use crate::error::FsError;
use crate::ids::{InodeNumber, SessionId};
use crate::lease::Tenure;
use crate::limits;
use crate::lock::{Lock, LockAction};
use crate::name::{Name, XattrName};
use crate::path_lock::PathLockAction;
use crate::quota::QuotaLimits;
use crate::snapshot::SnapshotAction;

mod arguments;
mod concerned;
mod conditions;
mod new_inode;
mod piggyback;
mod signature;
mod space;
mod text;

pub use arguments::{
    AttributeChanges, FileRange, Held, IfExists, Privileges, RenameMode, SetTime, XattrMode,
};
pub use conditions::{Condition, SeenInode, SeenState};
pub use new_inode::{NewInode, NewKind};
pub use signature::{ContentUse, NameUse, Signature};

/// A short list of operations that take effect together, in order; if one is refused, none takes effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// Chunks that the operations name for the first time.
    pub chunks: Vec<NewChunk>,
    /// 1 to [`limits::COMMAND_OPERATIONS_MAX`] operations.
    pub operations: Vec<Operation>,
}

impl Command {
    /// Makes a command of one operation without content.
    pub fn single(operation: Operation) -> Command {
        Command {
            chunks: Vec::new(),
            operations: vec![operation],
        }
    }

    /// Checks every bound that can be checked without the filesystem's state. `session` is the sender.
    ///
    /// # Errors
    /// The [`FsError`] with which the command is refused.
    pub fn validate(&self, session: SessionId) -> Result<(), FsError> {
        if self.operations.is_empty()
            || self.operations.len() > limits::COMMAND_OPERATIONS_MAX
            || self.chunks.len() > limits::COMMAND_CHUNKS_MAX
        {
            return Err(FsError::InvalidArgument);
        }
        let stands_alone =
            |operation: &Operation| matches!(operation, Operation::Accessed { .. } | Operation::Snapshot(_));
        if self.operations.len() > 1 && self.operations.iter().any(stands_alone) {
            return Err(FsError::InvalidArgument);
        }
        let mut extents = 0;
        for operation in &self.operations {
            operation.validate()?;
            extents += operation.extents().len();
            if operation.locks().iter().any(|lock| lock.session != session) {
                return Err(FsError::InvalidArgument);
            }
        }
        if extents > limits::COMMAND_EXTENTS_MAX {
            return Err(FsError::InvalidArgument);
        }
        for chunk in &self.chunks {
            chunk.validate()?;
            if chunk.id.session != session {
                return Err(FsError::InvalidArgument);
            }
        }
        let covers = |chunk: &NewChunk, extent: &Extent| {
            chunk.id == extent.chunk
                && u64::from(extent.chunk_offset) + u64::from(extent.length) <= u64::from(chunk.length)
        };
        // An extent may only refer to a chunk that the same command brings: its bounds are checked against nothing else.
        for extent in self.operations.iter().flat_map(|operation| operation.extents()) {
            if !self.chunks.iter().any(|chunk| covers(chunk, extent)) {
                return Err(FsError::InvalidArgument);
            }
        }
        for chunk in &self.chunks {
            let named = self
                .operations
                .iter()
                .flat_map(|o| o.extents())
                .any(|extent| extent.chunk == chunk.id);
            if !named {
                return Err(FsError::InvalidArgument);
            }
        }
        Ok(())
    }

    /// Checks that the entry of the log fits a message to the followers. Edges call it when a command arrives; `apply`,
    /// which calls [`Command::validate`], does not: a command that is in the log was accepted.
    ///
    /// # Errors
    /// The [`FsError`] with which the command is refused.
    pub fn validate_bytes(&self) -> Result<(), FsError> {
        if self.inline_bytes() > limits::COMMAND_INLINE_BYTES_MAX
            || codec::encoded_bytes(self) > limits::COMMAND_BYTES_MAX
        {
            return Err(FsError::TooBig);
        }
        Ok(())
    }

    /// Returns the number of bytes of content inside the command.
    pub fn inline_bytes(&self) -> usize {
        let inline = |chunk: &NewChunk| match &chunk.body {
            ChunkBody::Inline(bytes) => bytes.len(),
            ChunkBody::Stored => 0,
        };
        self.chunks.iter().map(inline).sum()
    }
}

/// The inode that an operation refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// An inode that exists.
    Inode(InodeNumber),
    /// The inode that the operation with this index in the same command created (or found).
    Created(u16),
}

impl Target {
    /// Returns the number of the inode; `None` if only the command itself makes or finds it.
    pub fn number(self) -> Option<InodeNumber> {
        match self {
            Target::Inode(inode) => Some(inode),
            Target::Created(_) => None,
        }
    }
}

/// One change. The order of the variants is part of the encoding: append, never reorder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Creates an inode and names it. Answers [`crate::outcome::OperationResult::Entry`].
    Create {
        /// The directory that has the name.
        parent: Target,
        /// The entry's name.
        name: Name,
        /// The new inode.
        inode: NewInode,
        /// What happens if the name exists.
        existing: IfExists,
    },
    /// Creates a regular file without a name. The session holds it open until it ends or releases it (O_TMPFILE, and
    /// REST uploads in progress). Answers `Entry`.
    CreateUnlinked {
        /// The new inode; its kind must be [`NewKind::File`].
        inode: NewInode,
    },
    /// Adds a name to an inode (link(2)). The first name of a `CreateUnlinked` inode is given this way. Answers
    /// `Entry`.
    Link {
        /// The inode; not a directory.
        inode: Target,
        /// The directory that has the name.
        parent: Target,
        /// The new name.
        name: Name,
        /// What happens if the name exists: here [`IfExists::Open`] means that a file of that name is replaced, as by
        /// rename(2).
        existing: IfExists,
    },
    /// Removes a name of a file (unlink(2)). Answers `Removed`.
    Unlink {
        /// The directory that has the name.
        parent: Target,
        /// Name of the entry.
        name: Name,
        /// Whether the sending session has the inode open, so that it must be kept.
        held: Held,
    },
    /// Removes an empty directory (rmdir(2)). Answers `Removed`.
    RemoveDirectory {
        /// The parent directory.
        parent: Target,
        /// The directory's name.
        name: Name,
    },
    /// Renames or exchanges, as renameat2(2). Answers `Renamed`.
    Rename {
        /// The present directory.
        from_parent: Target,
        /// The present name.
        from_name: Name,
        /// The new directory.
        to_parent: Target,
        /// The new name.
        to_name: Name,
        /// What happens if the new name exists.
        mode: RenameMode,
        /// Whether the sending session has the replaced inode open.
        held: Held,
    },
    /// Changes attributes and size. Answers `Entry`.
    SetAttributes {
        /// The inode to change.
        inode: Target,
        /// The attributes to change.
        changes: AttributeChanges,
    },
    /// Writes extents of this command's chunks to a file. The size becomes max(size, end of the last extent). Answers
    /// `Entry`.
    Write {
        /// The file to change.
        inode: Target,
        /// The extents. Where they overlap, the later one counts.
        extents: Vec<Extent>,
        /// Time of the program's write, which becomes mtime; `None` leaves mtime as it is (a `utimens` came after the
        /// write).
        mtime: Option<Timestamp>,
        /// Whether set-user-id, set-group-id and `security.capability` are dropped, as by a write of an unprivileged
        /// program.
        privileges: Privileges,
    },
    /// Adds extents at the end that the file has when the command is applied; their `file_offset`s count from that end.
    /// Answers `Appended`.
    Append {
        /// The file to change.
        inode: Target,
        /// The extents to add.
        extents: Vec<Extent>,
        /// What happens to privileges, as for `Write`.
        privileges: Privileges,
    },
    /// Sets an extended attribute (setxattr(2)). Answers `Entry`.
    SetXattr {
        /// The inode to change.
        inode: Target,
        /// The attribute's name.
        name: XattrName,
        /// The value: at most [`limits::XATTR_VALUE_BYTES_MAX`] bytes.
        value: Bytes,
        /// What happens if the attribute exists, or does not.
        mode: XattrMode,
    },
    /// Removes an extended attribute (removexattr(2)). Answers `Entry`.
    RemoveXattr {
        /// The inode to change.
        inode: Target,
        /// The attribute's name.
        name: XattrName,
    },
    /// States that this session does not, or no longer, have these unlinked inodes open. Answers `Done`.
    ReleaseUnlinked {
        /// The inodes. Unknown numbers are ignored.
        inodes: Vec<InodeNumber>,
    },
    /// Takes, gives up or states locks on a file. Answers `Locks`.
    Locks {
        /// The file.
        inode: InodeNumber,
        /// The action.
        action: LockAction,
    },
    /// States that the session has shown the effect of the next operation to its programs before, under write leases. The
    /// next operation creates, links, removes or renames, or changes attributes other than the size. Answers `Done`.
    Deferred {
        /// When it took effect for the programs. It counts as that time, but not as later than the command.
        at: Timestamp,
        /// The number of the inode that a creation makes, from `ReserveInodes` (or `CreateUnlinked`, as earlier mounts have it);
        /// otherwise the inode to which the operation's (first) name refers. If it refers to another, which only happens after
        /// the leases have lapsed, the command is refused with [`FsError::Stale`].
        inode: InodeNumber,
        /// The inode to which the new name of a rename refers.
        other: Option<InodeNumber>,
    },
    /// Changes a range of a file as a whole, as fallocate(2) does. Answers `Processed`.
    Allocate {
        /// The file to change.
        inode: Target,
        /// The range.
        range: FileRange,
        /// Whether the range becomes a hole, which reads as zeros (FALLOC_FL_PUNCH_HOLE, FALLOC_FL_ZERO_RANGE).
        clears: bool,
        /// Whether a file that ends within the range is extended to its end (without FALLOC_FL_KEEP_SIZE).
        extends: bool,
        /// What happens to privileges, as for `Write`.
        privileges: Privileges,
    },
    /// Makes a range of a file share the content of another range (copy_file_range(2)). What lies beyond the end of the
    /// source is left out. Answers `Processed`.
    CopyRange {
        /// The file with the content; it may be in a snapshot.
        from: Target,
        /// The range of the content.
        range: FileRange,
        /// The file to change. In the same file the ranges must not overlap.
        to: Target,
        /// The offset of the copy.
        to_offset: u64,
        /// What happens to privileges, as for `Write`.
        privileges: Privileges,
    },
    /// States when files were read: sets atime where that is later, and nothing else. It is alone in its command. Answers
    /// `Done`.
    Accessed {
        /// The files with their times, at most [`limits::COMMAND_ACCESSED_MAX`]. Unknown ones are ignored.
        files: Vec<(InodeNumber, Timestamp)>,
    },
    /// Limits what a directory may hold, with everything below it. Answers `Done`.
    SetQuota {
        /// The directory.
        directory: InodeNumber,
        /// The limits; `None` removes the quota.
        limits: Option<QuotaLimits>,
    },
    /// Removes a name, whatever has it, with everything below it. What is below is freed in the steps that follow. Answers
    /// `Removed`.
    Remove {
        /// The directory that has the name.
        parent: Target,
        /// Name of the entry.
        name: Name,
    },
    /// Makes a directory that has no name yet, with the permissions and the quota that it would have in `parent`. The session
    /// holds it, fills it, and names it with `Link`; if the session ends, it is removed. Answers `Entry`.
    CreateDetached {
        /// The directory that is to have it.
        parent: Target,
        /// The new inode; its kind must be [`NewKind::Directory`].
        inode: NewInode,
    },
    /// Lets the command take effect only if a condition is met. Answers `Done`.
    Require(Condition),
    /// Takes, extends or releases a lock on a path. Answers `Done`.
    LockPath {
        /// Names from the root.
        path: Vec<Name>,
        /// What is done.
        action: PathLockAction,
    },
    /// Changes the snapshots. It is alone in its command. Answers `Snapshot`, or `Done` for a schedule.
    Snapshot(SnapshotAction),
    /// Takes inode numbers that the cluster will not give out again, for creations that are held back. They outlast the
    /// session. Answers `Reserved`.
    ReserveInodes {
        /// How many: 1 to [`limits::RESERVED_INODES_MAX`].
        count: u32,
    },
    /// What earlier versions send in place of [`Operation::DeferredWrite`]. Answers `Done`.
    DeferredWriteV1 {
        /// The file.
        inode: InodeNumber,
        /// The version of its content over which they were written. If it has another, which only happens after the leases have
        /// lapsed, the command is refused with [`FsError::Stale`]: the newer content stays.
        content_version: u64,
    },
    /// Sets the durability of mounts that do not choose one. Answers `Done`.
    SetDurability(Durability),
    /// Like [`Operation::Deferred`], before a change of mode, owner or group. If the inode has other permissions than those on which it
    /// was decided, which only happens after the leases have lapsed, the command is refused with [`FsError::Stale`]. Answers `Done`.
    DeferredPermissions {
        /// As for `Deferred`.
        at: Timestamp,
        /// The inode.
        inode: InodeNumber,
        /// Its mode before. The bits above 0o777 do not count: the sender's own writes take them away.
        mode: u16,
        /// Its owner before.
        uid: u32,
        /// Its group before.
        gid: u32,
    },
    /// Like [`Operation::Deferred`], before an operation that removes a name: unlink, rmdir or rename. If the change is late and an inode
    /// is no longer as the sender saw it, the command is rejected with [`FsError::Stale`]. Responds with `Done`.
    DeferredRemoval {
        /// As for `Deferred`.
        at: Timestamp,
        /// As for `Deferred`.
        inode: InodeNumber,
        /// As for `Deferred`.
        other: Option<InodeNumber>,
        /// The tenure in which the change was made. Within it the inode may differ: a program elsewhere that still has a removed file
        /// open may write to it, as on a local filesystem.
        tenure: Tenure,
        /// The inodes that it removes or replaces, and the files that it moves.
        seen: Vec<SeenState>,
    },
    /// States that the next operation writes data that was queued under write leases. If it is late and the file is no longer as the
    /// sender saw it, the command is rejected with [`FsError::Stale`]: the newer data stays. Responds with `Done`.
    DeferredWrite {
        /// The file.
        inode: InodeNumber,
        /// The tenure in which the data was queued.
        tenure: Tenure,
        /// The version of the content over which it was written.
        content_version: u64,
        /// Whether the file must have a name before this command, so that closed data does not vanish with a file that another
        /// session has removed.
        is_named: bool,
    },
    /// Records that the sender may hold write leases, so that a later leader waits for it. The leader appends this to the sender's
    /// command, and so it has no result.
    RecordWriteLeases {
        /// Inodes that exist before the command.
        inodes: Vec<InodeNumber>,
        /// The inodes of these kinds that the command creates are recorded too.
        new_kinds: Vec<crate::FileKind>,
    },
    /// Changes the given ones of the [`WriteBackSettings`]. Responds with `Done`.
    SetWriteBack {
        /// The eviction time, within [`WriteBackSettings::EVICTION_S`].
        eviction_s: Option<u32>,
        /// Whether appends may be deferred.
        defers_appends: Option<bool>,
    },
}

impl Operation {
    /// Returns the extents of content in the operation.
    pub fn extents(&self) -> &[Extent] {
        match self {
            Operation::Write { extents, .. } | Operation::Append { extents, .. } => extents,
            _ => &[],
        }
    }

    /// Returns the locks that the operation takes or states.
    fn locks(&self) -> &[Lock] {
        match self {
            Operation::Locks { action, .. } => match action {
                LockAction::Take { lock, .. } | LockAction::StopWaiting { lock } => {
                    std::slice::from_ref(lock)
                }
                LockAction::State { locks } => locks,
                LockAction::Release { .. } => &[],
            },
            _ => &[],
        }
    }

    fn validate(&self) -> Result<(), FsError> {
        for extent in self.extents() {
            extent.validate()?;
        }
        match self {
            Operation::SetXattr { value, .. } if value.len() > limits::XATTR_VALUE_BYTES_MAX => {
                Err(FsError::TooBig)
            }
            Operation::SetAttributes { changes, .. }
                if changes.size.is_some_and(|s| s > limits::FILE_BYTES_MAX) =>
            {
                Err(FsError::FileTooLarge)
            }
            Operation::Create { inode, .. }
            | Operation::CreateUnlinked { inode }
            | Operation::CreateDetached { inode, .. }
                if inode.mode > 0o7777 =>
            {
                Err(FsError::InvalidArgument)
            }
            Operation::LockPath {
                action: PathLockAction::Take(lock),
                ..
            } if lock.owner.len() > limits::LOCK_OWNER_BYTES_MAX => Err(FsError::TooBig),
            Operation::Allocate { range, .. } | Operation::CopyRange { range, .. } => range.end().map(|_| ()),
            Operation::Accessed { files } if files.len() > limits::COMMAND_ACCESSED_MAX => {
                Err(FsError::InvalidArgument)
            }
            Operation::ReserveInodes { count } if !(1..=limits::RESERVED_INODES_MAX).contains(count) => {
                Err(FsError::InvalidArgument)
            }
            Operation::DeferredRemoval { seen, .. } if seen.len() > 2 => Err(FsError::InvalidArgument),
            Operation::RecordWriteLeases { inodes, new_kinds }
                if inodes.len() > limits::WRITE_LEASES_MAX || new_kinds.len() > 2 =>
            {
                Err(FsError::InvalidArgument)
            }
            Operation::SetWriteBack {
                eviction_s: Some(seconds),
                ..
            } if !WriteBackSettings::EVICTION_S.contains(seconds) => Err(FsError::InvalidArgument),
            Operation::Locks { .. } if self.locks().len() > 2 * limits::FILE_LOCKS_MAX => {
                Err(FsError::NoLocks)
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
