//! The journal's events in the form that an undo plans with: without references to their page, and with
//! each actor reduced to its role.

use std::sync::Arc;

use quorumfs_proto::journal::{EventKind, Moment, Subject};
use quorumfs_proto::snapshot::Snapshot;
use quorumfs_proto::{InodeNumber, Name};

/// A name in a directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Slot {
    pub(super) directory: InodeNumber,
    pub(super) name: Name,
}

/// The way to a directory at the time of an event.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Way {
    /// The directory and its ancestors.
    pub(super) directories: Vec<InodeNumber>,
    /// Its path; `None` if the caller may not know its entries.
    pub(super) path: Option<Vec<Name>>,
}

/// Where an event took place.
#[derive(Clone, Debug)]
pub(super) struct Spot {
    pub(super) way: Arc<Way>,
    pub(super) directory: InodeNumber,
    /// `None` stands for the root directory itself.
    pub(super) name: Option<Name>,
    /// Whether it is at or below the requested path, and the caller may know it.
    pub(super) is_inside: bool,
}

impl Spot {
    pub(super) fn slot(&self) -> Option<Slot> {
        Some(Slot {
            directory: self.directory,
            name: self.name.clone()?,
        })
    }

    pub(super) fn is_same(&self, other: &Spot) -> bool {
        self.directory == other.directory && self.name == other.name
    }

    /// Returns the path of that time, if the caller may know it.
    pub(super) fn path(&self) -> Option<Vec<Name>> {
        let mut path = self.way.path.clone()?;
        path.extend(self.name.clone());
        Some(path)
    }
}

/// What the sender of an event is to this undo.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The event is one of those to revert.
    Actor,
    /// An undo has caused it.
    Undo,
    /// It stays. That includes the actor's own events before the requested time and outside the path.
    Other,
}

/// One event. The loss of a name to another inode is a removal of its own.
#[derive(Clone, Debug)]
pub(super) struct Record {
    pub(super) moment: Moment,
    pub(super) role: Role,
    pub(super) kind: EventKind,
    pub(super) subject: Subject,
    pub(super) to: Spot,
    pub(super) from: Option<Spot>,
    pub(super) extent: Extent,
}

/// What a record stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extent {
    Single,
    /// A run of writes from the log entry with this index on.
    RunFrom(u64),
    /// A run of writes that began before the requested time.
    RunFromEarlier,
    /// One entry of a tree that was linked or removed as a whole.
    InTree,
}

impl Record {
    /// Returns the index of the first log entry that it stands for.
    pub(super) fn first_index(&self) -> u64 {
        match self.extent {
            Extent::RunFrom(index) => index,
            _ => self.moment.index,
        }
    }

    /// Returns the name that the subject got.
    pub(super) fn arrival(&self) -> Option<&Spot> {
        matches!(
            self.kind,
            EventKind::Created | EventKind::Linked | EventKind::Renamed
        )
        .then_some(&self.to)
    }

    /// Returns the name that the subject lost.
    pub(super) fn departure(&self) -> Option<&Spot> {
        match self.kind {
            EventKind::Removed => Some(&self.to),
            _ => self.from.as_ref(),
        }
    }

    /// Returns the key of the order in which records took effect.
    pub(super) fn order(&self) -> (u64, u8) {
        let rank = match (self.extent, self.kind) {
            (Extent::InTree, EventKind::Created) => 0,
            (Extent::InTree, _) => 2,
            _ => 1,
        };
        (self.moment.index, rank)
    }
}

/// A period in which somebody's events are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Hole {
    /// A directory that contained them.
    pub(super) directory: InodeNumber,
    /// The index of the last missing entry. The actor's own have the maximum, because any of them may be its
    /// first change to a file.
    pub(super) last_index: u64,
}

/// Returns the last of `snapshots`, which are oldest first, before the log entry `index`.
pub(super) fn snapshot_before(snapshots: &[Snapshot], index: u64) -> Option<&Snapshot> {
    snapshots[..snapshots.partition_point(|snapshot| snapshot.index < index)].last()
}
