//! The uncommitted bytes of one file.
//!
//! Guarantees: reads through the buffer see the newest bytes; bytes that are committed together fill as few
//! chunks as possible; a full chunk of a sequential writer is sealed immediately.
//!
//! The buffer has two stages. *Active* segments are mutable; they are disjoint, and none crosses a multiple
//! of [`CHUNK_SPAN_BYTES`] (the border of a *chunk span*), so that a fully written chunk span becomes one
//! chunk. A [`Pack`] is *sealed*: the immutable data of one future chunk, with the file ranges of its bytes.
//!
//! Invariants: packs are committed in the order in which they were sealed; a later pack overrides an earlier
//! one, active segments override all packs. An empty pack is a *truncation* to zero, which hides the
//! committed data and all earlier packs.
//!
//! This module uses no I/O, clock or randomness, and must not know chunk ids, commands or the cluster.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use quorumfs_proto::chunk::FilePlace;
use quorumfs_proto::limits::{
    COMMAND_CHUNKS_MAX, COMMAND_EXTENTS_MAX, COMMAND_INLINE_BYTES_MAX, INLINE_BYTES_MAX,
};
use quorumfs_proto::{ChunkId, Extent, InodeNumber};
use serde::{Deserialize, Serialize};

use crate::caches::chunk_span::CHUNK_SPAN_BYTES;

/// Maximum number of ranges in one pack: four such packs fill a command.
pub const PACK_RANGES_MAX: usize = COMMAND_EXTENTS_MAX / 4;

/// Memory of a range in addition to its bytes (map node, buffer header, extent), so that many tiny writes are
/// charged for the memory that they use.
const RANGE_OVERHEAD_BYTES: u64 = 128;

/// A full commit is due when the number of active ranges exceeds this limit, which is the most that fit into
/// one pack.
const ACTIVE_RANGES_MAX: usize = PACK_RANGES_MAX;

/// The amount of active data that triggers a full commit. It lets random writers fill chunks, yet is a small
/// part of the dirty limit.
const ACTIVE_BYTES_MAX: u64 = 8 << 20;

/// The number of sealed packs that triggers a commit. One command per 8 MiB is negligible, and frees buffer
/// space early.
const SEALED_PACKS_MAX: usize = 8;

/// A range of a file, and the offset of its bytes in a pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackRange {
    /// Offset in the file.
    pub file_offset: u64,
    /// Length in bytes, at least 1.
    pub length: u32,
    /// Offset in the pack's payload.
    pub pack_offset: u32,
}

impl PackRange {
    /// The offset in the file after its last byte.
    pub fn file_end(&self) -> u64 {
        self.file_offset + u64::from(self.length)
    }
}

/// The sealed data of one future chunk, or a truncation. Saved queues store this.
#[derive(Debug, Serialize, Deserialize)]
pub struct Pack {
    /// Increases by 1 with each pack of the buffer.
    pub sequence: u64,
    /// From 1 to [`CHUNK_SPAN_BYTES`] bytes; empty for a truncation.
    pub payload: Bytes,
    /// Disjoint and sorted by file offset; together they cover the payload without gaps.
    pub ranges: Vec<PackRange>,
}

impl Pack {
    /// Whether it empties the file.
    pub fn is_truncation(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Whether it has a sequence, and its ranges lie within its payload and within a file.
    pub fn is_consistent(&self) -> bool {
        self.sequence > 0
            && self.ranges.iter().all(|range| {
                let end = u64::from(range.pack_offset) + u64::from(range.length);
                range.length > 0
                    && end <= self.payload.len() as u64
                    && i64::try_from(range.file_offset).is_ok()
            })
    }

    /// Whether its bytes are sent inside the command.
    pub fn is_inline(&self) -> bool {
        self.payload.len() <= INLINE_BYTES_MAX as usize
    }

    /// Returns where the pack's data will be in the file `inode`: the beginning of the first range.
    pub fn place(&self, inode: InodeNumber) -> Option<FilePlace> {
        let first = self.ranges.first()?;
        Some(FilePlace {
            inode,
            offset: first.file_offset,
        })
    }

    /// Returns the extents of the pack once it is stored as `chunk`.
    pub fn extents(&self, chunk: ChunkId) -> impl Iterator<Item = Extent> + '_ {
        self.ranges.iter().map(move |range| Extent {
            file_offset: range.file_offset,
            length: range.length,
            chunk,
            chunk_offset: range.pack_offset,
        })
    }

    /// Returns the parts of the file that the pack contains.
    pub fn parts(&self) -> impl Iterator<Item = DirtyPart> + '_ {
        self.ranges.iter().map(|range| DirtyPart {
            offset: range.file_offset,
            bytes: self
                .payload
                .slice(range.pack_offset as usize..(range.pack_offset + range.length) as usize),
        })
    }

    fn footprint_bytes(&self) -> u64 {
        self.payload.len() as u64 + self.ranges.len().max(1) as u64 * RANGE_OVERHEAD_BYTES
    }
}

/// Returns the packs for a write that bypasses the buffer of its file.
pub fn packs_of(offset: u64, data: Bytes) -> Vec<Arc<Pack>> {
    let mut buffer = WriteBuffer::default();
    let mut at = offset;
    for piece in data.chunks(CHUNK_SPAN_BYTES as usize) {
        buffer.seal(data.slice_ref(piece), vec![whole_range(at, piece.len() as u64)]);
        at += piece.len() as u64;
    }
    buffer.sealed.into()
}

/// Like [`packs_of`], for several `writes` at offsets. Where they overlap, the later one wins. With
/// `prefers_inline`, as [`WriteBuffer::seal_inline`].
pub fn packs_of_all(writes: impl Iterator<Item = (u64, Bytes)>, prefers_inline: bool) -> Vec<Arc<Pack>> {
    let mut buffer = WriteBuffer::default();
    for (offset, data) in writes {
        buffer.write(offset, data);
    }
    if prefers_inline {
        buffer.seal_inline();
    }
    buffer.seal_all();
    buffer.sealed.into()
}

/// Returns the packs that follow the last truncation, or `None` if there is no truncation among them.
pub fn after_truncation(packs: &[Arc<Pack>]) -> Option<&[Arc<Pack>]> {
    let at = packs.iter().rposition(|pack| pack.is_truncation())?;
    Some(&packs[at + 1..])
}

/// A dirty part of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirtyPart {
    /// Offset in the file.
    pub offset: u64,
    /// The data, which is never empty.
    pub bytes: Bytes,
}

/// The dirty bytes to commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// Bytes in sealed packs.
    Sealed,
    /// All dirty bytes.
    Everything,
}

/// The uncommitted bytes of one file.
#[derive(Debug, Default)]
pub struct WriteBuffer {
    active: BTreeMap<u64, BytesMut>,
    active_bytes: u64,
    /// Active bytes of each chunk span that has any.
    chunk_spans: BTreeMap<u64, u64>,
    sealed: VecDeque<Arc<Pack>>,
    sealed_footprint_bytes: u64,
    last_sequence: u64,
    truncation: Option<u64>,
}

impl WriteBuffer {
    /// Whether there is nothing to commit.
    pub fn is_clean(&self) -> bool {
        self.active.is_empty() && self.sealed.is_empty()
    }

    /// Memory of the buffer, with overhead.
    pub fn footprint_bytes(&self) -> u64 {
        self.active_bytes + self.active.len() as u64 * RANGE_OVERHEAD_BYTES + self.sealed_footprint_bytes
    }

    /// Uncommitted bytes since the last truncation; bytes written again while their pack is sealed count
    /// twice.
    pub fn bytes(&self) -> u64 {
        self.bytes_after(self.truncation.unwrap_or(0))
    }

    /// Uncommitted bytes, without the packs up to `sequence`.
    pub fn bytes_after(&self, sequence: u64) -> u64 {
        let later = self
            .sealed
            .iter()
            .rev()
            .take_while(|pack| pack.sequence > sequence);
        self.active_bytes + later.map(|pack| pack.payload.len() as u64).sum::<u64>()
    }

    /// The sequence of the last uncommitted truncation.
    pub fn truncation(&self) -> Option<u64> {
        self.truncation
    }

    /// Whether the last change is an uncommitted truncation.
    pub fn ends_with_truncation(&self) -> bool {
        self.is_sealed() && self.truncation == Some(self.last_sequence)
    }

    /// Empties the file, and returns the sequence of the truncation. All earlier bytes must be sealed.
    pub fn truncate(&mut self) -> u64 {
        debug_assert!(self.is_sealed());
        let sequence = self.seal(Bytes::new(), Vec::new()).sequence;
        *self.truncation.insert(sequence)
    }

    /// Returns the packs that no truncation hides, oldest first.
    fn visible(&self) -> impl ExactSizeIterator<Item = &Arc<Pack>> {
        let hidden = self
            .sealed
            .partition_point(|pack| Some(pack.sequence) <= self.truncation);
        self.sealed.range(hidden..)
    }

    /// Whether all uncommitted bytes are in packs.
    pub fn is_sealed(&self) -> bool {
        self.active.is_empty()
    }

    /// Returns the packs up to `sequence`, oldest first.
    pub fn packs_through(&self, sequence: u64) -> Vec<Arc<Pack>> {
        let packs = self.sealed.iter().take_while(|pack| pack.sequence <= sequence);
        packs.cloned().collect()
    }

    /// The end of the last uncommitted byte; 0 if there is none.
    pub fn end(&self) -> u64 {
        let active = self
            .active
            .last_key_value()
            .map(|(offset, bytes)| offset + bytes.len() as u64);
        let sealed = self.visible().filter_map(|pack| pack.ranges.last());
        sealed.map(PackRange::file_end).chain(active).max().unwrap_or(0)
    }

    /// The sequence of the newest pack; 0 if none was ever sealed.
    pub fn last_sequence(&self) -> u64 {
        self.last_sequence
    }

    /// Returns the commit that is due regardless of age and syncs.
    pub fn due(&self) -> Option<Scope> {
        if self.active.len() > ACTIVE_RANGES_MAX || self.active_bytes > ACTIVE_BYTES_MAX {
            Some(Scope::Everything)
        } else if self.visible().len() >= SEALED_PACKS_MAX {
            Some(Scope::Sealed)
        } else {
            None
        }
    }

    /// Writes `data` over all earlier bytes; returns the packs of the chunk spans that became full.
    pub fn write(&mut self, offset: u64, mut data: Bytes) -> Vec<Arc<Pack>> {
        let mut full = Vec::new();
        let mut at = offset;
        let written_bytes = data.len() as u64;
        while !data.is_empty() {
            let range_start = at - at % CHUNK_SPAN_BYTES;
            let length = (range_start + CHUNK_SPAN_BYTES - at).min(data.len() as u64);
            let part = data.split_to(length as usize);
            if length == CHUNK_SPAN_BYTES {
                self.take_chunk_span(range_start);
                full.push(self.seal(part, vec![whole_range(range_start, CHUNK_SPAN_BYTES)]));
            } else {
                // Copy a partial slice, which would otherwise keep the whole allocation alive.
                let part = if length == written_bytes {
                    part
                } else {
                    Bytes::copy_from_slice(&part)
                };
                self.write_in_chunk_span(at, part);
                if self.chunk_spans.get(&range_start) == Some(&CHUNK_SPAN_BYTES) {
                    let payload = self.take_chunk_span(range_start);
                    full.push(self.seal(payload, vec![whole_range(range_start, CHUNK_SPAN_BYTES)]));
                }
            }
            at += length;
        }
        full
    }

    /// Overwrites existing bytes and adds missing ones; `data` must lie within one chunk span.
    fn write_in_chunk_span(&mut self, offset: u64, data: Bytes) {
        let end = offset + data.len() as u64;
        let range_start = offset - offset % CHUNK_SPAN_BYTES;
        let mut gaps = Vec::new();
        let mut at = offset;
        // A segment of the same chunk span that begins before `offset` may extend into the range.
        let first = self
            .active
            .range(range_start..=offset)
            .next_back()
            .map_or(offset, |(start, _)| *start);
        for (start, bytes) in self.active.range_mut(first..end) {
            let segment_end = start + bytes.len() as u64;
            if segment_end <= at {
                continue;
            }
            if *start > at {
                gaps.push(at..*start);
                at = *start;
            }
            let to = segment_end.min(end);
            bytes[(at - start) as usize..(to - start) as usize]
                .copy_from_slice(&data[(at - offset) as usize..(to - offset) as usize]);
            at = to;
        }
        if at < end {
            gaps.push(at..end);
        }
        if gaps.first() == Some(&(offset..end)) {
            return self.add(range_start, offset, data);
        }
        for gap in gaps {
            let part = (gap.start - offset) as usize..(gap.end - offset) as usize;
            self.add(range_start, gap.start, data.slice(part));
        }
    }

    /// Fills a gap, by extending the segment that ends at `offset` or by adding a segment. A new segment
    /// reuses `data` if it is not shared.
    fn add(&mut self, range_start: u64, offset: u64, data: Bytes) {
        self.active_bytes += data.len() as u64;
        *self.chunk_spans.entry(range_start).or_default() += data.len() as u64;
        if let Some((start, bytes)) = self.active.range_mut(range_start..offset).next_back()
            && start + bytes.len() as u64 == offset
        {
            bytes.extend_from_slice(&data);
        } else {
            self.active.insert(offset, BytesMut::from(data));
        }
    }

    /// Removes the active segments of a chunk span; returns their bytes joined.
    fn take_chunk_span(&mut self, range_start: u64) -> Bytes {
        let Some(bytes) = self.chunk_spans.remove(&range_start) else {
            return Bytes::new();
        };
        self.active_bytes -= bytes;
        let mut segments = self
            .active
            .extract_if(range_start..range_start + CHUNK_SPAN_BYTES, |_, _| true)
            .map(|(_, bytes)| bytes);
        let mut joined = segments.next().unwrap_or_default();
        joined.reserve(bytes as usize - joined.len());
        for segment in segments {
            joined.extend_from_slice(&segment);
        }
        joined.freeze()
    }

    /// Seals all active segments into as few packs as possible; returns the packs.
    pub fn seal_all(&mut self) -> Vec<Arc<Pack>> {
        self.seal_in_packs_of(CHUNK_SPAN_BYTES as usize)
    }

    /// Seals all active segments into inline packs, if one command can carry them together with the sealed
    /// packs. A caller that waits for them then saves the round trip and the flush of a put.
    pub fn seal_inline(&mut self) {
        if self.bytes_after(0) <= COMMAND_INLINE_BYTES_MAX as u64 {
            self.seal_in_packs_of(INLINE_BYTES_MAX as usize);
        }
    }

    fn seal_in_packs_of(&mut self, pack_bytes_max: usize) -> Vec<Arc<Pack>> {
        let mut active = std::mem::take(&mut self.active);
        self.chunk_spans.clear();
        let mut left_bytes = std::mem::take(&mut self.active_bytes) as usize;
        if active.len() == 1
            && left_bytes <= pack_bytes_max
            && let Some((offset, bytes)) = active.pop_first()
        {
            let ranges = vec![whole_range(offset, bytes.len() as u64)];
            return vec![self.seal(bytes.freeze(), ranges)];
        }
        let mut packs = Vec::new();
        let mut payload = BytesMut::new();
        let mut ranges: Vec<PackRange> = Vec::new();
        for (mut offset, mut bytes) in active {
            while !bytes.is_empty() {
                let room = pack_bytes_max - payload.len();
                let adjacent = ranges.last().is_some_and(|last| last.file_end() == offset);
                if room == 0 || (ranges.len() == PACK_RANGES_MAX && !adjacent) {
                    packs.push(self.seal(payload.split().freeze(), std::mem::take(&mut ranges)));
                    continue;
                }
                if payload.is_empty() {
                    payload.reserve(left_bytes.min(pack_bytes_max));
                }
                let part = bytes.split_to(room.min(bytes.len()));
                left_bytes -= part.len();
                match ranges.last_mut() {
                    Some(last) if adjacent => last.length += part.len() as u32,
                    _ => ranges.push(PackRange {
                        file_offset: offset,
                        length: part.len() as u32,
                        pack_offset: payload.len() as u32,
                    }),
                }
                offset += part.len() as u64;
                payload.extend_from_slice(&part);
            }
        }
        if !payload.is_empty() {
            packs.push(self.seal(payload.freeze(), ranges));
        }
        packs
    }

    fn seal(&mut self, payload: Bytes, ranges: Vec<PackRange>) -> Arc<Pack> {
        self.last_sequence += 1;
        let pack = Arc::new(Pack {
            sequence: self.last_sequence,
            payload,
            ranges,
        });
        self.sealed_footprint_bytes += pack.footprint_bytes();
        self.sealed.push_back(Arc::clone(&pack));
        pack
    }

    /// Adds a pack of a saved queue, with its sequence.
    pub fn restore(&mut self, pack: &Pack) {
        self.last_sequence = pack.sequence - 1;
        self.seal(pack.payload.clone(), pack.ranges.clone());
        if pack.is_truncation() {
            self.truncation = Some(pack.sequence);
        }
    }

    /// The sequence of the oldest pack.
    pub fn first_sequence(&self) -> Option<u64> {
        Some(self.sealed.front()?.sequence)
    }

    /// Returns the oldest packs up to `last_sequence` that fit into one command. They remain until
    /// [`WriteBuffer::remove_through`].
    pub fn next_batch(&self, last_sequence: u64) -> Vec<Arc<Pack>> {
        let (mut extents, mut inline_bytes) = (0, 0);
        let fits = |pack: &&Arc<Pack>| {
            extents += pack.ranges.len();
            if pack.is_inline() {
                inline_bytes += pack.payload.len();
            }
            pack.sequence <= last_sequence
                && extents <= COMMAND_EXTENTS_MAX
                && inline_bytes <= COMMAND_INLINE_BYTES_MAX
        };
        self.sealed
            .iter()
            .take(COMMAND_CHUNKS_MAX)
            .take_while(fits)
            .cloned()
            .collect()
    }

    /// Removes the packs up to `last_sequence`, which are committed or lost.
    pub fn remove_through(&mut self, last_sequence: u64) {
        self.truncation.take_if(|sequence| *sequence <= last_sequence);
        while let Some(pack) = self.sealed.pop_front_if(|pack| pack.sequence <= last_sequence) {
            self.sealed_footprint_bytes -= pack.footprint_bytes();
        }
    }

    /// Returns the dirty parts of `range`; later ones override earlier ones.
    pub fn overlay(&self, range: Range<u64>) -> Vec<DirtyPart> {
        let mut parts = Vec::new();
        for pack in self.visible() {
            let first = pack.ranges.partition_point(|r| r.file_end() <= range.start);
            for part in pack.ranges[first..]
                .iter()
                .take_while(|r| r.file_offset < range.end)
            {
                let from = part.file_offset.max(range.start);
                let to = part.file_end().min(range.end);
                let in_pack = |at: u64| (at - part.file_offset) as usize + part.pack_offset as usize;
                parts.push(DirtyPart {
                    offset: from,
                    bytes: pack.payload.slice(in_pack(from)..in_pack(to)),
                });
            }
        }
        let first = self
            .active
            .range(..=range.start)
            .next_back()
            .map_or(range.start, |(start, _)| *start);
        for (start, bytes) in self.active.range(first..range.end) {
            let from = (*start).max(range.start);
            let to = (start + bytes.len() as u64).min(range.end);
            if from < to {
                parts.push(DirtyPart {
                    offset: from,
                    bytes: Bytes::copy_from_slice(&bytes[(from - start) as usize..(to - start) as usize]),
                });
            }
        }
        parts
    }
}

fn whole_range(file_offset: u64, length: u64) -> PackRange {
    PackRange {
        file_offset,
        length: length as u32,
        pack_offset: 0,
    }
}

/// Whether `parts` cover all of `range`.
pub fn covers(parts: &[DirtyPart], range: Range<u64>) -> bool {
    let mut spans: Vec<(u64, u64)> = parts
        .iter()
        .map(|part| (part.offset, part.offset + part.bytes.len() as u64))
        .collect();
    spans.sort_unstable();
    let mut covered_to = range.start;
    for (from, to) in spans {
        if from > covered_to {
            return false;
        }
        covered_to = covered_to.max(to);
    }
    covered_to >= range.end
}

#[cfg(test)]
mod tests;
