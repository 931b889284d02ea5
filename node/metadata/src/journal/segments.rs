//! The index of the journal: the *topics* that each segment of the log has events about.
//!
//! A query reads only the entries of the topics that concern it, so a quiet directory costs nothing for its
//! busy neighbors. Most topics are directories, so consecutive commands share their rows. Directories are
//! indexed both by inode and by their path of then, because either may since have changed.
//!
//! Invariant: `journal_segments` has every key that [`segment_keys`] returns for a stored row, with the bit
//! of its entry. It may have more, which only costs time, as does a collision of digests.

use std::collections::BTreeSet;

use quorumfs_proto::FileKind;
use quorumfs_proto::journal::{Change, EventKind, Location};

use super::tables::{EntryBits, EventRow, RecordedDirectory, SEGMENT_ENTRIES};
use super::topics::{PERIOD_TICKS, PathDigest, Topic, tick_of};

/// A topic with more entries in a segment counts as having all, so that most commands of a busy directory
/// write nothing to the index.
const LISTED_ENTRIES_MAX: u32 = 12;

/// Returns the bit of the entry `index` in its segment.
pub(super) fn bit_of(index: u64) -> EntryBits {
    1 << (index % SEGMENT_ENTRIES)
}

/// Returns `entries` with the entry `index`.
pub(super) fn with_entry(entries: EntryBits, index: u64) -> EntryBits {
    match entries.count_ones() < LISTED_ENTRIES_MAX {
        true => entries | bit_of(index),
        false => EntryBits::MAX,
    }
}

/// Returns the keys of `journal_segments` for the `row` at `index`, in order and without repetitions.
pub(crate) fn segment_keys(index: u64, row: &EventRow) -> impl Iterator<Item = (Topic, u64)> + use<> {
    let tick = tick_of(row.time);
    let mut topics = BTreeSet::from([Topic::Period(tick / PERIOD_TICKS), Topic::Tick(tick)]);
    let paths = path_digests(&row.directories);
    for (directory, path) in row.directories.iter().zip(&paths) {
        topics.insert(Topic::Tree(directory.inode));
        topics.extend(path.filter(|_| directory.entry.is_some()).map(Topic::TreeAt));
    }
    for (_, change) in &row.events {
        add_topics(&mut topics, change, &row.directories, &paths);
    }
    let segment = index / SEGMENT_ENTRIES;
    topics.into_iter().map(move |topic| (topic, segment))
}

/// Whether such an event gives or takes a name.
pub(super) fn is_naming(kind: EventKind) -> bool {
    match kind {
        EventKind::Created | EventKind::Linked | EventKind::Renamed | EventKind::Removed => true,
        EventKind::Written | EventKind::Permissions | EventKind::Attributes => false,
    }
}

/// Returns the digest of each directory's path; `None` if a part of the path is left out.
fn path_digests(directories: &[RecordedDirectory]) -> Vec<Option<PathDigest>> {
    let mut paths: Vec<Option<PathDigest>> = Vec::with_capacity(directories.len());
    for directory in directories {
        let path = match &directory.entry {
            None => Some(PathDigest::ROOT),
            Some(_) if directory.follows_omission => None,
            Some((parent, name)) => {
                let above = paths.get(*parent as usize).copied().flatten();
                above.map(|above| above.join(name))
            }
        };
        paths.push(path);
    }
    paths
}

fn add_topics(
    topics: &mut BTreeSet<Topic>,
    change: &Change,
    directories: &[RecordedDirectory],
    paths: &[Option<PathDigest>],
) {
    let directory_of = |location: &Location| Some(directories.get(location.directory as usize)?.inode);
    let names = [
        Some((change.subject, &change.location)),
        change.from.as_ref().map(|from| (change.subject, from)),
        change.replaced.map(|replaced| (replaced, &change.location)),
    ];
    for (subject, location) in names.into_iter().flatten() {
        let above = paths.get(location.directory as usize).copied().flatten();
        if subject.kind != FileKind::Directory {
            topics.extend(directory_of(location).map(Topic::Files));
            topics.extend(above.map(Topic::FilesAt));
            continue;
        }
        let path = above.and_then(|above| Some(above.join(location.name.as_ref()?)));
        if is_naming(change.kind) {
            topics.insert(Topic::Naming(subject.inode));
            topics.extend(path.map(Topic::NamingAt));
        } else {
            topics.insert(Topic::Tree(subject.inode));
            topics.extend(path.map(Topic::TreeAt));
        }
    }
    let from = change.from.as_ref();
    let has_moved = from.is_some_and(|from| directory_of(from) != directory_of(&change.location));
    if has_moved || change.kind == EventKind::Linked {
        topics.insert(Topic::Naming(change.subject.inode));
    }
}
