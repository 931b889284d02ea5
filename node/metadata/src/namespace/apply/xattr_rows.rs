//! Writes and removes the rows of extended attributes, including ACLs, and keeps their inode's record in step.

use bytes::Bytes;
use quorumfs_proto::limits::{XATTR_LIST_BYTES_MAX, XATTR_NAME_BYTES_MAX};
use quorumfs_proto::{FsError, InodeNumber, XattrName};

use crate::apply::transaction::Transaction;
use crate::fault::Failure;
use crate::store::overlay::KeyRange;
use crate::tables::Xattrs;

/// File capabilities (capabilities(7)); the kernel reads them before it executes a file.
pub(crate) const CAPABILITY: &[u8] = b"security.capability";

/// Maximum number of extended attributes of an inode. A command may have to read all their names.
const XATTRS_MAX: u32 = 1024;

/// Sets an extended attribute, whether it exists or not.
pub(super) fn put_xattr(
    transaction: &mut Transaction,
    inode: InodeNumber,
    name: &XattrName,
    value: &Bytes,
) -> Result<(), Failure> {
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
    let attributes = transaction.change(inode)?;
    attributes.xattr_count = attributes.xattr_count.saturating_add(u32::from(!exists));
    attributes.has_capability |= name.as_bytes() == CAPABILITY;
    Ok(())
}

/// Removes an extended attribute; returns whether it existed.
pub(super) fn take_xattr(
    transaction: &mut Transaction,
    inode: InodeNumber,
    name: &XattrName,
) -> Result<bool, Failure> {
    let key = (inode, name.clone());
    if !transaction.writer.remove_existing::<Xattrs>(&key)? {
        return Ok(false);
    }

    let attributes = transaction.change(inode)?;
    attributes.xattr_count = attributes.xattr_count.saturating_sub(1);
    attributes.has_capability &= name.as_bytes() != CAPABILITY;
    Ok(true)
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
