//! Filesystem snapshots: read-only views of the entire filesystem at one log index.
//!
//! An inode in a snapshot has its own inode number, so queries and caches need nothing else to distinguish it
//! from the live inode. These snapshots are unrelated to Raft snapshots, which transfer a node's state to
//! another node.
//!
//! Inode numbers have 40 bits, and the bits above them hold the snapshot number. One lease covers all inodes
//! of a snapshot. No lookup on a node leads from the live tree into a snapshot: mounts request snapshot
//! inodes by number.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::attributes::{Attributes, Timestamp};
use crate::error::FsError;
use crate::ids::InodeNumber;
use crate::level;
use crate::name::Name;
use crate::omission::OmitAction;

/// The name of the virtual directory that lists a directory's snapshots. A real entry with this name hides
/// it.
pub const SNAPSHOTS_DIRECTORY: &str = ".snapshots";
/// Maximum number of snapshots at a time.
pub const SNAPSHOTS_MAX: usize = 4096;
/// The number of manual snapshots at which a mount can create no more, unless it may delete automatic ones
/// anyway. This leaves room for the longest schedule and for the snapshots taken before restores.
pub const MOUNT_SNAPSHOTS_MAX: usize = 1000;
/// Maximum size of the name of a snapshot.
pub const SNAPSHOT_NAME_BYTES_MAX: usize = 64;
/// Maximum duration of a lock, about ten years. Nobody can undo a lock, so a mistyped year must not be
/// accepted.
pub const LOCK_DAYS_MAX: u16 = 3660;
/// The lower bits of an [`InodeNumber`], which are the same in all snapshots. The others are a
/// [`SnapshotId`].
pub const INODE_BITS: u32 = 40;

/// The number of a snapshot. It counts up from 1, and is never used again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SnapshotId(pub u32);

impl SnapshotId {
    /// The ID used in the inode numbers of `.snapshots` directories. At one snapshot per minute, real IDs
    /// reach it after 29 years. Higher IDs are reserved for mounts.
    pub const LIST: SnapshotId = SnapshotId(0xEF_FFFF);

    /// Returns the lease key for all inodes of this snapshot. One lease suffices, because they change only
    /// when the snapshot is deleted or a path is purged.
    pub fn leased_as(self) -> InodeNumber {
        InodeNumber(0).in_snapshot(self)
    }
}

impl InodeNumber {
    /// Returns the snapshot that this inode belongs to, or `None` for a live inode.
    pub fn snapshot(self) -> Option<SnapshotId> {
        Some(SnapshotId((self.0 >> INODE_BITS) as u32)).filter(|id| id.0 != 0)
    }

    /// Whether the inode is in a snapshot, or is a `.snapshots` directory.
    pub fn is_past(self) -> bool {
        self.snapshot().is_some()
    }

    /// Whether the inode is a virtual `.snapshots` directory.
    pub fn is_list(self) -> bool {
        self.snapshot() == Some(SnapshotId::LIST)
    }

    /// Returns the number of the corresponding inode in the live filesystem.
    #[must_use]
    pub fn in_present(self) -> InodeNumber {
        InodeNumber(self.0 & ((1 << INODE_BITS) - 1))
    }

    /// Returns the number of the same inode in a snapshot.
    #[must_use]
    pub fn in_snapshot(self, id: SnapshotId) -> InodeNumber {
        InodeNumber(self.in_present().0 | u64::from(id.0) << INODE_BITS)
    }

    /// Returns the key under which this inode is leased.
    #[must_use]
    pub fn leased_as(self) -> InodeNumber {
        self.snapshot().map_or(self, SnapshotId::leased_as)
    }
}

/// The link count of a directory `.snapshots` that is known to list nothing. Otherwise it is 1, which tells
/// `find` that the subdirectories are not counted.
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

/// The origin of a snapshot, which determines its retention.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotKind {
    /// Created by a user, and kept until it is deleted.
    Manual,
    /// Created by the [`Schedule`].
    Automatic,
    /// Created before a restore, to preserve the replaced state.
    BeforeRestore,
}

/// A snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Its number.
    pub id: SnapshotId,
    /// Its name below `.snapshots`.
    pub name: Name,
    /// The snapshot's origin.
    pub kind: SnapshotKind,
    /// The creation time.
    pub time: Timestamp,
    /// The index of the log entry that created the snapshot.
    pub index: u64,
    /// Inodes from this number on were created later.
    pub next_inode: u64,
}

/// The retention of automatic snapshots. If all three counts are 0, none are created, and existing ones
/// expire as before.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// The number of recent minutes for which the state at the start of the minute is kept.
    pub minutes: u16,
    /// The same for hours.
    pub hours: u16,
    /// The same for days.
    pub days: u16,
    /// The IANA time zone for snapshot names and day boundaries. The leader replaces `None` with its own.
    pub time_zone: Option<String>,
}

impl Schedule {
    /// The default schedule.
    pub const USUAL: Schedule = Schedule {
        minutes: 60,
        hours: 24,
        days: 30,
        time_zone: None,
    };
    /// Maximum number of snapshots that a schedule may keep. The other half is left for manual snapshots.
    pub const COUNT_MAX: usize = SNAPSHOTS_MAX / 2;

    /// Returns how many snapshots it keeps at most.
    pub fn count(&self) -> usize {
        [self.minutes, self.hours, self.days]
            .map(usize::from)
            .iter()
            .sum()
    }
}

/// The settings that protect and limit snapshots. They are separate from [`Schedule`], whose encoding older
/// mounts rely on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotSettings {
    /// The number of days for which the schedule locks each daily snapshot; 0 for no locks.
    pub lock_days: u16,
    /// The percentage of the cluster's capacity that automatic snapshots may retain.
    pub cap_percent: Option<u8>,
    /// Whether mounts may delete automatic and before-restore snapshots.
    pub mounts_may_delete: bool,
}

impl SnapshotSettings {
    /// The settings of a new cluster.
    pub const NEW: SnapshotSettings = SnapshotSettings {
        lock_days: 0,
        cap_percent: None,
        mounts_may_delete: false,
    };
    /// The settings of a cluster that predates them, whose scripts may delete snapshots with `rmdir`.
    pub const UPGRADED: SnapshotSettings = SnapshotSettings {
        mounts_may_delete: true,
        ..SnapshotSettings::NEW
    };
    /// The maximum of `lock_days`. It is low because the schedule repeats a mistyped number every day.
    pub const LOCK_DAYS_MAX: u16 = 366;

    /// Returns the settings after `change`.
    ///
    /// # Errors
    /// [`FsError::Range`] if a value is out of range.
    pub fn changed_by(self, change: SettingsChange) -> Result<SnapshotSettings, FsError> {
        let new = SnapshotSettings {
            lock_days: change.lock_days.unwrap_or(self.lock_days),
            cap_percent: change.cap_percent.unwrap_or(self.cap_percent),
            mounts_may_delete: change.mounts_may_delete.unwrap_or(self.mounts_may_delete),
        };
        let is_valid =
            new.lock_days <= Self::LOCK_DAYS_MAX && matches!(new.cap_percent, None | Some(1..=100));
        is_valid.then_some(new).ok_or(FsError::Range)
    }
}

/// A change of the [`SnapshotSettings`]. `None` keeps a setting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsChange {
    /// The new [`SnapshotSettings::lock_days`].
    pub lock_days: Option<u16>,
    /// The new [`SnapshotSettings::cap_percent`].
    pub cap_percent: Option<Option<u8>>,
    /// The new [`SnapshotSettings::mounts_may_delete`].
    pub mounts_may_delete: Option<bool>,
}

/// A change of the snapshots. The order of the variants is part of the encoding: append, never reorder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotAction {
    /// Creates a snapshot. Fails with [`FsError::TooManyLinks`] if [`SNAPSHOTS_MAX`] already exist.
    Create(Name, SnapshotKind),
    /// Deletes a snapshot. Later log entries free the data that only this snapshot retained. Fails with
    /// [`FsError::NotPermitted`] if it is locked.
    Delete(Name),
    /// Sets the schedule.
    SetSchedule(Schedule),
    /// Sets the schedule, unless one was set before. From [`level::SHARES`] on, it also gives its time zone
    /// to a schedule that has none.
    BeginSchedule(Schedule),
    /// Locks a snapshot, or extends its lock. Fails with [`FsError::NotPermitted`] if it is locked until a
    /// later date, and with [`FsError::Range`] if the date has passed or is more than [`LOCK_DAYS_MAX`] days
    /// away.
    Lock {
        /// The name of the snapshot.
        name: Name,
        /// The date before which nobody can delete it, in whole seconds.
        until: Timestamp,
    },
    /// Changes the settings. Fails with [`FsError::Range`] if a value is out of range.
    ChangeSettings(SettingsChange),
    /// Excludes or includes a directory, or purges a path.
    Omit(OmitAction),
}

impl SnapshotAction {
    /// Returns the feature level that introduced the action.
    pub fn level(&self) -> u32 {
        match self {
            Self::Create(..) | Self::Delete(_) | Self::SetSchedule(_) | Self::BeginSchedule(_) => {
                level::SNAPSHOTS
            }
            _ => level::SPACE,
        }
    }
}

/// All snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotList {
    /// The snapshots, oldest first.
    pub snapshots: Vec<Snapshot>,
    /// The schedule of automatic snapshots.
    pub schedule: Schedule,
}

/// The facts about snapshots that [`SnapshotList`] cannot carry, because older mounts rely on its encoding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotDetails {
    /// The cluster's current time.
    pub now: Timestamp,
    /// The settings.
    pub settings: SnapshotSettings,
    /// The state of each snapshot.
    pub states: BTreeMap<SnapshotId, SnapshotStatus>,
}

/// The lock, protection and space of one snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotStatus {
    /// The end of its lock, if it is locked.
    pub locked_until: Option<Timestamp>,
    /// The reason why it is never deleted to free space, as a phrase for users.
    pub protection: Option<String>,
    /// The bytes that it retains alone, once they have been counted.
    pub unique_bytes: Option<u64>,
    /// The bytes that it retains together with other snapshots, once they have been counted.
    pub shared_bytes: Option<u64>,
}

/// The result of looking up a path in one snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The snapshot.
    pub snapshot: Snapshot,
    /// The inode at the path, if there was one.
    pub found: Option<Attributes>,
    /// The depth along the path of the live directory through whose `.snapshots` the inode was found.
    pub depth: u16,
}

impl Version {
    /// Returns the path by which this version of `path` can be read.
    pub fn path(&self, path: &[Name]) -> Vec<Name> {
        let (above, below) = path.split_at(path.len().min(self.depth.into()));
        [above, &[Name::of_snapshots(), self.snapshot.name.clone()], below].concat()
    }
}

/// A version of a file from before a rename.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerVersion {
    /// The version of `path`.
    pub version: Version,
    /// The path of that time. Up to the version's depth, it has the names of today.
    pub path: Vec<Name>,
}

/// A directory entry that exists in a snapshot but not in the live directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedEntry {
    /// The name.
    pub name: Name,
    /// The newest snapshot that contains the entry.
    pub snapshot: Snapshot,
    /// The entry's inode in that snapshot.
    pub found: Attributes,
}

/// The deleted entries of a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedEntries {
    /// The most recently deleted entries, newest first.
    pub entries: Vec<DeletedEntry>,
    /// The total number of deleted entries, including those not listed.
    pub total: u64,
}

/// A confined mount that had not committed its deferred changes when a snapshot was taken.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UnfinishedMount {
    /// The name of its token.
    pub token: String,
    /// The token's directory, followed by its ancestors. The list is complete only if it ends with the root.
    pub directories: Vec<InodeNumber>,
}
