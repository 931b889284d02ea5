//! Chooses the parts of the index that a query must read.
//!
//! Invariant: each event that [`Target::matches`] is in an entry of a returned topic. The exception is a
//! file in an earlier directory, if the event that moved or linked it from there is no longer on record.

use std::collections::BTreeSet;
use std::ops::Range;

use quorumfs_proto::journal::{EventKind, LEVELS_MAX};
use quorumfs_proto::{InodeNumber, Timestamp};

use super::target::{Target, is_directory};
use crate::fault::StorageFault;
use crate::journal::segments::bit_of;
use crate::journal::tables::{EntryBits, JournalRows, JournalSegments, SEGMENT_ENTRIES};
use crate::journal::topics::{PERIOD_TICKS, PathDigest, Topic, tick_of};
use crate::store::overlay::KeyRange;
use crate::tables::Inodes;
use crate::view::View;

/// Maximum number of segments that are read to find the earlier directories of a file.
const MOVE_SEGMENTS_MAX: usize = 8;
/// Maximum number of ticks or periods that are looked up for a time. A month has 633 periods.
const TIMES_MAX: usize = 4096;
/// An index beyond all entries.
const NEVER: u64 = u64::MAX;

/// Returns the log indexes of `segment`.
pub(super) fn entries_of(segment: u64) -> Range<u64> {
    let start = segment.saturating_mul(SEGMENT_ENTRIES);
    start..start.saturating_add(SEGMENT_ENTRIES)
}

pub(super) fn keys_of(indexes: &Range<u64>) -> KeyRange {
    KeyRange::ALL.starting_at(&indexes.start).before(&indexes.end)
}

impl View {
    /// Returns those of `indexes`, which lie in one segment, that are among `entries` and may have a row.
    pub(super) fn rows_among(
        &self,
        indexes: Range<u64>,
        entries: EntryBits,
    ) -> Result<Vec<u64>, StorageFault> {
        if entries == EntryBits::MAX {
            return self.collect_keys::<JournalRows>(keys_of(&indexes), usize::MAX);
        }
        Ok(indexes.filter(|index| entries & bit_of(*index) != 0).collect())
    }

    /// Returns the topics that can have events of `target`, each with the index before which it can.
    /// `gaps_end` follows the last entry of all gaps.
    pub(super) fn topics_for(
        &self,
        target: &Target<'_>,
        gaps_end: u64,
    ) -> Result<Vec<(Topic, u64)>, StorageFault> {
        let everything = || vec![(Topic::Tree(InodeNumber::ROOT), NEVER)];
        let Some(&parent) = target.ancestors.last() else {
            return Ok(everything());
        };
        let mut topics = Vec::from_iter(target.ancestors.iter().skip(1).copied().map(Topic::Naming));
        match target.subject {
            Some(subject) if is_directory(&subject) => {
                topics.extend([Topic::Tree(subject.inode), Topic::Naming(subject.inode)]);
            }
            Some(file) => match self.directories_of_file(file.inode, parent)? {
                Some(directories) => topics.extend(directories.into_iter().map(Topic::Files)),
                None => return Ok(everything()),
            },
            None => {}
        }
        let (mut above, mut path) = (PathDigest::ROOT, PathDigest::ROOT);
        let mut named_before = gaps_end;
        // No row has a longer path.
        for name in target.path.iter().take(LEVELS_MAX + 2) {
            (above, path) = (path, path.join(name));
            let naming = KeyRange::prefix(&Topic::NamingAt(path));
            if let Some(((topic, segment), _)) = self.layers.last::<JournalSegments>(naming)? {
                topics.push(topic);
                named_before = named_before.max(entries_of(segment).end);
            }
        }
        topics.push(Topic::TreeAt(path));
        // No file can have had the path since a directory got it, so its busy siblings need not be read.
        let files_end = target
            .subject
            .filter(is_directory)
            .map_or(NEVER, |_| named_before);
        let unbounded = topics.into_iter().map(|topic| (topic, NEVER));
        Ok(unbounded.chain([(Topic::FilesAt(above), files_end)]).collect())
    }

    /// Returns the directories in which `file` has been, or `None` if only a search of all events can tell.
    /// The event of a hard link does not say where the other names are.
    fn directories_of_file(
        &self,
        file: InodeNumber,
        parent: InodeNumber,
    ) -> Result<Option<BTreeSet<InodeNumber>>, StorageFault> {
        let moves = KeyRange::prefix(&Topic::Naming(file));
        let segments = self.collect::<JournalSegments>(moves, MOVE_SEGMENTS_MAX + 1)?;
        let record = self.get::<Inodes>(&file)?;
        if segments.len() > MOVE_SEGMENTS_MAX || record.is_some_and(|record| record.attributes.links > 1) {
            return Ok(None);
        }
        let mut directories = BTreeSet::from([parent]);
        for ((_, segment), entries) in segments {
            for index in self.rows_among(entries_of(segment), entries)? {
                let Some(row) = self.get::<JournalRows>(&index)? else {
                    continue;
                };
                for (_, change) in row
                    .events
                    .iter()
                    .filter(|(_, change)| change.subject.inode == file)
                {
                    if change.kind == EventKind::Linked {
                        return Ok(None);
                    }
                    let locations = change.from.iter().chain([&change.location]);
                    let recorded = locations.filter_map(|at| row.directories.get(at.directory as usize));
                    directories.extend(recorded.map(|directory| directory.inode));
                }
            }
        }
        Ok(Some(directories))
    }

    /// Returns an index before which every row is older than `since`. Bisection would not do, because the
    /// leader's clock may have been set back.
    pub(super) fn first_index_since(&self, since: Timestamp) -> Result<u64, StorageFault> {
        let tick = tick_of(since);
        let next_period = tick / PERIOD_TICKS + 1;
        let soon = self.first_index_among(Topic::Tick(tick)..Topic::Tick(next_period * PERIOD_TICKS))?;
        let later = self.first_index_among(Topic::Period(next_period)..Topic::Period(u64::MAX))?;
        Ok(soon.min(later))
    }

    fn first_index_among(&self, topics: Range<Topic>) -> Result<u64, StorageFault> {
        let mut rest = KeyRange::ALL.starting_at(&topics.start).before(&topics.end);
        let mut first = NEVER;
        for _ in 0..TIMES_MAX {
            let Some(((topic, segment), _)) = self.layers.first::<JournalSegments>(rest.clone())? else {
                return Ok(first);
            };
            first = first.min(entries_of(segment).start);
            rest = rest.after(&(topic, u64::MAX));
        }
        Ok(0)
    }
}
