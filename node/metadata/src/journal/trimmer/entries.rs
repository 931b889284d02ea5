//! Reads the rows and acts of the journal in their common order, and bounds the work of a step.

use std::collections::BTreeSet;

use quorumfs_proto::journal::Moment;

use crate::fault::StorageFault;
use crate::journal::segments::segment_keys;
use crate::journal::tables::{ActRow, ActorKey, EventRow, JournalActs, JournalRows, SEGMENT_ENTRIES};
use crate::journal::topics::Topic;
use crate::simulation::step_limit;
use crate::store::overlay::{Direction, KeyRange, parse_key};
use crate::tables::{Rows, decode};
use crate::view::View;

/// The bytes that one step reads: a few milliseconds of work.
const READ_BYTES_MAX: u64 = if cfg!(test) { 1 << 10 } else { 256 << 10 };
/// The rows that one step writes. Each may be on a page of its own, and all must fit the reserve of a full
/// disk.
pub(super) const WORK_MAX: usize = if cfg!(test) { 32 } else { 512 };
/// Reading the other rows of a segment takes about as long as writing this many.
const SEGMENT_WORK: usize = 8;
/// This many further events of a row count as one row, which bounds the size of a step in the log.
const EVENTS_PER_ROW: usize = 8;
/// A row counts once more for each of this many bytes.
const PAGE_BYTES: u64 = 4096;

/// What one log entry has in the journal.
pub(super) struct Entry {
    pub(super) index: u64,
    /// The length of the stored value.
    pub(super) bytes: u64,
    pub(super) content: Content,
}

pub(super) enum Content {
    Events(EventRow),
    Act(ActRow),
}

impl Entry {
    pub(super) fn moment(&self) -> Moment {
        let time = match &self.content {
            Content::Events(row) => row.time,
            Content::Act(act) => act.time,
        };
        Moment {
            index: self.index,
            time,
        }
    }

    pub(super) fn observed_s(&self) -> i64 {
        match &self.content {
            Content::Events(row) => row.observed_s,
            Content::Act(act) => act.observed_s,
        }
    }

    pub(super) fn actors(&self) -> &[ActorKey] {
        match &self.content {
            Content::Events(row) => &row.actors,
            Content::Act(act) => std::slice::from_ref(&act.actor),
        }
    }
}

/// Returns the entry with this log index.
pub(super) fn entry_at(view: &View, index: u64) -> Result<Option<Entry>, StorageFault> {
    let range = || KeyRange::prefix(&index);
    let row = scan::<JournalRows>(view, range(), Content::Events)?.next();
    match row {
        Some(row) => row.map(Some),
        None => scan::<JournalActs>(view, range(), Content::Act)?
            .next()
            .transpose(),
    }
}

/// Returns as many of the entries after the log index `after` as one step reads, and whether that is all.
pub(super) fn entries_after(view: &View, after: u64) -> Result<(Vec<Entry>, bool), StorageFault> {
    let range = || KeyRange::ALL.after(&after);
    let mut rows = scan::<JournalRows>(view, range(), Content::Events)?;
    let mut acts = scan::<JournalActs>(view, range(), Content::Act)?;
    let mut row = rows.next().transpose()?;
    let mut act = acts.next().transpose()?;
    let mut entries = Vec::new();
    let mut bytes = 0;
    while bytes < READ_BYTES_MAX {
        let act_index = act.as_ref().map_or(u64::MAX, |act| act.index);
        let next = if row.as_ref().is_some_and(|row| row.index < act_index) {
            std::mem::replace(&mut row, rows.next().transpose()?)
        } else {
            std::mem::replace(&mut act, acts.next().transpose()?)
        };
        let Some(next) = next else { break };
        bytes += next.bytes;
        entries.push(next);
    }
    Ok((entries, row.is_none() && act.is_none()))
}

fn scan<R: Rows<Key = u64>>(
    view: &View,
    range: KeyRange,
    content: fn(R::Value) -> Content,
) -> Result<impl Iterator<Item = Result<Entry, StorageFault>>, StorageFault> {
    view.layers
        .scan_with(R::TABLE, range, Direction::Up, move |key, value| {
            Ok(Entry {
                index: parse_key::<R>(key)?,
                bytes: value.len() as u64,
                content: content(decode(value)?),
            })
        })
}

/// The work that a step causes in `apply`.
#[derive(Default)]
pub(super) struct Work {
    rows: usize,
    entries: BTreeSet<u64>,
    further_events: usize,
    segments: BTreeSet<u64>,
    /// The rows of `journal_segments` that may go.
    listings: BTreeSet<(Topic, u64)>,
}

impl Work {
    /// Counts a change of the entry `index`, which is, or resembles, `like`.
    pub(super) fn add(&mut self, index: u64, like: &Entry) {
        if !self.entries.insert(index) {
            self.further_events += 1;
            return;
        }
        let segment = index / SEGMENT_ENTRIES;
        self.rows += like.actors().len() + (like.bytes / PAGE_BYTES) as usize;
        if let Content::Events(row) = &like.content {
            self.segments.insert(segment);
            self.listings.extend(segment_keys(index, row));
        }
    }

    /// Whether the step should take on no further entry.
    pub(super) fn is_enough(&self) -> bool {
        let rows = self.rows + self.further_events / EVENTS_PER_ROW;
        rows + self.listings.len() + self.segments.len() * SEGMENT_WORK >= step_limit(WORK_MAX, 32)
    }
}
