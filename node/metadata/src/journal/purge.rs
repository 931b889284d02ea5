//! Purges of the journal. A purge is on record, and hides its names, until the leader has erased them.
//!
//! It covers the same names as in snapshots: those at or below its path, also from before a parent was
//! renamed. Other names of the same files stay.
//!
//! Invariant: a purge concerns only the entries before it.

use std::collections::BTreeSet;

use quorumfs_proto::journal::{Change, EventKind, Location};
use quorumfs_proto::omission::OMISSIONS_MAX;
use quorumfs_proto::{FsError, InodeNumber, Name};
use serde::{Deserialize, Serialize};

use super::tables::{EventRow, JournalStart, RecordedDirectory};
use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::store::overlay::KeyRange;
use crate::tables::{DirentKey, Dirents, Rows, rows_of_meta};
use crate::view::View;

rows_of_meta! {
    /// The purges whose names have yet to be erased from the journal, by their log index.
    UnerasedPurges(b"journal_purge", u64, PurgedPath),
}

/// The names that one purge covers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PurgedPath {
    path: Vec<Name>,
    /// The directories along the path, each with the number of names that lead to it.
    parents: BTreeSet<(InodeNumber, u32)>,
}

impl PurgedPath {
    /// Whether the last of `entries` is at or below the path. They lead down from the root.
    fn covers(&self, entries: &[Entry<'_>]) -> bool {
        entries.iter().enumerate().any(|(start, entry)| {
            let depths = self.parents.range((entry.parent, 0)..=(entry.parent, u32::MAX));
            let mut rests = depths.filter_map(|(_, depth)| self.path.get(*depth as usize..));
            rests.any(|rest| begins_with(&entries[start..], rest))
        })
    }
}

/// A name, and the recorded directory above it.
struct Entry<'a> {
    parent: InodeNumber,
    name: &'a Name,
    follows_omission: bool,
}

/// Names that were left out may be the purged ones, so they match.
fn begins_with(entries: &[Entry<'_>], names: &[Name]) -> bool {
    for (entry, name) in entries.iter().zip(names) {
        if entry.follows_omission {
            return true;
        }
        if entry.name != name {
            return false;
        }
    }
    entries.len() >= names.len()
}

/// Returns the entries from the root down to `location`.
fn entries_to<'a>(directories: &'a [RecordedDirectory], location: &'a Location) -> Vec<Entry<'a>> {
    let mut entries = Vec::new();
    let mut name = location.name.as_ref();
    let mut follows_omission = false;
    for directory in ancestry(directories, location.directory) {
        entries.extend(name.map(|name| Entry {
            parent: directory.inode,
            name,
            follows_omission,
        }));
        name = directory.entry.as_ref().map(|(_, name)| name);
        follows_omission = directory.follows_omission;
    }
    entries.reverse();
    entries
}

/// Returns the directory at `position` and its recorded ancestors, innermost first.
pub(super) fn ancestry(
    directories: &[RecordedDirectory],
    position: u32,
) -> impl Iterator<Item = &RecordedDirectory> {
    let at = move |position: u32| directories.get(position as usize);
    std::iter::successors(at(position), move |child| at(child.entry.as_ref()?.0)).take(directories.len())
}

/// The purges whose names may still be in the journal, oldest first.
pub(crate) struct JournalPurges(Vec<(u64, PurgedPath)>);

impl JournalPurges {
    /// Returns the log index of the last one.
    pub(crate) fn newest(&self) -> Option<u64> {
        self.0.last().map(|(index, _)| *index)
    }

    fn after(&self, index: u64) -> &[(u64, PurgedPath)] {
        &self.0[self.0.partition_point(|(purge, _)| *purge <= index)..]
    }

    /// Whether a name in the row of the entry `index` is purged.
    pub(crate) fn hides(&self, index: u64, directories: &[RecordedDirectory], location: &Location) -> bool {
        let purges = self.after(index);
        if purges.is_empty() {
            return false;
        }
        let entries = entries_to(directories, location);
        purges.iter().any(|(_, purged)| purged.covers(&entries))
    }

    /// Whether the path of the act of the entry `index` is purged.
    pub(crate) fn hides_path(&self, index: u64, path: &[Name]) -> bool {
        let mut purges = self.after(index).iter();
        purges.any(|(_, purged)| path.starts_with(&purged.path))
    }

    /// Returns how many of the directories of a gap are not purged. `index` is its first entry.
    pub(crate) fn visible_levels(&self, index: u64, directories: &[RecordedDirectory]) -> usize {
        let is_hidden = |directory: &u32| {
            let location = Location {
                directory: *directory,
                name: None,
            };
            self.hides(index, directories, &location)
        };
        let hidden = (0..directories.len() as u32).find(is_hidden);
        hidden.map_or(directories.len(), |level| level as usize)
    }

    /// Removes the purged names from the events of the entry `index`, but not from its list of directories.
    /// A rename with one purged side becomes a creation or a removal. Returns whether there were any.
    pub(crate) fn erase_from(&self, index: u64, row: &mut EventRow) -> bool {
        let hides = |location: &Location| self.hides(index, &row.directories, location);
        let mut has_changed = false;
        row.events.retain_mut(|(_, change): &mut (u16, Change)| {
            let hides_location = hides(&change.location);
            let hides_origin = change.from.as_ref().is_some_and(hides);
            if !hides_location && !hides_origin {
                return true;
            }
            has_changed = true;
            match change.from.take() {
                Some(_) if !hides_location => change.kind = EventKind::Created,
                Some(from) if !hides_origin => {
                    change.kind = EventKind::Removed;
                    change.location = from;
                    change.replaced = None;
                }
                _ => return false,
            }
            true
        });
        has_changed
    }
}

fn all_purges() -> KeyRange {
    KeyRange::prefix(<UnerasedPurges as Rows>::PREFIX)
}

impl View {
    /// Returns the purges that the readers of the journal must apply.
    pub(crate) fn journal_purges(&self) -> Result<JournalPurges, StorageFault> {
        let purges = self.collect::<UnerasedPurges>(all_purges(), usize::MAX)?;
        Ok(JournalPurges(purges))
    }

    /// Whether the names of a purge have yet to be erased from the journal.
    pub(crate) fn is_purging_journal(&self) -> Result<bool, StorageFault> {
        Ok(!self.collect_keys::<UnerasedPurges>(all_purges(), 1)?.is_empty())
    }
}

impl RowWriter {
    /// Hides `path` in the journal, if there is one. `places` are the directories that have its last name in
    /// snapshots. A rejection changes nothing.
    pub(crate) fn purge_journal(&mut self, path: &[Name], places: &[InodeNumber]) -> Result<(), Failure> {
        if !self.contains::<JournalStart>(&())? {
            return Ok(());
        }
        let unerased = self.collect_keys::<UnerasedPurges>(all_purges(), OMISSIONS_MAX)?;
        if unerased.len() == OMISSIONS_MAX {
            return Err(FsError::TooManyLinks.into());
        }
        let last = path.len().saturating_sub(1) as u32;
        let mut parents = BTreeSet::from_iter(places.iter().map(|place| (*place, last)));
        let mut directory = InodeNumber::ROOT;
        for (depth, name) in (0..).zip(path) {
            parents.insert((directory, depth));
            let originals = self.summary.scopes.former_roots(directory);
            parents.extend(originals.iter().map(|(root, _)| (*root, depth)));
            match self.get::<Dirents>(&DirentKey::new(directory, name))? {
                Some(entry) => directory = entry.inode,
                None => break,
            }
        }
        let index = self.index;
        let path = path.to_vec();
        self.put::<UnerasedPurges>(&index, &PurgedPath { path, parents });
        Ok(())
    }

    /// Forgets the purges up to the log index `through`, whose names have been erased.
    pub(super) fn forget_purges(&mut self, through: u64) -> Result<(), StorageFault> {
        for index in self.collect_keys::<UnerasedPurges>(all_purges(), usize::MAX)? {
            if index <= through {
                self.remove::<UnerasedPurges>(&index);
            }
        }
        Ok(())
    }
}
