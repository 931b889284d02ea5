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
use crate::statistics::{ATTRIBUTE, Verb, attribute_value};
use crate::unmount::{LEAVING, LEAVING_UNCHECKED, SYNC};

/// Only root may change quotas.
fn require_root(caller: Credentials) -> Result<(), FsError> {
    caller.is_root().then_some(()).ok_or(FsError::NotPermitted)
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
        let caller = self.caller(request);
        if name == quota_text::ATTRIBUTE {
            let limits = require_root(caller).and_then(|()| {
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
            let fs = &self.filesystem;
            let report = self.statistics.report(fs.cache_statistics(), fs.dirty_bytes());
            return reply_xattr(buffer_bytes)(reply, attribute_value(&report).into());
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
        let (caller, inode) = (self.caller(request), self.cluster_inode(inode));
        let (is_quota, name) = (
            name == quota_text::ATTRIBUTE,
            convert::xattr_name(name.as_bytes()),
        );
        self.serve(
            (Verb::RemoveXattr, request, reply),
            move |fs| async move {
                if is_quota {
                    require_root(caller)?;
                    return fs.set_quota(inode?, None).await;
                }
                fs.remove_xattr(inode?, name?.as_bytes()).await
            },
            reply_ok,
        );
    }
}
