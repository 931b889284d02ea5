//! Scans the history and reports the holders of each entry and of each chunk, once.
//!
//! There is no index from a chunk to its extents, so a chunk is tracked until the scan has met as many references as its row counts.
//! The scan looks for live references only in files that have a history. A chunk whose other references it does not find belongs to a
//! live clone, and is not reported.
//!
//! Memory is bounded. The references to a chunk are usually in one file, so few chunks are tracked at a time. If there are too many,
//! only a sample of them is tracked further, and its sizes are scaled up.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Range;

use bytes::Bytes;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{ChunkId, InodeNumber};

use super::ranges::Ranges;
use crate::fault::StorageFault;
use crate::overlay::{Direction, KeyRange, parse_key};
use crate::past::{Moment, RowHistory};
use crate::pruning::kept_extent;
use crate::tables::{Chunks, ExtentRecord, Extents, Table};
use crate::view::View;

/// Maximum memory for tracked chunks, which is enough for about 150,000 of them.
const TRACKED_BYTES_MAX: usize = if cfg!(test) { 96 << 10 } else { 48 << 20 };

/// Something that only snapshots need.
pub(super) enum Held {
    Entry,
    Data(HeldData),
}

/// A chunk, or the part of it that only the history references.
pub(super) struct HeldData {
    pub(super) bytes: u64,
    pub(super) is_whole_chunk: bool,
    /// A file that references the chunk in the snapshot given to [`Scan::data_of`].
    file: Option<InodeNumber>,
}

/// What is known about a tracked chunk.
#[derive(Default)]
struct Tally {
    length: u32,
    /// The number of chunks that this one stands for.
    weight: u64,
    missing_references: u32,
    holders: Ranges,
    referenced: Ranges,
    live: Ranges,
    file: Option<InodeNumber>,
}

impl Tally {
    /// Assumes that the nodes of the map are half full.
    fn memory_bytes(&self) -> usize {
        let sets = [&self.holders, &self.referenced, &self.live];
        2 * size_of::<(ChunkId, Tally)>() + sets.map(Ranges::heap_bytes).iter().sum::<usize>()
    }
}

/// Receives what the scan finds, with the positions of its holders among the snapshots.
type Report<'a> = &'a mut dyn FnMut(Ranges, Held);

pub(super) struct Scan<'a> {
    view: &'a View,
    /// The snapshots, oldest first.
    moments: Vec<Moment>,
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
            moments: view.snapshots().map(Moment::of).collect(),
            watched: None,
            tracked: BTreeMap::new(),
            tracked_bytes: 0,
            sampling: 2,
        }
    }

    /// Reports all entries and all data.
    pub(super) fn everything(self, mut report: impl FnMut(Ranges, Held)) -> Result<(), StorageFault> {
        self.run(KeyRange::prefix(&[]), &mut report)
    }

    /// Reports the data that one snapshot holds: its file, its size, and its number of holders.
    pub(super) fn data_of(
        mut self,
        id: SnapshotId,
        mut report: impl FnMut(InodeNumber, u64, u32),
    ) -> Result<(), StorageFault> {
        self.watched = Some(self.moments.partition_point(|moment| moment.id < id) as u32);
        let extents = KeyRange::prefix(&[]).in_history(Table::Extents);
        self.run(extents, &mut |holders, held| {
            if let Held::Data(data) = held
                && let Some(file) = data.file
            {
                report(file, data.bytes, holders.size());
            }
        })
    }

    fn run(mut self, range: KeyRange, report: Report<'_>) -> Result<(), StorageFault> {
        let (view, mut open_file) = (self.view, None);
        for history in view.layers.histories(range)? {
            let history = history?;
            for (at, (_, value)) in history.entries.iter().enumerate() {
                let holders = self.holders(&history, at)?;
                report(holders.clone().into(), Held::Entry);
                let Some(extent) = kept_extent(history.table, value.as_deref())? else {
                    continue;
                };
                let (file, _) = parse_key::<Extents>(&history.row)?;
                if let Some(done) = open_file.take_if(|open| *open != file) {
                    self.count_live_extents(done, report)?;
                }
                self.count_saved_extent(file, &extent, holders, report)?;
                if self.tracked.contains_key(&extent.chunk) {
                    open_file = Some(file);
                }
            }
        }
        open_file.map_or(Ok(()), |done| self.count_live_extents(done, report))
    }

    /// Returns the snapshots that need an entry, because they show it or because it hides a later value from them.
    fn holders(&self, history: &RowHistory, at: usize) -> Result<Range<u32>, StorageFault> {
        let (table, row, entries) = (history.table, &history.row, &history.entries);
        let up_to = |at: usize| self.moments.partition_point(|moment| moment.id <= entries[at].0);
        let readers = at.checked_sub(1).map_or(0, up_to)..up_to(at);
        let deciding: Option<Bytes> = match (&entries[at].1, entries.get(at + 1)) {
            (Some(value), _) => Some(value.clone()),
            (None, Some((_, later))) => later.clone(),
            (None, None) => self.view.layers.encoded(table, row)?,
        };
        // An inode that is too new for one snapshot is too new for all older ones.
        let (mut first, mut end) = (readers.start, readers.end);
        while first < end {
            let middle = first.midpoint(end);
            match self.moments[middle].shows(table, row, deciding.as_deref())? {
                true => end = middle,
                false => first = middle + 1,
            }
        }
        if first == readers.end && !readers.is_empty() {
            // The entry may still hide a value further on, which is rare.
            let garbage = history.garbage(&self.view.layers, &self.view.summary)?;
            if garbage.iter().all(|(until, _)| *until != entries[at].0) {
                first = readers.start;
            }
        }
        Ok(first as u32..readers.end as u32)
    }

    fn count_saved_extent(
        &mut self,
        file: InodeNumber,
        extent: &ExtentRecord,
        holders: Range<u32>,
        report: Report<'_>,
    ) -> Result<(), StorageFault> {
        let id = extent.chunk;
        let mut tally = match self.take(id) {
            Some(tally) => tally,
            None => {
                let missing = || StorageFault::inconsistent(format!("chunk {id} has a history but no row"));
                let chunk = self.view.layers.get::<Chunks>(&id)?.ok_or_else(missing)?;
                Tally {
                    length: chunk.length,
                    weight: 1,
                    missing_references: chunk.references,
                    ..Tally::default()
                }
            }
        };
        if self.watched.is_some_and(|watched| holders.contains(&watched)) {
            tally.file.get_or_insert(file);
        }
        tally.holders.insert(holders);
        self.count(tally, extent, report);
        Ok(())
    }

    fn count_live_extents(&mut self, file: InodeNumber, report: Report<'_>) -> Result<(), StorageFault> {
        let (view, of_file) = (self.view, KeyRange::prefix(&file.0.to_be_bytes()));
        for row in view.layers.scan::<Extents>(of_file, Direction::Up)? {
            if self.tracked.is_empty() {
                break;
            }
            let (_, extent) = row?;
            if let Some(mut tally) = self.take(extent.chunk) {
                tally.live.insert(part_of_chunk(&extent));
                self.count(tally, &extent, report);
            }
        }
        Ok(())
    }

    fn take(&mut self, id: ChunkId) -> Option<Tally> {
        let tally = self.tracked.remove(&id)?;
        self.tracked_bytes -= tally.memory_bytes();
        Some(tally)
    }

    /// Counts one reference. Reports the chunk if that was the last one, and tracks it otherwise.
    fn count(&mut self, mut tally: Tally, extent: &ExtentRecord, report: Report<'_>) {
        tally.referenced.insert(part_of_chunk(extent));
        tally.missing_references = tally.missing_references.saturating_sub(1);
        if tally.missing_references > 0 {
            return self.track(extent.chunk, tally);
        }
        let (bytes, is_whole_chunk) = match tally.live.size() {
            0 => (tally.length, true),
            live => (tally.referenced.size() - live, false),
        };
        if bytes > 0 {
            let data = HeldData {
                bytes: u64::from(bytes) * tally.weight,
                is_whole_chunk,
                file: tally.file,
            };
            report(tally.holders, Held::Data(data));
        }
    }

    fn track(&mut self, id: ChunkId, tally: Tally) {
        self.tracked_bytes += tally.memory_bytes();
        self.tracked.insert(id, tally);
        if self.tracked_bytes > TRACKED_BYTES_MAX {
            self.keep_sample();
        }
    }

    /// Frees at least a third of the memory. A dropped chunk is never reported, because its earlier references stay missing.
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

fn part_of_chunk(extent: &ExtentRecord) -> Range<u32> {
    extent.chunk_offset..extent.chunk_offset + extent.length
}
