//! The index: where each chunk is stored. It is a cache of what the segments contain.
//!
//! A sorted map of 28 bytes for each chunk (about 50 with the tree around them). It is sorted because
//! recovery walks it in order.
//!
//! A replica that failed its check is quarantined: it is not served and does not count as held, but its
//! record stays in place, because the disk may read it again later.
//!
//! Invariants: a segment's count of live records is the number of locations in it, quarantined or not; both
//! change under the same lock. The segment of every location is in `segments`.
//!
//! This module does no I/O.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use parking_lot::RwLock;
use quorumfs_proto::ChunkId;

use super::record::{Entry, Layout, UNIT_BYTES};
use super::segment::Segment;

/// Approximate memory use of one chunk's index entry.
const ENTRY_BYTES: u64 = 50;

/// The location of a chunk's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordLocation {
    /// The segment's sequence number.
    pub segment: u32,
    /// The record's position in the segment, in units.
    pub position_units: u32,
    /// The payload's length in bytes.
    pub length: u32,
}

impl RecordLocation {
    /// Returns the location of `entry` in segment `segment`.
    pub fn new(segment: u32, entry: &Entry) -> RecordLocation {
        RecordLocation {
            segment,
            position_units: entry.position_units,
            length: entry.length,
        }
    }

    /// Returns the record's layout.
    pub fn layout(&self) -> Layout {
        Layout {
            position: u64::from(self.position_units) * UNIT_BYTES,
            length: self.length,
        }
    }
}

/// Records of one segment that are no longer live.
#[derive(Debug)]
pub struct Removed {
    pub segment: Arc<Segment>,
    /// The positions of the records, in units.
    pub positions: Vec<u32>,
}

#[derive(Debug, Default)]
struct Inner {
    places: BTreeMap<ChunkId, RecordLocation>,
    /// Replicas that failed their check.
    aside: BTreeMap<ChunkId, RecordLocation>,
    payload_bytes: u64,
    /// Bytes of all payloads that were inserted or removed.
    turnover_bytes: u64,
    segments: BTreeMap<u32, Arc<Segment>>,
}

/// The index of a store.
#[derive(Debug, Default)]
pub struct Index {
    // Locked for one lookup or insertion, or for a batch of removals; never during I/O.
    inner: RwLock<Inner>,
}

impl Index {
    /// Fills the empty index with `entries`, the live records of its segments in the order in which they were
    /// written. If a chunk has several records, the last counts; the others are returned.
    pub fn rebuild(&self, mut entries: Vec<(ChunkId, RecordLocation)>) -> Vec<Removed> {
        let mut inner = self.inner.write();
        // The sort is stable: records of one chunk stay in the order in which they were written.
        entries.sort_by_key(|(id, _)| *id);
        let mut superseded = Vec::new();
        let mut kept = Vec::with_capacity(entries.len());
        let mut entries = entries.into_iter().peekable();
        while let Some((id, place)) = entries.next() {
            inner.segments[&place.segment].add_live(place.layout());
            if entries.peek().is_some_and(|(next, _)| *next == id) {
                superseded.push(place);
            } else {
                inner.payload_bytes += u64::from(place.length);
                kept.push((id, place));
            }
        }
        // A tree built from sorted input has full nodes.
        inner.places = kept.into_iter().collect();
        inner.no_longer_live(&superseded)
    }

    /// Adds a quarantined replica of `id`. Returns the record of an older one to free.
    pub fn insert_quarantined(&self, id: ChunkId, place: RecordLocation) -> Vec<Removed> {
        let mut inner = self.inner.write();
        inner.segments[&place.segment].add_live(place.layout());
        let replaced = inner.aside.insert(id, place);
        inner.no_longer_live(replaced.as_slice())
    }

    /// Returns the location of `id` and its segment.
    pub fn get(&self, id: ChunkId) -> Option<(RecordLocation, Arc<Segment>)> {
        let inner = self.inner.read();
        let place = *inner.places.get(&id)?;
        let segment = inner.segments.get(&place.segment)?;
        Some((place, Arc::clone(segment)))
    }

    /// Whether `id` has a record, durable or not.
    pub fn contains(&self, id: ChunkId) -> bool {
        self.inner.read().places.contains_key(&id)
    }

    /// Whether the record of `id` is known to be on disk.
    pub fn holds_durably(&self, id: ChunkId) -> bool {
        let inner = self.inner.read();
        inner.places.get(&id).is_some_and(|place| inner.is_flushed(place))
    }

    /// Returns up to `max` ids above `after`, ascending.
    pub fn ids_after(&self, after: Option<ChunkId>, max: usize) -> Vec<ChunkId> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let inner = self.inner.read();
        inner
            .places
            .range((from, Bound::Unbounded))
            .take(max)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the number of chunks and the bytes of their payloads.
    pub fn counts(&self) -> (u64, u64) {
        let inner = self.inner.read();
        (inner.places.len() as u64, inner.payload_bytes)
    }

    /// Returns the bytes of all payloads that were inserted or removed.
    pub fn turnover_bytes(&self) -> u64 {
        self.inner.read().turnover_bytes
    }

    /// Returns the index's approximate memory use, in bytes.
    pub fn resident_bytes(&self) -> u64 {
        let inner = self.inner.read();
        (inner.places.len() + inner.aside.len()) as u64 * ENTRY_BYTES
    }

    /// Adds `segment`, which takes records from now on.
    pub fn add_segment(&self, segment: Arc<Segment>) {
        self.inner.write().segments.insert(segment.sequence, segment);
    }

    /// Returns the segments, oldest first.
    pub fn segments(&self) -> Vec<Arc<Segment>> {
        self.inner.read().segments.values().cloned().collect()
    }

    /// Removes `segment` if no record in it is live.
    pub fn remove_segment_if_empty(&self, segment: &Segment) -> bool {
        let mut inner = self.inner.write();
        let empty = segment.live_records() == 0;
        if empty {
            inner.segments.remove(&segment.sequence);
        }
        empty
    }

    /// Sets the location of a chunk to `entry` of `segment`.
    pub fn insert(&self, segment: &Segment, entry: &Entry) {
        tracing::debug!(target: "chunks", chunk = %entry.id, bytes = entry.length, segment = segment.sequence, "a copy is here");
        let mut inner = self.inner.write();
        segment.add_live(entry.layout());
        inner.payload_bytes += u64::from(entry.length);
        inner.turnover_bytes += u64::from(entry.length);
        let before = inner
            .places
            .insert(entry.id, RecordLocation::new(segment.sequence, entry));
        // A quarantined replica has returned to service while this one was being written to replace it.
        if let Some(before) = before {
            inner.payload_bytes -= u64::from(before.length);
            let older = inner.aside.insert(entry.id, before);
            debug_assert!(older.is_none(), "the writer looks before it appends");
        }
    }

    /// Changes the location of a chunk from the record `entry` in `from` to its copy in `to`.
    pub fn relocate(&self, from: &Segment, entry: &Entry, to: &Segment, copy: &Entry) {
        let mut inner = self.inner.write();
        let old = RecordLocation::new(from.sequence, entry);
        if let Some(place) = inner.places.get_mut(&entry.id)
            && *place == old
        {
            *place = RecordLocation::new(to.sequence, copy);
            to.add_live(copy.layout());
            from.remove_live(entry.layout());
        }
    }

    /// Removes chunks, including their quarantined replicas.
    pub fn remove(&self, ids: &[ChunkId]) -> Vec<Removed> {
        let mut inner = self.inner.write();
        let mut gone = Vec::new();
        for id in ids {
            if let Some(place) = inner.places.remove(id) {
                tracing::debug!(target: "chunks", chunk = %id, "the copy is removed");
                inner.payload_bytes -= u64::from(place.length);
                inner.turnover_bytes += u64::from(place.length);
                gone.push(place);
            }
            gone.extend(inner.aside.remove(id));
        }
        inner.no_longer_live(&gone)
    }

    /// Removes the chunks that are not known to be on disk.
    pub fn remove_unflushed(&self) {
        let inner = self.inner.read();
        let unflushed = inner.places.iter().filter(|(_, place)| !inner.is_flushed(place));
        let ids = Vec::from_iter(unflushed.map(|(id, _)| *id));
        drop(inner);
        self.remove(&ids);
    }

    /// Quarantines the replica of `id` at `place`, which failed verification. Returns the record of an older
    /// bad replica to free, which this one, verified on its arrival, has replaced.
    pub fn quarantine(&self, id: ChunkId, place: RecordLocation) -> Vec<Removed> {
        let mut inner = self.inner.write();
        if inner.places.get(&id) != Some(&place) {
            return Vec::new();
        }
        inner.places.remove(&id);
        inner.payload_bytes -= u64::from(place.length);
        let replaced = inner.aside.insert(id, place);
        inner.no_longer_live(replaced.as_slice())
    }

    /// Returns the location and the segment of the quarantined replica of `id`.
    pub fn get_quarantined(&self, id: ChunkId) -> Option<(RecordLocation, Arc<Segment>)> {
        let inner = self.inner.read();
        let place = *inner.aside.get(&id)?;
        Some((place, Arc::clone(inner.segments.get(&place.segment)?)))
    }

    /// Returns the quarantined replica of `id` to service, unless it has been replaced. Returns whether it
    /// has done so.
    pub fn reinstate(&self, id: ChunkId) -> bool {
        let mut inner = self.inner.write();
        if inner.places.contains_key(&id) {
            return false;
        }
        let Some(place) = inner.aside.remove(&id) else {
            return false;
        };
        inner.places.insert(id, place);
        inner.payload_bytes += u64::from(place.length);
        true
    }

    /// Removes the replicas of these chunks that were quarantined.
    pub fn take_quarantined(&self, ids: &[ChunkId]) -> Vec<Removed> {
        let mut inner = self.inner.write();
        let gone = Vec::from_iter(ids.iter().filter_map(|id| inner.aside.remove(id)));
        inner.no_longer_live(&gone)
    }

    /// Whether the index has `segment`.
    pub fn has_segment(&self, segment: &Segment) -> bool {
        self.inner.read().segments.contains_key(&segment.sequence)
    }

    /// Whether a replica of `id` was quarantined.
    pub fn is_quarantined(&self, id: ChunkId) -> bool {
        self.inner.read().aside.contains_key(&id)
    }

    /// Returns the number of quarantined replicas.
    pub fn quarantined_count(&self) -> usize {
        self.inner.read().aside.len()
    }

    /// Whether `segment` has a record that was quarantined.
    pub fn has_quarantined(&self, segment: &Segment) -> bool {
        let inner = self.inner.read();
        inner
            .aside
            .values()
            .any(|place| place.segment == segment.sequence)
    }
}

impl Inner {
    fn is_flushed(&self, place: &RecordLocation) -> bool {
        self.segments
            .get(&place.segment)
            .is_some_and(|segment| place.layout().end() <= segment.flushed())
    }

    /// Lowers the counts of the segments by the records at these locations.
    fn no_longer_live(&self, gone: &[RecordLocation]) -> Vec<Removed> {
        let mut removed: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        for place in gone {
            self.segments[&place.segment].remove_live(place.layout());
            removed
                .entry(place.segment)
                .or_default()
                .push(place.position_units);
        }
        removed
            .into_iter()
            .map(|(sequence, mut positions)| {
                positions.sort_unstable();
                Removed {
                    segment: Arc::clone(&self.segments[&sequence]),
                    positions,
                }
            })
            .collect()
    }
}
