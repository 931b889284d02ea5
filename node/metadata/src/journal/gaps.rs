//! Gaps, which stand for the events that the journal had no space for.
//!
//! Invariants:
//! - Merging only widens a gap: its period grows, and its directory moves towards the root.
//! - An actor has at most [`ACTOR_GAPS_MAX`] gaps. Beyond [`GAPS_MAX`], actors without a gap share those of
//!   [`ANY_ACTOR`], so invented user IDs cannot make the table grow.

use quorumfs_proto::journal::{Actor, Door, GapCause, Moment, NamedActor, Origin, Principal};

use super::purge::ancestry;
use super::tables::{ActorKey, EventRow, GapRow, JournalActors, JournalGaps, RecordedDirectory};
use crate::apply::writer::RowWriter;
use crate::fault::StorageFault;
use crate::store::overlay::KeyRange;

/// The key of the gaps that stand for several actors. Every selection of actors must include them.
pub(crate) const ANY_ACTOR: ActorKey = 0;
/// One step of trimming may rewrite all gaps, which must fit the reserve of a full disk.
pub(super) const GAPS_MAX: usize = if cfg!(test) { 12 } else { 512 };
pub(super) const ACTOR_GAPS_MAX: usize = 8;
/// Maximum number of directories in a gap, which bounds its size.
const LEVELS_MAX: usize = 32;
/// Missing events that are at most this far apart share a gap.
const PAUSE_S_MAX: i64 = 600;

impl GapRow {
    /// Returns the gap for the events of `actor` in the row of the entry `index`, if it has any.
    pub(super) fn of_row(index: u64, row: &EventRow, actor: ActorKey, cause: GapCause) -> Option<GapRow> {
        let changes = row.events.iter().map(|(_, change)| change);
        let own = changes.filter(|change| row.actors.get(change.actor as usize) == Some(&actor));
        let locations = own.flat_map(|change| change.from.iter().chain([&change.location]));
        let mut positions = Vec::from_iter(locations.map(|location| location.directory));
        positions.dedup();
        let mut lines = positions.into_iter().map(|at| line_to(&row.directories, at));
        let mut directories = lines.next()?;
        for line in lines {
            keep_common(&mut directories, &line);
        }
        let moment = Moment {
            index,
            time: row.time,
        };
        Some(GapRow {
            first: moment,
            last: moment,
            observed_s: row.observed_s,
            directories,
            cause,
        })
    }

    /// Widens this gap so that it covers `other`. The later of the two gives the cause.
    pub(super) fn absorb(&mut self, other: &GapRow) {
        keep_common(&mut self.directories, &other.directories);
        if other.first.index < self.first.index {
            self.first = other.first;
        }
        if other.last.index > self.last.index {
            self.last = other.last;
            self.cause = other.cause;
        }
        self.observed_s = self.observed_s.max(other.observed_s);
    }

    /// Returns the time between two gaps, which is zero if they overlap.
    fn pause_s(&self, other: &GapRow) -> i64 {
        let between = |earlier: &GapRow, later: &GapRow| {
            let seconds = later.first.time.seconds.saturating_sub(earlier.last.time.seconds);
            (earlier.last.index < later.first.index).then_some(seconds.saturating_abs())
        };
        between(self, other).or(between(other, self)).unwrap_or(0)
    }

    /// Whether one gap describes the two well enough.
    pub(super) fn adjoins(&self, other: &GapRow) -> bool {
        let pause_s = self.pause_s(other);
        self.first.index == other.first.index || (self.cause == other.cause && pause_s <= PAUSE_S_MAX)
    }
}

/// Returns the directories from the root down to the one at `position`, as far as none is left out.
fn line_to(directories: &[RecordedDirectory], position: u32) -> Vec<RecordedDirectory> {
    let upwards = Vec::from_iter(ancestry(directories, position));
    let downwards = upwards.into_iter().rev();
    let known = downwards.take_while(|directory| !directory.follows_omission);
    let mut line = Vec::from_iter(known.take(LEVELS_MAX).cloned());
    for (parent, directory) in (0..).zip(line.iter_mut().skip(1)) {
        if let Some(entry) = &mut directory.entry {
            entry.0 = parent;
        }
    }
    line
}

/// Shortens `line` to the directories that `other` has under the same names. The root always stays.
fn keep_common(line: &mut Vec<RecordedDirectory>, other: &[RecordedDirectory]) {
    let pairs = line.iter().zip(other);
    let common = pairs.take_while(|(one, other)| one.inode == other.inode && one.entry == other.entry);
    let levels = common.count();
    line.truncate(levels.max(1));
}

fn any_actor() -> NamedActor {
    NamedActor {
        actor: Actor {
            principal: Principal::Nobody,
            door: Door::Mount,
            origin: Origin::default(),
        },
        uid: None,
        person: None,
        credential_name: None,
    }
}

impl RowWriter {
    /// Records that the events of `actor` in `row`, which is that of the current entry, are missing.
    pub(crate) fn extend_gap(
        &mut self,
        actor: ActorKey,
        row: &EventRow,
        cause: GapCause,
    ) -> Result<(), StorageFault> {
        match GapRow::of_row(self.index, row, actor, cause) {
            Some(gap) => self.add_gap(actor, gap),
            None => Ok(()),
        }
    }

    /// Stores `gap`, or merges it with the nearest gap of `actor`.
    pub(super) fn add_gap(&mut self, actor: ActorKey, mut gap: GapRow) -> Result<(), StorageFault> {
        let own = self.collect::<JournalGaps>(KeyRange::prefix(&actor), usize::MAX)?;
        let adjoining = own.iter().filter(|(_, other)| gap.adjoins(other));
        let mut merged = Vec::from_iter(adjoining);
        if merged.is_empty() && (own.len() >= ACTOR_GAPS_MAX || !self.has_room_for_gap()?) {
            merged.extend(own.iter().min_by_key(|(_, other)| gap.pause_s(other)));
            if merged.is_empty() && actor != ANY_ACTOR {
                self.put::<JournalActors>(&ANY_ACTOR, &any_actor());
                return self.add_gap(ANY_ACTOR, gap);
            }
        }
        for (key, other) in merged {
            gap.absorb(other);
            self.remove::<JournalGaps>(key);
        }
        self.put::<JournalGaps>(&(actor, gap.first.index), &gap);
        Ok(())
    }

    fn has_room_for_gap(&self) -> Result<bool, StorageFault> {
        Ok(self.collect_keys::<JournalGaps>(KeyRange::ALL, GAPS_MAX)?.len() < GAPS_MAX)
    }
}
