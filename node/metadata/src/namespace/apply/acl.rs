//! Stores ACLs as extended attributes and keeps them consistent with the mode. The kernel on each mount's machine enforces them.

use bytes::Bytes;
use quorumfs_proto::{Acl, AclKind, FileKind, FsError, InodeNumber};

use super::xattr_rows::{put_xattr, take_xattr};
use crate::apply::transaction::Transaction;
use crate::fault::Failure;
use crate::limits::level;
use crate::tables::Xattrs;

pub(super) fn has_acls(transaction: &Transaction) -> bool {
    transaction.writer.summary.feature_level >= level::RANGES
}

/// Sets an ACL. An access ACL also updates the mode, and is not stored if the mode alone can express it.
pub(super) fn set_acl(
    transaction: &mut Transaction,
    inode: InodeNumber,
    kind: AclKind,
    value: &Bytes,
) -> Result<(), Failure> {
    let acl = Acl::decode(value)?;
    match (kind, transaction.inode(inode)?.attributes.kind) {
        (_, FileKind::Symlink) => return Err(FsError::NotSupported.into()),
        (AclKind::Access, _) | (AclKind::Default, FileKind::Directory) => {}
        (AclKind::Default, _) if acl.is_none() => {}
        (AclKind::Default, _) => return Err(FsError::AccessDenied.into()),
    }
    let name = kind.name();
    let attributes = transaction.change(inode)?;
    if let (AclKind::Access, Some(acl)) = (kind, &acl) {
        attributes.mode = acl.merged_into(attributes.mode);
    }
    match acl {
        Some(acl) if kind == AclKind::Default || !acl.is_plain() => {
            put_xattr(transaction, inode, &name, &acl.encode())
        }
        _ => take_xattr(transaction, inode, &name).map(drop),
    }
}

/// Updates the access ACL of an inode after a chmod.
pub(crate) fn follow_mode(transaction: &mut Transaction, inode: InodeNumber) -> Result<(), Failure> {
    let mode = transaction.inode(inode)?.attributes.mode;
    if !has_acls(transaction) {
        return Ok(());
    }
    let name = AclKind::Access.name();
    let Some(value) = transaction.writer.get::<Xattrs>(&(inode, name.clone()))? else {
        return Ok(());
    };
    match Acl::decode(&value)? {
        Some(acl) => put_xattr(transaction, inode, &name, &acl.with_mode(mode).encode()),
        None => Ok(()),
    }
}
