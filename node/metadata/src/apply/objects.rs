//! Applies [`quorumfs_proto::Operation::SetObject`].
//!
//! Invariant: the record and the parts of an inode are replaced together, and a change to either updates its ctime, by which a
//! restore recognizes it.

use bytes::Bytes;
use quorumfs_proto::command::Target;
use quorumfs_proto::object::ObjectChange;
use quorumfs_proto::{FileKind, FsError, InodeNumber, OperationResult, codec};

use super::transaction::Transaction;
use crate::fault::Failure;
use crate::objects::ObjectRow;
use crate::tables::{HiddenRow, Xattrs};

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
        let (row, parts) = match change {
            _ if !matches!(kind, FileKind::File | FileKind::Directory) => {
                return Err(FsError::InvalidArgument.into());
            }
            ObjectChange::Record { record, parts } => {
                let record = record.clone();
                (
                    Some(ObjectRow::Record { version, record }),
                    (!parts.is_empty()).then(|| codec::encode(parts)),
                )
            }
            ObjectChange::Implicit | ObjectChange::ImplicitIfNew if kind != FileKind::Directory => {
                return Err(FsError::NotDirectory.into());
            }
            ObjectChange::ImplicitIfNew if !is_new => return Ok(result),
            ObjectChange::Implicit | ObjectChange::ImplicitIfNew => (Some(ObjectRow::Implicit), None),
            ObjectChange::Clear => (None, None),
            ObjectChange::Restore { from } => {
                return self.set_object(target, &self.recorded_in_snapshot(*from)?);
            }
        };
        self.set_hidden(inode, HiddenRow::Object, row.as_ref().map(codec::encode))?;
        self.set_hidden(inode, HiddenRow::Parts, parts)?;
        Ok(result)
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
