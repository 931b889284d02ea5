//! Locks on files; [`quorumfs_proto::lock`] has the rules for ranges.
//!
//! A session that alone has locks on a file decides on them itself, so that they cost no command. When another session
//! wants one, its lock is queued and the first one is asked to state what it holds. From then on every lock is a command,
//! until one session is alone again.
//!
//! A queued lock is granted here, in turn, and its session is told ([`RowWriter::lock_news`]). One that cannot be granted
//! nor wait leaves the queue: its session asks again, and gets the verdict.
//!
//! Invariant: `LockSessions` and `LockWaits` are what `Locks` says, by session.

use std::collections::BTreeSet;

use quorumfs_proto::limits::FILE_LOCKS_MAX;
use quorumfs_proto::lock::{FileLocks, Lock, LockAction, LockOwner, LockResult, QueuedLock};
use quorumfs_proto::{FsError, InodeNumber, OperationResult, SessionId};

use super::super::fault::{Failure, StorageFault};
use super::super::overlay::KeyRange;
use super::super::tables::{LockSessions, LockWaits, Locks, Rows};
use super::sessions::Left;
use super::transaction::Transaction;
use super::writer::RowWriter;

/// Most owners that are looked at to find a deadlock. Linux looks at ten (`MAX_DEADLK_ITERATIONS`).
const DEADLOCK_OWNERS_MAX: usize = 64;

impl Transaction<'_> {
    pub(super) fn change_locks(
        &mut self,
        inode: InodeNumber,
        action: &LockAction,
    ) -> Result<OperationResult, Failure> {
        let session = self.session()?;
        let result = match (self.peek(inode)?, action) {
            (Some(_), _) => self.writer.change_locks(session, inode, action)?,
            (None, LockAction::Take { .. }) => return Err(FsError::Stale.into()),
            // They ended with the file.
            (None, _) => LockResult::Released,
        };
        Ok(OperationResult::Locks(result))
    }
}

impl RowWriter {
    fn change_locks(
        &mut self,
        session: SessionId,
        inode: InodeNumber,
        action: &LockAction,
    ) -> Result<LockResult, Failure> {
        let before = self.get::<Locks>(&inode)?.unwrap_or_default();
        let mut file = before.clone();
        if file.decider == Some(session) {
            // It states its locks, or has never learned that it decides; then they are as they were.
            file.decider = None;
        }
        let result = match action {
            LockAction::Take { lock, waits } => self.take_lock(inode, &mut file, lock, *waits)?,
            LockAction::Release { owner, range } => {
                file.held.release(session, *owner, *range);
                if file.held.len() > 2 * FILE_LOCKS_MAX {
                    return Err(FsError::NoLocks.into());
                }
                LockResult::Released
            }
            LockAction::StopWaiting { lock } => {
                file.queue.retain(|queued| queued.lock != *lock);
                match file.decider.is_none() && file.held.covers(lock) {
                    // It was granted in the meantime.
                    true => LockResult::Taken { decides: None },
                    false => LockResult::Released,
                }
            }
            LockAction::State { locks } => {
                file.held.release_all(session);
                for lock in locks {
                    if file.decider.is_some() || file.held.conflicts(lock).next().is_some() {
                        return Err(FsError::WouldBlock.into());
                    }
                    file.held.take(*lock);
                }
                LockResult::Released
            }
        };
        self.grant_queued(inode, &mut file)?;
        self.put_locks(inode, &before, &file);
        Ok(result)
    }

    fn take_lock(
        &mut self,
        inode: InodeNumber,
        file: &mut FileLocks,
        lock: &Lock,
        waits: bool,
    ) -> Result<LockResult, Failure> {
        if let Some(decider) = file.decider {
            queue(file, lock, waits)?;
            self.lock_news.push((decider, inode));
            return Ok(LockResult::Queued);
        }
        if file.held.conflicts(lock).next().is_some() {
            if !waits {
                return Err(FsError::WouldBlock.into());
            }
            if self.would_deadlock(inode, file, lock)? {
                return Err(FsError::Deadlock.into());
            }
            queue(file, lock, waits)?;
            return Ok(LockResult::Queued);
        }
        file.queue.retain(|queued| queued.lock != *lock);
        file.held.take(*lock);
        if file.held.len() > FILE_LOCKS_MAX {
            return Err(FsError::NoLocks.into());
        }
        let is_alone = file.queue.is_empty() && file.held.iter().all(|held| held.session == lock.session);
        file.decider = is_alone.then_some(lock.session);
        Ok(LockResult::Taken {
            decides: is_alone.then(|| file.held.clone()),
        })
    }

    /// Grants the queued locks that conflict with none. Removes those that cannot wait.
    fn grant_queued(&mut self, inode: InodeNumber, file: &mut FileLocks) -> Result<(), StorageFault> {
        if file.decider.is_some() {
            return Ok(());
        }
        let mut at = 0;
        while let Some(QueuedLock { lock, waits }) = file.queue.get(at).copied() {
            let is_free = file.held.conflicts(&lock).next().is_none() && file.held.len() < FILE_LOCKS_MAX;
            if !is_free && waits && !self.would_deadlock(inode, file, &lock)? {
                at += 1;
                continue;
            }
            if is_free {
                file.held.take(lock);
            }
            file.queue.remove(at);
            self.lock_news.push((lock.session, inode));
        }
        Ok(())
    }

    /// Whether a program that holds what `wanted` waits for waits for the owner of `wanted`, directly or not. `file` has the
    /// locks on `inode`. As on Linux, only processes are looked at: an open file is no one's alone.
    fn would_deadlock(
        &self,
        inode: InodeNumber,
        file: &FileLocks,
        wanted: &Lock,
    ) -> Result<bool, StorageFault> {
        if !matches!(wanted.owner, LockOwner::Process(_)) {
            return Ok(false);
        }
        let mut seen = BTreeSet::new();
        let mut blockers: Vec<Lock> = file.held.conflicts(wanted).copied().collect();
        while let Some(blocker) = blockers.pop() {
            if blocker.has_owner_of(wanted) {
                return Ok(true);
            }
            let is_process = matches!(blocker.owner, LockOwner::Process(_));
            if !is_process
                || seen.len() == DEADLOCK_OWNERS_MAX
                || !seen.insert((blocker.session, blocker.owner))
            {
                continue;
            }
            let waits = KeyRange::prefix(&blocker.session.0.to_be_bytes());
            for (_, other) in self.collect_keys::<LockWaits>(waits, DEADLOCK_OWNERS_MAX)? {
                let stored;
                let there = match other == inode {
                    true => file,
                    false => {
                        stored = self.get::<Locks>(&other)?.unwrap_or_default();
                        &stored
                    }
                };
                // What a session holds that decides alone, it will say.
                if there.decider.is_some() {
                    continue;
                }
                for queued in there
                    .queue
                    .iter()
                    .filter(|queued| queued.lock.has_owner_of(&blocker))
                {
                    blockers.extend(there.held.conflicts(&queued.lock));
                }
            }
        }
        Ok(false)
    }

    /// Writes the locks on a file, and what each session has to do with them.
    fn put_locks(&mut self, inode: InodeNumber, before: &FileLocks, after: &FileLocks) {
        if before == after {
            return;
        }
        match *after == FileLocks::default() {
            true => self.remove::<Locks>(&inode),
            false => self.put::<Locks>(&inode, after),
        }
        self.put_sessions::<LockSessions>(inode, &sessions(before), &sessions(after));
        self.put_sessions::<LockWaits>(inode, &waiting(before), &waiting(after));
    }

    /// Changes the rows of a file in a table by session.
    fn put_sessions<R>(
        &mut self,
        inode: InodeNumber,
        before: &BTreeSet<SessionId>,
        after: &BTreeSet<SessionId>,
    ) where
        R: Rows<Key = (SessionId, InodeNumber), Value = ()>,
    {
        for session in before.difference(after) {
            self.remove::<R>(&(*session, inode));
        }
        for session in after.difference(before) {
            self.put::<R>(&(*session, inode), &());
        }
    }

    /// Ends the locks of `session` on at most `max` files. Returns whether some are left, and on how many files they ended.
    pub(super) fn drop_locks(&mut self, session: SessionId, max: u32) -> Result<(Left, u32), StorageFault> {
        let prefix = KeyRange::prefix(&session.0.to_be_bytes());
        let locked = self.collect_keys::<LockSessions>(prefix, max as usize)?;
        let dropped = locked.len() as u32;
        for (_, inode) in locked {
            let before = self.get::<Locks>(&inode)?.unwrap_or_default();
            let mut file = before.clone();
            file.decider = file.decider.filter(|decider| *decider != session);
            file.held.release_all(session);
            file.queue.retain(|queued| queued.lock.session != session);
            self.grant_queued(inode, &mut file)?;
            self.put_locks(inode, &before, &file);
        }
        Ok((Left::after(dropped, max), dropped))
    }

    /// Ends all locks on a file that is removed for good.
    pub(super) fn drop_locks_on(&mut self, inode: InodeNumber) -> Result<(), StorageFault> {
        if let Some(file) = self.get::<Locks>(&inode)? {
            let wanted = file.queue.iter().map(|queued| (queued.lock.session, inode));
            self.lock_news.extend(wanted);
            self.put_locks(inode, &file, &FileLocks::default());
        }
        Ok(())
    }
}

/// Adds a lock to the queue, unless it is there.
fn queue(file: &mut FileLocks, lock: &Lock, waits: bool) -> Result<(), FsError> {
    if let Some(queued) = file.queue.iter_mut().find(|queued| queued.lock == *lock) {
        queued.waits |= waits;
        return Ok(());
    }
    if file.queue.len() == FILE_LOCKS_MAX {
        return Err(FsError::NoLocks);
    }
    file.queue.push(QueuedLock { lock: *lock, waits });
    Ok(())
}

/// Returns the sessions that have something to do with the locks.
fn sessions(file: &FileLocks) -> BTreeSet<SessionId> {
    let held = file.held.iter().map(|lock| lock.session);
    held.chain(file.decider).chain(waiting(file)).collect()
}

/// Returns the sessions that want a lock.
fn waiting(file: &FileLocks) -> BTreeSet<SessionId> {
    file.queue.iter().map(|queued| queued.lock.session).collect()
}
