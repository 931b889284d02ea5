//! Keeps the locks of an expired session for its mount, which may only be asleep or offline. From [`level::ABSENCES`] on.
//!
//! A *dormant* lock is a lock or delegation in `Locks` whose session has ended. It blocks nobody, and queries do not show it. It only
//! proves that no other session has locked or written the file since, so either of those deletes it. The rest are deleted when the
//! session is forgotten.

use quorumfs_proto::lock::FileLocks;
use quorumfs_proto::{FsError, InodeNumber, OperationResult, SessionId, level};

use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::limits::COMMAND_FREED_EXTENTS_MAX;
use crate::store::overlay::KeyRange;
use crate::tables::{Departed, LockSessions, Locks};
use crate::tokens::apply::confinement::is_outside;

/// Applies [`quorumfs_proto::Operation::ReclaimLocks`].
pub(crate) fn reclaim_locks(
    transaction: &mut Transaction,
    from: SessionId,
    inodes: &[InodeNumber],
) -> Result<OperationResult, Failure> {
    let (session, summary) = (transaction.session()?, &transaction.writer.summary);
    // With another token, the sender might get an exclusive lock that it could not have taken.
    if summary.living.contains_key(&from)
        || summary.scopes.sessions.get(&from) != summary.scopes.sessions.get(&session)
        || transaction.writer.contains::<Departed>(&from)?
    {
        return Err(FsError::Stale.into());
    }
    for &inode in inodes {
        if is_outside(transaction, inode)? || !transaction.writer.contains::<LockSessions>(&(from, inode))? {
            return Err(FsError::Stale.into());
        }
        let before = transaction.writer.get::<Locks>(&inode)?.unwrap_or_default();
        let mut file = before.clone();
        file.held.transfer(from, session);
        if file.decider == Some(from) {
            file.decider = Some(session);
        }
        transaction.writer.put_locks(inode, &before, &file);
    }
    Ok(OperationResult::Done)
}

impl RowWriter {
    /// Leaves the locks of a session that has just expired dormant, except on files with a waiter. If they are too many for one
    /// step, it drops them instead, and returns the result of [`RowWriter::drop_locks`]. Otherwise it returns 0.
    pub(crate) fn make_locks_dormant(&mut self, session: SessionId) -> Result<u32, StorageFault> {
        let max = COMMAND_FREED_EXTENTS_MAX;
        let files = KeyRange::prefix(&session);
        let locked = self.collect_keys::<LockSessions>(files, max as usize)?;
        if locked.len() == max as usize {
            return self.drop_locks(session, max);
        }
        for (_, inode) in locked {
            let before = self.get::<Locks>(&inode)?.unwrap_or_default();
            let mut file = before.clone();
            file.queue.retain(|queued| queued.lock.session != session);
            if file.queue.is_empty() {
                self.put_locks(inode, &before, &file);
            } else {
                self.drop_session_locks(session, inode)?;
            }
        }
        Ok(0)
    }

    /// Removes the dormant locks from `file`.
    pub(crate) fn remove_dormant(&self, file: &mut FileLocks) {
        if self.summary.feature_level >= level::ABSENCES {
            file.retain_sessions(|session| self.summary.living.contains_key(&session));
        }
    }

    /// Deletes the dormant locks on a file whose data has changed.
    pub(crate) fn drop_dormant_locks(&mut self, inode: InodeNumber) -> Result<(), StorageFault> {
        if let Some(before) = self.get::<Locks>(&inode)? {
            let mut file = before.clone();
            self.remove_dormant(&mut file);
            if file != before {
                self.grant_queued(inode, &mut file)?;
                self.put_locks(inode, &before, &file);
            }
        }
        Ok(())
    }
}
