//! Queries about excluded directories and purged paths: their list, the preview of a purge, and the work that
//! the leader has left.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorumfs_proto::omission::{ExcludedDirectory, OmissionList, PurgePreview};
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{ChunkId, FsError, InodeNumber, Name};

use super::tables::{PurgedChunks, WalkKind, Walks};
use crate::fault::{Failure, StorageFault};
use crate::namespace::names::Budget;
use crate::snapshots::presence::{Occurrences, ancestors};
use crate::snapshots::tables::History;
use crate::store::overlay::{KeyRange, parse_key};
use crate::tables::{DirentKey, DirentRecord, Dirents, Inodes, OPEN_END, PendingPurge, Table, decode};
use crate::view::View;

/// Maximum number of other names in a preview.
const OTHER_NAMES_MAX: usize = 100;
/// Maximum number of rows that each phase of the search for other names reads: about half a second of work.
const SEARCHED_ROWS_MAX: usize = 2 << 20;

impl View {
    /// Whether a [`crate::LogBody::WalkOmissions`] has work to do.
    pub fn has_walks(&self) -> Result<bool, StorageFault> {
        Ok(self.is_walking(WalkKind::Purge)? || self.is_walking(WalkKind::Mark)?)
    }

    fn is_walking(&self, kind: WalkKind) -> Result<bool, StorageFault> {
        let range = KeyRange::prefix(&kind);
        // Walks are completed in ascending order, so a descending scan skips fewer tombstones.
        Ok(self.layers.last::<Walks>(range)?.is_some())
    }

    /// Returns the log index of the last purge if its walk is complete and the journal has lost its names,
    /// but its data has not been freed yet.
    pub fn purge_to_finish(&self) -> Result<Option<u64>, StorageFault> {
        match self.get::<PendingPurge>(&())? {
            Some(index) if !self.is_walking(WalkKind::Purge)? && !self.is_purging_journal()? => {
                Ok(Some(index))
            }
            _ => Ok(None),
        }
    }

    /// Returns up to `max` chunks that may still hold purged bytes, in order, beginning after `after`.
    pub fn purged_chunks(&self, after: Option<ChunkId>, max: usize) -> Result<Vec<ChunkId>, StorageFault> {
        self.collect_keys::<PurgedChunks>(KeyRange::following(after), max)
    }

    /// Returns the omissions of a snapshot, or the exclusions that are in force if `id` is `None`.
    pub(crate) fn omissions(&self, id: Option<SnapshotId>) -> Result<OmissionList, Failure> {
        let snapshot = id
            .map(|id| self.summary.snapshots.get(id).ok_or(FsError::Stale))
            .transpose()?;
        let mut list = OmissionList {
            is_marking: self.is_walking(WalkKind::Mark)?,
            is_purging: self.contains::<PendingPurge>(&())? || self.is_purging_journal()?,
            ..OmissionList::default()
        };
        let mut paths = BTreeMap::new();
        let mut budget = Budget { rows: u64::MAX };
        for (key, record) in &self.summary.omissions.records {
            let inode = key.directory;
            if !record.snapshots.contains(id.unwrap_or(OPEN_END)) {
                continue;
            }
            if let Some(name) = &record.name {
                list.purged.push((inode, name.clone()));
            } else if let Some(ancestors) = ancestors(inode, |inode| self.get_at::<Inodes>(snapshot, &inode))?
                && let Some(mut path) = self.path_of_directory(snapshot, inode, &mut paths, &mut budget)?
            {
                path.pop();
                list.excluded.push(ExcludedDirectory {
                    inode,
                    ancestors,
                    path: path.into(),
                    since: record.time,
                });
            }
        }
        list.excluded.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(list)
    }

    pub(crate) fn preview_purge(&self, path: &[Name]) -> Result<PurgePreview, Failure> {
        let (name, above) = path.split_last().ok_or(FsError::InvalidArgument)?;
        let places = self.places_of(path)?;
        let mut preview = PurgePreview {
            is_live: Failure::split(self.resolve(InodeNumber::ROOT, path))?.is_ok(),
            is_complete: true,
            ..PurgePreview::default()
        };
        if places.is_empty() {
            return Ok(preview);
        }
        for snapshot in self
            .snapshots()
            .filter(|snapshot| places.values().any(|set| set.contains(snapshot.id)))
        {
            match self.locked_until(snapshot.id) {
                Some(_) => preview.locked.push(snapshot.name.clone()),
                None => preview.snapshots.push(snapshot.name.clone()),
            }
        }
        let live_parent = Failure::split(self.resolve(InodeNumber::ROOT, above))?
            .ok()
            .map(|parent| parent.inode);
        let inodes = self.inodes_below(&places, name, &mut preview.is_complete)?;
        let mut budget = Budget {
            rows: SEARCHED_ROWS_MAX as u64,
        };
        for (directory, other) in self.entrances(&inodes, &mut preview.is_complete)? {
            let key = DirentKey::new(directory, &other);
            let is_same = other == *name;
            let purged = if is_same { places.get(&directory) } else { None };
            let rest = self
                .summary
                .snapshots_where(|id| purged.is_none_or(|set| !set.contains(id)));
            let kept = self.occupants(&key, &rest)?;
            let newest = kept
                .iter()
                .filter(|(inode, _)| inodes.contains(inode))
                .map(|(_, set)| set.end())
                .max();
            let is_live = self
                .get::<Dirents>(&key)?
                .is_some_and(|entry| inodes.contains(&entry.inode))
                && !(is_same && live_parent == Some(directory));
            if is_live || newest.is_some() {
                let snapshot = match newest {
                    Some(id) if !is_live => self.summary.snapshots.get(id),
                    _ => None,
                };
                preview.other_names.extend(
                    self.path_of_entry(snapshot, &key, &mut BTreeMap::new(), &mut budget)?
                        .map(Bytes::from),
                );
            }
        }
        preview.is_complete &= budget.rows > 0;
        preview.other_names.sort();
        Ok(preview)
    }

    /// Returns the inodes at and below the entries called `name` in `places`.
    fn inodes_below(
        &self,
        places: &Occurrences,
        name: &Name,
        is_complete: &mut bool,
    ) -> Result<BTreeSet<InodeNumber>, StorageFault> {
        let tops = places
            .iter()
            .map(|(directory, set)| (DirentKey::new(*directory, name), set.clone()));
        let mut left = Vec::from_iter(tops);
        let mut inodes = BTreeSet::new();
        let mut entries_left = SEARCHED_ROWS_MAX / (32 + self.summary.snapshots.count());
        while let Some((key, among)) = left.pop() {
            for (inode, set) in self.occupants(&key, &among)? {
                inodes.insert(inode);
                let entries = KeyRange::prefix(&inode);
                for key in self.entries_ever(entries)?.take(entries_left) {
                    left.push((key?, set.clone()));
                    entries_left -= 1;
                }
            }
        }
        *is_complete &= entries_left > 0;
        Ok(inodes)
    }

    /// Returns the live and saved entries that lead to one of `inodes` from a directory that is not among
    /// them.
    fn entrances(
        &self,
        inodes: &BTreeSet<InodeNumber>,
        is_complete: &mut bool,
    ) -> Result<BTreeSet<(InodeNumber, Name)>, StorageFault> {
        let saved = self
            .layers
            .scan::<History>(KeyRange::ALL.in_history(Table::Dirents))?;
        let saved = saved.map(|row| -> Result<_, StorageFault> {
            let (key, value) = row?;
            Ok((
                parse_key::<Dirents>(&key.row)?,
                value.as_deref().map(decode::<DirentRecord>).transpose()?,
            ))
        });
        let mut found = BTreeSet::new();
        for (count, row) in saved
            .chain(self.scan_at::<Dirents>(None, KeyRange::ALL)?)
            .enumerate()
        {
            if count == SEARCHED_ROWS_MAX || found.len() == OTHER_NAMES_MAX {
                *is_complete = false;
                break;
            }
            let (key, entry) = row?;
            if entry.is_some_and(|entry| inodes.contains(&entry.inode)) && !inodes.contains(&key.directory) {
                found.insert((key.directory, key.name));
            }
        }
        Ok(found)
    }
}
