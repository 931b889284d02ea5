//! Applies the limits of a user's memberships: that a folder is only readable, and when its history begins.
//!
//! A reader has the team's group ID, so modes and ACLs would permit changes. The innermost folder around an
//! inode decides. Users without such limits cause no additional query.

use std::collections::{HashMap, HashSet};

use quorumfs_proto::folder::Folder;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Query, Timestamp};

use super::Access;
use crate::files::error::CallError;
use crate::files::rights::only_readable;

/// What a request has learned about the places of inodes, and about snapshots.
#[derive(Default)]
pub(super) struct SeenMemberships {
    /// The directory in which each file was looked up.
    parents: HashMap<InodeNumber, InodeNumber>,
    /// For each directory that was checked, the position of the folder around it, if there is one.
    folders: HashMap<InodeNumber, Option<usize>>,
    snapshot_times: HashMap<SnapshotId, Timestamp>,
}

impl Access {
    fn folders(&self) -> &[Folder] {
        self.caller.rights.reach.as_ref().map_or(&[], |reach| &reach.0)
    }

    fn has_read_only_folder(&self) -> bool {
        self.folders().iter().any(|folder| folder.is_read_only)
    }

    /// Remembers that `found` is an entry of `parent`. The attributes of a file do not tell.
    pub(super) fn note_parent(&self, parent: InodeNumber, found: &Attributes) {
        if found.kind != FileKind::Directory && !found.inode.is_past() && self.has_read_only_folder() {
            self.seen.lock().memberships.parents.insert(found.inode, parent);
        }
    }

    /// Returns the folder around `inode` if the user may only read it. A file that was not looked up by name
    /// comes from the walk of a tree, whose change begins with its directory.
    pub(super) async fn read_only_folder_of(&self, inode: &Attributes) -> Result<Option<&Folder>, CallError> {
        if !self.has_read_only_folder() || inode.inode.is_past() {
            return Ok(None);
        }
        let directory = if inode.kind == FileKind::Directory {
            Some(inode.inode)
        } else {
            self.seen.lock().memberships.parents.get(&inode.inode).copied()
        };
        let Some(directory) = directory else {
            return Ok(None);
        };
        let position = self.position_of_folder_around(directory).await?;
        self.seen.lock().memberships.folders.insert(directory, position);
        Ok(position
            .map(|position| &self.folders()[position])
            .filter(|folder| folder.is_read_only))
    }

    async fn position_of_folder_around(
        &self,
        mut directory: InodeNumber,
    ) -> Result<Option<usize>, CallError> {
        loop {
            if let Some(position) = self.folders().iter().position(|folder| folder.inode == directory) {
                return Ok(Some(position));
            }
            let known = self.seen.lock().memberships.folders.get(&directory).copied();
            if let Some(position) = known {
                return Ok(position);
            }
            let found = self.known(directory).await?;
            // The root is its own parent, and a directory without a name lies in no folder.
            if found.parent == directory || found.links == 0 {
                return Ok(None);
            }
            directory = found.parent;
        }
    }

    /// Fails with 403 if `inode` is in a folder that the user may only read.
    pub(super) async fn require_unlimited(&self, inode: &Attributes) -> Result<(), CallError> {
        match self.read_only_folder_of(inode).await? {
            Some(folder) => Err(only_readable(folder)),
            None => Ok(()),
        }
    }

    /// Returns the top directories that the request has passed, without the folders that the user got only
    /// after `snapshot`. The caller checks the horizon of the token.
    pub(super) async fn own_directories_in(
        &self,
        snapshot: SnapshotId,
    ) -> Result<HashSet<InodeNumber>, CallError> {
        let mut own = self.seen.lock().own.clone();
        for folder in self.folders() {
            if own.contains(&folder.inode)
                && Some(folder.since) > self.caller.rights.horizon
                && self
                    .time_of(snapshot)
                    .await?
                    .is_none_or(|time| time < folder.since)
            {
                own.remove(&folder.inode);
            }
        }
        Ok(own)
    }

    async fn time_of(&self, snapshot: SnapshotId) -> Result<Option<Timestamp>, CallError> {
        let known = self
            .seen
            .lock()
            .memberships
            .snapshot_times
            .get(&snapshot)
            .copied();
        if known.is_some() {
            return Ok(known);
        }
        let all = self.ask(Query::snapshots()).await?.snapshots;
        let times = HashMap::from_iter(all.iter().map(|snapshot| (snapshot.id, snapshot.time)));
        let time = times.get(&snapshot).copied();
        self.seen.lock().memberships.snapshot_times = times;
        Ok(time)
    }
}
