//! Metadata mutations. A [`Command`] is one Raft log entry and is applied atomically.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::access::{Access, AclDigest};
use crate::attributes::Timestamp;
use crate::chunk::{ChunkBody, Extent, NewChunk};
use crate::codec;
use crate::conflict::Seen;
use crate::durability::{Durability, WriteBackSettings};
use crate::error::FsError;
use crate::fate::{WITHDRAWALS_MAX, Withdrawal};
use crate::ids::{InodeNumber, SessionId};
use crate::lease::Tenure;
use crate::level;
use crate::limits;
use crate::lock::{Lock, LockAction, LockMode, LockOwner};
use crate::name::{Name, XattrName};
use crate::object::ObjectChange;
use crate::path_lock::PathLockAction;
use crate::quota::QuotaLimits;
use crate::settings::Setting;
use crate::snapshot::SnapshotAction;

mod arguments;
mod concerned;
mod conditions;
mod signature;
mod space;
mod text;

pub use arguments::{
    AttributeChanges, FileRange, IfExists, NewInode, NewKind, OpenBySender, Predecessor, Privileges,
    RenameMode, SetTime, XattrMode,
};
pub use conditions::{Condition, SeenInode, SeenState};
pub use signature::{ContentUse, NameUse, Signature};

/// A short list of operations that take effect together, in order; if one is rejected, none takes effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The chunks that the operations reference for the first time.
    pub chunks: Vec<NewChunk>,
    /// 1 to [`limits::COMMAND_OPERATIONS_MAX`] operations.
    pub operations: Vec<Operation>,
}

impl Command {
    /// Creates a command with one operation and no chunks.
    pub fn single(operation: Operation) -> Command {
        Command::of(vec![operation])
    }

    /// Creates a command that introduces no chunks.
    pub fn of(operations: Vec<Operation>) -> Command {
        Command {
            chunks: Vec::new(),
            operations,
        }
    }

    /// Checks every bound that can be checked without the filesystem's state. `session` is the sender.
    ///
    /// # Errors
    /// The [`FsError`] with which the command is rejected.
    pub fn validate(&self, session: SessionId) -> Result<(), FsError> {
        if self.operations.is_empty()
            || self.operations.len() > limits::COMMAND_OPERATIONS_MAX
            || self.chunks.len() > limits::COMMAND_CHUNKS_MAX
        {
            return Err(FsError::InvalidArgument);
        }
        if self.operations.len() > 1 && self.operations.iter().any(stands_alone) {
            return Err(FsError::InvalidArgument);
        }

        for operation in &self.operations {
            operation.validate()?;
            if operation
                .locks()
                .any(|lock| lock.session != session || lock.owner == LockOwner::Mark)
            {
                return Err(FsError::InvalidArgument);
            }
        }
        let extents = || self.operations.iter().flat_map(Operation::extents);
        if extents().count() > limits::COMMAND_EXTENTS_MAX {
            return Err(FsError::InvalidArgument);
        }
        for chunk in &self.chunks {
            chunk.validate()?;
            if chunk.id.session != session {
                return Err(FsError::InvalidArgument);
            }
        }
        // An extent may reference only a chunk of the same command, because its bounds are not checked
        // anywhere else.
        let is_covered = |extent| self.chunks.iter().any(|chunk| covers(chunk, extent));
        let is_used = |chunk: &NewChunk| extents().any(|extent| extent.chunk == chunk.id);
        if !extents().all(is_covered) || !self.chunks.iter().all(is_used) {
            return Err(FsError::InvalidArgument);
        }
        Ok(())
    }

    /// Checks that the command's log entry fits into a replication message. The API layer calls this on
    /// receipt. `apply` calls only [`Command::validate`], because a command that is in the log has already
    /// been accepted.
    ///
    /// # Errors
    /// The [`FsError`] with which the command is rejected.
    pub fn validate_bytes(&self) -> Result<(), FsError> {
        if self.inline_bytes() > limits::COMMAND_INLINE_BYTES_MAX
            || codec::encoded_bytes(self) > limits::COMMAND_BYTES_MAX
        {
            return Err(FsError::TooBig);
        }
        Ok(())
    }

    /// Returns the number of bytes of file data inside the command.
    pub fn inline_bytes(&self) -> usize {
        let inline = |chunk: &NewChunk| match &chunk.body {
            ChunkBody::Inline(bytes) => bytes.len(),
            ChunkBody::Stored => 0,
        };
        self.chunks.iter().map(inline).sum()
    }
}

/// Whether `operation` must be the only one in its command.
fn stands_alone(operation: &Operation) -> bool {
    matches!(
        operation,
        Operation::Accessed { .. }
            | Operation::Snapshot(_)
            | Operation::SortNames(_)
            | Operation::AdministerSnapshots(_)
    )
}

/// Whether `extent` references `chunk`, and lies within it.
fn covers(chunk: &NewChunk, extent: &Extent) -> bool {
    chunk.id == extent.chunk
        && u64::from(extent.chunk_offset) + u64::from(extent.length) <= u64::from(chunk.length)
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
    /// Returns the inode number, or `None` if it is known only once the command is applied.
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
    /// Creates an inode and names it. Returns [`crate::outcome::OperationResult::Entry`].
    Create {
        /// The parent directory.
        parent: Target,
        /// The entry's name.
        name: Name,
        /// The new inode.
        inode: NewInode,
        /// The behavior if the name exists.
        existing: IfExists,
    },
    /// Creates a regular file without a name. The session holds it open until it ends or releases it
    /// (O_TMPFILE, and REST uploads in progress). Returns `Entry`.
    CreateUnlinked {
        /// The new inode; its kind must be [`NewKind::File`].
        inode: NewInode,
    },
    /// Adds a name to an inode (link(2)). The first name of a `CreateUnlinked` inode is given this way.
    /// Returns `Entry`.
    Link {
        /// The inode to link. A directory is allowed only if the sender created it with `CreateDetached`.
        inode: Target,
        /// The parent directory.
        parent: Target,
        /// The new name.
        name: Name,
        /// The behavior if the name exists. Here [`IfExists::Open`] replaces the existing file, like
        /// rename(2).
        existing: IfExists,
    },
    /// Removes a name of a file (unlink(2)). Returns `Removed`.
    Unlink {
        /// The parent directory.
        parent: Target,
        /// Name of the entry.
        name: Name,
        /// Whether the sending session has the inode open, so that it must be kept.
        held: OpenBySender,
    },
    /// Removes an empty directory (rmdir(2)). Returns `Removed`.
    RemoveDirectory {
        /// The parent directory.
        parent: Target,
        /// The directory's name.
        name: Name,
    },
    /// Renames or exchanges, as renameat2(2). Returns `Renamed`.
    Rename {
        /// The source directory.
        from_parent: Target,
        /// The source name.
        from_name: Name,
        /// The new directory.
        to_parent: Target,
        /// The new name.
        to_name: Name,
        /// The behavior if the new name exists.
        mode: RenameMode,
        /// Whether the sending session has the replaced inode open.
        held: OpenBySender,
    },
    /// Changes attributes and size. Returns `Entry`.
    SetAttributes {
        /// The inode to change.
        inode: Target,
        /// The attributes to change.
        changes: AttributeChanges,
    },
    /// Writes extents of this command's chunks to a file. The size becomes max(size, end of the last extent).
    /// Returns `Entry`.
    Write {
        /// The file to change.
        inode: Target,
        /// The extents to write. Where they overlap, the later one wins.
        extents: Vec<Extent>,
        /// The time of the application's write, which becomes mtime. `None` keeps mtime, because `utimens`
        /// was called after the write.
        mtime: Option<Timestamp>,
        /// Whether setuid, setgid and `security.capability` are dropped, as by a write of an unprivileged
        /// process.
        privileges: Privileges,
    },
    /// Appends extents to a file. Each `file_offset` is relative to the file's size when the command is
    /// applied. Returns `Appended`.
    Append {
        /// The file to change.
        inode: Target,
        /// The extents to add.
        extents: Vec<Extent>,
        /// Whether privileges are dropped, as for `Write`.
        privileges: Privileges,
    },
    /// Sets an extended attribute (setxattr(2)). Returns `Entry`.
    SetXattr {
        /// The inode to change.
        inode: Target,
        /// The attribute's name.
        name: XattrName,
        /// The value: at most [`limits::XATTR_VALUE_BYTES_MAX`] bytes.
        value: Bytes,
        /// Whether the attribute is required to exist or to be absent.
        mode: XattrMode,
    },
    /// Removes an extended attribute (removexattr(2)). Returns `Entry`.
    RemoveXattr {
        /// The inode to change.
        inode: Target,
        /// The attribute's name.
        name: XattrName,
    },
    /// Declares that this session does not have these unlinked inodes open. Returns `Done`.
    ReleaseUnlinked {
        /// The inodes. Unknown numbers are ignored.
        inodes: Vec<InodeNumber>,
    },
    /// Acquires, releases or reports locks on a file. Returns `Locks`.
    Locks {
        /// The file.
        inode: InodeNumber,
        /// The action.
        action: LockAction,
    },
    /// Marks the next operation as deferred: the session has already made its effect visible to applications,
    /// under write leases. That operation creates, links, removes or renames, or changes attributes other
    /// than the size; from [`crate::level::TEAMS`] on, also extended ones. Returns `Done`.
    Deferred {
        /// The time at which applications saw the change. The operation uses this time, capped at the time of
        /// the command.
        at: Timestamp,
        /// For a creation, the new inode's number, obtained from `ReserveInodes` (older mounts use
        /// `CreateUnlinked`). Otherwise, the inode that the operation's first name must refer to. A mismatch,
        /// which is possible only after the leases were lost, fails the command with [`FsError::Stale`].
        inode: InodeNumber,
        /// The inode to which the new name of a rename refers.
        other: Option<InodeNumber>,
    },
    /// Reserves or clears a range of a file, like fallocate(2). Returns `Processed`.
    Allocate {
        /// The file to change.
        inode: Target,
        /// The range.
        range: FileRange,
        /// Whether the range becomes a hole, which reads as zeros (FALLOC_FL_PUNCH_HOLE,
        /// FALLOC_FL_ZERO_RANGE).
        clears: bool,
        /// Whether a file that ends within the range is extended to its end (without FALLOC_FL_KEEP_SIZE).
        extends: bool,
        /// Whether privileges are dropped, as for `Write`.
        privileges: Privileges,
    },
    /// Copies a range by sharing its chunks (copy_file_range(2)). The copy stops at the end of the source.
    /// Returns `Processed`.
    CopyRange {
        /// The source file, which may be in a snapshot.
        from: Target,
        /// The source range.
        range: FileRange,
        /// The file to change. In the same file the ranges must not overlap.
        to: Target,
        /// The offset of the copy.
        to_offset: u64,
        /// Whether privileges are dropped, as for `Write`.
        privileges: Privileges,
    },
    /// Advances the atime of files, and changes nothing else. Must be the only operation of its command.
    /// Returns `Done`.
    Accessed {
        /// The files with their times, at most [`limits::COMMAND_ACCESSED_MAX`]. Unknown ones are ignored.
        files: Vec<(InodeNumber, Timestamp)>,
    },
    /// Sets the quota of a directory tree. Returns `Done`.
    SetQuota {
        /// The directory.
        directory: InodeNumber,
        /// The limits; `None` removes the quota.
        limits: Option<QuotaLimits>,
    },
    /// Removes a file or an entire directory tree. The tree's contents are freed by later log entries.
    /// Returns `Removed`.
    Remove {
        /// The parent directory.
        parent: Target,
        /// Name of the entry.
        name: Name,
    },
    /// Creates an unnamed directory or file that inherits from `parent`. The session fills it and then names
    /// it with `Link`; it is removed if the session ends first. A directory counts towards the quota of
    /// `parent` immediately, and a file once it is linked. Until then, that quota limits the file together
    /// with its other unnamed files. Returns `Entry`.
    CreateDetached {
        /// The directory into which the inode will be linked.
        parent: Target,
        /// The new inode: a [`NewKind::Directory`], or from [`crate::level::RECORDS`] on a [`NewKind::File`].
        inode: NewInode,
    },
    /// Fails the command unless a condition holds. Returns `Done`.
    Require(Condition),
    /// Takes, extends or releases a lock on a path. Returns `Done`.
    LockPath {
        /// The path, as components from the root.
        path: Vec<Name>,
        /// The change to the lock.
        action: PathLockAction,
    },
    /// Creates or deletes a snapshot and returns `Snapshot`, or sets the schedule and returns `Done`. Must be
    /// the only operation of its command. Fails with [`FsError::NotPermitted`] if mounts are not allowed to
    /// take the action.
    Snapshot(SnapshotAction),
    /// Reserves inode numbers for deferred creations. They are never issued again, and stay valid after the
    /// session ends. Returns `Reserved`.
    ReserveInodes {
        /// How many: 1 to [`limits::RESERVED_INODES_MAX`].
        count: u32,
    },
    /// The predecessor of [`Operation::DeferredWrite`], sent by older mounts. Returns `Done`.
    DeferredWriteV1 {
        /// The file.
        inode: InodeNumber,
        /// The content version that the write was based on. A mismatch, which is possible only after the
        /// leases were lost, fails the command with [`FsError::Stale`], so the newer data is kept.
        content_version: u64,
    },
    /// Sets the durability of mounts that do not choose one. Returns `Done`.
    SetDurability(Durability),
    /// Like [`Operation::Deferred`], for a change of mode, owner or group. The command fails with
    /// [`FsError::Stale`] if the permissions are no longer those that the sender saw, which is possible only
    /// after the leases were lost. Returns `Done`.
    DeferredPermissions {
        /// As for `Deferred`.
        at: Timestamp,
        /// The inode.
        inode: InodeNumber,
        /// The expected mode. Bits above 0o777 are ignored, because the sender's own writes may clear them.
        mode: u16,
        /// The expected owner.
        uid: u32,
        /// The expected group.
        gid: u32,
    },
    /// Like [`Operation::Deferred`], before an operation that removes a name: unlink, rmdir or rename. If the
    /// change is late and an inode is no longer as the sender saw it, the command is rejected with
    /// [`FsError::Stale`]. Returns `Done`.
    DeferredRemovalV1 {
        /// As for `Deferred`.
        at: Timestamp,
        /// As for `Deferred`.
        inode: InodeNumber,
        /// As for `Deferred`.
        other: Option<InodeNumber>,
        /// The tenure in which the change was made. `seen` is not checked within that tenure, because a
        /// process on another mount may still write to a removed file that it has open, as on a local
        /// filesystem.
        tenure: Tenure,
        /// The inodes that the operation removes or replaces, and the files that it moves.
        seen: Vec<SeenState>,
    },
    /// Declares that the next operation writes data that was queued under write leases. If it is late and the
    /// file is no longer as the sender saw it, the command is rejected with [`FsError::Stale`]: the newer
    /// data stays. Returns `Done`.
    DeferredWrite {
        /// The file.
        inode: InodeNumber,
        /// The tenure in which the data was queued.
        tenure: Tenure,
        /// The content version that the write was based on.
        content_version: u64,
        /// Whether the file must have a name before this command, so that closed data does not vanish with a
        /// file that another session has removed.
        is_named: bool,
    },
    /// Records that the sender may hold write leases, so that a later leader waits for it. The leader appends
    /// this to the sender's command, and so it has no result.
    RecordWriteLeases {
        /// Inodes that exist before the command.
        inodes: Vec<InodeNumber>,
        /// The inodes of these kinds that the command creates are recorded too.
        new_kinds: Vec<crate::FileKind>,
    },
    /// Updates the [`WriteBackSettings`]; `None` keeps a setting. Returns `Done`.
    SetWriteBack {
        /// The eviction time, within [`WriteBackSettings::EVICTION_S`].
        eviction_s: Option<u32>,
        /// Whether appends may be deferred.
        defers_appends: Option<bool>,
    },
    /// Like [`Operation::Snapshot`], with the rights of an administrator.
    AdministerSnapshots(SnapshotAction),
    /// Records how S3 describes a file or directory. For a file, it must follow the last change to the data.
    /// Returns `Entry`.
    SetObject {
        /// The file or directory.
        inode: Target,
        /// What to record.
        change: ObjectChange,
    },
    /// Takes one step towards indexing a large directory by name. It has no effect on any other inode, or
    /// once the index is complete. It must be the only operation of its command. Returns `Done`.
    SortNames(InodeNumber),
    /// Takes over the locks that an expired session has on all of these files. Fails with [`FsError::Stale`],
    /// and takes over none, if another session has locked or written one of the files since. Returns `Done`.
    ReclaimLocks {
        /// The sender's previous session.
        from: SessionId,
        /// At most [`limits::RECLAIMED_FILES_MAX`] distinct files.
        inodes: Vec<InodeNumber>,
    },
    /// Like [`Operation::Write`], but first truncates the file to zero. The content version increases by
    /// exactly 1. Returns `Entry`.
    ReplaceContent {
        /// The file.
        inode: Target,
        /// The new content, which may be empty. Where extents overlap, the later one wins.
        extents: Vec<Extent>,
        /// The new mtime; `None` keeps it.
        mtime: Option<Timestamp>,
        /// Whether setuid and setgid are cleared.
        privileges: Privileges,
    },
    /// Sets whether mounts may defer the truncation of a file that is being rewritten. Returns `Done`.
    SetDefersRewrites(bool),
    /// Reports directories that were restored in their own place, as (original, copy). If an original is
    /// gone, its mount tokens and their quota move to the copy, unless that has tokens. Returns `Done`.
    RebindScopes(Vec<(InodeNumber, InodeNumber)>),
    /// Ends the scope that revoked mount tokens have left on a directory. Returns `Done`, or fails with
    /// `NotEmpty` if there still are tokens, and with `NoAttribute` if there is no scope.
    EndScope(InodeNumber),
    /// Sets whether anybody may read the objects of a directory over S3. Returns `Done`. Publishing fails
    /// with `Exists` if another public bucket has the same last name, and with `TooBig` at
    /// [`limits::PUBLIC_BUCKETS_MAX`]. Withdrawing fails with `NoAttribute` if the path is not public.
    SetPublic {
        /// The path, as components from the root.
        path: Vec<Name>,
        /// The new setting.
        is_public: bool,
    },
    /// Like [`Operation::ReclaimLocks`], for files on which the sender holds only shared locks, through
    /// read-only handles. It tolerates shared locks that other sessions have taken since, and files that the
    /// sender has already reclaimed. Returns `Done`.
    ReclaimSharedLocks {
        /// The sender's previous session.
        from: SessionId,
        /// At most [`limits::RECLAIMED_FILES_MAX`] files, each with all locks that the sender holds on it.
        files: Vec<(InodeNumber, Vec<Lock>)>,
    },
    /// Like [`Operation::Deferred`], for a creation, whose inode then inherits the default ACL of its
    /// directory. The command fails with [`FsError::Stale`] if that ACL is no longer the one that the sender
    /// saw. Returns `Done`.
    DeferredCreation {
        /// As for `Deferred`.
        at: Timestamp,
        /// The number of the new inode.
        inode: InodeNumber,
        /// The expected default ACL.
        default_acl: AclDigest,
    },
    /// Like [`Operation::DeferredPermissions`], but it also compares the ACLs, and may precede a change of
    /// them. Returns `Done`.
    DeferredAccess {
        /// As for `Deferred`.
        at: Timestamp,
        /// The inode.
        inode: InodeNumber,
        /// The expected permissions.
        seen: Access,
    },
    /// Like [`Operation::RebindScopes`], but only for the copies that the restore itself has created. If a
    /// deleted original was public, and its copy is at that path, the copy becomes public. Returns `Done`.
    RebindPublicBuckets(Vec<(InodeNumber, InodeNumber)>),
    /// Sets a setting of [`level::SETTINGS`] or later. Returns `Done`.
    ChangeSetting(Setting, u32),
    /// Like [`Operation::DeferredRemovalV1`], but it can also compare permissions. Returns `Done`.
    DeferredRemoval {
        /// As for `Deferred`.
        at: Timestamp,
        /// As for `Deferred`.
        inode: InodeNumber,
        /// As for `Deferred`.
        other: Option<InodeNumber>,
        /// As for `DeferredRemovalV1`.
        tenure: Tenure,
        /// The inode that the operation removes or replaces, and the files that it moves.
        seen: Vec<Seen>,
    },
    /// Makes the sender the successor of these sessions of its mount: ends them, and takes over their
    /// unlinked files. The first is the last one that the mount is known to have worked in; the others have
    /// only tried to resume it. Fails with [`FsError::Exists`] if a copy of the mount has gone on, with
    /// [`FsError::NotPermitted`] after a fence of its machine, and with [`FsError::Stale`] if the first is
    /// forgotten, or one is not the sender's. Returns `Done`.
    Resume(Vec<Predecessor>),
    /// Records that the earlier versions of each original belong to its copy, once the original is removed.
    /// Fails with [`FsError::Stale`] if a copy is gone. Returns `Done`.
    Withdraw(Vec<Withdrawal>),
}

impl Operation {
    /// Returns the operation that gives any setting a valid value.
    pub fn change_setting(setting: Setting, value: u32) -> Operation {
        if setting.definition().level >= level::SETTINGS {
            return Operation::ChangeSetting(setting, value);
        }
        match setting {
            Setting::Durability if value == Durability::Close as u32 => {
                Operation::SetDurability(Durability::Close)
            }
            Setting::Durability => Operation::SetDurability(Durability::Fsync),
            Setting::DeferRewrites => Operation::SetDefersRewrites(value != 0),
            _ => Operation::SetWriteBack {
                eviction_s: (setting == Setting::EvictionS).then_some(value),
                defers_appends: (setting == Setting::DeferAppends).then_some(value != 0),
            },
        }
    }

    /// Whether the leader must reject the operation from a client that has only a mount's certificate.
    pub fn needs_administrator(&self) -> bool {
        matches!(
            self,
            Operation::AdministerSnapshots(_)
                | Operation::RebindScopes(_)
                | Operation::RebindPublicBuckets(_)
                | Operation::ChangeSetting(..)
                | Operation::EndScope(_)
                | Operation::Withdraw(_)
                | Operation::SetPublic { .. }
                | Operation::SetObject { .. }
                | Operation::Require(Condition::Restoring { .. } | Condition::Completing { .. })
        )
    }

    /// Returns the extents that the operation writes.
    pub fn extents(&self) -> &[Extent] {
        match self {
            Operation::Write { extents, .. }
            | Operation::Append { extents, .. }
            | Operation::ReplaceContent { extents, .. } => extents,
            _ => &[],
        }
    }

    /// Returns the locks that the operation requests or reports.
    fn locks(&self) -> impl Iterator<Item = &Lock> {
        let reclaimed = match self {
            Operation::ReclaimSharedLocks { files, .. } => &files[..],
            _ => &[],
        };
        let of_one_file: &[Lock] = match self {
            Operation::Locks { action, .. } => match action {
                LockAction::Take { lock, .. } | LockAction::StopWaiting { lock } => {
                    std::slice::from_ref(lock)
                }
                LockAction::State { locks } => locks,
                LockAction::Release { .. } => &[],
            },
            _ => &[],
        };
        reclaimed.iter().flat_map(|(_, locks)| locks).chain(of_one_file)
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
            Operation::SetObject { change, .. } => change.validate(),
            Operation::Accessed { files } if files.len() > limits::COMMAND_ACCESSED_MAX => {
                Err(FsError::InvalidArgument)
            }
            Operation::Resume(sessions) if !(1..=limits::PREDECESSORS_MAX).contains(&sessions.len()) => {
                Err(FsError::TooBig)
            }
            Operation::Withdraw(moved) if moved.len() > WITHDRAWALS_MAX => Err(FsError::TooBig),
            Operation::ReclaimLocks { inodes, .. } if inodes.len() > limits::RECLAIMED_FILES_MAX => {
                Err(FsError::NoLocks)
            }
            Operation::ReserveInodes { count } if !(1..=limits::RESERVED_INODES_MAX).contains(count) => {
                Err(FsError::InvalidArgument)
            }
            Operation::DeferredRemovalV1 { seen, .. } if seen.len() > 2 => Err(FsError::InvalidArgument),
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
            Operation::ChangeSetting(setting, value)
                if setting.definition().level < level::SETTINGS
                    || !setting.definition().values.contains(*value) =>
            {
                Err(FsError::InvalidArgument)
            }
            Operation::ReclaimSharedLocks { files, .. }
                if files.len() > limits::RECLAIMED_FILES_MAX
                    || files
                        .iter()
                        .any(|(_, locks)| locks.len() > 2 * limits::FILE_LOCKS_MAX)
                    || self.locks().count() > limits::RECLAIMED_LOCKS_MAX =>
            {
                Err(FsError::NoLocks)
            }
            Operation::ReclaimSharedLocks { .. }
                if self.locks().any(|lock| lock.mode != LockMode::Shared) =>
            {
                Err(FsError::InvalidArgument)
            }
            // Older nodes could not decode this entry.
            Operation::Locks {
                action:
                    LockAction::Release {
                        owner: LockOwner::Mark,
                        ..
                    },
                ..
            } => Err(FsError::InvalidArgument),
            Operation::Locks { .. } if self.locks().count() > 2 * limits::FILE_LOCKS_MAX => {
                Err(FsError::NoLocks)
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
