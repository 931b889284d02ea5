//! Applies changes to extended attributes and access times.

use bytes::Bytes;
use quorumfs_proto::command::{Privileges, Target, XattrMode};
use quorumfs_proto::rules::attributes::{drop_privileges, valid_time};
use quorumfs_proto::{AclKind, FsError, InodeNumber, OperationResult, Timestamp, XattrName, level};

use super::acl::{has_acls, set_acl};
use super::xattr_rows::{CAPABILITY, put_xattr, take_xattr};
use crate::apply::transaction::Transaction;
use crate::apply::writer::KeptFor;
use crate::fault::Failure;
use crate::tables::{HiddenRow, Inodes, Xattrs};
use crate::tokens::apply::confinement::{has_fixed_owner, is_outside};

/// Applies [`quorumfs_proto::Operation::Accessed`]. No client is notified: the outcome omits the inodes, and ctime is
/// unchanged.
pub(crate) fn note_accesses(
    transaction: &mut Transaction,
    files: &[(InodeNumber, Timestamp)],
) -> Result<OperationResult, Failure> {
    transaction.writer.kept_for = KeptFor::None;
    for (inode, time) in files {
        let time = valid_time(*time)?.min(transaction.now);
        if is_outside(transaction, *inode)? {
            continue;
        }
        let record = transaction.writer.get::<Inodes>(inode)?;
        if let Some(mut record) = record.filter(|record| record.attributes.atime < time) {
            record.attributes.atime = time;
            transaction.writer.put::<Inodes>(inode, &record);
        }
    }
    Ok(OperationResult::Done)
}

/// Drops privileges after a write or truncation. `privileges` decides whether setuid and setgid are cleared. From feature level
/// `BOUNDED_WORK` on, file capabilities are dropped in either case, as on Linux.
pub(crate) fn lose_privileges(
    transaction: &mut Transaction,
    inode: InodeNumber,
    privileges: Privileges,
) -> Result<(), Failure> {
    match privileges {
        Privileges::Drop => drop_privileges(transaction, inode),
        Privileges::Keep if has_fixed_owner(transaction) => drop_privileges(transaction, inode),
        Privileges::Keep if transaction.bounded_work() => drop_capability(transaction, inode),
        Privileges::Keep => Ok(()),
    }
}

pub(crate) fn drop_capability(transaction: &mut Transaction, inode: InodeNumber) -> Result<(), Failure> {
    if !transaction.inode(inode)?.attributes.has_capability {
        return Ok(());
    }
    let key = (inode, XattrName::new(CAPABILITY).expect("it is a valid name"));
    // An inode that is being freed may have lost the attribute already.
    let exists = !transaction.bounded_work() || transaction.writer.contains::<Xattrs>(&key)?;
    transaction.writer.remove::<Xattrs>(&key);
    let attributes = transaction.change(inode)?;
    attributes.has_capability = false;
    if exists {
        attributes.xattr_count = attributes.xattr_count.wrapping_sub(1);
    }
    Ok(())
}

pub(crate) fn set_xattr(
    transaction: &mut Transaction,
    target: Target,
    name: &XattrName,
    value: &Bytes,
    mode: XattrMode,
) -> Result<OperationResult, Failure> {
    let inode = transaction.resolve(target)?;
    transaction.inode(inode)?;
    let entry = OperationResult::found(inode);
    match AclKind::of(name) {
        Some(kind) if has_acls(transaction) => {
            return set_acl(transaction, inode, kind, value).map(|()| entry);
        }
        Some(_) if transaction.bounded_work() => return Err(FsError::NotSupported.into()),
        _ => {}
    }
    if transaction.bounded_work() {
        name.require_known_namespace()?;
    }
    let exists = transaction.writer.contains::<Xattrs>(&(inode, name.clone()))?;
    match (mode, exists) {
        (XattrMode::Create, true) => return Err(FsError::Exists.into()),
        (XattrMode::Replace, false) => return Err(FsError::NoAttribute.into()),
        _ => {}
    }
    put_xattr(transaction, inode, name, value)?;
    Ok(entry)
}

pub(crate) fn remove_xattr(
    transaction: &mut Transaction,
    target: Target,
    name: &XattrName,
) -> Result<OperationResult, Failure> {
    let inode = transaction.resolve(target)?;
    transaction.inode(inode)?;
    let is_hidden = transaction.writer.summary.feature_level >= level::OBJECTS && HiddenRow::has_name(name);
    let existed = !is_hidden && take_xattr(transaction, inode, name)?;
    // As on local Linux filesystems, removing an absent ACL succeeds.
    let may_be_absent = has_acls(transaction) && AclKind::of(name).is_some();
    match existed || may_be_absent {
        true => Ok(OperationResult::found(inode)),
        false => Err(FsError::NoAttribute.into()),
    }
}
