//! The directories `.snapshots`, which no table has: each lists its directory as the snapshots have it.
//!
//! No look-up leads to them, so that mounts of earlier versions, which keep fewer bits of a number, never get there. A client that
//! finds no real `.snapshots` asks for the number with [`SnapshotId::LIST`] in it. The answers change only when a snapshot is made
//! or deleted.

use quorumfs_proto::command::{NewInode, NewKind};
use quorumfs_proto::query::DirectoryEntry;
use quorumfs_proto::snapshot::{EMPTY_LIST_LINKS, Snapshot, SnapshotId};
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Name};

use super::fault::Failure;
use super::limits::level;
use super::overlay::Layers;
use super::past::Moment;
use super::summary::Summary;

/// Only root makes and deletes snapshots. Who may read one, the permissions inside say.
const LIST: NewInode = NewInode {
    kind: NewKind::Directory,
    mode: 0o755,
    uid: 0,
    gid: 0,
};

/// Whether `inode` is a directory `.snapshots`.
pub(super) fn is_list(inode: InodeNumber) -> bool {
    inode.snapshot() == Some(SnapshotId::LIST)
}

impl Summary {
    pub(super) fn snapshot_named(&self, name: &Name) -> Option<&Snapshot> {
        self.snapshots.values().find(|snapshot| snapshot.name == *name)
    }
}

impl Layers {
    pub(super) fn list_attributes(
        &self,
        summary: &Summary,
        list: InodeNumber,
    ) -> Result<Attributes, Failure> {
        if summary.feature_level < level::SNAPSHOTS {
            return Err(FsError::Stale.into());
        }
        let newest = summary.snapshots.get_max().map(|(_, newest)| newest);
        // An inode never comes back, so a present directory that the newest snapshot lacks is in none.
        let listed = newest
            .map(|newest| self.listed(list, newest))
            .transpose()?
            .flatten();
        let time = newest.map(|newest| newest.time).unwrap_or_default();
        Ok(Attributes {
            parent: list.in_present(),
            links: if listed.is_some() { 1 } else { EMPTY_LIST_LINKS },
            content_version: 2 * u64::from(summary.snapshot_counter.last.0) - summary.snapshots.len() as u64,
            ..LIST.attributes(list, None, time)
        })
    }

    /// Returns the directory of `list` as `snapshot` has it, if it does.
    pub(super) fn listed(
        &self,
        list: InodeNumber,
        snapshot: &Snapshot,
    ) -> Result<Option<Attributes>, Failure> {
        let found = Failure::split(self.inode_at(Some(Moment::of(snapshot)), list))?;
        Ok(found
            .ok()
            .map(|record| record.attributes)
            .filter(|found| found.kind == FileKind::Directory))
    }

    /// Returns the entries of `list` after a cookie, in order, without attributes.
    pub(super) fn list_entries(
        &self,
        summary: &Summary,
        list: InodeNumber,
        after: u64,
    ) -> Result<Vec<DirectoryEntry>, Failure> {
        let mut entries = Vec::new();
        for snapshot in summary
            .snapshots
            .values()
            .filter(|snapshot| snapshot.name.cookie() > after)
        {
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
