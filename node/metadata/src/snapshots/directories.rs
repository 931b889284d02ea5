//! The virtual `.snapshots` directories. Each lists the versions of its parent directory in the snapshots.
//!
//! A lookup never returns them, because older mounts would truncate their inode numbers. Instead, a client
//! that finds no real `.snapshots` entry derives the inode number using `SnapshotId::LIST`. The listings
//! change only when a snapshot is created or deleted, or a path is purged.

use quorumfs_proto::command::{NewInode, NewKind};
use quorumfs_proto::query::DirectoryEntry;
use quorumfs_proto::snapshot::{EMPTY_LIST_LINKS, Snapshot};
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Name};

use crate::fault::Failure;
use crate::limits::level;
use crate::tables::Inodes;
use crate::view::View;

/// Only root may create and delete snapshots. Read access is governed by the permissions inside each
/// snapshot.
const LIST: NewInode = NewInode {
    kind: NewKind::Directory,
    mode: 0o755,
    uid: 0,
    gid: 0,
};

impl View {
    pub(crate) fn snapshot_named(&self, name: &Name) -> Result<&Snapshot, FsError> {
        self.snapshots()
            .find(|snapshot| snapshot.name == *name)
            .ok_or(FsError::NotFound)
    }

    pub(crate) fn list_attributes(&self, list: InodeNumber) -> Result<Attributes, Failure> {
        if self.summary.feature_level < level::SNAPSHOTS {
            return Err(FsError::Stale.into());
        }
        let newest = self.summary.snapshots.by_id.get_max().map(|(_, newest)| newest);
        let mut listed = None;
        // Inode numbers are never reused, so a live directory that is missing from a snapshot without
        // omissions is missing from all older ones.
        let candidates = self.snapshots().rev();
        for snapshot in candidates.take_while(|snapshot| list.in_present().0 < snapshot.next_inode) {
            listed = self.listed(list, snapshot)?;
            if listed.is_some() || snapshot.id > self.summary.omissions.through() {
                break;
            }
        }
        let is_restored = !self.summary.scopes.former_roots(list.in_present()).is_empty();
        let time = newest.map(|newest| newest.time).unwrap_or_default();
        Ok(Attributes {
            parent: list.in_present(),
            links: if listed.is_some() || is_restored {
                1
            } else {
                EMPTY_LIST_LINKS
            },
            content_version: 2 * u64::from(self.summary.snapshots.last_id().0)
                - self.summary.snapshots.count() as u64,
            ..LIST.attributes(list, None, time)
        })
    }

    /// Returns the attributes that the parent directory of `list` has in `snapshot`, if it exists there. The
    /// restored directory of a token continues the history of the original, which its mounts cannot reach
    /// through a directory above.
    pub(crate) fn listed(
        &self,
        list: InodeNumber,
        snapshot: &Snapshot,
    ) -> Result<Option<Attributes>, Failure> {
        let mut directory = list.in_present();
        if let Some(original) = self.summary.scopes.root_in(directory, snapshot.id)
            && original != directory
            && self.get_at::<Inodes>(Some(snapshot), &directory)?.is_none()
        {
            directory = original;
        }
        if self.is_hidden(snapshot, directory)? {
            return Ok(None);
        }
        let found = Failure::split(self.shown_inode(directory.in_snapshot(snapshot.id)))?;
        Ok(found
            .ok()
            .map(|record| record.attributes)
            .filter(|found| found.kind == FileKind::Directory))
    }

    /// Returns the entries of `list` after a cookie, in order, without attributes.
    pub(crate) fn list_entries(&self, list: InodeNumber, after: u64) -> Result<Vec<DirectoryEntry>, Failure> {
        let mut entries = Vec::new();
        for snapshot in self.snapshots().filter(|snapshot| snapshot.name.cookie() > after) {
            entries.extend(self.listed(list, snapshot)?.map(|found| DirectoryEntry {
                name: snapshot.name.clone(),
                inode: found.inode,
                kind: found.kind,
                cookie: snapshot.name.cookie(),
                attributes: None,
            }));
        }
        entries.sort_by_key(|entry| entry.cookie);
        Ok(entries)
    }
}
