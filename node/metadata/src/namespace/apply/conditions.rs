//! Checks the preconditions of a command.

use quorumfs_proto::access::Access;
use quorumfs_proto::command::Condition;
use quorumfs_proto::rules::Rows as _;
use quorumfs_proto::rules::names::directory;
use quorumfs_proto::{FsError, OperationResult};

use crate::apply::transaction::Transaction;
use crate::fault::Failure;
use crate::locks::paths::require_unlocked;
use crate::sessions::apply::deferred::{is_late, require_content_version};

pub(crate) fn require(
    transaction: &mut Transaction,
    condition: &Condition,
) -> Result<OperationResult, Failure> {
    let holds = match condition {
        Condition::Entry { parent, name, seen } => {
            let parent = directory(transaction, *parent)?;
            match (transaction.entry(parent, name)?, seen) {
                (None, None) => true,
                (Some(found), Some(seen)) if found.inode == seen.inode => {
                    let version = transaction.inode(found.inode)?.attributes.content_version;
                    seen.content_version.is_none_or(|seen| seen == version)
                }
                _ => false,
            }
        }
        Condition::Restoring {
            source,
            overdraws_quotas,
        } => {
            if *overdraws_quotas && !transaction.has_new_chunks() {
                transaction.charges.allow_overdraft();
            }
            transaction.writer.summary.snapshots.get(*source).is_some()
        }
        Condition::Implicit { directory } => {
            let attributes = transaction.inode(*directory)?.attributes.clone();
            transaction.writer.object(attributes)?.is_implicit
        }
        Condition::Plain { directory } => {
            let attributes = transaction.inode(*directory)?.attributes.clone();
            transaction.writer.object(attributes)?.record.is_none()
                && !transaction.writer.summary.has_settings(*directory)
        }
        Condition::Completing { upload, part_bytes } => {
            transaction.charges.complete_upload(*upload, *part_bytes);
            transaction.inode(*upload)?.attributes.links > 0
        }
        Condition::Recovering => {
            transaction.charges.allow_overdraft();
            true
        }
        Condition::Permissions {
            inode,
            mode,
            owner,
            acl,
        } => {
            let now = Access::of(transaction, *inode)?;
            transaction.inode(*inode)?.attributes.mode == *mode
                && (now.uid, now.gid) == (owner.uid, owner.gid)
                && acl.is_none_or(|acl| acl == now.acls[0])
        }
        Condition::OnBehalfOf { .. } => true,
        Condition::Tenure(tenure) => !is_late(transaction, *tenure)?,
        Condition::Version {
            inode,
            content_version,
        } => return require_content_version(transaction, *inode, *content_version),
        Condition::Unlocked { path, change, tokens } => {
            require_unlocked(transaction, path, *change, tokens)?;
            true
        }
    };
    if !holds {
        return Err(FsError::Stale.into());
    }
    Ok(OperationResult::Done)
}
