//! Queries across snapshots: the list of snapshots, the versions of a path, and the deleted entries of a
//! directory.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::query::PastQuery;
use quorumfs_proto::snapshot::{
    DeletedEntries, DeletedEntry, Schedule, Snapshot, SnapshotId, SnapshotList, Version,
};
use quorumfs_proto::{FileKind, InodeNumber, Name, Reply};

use crate::fault::Failure;
use crate::store::overlay::{KeyRange, parse_key};
use crate::tables::{Dirents, SnapshotSchedule, Table};
use crate::view::View;

/// Maximum number of deleted names in a reply.
const DELETED_MAX: usize = 1000;
/// Maximum number of a path's nearest ancestors that are tried as starting points, in case one of them was
/// renamed.
const NEAREST_MAX: usize = 8;

impl View {
    pub(crate) fn query_snapshots(&self, query: &PastQuery) -> Result<Reply, Failure> {
        Ok(match query {
            PastQuery::List => Reply::Snapshots(SnapshotList {
                snapshots: self.snapshots().cloned().collect(),
                schedule: self.schedule()?.unwrap_or_default(),
            }),
            PastQuery::Omissions(snapshot) => Reply::Omissions(self.omissions(*snapshot)?),
            PastQuery::Purge(path) => Reply::Purge(self.preview_purge(path)?),
            PastQuery::Details => Reply::SnapshotDetails(self.snapshot_details()),
            PastQuery::Versions { path, depth_min } => {
                Reply::Versions(self.versions(path, usize::from(*depth_min))?)
            }
            PastQuery::Renamed { path, depth_min } => {
                Reply::Renamed(self.former_versions(path, usize::from(*depth_min))?)
            }
            PastQuery::Deleted(directory) => Reply::Deleted(self.deleted(*directory)?),
        })
    }

    /// Returns the snapshots, oldest first.
    pub fn snapshots(&self) -> impl DoubleEndedIterator<Item = &Snapshot> {
        self.summary.snapshots.by_id.values()
    }

    /// Returns the schedule of automatic snapshots, if one was ever set.
    pub fn schedule(&self) -> Result<Option<Schedule>, Failure> {
        Ok(self.get::<SnapshotSchedule>(&())?)
    }

    /// Whether an automatic snapshot would show something that the last one does not.
    pub fn has_changed_since_snapshot(&self) -> Result<bool, Failure> {
        let is_blank =
            self.summary.snapshots.by_id.is_empty() && self.attributes(InodeNumber::ROOT)?.size == 0;
        Ok(self.summary.snapshots.counter.unchanged_since.is_none() && !is_blank)
    }

    /// Looks up `path` in every snapshot. Where the same path did not exist, an ancestor may have been
    /// renamed since, so the rest of the path is resolved from that ancestor's inode.
    pub(super) fn versions(&self, path: &[Name], depth_min: usize) -> Result<Vec<Version>, Failure> {
        let above = self.directories_on(path, depth_min)?;
        let version = |snapshot: &Snapshot| {
            let mut version = Version {
                snapshot: snapshot.clone(),
                found: None,
                depth: 0,
            };
            for (depth, directory) in &above {
                let then = self.resolve(directory.in_snapshot(snapshot.id), &path[*depth..]);
                if let Ok(found) = Failure::split(then)?
                    && !self.is_hidden(snapshot, *directory)?
                {
                    version.found = Some(found);
                    version.depth = *depth as u16;
                    break;
                }
            }
            Ok(version)
        };
        self.snapshots().rev().map(version).collect()
    }

    /// Returns the live directories along `path` with their depths, outermost first. Directories in which an
    /// ordinary entry named `.snapshots` hides the snapshots are moved to the end.
    fn directories_on(&self, path: &[Name], depth_min: usize) -> Result<Vec<(usize, InodeNumber)>, Failure> {
        let mut all = vec![(0, InodeNumber::ROOT)];
        let mut at = InodeNumber::ROOT;
        for name in path {
            match Failure::split(self.lookup(at, name))? {
                Ok(found) if found.kind == FileKind::Directory => at = found.inode,
                _ => break,
            }
            all.push((all.len(), at));
        }
        let nearest = all.len().saturating_sub(NEAREST_MAX).max(depth_min);
        all.retain(|(depth, _)| *depth == depth_min || *depth >= nearest);
        all.sort_by_cached_key(|(_, directory)| self.lookup(*directory, &Name::of_snapshots()).is_ok());
        Ok(all)
    }

    fn deleted(&self, directory: InodeNumber) -> Result<DeletedEntries, Failure> {
        self.directory(directory)?;
        // The snapshots that show the directory's entries.
        let mut open = BTreeSet::new();
        for snapshot in self.snapshots() {
            if !self.summary.hides_entries(directory.in_snapshot(snapshot.id))
                && !self.is_hidden(snapshot, directory)?
            {
                open.insert(snapshot.id);
            }
        }
        let mut latest = BTreeMap::new();
        let mut total = 0;
        let entries = KeyRange::prefix(&directory);
        for history in self.histories(entries.in_history(Table::Dirents))? {
            let history = history?;
            let mut after = SnapshotId(0);
            let mut last = None;
            for (until, value) in &history.entries {
                let after = std::mem::replace(&mut after, *until);
                let mut until = *until;
                while let Some(newest) = open.range(..=until).next_back()
                    && let Some(snapshot) =
                        self.newest_showing(Table::Dirents, &history.row, value.as_deref(), after, *newest)?
                {
                    if open.contains(&snapshot.id) {
                        last = Some(snapshot);
                        break;
                    }
                    until = snapshot.id;
                }
            }
            if let Some(snapshot) = last
                && self.layers.encoded(Table::Dirents, &history.row)?.is_none()
            {
                total += 1;
                latest.insert(
                    (Reverse(snapshot.id), parse_key::<Dirents>(&history.row)?.name),
                    snapshot,
                );
                if latest.len() > DELETED_MAX {
                    latest.pop_last();
                }
            }
        }
        let entry = |((_, name), snapshot): ((_, Name), &Snapshot)| {
            Ok(DeletedEntry {
                found: self.lookup(directory.in_snapshot(snapshot.id), &name)?,
                snapshot: snapshot.clone(),
                name,
            })
        };
        let entries = latest.into_iter().map(entry).collect::<Result<_, Failure>>()?;
        Ok(DeletedEntries { entries, total })
    }
}
