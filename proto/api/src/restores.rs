//! `/restores`: what `quorumfs backup restore` needs from a cluster beside a mount. Paths are
//! percent-encoded, and have no leading slash.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Maximum number of directories in [`RestoreAttempt::owed`].
pub const OWED_MAX: usize = 1024;

/// A restore from a backup that has begun, and has neither finished nor been abandoned.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct UnfinishedRestore {
    /// The path of the copy in the cluster.
    pub path: String,
    /// The latest attempt.
    pub attempt: RestoreAttempt,
}

/// The new state of the restore of a path.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreUpdate {
    /// The path of the copy in the cluster.
    pub path: String,
    /// The running attempt; null ends the restore.
    pub attempt: Option<RestoreAttempt>,
}

/// What an attempt to restore leaves for the next one.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct RestoreAttempt {
    /// The ID of the mount token that exists while the attempt runs.
    pub token: String,
    /// The name of the generation, which backup jobs do not prune meanwhile.
    pub generation: String,
    /// The restored part of that generation.
    pub only: String,
    /// Whether the cluster was empty before the first attempt.
    pub was_empty: bool,
    /// The inode numbers of the directories that the restore has created, and that still lack a setting.
    pub owed: Vec<u64>,
}

/// Files that a restore is about to replace or remove.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplacedFiles {
    /// The path of the copy in the cluster.
    pub path: String,
    /// At most 2,048 files.
    pub files: Vec<ReplacedFile>,
}

/// A file that a restore is about to replace or remove.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplacedFile {
    /// Its inode number.
    pub inode: u64,
    /// Its path.
    pub path: String,
}

/// Files whose WebDAV locks a restore overrides.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OverriddenFiles {
    /// The path of the copy in the cluster. Locks above it stay.
    pub path: String,
    /// The paths of the files that the restore is about to replace or remove.
    pub files: Vec<String>,
    /// Whether to only list the locks.
    pub dry_run: bool,
}

/// A deleted directory that a restore has created again.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoredDirectory {
    /// The inode number in the backup, which must be one of this filesystem.
    pub original: u64,
    /// The inode number of the copy.
    pub copy: u64,
}
