//! Conditions: what must be true for a command to take effect.

use quorumfs_proto::command::Condition;
use quorumfs_proto::{FsError, OperationResult};
use quorumfs_rules::Rows as _;
use quorumfs_rules::names::directory;

use super::super::fault::Failure;
use super::super::limits::level;
use super::transaction::Transaction;

impl Transaction<'_> {
    /// Refuses a feature that some nodes might not know.
    pub(super) fn require_level(&self, level: u32) -> Result<(), FsError> {
        match self.writer.summary.feature_level < level {
            true => Err(FsError::NotSupported),
            false => Ok(()),
        }
    }

    pub(super) fn require(&mut self, condition: &Condition) -> Result<OperationResult, Failure> {
        self.require_level(level::CONDITIONS)?;
        match condition {
            Condition::Entry { parent, name, seen } => {
                let parent = directory(self, *parent)?;
                let found = self.entry(parent, name)?.map(|entry| entry.inode);
                let is_same = match (found, seen) {
                    (None, None) => true,
                    (Some(found), Some(seen)) if found == seen.inode => {
                        let version = self.inode(found)?.attributes.content_version;
                        seen.content_version.is_none_or(|seen| seen == version)
                    }
                    _ => false,
                };
                match is_same {
                    true => Ok(OperationResult::Done),
                    false => Err(FsError::Stale.into()),
                }
            }
            Condition::Unlocked { path, change, tokens } => {
                self.require_unlocked(path, *change, tokens)?;
                Ok(OperationResult::Done)
            }
        }
    }
}
