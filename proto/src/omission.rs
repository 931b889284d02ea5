//! Omissions: the parts of the filesystem that snapshots leave out, which are excluded directories and purged
//! paths.
//!
//! All inode numbers here are those of the live filesystem, and paths are relative to its root.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::attributes::Timestamp;
use crate::ids::InodeNumber;
use crate::name::Name;

/// Maximum number of exclusions and purges on record. A record is kept until the snapshots up to its time
/// have been deleted.
pub const OMISSIONS_MAX: usize = 4096;

/// A change of the omissions. The order of the variants is part of the encoding: append, never reorder.
///
/// Excluding and purging fail with [`crate::FsError::TooManyLinks`] if [`OMISSIONS_MAX`] has been reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OmitAction {
    /// Makes this directory empty in future snapshots.
    Exclude(InodeNumber),
    /// Ends the exclusion of this directory. Fails with [`crate::FsError::NoAttribute`] if it has none.
    Include(InodeNumber),
    /// Removes a file or a tree from the existing snapshots and from the journal, and returns `Purged`.
    Purge {
        /// The path.
        path: Vec<Name>,
        /// Whether locked snapshots are skipped. Otherwise they make the purge fail with
        /// [`crate::FsError::NotPermitted`].
        skips_locked: bool,
    },
}

/// The omissions of one snapshot, or those that apply to the next snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OmissionList {
    /// The excluded directories.
    pub excluded: Vec<ExcludedDirectory>,
    /// The purged entries, as directory and name.
    pub purged: Vec<(InodeNumber, Name)>,
    /// Whether an exclusion is still being applied to existing files.
    pub is_marking: bool,
    /// Whether the data of a purge is still being freed.
    pub is_purging: bool,
}

/// A directory whose contents are excluded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExcludedDirectory {
    /// The inode number.
    pub inode: InodeNumber,
    /// The directories above it, ending with the root.
    pub ancestors: Vec<InodeNumber>,
    /// The path, with names joined by `/`.
    pub path: Bytes,
    /// The time at which it was excluded.
    pub since: Timestamp,
}

/// The effect that purging a path would have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgePreview {
    /// The unlocked snapshots that contain the path, oldest first.
    pub snapshots: Vec<Name>,
    /// The locked snapshots that contain it.
    pub locked: Vec<Name>,
    /// Whether the path exists in the live filesystem.
    pub is_live: bool,
    /// Other paths of the same files: hard links, and names before or after a rename.
    pub other_names: Vec<Bytes>,
    /// Whether the search for other names ended within its limits.
    pub is_complete: bool,
}
