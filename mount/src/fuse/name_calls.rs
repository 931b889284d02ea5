//! Requests about names that mean something else in `.snapshots`: there mkdir and rmdir make and delete snapshots.

use std::ffi::OsStr;

use fuser::{INodeNo, ReplyEmpty, ReplyEntry, Request};
use quorumfs_fs::Cluster;
use quorumfs_proto::command::{NewInode, NewKind};
use quorumfs_proto::snapshot::{SnapshotAction, SnapshotId, SnapshotKind};
use quorumfs_proto::{FsError, Name};

use super::adapter::{FuseAdapter, name_bytes};
use super::convert;
use super::groups::Unprivileged;
use super::places::EntryLocation;
use super::replies::{answer_entry, answer_made, answer_ok};
use crate::statistics::Verb;

impl<C: Cluster> FuseAdapter<C> {
    /// Serves a look-up.
    pub(super) fn find(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (caller, name) = (request.pid(), name_bytes(name));
        let list = (name == "..")
            .then(|| self.view.entrances.list_above(parent))
            .flatten();
        let (place, parent) = (EntryLocation::of(parent, &name), self.cluster_inode(parent));
        let enters_snapshot = parent.is_ok_and(|parent| parent.snapshot() == Some(SnapshotId::LIST))
            && name != "."
            && name != "..";
        let (uid, visitor) = (
            request.uid(),
            Unprivileged::of(request).filter(|_| enters_snapshot),
        );
        self.serve(
            (Verb::Lookup, caller, reply),
            move |fs| async move {
                let found = match list {
                    Some(list) => fs.attributes(list, None).await?,
                    None => fs.lookup_for(caller, parent?, &name).await?,
                };
                if let Some(visitor) = visitor.filter(|visitor| !visitor.may_search_everywhere()) {
                    Box::pin(fs.require_reachable(&found, uid, |gid| visitor.is_in(gid))).await?;
                }
                Ok(found)
            },
            answer_entry(self.view.clone(), place),
        );
    }

    /// Serves mknod, mkdir and symlink.
    pub(super) fn make(
        &self,
        request: &Request,
        (parent, name): (INodeNo, &OsStr),
        kind: Result<NewKind, FsError>,
        (mode, umask): (u32, u32),
        (verb, reply): (Verb, ReplyEntry),
    ) {
        let name = name_bytes(name);
        let place = EntryLocation::In(parent, name.clone());
        let parent = self.cluster_inode(parent);
        let (uid, gid) = (request.uid(), request.gid());
        self.serve(
            (verb, request.pid(), reply),
            move |fs| async move {
                if fs.manages_snapshots_in(parent?) && kind == Ok(NewKind::Directory) {
                    fs.change_snapshots(SnapshotAction::Create(
                        Name::new(name.clone())?,
                        SnapshotKind::Manual,
                    ))
                    .await?;
                    return fs.lookup(parent?, &name).await;
                }
                let inode = NewInode {
                    kind: kind?,
                    mode: convert::permissions(mode),
                    uid,
                    gid,
                };
                fs.make_node(parent?, &name, inode, convert::permissions(umask))
                    .await
            },
            answer_made(self.view.clone(), place),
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
            (Verb::Rmdir, request.pid(), reply),
            move |fs| async move {
                match fs.manages_snapshots_in(parent?) {
                    true => fs
                        .change_snapshots(SnapshotAction::Delete(Name::new(name)?))
                        .await
                        .map(drop),
                    false => fs.remove_directory(parent?, &name).await,
                }
            },
            answer_ok,
        );
    }
}
