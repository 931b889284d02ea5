//! Describes a node's disks to the space monitor, the status and the administrator.

use std::path::PathBuf;

/// The number of bad replicas that one bad sector or one torn write no longer explains.
pub(super) const MANY_ERRORS: u64 = 16;

/// The state of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskState {
    /// The node is reading the disk's index, so its chunks are unknown, and it takes no new ones.
    Opening,
    /// The disk serves and accepts chunks.
    #[default]
    Active,
    /// The filesystem refuses writes. The disk is emptied like a draining one, but the administrator has not
    /// given up its space.
    ReadOnly,
    /// The disk serves its chunks while they move to the node's other disks.
    Draining,
    /// The disk has been emptied, and can be forgotten.
    Drained,
    /// The directory does not have this disk's marker, usually because the disk is not mounted.
    Missing,
    /// The disk has failed or hung, or cannot be used.
    Failed,
}

impl DiskState {
    /// Returns the name that the REST API uses.
    pub fn name(self) -> &'static str {
        match self {
            DiskState::Opening => "opening",
            DiskState::Active => "active",
            DiskState::ReadOnly => "read-only",
            DiskState::Draining => "draining",
            DiskState::Drained => "drained",
            DiskState::Missing => "missing",
            DiskState::Failed => "failed",
        }
    }

    /// Returns the state with this [name](DiskState::name). `Opening` is never sent by its name.
    pub fn named(name: &str) -> Option<DiskState> {
        use DiskState::{Active, Drained, Draining, Failed, Missing, ReadOnly};
        [Active, ReadOnly, Draining, Drained, Missing, Failed]
            .into_iter()
            .find(|state| state.name() == name)
    }

    /// Whether the node lacks the disk's space, although no administrator has given it up.
    pub fn is_unwritable(self) -> bool {
        self.is_lost() || matches!(self, DiskState::ReadOnly | DiskState::Opening)
    }

    /// Whether the node has lost the disk's chunks.
    pub fn is_lost(self) -> bool {
        matches!(self, DiskState::Missing | DiskState::Failed)
    }
}

/// The status of one disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskStatus {
    /// Whether its pending operations have not advanced for several seconds.
    pub is_silent: bool,
    /// The directory as the administrator named it; the data directory for the home store.
    pub path: PathBuf,
    /// Whether this is the disk of the data directory, which also has the log and the metadata.
    pub is_home: bool,
    /// The state of the disk.
    pub state: DiskState,
    /// The cause and the remedy, if the disk is lost or read-only, or if its drain cannot continue.
    pub problem: Option<String>,
    /// Size of the filesystem; 0 if the disk is lost, or is opening and has not been measured.
    pub capacity_bytes: u64,
    /// Bytes of file data that still fit; 0 unless the disk is active or opening.
    pub free_bytes: u64,
    /// Number of chunks on the disk.
    pub chunks: u64,
    /// Bytes of their payloads.
    pub used_bytes: u64,
    /// The number of its replicas that have failed their check in the last months.
    pub errors: u64,
    /// Whether it keeps producing such errors.
    pub is_failing: bool,
}

impl DiskStatus {
    /// Whether it has had more errors than an accident explains, even if they have stopped.
    pub fn has_many_errors(&self) -> bool {
        self.errors >= MANY_ERRORS
    }
}
