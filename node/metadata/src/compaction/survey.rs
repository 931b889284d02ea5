//! Plans compaction: decides which bytes move to which new chunks.
//!
//! No index leads from a chunk to its extents, because every write would pay for it. A survey scans the
//! extents of one view instead, live and in the history. The first scan chooses fragmented `windows` of files
//! and, in a `census`, partly dead chunks. If there are any, a second scan finds every extent that refers to
//! their bytes.
//!
//! Invariants: bytes move only if all references to their chunk were seen. Bytes that several live extents
//! share are laid out for the first of them, so that the bytes are not rearranged for each clone in turn. A
//! new chunk has bytes of one file that are likely to die together. A file that is still being written is
//! compacted less eagerly ([`Survey::sparing`]).

mod busy;
mod census;
mod moves;
mod windows;

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::limits::{CHUNK_BYTES_MAX, COMMAND_EXTENTS_MAX};
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{ChunkId, Extent, InodeNumber, Timestamp};

use self::busy::BusyFiles;
use self::census::Census;
use self::moves::Part;
use self::windows::{Windows, keep_worthwhile};
use super::relocation::LIVE;
use crate::command::Place;
use crate::fault::StorageFault;
use crate::simulation::step_limit;
use crate::snapshots::pruning::kept_extent;
use crate::snapshots::tables::History;
use crate::store::overlay::{KeyRange, parse_key};
use crate::tables::{Chunks, ExtentRecord, Extents, Table};
use crate::view::View;

pub use self::moves::{Move, Prepared};

/// The number of rows in one step of a scan: roughly ten milliseconds of work.
const STEP_ROWS: usize = if cfg!(test) { 5 } else { 8 << 10 };
/// The number of places beyond which windows are given up, because they have too many clones: 12 MiB.
const PLACES_MAX: usize = 512 << 10;
/// While windows are left for a later survey, chunks with a higher percentage of live bytes than this are not
/// compacted, because their bytes would soon move a second time.
const URGENT_LIVE_PERCENT_MAX: u32 = 12;

/// Where a survey continues the previous one. The default is the beginning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SurveyCursor {
    window: Option<(InodeNumber, u64)>,
    chunk: Option<ChunkId>,
}

/// The result of a survey.
#[derive(Debug)]
pub struct Plan {
    /// The new chunks, in the order in which to write them.
    pub moves: Vec<Move>,
    /// The dead bytes in the examined chunks that are worth compacting.
    pub dead_bytes: u64,
    /// Where the next survey begins, if this one could not examine everything.
    pub goes_on_at: Option<SurveyCursor>,
    /// Whether work was left until a file is no longer being written.
    pub has_postponed: bool,
}

/// A survey in progress.
pub struct Survey {
    view: View,
    scope: KeyRange,
    ignored: BTreeSet<ChunkId>,
    spare_bytes: u64,
    /// The table that is being scanned, and the rest of it.
    scan: (Table, KeyRange),
    busy: BusyFiles,
    census: Census,
    windows: Windows,
    /// The chunks from which bytes move. Empty during the first scan.
    sources: BTreeMap<ChunkId, Source>,
    /// The bytes that move, by their chunk and their end in it. They never overlap.
    parts: BTreeMap<(ChunkId, u32), Part>,
    places: usize,
    /// The chunks to empty, in that order.
    evacuated: Vec<ChunkId>,
}

#[derive(Default)]
struct Source {
    references_seen: u32,
    /// Whether all of its live bytes move.
    is_evacuated: bool,
}

impl View {
    /// Begins a survey of one file or of all. The plan needs about `spare_bytes` of free space, or one chunk
    /// if that is more. Without spare bytes, it only frees space and does not defragment.
    pub fn survey(self, file: Option<InodeNumber>, from: SurveyCursor, spare_bytes: u64) -> Survey {
        let scope = file.map_or(KeyRange::ALL, |file| KeyRange::prefix(&file));
        Survey {
            busy: BusyFiles::new(self.layers.clone()),
            view: self,
            scan: (Table::Extents, scope.clone()),
            scope,
            ignored: BTreeSet::new(),
            spare_bytes,
            census: Census::starting_at(from.chunk, spare_bytes == 0),
            windows: Windows::new(from.window, spare_bytes / 2),
            sources: BTreeMap::new(),
            parts: BTreeMap::new(),
            places: 0,
            evacuated: Vec::new(),
        }
    }

    /// Begins a survey that empties those of `chunks` that have any dead byte.
    pub fn survey_chunks(self, chunks: &BTreeSet<ChunkId>) -> Survey {
        let mut survey = self.survey(None, SurveyCursor::default(), 0);
        chunks.iter().for_each(|id| survey.evacuate(*id));
        survey
    }

    /// Returns a number that changes whenever the extents of a chunk change while it stays in use, which may
    /// leave a part of it dead. The number is local to this process.
    pub fn partial_releases(&self) -> u64 {
        self.summary.partial_releases
    }
}

impl Survey {
    /// Leaves the bytes of `chunks` where they are, and plans as if their extents were holes.
    #[must_use]
    pub fn ignoring(mut self, chunks: impl Iterator<Item = ChunkId>) -> Survey {
        self.ignored.extend(chunks);
        self
    }

    /// Compacts the files that have changed since `time` only where half of their data is dead. Their bytes
    /// will soon be overwritten again, so moving them would mostly wear the disks.
    #[must_use]
    pub fn sparing(mut self, time: Option<Timestamp>) -> Survey {
        self.busy.since = time;
        self
    }

    /// Does a bounded amount of work. Returns the plan when the survey is complete.
    pub fn step(&mut self) -> Result<Option<Plan>, StorageFault> {
        let layers = self.view.layers.clone();
        let (table, range) = self.scan.clone();
        let rows_max = step_limit(STEP_ROWS, 32);
        if table == Table::Extents {
            for (count, row) in layers.scan::<Extents>(range.clone())?.enumerate() {
                let (key, extent) = row?;
                if count == rows_max {
                    self.scan.1 = range.starting_at(&key);
                    return Ok(None);
                }
                if !extent.is_reserved() {
                    let (inode, offset) = key;
                    self.visit(inode, offset, LIVE, &extent)?;
                }
            }
            self.scan = (Table::History, self.scope.in_history(Table::Extents));
            return Ok(None);
        }
        for (count, row) in layers.scan::<History>(range.clone())?.enumerate() {
            let (key, value) = row?;
            if count == rows_max {
                self.scan.1 = range.starting_at(&key);
                return Ok(None);
            }
            if let Some(extent) = kept_extent(key.table, value.as_deref())? {
                let (inode, offset) = parse_key::<Extents>(&key.row)?;
                self.visit(inode, offset, key.until, &extent)?;
            }
        }
        if self.sources.is_empty() {
            self.choose();
            if !self.sources.is_empty() {
                self.scan = (Table::Extents, self.scope.clone());
                return Ok(None);
            }
        }
        self.plan().map(Some)
    }

    fn visit(
        &mut self,
        inode: InodeNumber,
        offset: u64,
        until: SnapshotId,
        record: &ExtentRecord,
    ) -> Result<(), StorageFault> {
        if self.ignored.contains(&record.chunk) {
            return Ok(());
        }
        let extent = record.at(offset);
        if !self.sources.is_empty() {
            self.locate(inode, until, extent);
            return Ok(());
        }
        if until == LIVE {
            self.windows.add(inode, extent, &mut self.busy);
        }
        self.census
            .add(&self.view.layers, record, || self.busy.postpones(inode))
    }

    /// Ends the first scan.
    fn choose(&mut self) {
        self.windows.close(&mut self.busy);
        let windows = std::mem::take(&mut self.windows.chosen);
        for (inode, extents) in &windows {
            for extent in extents {
                self.sources.entry(extent.chunk).or_default();
                self.claim(*inode, LIVE, *extent);
            }
        }
        self.windows.chosen = windows;
        for chunk in std::mem::take(&mut self.census.chosen) {
            if self.windows.goes_on_at.is_none() || chunk.live_percent <= URGENT_LIVE_PERCENT_MAX {
                self.evacuate(chunk.id);
            }
        }
    }

    fn evacuate(&mut self, id: ChunkId) {
        self.sources.entry(id).or_default().is_evacuated = true;
        self.evacuated.push(id);
    }

    /// Creates a [`Part`] for each range of `extent` that no part covers yet.
    fn claim(&mut self, inode: InodeNumber, until: SnapshotId, extent: Extent) {
        let taken = overlapping(&mut self.parts, extent)
            .map(|part| (part.extent.chunk_offset, end_of(&part.extent).1));
        let mut at = extent.chunk_offset;
        let end = end_of(&extent).1;
        for (from, to) in Vec::from_iter(taken.chain([(end, end)])) {
            if at < from {
                let extent = Extent {
                    file_offset: extent.file_offset + u64::from(at - extent.chunk_offset),
                    length: from - at,
                    chunk: extent.chunk,
                    chunk_offset: at,
                };
                let places = Vec::with_capacity(1);
                self.parts.insert(
                    end_of(&extent),
                    Part {
                        inode,
                        extent,
                        until,
                        places,
                    },
                );
            }
            at = to;
        }
    }

    /// Records `extent` in the parts that it refers to.
    fn locate(&mut self, inode: InodeNumber, until: SnapshotId, extent: Extent) {
        let Some(source) = self.sources.get_mut(&extent.chunk) else {
            return;
        };
        if self.places >= PLACES_MAX && !source.is_evacuated {
            return;
        }
        source.references_seen += 1;
        if source.is_evacuated {
            self.claim(inode, until, extent);
        }
        let place = Place {
            inode,
            from: extent.file_offset,
            to: extent.file_end(),
        };
        for part in overlapping(&mut self.parts, extent) {
            part.until = part.until.max(until);
            if !part.places.last_mut().is_some_and(|last| last.absorb(&place)) {
                part.places.push(place);
                self.places += 1;
            }
        }
    }

    fn plan(&mut self) -> Result<Plan, StorageFault> {
        for (id, source) in std::mem::take(&mut self.sources) {
            if self
                .view
                .get::<Chunks>(&id)?
                .is_none_or(|chunk| chunk.references != source.references_seen)
            {
                self.take_parts(id);
            }
        }
        let mut moves = Vec::new();
        for (inode, mut extents) in std::mem::take(&mut self.windows.chosen) {
            extents.retain(|extent| {
                let is_own = |place: &Place| {
                    place.inode == inode && (place.from..place.to).contains(&extent.file_offset)
                };
                let part = self.parts.get(&end_of(extent));
                part.is_some_and(|part| part.extent == *extent && part.places.first().is_some_and(is_own))
            });
            keep_worthwhile(&mut extents);
            let parts = Vec::from_iter(
                extents
                    .iter()
                    .filter_map(|extent| self.parts.remove(&end_of(extent))),
            );
            if !parts.is_empty() {
                moves.push(Move {
                    parts,
                    surveyed_at: self.view.index(),
                    is_evacuation: false,
                });
            }
        }
        // A chunk is freed only when its last part has moved, so a batch that is sorted by file must fit into
        // the spare space.
        let batch_bytes_max = (self.spare_bytes / 2).max(CHUNK_BYTES_MAX.into());
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for id in std::mem::take(&mut self.evacuated) {
            let parts = self.take_parts(id);
            let live_bytes: u32 = parts.iter().map(|part| part.extent.length).sum();
            if self
                .view
                .get::<Chunks>(&id)?
                .is_none_or(|chunk| chunk.length == live_bytes)
            {
                continue;
            }
            if batch_bytes + u64::from(live_bytes) > batch_bytes_max {
                self.pack(std::mem::take(&mut batch), &mut moves);
                batch_bytes = 0;
            }
            batch.extend(parts);
            batch_bytes += u64::from(live_bytes);
        }
        self.pack(batch, &mut moves);
        let next = match self.windows.goes_on_at {
            // The windows are done while the census goes on. Starting them again could keep the two from ever
            // ending together.
            None => self.census.goes_on_at.map(|_| (InodeNumber(u64::MAX), 0)),
            window => window,
        };
        Ok(Plan {
            moves,
            dead_bytes: self.census.dead_bytes,
            has_postponed: self.busy.has_postponed,
            goes_on_at: next.map(|window| SurveyCursor {
                window: Some(window),
                chunk: self.census.goes_on_at,
            }),
        })
    }

    fn take_parts(&mut self, chunk: ChunkId) -> Vec<Part> {
        let parts = self.parts.extract_if((chunk, 0)..=(chunk, u32::MAX), |_, _| true);
        parts.map(|(_, part)| part).collect()
    }

    /// Distributes `parts` over new chunks, in file order.
    fn pack(&self, mut parts: Vec<Part>, moves: &mut Vec<Move>) {
        for part in parts.iter_mut().filter(|part| part.until != LIVE) {
            let newest = self.view.summary.snapshots.newest_through(part.until);
            part.until = newest.map_or(SnapshotId(0), |newest| newest.id);
        }
        parts.sort_by_key(|part| (part.inode, part.until, part.extent.file_offset));
        let mut group = None;
        let mut bytes = 0;
        for part in parts {
            let is_same_group = group.replace((part.inode, part.until)) == Some((part.inode, part.until));
            bytes += part.extent.length;
            match moves.last_mut() {
                Some(last)
                    if is_same_group
                        && bytes <= CHUNK_BYTES_MAX
                        && last.parts.len() < COMMAND_EXTENTS_MAX =>
                {
                    last.parts.push(part)
                }
                _ => {
                    bytes = part.extent.length;
                    moves.push(Move {
                        parts: vec![part],
                        surveyed_at: self.view.index(),
                        is_evacuation: true,
                    });
                }
            }
        }
    }
}

fn end_of(extent: &Extent) -> (ChunkId, u32) {
    (extent.chunk, extent.chunk_offset + extent.length)
}

fn overlapping(
    parts: &mut BTreeMap<(ChunkId, u32), Part>,
    extent: Extent,
) -> impl Iterator<Item = &mut Part> {
    let later = parts
        .range_mut((extent.chunk, extent.chunk_offset + 1)..)
        .map(|(_, part)| part);
    later.take_while(move |part| (part.extent.chunk, part.extent.chunk_offset) < end_of(&extent))
}
