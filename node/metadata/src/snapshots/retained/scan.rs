//! Scans the history and reports the holders of each entry and of each retained byte, once.
//!
//! There is no index from a chunk to its extents, so a chunk is tracked until the scan has met as many
//! references as its row counts. The scan looks for live references in the files that have a history. It
//! reads the extents of all other files only if references are still missing then, which means that a live
//! clone shares a chunk with a snapshot.
//!
//! Memory is bounded. The references to a chunk are usually in one file, so few chunks are tracked at a time.
//! If there are too many, only a sample of them is tracked further, and its sizes are scaled up.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{ChunkId, InodeNumber};

use super::Retained;
use super::holders::HolderSearch;
use super::ranges::Ranges;
use super::tally::Tally;
use crate::fault::StorageFault;
use crate::snapshots::pruning::kept_extent;
use crate::store::overlay::{KeyRange, parse_key};
use crate::tables::{Chunks, ExtentRecord, Extents, Table};
use crate::view::View;

/// Maximum memory for tracked chunks, which is enough for about 240,000 of them.
const TRACKED_BYTES_MAX: usize = if cfg!(test) { 96 << 10 } else { 48 << 20 };

/// A callback that receives a set of holders (as positions in the list of snapshots), the space that they
/// retain, and a file that has this data in the watched snapshot.
type Report<'a> = &'a mut dyn FnMut(&Ranges, Retained, Option<InodeNumber>);

pub(super) struct Scan<'a> {
    view: &'a View,
    /// The position of the snapshot whose files are wanted.
    watched: Option<u32>,
    tracked: BTreeMap<ChunkId, Tally>,
    tracked_bytes: usize,
    /// One in this many chunks stays tracked when memory runs out.
    sampling: u64,
}

impl Scan<'_> {
    pub(super) fn new(view: &View) -> Scan<'_> {
        Scan {
            view,
            watched: None,
            tracked: BTreeMap::new(),
            tracked_bytes: 0,
            sampling: 2,
        }
    }

    /// Reports the data that one snapshot holds: its file, its size, and its number of holders.
    pub(super) fn data_of(
        mut self,
        id: SnapshotId,
        mut report: impl FnMut(InodeNumber, u64, u32),
    ) -> Result<(), StorageFault> {
        let watched = self.view.snapshots().take_while(|older| older.id < id).count() as u32;
        self.watched = Some(watched);
        let extents = KeyRange::ALL.in_history(Table::Extents);
        self.run(extents, &mut |holders, retained, file| {
            if let Some(file) = file
                && holders.contains(watched)
            {
                report(file, retained.data_bytes(), holders.size());
            }
        })
    }

    /// Reports the entries in a range of the history, and their data.
    pub(super) fn run(mut self, range: KeyRange, report: Report<'_>) -> Result<(), StorageFault> {
        let view = self.view;
        let mut open_file = None::<InodeNumber>;
        let mut search = HolderSearch::new(view);
        for history in view.histories(range)? {
            let history = history?;
            for ((_, value), holders) in history.entries.iter().zip(search.holders(&history)?) {
                report(&holders, Retained::ONE_ROW, None);
                let Some(extent) = kept_extent(history.table, value.as_deref())? else {
                    continue;
                };
                let (file, _) = parse_key::<Extents>(&history.row)?;
                if let Some(done) = open_file.take_if(|open| *open != file) {
                    self.count_live_extents(KeyRange::prefix(&done), report)?;
                }
                self.count_saved_extent(file, &extent, &holders, report)?;
                if self.tracked.contains_key(&extent.chunk) {
                    open_file = Some(file);
                }
            }
        }
        if let Some(done) = open_file {
            self.count_live_extents(KeyRange::prefix(&done), report)?;
        }
        if self.tracked.is_empty() {
            return Ok(());
        }
        self.tracked.values_mut().for_each(Tally::restart_live_count);
        self.count_live_extents(KeyRange::ALL, report)
    }

    fn count_saved_extent(
        &mut self,
        file: InodeNumber,
        extent: &ExtentRecord,
        holders: &Ranges,
        report: Report<'_>,
    ) -> Result<(), StorageFault> {
        let id = extent.chunk;
        let mut tally = match self.take(id) {
            Some(tally) => tally,
            None => {
                let missing = || StorageFault::inconsistent(format!("chunk {id} has a history but no row"));
                Tally::new(&self.view.get::<Chunks>(&id)?.ok_or_else(missing)?)
            }
        };
        if self.watched.is_some_and(|watched| holders.contains(watched)) {
            tally.file.get_or_insert(file);
        }
        tally.add_saved(extent, holders);
        self.report_or_track(id, tally, report);
        Ok(())
    }

    fn count_live_extents(&mut self, range: KeyRange, report: Report<'_>) -> Result<(), StorageFault> {
        for row in self.view.layers.scan::<Extents>(range)? {
            if self.tracked.is_empty() {
                break;
            }
            let (_, extent) = row?;
            if let Some(mut tally) = self.take(extent.chunk) {
                tally.add_live(&extent);
                self.report_or_track(extent.chunk, tally, report);
            }
        }
        Ok(())
    }

    fn take(&mut self, id: ChunkId) -> Option<Tally> {
        let tally = self.tracked.remove(&id)?;
        self.tracked_bytes -= tally.memory_bytes();
        Some(tally)
    }

    fn report_or_track(&mut self, id: ChunkId, tally: Tally, report: Report<'_>) {
        if tally.is_complete() {
            return tally.report(|holders, retained| report(holders, retained, tally.file));
        }
        self.tracked_bytes += tally.memory_bytes();
        self.tracked.insert(id, tally);
        if self.tracked_bytes > TRACKED_BYTES_MAX {
            self.keep_sample();
        }
    }

    /// Frees at least a third of the memory. A dropped chunk is never reported, because its earlier
    /// references stay missing.
    fn keep_sample(&mut self) {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        loop {
            self.tracked.retain(|id, tally| {
                tally.weight = self.sampling;
                hasher.hash_one(id).is_multiple_of(self.sampling)
            });
            self.tracked_bytes = self.tracked.values().map(Tally::memory_bytes).sum();
            if self.tracked_bytes <= TRACKED_BYTES_MAX / 3 * 2 {
                return;
            }
            self.sampling *= 2;
        }
    }
}
