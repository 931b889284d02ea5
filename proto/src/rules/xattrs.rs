//! The rules of extended attributes and ACLs. ACLs are extended attributes that stay consistent with the
//! mode; the kernel on each mount's machine enforces them.

use bytes::Bytes;

pub use crate::access::{Access, AclDigest};
use crate::command::{NewInode, NewKind, Target, XattrMode};
use crate::name::CAPABILITY;
use crate::rules::Rows;
use crate::{Acl, AclKind, FileKind, FsError, InodeNumber, Operation, OperationResult, XattrName, level};

impl Access {
    /// Returns the current access to `inode`.
    pub fn of<R: Rows>(rows: &mut R, inode: InodeNumber) -> Result<Access, R::Error> {
        let acls = [
            acl(rows, inode, AclKind::Access)?,
            acl(rows, inode, AclKind::Default)?,
        ];
        Ok(Access::new(rows.attributes(inode)?, &acls))
    }
}

/// Returns the value of an ACL of `inode`.
pub fn acl<R: Rows>(rows: &mut R, inode: InodeNumber, kind: AclKind) -> Result<Option<Bytes>, R::Error> {
    if rows.attributes(inode)?.xattr_count == 0 {
        return Ok(None);
    }
    rows.xattr(inode, &kind.name())
}

/// Sets the mode of a new `inode` from its directory's `default` ACL (acl(5), "Object creation and default
/// ACLs"). Returns the operations that set the ACLs of `created`.
pub fn inherit(default: &Acl, inode: &mut NewInode, created: Target) -> Vec<Operation> {
    if let NewKind::Symlink(_) = inode.kind {
        return Vec::new();
    }
    let access = default.inherited(inode.mode);
    inode.mode = access.merged_into(inode.mode);
    let set = |kind: AclKind, acl: &Acl| Operation::SetXattr {
        inode: created,
        name: kind.name(),
        value: acl.encode(),
        mode: XattrMode::Set,
    };
    let mut lists = vec![set(AclKind::Access, &access)];
    if inode.kind == NewKind::Directory {
        lists.push(set(AclKind::Default, default));
    }
    lists
}

/// Returns the operations with which an inode that is `created` as `new` in `parent` inherits its ACLs.
pub fn inheritance<R: Rows>(
    rows: &mut R,
    parent: InodeNumber,
    new: &NewInode,
    created: Target,
) -> Result<Vec<Operation>, R::Error> {
    let Some(value) = acl(rows, parent, AclKind::Default)? else {
        return Ok(Vec::new());
    };
    let default = Acl::decode(&value)?;
    Ok(default.map_or_else(Vec::new, |default| inherit(&default, &mut new.clone(), created)))
}

/// Gives `inode`, which has just been created as `new` in `parent`, the ACLs that it inherits.
pub fn apply_inheritance<R: Rows>(
    rows: &mut R,
    parent: InodeNumber,
    new: &NewInode,
    inode: InodeNumber,
) -> Result<(), R::Error> {
    for operation in inheritance(rows, parent, new, Target::Inode(inode))? {
        if let Operation::SetXattr {
            name, value, mode, ..
        } = operation
        {
            set(rows, Target::Inode(inode), &name, &value, mode)?;
        }
    }
    Ok(())
}

pub(crate) fn set<R: Rows>(
    rows: &mut R,
    target: Target,
    name: &XattrName,
    value: &Bytes,
    mode: XattrMode,
) -> Result<OperationResult, R::Error> {
    let inode = rows.number(target)?;
    rows.attributes(inode)?;
    let entry = OperationResult::found(inode);
    let checks_names = rows.level() >= level::BOUNDED_WORK;
    match AclKind::of(name) {
        Some(kind) if has_acls(rows) => return set_acl(rows, inode, kind, value).map(|()| entry),
        Some(_) if checks_names => return Err(FsError::NotSupported.into()),
        _ if checks_names => name.require_known_namespace()?,
        _ => {}
    }
    match mode {
        XattrMode::Create if rows.xattr(inode, name)?.is_some() => Err(FsError::Exists.into()),
        XattrMode::Replace if rows.xattr(inode, name)?.is_none() => Err(FsError::NoAttribute.into()),
        _ => put(rows, inode, name, value).map(|()| entry),
    }
}

pub(crate) fn remove<R: Rows>(
    rows: &mut R,
    target: Target,
    name: &XattrName,
) -> Result<OperationResult, R::Error> {
    let inode = rows.number(target)?;
    rows.attributes(inode)?;
    // As on local Linux filesystems, removing an absent ACL succeeds.
    if take(rows, inode, name)? || (has_acls(rows) && AclKind::of(name).is_some()) {
        Ok(OperationResult::found(inode))
    } else {
        Err(FsError::NoAttribute.into())
    }
}

/// Updates the access ACL of an inode after a chmod.
pub(crate) fn follow_mode<R: Rows>(rows: &mut R, inode: InodeNumber) -> Result<(), R::Error> {
    if has_acls(rows)
        && let Some(value) = acl(rows, inode, AclKind::Access)?
        && let Some(acl) = Acl::decode(&value)?
    {
        let mode = rows.attributes(inode)?.mode;
        put(
            rows,
            inode,
            &AclKind::Access.name(),
            &acl.with_mode(mode).encode(),
        )?;
    }
    Ok(())
}

fn has_acls(rows: &impl Rows) -> bool {
    rows.level() >= level::RANGES
}

/// Sets an ACL. An access ACL also updates the mode, and is not stored if the mode alone can express it.
fn set_acl<R: Rows>(rows: &mut R, inode: InodeNumber, kind: AclKind, value: &Bytes) -> Result<(), R::Error> {
    let acl = Acl::decode(value)?;
    match (kind, rows.attributes(inode)?.kind) {
        (_, FileKind::Symlink) => return Err(FsError::NotSupported.into()),
        (AclKind::Access, _) | (AclKind::Default, FileKind::Directory) => {}
        (AclKind::Default, _) if acl.is_none() => {}
        (AclKind::Default, _) => return Err(FsError::AccessDenied.into()),
    }
    let name = kind.name();
    let attributes = rows.change(inode)?;
    if let (AclKind::Access, Some(acl)) = (kind, &acl) {
        attributes.mode = acl.merged_into(attributes.mode);
    }
    match acl {
        Some(acl) if kind == AclKind::Default || !acl.is_plain() => put(rows, inode, &name, &acl.encode()),
        _ => take(rows, inode, &name).map(drop),
    }
}

/// Sets an extended attribute, whether it exists or not.
fn put<R: Rows>(rows: &mut R, inode: InodeNumber, name: &XattrName, value: &Bytes) -> Result<(), R::Error> {
    let existed = rows.put_xattr(inode, name, value)?;
    let attributes = rows.change(inode)?;
    attributes.xattr_count = attributes.xattr_count.saturating_add(u32::from(!existed));
    attributes.has_capability |= name.as_bytes() == CAPABILITY;
    Ok(())
}

/// Removes an extended attribute; returns whether it existed.
fn take<R: Rows>(rows: &mut R, inode: InodeNumber, name: &XattrName) -> Result<bool, R::Error> {
    let existed = rows.take_xattr(inode, name)?;
    if existed {
        let attributes = rows.change(inode)?;
        attributes.xattr_count = attributes.xattr_count.saturating_sub(1);
        attributes.has_capability &= name.as_bytes() != CAPABILITY;
    }
    Ok(existed)
}
