//! What a new inode may be used for: by the mode that its creator wants, and the default access control list of its
//! directory (acl(5), "Object creation and default ACLs"). Also the one permission check that the kernel cannot make.

use bytes::Bytes;
use quorumfs_proto::command::{NewInode, NewKind, Target, XattrMode};
use quorumfs_proto::{Acl, AclKind, Attributes, FsError, InodeNumber, Operation, Query};

use super::Metadata;
use crate::Cluster;

/// Sets the permissions of `inode`, which is about to be created in a directory with the list `default`. Returns the operations that
/// give it its lists, once it is `created`.
pub(crate) fn inherit(default: &Acl, inode: &mut NewInode, created: Target) -> Vec<Operation> {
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

impl<C: Cluster> Metadata<C> {
    /// Sets the permissions of `inode`, which is about to be created in `parent`. Returns the operations that must follow
    /// the creation, the first of its command, if it inherits access control lists.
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

    /// Whether the user `uid` may search `directory`, by the rules of the kernel for a program without capabilities.
    pub(crate) async fn may_search(
        &self,
        directory: &Attributes,
        uid: u32,
        is_in_group: &(impl Fn(u32) -> bool + Sync),
    ) -> Result<bool, FsError> {
        if directory.uid == uid {
            return Ok(directory.mode & 0o100 != 0);
        }
        // The kernel ignores a list whose mask is empty.
        if directory.xattr_count > 0
            && directory.mode & 0o070 != 0
            && let Some(acl) = self.acl(directory.inode, AclKind::Access).await?
        {
            return Ok(acl.lets_search(uid, directory.gid, is_in_group));
        }
        Ok(directory.mode & if is_in_group(directory.gid) { 0o010 } else { 0o001 } != 0)
    }

    /// Returns the default access control list of `directory`; `None` also if the directory is gone.
    pub async fn default_acl(&self, directory: InodeNumber) -> Result<Option<Acl>, FsError> {
        // Mostly there is none, and the attributes are known here.
        match self.ask(Query::attributes(directory)).await {
            Ok(attributes) if attributes.xattr_count > 0 => {}
            // The creation tells what is wrong with the directory.
            Ok(_) | Err(FsError::Stale | FsError::NotFound) => return Ok(None),
            Err(error) => return Err(error),
        }
        self.acl(directory, AclKind::Default).await
    }

    async fn acl(&self, inode: InodeNumber, kind: AclKind) -> Result<Option<Acl>, FsError> {
        let value: Result<Bytes, FsError> = self.ask(Query::xattr(inode, kind.name())).await;
        match value {
            Ok(value) => Acl::decode(&value),
            Err(FsError::NoAttribute) => Ok(None),
            Err(error) => Err(error),
        }
    }
}
