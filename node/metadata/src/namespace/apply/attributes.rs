//! Applies changes to access times and extended attributes, and keeps their inode's record in step. ACLs are extended attributes that
//! stay consistent with the mode. The kernel on each mount's machine enforces them.

use bytes::Bytes;
use quorumfs_proto::command::{Privileges, Target, XattrMode};
use quorumfs_proto::limits::{XATTR_LIST_BYTES_MAX, XATTR_NAME_BYTES_MAX};
use quorumfs_proto::rules::attributes::{drop_privileges, valid_time};
use quorumfs_proto::{
    Acl, AclKind, FileKind, FsError, InodeNumber, OperationResult, Timestamp, XattrName, level,
};

use crate::apply::transaction::Transaction;
use crate::apply::writer::KeptFor;
use crate::fault::Failure;
use crate::store::overlay::KeyRange;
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

fn has_acls(transaction: &Transaction) -> bool {
    transaction.writer.summary.feature_level >= level::RANGES
}

/// Sets an ACL. An access ACL also updates the mode, and is not stored if the mode alone can express it.
fn set_acl(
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

/// File capabilities (capabilities(7)); the kernel reads them before it executes a file.
const CAPABILITY: &[u8] = b"security.capability";

/// Maximum number of extended attributes of an inode. A command may have to read all their names.
const XATTRS_MAX: u32 = 1024;

/// Sets an extended attribute, whether it exists or not.
fn put_xattr(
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
fn take_xattr(transaction: &mut Transaction, inode: InodeNumber, name: &XattrName) -> Result<bool, Failure> {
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
