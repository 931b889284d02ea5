//! Applies [`quorumfs_proto::Operation::SetObject`].
//!
//! Invariants:
//! - The record and the parts of an inode are replaced together, and a change to either updates its ctime, by which a restore
//!   recognizes it.
//! - A directory is explicit if S3 did not create it, or if its mode, owner or extended attributes have changed since. Only a restore
//!   can make it implicit, because the next upload would recreate a pruned directory with default permissions.
//!
//! An upload marks only the directories that its own commands create as implicit, and the command that prunes a directory requires
//! that it is empty and still implicit. A directory with a quota, a mount token or an exclusion from snapshots is never implicit. The
//! command that names an object also stores its record. Mounts, WebDAV and archives neither show nor copy a record.

use bytes::Bytes;
use quorumfs_proto::command::Target;
use quorumfs_proto::object::ObjectChange;
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Operation, OperationResult, codec, level};

use super::transaction::Transaction;
use crate::fault::Failure;
use crate::objects::ObjectRow;
use crate::tables::{HiddenRow, Inodes, Xattrs};

impl Transaction<'_> {
    pub(super) fn set_object(
        &mut self,
        target: Target,
        change: &ObjectChange,
    ) -> Result<OperationResult, Failure> {
        let inode = self.resolve(target)?;
        let loaded = self.load(inode)?;
        let (kind, version, is_new) = (
            loaded.kind(),
            loaded.record.attributes.content_version,
            loaded.is_new(),
        );
        let result = OperationResult::Entry {
            inode,
            created: false,
        };
        let restored;
        let (change, is_explicit) = if let ObjectChange::Restore { from } = change {
            restored = self.recorded_in_snapshot(*from)?;
            (&restored, kind == FileKind::Directory && self.is_explicit(*from)?)
        } else if *change == ObjectChange::RestoreImplicit {
            (&ObjectChange::Implicit, false)
        } else {
            (
                change,
                kind == FileKind::Directory && !is_new && self.is_explicit(inode)?,
            )
        };
        let (row, parts) = match change {
            _ if !matches!(kind, FileKind::File | FileKind::Directory) => {
                return Err(FsError::InvalidArgument.into());
            }
            ObjectChange::Record { record, parts } => {
                let record = record.clone();
                let row = if is_explicit {
                    ObjectRow::ExplicitMarker(record)
                } else {
                    ObjectRow::Record { version, record }
                };
                (Some(row), (!parts.is_empty()).then(|| codec::encode(parts)))
            }
            ObjectChange::Implicit | ObjectChange::ImplicitIfNew if kind != FileKind::Directory => {
                return Err(FsError::NotDirectory.into());
            }
            ObjectChange::ImplicitIfNew if !is_new => return Ok(result),
            ObjectChange::Implicit | ObjectChange::ImplicitIfNew if !is_explicit => {
                (Some(ObjectRow::Implicit), None)
            }
            _ => (None, None),
        };
        self.set_hidden(inode, HiddenRow::Object, row.as_ref().map(codec::encode))?;
        self.set_hidden(inode, HiddenRow::Parts, parts)?;
        Ok(result)
    }

    /// Makes a directory explicit if `operation`, which has just succeeded, changed its mode, owner or extended attributes.
    pub(super) fn keep_customized_directory(&mut self, operation: &Operation) -> Result<(), Failure> {
        let (inode, is_xattr) = match operation {
            _ if self.writer.summary.feature_level < level::OBJECTS => return Ok(()),
            Operation::SetAttributes { inode, .. } => (self.resolve(*inode)?, false),
            Operation::SetXattr { inode, .. } | Operation::RemoveXattr { inode, .. } => {
                (self.resolve(*inode)?, true)
            }
            _ => return Ok(()),
        };
        let permissions = |of: &Attributes| (of.mode, of.uid, of.gid);
        let loaded = self.load(inode)?;
        // The command that creates a directory also sets the ACLs that it inherits.
        if loaded.kind() != FileKind::Directory || loaded.is_new() {
            return Ok(());
        }
        let after = permissions(&loaded.record.attributes);
        let row = match self.object_row(inode)? {
            Some(ObjectRow::Implicit) => None,
            Some(ObjectRow::Record { record, .. }) => Some(ObjectRow::ExplicitMarker(record)),
            Some(ObjectRow::ExplicitMarker(_)) | None => return Ok(()),
        };
        // The table still has the inode as it was before this command.
        let before = self.writer.get::<Inodes>(&inode)?;
        if is_xattr || before.is_some_and(|before| permissions(&before.attributes) != after) {
            self.set_hidden(inode, HiddenRow::Object, row.as_ref().map(codec::encode))?;
        }
        Ok(())
    }

    fn is_explicit(&self, directory: InodeNumber) -> Result<bool, Failure> {
        Ok(matches!(
            self.object_row(directory)?,
            None | Some(ObjectRow::ExplicitMarker(_))
        ))
    }

    fn object_row(&self, inode: InodeNumber) -> Result<Option<ObjectRow>, Failure> {
        self.writer
            .layers
            .hidden(&self.writer.summary, inode, HiddenRow::Object)
    }

    /// Returns the change that records what is recorded about `source`.
    fn recorded_in_snapshot(&self, source: InodeNumber) -> Result<ObjectChange, Failure> {
        if !source.is_past() {
            return Err(FsError::InvalidArgument.into());
        }
        let (layers, summary) = (&self.writer.layers, &self.writer.summary);
        let object = layers.object(summary, layers.shown_inode(summary, source)?.attributes)?;
        let parts = layers.parts(summary, &object)?;
        Ok(match object.record.map(Box::new) {
            Some(record) => ObjectChange::Record { record, parts },
            None if object.is_implicit => ObjectChange::Implicit,
            None => ObjectChange::Clear,
        })
    }

    fn set_hidden(
        &mut self,
        inode: InodeNumber,
        row: HiddenRow,
        value: Option<Bytes>,
    ) -> Result<(), Failure> {
        let key = row.key(inode)?;
        match value {
            Some(value) => self.writer.put::<Xattrs>(&key, &value),
            None if self.writer.layers.contains::<Xattrs>(&key)? => self.writer.remove::<Xattrs>(&key),
            None => return Ok(()),
        }
        self.change(inode)?;
        Ok(())
    }
}
