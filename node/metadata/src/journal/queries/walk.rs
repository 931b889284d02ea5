//! Visits the segments of several sources in the order of a query, each segment once.

use std::collections::BTreeMap;
use std::ops::Range;

use quorumfs_proto::journal::Order;

use super::sources::{entries_of, keys_of};
use crate::fault::StorageFault;
use crate::journal::tables::{EntryBits, JournalActs, JournalSegments, SEGMENT_ENTRIES};
use crate::journal::topics::Topic;
use crate::store::overlay::KeyRange;
use crate::tables::{RowOf, Rows};
use crate::view::View;

/// Where a search looks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Events(Topic),
    Acts,
}

/// A log entry that has a row, unless that has been trimmed.
#[derive(Clone, Copy)]
pub(super) enum Entry {
    Events(u64),
    Act(u64),
}

impl Entry {
    pub(super) fn index(self) -> u64 {
        let (Entry::Events(index) | Entry::Act(index)) = self;
        index
    }
}

/// The part of one segment that a search has to read.
pub(super) struct Segment {
    /// In the order of the query. Trimming may have left none.
    pub(super) entries: Vec<Entry>,
    /// The searched index at which the query leaves the segment.
    pub(super) last_index: u64,
    /// The number of lookups that it has taken.
    pub(super) seeks: usize,
}

pub(super) struct Walk<'a> {
    view: &'a View,
    order: Order,
    /// The log indexes that are searched.
    indexes: Range<u64>,
    /// The next segment of each source, with its entries of events there and the indexes that it has left.
    heads: BTreeMap<(u64, Source), (EntryBits, Range<u64>)>,
}

impl<'a> Walk<'a> {
    pub(super) fn new(view: &'a View, order: Order, indexes: Range<u64>) -> Walk<'a> {
        Walk {
            view,
            order,
            indexes,
            heads: BTreeMap::new(),
        }
    }

    /// Adds the segments that `source` has within `indexes`.
    pub(super) fn add(&mut self, source: Source, indexes: Range<u64>) -> Result<(), StorageFault> {
        let indexes = self.searched(indexes);
        if indexes.is_empty() {
            return Ok(());
        }
        let next = match source {
            Source::Events(topic) => {
                let range = KeyRange::ALL
                    .starting_at(&(topic, indexes.start / SEGMENT_ENTRIES))
                    .before(&(topic, indexes.end.div_ceil(SEGMENT_ENTRIES)));
                self.nearest::<JournalSegments>(range)?
                    .map(|((_, segment), entries)| (segment, entries))
            }
            Source::Acts => {
                let act = self.nearest::<JournalActs>(keys_of(&indexes))?;
                act.map(|(index, _)| (index / SEGMENT_ENTRIES, 0))
            }
        };
        if let Some((segment, entries)) = next {
            self.heads.insert((segment, source), (entries, indexes));
        }
        Ok(())
    }

    pub(super) fn next_segment(&mut self) -> Result<Option<Segment>, StorageFault> {
        let head = match self.order {
            Order::OldestFirst => self.heads.first_key_value(),
            Order::NewestFirst => self.heads.last_key_value(),
        };
        let Some((&(segment, _), _)) = head else {
            return Ok(None);
        };
        let whole = entries_of(segment);
        let due = Vec::from_iter(self.heads.extract_if(.., |(next, _), _| *next == segment));
        let indexes = self.searched(whole.clone());
        let mut entries = Vec::new();
        if due.iter().any(|((_, source), _)| *source == Source::Acts) {
            let acts = self
                .view
                .collect_keys::<JournalActs>(keys_of(&indexes), usize::MAX)?;
            entries.extend(acts.into_iter().map(Entry::Act));
        }
        let listed: EntryBits = due.iter().fold(0, |all, (_, (own, _))| all | *own);
        let rows = self.view.rows_among(indexes.clone(), listed)?;
        entries.extend(rows.into_iter().map(Entry::Events));
        entries.sort_unstable_by_key(|entry| entry.index());
        let seeks = due.len() + 1;
        for ((_, source), (_, left)) in due {
            match self.order {
                Order::OldestFirst => self.add(source, whole.end..left.end)?,
                Order::NewestFirst => self.add(source, left.start..whole.start)?,
            }
        }
        let last_index = match self.order {
            Order::OldestFirst => indexes.end - 1,
            Order::NewestFirst => {
                entries.reverse();
                indexes.start
            }
        };
        Ok(Some(Segment {
            entries,
            last_index,
            seeks,
        }))
    }

    fn searched(&self, indexes: Range<u64>) -> Range<u64> {
        indexes.start.max(self.indexes.start)..indexes.end.min(self.indexes.end)
    }

    fn nearest<R: Rows>(&self, range: KeyRange) -> Result<Option<RowOf<R>>, StorageFault> {
        match self.order {
            Order::OldestFirst => self.view.layers.first::<R>(range),
            Order::NewestFirst => self.view.layers.last::<R>(range),
        }
    }
}
