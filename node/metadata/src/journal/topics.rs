//! The *topics* by which the journal is indexed. Their encoding is part of the format.

use quorumfs_proto::{InodeNumber, Name, Timestamp};

use crate::tables::{Key, KeyBytes};

/// The length of a [`Topic::Tick`].
const TICK_S: u64 = 8;
/// The length of a [`Topic::Period`]. A month has about as many periods as a period has ticks.
pub(super) const PERIOD_TICKS: u64 = 512;

/// A digest of a path.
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

/// Returns the tick of `time`. All times before 1970 share the first.
pub(super) fn tick_of(time: Timestamp) -> u64 {
    u64::try_from(time.seconds).unwrap_or(0) / TICK_S
}
