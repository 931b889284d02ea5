//! Purges a path from the existing snapshots.
//!
//! The first command removes the name from all of them atomically. A background walk then unlinks everything
//! below it, in all snapshots at once. An inode that loses its last name in a snapshot is absent from it
//! ([`crate::snapshots::presence`]), which turns its other rows into garbage for the next pruning pass.
//!
//! Invariants: live rows and chunk references are not changed here, and purging an entry twice has no further
//! effect.

use bytes::Bytes;
use quorumfs_proto::lease::ChangedInode;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{ChunkId, FileKind, FsError, InodeNumber, Name, OperationResult};

use crate::apply::writer::RowWriter;
use crate::compaction::tables::CopySources;
use crate::fault::{Failure, StorageFault};
use crate::limits::level;
use crate::omissions::tables::{PurgedChunks, WalkKind, Walks};
use crate::snapshots::tables::{History, HistoryKey};
use crate::store::overlay::KeyRange;
use crate::tables::{
    DirentKey, Dirents, InodeRecord, Inodes, OmissionKey, OmissionRecord, PendingPurge, PurgeHorizon,
    Record as _, Rows, SnapshotSet, WalkRecord, decode,
};

/// The result of removing one name of an inode from snapshots.
#[derive(Default)]
struct Unlinked {
    is_directory: bool,
    has_other_names: bool,
}

impl RowWriter {
    pub(crate) fn purge(&mut self, path: &[Name], skips_locked: bool) -> Result<OperationResult, Failure> {
        let name = path.last().ok_or(FsError::InvalidArgument)?;
        let mut places = self.places_of(path)?;
        let parents = Vec::from_iter(places.keys().copied());
        let is_locked = |id| self.locked_until(id).is_some();
        let found = self
            .summary
            .snapshots
            .ids()
            .filter(|id| places.values().any(|set| set.contains(*id)));
        let (locked, purged): (Vec<SnapshotId>, _) = found.partition(|id| is_locked(*id));
        if !locked.is_empty() && !skips_locked {
            return Err(FsError::NotPermitted.into());
        }
        places.retain(|_, set| {
            *set = self
                .summary
                .snapshots_where(|id| set.contains(id) && !is_locked(id));
            !set.0.is_empty()
        });
        self.require_room_for_omissions(places.len())?;
        self.purge_journal(path, &parents)?;
        let index = self.index;
        for (directory, snapshots) in places {
            let key = DirentKey::new(directory, name);
            let mut entries = SnapshotSet::default();
            let mut subdirectories = SnapshotSet::default();
            for (inode, set) in self.occupants(&key, &snapshots)? {
                entries.add(&set);
                if self.unlink_in_past(inode, &set)?.is_directory {
                    subdirectories.add(&set);
                }
            }
            self.edit_past::<Dirents>(&key, &entries, |_, _| None)?;
            self.edit_past::<Inodes>(&directory, &entries, |id, mut parent| {
                parent.attributes.size = parent.attributes.size.saturating_sub(1);
                parent.attributes.links = parent
                    .attributes
                    .links
                    .saturating_sub(subdirectories.contains(id).into());
                Some(parent)
            })?;
            let record = OmissionRecord {
                name: Some(name.clone()),
                snapshots,
                time: self.now,
            };
            self.put_omission(OmissionKey { directory, index }, record);
            self.put::<PendingPurge>(&(), &index);
            if self.summary.feature_level >= level::LAYOUT {
                let next_inode = self.summary.next_inode;
                self.put::<PurgeHorizon>(&(), &next_inode);
            }
            self.note_change();
        }
        Ok(OperationResult::Purged(purged))
    }

    /// Purges an entry of a directory that has itself been purged from the snapshots `among`.
    pub(super) fn purge_entry(&mut self, key: &DirentKey, among: &SnapshotSet) -> Result<(), StorageFault> {
        for (inode, set) in self.occupants(key, among)? {
            // The names of an absent inode are ignored anyway.
            if self.unlink_in_past(inode, &set)?.has_other_names {
                self.edit_past::<Dirents>(key, &set, |_, _| None)?;
            }
        }
        Ok(())
    }

    fn unlink_in_past(&mut self, inode: InodeNumber, set: &SnapshotSet) -> Result<Unlinked, StorageFault> {
        let mut unlinked = Unlinked::default();
        self.edit_past::<Inodes>(&inode, set, |_, mut record: InodeRecord| {
            unlinked.is_directory = record.attributes.kind == FileKind::Directory;
            if unlinked.is_directory || record.attributes.links <= 1 {
                return None;
            }
            unlinked.has_other_names = true;
            record.attributes.links -= 1;
            Some(record)
        })?;
        self.forget_last_state(inode)?;
        if unlinked.is_directory {
            // The directory may already be queued for other snapshots, in which it had another name.
            let key = (WalkKind::Purge, inode);
            let mut snapshots = self.get::<Walks>(&key)?.unwrap_or_default().snapshots;
            snapshots.add(set);
            self.put::<Walks>(
                &key,
                &WalkRecord {
                    after: None,
                    snapshots,
                },
            );
        }
        Ok(unlinked)
    }

    /// Changes or removes a row in the snapshots of `set`, and keeps its value in all others. The row must
    /// not be an extent.
    fn edit_past<R: Rows>(
        &mut self,
        key: &R::Key,
        set: &SnapshotSet,
        mut edit: impl FnMut(SnapshotId, R::Value) -> Option<R::Value>,
    ) -> Result<(), StorageFault> {
        let row = R::key(key);
        let level = self.summary.feature_level;
        let before = self.versions_of(R::TABLE, &row)?;
        let mut after: Vec<(SnapshotId, Option<Bytes>)> = Vec::new();
        for id in self.summary.snapshots.ids() {
            let value = match before.at(id) {
                Some(value) if set.contains(id) => edit(id, decode(value)?).map(|value| value.encode(level)),
                value => value.clone(),
            };
            after.pop_if(|(_, previous)| *previous == value);
            after.push((id, value));
        }
        after.pop_if(|(_, newest)| *newest == before.live);
        let key = |until| HistoryKey {
            table: R::TABLE,
            row: row.clone(),
            until,
        };
        for (until, _) in before.saved {
            self.remove::<History>(&key(until));
        }
        for (until, value) in after {
            self.put::<History>(&key(until), &value);
        }
        Ok(())
    }

    /// Records the chunks that pruning has released but not freed, if a purge is in progress.
    pub(crate) fn note_purged_chunks(
        &mut self,
        released: &[ChunkId],
        dead: &[ChunkId],
    ) -> Result<(), StorageFault> {
        if self.contains::<PendingPurge>(&())? {
            for chunk in released {
                if !dead.contains(chunk) {
                    self.put::<PurgedChunks>(chunk, &());
                    // An earlier plan of compaction might carry the purged bytes into a chunk that is not
                    // listed.
                    let index = self.index;
                    self.put::<CopySources>(&CopySources::ALL, &index);
                } else {
                    self.remove_existing::<PurgedChunks>(chunk)?;
                }
            }
        }
        Ok(())
    }

    /// Records a chunk that a deleted file has released but not freed. If the file was purged before it was
    /// reclaimed, its extents never reach the history, so pruning does not find this chunk. Files that are
    /// newer than the purge are ignored, because a steady stream of them would keep it from finishing.
    pub(crate) fn note_reclaimed_chunk(
        &mut self,
        file: InodeNumber,
        chunk: ChunkId,
    ) -> Result<(), StorageFault> {
        if self
            .get::<PurgeHorizon>(&())?
            .is_none_or(|horizon| file.0 >= horizon)
        {
            return Ok(());
        }
        self.note_purged_chunks(&[chunk], &[])
    }

    /// Applies [`crate::LogBody::FinishPurge`].
    pub(crate) fn finish_purge(&mut self, index: u64, chunks: &[ChunkId]) -> Result<(), StorageFault> {
        if self.get::<PendingPurge>(&())? != Some(index) || self.is_purging_journal()? {
            return Ok(());
        }
        for chunk in chunks {
            self.remove::<PurgedChunks>(chunk);
        }
        if self.collect_keys::<PurgedChunks>(KeyRange::ALL, 1)?.is_empty() {
            self.remove::<PendingPurge>(&());
            self.remove_existing::<PurgeHorizon>(&())?;
            // The walk has changed link counts, and a process inside the tree may have cached parts of it
            // again.
            let leased = self.summary.snapshots.ids().chain([SnapshotId::LIST]);
            let changed = Vec::from_iter(leased.map(|id| ChangedInode::without_names(id.leased_as())));
            self.effects.changed.extend(changed);
        }
        Ok(())
    }
}
