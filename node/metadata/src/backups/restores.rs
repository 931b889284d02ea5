//! The restores from backups that are unfinished, or during which a snapshot that still exists was taken.
//!
//! Invariant: a path has at most one unfinished restore, which all attempts share.

use std::ops::RangeInclusive;

use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{FsError, Name, level};
use serde::{Deserialize, Serialize};

use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::tables::rows_of_meta;
use crate::tokens::TokenId;
use crate::view::View;

/// Maximum number of unfinished restores, and of finished ones that are remembered.
pub const RESTORES_MAX: usize = 64;

rows_of_meta! {
    /// The restores, oldest first, from level 38 on.
    Restores(b"restores", (), Vec<Restore>),
}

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

impl View {
    /// Returns the restores, oldest first.
    pub fn restores(&self) -> Result<Vec<Restore>, StorageFault> {
        Ok(self.get::<Restores>(&())?.unwrap_or_default())
    }
}

impl RowWriter {
    /// Applies [`crate::LogBody::SetRestore`].
    pub(crate) fn set_restore(&mut self, path: &[Name], attempt: Option<&Attempt>) -> Result<(), Failure> {
        self.require_level(level::RESTORES)?;
        let mut restores = self.restores()?;
        let last = self.summary.snapshots.last_id();
        let unfinished = restores.iter().filter(|known| known.attempt.is_some()).count();
        let known = restores
            .iter_mut()
            .find(|known| known.attempt.is_some() && known.path == path);
        match (known, attempt) {
            (Some(known), Some(attempt)) => known.attempt = Some(attempt.clone()),
            (Some(known), None) => {
                known.attempt = None;
                known.snapshots = *known.snapshots.start()..=last;
            }
            (None, None) => return Ok(()),
            (None, Some(_)) if unfinished >= RESTORES_MAX => return Err(FsError::NoSpace.into()),
            (None, Some(attempt)) => restores.push(Restore {
                path: path.to_vec(),
                attempt: Some(attempt.clone()),
                snapshots: SnapshotId(last.0 + 1)..=SnapshotId(u32::MAX),
            }),
        }
        restores.retain(|known| {
            known.attempt.is_some()
                || self
                    .snapshots()
                    .any(|snapshot| known.snapshots.contains(&snapshot.id))
        });
        if restores.len() > 2 * RESTORES_MAX
            && let Some(oldest) = restores.iter().position(|known| known.attempt.is_none())
        {
            restores.remove(oldest);
        }
        self.put::<Restores>(&(), &restores);
        Ok(())
    }
}
