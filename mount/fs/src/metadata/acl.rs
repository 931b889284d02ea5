//! POSIX ACLs: the permissions that a new inode inherits (acl(5), "Object creation and default ACLs"), and
//! the search permission inside snapshots, which the kernel cannot check.

use quorumfs_proto::command::{NewInode, NewKind, Target};
use quorumfs_proto::rules::xattrs::inherit;
use quorumfs_proto::{Acl, AclKind, Attributes, FsError, InodeNumber, Operation, Query};

use super::Metadata;
use crate::Cluster;

impl<C: Cluster> Metadata<C> {
    /// Sets the mode of a new `inode` in `parent`. Returns the operations that set its inherited ACLs; they
    /// assume that the creation is the first operation of their command.
    pub(crate) async fn inherit_permissions(
        &self,
        parent: InodeNumber,
        inode: &mut NewInode,
        umask: u16,
    ) -> Result<Vec<Operation>, FsError> {
        if let NewKind::Symlink(_) = inode.kind {
            return Ok(Vec::new());
        }
        let Some(default) = self.default_acl(parent).await? else {
            inode.mode &= !umask;
            return Ok(Vec::new());
        };
        Ok(inherit(&default, inode, Target::Created(0)))
    }

    /// Whether the user `uid` may search `directory`, by the rules of the kernel for an application without
    /// capabilities.
    pub(crate) async fn may_search(
        &self,
        directory: &Attributes,
        uid: u32,
        is_in_group: &(impl Fn(u32) -> bool + Sync),
    ) -> Result<bool, FsError> {
        if directory.uid == uid {
            return Ok(directory.mode & 0o100 != 0);
        }
        // The kernel ignores an ACL whose mask is empty.
        if directory.xattr_count > 0
            && directory.mode & 0o070 != 0
            && let Some(acl) = self.acl(directory.inode, AclKind::Access).await?
        {
            return Ok(acl.lets_search(uid, directory.gid, is_in_group));
        }
        Ok(directory.mode & if is_in_group(directory.gid) { 0o010 } else { 0o001 } != 0)
    }

    /// Whether every user may search `directory`, whatever their ids and groups.
    pub(crate) async fn may_everyone_search(&self, directory: &Attributes) -> Result<bool, FsError> {
        if directory.xattr_count > 0
            && let Some(acl) = self.acl(directory.inode, AclKind::Access).await?
        {
            return Ok(acl.lets_everyone_search());
        }
        Ok(directory.mode & 0o111 == 0o111)
    }

    /// Returns the default ACL of `directory`, or `None` if it has none or no longer exists.
    pub async fn default_acl(&self, directory: InodeNumber) -> Result<Option<Acl>, FsError> {
        // Most directories have no ACL, which their cached attributes show.
        match self.attributes(directory).await {
            Ok(attributes) if attributes.xattr_count > 0 => {}
            // The creation itself will report a missing directory.
            Ok(_) | Err(FsError::Stale | FsError::NotFound) => return Ok(None),
            Err(error) => return Err(error),
        }
        self.acl(directory, AclKind::Default).await
    }

    async fn acl(&self, inode: InodeNumber, kind: AclKind) -> Result<Option<Acl>, FsError> {
        match self.ask(Query::xattr(inode, kind.name())).await {
            Ok(value) => Acl::decode(&value),
            Err(FsError::NoAttribute) => Ok(None),
            Err(error) => Err(error),
        }
    }
}
