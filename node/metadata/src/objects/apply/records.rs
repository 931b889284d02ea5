//! Applies [`quorumfs_proto::Operation::SetObject`].
//!
//! Invariants:
//! - The record and the parts of an inode are replaced together, and a change to either updates its ctime, by
//!   which a restore recognizes it.
//! - A directory that S3 did not create is explicit, and only a restore can make it implicit. One that S3
//!   created is explicit while it has permissions of its own, because the next upload would recreate a pruned
//!   directory with default permissions.
//!
//! An upload marks only the directories that its own commands create as implicit, and the command that prunes
//! a directory requires that it is empty and still implicit. A directory with settings, such as a quota, is
//! never implicit. The command that names an object also stores its record. Mounts, WebDAV and archives
//! neither show nor copy a record.

use quorumfs_proto::command::Target;
use quorumfs_proto::object::ObjectChange;
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Operation, OperationResult, codec, level};
use serde::Serialize;

use crate::apply::transaction::Transaction;
use crate::fault::Failure;
use crate::objects::queries::ObjectRow;
use crate::tables::{HiddenRow, Inodes, Xattrs};

pub(crate) fn set_object(
    transaction: &mut Transaction,
    target: Target,
    change: &ObjectChange,
) -> Result<OperationResult, Failure> {
    let inode = transaction.resolve(target)?;
    let loaded = transaction.load(inode)?;
    let kind = loaded.kind();
    let version = loaded.record.attributes.content_version;
    let is_new = loaded.is_new();
    let result = OperationResult::found(inode);
    let restored;
    let (change, origin) = if let ObjectChange::Restore { from } = change {
        restored = recorded_in_snapshot(transaction, *from)?;
        match (origin_of(transaction, *from, kind)?, &restored) {
            (Origin::Customized, ObjectChange::Clear) => (&ObjectChange::Implicit, Origin::Customized),
            (origin, _) => (&restored, origin),
        }
    } else if *change == ObjectChange::RestoreImplicit {
        (&ObjectChange::Implicit, Origin::Upload)
    } else if is_new {
        (change, Origin::Upload)
    } else {
        (change, origin_of(transaction, inode, kind)?)
    };
    let (row, parts) = match change {
        _ if !matches!(kind, FileKind::File | FileKind::Directory) => {
            return Err(FsError::InvalidArgument.into());
        }
        ObjectChange::Record { record, parts } => {
            let record = record.clone();
            let row = match origin {
                Origin::Upload => ObjectRow::Record { version, record },
                Origin::Customized => ObjectRow::Customized(Some(record)),
                Origin::Other => ObjectRow::ExplicitMarker(record),
            };
            (Some(row), (!parts.is_empty()).then_some(parts))
        }
        ObjectChange::Implicit | ObjectChange::ImplicitIfNew if kind != FileKind::Directory => {
            return Err(FsError::NotDirectory.into());
        }
        ObjectChange::ImplicitIfNew if !is_new => return Ok(result),
        ObjectChange::Implicit | ObjectChange::ImplicitIfNew => match origin {
            Origin::Upload => (Some(ObjectRow::Implicit), None),
            Origin::Customized => (Some(ObjectRow::Customized(None)), None),
            Origin::Other => (None, None),
        },
        _ => (None, None),
    };
    set_hidden(transaction, inode, HiddenRow::Object, row)?;
    set_hidden(transaction, inode, HiddenRow::Parts, parts)?;
    Ok(result)
}

/// Marks a directory as customized if `operation`, which has just succeeded, changed its mode, owner or
/// extended attributes.
pub(crate) fn keep_customized_directory(
    transaction: &mut Transaction,
    operation: &Operation,
) -> Result<(), Failure> {
    let (inode, is_xattr) = match operation {
        _ if transaction.writer.summary.feature_level < level::OBJECTS => return Ok(()),
        Operation::SetAttributes { inode, .. } => (transaction.resolve(*inode)?, false),
        Operation::SetXattr { inode, .. } | Operation::RemoveXattr { inode, .. } => {
            (transaction.resolve(*inode)?, true)
        }
        _ => return Ok(()),
    };
    let permissions = |of: &Attributes| (of.mode, of.uid, of.gid);
    let loaded = transaction.load(inode)?;
    // The command that creates a directory also sets the ACLs that it inherits.
    if loaded.kind() != FileKind::Directory || loaded.is_new() {
        return Ok(());
    }
    let after = permissions(&loaded.record.attributes);
    let marker = match transaction.writer.hidden(inode, HiddenRow::Object)? {
        Some(ObjectRow::Implicit) => None,
        Some(ObjectRow::Record { record, .. }) => Some(record),
        Some(ObjectRow::ExplicitMarker(_) | ObjectRow::Customized(_)) | None => return Ok(()),
    };
    let row = if transaction.writer.summary.feature_level >= level::PUBLIC_BUCKETS {
        Some(ObjectRow::Customized(marker))
    } else {
        marker.map(ObjectRow::ExplicitMarker)
    };
    // The table still has the inode as it was before this command.
    let before = transaction.writer.get::<Inodes>(&inode)?;
    if is_xattr || before.is_some_and(|before| permissions(&before.attributes) != after) {
        set_hidden(transaction, inode, HiddenRow::Object, row)?;
    }
    Ok(())
}

/// How a directory came to be as it is. A file counts as `Upload`.
#[derive(Clone, Copy)]
enum Origin {
    Upload,
    Customized,
    Other,
}

fn origin_of(transaction: &Transaction, inode: InodeNumber, kind: FileKind) -> Result<Origin, Failure> {
    if kind != FileKind::Directory {
        return Ok(Origin::Upload);
    }
    Ok(match transaction.writer.hidden(inode, HiddenRow::Object)? {
        Some(ObjectRow::Implicit | ObjectRow::Record { .. }) => Origin::Upload,
        Some(ObjectRow::Customized(_)) => Origin::Customized,
        Some(ObjectRow::ExplicitMarker(_)) | None => Origin::Other,
    })
}

/// Returns the change that records what is recorded about `source`.
fn recorded_in_snapshot(transaction: &Transaction, source: InodeNumber) -> Result<ObjectChange, Failure> {
    if !source.is_past() {
        return Err(FsError::InvalidArgument.into());
    }

    let object = transaction
        .writer
        .object(transaction.writer.shown_inode(source)?.attributes)?;
    let parts = transaction.writer.parts(&object)?;
    Ok(match object.record.map(Box::new) {
        Some(record) => ObjectChange::Record { record, parts },
        None if object.is_implicit => ObjectChange::Implicit,
        None => ObjectChange::Clear,
    })
}

fn set_hidden(
    transaction: &mut Transaction,
    inode: InodeNumber,
    row: HiddenRow,
    value: Option<impl Serialize>,
) -> Result<(), Failure> {
    let key = row.key(inode);
    match value {
        Some(value) => transaction.writer.put::<Xattrs>(&key, &codec::encode(&value)),
        None if transaction.writer.remove_existing::<Xattrs>(&key)? => {}
        None => return Ok(()),
    }
    transaction.change(inode)?;
    Ok(())
}
