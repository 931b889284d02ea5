//! Snapshots: the whole filesystem as it was at one entry of the log.
//!
//! An inode of a snapshot has a number of its own, so queries and caches need nothing else to tell it from the present one.
//! (The snapshots of Raft are something else: the state of a node, on its way to another.)

use serde::{Deserialize, Serialize};

use crate::attributes::{Attributes, Timestamp};
use crate::error::FsError;
use crate::ids::InodeNumber;
use crate::name::Name;

/// The name by which each directory has its snapshots, unless it has a real entry of this name.
pub const SNAPSHOTS_DIRECTORY: &str = ".snapshots";
/// Most snapshots at a time.
pub const SNAPSHOTS_MAX: usize = 4096;
/// Most bytes of the name of a snapshot.
pub const SNAPSHOT_NAME_BYTES_MAX: usize = 64;
/// The lower bits of an [`InodeNumber`], which are the same in all snapshots. The others are a [`SnapshotId`].
pub const INODE_BITS: u32 = 40;

/// The number of a snapshot. It counts up from 1, and is never used again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SnapshotId(pub u32);

impl SnapshotId {
    /// Stands in the numbers of the directories `.snapshots`. One snapshot a minute reaches it after 29 years. The numbers above
    /// are left to mounts.
    pub const LIST: SnapshotId = SnapshotId(0xEF_FFFF);

    /// Returns the number on which one lease covers all inodes of this snapshot: they change only by going together.
    pub fn leased_as(self) -> InodeNumber {
        InodeNumber(0).in_snapshot(self)
    }
}

impl InodeNumber {
    /// Returns the snapshot that this inode belongs to; `None` in the present.
    pub fn snapshot(self) -> Option<SnapshotId> {
        Some(SnapshotId((self.0 >> INODE_BITS) as u32)).filter(|id| id.0 != 0)
    }

    /// Whether it is in a snapshot, or a list of snapshots.
    pub fn is_past(self) -> bool {
        self.snapshot().is_some()
    }

    /// Returns the number that the inode has, or had, in the present.
    #[must_use]
    pub fn in_present(self) -> InodeNumber {
        InodeNumber(self.0 & ((1 << INODE_BITS) - 1))
    }

    /// Returns the number of the same inode in a snapshot.
    #[must_use]
    pub fn in_snapshot(self, id: SnapshotId) -> InodeNumber {
        InodeNumber(self.in_present().0 | u64::from(id.0) << INODE_BITS)
    }

    /// Returns the number that a lease on this inode names.
    #[must_use]
    pub fn leased_as(self) -> InodeNumber {
        self.snapshot().map_or(self, SnapshotId::leased_as)
    }
}

/// The link count of a directory `.snapshots` that is known to list nothing. Otherwise it is 1, which tells `find` that the
/// subdirectories are not counted.
pub const EMPTY_LIST_LINKS: u32 = 2;

impl Name {
    /// Returns [`SNAPSHOTS_DIRECTORY`].
    pub fn of_snapshots() -> Name {
        Name::new(SNAPSHOTS_DIRECTORY).expect("it is a name")
    }

    /// Whether it is [`SNAPSHOTS_DIRECTORY`].
    pub fn is_of_snapshots(&self) -> bool {
        self.as_bytes() == SNAPSHOTS_DIRECTORY.as_bytes()
    }

    /// Checks that a snapshot can have this name: Windows and rsync must be able to use it.
    ///
    /// # Errors
    /// [`FsError::NameTooLong`], [`FsError::InvalidArgument`].
    pub fn require_fit_for_snapshot(&self) -> Result<(), FsError> {
        let is_unfit = |letter: char| letter.is_control() || r#":\*?"<>|"#.contains(letter);
        match str::from_utf8(self.as_bytes()) {
            Ok(text) if text.len() > SNAPSHOT_NAME_BYTES_MAX => Err(FsError::NameTooLong),
            Ok(text) if !text.contains(is_unfit) && !self.is_of_snapshots() => Ok(()),
            _ => Err(FsError::InvalidArgument),
        }
    }
}

/// Why a snapshot was made, which decides when it goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotKind {
    /// Somebody asked for it. It stays until it is deleted.
    Manual,
    /// By the [`Schedule`].
    Automatic,
    /// It has what a restore has replaced.
    BeforeRestore,
}

/// A snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Its number.
    pub id: SnapshotId,
    /// Its name below `.snapshots`.
    pub name: Name,
    /// Why it was made.
    pub kind: SnapshotKind,
    /// When it was made.
    pub time: Timestamp,
    /// The entry of the log that made it.
    pub index: u64,
    /// Inodes from this number on were made later.
    pub next_inode: u64,
}

/// How far back automatic snapshots reach. If all three are 0, none are made, and none expire.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// The state at the beginning of each of so many minutes is kept.
    pub minutes: u16,
    /// The same for hours.
    pub hours: u16,
    /// The same for days.
    pub days: u16,
    /// The time zone of names and days, as in the IANA database; `None`: that of the leader's machine.
    pub time_zone: Option<String>,
}

impl Schedule {
    /// What a cluster begins with.
    pub const USUAL: Schedule = Schedule {
        minutes: 60,
        hours: 24,
        days: 30,
        time_zone: None,
    };
    /// Most snapshots of a schedule: the other half is left to people.
    pub const COUNT_MAX: usize = SNAPSHOTS_MAX / 2;

    /// Returns how many snapshots it keeps at most.
    pub fn count(&self) -> usize {
        [self.minutes, self.hours, self.days]
            .map(usize::from)
            .iter()
            .sum()
    }
}

/// A change of the snapshots. The order of the variants is part of the encoding: append, never reorder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotAction {
    /// Makes one. The verdict is [`FsError::TooManyLinks`] if there are [`SNAPSHOTS_MAX`].
    Create(Name, SnapshotKind),
    /// Deletes one. What only it has kept is freed in the steps that follow.
    Delete(Name),
    /// Sets the schedule.
    SetSchedule(Schedule),
    /// Sets the schedule, unless one was set before.
    BeginSchedule(Schedule),
}

/// All snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotList {
    /// The oldest first.
    pub snapshots: Vec<Snapshot>,
    /// When automatic ones are made.
    pub schedule: Schedule,
}

/// What a path was in one snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The snapshot.
    pub snapshot: Snapshot,
    /// What was there, if anything.
    pub found: Option<Attributes>,
    /// So many names of the path lead to the present directory in whose `.snapshots` it was found.
    pub depth: u16,
}

/// A name that a directory had in a snapshot, and has no more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedEntry {
    /// The name.
    pub name: Name,
    /// The last snapshot that has it.
    pub snapshot: Snapshot,
    /// What it named there.
    pub found: Attributes,
}

/// The names that a directory has lost.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedEntries {
    /// Those that went last, the latest first.
    pub entries: Vec<DeletedEntry>,
    /// The number of all.
    pub total: u64,
}
