//! The restores from backups that are unfinished, or during which a snapshot that still exists was taken.
//!
//! Invariant: a path has at most one unfinished restore, which all attempts share.

use std::ops::RangeInclusive;

use quorumfs_proto::Name;
use quorumfs_proto::snapshot::SnapshotId;
use serde::{Deserialize, Serialize};

use crate::tokens::TokenId;

/// Maximum number of unfinished restores, and of finished ones that are remembered.
pub const RESTORES_MAX: usize = 64;

/// A restore from a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    /// The path of the copy.
    pub path: Vec<Name>,
    /// The latest attempt; `None` once the restore has finished or was abandoned.
    pub attempt: Option<Attempt>,
    /// The snapshots in which the copy may be incomplete.
    pub snapshots: RangeInclusive<SnapshotId>,
}

/// What an attempt leaves for the next one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// The mount token that exists while the attempt runs.
    pub token: TokenId,
    /// The name of the generation, which must not be pruned.
    pub generation: String,
    /// The restored part of that generation.
    pub only: Vec<Name>,
    /// Whether the cluster was empty before the first attempt.
    pub was_empty: bool,
    /// The inode numbers of the directories that the restore has created, and that still lack a setting.
    pub owed: Vec<u64>,
}
