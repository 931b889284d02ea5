//! The result of a command.

use serde::{Deserialize, Serialize};

use crate::attributes::{Attributes, FileKind};
use crate::ids::InodeNumber;
use crate::lock::LockResult;
use crate::snapshot::{Snapshot, SnapshotId, UnfinishedMount};

/// The result of a whole command. It has the new attributes of every inode that the command changed, so that
/// the client needs no further round trip for them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// One result for each operation, in order, except for `RecordWriteLeases`, which has no result.
    pub results: Vec<OperationResult>,
    /// The resulting attributes of every inode that the command used and that still exists, including parent
    /// directories.
    pub touched: Vec<Attributes>,
    /// The log index at which the command took effect.
    pub index: u64,
}

impl Outcome {
    /// If the command created, deleted or purged snapshots, returns the lease keys to recall: theirs, and
    /// that of all `.snapshots` directories.
    pub fn changed_snapshots(&self) -> impl Iterator<Item = InodeNumber> + use<> {
        let changed = match &self.results[..] {
            [.., OperationResult::Snapshot(snapshot)] => vec![snapshot.id, SnapshotId::LIST],
            [OperationResult::Purged(ids)] => [&ids[..], &[SnapshotId::LIST]].concat(),
            _ => Vec::new(),
        };
        changed.into_iter().map(SnapshotId::leased_as)
    }

    /// Returns the attributes of `inode` after the command, if the command used it and it still exists.
    pub fn attributes_of(&self, inode: InodeNumber) -> Option<&Attributes> {
        self.touched.iter().find(|attributes| attributes.inode == inode)
    }

    /// Returns the directories that the command has created and that still exist after it.
    pub fn created_directories(&self) -> impl Iterator<Item = InodeNumber> {
        let is_created = |&inode: &InodeNumber| {
            self.results
                .contains(&OperationResult::Entry { inode, created: true })
        };
        let directories = self
            .touched
            .iter()
            .filter(|touched| touched.kind == FileKind::Directory);
        directories.map(|directory| directory.inode).filter(is_created)
    }
}

/// The result of one operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationResult {
    /// Success without details.
    Done,
    /// The inode of the operation; its attributes are in [`Outcome::touched`].
    Entry {
        /// The inode number.
        inode: InodeNumber,
        /// Whether this operation created it.
        created: bool,
    },
    /// A name was removed.
    Removed {
        /// The inode that had the name.
        inode: InodeNumber,
        /// Whether that was its last name.
        last: bool,
    },
    /// A name was moved.
    Renamed {
        /// The inode that was moved.
        inode: InodeNumber,
        /// The inode that had the new name before: it was replaced or exchanged.
        other: Option<InodeNumber>,
    },
    /// Data was appended to a file.
    Appended {
        /// Offset of the first byte added.
        offset: u64,
    },
    /// Locks were acquired, released or queued.
    Locks(LockResult),
    /// A range was processed. Because the work of a command is bounded, that may be only its first part: the
    /// sender repeats the operation for the rest.
    Processed {
        /// The number of bytes processed from the start of the range. For a copy, 0 means that the source
        /// ends before the range.
        bytes: u64,
    },
    /// This snapshot was created or deleted.
    Snapshot(Box<Snapshot>),
    /// Inode numbers were reserved.
    Reserved {
        /// The first of the consecutive numbers.
        first: InodeNumber,
    },
    /// A path was purged from these snapshots.
    Purged(Vec<SnapshotId>),
    /// An extra result before an administrator's new snapshot, from `level::IDENTITIES` on. The leader adds
    /// it; it is never stored.
    Unfinished(Vec<UnfinishedMount>),
}

impl OperationResult {
    /// Returns the result of an operation on an inode that existed.
    pub fn found(inode: InodeNumber) -> OperationResult {
        OperationResult::Entry {
            inode,
            created: false,
        }
    }
}
