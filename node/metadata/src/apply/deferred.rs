//! Applies deferred operations, whose effects applications saw before they were committed.
//!
//! A session defers changes under write leases, which keep the state that it relied on valid. After an eviction, another session
//! may have changed the same inodes. A deferred operation must then fail instead of destroying that session's work.

use quorumfs_proto::command::SeenState;
use quorumfs_proto::lease::Tenure;
use quorumfs_proto::{
    Attributes, Command, FileKind, FsError, InodeNumber, Operation, OperationResult, Timestamp,
};
use quorumfs_rules::Rows as _;
use quorumfs_rules::attributes::valid_time;
use quorumfs_rules::names::directory;

use super::super::fault::Failure;
use super::super::limits::level;
use super::super::tables::{DirentKey, Dirents};
use super::transaction::{Deferred, Transaction};

impl Transaction<'_> {
    pub(super) fn begin_deferred(
        &mut self,
        at: Timestamp,
        inode: InodeNumber,
        other: Option<InodeNumber>,
    ) -> Result<OperationResult, Failure> {
        // The time ends up in attributes that other mounts read.
        if self.confinement.is_some() {
            valid_time(at)?;
        }
        self.deferred = Some(Deferred { at, inode, other });
        self.has_deferred = true;
        Ok(OperationResult::Done)
    }

    /// Applies [`Operation::DeferredPermissions`].
    pub(super) fn begin_deferred_permissions(
        &mut self,
        at: Timestamp,
        inode: InodeNumber,
        (mode, uid, gid): (u16, u32, u32),
    ) -> Result<OperationResult, Failure> {
        let now = &self.inode(inode)?.attributes;
        match (now.mode & 0o777, now.uid, now.gid) == (mode & 0o777, uid, gid) {
            true => self.begin_deferred(at, inode, None),
            false => Err(FsError::Stale.into()),
        }
    }

    /// Applies a deferred operation, using the time at which applications saw its effect, or the command's time if that is earlier.
    pub(super) fn operate_deferred(
        &mut self,
        operation: &Operation,
        deferred: Deferred,
    ) -> Result<OperationResult, Failure> {
        match operation {
            Operation::Create { .. } | Operation::Link { .. } => {}
            Operation::SetAttributes { changes, .. } if changes.size.is_none() => {}
            Operation::Unlink { .. } | Operation::RemoveDirectory { .. } | Operation::Rename { .. } => {
                let expected = [Some(deferred.inode), deferred.other];
                for ((parent, name, _), expected) in operation.signature().names().zip(expected) {
                    let parent = directory(self, parent)?;
                    if self.entry(parent, name)?.map(|entry| entry.inode) != expected {
                        return Err(FsError::Stale.into());
                    }
                }
            }
            _ => return Err(FsError::InvalidArgument.into()),
        }
        let now = self.now;
        self.now = deferred.at.min(now);
        // `make_inode` takes the number of a new inode from this field.
        self.deferred = Some(deferred);
        let result = self.operate(operation);
        self.deferred = None;
        self.now = now;
        result
    }

    /// Applies [`Operation::DeferredWriteV1`].
    pub(super) fn require_content_version(
        &mut self,
        inode: InodeNumber,
        version: u64,
    ) -> Result<OperationResult, Failure> {
        match self.inode(inode)?.attributes.content_version == version {
            true => Ok(OperationResult::Done),
            false => Err(FsError::Stale.into()),
        }
    }

    /// Checks a condition of a late [`Operation::DeferredRemoval`].
    pub(super) fn require_unchanged(&mut self, seen: &SeenState) -> Result<(), Failure> {
        let Attributes {
            kind,
            content_version,
            links,
            ..
        } = self.inode(seen.inode)?.attributes;
        let loaded = self.load(seen.inode)?;
        // A mount can predict a directory's version, but not a file's, which depends on how many writes commit its data.
        let version = if kind == FileKind::Directory {
            content_version
        } else {
            loaded.version_before
        };
        if loaded.is_new() || (version, links) == (seen.content_version, seen.links) {
            Ok(())
        } else {
            Err(FsError::Stale.into())
        }
    }

    /// Applies [`Operation::DeferredWrite`].
    pub(super) fn require_unwritten(
        &mut self,
        inode: InodeNumber,
        tenure: Tenure,
        version: u64,
        is_named: bool,
    ) -> Result<OperationResult, Failure> {
        if !self.is_late(tenure)? {
            return Ok(OperationResult::Done);
        }
        let loaded = self.load(inode)?;
        if is_named && !loaded.is_new() && loaded.counted_before.is_none() {
            return Err(FsError::Stale.into());
        }
        self.require_content_version(inode, version)
    }

    /// Whether the sender has lost the write leases of `tenure`.
    pub(super) fn is_late(&mut self, tenure: Tenure) -> Result<bool, Failure> {
        if self.tenure.is_none() {
            self.tenure = Some(self.writer.layers.tenure(self.session()?)?);
        }
        Ok(self.tenure != Some(tenure))
    }

    /// Returns the inodes whose write leases a leader recalls for `command` in the current state.
    pub(super) fn recalled_for(&self, command: &Command) -> Vec<InodeNumber> {
        command.concerned_inodes(|directory, name| {
            // Ignore storage faults here: the operation itself will report them.
            let entry = self.writer.get::<Dirents>(&DirentKey::new(directory, name));
            Some(entry.ok()??.inode)
        })
    }

    /// Asserts that every linked inode that `command` has used is in `recalled`. Otherwise another session could still have
    /// deferred changes to that inode.
    pub(super) fn assert_recalled(&self, command: &Command, recalled: &[InodeNumber]) {
        // Locks and access times are never deferred, and setting a quota recalls every lease. A release frees the inodes below a
        // removed tree, whose removal has recalled every lease.
        let is_exempt = |operation: &Operation| {
            matches!(
                operation,
                Operation::Locks { .. }
                    | Operation::Accessed { .. }
                    | Operation::SetQuota { .. }
                    | Operation::ReleaseUnlinked { .. }
            )
        };
        for (inode, loaded) in &self.inodes {
            assert!(
                loaded.counted_before.is_none()
                    || recalled.binary_search(inode).is_ok()
                    || command.operations.iter().any(is_exempt),
                "{command} uses inode {inode}, whose write lease is not recalled"
            );
        }
    }

    /// Applies [`Operation::ReserveInodes`]. The owner of the numbers is recorded only if it is a mount token.
    pub(super) fn reserve_inodes(&mut self, count: u32) -> Result<OperationResult, Failure> {
        let first = self.take_numbers(count)?;
        self.record_reservation(first, count)?;
        Ok(OperationResult::Reserved { first })
    }

    /// Whether a creation may use this number: it has been issued, and no inode has it.
    pub(super) fn is_reserved(&self, inode: InodeNumber) -> Result<bool, Failure> {
        let summary = &self.writer.summary;
        let was_given = (InodeNumber::ROOT.0..summary.next_inode).contains(&inode.0);
        Ok(summary.feature_level >= level::WRITE_BACK && was_given && self.peek(inode)?.is_none())
    }

    /// Turns an unused, unnamed inode of this session into a new inode with `attributes`. Older mounts reserve inode numbers this
    /// way.
    ///
    /// # Errors
    /// [`FsError::Stale`] if no such inode has that number.
    pub(super) fn adopt_unnamed(&mut self, attributes: Attributes) -> Result<(), Failure> {
        let inode = attributes.inode;
        let unnamed = &self.inode(inode)?.attributes;
        let is_unused = unnamed.links == 0
            && unnamed.kind == FileKind::File
            && unnamed.xattr_count == 0
            && unnamed.content_version == 1;
        if !is_unused {
            return Err(FsError::Stale.into());
        }
        self.prepare_first_link(inode)?;
        self.inode_mut(inode)?.attributes = attributes;
        Ok(())
    }
}
