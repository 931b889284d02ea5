//! Checks the preconditions of a command.

use quorumfs_proto::command::Condition;
use quorumfs_proto::rules::Rows as _;
use quorumfs_proto::rules::names::directory;
use quorumfs_proto::{FsError, OperationResult};

use crate::apply::transaction::Transaction;
use crate::fault::Failure;
use crate::locks::paths::require_unlocked;

pub(crate) fn require(
    transaction: &mut Transaction,
    condition: &Condition,
) -> Result<OperationResult, Failure> {
    match condition {
        Condition::Entry { parent, name, seen } => {
            let parent = directory(transaction, *parent)?;
            let found = transaction.entry(parent, name)?.map(|entry| entry.inode);
            let is_same = match (found, seen) {
                (None, None) => true,
                (Some(found), Some(seen)) if found == seen.inode => {
                    let version = transaction.inode(found)?.attributes.content_version;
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
            if !transaction.writer.summary.snapshots.contains_key(source) {
                return Err(FsError::Stale.into());
            }
            transaction.is_within_allowance |= *overdraws_quotas && transaction.fresh.is_empty();
            Ok(OperationResult::Done)
        }
        Condition::Implicit { directory } => {
            let attributes = transaction.inode(*directory)?.attributes.clone();
            if !transaction.writer.object(attributes)?.is_implicit {
                return Err(FsError::Stale.into());
            }
            Ok(OperationResult::Done)
        }
        Condition::Plain { directory } => {
            let attributes = transaction.inode(*directory)?.attributes.clone();
            let object = transaction.writer.object(attributes)?;
            if object.record.is_some() || transaction.writer.summary.has_settings(*directory) {
                return Err(FsError::Stale.into());
            }
            Ok(OperationResult::Done)
        }
        Condition::Completing { upload, part_bytes } => {
            if transaction.inode(*upload)?.attributes.links == 0 {
                return Err(FsError::Stale.into());
            }
            transaction.completed_upload = Some((*upload, *part_bytes));
            Ok(OperationResult::Done)
        }
        Condition::Unlocked { path, change, tokens } => {
            require_unlocked(transaction, path, *change, tokens)?;
            Ok(OperationResult::Done)
        }
    }
}
