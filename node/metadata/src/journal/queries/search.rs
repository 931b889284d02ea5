//! Fills one page of the journal with bounded work.
//!
//! Invariants:
//! - A page has all selected events and acts after the query's position, up to and including its own `next`.
//!   That is never beyond the view's index, so a follower neither misses nor repeats any.
//! - A page that is not the last has advanced.
//! - Purged names are removed before anything is matched, so that they cannot be guessed either.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::ControlFlow::{self, Break, Continue};
use std::ops::Range;

use quorumfs_proto::journal::{JournalPage, JournalQuery, Order, PAGE_EVENTS_MAX, Position};
use quorumfs_proto::{InodeNumber, Timestamp};

use super::page::{PageBuilder, named_actor};
use super::target::{Target, is_directory};
use super::walk::{Entry, Source, Walk};
use crate::fault::StorageFault;
use crate::journal::gaps::ANY_ACTOR;
use crate::journal::purge::JournalPurges;
use crate::journal::segments::is_naming;
use crate::journal::tables::{ActorKey, GapRow, JournalActs, JournalGaps, JournalRows, JournalStart};
use crate::journal::topics::Topic;
use crate::view::View;

/// The work after which a search stops. A unit is the decoding of one event or directory, about 0.3 µs.
const WORK_MAX: usize = if cfg!(test) { 2000 } else { 65_536 };
/// The work of finding a row, and of beginning a scan.
const LOOKUP_WORK: usize = 8;
const SEEK_WORK: usize = 16;
/// The bytes of ACLs that count as one unit.
const WORK_BYTES: usize = 256;

/// Whether the search goes on, or else the position that it has come to.
type Progress = Result<ControlFlow<Position>, StorageFault>;

impl View {
    /// Executes [`quorumfs_proto::Query::Journal`].
    pub(crate) fn journal_page(&self, query: &JournalQuery) -> Result<Box<JournalPage>, StorageFault> {
        let applied = self.index();
        let Some(start) = self.get::<JournalStart>(&())? else {
            return Ok(Box::new(JournalPage {
                next: end_of(query, applied),
                is_end: true,
                applied,
                ..JournalPage::default()
            }));
        };
        let gaps: Vec<_> = self.layers.all::<JournalGaps, _>()?;
        let gaps_end = gaps.iter().map(|(_, gap)| gap.last.index + 1).max();
        let mut search = Search {
            view: self,
            query,
            target: Target::resolve(self, &query.path)?,
            purges: self.journal_purges()?,
            page: PageBuilder::new(self, query.events_max.clamp(1, PAGE_EVENTS_MAX)),
            selected: BTreeMap::new(),
            work: 0,
        };
        let stop = search.run(gaps_end.unwrap_or(0))?.break_value();
        let next = stop.unwrap_or(end_of(query, applied));
        for ((actor, _), gap) in gaps {
            search.visit_gap(actor, gap, next)?;
        }
        let mut page = search.page.finish();
        page.gaps.sort_by_key(|gap| gap.first.index);
        Ok(Box::new(JournalPage {
            next,
            is_end: stop.is_none(),
            complete_after: Some(start),
            applied,
            ..page
        }))
    }
}

struct Search<'a> {
    view: &'a View,
    query: &'a JournalQuery,
    target: Target<'a>,
    purges: JournalPurges,
    page: PageBuilder<'a>,
    /// Whether the query selects each actor that has been looked up.
    selected: BTreeMap<ActorKey, bool>,
    work: usize,
}

impl Search<'_> {
    fn run(&mut self, gaps_end: u64) -> Progress {
        let (view, query) = (self.view, self.query);
        let mut walk = Walk::new(view, query.order, indexes_of(query, view.index()));
        let start = match query.since {
            Some(since) => view.first_index_since(since)?,
            None => 0,
        };
        // The index knows only the recorded name of a file.
        let topics = match query.with_hard_links {
            true => vec![(Topic::Tree(InodeNumber::ROOT), u64::MAX)],
            false => view.topics_for(&self.target, gaps_end)?,
        };
        for (topic, end) in topics {
            walk.add(Source::Events(topic), start..end)?;
        }
        if query.with_acts {
            walk.add(Source::Acts, 0..u64::MAX)?;
        }
        while let Some(segment) = walk.next_segment()? {
            for entry in segment.entries {
                let progress = match entry {
                    Entry::Events(index) => self.visit_row(index)?,
                    Entry::Act(index) => self.visit_act(index)?,
                };
                if progress.is_break() {
                    return Ok(progress);
                }
                self.work += LOOKUP_WORK;
                if self.work >= WORK_MAX {
                    return Ok(Break(past(query.order, entry.index())));
                }
            }
            self.work += segment.seeks * SEEK_WORK;
            if self.work >= WORK_MAX {
                return Ok(Break(past(query.order, segment.last_index)));
            }
        }
        Ok(Continue(()))
    }

    fn visit_row(&mut self, index: u64) -> Progress {
        let Some(mut row) = self.view.get::<JournalRows>(&index)? else {
            return Ok(Continue(()));
        };
        let acls = row
            .directories
            .iter()
            .filter_map(|directory| directory.acl.as_ref());
        self.work += acls.map(|acl| acl.len() / WORK_BYTES).sum::<usize>();
        self.work += row.events.len() + row.directories.len();
        if !self.is_recent(row.time) {
            return Ok(Continue(()));
        }
        self.purges.erase_from(index, &mut row);
        if self.query.order == Order::NewestFirst {
            row.events.reverse();
        }
        let relations = self.target.relations(&row.directories);
        let query = self.query;
        for (number, change) in &row.events {
            let position = Position {
                index,
                number: *number,
            };
            let has_kind = query.kinds.is_empty() || query.kinds.contains(&change.kind);
            if !has_kind || !self.is_ahead(position) {
                continue;
            }
            let is_match = self.target.matches(change, &relations);
            let may_relocate = query.with_hard_links
                && !is_naming(change.kind)
                && !is_directory(&change.subject)
                && !self.target.has_location_of(change, &relations);
            if !is_match && !may_relocate {
                continue;
            }
            let Some(&actor) = row.actors.get(change.actor as usize) else {
                return Err(StorageFault::inconsistent(format!(
                    "the row {index} of the journal lacks an actor"
                )));
            };
            if !self.selects(actor)? {
                continue;
            }
            let mut lookups = 0;
            let relocated = match may_relocate {
                true => self
                    .view
                    .relocate(&self.target, index, change, &row.directories, &mut lookups)?,
                false => None,
            };
            self.work += lookups * LOOKUP_WORK;
            if let Some(other) = relocated {
                self.page
                    .add_event(position, row.time, &other.directories, actor, &other.change)?;
                self.page.mark_relocated(position);
            } else if is_match {
                self.page
                    .add_event(position, row.time, &row.directories, actor, change)?;
            }
            if self.page.is_full() || (may_relocate && self.work >= WORK_MAX) {
                return Ok(Break(position));
            }
        }
        Ok(Continue(()))
    }

    fn visit_act(&mut self, index: u64) -> Progress {
        let Some(row) = self.view.get::<JournalActs>(&index)? else {
            return Ok(Continue(()));
        };
        let position = Position { index, number: 0 };
        let is_shown = match &row.act.path {
            Some(path) => path.starts_with(&self.query.path) && !self.purges.hides_path(index, path),
            None => self.query.path.is_empty(),
        };
        if is_shown && self.is_ahead(position) && self.is_recent(row.time) && self.selects(row.actor)? {
            self.page.add_act(position, row)?;
            if self.page.is_full() {
                return Ok(Break(position));
            }
        }
        Ok(Continue(()))
    }

    /// Lists `gap` if it may have selected events up to `next`.
    fn visit_gap(&mut self, actor: ActorKey, mut gap: GapRow, next: Position) -> Result<(), StorageFault> {
        let order = self.query.order;
        let (near, far) = match order {
            Order::OldestFirst => (gap.first, gap.last),
            Order::NewestFirst => (gap.last, gap.first),
        };
        let is_reached = compare(order, near.index, next.index).is_le();
        let is_recent = self.is_recent(near.time) || self.is_recent(far.time);
        if !is_reached || !is_recent || !self.is_ahead(past(order, far.index)) {
            return Ok(());
        }
        let levels = self.purges.visible_levels(gap.first.index, &gap.directories);
        gap.directories.truncate(levels.max(1));
        if self.target.overlaps(&gap.directories) && (actor == ANY_ACTOR || self.selects(actor)?) {
            self.page.add_gap(actor, &gap)?;
        }
        Ok(())
    }

    fn is_ahead(&self, position: Position) -> bool {
        let JournalQuery { order, beyond, .. } = *self.query;
        beyond.is_none_or(|beyond| compare(order, position, beyond).is_gt())
    }

    fn is_recent(&self, time: Timestamp) -> bool {
        self.query.since.is_none_or(|since| time >= since)
    }

    fn selects(&mut self, actor: ActorKey) -> Result<bool, StorageFault> {
        let Some(name) = &self.query.actor else {
            return Ok(true);
        };
        if let Some(known) = self.selected.get(&actor) {
            return Ok(*known);
        }
        self.work += LOOKUP_WORK;
        let is_selected = named_actor(self.view, actor)?.is_called(name);
        self.selected.insert(actor, is_selected);
        Ok(is_selected)
    }
}

/// Compares in the direction of `order`.
fn compare<T: Ord>(order: Order, one: T, other: T) -> Ordering {
    match order {
        Order::OldestFirst => one.cmp(&other),
        Order::NewestFirst => other.cmp(&one),
    }
}

/// Returns the position beyond which the entry `index` has no event.
fn past(order: Order, index: u64) -> Position {
    let number = match order {
        Order::OldestFirst => u16::MAX,
        Order::NewestFirst => 0,
    };
    Position { index, number }
}

/// Returns the entries that can have events beyond the query's position.
fn indexes_of(query: &JournalQuery, applied: u64) -> Range<u64> {
    let end = applied + 1;
    let Some(beyond) = query.beyond else {
        return 0..end;
    };
    let is_done = beyond == past(query.order, beyond.index);
    match query.order {
        Order::OldestFirst => beyond.index.saturating_add(is_done.into())..end,
        Order::NewestFirst => 0..beyond.index.saturating_add((!is_done).into()).min(end),
    }
}

/// Returns the `next` of the last page.
fn end_of(query: &JournalQuery, applied: u64) -> Position {
    match query.order {
        Order::OldestFirst => past(query.order, applied).max(query.beyond.unwrap_or_default()),
        Order::NewestFirst => Position::default(),
    }
}
