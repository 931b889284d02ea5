//! The `.snapshots` directories: lookup, access checks, and the creation and deletion of snapshots.
//!
//! Inodes in a snapshot are read like any others. Their numbers encode the snapshot that they belong to.

use std::sync::Arc;

use quorumfs_proto::fate::{Fate, Whereabouts};
use quorumfs_proto::permissions::{READ, SEARCH};
use quorumfs_proto::snapshot::{EMPTY_LIST_LINKS, Snapshot, SnapshotAction, SnapshotId, UnfinishedMount};
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Name, Operation, OperationResult, Query};

use crate::metadata::Metadata;
use crate::mount::Mount;

/// Resolves paths into snapshots, checks access to them, and creates and deletes them.
pub struct Snapshots {
    mount: Arc<Mount>,
    metadata: Arc<Metadata>,
    /// Whether the mount has a mount token.
    is_confined: bool,
}

impl Snapshots {
    pub(crate) fn new(mount: Arc<Mount>, metadata: Arc<Metadata>) -> Self {
        Snapshots {
            metadata,
            is_confined: mount.cluster.scope().is_some(),
            mount,
        }
    }

    /// Looks up `name` in `parent`. In a live directory, `.snapshots` refers to the list of its snapshots
    /// unless a real entry has that name. A directory that is in no snapshot has no such list, so that
    /// applications can unpack a tree with a real `.snapshots`. The exception is the root of a mount that
    /// manages snapshots, whose list exists even when it is empty.
    pub(crate) async fn find_name(&self, parent: InodeNumber, name: Name) -> Result<Attributes, FsError> {
        let may_be_list = self.is_name_of_snapshots(&name) && !parent.is_past();
        match self.metadata.ask(Query::lookup(parent, name)).await {
            Err(FsError::NotFound) if may_be_list => {}
            found => return found,
        }
        match self
            .metadata
            .attributes(parent.in_snapshot(SnapshotId::LIST))
            .await
        {
            Ok(list) if list.links == EMPTY_LIST_LINKS && !self.manages_snapshots_in(list.inode) => {
                Err(FsError::NotFound)
            }
            found => found,
        }
    }

    fn is_name_of_snapshots(&self, name: &Name) -> bool {
        self.mount.options.snapshots_name.as_ref() == Some(name)
    }

    /// Resolves a path from the mounted directory. The path may lead into a snapshot.
    pub(crate) async fn find_path(&self, mut path: &[Name]) -> Result<Attributes, FsError> {
        let mut from = self.mount.options.root;
        while let Some(at) = path.iter().position(|name| self.is_name_of_snapshots(name)) {
            let directory = self
                .metadata
                .ask(Query::resolve(from, path[..at].to_vec()))
                .await?;
            from = self.find_name(directory.inode, path[at].clone()).await?.inode;
            path = &path[at + 1..];
        }
        self.metadata.ask(Query::resolve(from, path.to_vec())).await
    }

    /// Whether the local user `uid` may enter `.snapshots`. System accounts and the IDs that are delegated to
    /// containers may not, because a web server would publish and run deleted files. An old NAS has people
    /// from 500 on.
    pub fn admits(&self, uid: u32, is_delegated: fn(u32) -> bool) -> bool {
        self.mount.options.shows_snapshots_to_all
            || !(matches!(uid, 1..500 | 900..1000 | 65534) || is_delegated(uid))
    }

    /// Whether mkdir and rmdir in `directory` create and delete snapshots. Snapshots cover the whole cluster,
    /// so a mount of a subdirectory must opt in, and a mount token never permits it.
    pub fn manages_snapshots_in(&self, directory: InodeNumber) -> bool {
        let root = self.mount.options.root;
        directory == root.in_snapshot(SnapshotId::LIST)
            && !self.is_confined
            && (root == InodeNumber::ROOT || self.mount.options.manages_snapshots)
    }

    /// Fails with [`FsError::AccessDenied`] unless the user `uid` could reach `directory` when its snapshot
    /// was taken. The kernel checks only the current path to `.snapshots`, and the directory may have been
    /// moved or shared since. An unknown user (`None`) could be anyone, and is admitted only if every user
    /// could reach the directory.
    pub async fn require_reachable(
        &self,
        directory: &Attributes,
        uid: Option<u32>,
        is_in_group: impl Fn(u32) -> bool + Sync,
    ) -> Result<(), FsError> {
        let Some(snapshot) = directory.inode.snapshot() else {
            return Ok(());
        };
        let mut inode = directory.inode;
        let mut parent = directory.parent;
        let mut is_above_root = false;
        // The directory of a token is its own parent. Before a restore, it had another number.
        while inode.in_present() != InodeNumber::ROOT && !(self.is_confined && parent == inode) {
            is_above_root |= inode.in_present() == self.mount.options.root;
            let above = match self.metadata.attributes(parent.in_snapshot(snapshot)).await {
                // The directory was in a tree that was being removed when the snapshot was taken.
                Err(FsError::NotFound | FsError::Stale) => return Err(FsError::AccessDenied),
                above => above?,
            };
            let may_pass = self.metadata.permits(&above, uid, &is_in_group, SEARCH).await?
                || (is_above_root
                    && uid.is_some()
                    && self
                        .is_bypassed(above.inode.in_present(), uid, &is_in_group)
                        .await?);
            if above.inode == inode || !may_pass {
                return Err(FsError::AccessDenied);
            }
            inode = above.inode;
            parent = above.parent;
        }
        Ok(())
    }

    /// Returns what has become of `past`, an inode in a snapshot: the same inode if that still exists, and
    /// otherwise the one that now has its name. `place` is that name, with the successor of its directory.
    ///
    /// If it is a directory that has moved, its new ancestors follow it in the result.
    #[quorumfs_macros::compiled_once]
    pub async fn successor(
        &self,
        past: InodeNumber,
        place: Option<(InodeNumber, &Name)>,
    ) -> Result<Vec<Attributes>, FsError> {
        let existing = |result: Result<Attributes, FsError>| match result {
            Err(FsError::NotFound | FsError::Stale | FsError::NotDirectory) => Ok(None),
            found => found.map(|found| Some(found).filter(|found| found.links > 0)),
        };
        let Some(mut found) = existing(self.metadata.attributes(past.in_present()).await)? else {
            let Some((directory, name)) = place else {
                return Ok(Vec::new());
            };
            let namesake = self.metadata.ask(Query::lookup(directory, name.clone())).await;
            return Ok(Vec::from_iter(existing(namesake)?));
        };
        let has_moved =
            found.kind == FileKind::Directory && place.is_none_or(|(parent, _)| parent != found.parent);
        let mut all = vec![found.clone()];
        while has_moved
            && ![self.mount.options.root.in_present(), found.parent].contains(&found.inode)
            && let Some(above) = existing(self.metadata.attributes(found.parent).await)?
        {
            all.push(above.clone());
            found = above;
        }
        Ok(all)
    }

    /// Returns the fate of `then`, an entry of `directory` in a snapshot, unless its `successor` shows that
    /// it has neither moved nor been deleted.
    #[quorumfs_macros::compiled_once]
    pub async fn fate(
        &self,
        then: &Attributes,
        directory: Option<InodeNumber>,
        successor: Option<&Attributes>,
    ) -> Result<Option<Box<Fate>>, FsError> {
        let is_in_place = |today: &Attributes| match today.kind {
            _ if today.inode != then.inode.in_present() => false,
            FileKind::Directory => today.parent == then.parent.in_present(),
            // A rename changes the ctime.
            _ => today.ctime == then.ctime,
        };
        if successor.is_some_and(is_in_place) {
            return Ok(None);
        }
        match self.metadata.ask(Query::fate(then.inode, directory)).await {
            // The upgrade is incomplete.
            Err(FsError::NotSupported) => Ok(None),
            fate => fate,
        }
    }

    /// Whether `fate` leaves the user `uid` the `wanted` permissions on earlier versions.
    fn is_admitted_by(
        &self,
        fate: &Fate,
        wanted: u16,
        uid: Option<u32>,
        is_in_group: &impl Fn(u32) -> bool,
    ) -> bool {
        if fate.is_owned_by(uid) {
            return true;
        }
        let root = self.mount.options.root.in_present();
        let all = fate.directories();
        let top = all.iter().position(|above| above.attributes.inode == root);
        let mut passed = all.iter().take(top.map_or(all.len(), |top| top + 1));
        fate.whereabouts != Whereabouts::Lost
            && fate.guard.permits(uid, is_in_group, wanted)
            && passed.all(|above| above.permits(uid, is_in_group, SEARCH))
    }

    /// Fails with [`FsError::AccessDenied`] unless today's permissions also let the user `uid` open an inode
    /// in a snapshot, so that a snapshot undoes neither `chmod` nor a move. `path` leads to it from the
    /// directory `top`, and has the inode of each name.
    pub async fn require_open_today(
        &self,
        top: InodeNumber,
        path: &[(Name, InodeNumber)],
        wanted: u16,
        uid: Option<u32>,
        is_in_group: impl Fn(u32) -> bool + Sync,
    ) -> Result<(), FsError> {
        let mut directory = None;
        let mut parent = None;
        let names = path.iter().map(|(name, inode)| (Some(name), *inode));
        let steps = Vec::from_iter([(None, top)].into_iter().chain(names));
        for (index, (name, inode)) in steps.into_iter().enumerate() {
            let successors = self.successor(inode, directory.zip(name)).await?;
            directory = successors.first().map(|today| today.inode);
            let then = self.metadata.attributes(inode).await?;
            if let Some(parent) = parent.replace(inode)
                && let Some(fate) = self.fate(&then, Some(parent), successors.first()).await?
            {
                let wanted = if index == path.len() { wanted } else { SEARCH };
                if !self.is_admitted_by(&fate, wanted, uid, &is_in_group) {
                    return Err(FsError::AccessDenied);
                }
            }
            let permissions = |of: &Attributes| (of.mode, of.uid, of.gid, of.xattr_count);
            for (position, today) in successors.iter().enumerate() {
                let wanted = match position {
                    // The kernel has checked these, also for a user whom the mount does not know.
                    0 if then.xattr_count == 0 && permissions(today) == permissions(&then) => continue,
                    0 if today.kind != then.kind => READ,
                    0 if index == path.len() => wanted,
                    _ => SEARCH,
                };
                if !self.metadata.permits(today, uid, &is_in_group, wanted).await? {
                    return Err(FsError::AccessDenied);
                }
            }
        }
        Ok(())
    }

    /// Whether the mount lets the user `uid` bypass `directory`, that is, whether `directory` is an ancestor
    /// of the mounted directory that the user cannot search.
    async fn is_bypassed(
        &self,
        directory: InodeNumber,
        uid: Option<u32>,
        is_in_group: &(impl Fn(u32) -> bool + Sync),
    ) -> Result<bool, FsError> {
        let mut above = self.metadata.attributes(self.mount.options.root).await?;
        while above.inode != directory {
            if above.parent == above.inode {
                return Ok(false);
            }
            above = self.metadata.attributes(above.parent).await?;
        }
        Ok(!self.metadata.permits(&above, uid, is_in_group, SEARCH).await?)
    }

    /// Fails with [`FsError::AccessDenied`] for a privileged executable in a snapshot, which may have been
    /// removed because of a security hole. Its mode is left unchanged, so that copies and backups preserve
    /// it.
    #[quorumfs_macros::compiled_once]
    pub async fn require_executable(&self, inode: InodeNumber) -> Result<(), FsError> {
        if !inode.is_past() {
            return Ok(());
        }
        let program = self.metadata.attributes(inode).await?;
        // Without the group's permission to execute, the set-group-ID bit has no effect.
        let sets_id = program.mode & 0o4000 != 0 || program.mode & 0o2010 == 0o2010;
        if sets_id || program.has_capability {
            Err(FsError::AccessDenied)
        } else {
            Ok(())
        }
    }

    /// Changes the snapshots of the whole cluster, with the rights of a mount. Returns the one that was made
    /// or deleted.
    #[quorumfs_macros::compiled_once]
    pub async fn change_snapshots(&self, action: SnapshotAction) -> Result<Option<Snapshot>, FsError> {
        Ok(self.change(Operation::Snapshot(action)).await?.0)
    }

    /// Like [`Snapshots::change_snapshots`], with the rights of an administrator.
    #[quorumfs_macros::compiled_once]
    pub async fn administer(&self, action: SnapshotAction) -> Result<Option<Snapshot>, FsError> {
        Ok(self.administer_reporting(action).await?.0)
    }

    /// Like [`Snapshots::administer`], but also returns the mounts whose deferred changes a new snapshot
    /// lacks.
    #[quorumfs_macros::compiled_once]
    pub async fn administer_reporting(
        &self,
        action: SnapshotAction,
    ) -> Result<(Option<Snapshot>, Vec<UnfinishedMount>), FsError> {
        self.change(Operation::AdministerSnapshots(action)).await
    }

    async fn change(
        &self,
        operation: Operation,
    ) -> Result<(Option<Snapshot>, Vec<UnfinishedMount>), FsError> {
        let mut snapshot = None;
        let mut unfinished = Vec::new();
        for result in self.metadata.mutate(operation).await?.results {
            match result {
                OperationResult::Snapshot(changed) => snapshot = Some(*changed),
                OperationResult::Unfinished(mounts) => unfinished = mounts,
                _ => {}
            }
        }
        Ok((snapshot, unfinished))
    }
}
