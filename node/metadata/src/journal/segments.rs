//! The index of the journal: the *topics* that each segment of the log has events about.
//!
//! A query reads only the segments of the topics that concern it, so a quiet directory costs nothing for its
//! busy neighbors. Most topics are directories, so consecutive commands share their rows. Directories are
//! indexed both by inode and by their path of then, because either may since have changed.
//!
//! Invariant: `journal_segments` has every key that [`segment_keys`] returns for a stored row. It may have
//! more, which only costs time, as does a collision of digests.

use std::collections::BTreeSet;

use quorumfs_proto::journal::{Change, EventKind, Location};
use quorumfs_proto::{FileKind, InodeNumber, Name, Timestamp};

use super::tables::{EventRow, RecordedDirectory, SEGMENT_ENTRIES};
use crate::tables::{Key, KeyBytes};

/// The length of a [`Topic::Tick`].
const TICK_S: u64 = 8;
/// The length of a [`Topic::Period`]. A month has about as many periods as a period has ticks.
pub(super) const PERIOD_TICKS: u64 = 512;

/// A digest of a path. It is part of the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PathDigest(u64);

impl PathDigest {
    pub(super) const ROOT: PathDigest = PathDigest(0);

    pub(super) fn join(self, name: &Name) -> PathDigest {
        PathDigest((self.0.rotate_left(23) ^ name.cookie()).wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }
}

/// What the events of a segment are about. A *file* is any inode but a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Topic {
    /// Anything below this directory, and its own permissions and attributes.
    Tree(InodeNumber),
    /// The same for whichever directory had this path, except the root.
    TreeAt(PathDigest),
    /// The files directly in this directory.
    Files(InodeNumber),
    /// The same for whichever directory had this path.
    FilesAt(PathDigest),
    /// This directory got or lost a name, or this file got a further one or moved to another directory.
    Naming(InodeNumber),
    /// A directory got or lost this path.
    NamingAt(PathDigest),
    /// Anything while the leader's clock was in this period.
    Period(u64),
    /// Anything while it was in this tick.
    Tick(u64),
}

impl Key for Topic {
    fn write(&self, out: &mut KeyBytes) {
        let (tag, value) = match *self {
            Topic::Tree(inode) => (0, inode.0),
            Topic::TreeAt(path) => (1, path.0),
            Topic::Files(inode) => (2, inode.0),
            Topic::FilesAt(path) => (3, path.0),
            Topic::Naming(inode) => (4, inode.0),
            Topic::NamingAt(path) => (5, path.0),
            Topic::Period(period) => (6, period),
            Topic::Tick(tick) => (7, tick),
        };
        out.push(tag);
        value.write(out);
    }

    fn read(rest: &mut &[u8]) -> Option<Topic> {
        let tag = *rest.split_off_first()?;
        let value = u64::read(rest)?;
        Some(match tag {
            0 => Topic::Tree(InodeNumber(value)),
            1 => Topic::TreeAt(PathDigest(value)),
            2 => Topic::Files(InodeNumber(value)),
            3 => Topic::FilesAt(PathDigest(value)),
            4 => Topic::Naming(InodeNumber(value)),
            5 => Topic::NamingAt(PathDigest(value)),
            6 => Topic::Period(value),
            7 => Topic::Tick(value),
            _ => return None,
        })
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

/// Returns the tick of `time`. All times before 1970 share the first.
pub(super) fn tick_of(time: Timestamp) -> u64 {
    u64::try_from(time.seconds).unwrap_or(0) / TICK_S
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
