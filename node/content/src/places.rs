//! A sorted map from chunk IDs to the locations of their records, in little memory.
//!
//! The map consists of pages, in which each row stores only how it differs from a prediction: the next ID of
//! the same session, directly behind the previous record, with the same length. The chunks of a large file
//! thus take about a byte each, even if they arrive out of order, and a small file about five. A lookup
//! decodes one page, and never waits for a disk, so any task may call it.
//!
//! Invariant: a page has at least one row, and its key is the ID of the first. The saved index stores rows in
//! this encoding too, so a change needs a new version there.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use quorumfs_proto::{ChunkId, SessionId};

use super::record::{Entry, Layout, UNIT_BYTES};

/// A page is split when it exceeds this. Larger ones save memory, and slow down every access.
const PAGE_ROWS_MAX: usize = 128;
/// The memory of a page beside its rows: its key, its pointer, and the slack of the tree and the allocator.
const PAGE_OVERHEAD_BYTES: usize = 72;
/// A byte from here on stands for as many rows as predicted as its other bits say.
const RUN: u8 = 0x80;
/// A byte from here to [`RUN`] stands for one row that is near the prediction: it skips up to two IDs, and up
/// to [`NEAR_RECORDS`] records of its length in either direction. A lower byte has a bit for each field of
/// one row whose difference from the prediction follows.
const NEAR: u8 = 0x20;
const NEAR_RECORDS: u64 = 16;

/// The location of a chunk's record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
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

pub type Row = (ChunkId, RecordLocation);
/// The session, the counter, the segment, the position and the length of a row.
type Fields = [u64; 5];

fn fields_of((id, place): &Row) -> Fields {
    [
        id.session.0,
        id.counter,
        place.segment.into(),
        place.position_units.into(),
        place.length.into(),
    ]
}

fn row_of([session, counter, segment, position_units, length]: Fields) -> Row {
    let place = RecordLocation {
        segment: segment as u32,
        position_units: position_units as u32,
        length: length as u32,
    };
    let session = SessionId(session);
    (ChunkId { session, counter }, place)
}

/// Returns the prediction for the row after `row`.
fn after(row: &Row) -> Fields {
    let [session, counter, segment, _, length] = fields_of(row);
    [
        session,
        counter.wrapping_add(1),
        segment,
        row.1.layout().end() / UNIT_BYTES,
        length,
    ]
}

/// Returns the units between consecutive records like the `predicted` one.
fn stride_of(predicted: Fields) -> u64 {
    let layout = row_of(predicted).1.layout();
    (layout.end() - layout.position) / UNIT_BYTES
}

/// Returns the row that the byte `tag` stands for, which is at least [`NEAR`].
fn near(mut predicted: Fields, tag: u8) -> Fields {
    let code = u64::from(tag - NEAR);
    let records = (code % (2 * NEAR_RECORDS)).wrapping_sub(NEAR_RECORDS);
    predicted[3] = predicted[3].wrapping_add(records.wrapping_mul(stride_of(predicted)));
    predicted[1] = predicted[1].wrapping_add(code / (2 * NEAR_RECORDS));
    predicted
}

/// Returns the byte that stands for `fields`, if they are near the `predicted` ones.
fn near_tag(predicted: Fields, fields: Fields) -> Option<u8> {
    let units = fields[3].wrapping_sub(predicted[3]).cast_signed();
    let records = NEAR_RECORDS.checked_add_signed(units / stride_of(predicted).cast_signed())?;
    let skipped = fields[1].wrapping_sub(predicted[1]);
    let code = skipped.checked_mul(2 * NEAR_RECORDS)?.checked_add(records)?;
    let tag = NEAR.checked_add(code.try_into().ok()?)?;
    (tag < RUN && near(predicted, tag) == fields).then_some(tag)
}

/// Appends `rows` to `out`. The first is predicted to have the ID `first`.
pub fn encode(first: ChunkId, rows: &[Row], out: &mut Vec<u8>) {
    let mut predicted = fields_of(&(first, RecordLocation::default()));
    let mut run_at = None::<usize>;
    for row in rows {
        let fields = fields_of(row);
        let at = out.len();
        match run_at {
            Some(run_at) if fields == predicted && out[run_at] < u8::MAX => out[run_at] += 1,
            _ if fields == predicted => {
                out.push(RUN + 1);
                run_at = Some(at);
            }
            _ if let Some(tag) = near_tag(predicted, fields) => {
                out.push(tag);
                run_at = None;
            }
            _ => {
                out.push(0);
                for field in (0..fields.len()).filter(|field| fields[*field] != predicted[*field]) {
                    out[at] |= 1 << field;
                    put_difference(fields[field].wrapping_sub(predicted[field]), out);
                }
                run_at = None;
            }
        }
        predicted = after(row);
    }
}

/// Returns the rows that [`encode`] has written.
pub fn decode(first: ChunkId, mut bytes: &[u8]) -> impl Iterator<Item = Row> {
    let mut predicted = fields_of(&(first, RecordLocation::default()));
    let mut run = 0;
    std::iter::from_fn(move || {
        if run == 0 {
            let tag = *bytes.split_off_first()?;
            run = tag.saturating_sub(RUN).max(1);
            match tag {
                RUN.. => {}
                NEAR..RUN => predicted = near(predicted, tag),
                _ => {
                    for field in (0..predicted.len()).filter(|field| tag & (1 << field) != 0) {
                        predicted[field] = predicted[field].wrapping_add(take_difference(&mut bytes)?);
                    }
                }
            }
        }
        run -= 1;
        let row = row_of(predicted);
        predicted = after(&row);
        Some(row)
    })
}

/// Writes a signed number in the zigzag and LEB128 encodings, so that a small one takes a byte.
fn put_difference(difference: u64, out: &mut Vec<u8>) {
    let mut rest = (difference << 1) ^ (difference.cast_signed() >> 63).cast_unsigned();
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

fn take_difference(bytes: &mut &[u8]) -> Option<u64> {
    let mut zigzag = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *bytes.split_off_first()?;
        zigzag |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some((zigzag >> 1) ^ (zigzag & 1).wrapping_neg());
        }
    }
    None
}

#[derive(Debug, Default)]
pub struct Places {
    pages: BTreeMap<ChunkId, Box<[u8]>>,
    count: u64,
    encoded_bytes: usize,
}

impl Places {
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the approximate memory use, in bytes.
    pub fn resident_bytes(&self) -> u64 {
        (self.encoded_bytes + self.pages.len() * PAGE_OVERHEAD_BYTES) as u64
    }

    pub fn get(&self, id: ChunkId) -> Option<RecordLocation> {
        let (first, page) = self.pages.range(..=id).next_back()?;
        let (found, place) = decode(*first, page).find(|(found, _)| *found >= id)?;
        (found == id).then_some(place)
    }

    /// Returns the rows with IDs above `after`, ascending.
    pub fn rows_after(&self, after: Option<ChunkId>) -> impl Iterator<Item = Row> {
        let from = after.and_then(|after| self.pages.range(..=after).next_back());
        let pages = from.map_or_else(|| self.pages.range(..), |(first, _)| self.pages.range(*first..));
        let rows = pages.flat_map(|(first, page)| decode(*first, page));
        rows.skip_while(move |(id, _)| Some(*id) <= after)
    }

    /// Sets or removes the location of `id`, and returns the earlier one.
    pub fn set(&mut self, id: ChunkId, place: Option<RecordLocation>) -> Option<RecordLocation> {
        let mut earlier = None;
        self.update([(id, ())], |(), old| {
            earlier = old;
            place
        });
        earlier
    }

    /// Replaces the location of each ID, if it has any, with the result of `change`. The IDs must ascend, so
    /// that each page is encoded once.
    pub fn update<T>(
        &mut self,
        items: impl IntoIterator<Item = (ChunkId, T)>,
        mut change: impl FnMut(T, Option<RecordLocation>) -> Option<RecordLocation>,
    ) {
        let mut items = items.into_iter().peekable();
        while let Some(&(id, _)) = items.peek() {
            let page = self
                .pages
                .range(..=id)
                .next_back()
                .or(self.pages.first_key_value());
            let first = page.map(|(first, _)| *first);
            let mut rows = self.take(first);
            let next = first.and_then(|first| self.key_after(first));
            while let Some((id, item)) = items.next_if(|(id, _)| next.is_none_or(|next| *id < next)) {
                let at = rows.partition_point(|(found, _)| *found < id);
                let old = rows
                    .get(at)
                    .filter(|(found, _)| *found == id)
                    .map(|(_, place)| *place);
                match (old, change(item, old)) {
                    (Some(_), Some(place)) => rows[at].1 = place,
                    (Some(_), None) => _ = rows.remove(at),
                    (None, Some(place)) => rows.insert(at, (id, place)),
                    (None, None) => {}
                }
            }
            // Deletions must not leave pages whose overhead exceeds their rows.
            if rows.len() < PAGE_ROWS_MAX / 4 {
                rows.extend(self.take(next));
            }
            self.put(&rows);
        }
    }

    fn key_after(&self, key: ChunkId) -> Option<ChunkId> {
        self.pages
            .range((Excluded(key), Unbounded))
            .next()
            .map(|(next, _)| *next)
    }

    /// Removes the page with the key `first`, and returns its rows.
    fn take(&mut self, first: Option<ChunkId>) -> Vec<Row> {
        let mut rows = Vec::with_capacity(PAGE_ROWS_MAX + 1);
        if let Some((first, page)) = first.and_then(|first| self.pages.remove_entry(&first)) {
            rows.extend(decode(first, &page));
            self.count -= rows.len() as u64;
            self.encoded_bytes -= page.len();
        }
        rows
    }

    /// Adds `rows`, between whose IDs the map has none, as pages of equal length.
    fn put(&mut self, rows: &[Row]) {
        let pages = rows.len().div_ceil(PAGE_ROWS_MAX).max(1);
        let mut encoded = Vec::new();
        for rows in rows.chunks(rows.len().div_ceil(pages).max(1)) {
            encoded.clear();
            encode(rows[0].0, rows, &mut encoded);
            self.count += rows.len() as u64;
            self.encoded_bytes += encoded.len();
            self.pages.insert(rows[0].0, encoded[..].into());
        }
    }
}
