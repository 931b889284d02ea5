//! The index: where each chunk is stored. It is a cache of what the segments contain.
//!
//! It is sorted, because recovery walks it in order.
//!
//! A replica that failed its check is quarantined: it is not served and does not count as held, but its
//! record stays in place, because the disk may read it again later.
//!
//! Invariants: a segment's count of live records is the number of locations in it, quarantined or not; both
//! change under the same lock. The segment of every location is in `segments`.
//!
//! This module does no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::RwLock;
use quorumfs_proto::ChunkId;

use super::places::{Places, RecordLocation, Row};
use super::record::Entry;
use super::segment::Segment;

/// Approximate memory use of a segment, with its path.
const SEGMENT_BYTES: u64 = 300;

/// Records of one segment that are no longer live.
#[derive(Debug)]
pub struct Removed {
    pub segment: Arc<Segment>,
    /// The positions of the records, in units.
    pub positions: Vec<u32>,
}

#[derive(Debug, Default)]
struct Inner {
    places: Places,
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
    /// Adds live records that the opening of the store has found, in any order. If a chunk has several
    /// records, the one that was written last counts; the others are returned.
    pub fn add_found(&self, mut rows: Vec<Row>) -> Vec<Removed> {
        rows.sort_unstable();
        let inner = &mut *self.inner.write();
        let mut superseded = Vec::new();
        inner.places.update(rows, |place, other| {
            inner.segments[&place.segment].add_live(place.layout());
            let older = other.map(|other| other.min(place));
            inner.payload_bytes += u64::from(place.length);
            inner.payload_bytes -= older.map_or(0, |older| u64::from(older.length));
            superseded.extend(older);
            other.max(Some(place))
        });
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
        let place = inner.places.get(id)?;
        let segment = inner.segments.get(&place.segment)?;
        Some((place, Arc::clone(segment)))
    }

    /// Whether `id` has a record, durable or not.
    pub fn contains(&self, id: ChunkId) -> bool {
        self.inner.read().places.get(id).is_some()
    }

    /// Whether the record of `id` is known to be on disk.
    pub fn holds_durably(&self, id: ChunkId) -> bool {
        let inner = self.inner.read();
        inner.places.get(id).is_some_and(|place| inner.is_flushed(&place))
    }

    /// Returns up to `max` chunks with ids above `after`, ascending.
    pub fn rows_after(&self, after: Option<ChunkId>, max: usize) -> Vec<Row> {
        self.inner.read().places.rows_after(after).take(max).collect()
    }

    /// Returns the number of chunks and the bytes of their payloads.
    pub fn counts(&self) -> (u64, u64) {
        let inner = self.inner.read();
        (inner.places.count(), inner.payload_bytes)
    }

    /// Returns the bytes of all payloads that were inserted or removed.
    pub fn turnover_bytes(&self) -> u64 {
        self.inner.read().turnover_bytes
    }

    /// Returns the index's approximate memory use, in bytes.
    pub fn resident_bytes(&self) -> u64 {
        let inner = self.inner.read();
        inner.places.resident_bytes() + inner.segments.len() as u64 * SEGMENT_BYTES
    }

    /// Adds `segment`, which takes records from now on.
    pub fn add_segment(&self, segment: Arc<Segment>) {
        self.inner.write().segments.insert(segment.sequence, segment);
    }

    /// Returns the segments, oldest first.
    pub fn segments(&self) -> Vec<Arc<Segment>> {
        self.inner.read().segments.values().cloned().collect()
    }

    /// Whether the store has no segments.
    pub fn is_empty(&self) -> bool {
        self.inner.read().segments.is_empty()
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
            .set(entry.id, Some(RecordLocation::new(segment.sequence, entry)));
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
        if inner.places.get(entry.id) == Some(old) {
            inner
                .places
                .set(entry.id, Some(RecordLocation::new(to.sequence, copy)));
            to.add_live(copy.layout());
            from.remove_live(entry.layout());
        }
    }

    /// Removes chunks, including their quarantined replicas.
    pub fn remove(&self, ids: &[ChunkId]) -> Vec<Removed> {
        let mut ids = ids.to_vec();
        ids.sort_unstable();
        let inner = &mut *self.inner.write();
        let mut gone = Vec::new();
        inner.places.update(ids.iter().map(|id| (*id, id)), |id, place| {
            if let Some(place) = place {
                tracing::debug!(target: "chunks", chunk = %id, "the copy is removed");
                inner.payload_bytes -= u64::from(place.length);
                inner.turnover_bytes += u64::from(place.length);
                gone.push(place);
            }
            gone.extend(inner.aside.remove(id));
            None
        });
        inner.no_longer_live(&gone)
    }

    /// Removes the chunks that are not known to be on disk.
    pub fn remove_unflushed(&self) {
        let inner = self.inner.read();
        let unflushed = inner
            .places
            .rows_after(None)
            .filter(|(_, place)| !inner.is_flushed(place));
        let ids = Vec::from_iter(unflushed.map(|(id, _)| id));
        drop(inner);
        self.remove(&ids);
    }

    /// Quarantines the replica of `id` at `place`, which failed verification. Returns the record of an older
    /// bad replica to free, which this one, verified on its arrival, has replaced.
    pub fn quarantine(&self, id: ChunkId, place: RecordLocation) -> Vec<Removed> {
        let mut inner = self.inner.write();
        if inner.places.get(id) != Some(place) {
            return Vec::new();
        }
        inner.places.set(id, None);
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
        if inner.places.get(id).is_some() {
            return false;
        }
        let Some(place) = inner.aside.remove(&id) else {
            return false;
        };
        inner.places.set(id, Some(place));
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
