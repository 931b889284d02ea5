//! Stores ACLs as extended attributes and keeps them consistent with the mode. The kernel on each mount's machine enforces them.

use bytes::Bytes;
use quorumfs_proto::{Acl, AclKind, FileKind, FsError, InodeNumber};

use super::super::fault::Failure;
use super::super::limits::level;
use super::super::tables::Xattrs;
use super::transaction::Transaction;

impl Transaction<'_> {
    pub(super) fn has_acls(&self) -> bool {
        self.writer.summary.feature_level >= level::RANGES
    }

    /// Sets an ACL. An access ACL also updates the mode, and is not stored if the mode alone can express it.
    pub(super) fn set_acl(
        &mut self,
        inode: InodeNumber,
        kind: AclKind,
        value: &Bytes,
    ) -> Result<(), Failure> {
        let acl = Acl::decode(value)?;
        match (kind, self.inode(inode)?.attributes.kind) {
            (_, FileKind::Symlink) => return Err(FsError::NotSupported.into()),
            (AclKind::Access, _) | (AclKind::Default, FileKind::Directory) => {}
            (AclKind::Default, _) if acl.is_none() => {}
            (AclKind::Default, _) => return Err(FsError::AccessDenied.into()),
        }
        let name = kind.name();
        let attributes = self.change(inode)?;
        if let (AclKind::Access, Some(acl)) = (kind, &acl) {
            attributes.mode = acl.merged_into(attributes.mode);
        }
        match acl {
            Some(acl) if kind == AclKind::Default || !acl.is_plain() => {
                self.put_xattr(inode, &name, &acl.encode())
            }
            _ => self.take_xattr(inode, &name).map(drop),
        }
    }

    /// Updates the access ACL of an inode after a chmod.
    pub(super) fn follow_mode(&mut self, inode: InodeNumber) -> Result<(), Failure> {
        let mode = self.inode(inode)?.attributes.mode;
        if !self.has_acls() {
            return Ok(());
        }
        let name = AclKind::Access.name();
        let Some(value) = self.writer.get::<Xattrs>(&(inode, name.clone()))? else {
            return Ok(());
        };
        match Acl::decode(&value)? {
            Some(acl) => self.put_xattr(inode, &name, &acl.with_mode(mode).encode()),
            None => Ok(()),
        }
    }
}
