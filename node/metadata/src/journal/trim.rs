//! Applies [`crate::LogBody::TrimJournal`]. The leader's [`crate::JournalTrimmer`] plans the steps.
//!
//! Invariants:
//! - A step names the entries that it changes, so its work is bounded by its size. Repeating it has no
//!   effect.
//! - An event that stays keeps its position.
//! - A row lists only the directories and actors of its remaining events.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::journal::{GapCause, Moment, Position};
use quorumfs_proto::{AclKind, InodeNumber, level};

use super::segments::segment_keys;
use super::steps::TrimStep;
use super::tables::{
    ActorKey, EventRow, GapRow, JournalActors, JournalActs, JournalGaps, JournalRows, JournalSegments,
    JournalStart, RecordedDirectory, SEGMENT_ENTRIES,
};
use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::store::overlay::KeyRange;
use crate::tables::Xattrs;

/// Maximum number of rows, and of acts, that a step reads to see whether an actor has been named again.
const RECHECKED_MAX: usize = 4096;

impl EventRow {
    /// Removes the directories and actors to which no event refers.
    fn compact(&mut self) {
        let mut directories = BTreeSet::new();
        let mut actors = BTreeSet::new();
        for (_, change) in &self.events {
            actors.insert(change.actor);
            for location in change.from.iter().chain([&change.location]) {
                let mut next = Some(location.directory);
                while let Some(position) = next.filter(|position| directories.insert(*position)) {
                    let directory = self.directories.get(position as usize);
                    next = directory.and_then(|directory| Some(directory.entry.as_ref()?.0));
                }
            }
        }
        let move_directory = keep_only(&mut self.directories, directories);
        let move_actor = keep_only(&mut self.actors, actors);
        for directory in &mut self.directories {
            if let Some((parent, _)) = &mut directory.entry {
                move_directory(parent);
            }
        }
        for (_, change) in &mut self.events {
            move_actor(&mut change.actor);
            for location in change.from.iter_mut().chain([&mut change.location]) {
                move_directory(&mut location.directory);
            }
        }
    }
}

/// Keeps the items at the positions `kept`. Returns a function that turns such a position into the new one.
fn keep_only<T>(items: &mut Vec<T>, kept: BTreeSet<u32>) -> impl Fn(&mut u32) + use<T> {
    let mut positions = 0_u32..;
    items.retain(|_| positions.next().is_some_and(|position| kept.contains(&position)));
    let kept = Vec::from_iter(kept);
    move |position: &mut u32| *position = kept.partition_point(|other| *other < *position) as u32
}

impl RowWriter {
    /// Applies [`crate::LogBody::TrimJournal`].
    pub(crate) fn trim_journal(&mut self, step: &TrimStep) -> Result<(), Failure> {
        self.require_level(level::JOURNAL)?;
        let entries = step.entries();
        match step {
            TrimStep::Expire { through, .. } => self.expire_journal(&entries, *through)?,
            TrimStep::Thin { removed, ends } => self.thin_runs(&entries, removed, ends)?,
            TrimStep::Evict(losers) => self.evict_events(&entries, losers)?,
            TrimStep::Erase(_) => self.erase_purged_events(&entries)?,
            TrimStep::EndPurges(through) => self.end_journal_purges(*through)?,
            TrimStep::ForgetActors {
                actors,
                checked_through,
            } => self.forget_actors(actors, *checked_through)?,
        }
        Ok(())
    }

    fn expire_journal(&mut self, entries: &BTreeSet<u64>, through: Moment) -> Result<(), StorageFault> {
        self.edit_event_rows(entries, |_, row| row.events.clear())?;
        for index in entries {
            self.remove_existing::<JournalActs>(index)?;
        }
        for (key, gap) in self.collect::<JournalGaps>(KeyRange::ALL, usize::MAX)? {
            if gap.last.index <= through.index {
                self.remove::<JournalGaps>(&key);
            }
        }
        let start = self.get::<JournalStart>(&())?;
        if start.is_some_and(|start| start.index < through.index) {
            self.put::<JournalStart>(&(), &through);
        }
        Ok(())
    }

    fn thin_runs(
        &mut self,
        entries: &BTreeSet<u64>,
        removed: &[Position],
        ends: &[(Position, Moment)],
    ) -> Result<(), StorageFault> {
        let removed = BTreeSet::from_iter(removed.iter().copied());
        let ends = BTreeMap::from_iter(ends.iter().copied());
        self.edit_event_rows(entries, |index, row| {
            row.events.retain_mut(|(number, change)| {
                let position = Position {
                    index,
                    number: *number,
                };
                change.run_from = ends.get(&position).copied().or(change.run_from);
                !removed.contains(&position)
            });
        })
    }

    fn evict_events(
        &mut self,
        entries: &BTreeSet<u64>,
        losers: &BTreeMap<u64, Vec<ActorKey>>,
    ) -> Result<(), StorageFault> {
        let purges = self.journal_purges()?;
        let mut gaps = Vec::new();
        self.edit_event_rows(entries, |index, row| {
            // A gap must not inherit a purged name.
            purges.erase_from(index, row);
            for actor in losers.get(&index).into_iter().flatten() {
                let gap = GapRow::of_row(index, row, *actor, GapCause::Cap);
                gaps.extend(gap.map(|gap| (*actor, gap)));
                let actors = &row.actors;
                row.events
                    .retain(|(_, change)| actors.get(change.actor as usize) != Some(actor));
            }
        })?;
        for &index in entries {
            let Some(act) = self.get::<JournalActs>(&index)? else {
                continue;
            };
            self.remove::<JournalActs>(&index);
            let time = act.time;
            let gap = GapRow {
                first: Moment { index, time },
                last: Moment { index, time },
                observed_s: act.observed_s,
                directories: vec![self.root_for_gap()?],
                cause: GapCause::Cap,
            };
            gaps.push((act.actor, gap));
        }
        gaps.sort_by_key(|(actor, gap)| (*actor, gap.first.index));
        gaps.dedup_by(|(actor, gap), (earlier_actor, earlier)| {
            let is_same = actor == earlier_actor && earlier.adjoins(gap);
            if is_same {
                earlier.absorb(gap);
            }
            is_same
        });
        gaps.into_iter()
            .try_for_each(|(actor, gap)| self.add_gap(actor, gap))
    }

    /// An act records no directories, so its gap lies in the root.
    fn root_for_gap(&self) -> Result<RecordedDirectory, StorageFault> {
        let inode = InodeNumber::ROOT;
        let root = Failure::split(self.attributes(inode))?
            .map_err(|_| StorageFault::inconsistent("there is no root directory"))?;
        Ok(RecordedDirectory {
            inode,
            entry: None,
            uid: root.uid,
            gid: root.gid,
            mode: root.mode,
            acl: self.get::<Xattrs>(&(inode, AclKind::Access.name()))?,
            follows_omission: false,
        })
    }

    fn erase_purged_events(&mut self, entries: &BTreeSet<u64>) -> Result<(), StorageFault> {
        let purges = self.journal_purges()?;
        self.edit_event_rows(entries, |index, row| _ = purges.erase_from(index, row))?;
        for index in entries {
            let path = self.get::<JournalActs>(index)?.and_then(|row| row.act.path);
            if path.is_some_and(|path| purges.hides_path(*index, &path)) {
                self.remove::<JournalActs>(index);
            }
        }
        Ok(())
    }

    fn end_journal_purges(&mut self, through: u64) -> Result<(), StorageFault> {
        let purges = self.journal_purges()?;
        for (key, mut gap) in self.collect::<JournalGaps>(KeyRange::ALL, usize::MAX)? {
            let levels = purges.visible_levels(gap.first.index, &gap.directories);
            if levels < gap.directories.len() {
                gap.directories.truncate(levels);
                self.put::<JournalGaps>(&key, &gap);
            }
        }
        self.forget_purges(through)
    }

    fn forget_actors(&mut self, actors: &[ActorKey], checked_through: u64) -> Result<(), StorageFault> {
        let later = || KeyRange::ALL.after(&checked_through);
        let rows = self.collect::<JournalRows>(later(), RECHECKED_MAX)?;
        let acts = self.collect::<JournalActs>(later(), RECHECKED_MAX)?;
        if rows.len() == RECHECKED_MAX || acts.len() == RECHECKED_MAX {
            // The leader's next count finds these actors again.
            return Ok(());
        }
        let gaps = self.collect_keys::<JournalGaps>(KeyRange::ALL, usize::MAX)?;
        let mut named = BTreeSet::from_iter(gaps.into_iter().map(|(actor, _)| actor));
        named.extend(rows.into_iter().flat_map(|(_, row)| row.actors));
        named.extend(acts.into_iter().map(|(_, act)| act.actor));
        for actor in actors.iter().filter(|actor| !named.contains(*actor)) {
            self.remove_existing::<JournalActors>(actor)?;
        }
        Ok(())
    }

    /// Changes the events of the rows among `entries`, and then removes what they no longer need.
    fn edit_event_rows(
        &mut self,
        entries: &BTreeSet<u64>,
        mut edit: impl FnMut(u64, &mut EventRow),
    ) -> Result<(), StorageFault> {
        let mut released = BTreeMap::<u64, BTreeSet<_>>::new();
        for index in entries {
            let Some(mut row) = self.get::<JournalRows>(index)? else {
                continue;
            };
            let mut keys = BTreeSet::from_iter(segment_keys(*index, &row));
            edit(*index, &mut row);
            if row.events.is_empty() {
                self.remove::<JournalRows>(index);
            } else {
                row.compact();
                self.put::<JournalRows>(index, &row);
                // Fewer events, and one side of a rename, have no topics that the whole row lacked.
                for key in segment_keys(*index, &row) {
                    keys.remove(&key);
                }
            }
            if !keys.is_empty() {
                released.entry(index / SEGMENT_ENTRIES).or_default().extend(keys);
            }
        }
        for (segment, mut keys) in released {
            let first = segment * SEGMENT_ENTRIES;
            let range = KeyRange::ALL
                .starting_at(&first)
                .before(&(first + SEGMENT_ENTRIES));
            for row in self.layers.scan::<JournalRows>(range)? {
                let (index, row) = row?;
                for key in segment_keys(index, &row) {
                    keys.remove(&key);
                }
                if keys.is_empty() {
                    break;
                }
            }
            for key in keys {
                self.remove::<JournalSegments>(&key);
            }
        }
        Ok(())
    }
}
