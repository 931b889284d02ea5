//! Checks the preconditions of a command.

use quorumfs_proto::command::Condition;
use quorumfs_proto::{FsError, OperationResult};
use quorumfs_rules::Rows as _;
use quorumfs_rules::names::directory;

use super::super::fault::Failure;
use super::transaction::Transaction;

impl Transaction<'_> {
    pub(super) fn require(&mut self, condition: &Condition) -> Result<OperationResult, Failure> {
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
            Condition::Restoring {
                source,
                overdraws_quotas,
            } => {
                if !self.writer.summary.snapshots.contains_key(source) {
                    return Err(FsError::Stale.into());
                }
                self.is_within_allowance |= *overdraws_quotas && self.fresh.is_empty();
                Ok(OperationResult::Done)
            }
            Condition::Implicit { directory } => {
                let attributes = self.inode(*directory)?.attributes.clone();
                if !self
                    .writer
                    .layers
                    .object(&self.writer.summary, attributes)?
                    .is_implicit
                {
                    return Err(FsError::Stale.into());
                }
                Ok(OperationResult::Done)
            }
            Condition::Plain { directory } => {
                let attributes = self.inode(*directory)?.attributes.clone();
                let object = self.writer.layers.object(&self.writer.summary, attributes)?;
                if object.record.is_some() || self.writer.summary.has_settings(*directory) {
                    return Err(FsError::Stale.into());
                }
                Ok(OperationResult::Done)
            }
            Condition::Completing { upload, part_bytes } => {
                if self.inode(*upload)?.attributes.links == 0 {
                    return Err(FsError::Stale.into());
                }
                self.completed_upload = Some((*upload, *part_bytes));
                Ok(OperationResult::Done)
            }
            Condition::Unlocked { path, change, tokens } => {
                self.require_unlocked(path, *change, tokens)?;
                Ok(OperationResult::Done)
            }
        }
    }
}
