//! Applies changes to access times and privileges, and stores extended attributes within their limits.

use bytes::Bytes;
use quorumfs_proto::command::Privileges;
use quorumfs_proto::limits::{XATTR_LIST_BYTES_MAX, XATTR_NAME_BYTES_MAX};
use quorumfs_proto::name::CAPABILITY;
use quorumfs_proto::rules::attributes::{drop_privileges, valid_time};
use quorumfs_proto::{FsError, InodeNumber, OperationResult, Timestamp, XattrName, level};

use crate::apply::transaction::Transaction;
use crate::apply::writer::KeptFor;
use crate::fault::Failure;
use crate::store::overlay::KeyRange;
use crate::tables::{HiddenRow, Inodes, Xattrs};
use crate::tokens::apply::confinement::{has_fixed_owner, is_outside};

/// Applies [`quorumfs_proto::Operation::Accessed`]. No client is notified: the outcome omits the inodes, and
/// ctime is unchanged.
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

/// Drops privileges after a write or truncation. `privileges` decides whether setuid and setgid are cleared.
/// From feature level `BOUNDED_WORK` on, file capabilities are dropped in either case, as on Linux.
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

/// Maximum number of extended attributes of an inode. A command may have to read all their names.
const XATTRS_MAX: u32 = 1024;

/// Implements [`quorumfs_proto::rules::Rows::put_xattr`].
pub(crate) fn put_xattr(
    transaction: &mut Transaction,
    inode: InodeNumber,
    name: &XattrName,
    value: &Bytes,
) -> Result<bool, Failure> {
    let key = (inode, name.clone());
    let exists = transaction.writer.contains::<Xattrs>(&key)?;
    if !exists {
        let count = transaction.inode(inode)?.attributes.xattr_count;
        if count >= XATTRS_MAX && transaction.bounded_work() {
            return Err(FsError::NoSpace.into());
        }
        require_space_for(transaction, inode, count, name)?;
    }
    transaction.writer.put::<Xattrs>(&key, value);
    Ok(exists)
}

/// Implements [`quorumfs_proto::rules::Rows::take_xattr`].
pub(crate) fn take_xattr(
    transaction: &mut Transaction,
    inode: InodeNumber,
    name: &XattrName,
) -> Result<bool, Failure> {
    let is_hidden = transaction.writer.summary.feature_level >= level::OBJECTS && HiddenRow::has_name(name);
    Ok(!is_hidden
        && transaction
            .writer
            .remove_existing::<Xattrs>(&(inode, name.clone()))?)
}

/// Fails with [`FsError::NoSpace`] if listxattr(2) could no longer return all names.
fn require_space_for(
    transaction: &Transaction,
    inode: InodeNumber,
    count: u32,
    name: &XattrName,
) -> Result<(), Failure> {
    // This many attributes fit, whatever their names.
    if (count as usize + 1) * (XATTR_NAME_BYTES_MAX + 1) <= XATTR_LIST_BYTES_MAX {
        return Ok(());
    }
    let mut list_bytes = name.as_bytes().len() + 1;
    let range = KeyRange::prefix(&inode);
    for key in transaction.writer.layers.scan_keys::<Xattrs>(range)? {
        let (_, name) = key?;
        list_bytes += name.as_bytes().len() + 1;
    }
    match list_bytes <= XATTR_LIST_BYTES_MAX {
        true => Ok(()),
        false => Err(FsError::NoSpace.into()),
    }
}
