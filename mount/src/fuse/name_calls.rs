//! Serves the requests that look up, create, move or remove names. In `.snapshots`, mkdir and rmdir create and delete snapshots.

use std::ffi::OsStr;

use fuser::{INodeNo, RenameFlags, ReplyEmpty, ReplyEntry, Request};
use quorumfs_fs::{Cluster, NewFile};
use quorumfs_proto::command::NewKind;
use quorumfs_proto::snapshot::{SnapshotAction, SnapshotId, SnapshotKind};
use quorumfs_proto::{FsError, Name};

use super::adapter::{Call, FuseAdapter, name_bytes};
use super::convert;
use super::credentials::Credentials;
use super::places::EntryLocation;
use super::replies::{reply_entry, reply_made, reply_moved, reply_ok};
use crate::statistics::Verb;

impl<C: Cluster> FuseAdapter<C> {
    /// Serves a lookup.
    pub(super) fn find(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (caller, name) = (request.pid(), name_bytes(name));
        let list = (name == "..")
            .then(|| self.view.entrances.list_above(parent))
            .flatten();
        let (place, parent) = (EntryLocation::of(parent, &name), self.cluster_inode(parent));
        let enters_snapshot = parent.is_ok_and(|parent| parent.snapshot() == Some(SnapshotId::LIST))
            && name != "."
            && name != "..";
        let visitor = Credentials::of(request, self.view.owners);
        self.serve(
            (Verb::Lookup, request, reply),
            move |fs| async move {
                let found = match list {
                    Some(list) => fs.attributes(list, None).await?,
                    None => fs.lookup_for(caller, parent?, &name).await?,
                };
                if enters_snapshot && !visitor.is_root() && !visitor.may_search_everywhere() {
                    Box::pin(
                        fs.snapshots()
                            .require_reachable(&found, visitor.uid(), |gid| visitor.is_in(gid)),
                    )
                    .await?;
                }
                Ok(found)
            },
            reply_entry(self.view.clone(), place),
        );
    }

    /// Serves mknod, mkdir and symlink.
    pub(super) fn make(
        &self,
        call: Call<'_, ReplyEntry>,
        parent: INodeNo,
        name: &OsStr,
        kind: Result<NewKind, FsError>,
        new: NewFile,
    ) {
        let name = name_bytes(name);
        let place = EntryLocation::In(parent, name.clone());
        let parent = self.cluster_inode(parent);
        self.serve(
            call,
            move |fs| async move {
                if fs.snapshots().manages_snapshots_in(parent?) && kind == Ok(NewKind::Directory) {
                    fs.snapshots()
                        .change_snapshots(SnapshotAction::Create(
                            Name::new(name.clone())?,
                            SnapshotKind::Manual,
                        ))
                        .await?;
                    return fs.lookup(parent?, &name).await;
                }
                let inode = new.inode(kind?);
                fs.make_node(parent?, &name, inode, new.umask, &[]).await
            },
            reply_made(self.view.clone(), place),
        );
    }

    /// Serves link.
    pub(super) fn add_name(
        &self,
        request: &Request,
        inode: INodeNo,
        parent: INodeNo,
        name: &OsStr,
        reply: ReplyEntry,
    ) {
        let name = name_bytes(name);
        let place = EntryLocation::In(parent, name.clone());
        let (inode, parent) = (self.cluster_inode(inode), self.cluster_inode(parent));
        self.serve(
            (Verb::Link, request, reply),
            move |fs| async move { fs.link(inode?, parent?, &name).await },
            reply_made(self.view.clone(), place),
        );
    }

    /// Serves rename.
    pub(super) fn move_name(
        &self,
        request: &Request,
        (from_parent, from_name): (INodeNo, &OsStr),
        (to_parent, to_name): (INodeNo, &OsStr),
        flags: RenameFlags,
        reply: ReplyEmpty,
    ) {
        let (from_name, to_name) = (name_bytes(from_name), name_bytes(to_name));
        let (from, to) = ((from_parent, from_name.clone()), (to_parent, to_name.clone()));
        let answer = reply_moved(self.view.clone(), from, to, flags);
        self.view.caches.may_move(from_parent, &from_name);
        self.view.caches.may_move(to_parent, &to_name);
        let (from_parent, to_parent) = (self.cluster_inode(from_parent), self.cluster_inode(to_parent));
        self.serve(
            (Verb::Rename, request, reply),
            move |fs| async move {
                let mode = convert::rename_mode(flags)?;
                fs.rename(from_parent?, &from_name, to_parent?, &to_name, mode)
                    .await
            },
            answer,
        );
    }

    /// Serves rmdir.
    pub(super) fn remove_directory(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        reply: ReplyEmpty,
    ) {
        let (parent, name) = (self.cluster_inode(parent), name_bytes(name));
        self.serve(
            (Verb::Rmdir, request, reply),
            move |fs| async move {
                if fs.snapshots().manages_snapshots_in(parent?) {
                    let delete = SnapshotAction::Delete(Name::new(name)?);
                    fs.snapshots().change_snapshots(delete).await.map(drop)
                } else {
                    fs.remove_directory(parent?, &name).await
                }
            },
            reply_ok,
        );
    }
}
