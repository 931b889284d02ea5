//! POSIX ACLs: the permissions that a new inode inherits (acl(5), "Object creation and default ACLs"), and
//! the permissions inside snapshots, which the kernel cannot check.

use quorumfs_proto::command::{NewInode, NewKind, Target};
use quorumfs_proto::permissions::{depends_on_acl, permits, permits_everyone};
use quorumfs_proto::rules::xattrs::inherit;
use quorumfs_proto::{Acl, AclKind, Attributes, FsError, InodeNumber, Operation, Query};

use super::Metadata;

impl Metadata {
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

    /// Whether the user `uid` has the `wanted` permissions on `inode`. An unknown user could be anyone, and
    /// has only those that every user has.
    pub(crate) async fn permits(
        &self,
        inode: &Attributes,
        uid: Option<u32>,
        is_in_group: &(impl Fn(u32) -> bool + Sync),
        wanted: u16,
    ) -> Result<bool, FsError> {
        let mut acl = None;
        if depends_on_acl(inode, uid) {
            acl = self.acl(inode.inode, AclKind::Access).await?;
        }
        Ok(match uid {
            Some(_) => permits(uid, is_in_group, inode, acl.as_ref(), wanted),
            None => permits_everyone(inode, acl.as_ref(), wanted),
        })
    }

    /// Returns the default ACL of `directory`, or `None` if it has none or no longer exists.
    #[quorumfs_macros::compiled_once]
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
