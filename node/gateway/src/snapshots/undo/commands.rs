//! Sends the operations of many steps in few commands.
//!
//! Invariant: each group of operations takes effect atomically and in order, and is rejected only for its own
//! sake.

use std::sync::Arc;

use quorumfs_api::journal::KeptReason;
use quorumfs_proto::command::Condition;
use quorumfs_proto::scope::Owner;
use quorumfs_proto::{FsError, Operation, OperationResult, Outcome};

use super::facts::State;
use crate::files::access::{Access, is_outdated};
use crate::files::copying::{COMMAND_BYTES_MAX, OPERATIONS_MAX};
use crate::files::error::CallError;
use crate::snapshots::restore::Returns;

/// The result of a step: why it has left a change, if it has.
pub(super) type Verdict<T = ()> = Result<T, KeptReason>;

/// The outcome of a group.
pub(super) struct Applied {
    pub(super) outcome: Arc<Outcome>,
    /// The position of its last operation.
    last: usize,
}

impl Applied {
    pub(super) fn last_result(&self) -> Option<&OperationResult> {
        self.outcome.results.get(self.last)
    }
}

/// Separates the failures of one step (the inner result) from those that end the undo.
pub(super) fn verdict<T>(result: Result<T, CallError>) -> Result<Verdict<T>, CallError> {
    Ok(match result {
        Ok(value) => Ok(value),
        Err(CallError::Denied(_)) => Err(KeptReason::NotPermitted),
        Err(CallError::Rejected(FsError::WouldBlock)) => Err(KeptReason::InUse),
        Err(CallError::Rejected(FsError::Exists)) => Err(KeptReason::NameTaken),
        Err(CallError::Rejected(FsError::NotEmpty)) => Err(KeptReason::NotEmpty),
        Err(CallError::Rejected(error)) if is_outdated(error) => Err(KeptReason::ChangedByOther),
        // Each further step would wait for space in vain.
        Err(error @ (CallError::Rejected(FsError::NoSpace) | CallError::Unavailable(_))) => {
            return Err(error);
        }
        Err(CallError::Rejected(_)) => Err(KeptReason::Failed),
    })
}

/// Returns the condition that the inode still has the permissions of `state`.
pub(super) fn same_permissions(state: &State) -> Operation {
    let now = &state.attributes;
    Operation::Require(Condition::Permissions {
        inode: now.inode,
        mode: now.mode,
        owner: Owner {
            uid: now.uid,
            gid: now.gid,
        },
        acl: Some(state.acls[0]),
    })
}

/// Returns the share of a command that an operation takes up, where the whole is [`COMMAND_BYTES_MAX`].
fn weight(operation: &Operation) -> u64 {
    /// Makes one value of the maximum size fill a command.
    const XATTR_FACTOR: u64 = 1024;
    match operation {
        Operation::CopyRange { range, .. } => range.length,
        Operation::SetXattr { value, .. } => value.len() as u64 * XATTR_FACTOR,
        _ => 0,
    }
}

/// Applies `groups`, none of which is empty or refers to an inode that it creates.
pub(super) async fn apply_all(
    access: &Access,
    sender: &Returns,
    groups: &[Vec<Operation>],
) -> Result<Vec<Verdict<Applied>>, CallError> {
    let mut verdicts = Vec::new();
    while verdicts.len() < groups.len() {
        let left = &groups[verdicts.len()..];
        let batch = &left[..fitting(left, access.operations_max(OPERATIONS_MAX))];
        match verdict(sender.apply(batch.concat()).await)? {
            Ok(outcome) => verdicts.extend(split(outcome, batch)),
            Err(reason) if batch.len() == 1 => verdicts.push(Err(reason)),
            Err(_) => {
                for one in batch.chunks(1) {
                    match verdict(sender.apply(one.concat()).await)? {
                        Ok(outcome) => verdicts.extend(split(outcome, one)),
                        Err(reason) => verdicts.push(Err(reason)),
                    }
                }
            }
        }
    }
    Ok(verdicts)
}

/// Returns how many of `groups` go into the next command; at least one.
fn fitting(groups: &[Vec<Operation>], operations_max: usize) -> usize {
    let (mut operations, mut total) = (0, 0);
    let too_many = groups.iter().position(|group| {
        operations += group.len();
        total += group.iter().map(weight).sum::<u64>();
        operations > operations_max || total > COMMAND_BYTES_MAX
    });
    too_many.unwrap_or(groups.len()).max(1)
}

fn split(outcome: Outcome, groups: &[Vec<Operation>]) -> Vec<Verdict<Applied>> {
    let outcome = Arc::new(outcome);
    let mut end = 0;
    Vec::from_iter(groups.iter().map(|group| {
        end += group.len();
        Ok(Applied {
            outcome: Arc::clone(&outcome),
            last: end.saturating_sub(1),
        })
    }))
}
