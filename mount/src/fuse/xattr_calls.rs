//! Serves extended attributes, including the virtual ones for statistics, quotas, syncing and unmounting.

use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt as _;

use bytes::Bytes;
use fuser::{INodeNo, ReplyEmpty, ReplyXattr, Request};
use quorumfs_fs::{Cluster, spawn_commit};
use quorumfs_proto::{AclKind, FsError};

use super::adapter::FuseAdapter;
use super::convert;
use super::credentials::Credentials;
use super::owner_map::OwnerMap;
use super::replies::{reply_ok, reply_xattr};
use crate::quota_text;
use crate::statistics::{ATTRIBUTE, Verb};
use crate::unmount::{LEAVING, LEAVING_UNCHECKED, SYNC};

/// Only root may change quotas.
fn require_root(request: &Request) -> Result<(), FsError> {
    let is_root = Credentials::of(request, OwnerMap::default()).is_root();
    is_root.then_some(()).ok_or(FsError::NotPermitted)
}

impl<C: Cluster> FuseAdapter<C> {
    /// Serves setxattr(2).
    pub(super) fn set_attribute(
        &self,
        request: &Request,
        inode: INodeNo,
        (name, value): (&OsStr, &[u8]),
        flags: i32,
        reply: ReplyEmpty,
    ) {
        let (call, inode) = ((Verb::SetXattr, request, reply), self.cluster_inode(inode));
        if name == quota_text::ATTRIBUTE {
            let limits = require_root(request).and_then(|()| {
                quota_text::parse(value).map_err(|reason| {
                    tracing::warn!("rejected a quota: {reason}");
                    FsError::InvalidArgument
                })
            });
            return self.serve(
                call,
                move |fs| async move { fs.set_quota(inode?, Some(limits?)).await },
                reply_ok,
            );
        }
        let (name, value) = (
            convert::xattr_name(name.as_bytes()),
            Bytes::copy_from_slice(value),
        );
        let caller = Credentials::of(request, self.view.owners);
        self.serve(
            call,
            move |fs| async move {
                let (inode, name, mode) = (inode?, name?, convert::xattr_mode(flags)?);
                fs.set_xattr(inode, name.as_bytes(), value, mode).await?;
                if AclKind::of(&name) == Some(AclKind::Access) && !caller.is_root() {
                    fs.changed_by(inode, |gid| caller.is_in(gid)).await?;
                }
                Ok(())
            },
            reply_ok,
        );
    }

    /// Serves getxattr(2) for a buffer of `buffer_bytes`.
    pub(super) fn get_attribute(
        &self,
        request: &Request,
        inode: INodeNo,
        name: &OsStr,
        buffer_bytes: u32,
        reply: ReplyXattr,
    ) {
        if inode == INodeNo::ROOT && name == ATTRIBUTE {
            return self.reply_statistics(buffer_bytes, reply);
        }
        let (is_root, name) = (inode == INodeNo::ROOT, name.as_bytes());
        if is_root && [LEAVING, LEAVING_UNCHECKED].map(CStr::to_bytes).contains(&name) {
            let caller = Credentials::of(request, OwnerMap::default());
            let may_unmount = caller.is_root() || caller.uid() == Some(nix::unistd::geteuid().as_raw());
            return self.serve(
                (Verb::GetXattr, request, reply),
                move |fs| async move {
                    fs.write_back().prepare_to_leave(may_unmount).await?;
                    Ok(Bytes::new())
                },
                reply_xattr(buffer_bytes),
            );
        }
        let (inode, checked_name) = (self.cluster_inode(inode), convert::xattr_name(name));
        self.serve(
            (Verb::GetXattr, request, reply),
            move |fs| async move {
                let (inode, name) = (inode?, checked_name?);
                match name.as_bytes() {
                    name if is_root && name == SYNC.to_bytes() => {
                        spawn_commit(async move { fs.commit_all().await }).await?
                    }
                    name if name == quota_text::ATTRIBUTE.as_bytes() => {
                        return Ok(quota_text::format(&fs.quota(inode).await?).into());
                    }
                    name => return fs.get_xattr(inode, name).await,
                }
                Ok(Bytes::new())
            },
            reply_xattr(buffer_bytes),
        );
    }

    /// Serves removexattr(2).
    pub(super) fn remove_attribute(
        &self,
        request: &Request,
        inode: INodeNo,
        name: &OsStr,
        reply: ReplyEmpty,
    ) {
        let (call, inode) = ((Verb::RemoveXattr, request, reply), self.cluster_inode(inode));
        if name == quota_text::ATTRIBUTE {
            let permitted = require_root(request);
            return self.serve(
                call,
                move |fs| async move {
                    permitted?;
                    fs.set_quota(inode?, None).await
                },
                reply_ok,
            );
        }
        let name = convert::xattr_name(name.as_bytes());
        self.serve(
            call,
            move |fs| async move { fs.remove_xattr(inode?, name?.as_bytes()).await },
            reply_ok,
        );
    }
}
