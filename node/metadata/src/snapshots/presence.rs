//! Decides which snapshots contain an inode, and therefore which snapshots need a row. Reading, saving and
//! pruning all ask here.
//!
//! An inode is *absent* from a snapshot if its record there is missing (as after a purge), has no links, or
//! is that of a file with an exclusion mark. Marks are part of the record, so each snapshot sees the
//! mark of its own time.
//!
//! Invariants:
//!
//! - A snapshot ignores the extents, extended attributes and names of an absent inode. They are not saved for
//!   it, so their values there are arbitrary.
//! - Marked directories are not absent, only hidden. Every file that a snapshot retains therefore has a path,
//!   by which it can be purged.
//! - Snapshots newer than the last omission skip these checks, so a cluster without omissions pays nothing.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorumfs_proto::snapshot::{Snapshot, SnapshotId};
use quorumfs_proto::{FileKind, FsError, InodeNumber, Name};

use super::past::shows;
use super::tables::{History, HistoryKey};
use crate::fault::{Failure, StorageFault};
use crate::store::overlay::KeyRange;
use crate::store::summary::Summary;
use crate::tables::{
    DirentKey, DirentRecord, Dirents, InodeRecord, Inodes, Rows as _, SnapshotSet, Table, decode, owner,
};
use crate::view::View;

/// Maximum number of ancestors visited. A path of PATH_MAX bytes has far fewer components.
pub(crate) const ANCESTORS_MAX: usize = 16_384;

/// Inodes, each with the snapshots in which it was found.
pub(crate) type Occurrences = BTreeMap<InodeNumber, SnapshotSet>;

/// Returns the directories above `directory`, ending with the root, or `None` if it is in a removed tree.
/// `record` reads an inode.
pub(crate) fn ancestors(
    directory: InodeNumber,
    record: impl Fn(InodeNumber) -> Result<Option<InodeRecord>, StorageFault>,
) -> Result<Option<Vec<InodeNumber>>, StorageFault> {
    let mut all = Vec::new();
    let mut at = directory;
    while at != InodeNumber::ROOT {
        match record(at)? {
            Some(found) if found.attributes.links > 0 && all.len() < ANCESTORS_MAX => {
                at = found.attributes.parent
            }
            _ => return Ok(None),
        }
        all.push(at);
    }
    Ok(Some(all))
}

impl Summary {
    /// Whether the snapshot `id` contains the inode for which it reads `record`.
    pub(crate) fn is_present(&self, record: &InodeRecord, id: SnapshotId) -> bool {
        record.attributes.links > 0
            && (record.attributes.kind == FileKind::Directory || !self.omissions.covers(record.exclusion, id))
    }

    /// Whether `directory` is in a snapshot that excludes its entries.
    pub(crate) fn hides_entries(&self, directory: InodeNumber) -> bool {
        let exclusion = |id| self.omissions.exclusion_of(directory.in_present(), id);
        directory.snapshot().and_then(exclusion).is_some()
    }

    /// Returns the set of the existing snapshots for which `is_member` is true.
    pub(crate) fn snapshots_where(&self, is_member: impl Fn(SnapshotId) -> bool) -> SnapshotSet {
        let mut set = SnapshotSet::default();
        let mut previous = SnapshotId(0);
        for &id in self.snapshots.by_id.keys() {
            if is_member(id) {
                append(&mut set, previous, id);
            }
            previous = id;
        }
        set
    }
}

/// Adds `id` to `set`. `previous` is the existing snapshot before it.
fn append(set: &mut SnapshotSet, previous: SnapshotId, id: SnapshotId) {
    match set.0.last_mut() {
        Some((_, last)) if *last == previous => *last = id,
        _ => set.0.push((id, id)),
    }
}

/// All values of one row.
pub(crate) struct RowVersions {
    pub(crate) saved: Vec<(SnapshotId, Option<Bytes>)>,
    pub(crate) live: Option<Bytes>,
}

impl RowVersions {
    /// Returns the value that the snapshot `id` reads.
    pub(crate) fn at(&self, id: SnapshotId) -> &Option<Bytes> {
        let at = self.saved.partition_point(|(until, _)| *until < id);
        self.saved.get(at).map_or(&self.live, |(_, value)| value)
    }
}

impl View {
    /// Whether a snapshot contains an inode to which one of its rows refers.
    pub(crate) fn has_inode(&self, snapshot: &Snapshot, inode: InodeNumber) -> Result<bool, StorageFault> {
        if snapshot.id > self.summary.omissions.through() {
            return Ok(true);
        }
        let record = self.get_at::<Inodes>(Some(snapshot), &inode)?;
        Ok(record.is_some_and(|record| self.summary.is_present(&record, snapshot.id)))
    }

    /// Returns the newest snapshot after `after` and up to `until` for which [`View::has_inode`] is true.
    fn newest_with(
        &self,
        inode: InodeNumber,
        after: SnapshotId,
        mut until: SnapshotId,
    ) -> Result<Option<&Snapshot>, StorageFault> {
        let exists = |snapshot: &&Snapshot| inode.0 < snapshot.next_inode;
        while let Some(snapshot) = self.summary.newest_between(after, until).filter(exists) {
            if self.has_inode(snapshot, inode)? {
                return Ok(Some(snapshot));
            }
            // The inode is also absent from the older snapshots that read the same record, so continue with
            // the previous record.
            let key = HistoryKey {
                table: Table::Inodes,
                row: Inodes::key(&inode),
                until: snapshot.id,
            };
            let earlier = KeyRange::prefix(&HistoryKey::beginning(key.table, &key.row)).before(&key);
            match self.layers.last::<History>(earlier)? {
                Some((previous, _)) => until = previous.until,
                None => break,
            }
        }
        Ok(None)
    }

    /// Returns the newest snapshot after `after` and up to `until` that would show `value` if it read that
    /// value from the row.
    pub(crate) fn newest_showing(
        &self,
        table: Table,
        row: &[u8],
        value: Option<&[u8]>,
        after: SnapshotId,
        until: SnapshotId,
    ) -> Result<Option<&Snapshot>, StorageFault> {
        let (Some(newest), Some(value), Some(owner)) =
            (self.summary.newest_between(after, until), value, owner(row))
        else {
            return Ok(None);
        };
        let found = match table {
            _ if newest.id > self.summary.omissions.through() => Some(newest),
            Table::Inodes => self
                .summary
                .is_present(&decode(value)?, newest.id)
                .then_some(newest),
            Table::Dirents => self.newest_with(decode::<DirentRecord>(value)?.inode, after, until)?,
            _ => self.newest_with(owner, after, until)?,
        };
        // An inode that is too new for this snapshot is too new for older ones.
        Ok(match found {
            Some(snapshot) if shows(snapshot, table, row, value)? => found,
            _ => None,
        })
    }

    /// Returns the record of a live inode or of one in a snapshot, as clients see it: with the inode numbers
    /// of the snapshot.
    ///
    /// # Errors
    /// [`FsError::Stale`] if the inode does not exist or is absent.
    pub(crate) fn shown_inode(&self, inode: InodeNumber) -> Result<InodeRecord, Failure> {
        let snapshot = self.summary.snapshot_of(inode)?;
        let mut record = self
            .get_at::<Inodes>(snapshot, &inode.in_present())?
            .ok_or(FsError::Stale)?;
        let Some(&Snapshot { id, .. }) = snapshot else {
            return Ok(record);
        };
        // Snapshots do not preserve all rows of an absent inode.
        if !self.summary.is_present(&record, id) {
            return Err(FsError::Stale.into());
        }
        record.attributes.inode = inode;
        if record.attributes.kind == FileKind::Directory {
            record.attributes.parent = record.attributes.parent.in_snapshot(id);
        } else {
            // Files in snapshots count towards no quota.
            record.quota_directory = InodeNumber(0);
        }
        if self.summary.hides_entries(inode) {
            record.attributes.size = 0;
            record.attributes.links = 2;
        }
        Ok(record)
    }

    /// Whether a snapshot hides `directory`, because it was below an excluded directory or is in a tree that
    /// is being purged.
    pub(crate) fn is_hidden(
        &self,
        snapshot: &Snapshot,
        directory: InodeNumber,
    ) -> Result<bool, StorageFault> {
        if snapshot.id > self.summary.omissions.through() {
            return Ok(false);
        }
        let above = ancestors(directory, |inode| self.get_at::<Inodes>(Some(snapshot), &inode))?;
        let is_excluded = |inode: &InodeNumber| self.summary.hides_entries(inode.in_snapshot(snapshot.id));
        Ok(above.is_none_or(|above| above.iter().any(is_excluded)))
    }

    pub(crate) fn versions_of(&self, table: Table, row: &[u8]) -> Result<RowVersions, StorageFault> {
        let mut histories = self.histories(KeyRange::prefix(&HistoryKey::beginning(table, row)))?;
        Ok(RowVersions {
            saved: histories
                .next()
                .transpose()?
                .map(|history| history.entries)
                .unwrap_or_default(),
            live: self.layers.encoded(table, row)?,
        })
    }

    /// Returns the inodes that a directory entry refers to in the snapshots `among`, including hidden ones.
    pub(crate) fn occupants(
        &self,
        key: &DirentKey,
        among: &SnapshotSet,
    ) -> Result<Occurrences, StorageFault> {
        let entries = self.versions_of(Table::Dirents, &Dirents::key(key))?;
        let mut found = Occurrences::new();
        let mut records = BTreeMap::new();
        let mut last = SnapshotId(0);
        for (&id, snapshot) in &self.summary.snapshots.by_id {
            let previous = std::mem::replace(&mut last, id);
            if !among.contains(id) {
                continue;
            }
            let Some(entry) = entries.at(id) else {
                continue;
            };
            let inode = decode::<DirentRecord>(entry)?.inode;
            if let std::collections::btree_map::Entry::Vacant(unread) = records.entry(inode) {
                unread.insert(self.versions_of(Table::Inodes, &Inodes::key(&inode))?);
            }
            if inode.max(key.directory).0 < snapshot.next_inode
                && let Some(record) = records[&inode].at(id)
                && self.summary.is_present(&decode(record)?, id)
            {
                append(found.entry(inode).or_default(), previous, id);
            }
        }
        Ok(found)
    }

    /// Returns the directories that contain the last component of `path` in any snapshot. An ancestor may
    /// have been renamed, so the path is resolved from the root and from each live directory along it, like
    /// the paths through their `.snapshots`.
    pub(crate) fn places_of(&self, path: &[Name]) -> Result<Occurrences, StorageFault> {
        let mut places = Occurrences::new();
        let mut reached = Occurrences::new();
        let mut live = Some(InodeNumber::ROOT);
        for name in path {
            if let Some(directory) = live {
                let originals = self
                    .summary
                    .scopes
                    .former_roots(directory)
                    .iter()
                    .map(|(root, _)| *root);
                for start in originals.chain([directory]) {
                    reached.insert(start, self.summary.snapshots_where(|_| true));
                }
                live = self
                    .get::<Dirents>(&DirentKey::new(directory, name))?
                    .map(|entry| entry.inode);
            }
            places.clear();
            for (directory, among) in std::mem::take(&mut reached) {
                for (inode, found) in self.occupants(&DirentKey::new(directory, name), &among)? {
                    places.entry(directory).or_default().add(&found);
                    reached.entry(inode).or_default().add(&found);
                }
            }
        }
        Ok(places)
    }

    /// Returns the keys of the directory entries in `range` that exist now or have a history.
    pub(crate) fn entries_ever(
        &self,
        range: KeyRange,
    ) -> Result<impl Iterator<Item = Result<DirentKey, StorageFault>> + use<'_>, StorageFault> {
        // A scan of any snapshot also yields the keys that it lacks.
        let any = self.snapshots().next();
        Ok(self
            .scan_at::<Dirents>(any, range)?
            .map(|row| row.map(|(key, _)| key)))
    }
}
