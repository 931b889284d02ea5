//! Finds the snapshots that need each history entry, because they show it or because it hides a later value
//! from them.
//!
//! Invariant: an entry with an extent has no holders exactly if pruning would remove it.

use std::ops::Range;

use bytes::Bytes;
use quorumfs_proto::InodeNumber;
use quorumfs_proto::snapshot::{Snapshot, SnapshotId};

use super::ranges::Ranges;
use crate::fault::StorageFault;
use crate::snapshots::past::RowHistory;
use crate::tables::{DirentRecord, InodeRecord, Inodes, Rows as _, Table, decode, owner};
use crate::view::View;

pub(super) struct HolderSearch<'a> {
    view: &'a View,
    /// Oldest first.
    snapshots: Vec<&'a Snapshot>,
    /// The last inode that was looked up, and the snapshots that contain it. The rows of an inode are
    /// adjacent.
    last: (InodeNumber, Ranges),
}

impl HolderSearch<'_> {
    pub(super) fn new(view: &View) -> HolderSearch<'_> {
        HolderSearch {
            view,
            snapshots: view.snapshots().collect(),
            last: (InodeNumber(0), Ranges::default()),
        }
    }

    /// Returns the holders of each entry of a row.
    pub(super) fn holders(&mut self, history: &RowHistory) -> Result<Vec<Ranges>, StorageFault> {
        let view = self.view;
        let entries = &history.entries;
        let mut all = Vec::new();
        let mut garbage = None;
        let mut readers = 0..0;
        for (at, (until, value)) in entries.iter().enumerate() {
            readers = readers.end..self.count_through(*until);
            let deciding = match (value, entries.get(at + 1)) {
                (Some(_), _) => value.clone(),
                (None, Some((_, later))) => later.clone(),
                (None, None) => view.layers.encoded(history.table, &history.row)?,
            };
            let mut holders = self.showing(history, deciding, readers.clone())?;
            if holders.size() == 0 && !readers.is_empty() {
                // The entry may still hide a value further on, or mark its inode as absent.
                if garbage.is_none() {
                    garbage = Some(history.garbage(view)?);
                }
                if garbage.iter().flatten().all(|entry| entry.0 != *until) {
                    holders.insert(readers.clone());
                }
            }
            all.push(holders);
        }
        Ok(all)
    }

    fn count_through(&self, id: SnapshotId) -> u32 {
        self.snapshots.partition_point(|snapshot| snapshot.id <= id) as u32
    }

    /// Returns those of the `readers` that would show `value` in this row.
    fn showing(
        &mut self,
        history: &RowHistory,
        value: Option<Bytes>,
        readers: Range<u32>,
    ) -> Result<Ranges, StorageFault> {
        let (Some(value), Some(owner)) = (value, owner(&history.row)) else {
            return Ok(Ranges::default());
        };

        let inode = match history.table {
            Table::Dirents => decode::<DirentRecord>(&value)?.inode,
            _ => owner,
        };
        let too_old = self
            .snapshots
            .partition_point(|snapshot| snapshot.next_inode <= owner.0.max(inode.0));
        let first = readers.start.max(too_old as u32);
        if first >= self.count_through(self.view.summary.omissions.through()) {
            return Ok(Ranges::from(first..readers.end));
        }
        if self.last.0 != inode {
            self.last = (inode, self.containing(inode)?);
        }
        let mut showing = Ranges::default();
        for run in self.last.1.iter() {
            showing.insert(run.start.max(first)..run.end.min(readers.end));
        }
        Ok(showing)
    }

    /// Returns the snapshots from which an inode was neither excluded nor purged.
    fn containing(&self, inode: InodeNumber) -> Result<Ranges, StorageFault> {
        let summary = &self.view.summary;
        let through = summary.omissions.through();
        let mut found = Ranges::from(self.count_through(through)..self.snapshots.len() as u32);
        let versions = self.view.versions_of(Table::Inodes, &Inodes::key(&inode))?;
        let mut readers = 0..0;
        for (until, value) in versions.saved.into_iter().chain([(through, versions.live)]) {
            readers = readers.end..self.count_through(until.min(through));
            let Some(value) = value else { continue };
            let record = decode::<InodeRecord>(&value)?;
            for at in readers.clone() {
                if summary.is_present(&record, self.snapshots[at as usize].id) {
                    found.insert(at..at + 1);
                }
            }
        }
        Ok(found)
    }
}
