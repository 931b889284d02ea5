//! Computes the rows that change when compaction moves bytes to a new chunk.
//!
//! A [`Relocation`] states a fact about chunks, which never change: certain bytes of old chunks are also in
//! the new chunk. It therefore stays true whatever happens to the files after it was planned, and only
//! redirects the extents that still exist. The leader and `apply` use the same computation, the former to
//! find out which bytes are still worth copying.
//!
//! Invariant: the live file and each snapshot read the same bytes as before. Extents are split and merged for
//! all of them together, so bytes that were shared stay shared.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{ChunkId, Extent, FsError, InodeNumber};

use super::tables::CopySources;
use crate::command::{Place, Relocation};
use crate::fault::{Failure, StorageFault};
use crate::store::overlay::{KeyRange, parse_key};
use crate::tables::{Cut, ExtentRecord, Extents, InodeRecord, Inodes, NO_CHUNK, PendingPurge, Table, decode};
use crate::view::View;

/// Stands for the live filesystem in a sequence of snapshots, all of which are older.
pub(crate) const LIVE: SnapshotId = SnapshotId(u32::MAX);

/// The work of one command, in units of one extent handled in memory: some tens of milliseconds. Like the
/// costs below, this is part of the replicated state machine.
const WORK_MAX: usize = 1 << 20;
const READ_COST: usize = 16;
const WRITE_COST: usize = 32;
/// The cost of a place, which also bounds the size of a command.
const PLACE_COST: usize = 96;

/// The values of one extent row, each under the newest snapshot that has it, or under [`LIVE`].
pub(crate) type Timeline = BTreeMap<SnapshotId, Option<ExtentRecord>>;

/// The change of one extent row and its history.
pub(crate) struct Edit {
    pub(crate) key: (InodeNumber, u64),
    pub(crate) before: Timeline,
    pub(crate) after: Timeline,
}

/// An extent, and the positions in [`File::readers`] of the readers that see it.
type Span = (Range<usize>, ExtentRecord);

/// The properties of a file that all of its places need.
struct File {
    /// The snapshots that read the file's extents, oldest first, and then [`LIVE`].
    readers: Vec<SnapshotId>,
    /// The unfinished truncations of all readers.
    cuts: Vec<Cut>,
}

/// The changes that a relocation makes to one state.
pub(crate) struct Redirection<'a> {
    view: &'a View,
    target: ChunkId,
    /// The pieces, by their chunk and their end in it.
    pieces: BTreeMap<(ChunkId, u32), Extent>,
    work: usize,
    is_purging: bool,
    pub(crate) edits: Vec<Edit>,
    /// The offsets in the new chunk of the pieces that extents refer to.
    pub(crate) used: BTreeSet<u64>,
}

impl View {
    /// Returns the changes that move the bytes of `relocation` to the chunk `target`.
    ///
    /// # Errors
    /// [`FsError::Stale`] if a file may have been cloned since the survey, because the clone would keep the
    /// old bytes beside the new ones, or if purged bytes might be copied. [`FsError::TooBig`] if the work
    /// exceeds that of one command.
    pub(crate) fn redirection(
        &self,
        relocation: &Relocation,
        target: ChunkId,
    ) -> Result<Redirection<'_>, Failure> {
        let by_end = |piece: &Extent| ((piece.chunk, piece.chunk_offset + piece.length), *piece);
        let mut redirection = Redirection {
            view: self,
            target,
            pieces: relocation.pieces.iter().map(by_end).collect(),
            work: 0,
            is_purging: self.contains::<PendingPurge>(&())?,
            edits: Vec::new(),
            used: BTreeSet::new(),
        };
        redirection.spend(relocation.places.len() * PLACE_COST)?;
        for places in relocation.places.chunk_by(|one, next| one.inode == next.inode) {
            let inode = places[0].inode;
            for bucket in [CopySources::bucket(inode), CopySources::ALL] {
                if self.get::<CopySources>(&bucket)? > Some(relocation.surveyed_at) {
                    return Err(FsError::Stale.into());
                }
            }
            let file = redirection.file(inode)?;
            for place in places {
                redirection.redirect(&file, place)?;
            }
        }
        Ok(redirection)
    }
}

impl Relocation {
    /// Returns the length of the new chunk.
    pub fn length(&self) -> u64 {
        self.pieces.last().map_or(0, Extent::file_end)
    }

    /// Checks that the pieces fill a chunk of `length` bytes, and that no row is in two places.
    pub(crate) fn validate(&self, length: u32) -> Result<(), FsError> {
        self.pieces.iter().try_for_each(Extent::validate)?;
        let is_valid = self.length() == u64::from(length)
            && self.pieces.iter().all(|piece| piece.chunk != NO_CHUNK)
            && self
                .pieces
                .is_sorted_by(|one, next| one.file_end() == next.file_offset)
            && self.places.iter().all(|place| place.from < place.to)
            && self
                .places
                .is_sorted_by(|one, next| (one.inode, one.to) <= (next.inode, next.from));
        is_valid.ok_or(FsError::InvalidArgument)
    }
}

impl Redirection<'_> {
    fn spend(&mut self, work: usize) -> Result<(), FsError> {
        self.work += work;
        (self.work <= WORK_MAX).ok_or(FsError::TooBig)
    }

    fn file(&mut self, inode: InodeNumber) -> Result<File, Failure> {
        let view = self.view;
        let mut cuts = view
            .get::<Inodes>(&inode)?
            .map_or(Vec::new(), |record| record.cuts);
        for history in view.histories(KeyRange::prefix(&inode).in_history(Table::Inodes))? {
            for value in history?.entries.into_iter().filter_map(|(_, value)| value) {
                self.spend(READ_COST)?;
                cuts.extend(decode::<InodeRecord>(&value).map_err(StorageFault::from)?.cuts);
            }
        }
        let mut readers = Vec::new();
        for snapshot in view.snapshots() {
            self.spend(if snapshot.id > view.summary.omissions.through() {
                1
            } else {
                READ_COST
            })?;
            if inode.0 < snapshot.next_inode && view.has_inode(snapshot, inode)? {
                readers.push(snapshot.id);
            }
        }
        readers.push(LIVE);
        Ok(File { readers, cuts })
    }

    /// Reads the rows of a place, by offset.
    fn timelines(&mut self, place: &Place) -> Result<BTreeMap<u64, Timeline>, Failure> {
        let view = self.view;
        let mut rows = BTreeMap::<u64, Timeline>::new();
        let range = KeyRange::ALL
            .starting_at(&(place.inode, place.from))
            .before(&(place.inode, place.to));
        for history in view.histories(range.in_history(Table::Extents))? {
            let history = history?;
            self.spend(history.entries.len() * READ_COST)?;
            let timeline = rows.entry(parse_key::<Extents>(&history.row)?.1).or_default();
            for (until, value) in history.entries {
                let extent = value.as_deref().map(decode::<ExtentRecord>).transpose();
                timeline.insert(until, extent.map_err(StorageFault::from)?);
            }
        }
        for row in view.layers.scan::<Extents>(range)? {
            let ((_, offset), extent) = row?;
            self.spend(READ_COST)?;
            rows.entry(offset).or_default().insert(LIVE, Some(extent));
        }
        Ok(rows)
    }

    fn redirect(&mut self, file: &File, place: &Place) -> Result<(), Failure> {
        let mut rows = self.timelines(place)?;
        let mut moving = Vec::new();
        let mut staying = BTreeMap::<u64, Vec<Span>>::new();
        for (&offset, timeline) in &rows {
            // Purged extents are left to pruning, which records their chunks.
            if self.is_purging && file.spans(timeline).count() < timeline.values().flatten().count() {
                return Err(FsError::Stale.into());
            }
            for span in file.spans(timeline) {
                // The parts of an extent must not get keys outside the rows that were read.
                if offset + u64::from(span.1.length) <= place.to && self.first_piece(&span.1).is_some() {
                    moving.push((offset, span));
                } else {
                    staying.entry(offset).or_default().push(span);
                }
            }
        }
        for (offset, mut spans) in self.replacements(file, &moving)? {
            spans.extend(staying.remove(&offset).unwrap_or_default());
            let (before, after) = (rows.remove(&offset).unwrap_or_default(), file.timeline(spans)?);
            let written = after
                .iter()
                .filter(|(until, value)| before.get(until) != Some(value));
            let removed = before.keys().filter(|until| !after.contains_key(until));
            self.spend((written.count() + removed.count()) * WRITE_COST)?;
            let key = (place.inode, offset);
            self.edits.push(Edit { key, before, after });
        }
        Ok(())
    }

    /// Returns the extents that replace `moving`, by offset. Every offset of `moving` is included, if only
    /// with an empty list.
    fn replacements(
        &mut self,
        file: &File,
        moving: &[(u64, Span)],
    ) -> Result<BTreeMap<u64, Vec<Span>>, FsError> {
        let mut rows = BTreeMap::from_iter(moving.iter().map(|(offset, _)| (*offset, Vec::<Span>::new())));
        let bounds = moving
            .iter()
            .flat_map(|(_, (readers, _))| [readers.start, readers.end]);
        let bounds = Vec::from_iter(BTreeSet::from_iter(bounds));
        // The readers between two bounds all see the same extents.
        for readers in bounds.windows(2).map(|pair| pair[0]..pair[1]) {
            self.spend(moving.len() / 16)?;
            let mut extents = Vec::new();
            for (offset, (_, extent)) in moving.iter().filter(|(_, span)| span.0.contains(&readers.start)) {
                self.split(*offset, extent, &mut extents)?;
            }
            extents.dedup_by(|next, last| next.1.chunk == self.target && file.merge(last, next));
            for (offset, extent) in extents {
                let spans = rows.entry(offset).or_default();
                match spans.last_mut() {
                    Some((earlier, same)) if earlier.end == readers.start && *same == extent => {
                        earlier.end = readers.end
                    }
                    _ => spans.push((readers.clone(), extent)),
                }
            }
        }
        Ok(rows)
    }

    /// Returns the first piece that has bytes of `extent`.
    fn first_piece(&self, extent: &ExtentRecord) -> Option<Extent> {
        if extent.is_reserved() {
            return None;
        }
        let (_, piece) = self
            .pieces
            .range((extent.chunk, extent.chunk_offset + 1)..)
            .next()?;
        (piece.chunk == extent.chunk && piece.chunk_offset < extent.chunk_offset + extent.length)
            .then_some(*piece)
    }

    /// Appends the parts of `extent`, each of which either has moved or stays where it is.
    fn split(
        &mut self,
        mut offset: u64,
        extent: &ExtentRecord,
        parts: &mut Vec<(u64, ExtentRecord)>,
    ) -> Result<(), FsError> {
        let mut rest = extent.clone();
        while rest.length > 0 {
            self.spend(1)?;
            let mut part = rest.clone();
            match self.first_piece(&rest) {
                None => {}
                Some(piece) if piece.chunk_offset > rest.chunk_offset => {
                    part.length = piece.chunk_offset - rest.chunk_offset
                }
                Some(piece) => {
                    let skipped = rest.chunk_offset - piece.chunk_offset;
                    part.length = rest.length.min(piece.length - skipped);
                    part.chunk = self.target;
                    part.chunk_offset = piece.file_offset as u32 + skipped;
                    self.used.insert(piece.file_offset);
                }
            }
            let length = part.length;
            parts.push((offset, part));
            offset += u64::from(length);
            rest.chunk_offset += length;
            rest.length -= length;
        }
        Ok(())
    }
}

impl File {
    /// Returns the extents of a row that have a reader. The others only wait to be pruned.
    fn spans<'a>(&'a self, timeline: &'a Timeline) -> impl Iterator<Item = Span> + 'a {
        let mut start = 0;
        timeline.iter().filter_map(move |(until, extent)| {
            let end = self.readers.partition_point(|reader| reader <= until);
            let readers = std::mem::replace(&mut start, end)..end;
            Some((readers, extent.clone()?)).filter(|span| !span.0.is_empty())
        })
    }

    /// The inverse of [`File::spans`]. Fails if a reader would have two extents at one offset.
    fn timeline(&self, mut spans: Vec<Span>) -> Result<Timeline, FsError> {
        spans.sort_by_key(|(readers, _)| readers.start);
        let mut timeline = Timeline::new();
        let mut end = 0;
        for (readers, extent) in spans {
            if readers.start < end {
                return Err(FsError::Stale);
            }
            if readers.start > end {
                timeline.insert(self.readers[readers.start - 1], None);
            }
            end = readers.end;
            timeline.insert(self.readers[end - 1], Some(extent));
        }
        Ok(timeline)
    }

    /// Extends `last` by `next` if that continues it in the file and in the chunk. Returns whether it did.
    fn merge(&self, last: &mut (u64, ExtentRecord), next: &(u64, ExtentRecord)) -> bool {
        let continues = last.0 + u64::from(last.1.length) == next.0
            && (last.1.chunk, last.1.chunk_offset + last.1.length) == (next.1.chunk, next.1.chunk_offset)
            // A cut recognizes the extents that it hides by their offsets and versions, which merging would
            // change.
            && !self.cuts.iter().any(|cut| cut.hides(last.0, &last.1) || cut.hides(next.0, &next.1));
        if continues {
            last.1.length += next.1.length;
            last.1.version = last.1.version.max(next.1.version);
        }
        continues
    }
}
