//! Moves the dormant locks of a lost session to the next one, before that becomes the current session.
//!
//! Invariant: each [`LockClaim`] is reclaimed in one command, so completely or not at all. This module does
//! not know processes.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::join_all;
use quorumfs_proto::lock::Lock;
use quorumfs_proto::{Command, InodeNumber, Operation, SessionId};

use crate::interface::{LockClaim, LockHolder};
use crate::mutation::Mutator;
use crate::session::Epoch;

/// Reclaims as many claims of `holder` as possible for `next`, and returns their files.
pub(crate) async fn reclaim_locks(
    mutator: &Arc<Mutator>,
    holder: &dyn LockHolder,
    next: &Arc<Epoch>,
) -> Vec<InodeNumber> {
    let (from, to) = (mutator.sessions.current().session, next.session);
    let claims = holder.claims(from);
    let wanted = files_of(claims.iter());
    if wanted.is_empty() {
        return wanted;
    }
    let send = |command: Command| async move {
        command.validate(to).is_ok() && matches!(mutator.mutate_first(next, command).await, Some(Ok(_)))
    };
    // Usually nobody has touched any of the files.
    let inodes = wanted.clone();
    let reclaimed = if send(Command::single(Operation::ReclaimLocks { from, inodes })).await {
        wanted.clone()
    } else {
        let granted = join_all(claims.iter().map(|claim| send(command_for(claim, from, to)))).await;
        files_of(
            claims
                .iter()
                .zip(granted)
                .filter_map(|(claim, is_granted)| is_granted.then_some(claim)),
        )
    };
    if reclaimed.len() < wanted.len() {
        tracing::warn!(
            files = wanted.len() - reclaimed.len(),
            "cannot reclaim the file locks of some processes, usually because another client has used one of their files; \
             their handles return EIO until they are closed"
        );
    }
    if !reclaimed.is_empty() {
        tracing::info!(
            files = reclaimed.len(),
            "reclaimed file locks of the lost session"
        );
        holder.reclaimed(&reclaimed, from, to);
    }
    reclaimed
}

/// Returns the files of `claims`, without duplicates.
fn files_of<'a>(claims: impl Iterator<Item = &'a LockClaim>) -> Vec<InodeNumber> {
    let files = claims.flat_map(|claim| claim.shared.iter().map(|(inode, _)| inode).chain(&claim.files));
    Vec::from_iter(BTreeSet::from_iter(files.copied()))
}

fn command_for(claim: &LockClaim, from: SessionId, session: SessionId) -> Command {
    let inodes = claim.files.clone();
    let mut operations = vec![Operation::ReclaimLocks { from, inodes }];
    if !claim.shared.is_empty() {
        let moved = |locks: &[Lock]| locks.iter().map(|lock| Lock { session, ..*lock }).collect();
        let files = claim
            .shared
            .iter()
            .map(|(inode, locks)| (*inode, moved(locks)))
            .collect();
        operations.push(Operation::ReclaimSharedLocks { from, files });
    }
    Command::of(operations)
}
