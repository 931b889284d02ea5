//! Applies file lock operations. The rules for ranges are in [`quorumfs_proto::lock`].
//!
//! If only one session has locks on a file, it becomes the *lock delegate* and manages them locally, without
//! commands. When another session requests a lock, the request is queued and the delegate is told to report
//! its locks. From then on each lock operation is a command, until only one session is left again. A session
//! with a read-only mount token never becomes the lock delegate, because a delegate that does not report
//! blocks every request, as an exclusive lock would.
//!
//! Queued requests are granted in order, and their sessions are notified ([`RowWriter::lock_news`]). A
//! request that can neither be granted nor wait is dropped from the queue. Its session then retries and
//! receives the error. A request that would downgrade a lock is also dropped once it is free: if its caller
//! were interrupted, it would go on believing that its lock is exclusive.
//!
//! Invariant: `LockSessions` and `LockWaits` are exact indexes of `Locks` by session.
//!
//! From [`level::ABSENCES`] on, the locks of an expired session are kept for its mount, which may only be
//! asleep or offline. A *dormant* lock is a lock or delegation in `Locks` whose session has ended. It blocks
//! nobody, and queries do not show it. It only proves that no other session has locked or written the file
//! since, so either of those deletes it. The rest are deleted when the session is forgotten.
//!
//! From [`level::FAILOVER`] on, a shared lock instead replaces each session's dormant locks with a *lock
//! mark* ([`Lock::mark`]), which proves that nobody has written the file or locked it exclusively. A marked
//! file is therefore not delegated. Only the mount knows what it held under a delegation, so
//! [`reclaim_locks`] refuses a mark, and [`reclaim_shared_locks`] takes the mount's own list.
//!
//! From [`level::CONFLICTS`] on, a *lock probe* ([`Lock::is_probe`]), which `F_GETLK` requests only to make
//! the delegate report, neither marks nor deletes dormant locks: it is refused if there are any, and leaves
//! the queue when the lock delegate's session expires.

use std::collections::BTreeSet;

use quorumfs_proto::limits::FILE_LOCKS_MAX;
use quorumfs_proto::lock::{FileLocks, Lock, LockAction, LockMode, LockOwner, LockResult, QueuedLock};
use quorumfs_proto::scope::Scope;
use quorumfs_proto::{FsError, InodeNumber, OperationResult, SessionId, level};

use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::limits::COMMAND_FREED_EXTENTS_MAX;
use crate::store::overlay::KeyRange;
use crate::tables::{Departed, LockSessions, LockWaits, Locks, Rows};
use crate::tokens::apply::confinement::is_outside;

/// Maximum number of owners that deadlock detection visits. Linux visits ten (`MAX_DEADLK_ITERATIONS`).
const DEADLOCK_OWNERS_MAX: usize = 64;

pub(crate) fn change_locks(
    transaction: &mut Transaction,
    inode: InodeNumber,
    action: &LockAction,
) -> Result<OperationResult, Failure> {
    let session = transaction.session()?;
    let result = match (transaction.peek(inode)?, action) {
        (Some(_), _) if !is_outside(transaction, inode)? => {
            let scope = transaction.confinement().map(|confinement| confinement.scope);
            transaction.writer.change_locks(session, scope, inode, action)?
        }
        (_, LockAction::Take { .. }) => return Err(FsError::Stale.into()),
        // The file may have been moved out of the scope while the session had locks on it.
        (Some(_), _) => {
            transaction.writer.drop_session_locks(session, inode)?;
            LockResult::Released
        }
        // The locks were removed together with the file.
        (None, _) => LockResult::Released,
    };
    Ok(OperationResult::Locks(result))
}

impl RowWriter {
    fn change_locks(
        &mut self,
        session: SessionId,
        scope: Option<Scope>,
        inode: InodeNumber,
        action: &LockAction,
    ) -> Result<LockResult, Failure> {
        let before = self.get::<Locks>(&inode)?.unwrap_or_default();
        let mut file = before.clone();
        if file.delegate == Some(session) {
            // Either the session is reporting its locks, or it never learned that it was the lock delegate
            // and the stored locks are current.
            file.delegate = None;
        }
        let result = match action {
            LockAction::Take { lock, waits } => {
                let is_dormant = |session| !self.is_living(session);
                if self.is_probe(lock)
                    && file.delegate.is_none_or(is_dormant)
                    && sessions(&file).into_iter().any(is_dormant)
                {
                    return Err(FsError::WouldBlock.into());
                }
                if self.only_marks(lock) {
                    self.mark_dormant(&mut file);
                } else {
                    self.remove_dormant(&mut file);
                }
                let may_delegate = scope.is_none_or(|scope| !scope.is_read_only);
                self.take_lock(inode, &mut file, lock, *waits, may_delegate)?
            }
            LockAction::Release { owner, range } => {
                file.held.release(session, *owner, *range);
                if file.held.len() > 2 * FILE_LOCKS_MAX {
                    return Err(FsError::NoLocks.into());
                }
                LockResult::Released
            }
            LockAction::StopWaiting { lock } => {
                file.queue.retain(|queued| queued.lock != *lock);
                match file.delegate.is_none() && file.held.covers(lock) {
                    // It was granted in the meantime.
                    true => LockResult::Taken { delegated: None },
                    false => LockResult::Released,
                }
            }
            LockAction::State { locks } => {
                file.held.release_all(session);
                for lock in locks {
                    if file.delegate.is_some() || file.held.conflicts(lock).next().is_some() {
                        return Err(FsError::WouldBlock.into());
                    }
                    file.held.take(*lock);
                }
                // Otherwise each of a token's sessions could add a full report, and the work for this file
                // would be unbounded.
                if scope.is_some() && file.held.len() > before.held.len().max(2 * FILE_LOCKS_MAX) {
                    return Err(FsError::NoLocks.into());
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
        may_delegate: bool,
    ) -> Result<LockResult, Failure> {
        if let Some(delegate) = file.delegate {
            queue(file, lock, waits)?;
            self.lock_news.push((delegate, inode));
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
        let delegates = is_alone && may_delegate;
        file.delegate = delegates.then_some(lock.session);
        Ok(LockResult::Taken {
            delegated: delegates.then(|| file.held.clone()),
        })
    }

    /// Grants the queued requests that have no conflict, and drops those that cannot wait.
    fn grant_queued(&mut self, inode: InodeNumber, file: &mut FileLocks) -> Result<(), StorageFault> {
        if file.delegate.is_some() {
            return Ok(());
        }
        let mut at = 0;
        while let Some(QueuedLock { lock, waits }) = file.queue.get(at).copied() {
            let is_free = file.held.conflicts(&lock).next().is_none() && file.held.len() < FILE_LOCKS_MAX;
            if !is_free && waits && !self.would_deadlock(inode, file, &lock)? {
                at += 1;
                continue;
            }
            let is_only_woken =
                self.summary.feature_level >= level::ABSENCES && !file.held.downgrades(&lock).is_empty();
            if is_free && !is_only_woken {
                file.held.take(lock);
            }
            file.queue.remove(at);
            self.lock_news.push((lock.session, inode));
        }
        Ok(())
    }

    /// Whether a process that blocks `wanted` is itself waiting, directly or indirectly, for the owner of
    /// `wanted`. `file` holds the locks on `inode`. As on Linux, only process locks are considered, because
    /// several processes may share an open file.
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
            let waits = KeyRange::prefix(&blocker.session);
            for (_, other) in self.collect_keys::<LockWaits>(waits, DEADLOCK_OWNERS_MAX)? {
                let stored;
                let there = match other == inode {
                    true => file,
                    false => {
                        stored = self.get::<Locks>(&other)?.unwrap_or_default();
                        &stored
                    }
                };
                // A lock delegate's locks are unknown until it reports them.
                if there.delegate.is_some() {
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

    /// Stores the locks on a file and updates the per-session indexes.
    fn put_locks(&mut self, inode: InodeNumber, before: &FileLocks, after: &FileLocks) {
        if before == after {
            return;
        }
        self.put_or_remove::<Locks>(&inode, after);
        self.put_sessions::<LockSessions>(inode, &sessions(before), &sessions(after));
        self.put_sessions::<LockWaits>(inode, &waiting(before), &waiting(after));
    }

    /// Updates a file's rows in one per-session index.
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

    /// Releases the locks of `session` on at most `max` files. Returns the number of files processed.
    pub(crate) fn drop_locks(&mut self, session: SessionId, max: u32) -> Result<u32, StorageFault> {
        let prefix = KeyRange::prefix(&session);
        let locked = self.collect_keys::<LockSessions>(prefix, max as usize)?;
        let dropped = locked.len() as u32;
        for (_, inode) in locked {
            self.drop_session_locks(session, inode)?;
        }
        Ok(dropped)
    }

    /// Releases the locks and requests of `session` on one file.
    fn drop_session_locks(&mut self, session: SessionId, inode: InodeNumber) -> Result<(), StorageFault> {
        let before = self.get::<Locks>(&inode)?.unwrap_or_default();
        let mut file = before.clone();
        file.retain_sessions(|other| other != session);
        self.grant_queued(inode, &mut file)?;
        self.put_locks(inode, &before, &file);
        Ok(())
    }

    /// Releases all locks on a file that is being freed.
    pub(crate) fn drop_locks_on(&mut self, inode: InodeNumber) -> Result<(), StorageFault> {
        if let Some(file) = self.get::<Locks>(&inode)? {
            let wanted = file.queue.iter().map(|queued| (queued.lock.session, inode));
            self.lock_news.extend(wanted);
            self.put_locks(inode, &file, &FileLocks::default());
        }
        Ok(())
    }

    /// Leaves the locks of a session that has just expired dormant, as if the waiters had come afterwards. If
    /// they are too many for one step, it drops them instead, and returns the result of
    /// [`RowWriter::drop_locks`]. Otherwise it returns 0.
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
            if file.delegate == Some(session) {
                let probes = Vec::from_iter(file.queue.extract_if(.., |queued| self.is_probe(&queued.lock)));
                self.lock_news
                    .extend(probes.iter().map(|probe| (probe.lock.session, inode)));
            }
            if file.queue.is_empty() {
                self.put_locks(inode, &before, &file);
            } else if file.queue.iter().all(|queued| self.only_marks(&queued.lock)) {
                self.mark_dormant(&mut file);
                self.grant_queued(inode, &mut file)?;
                self.put_locks(inode, &before, &file);
            } else {
                self.drop_session_locks(session, inode)?;
            }
        }
        Ok(0)
    }

    /// Whether a request for `lock` must leave dormant locks as they are.
    fn is_probe(&self, lock: &Lock) -> bool {
        self.summary.feature_level >= level::CONFLICTS && lock.is_probe()
    }

    /// Whether a request for `lock` marks dormant locks instead of deleting them.
    fn only_marks(&self, lock: &Lock) -> bool {
        self.summary.feature_level >= level::FAILOVER && lock.mode == LockMode::Shared
    }

    /// Replaces the dormant locks in `file` with marks, as far as those leave room for the locks of living
    /// sessions.
    fn mark_dormant(&self, file: &mut FileLocks) {
        let mut dormant = sessions(file);
        dormant.retain(|session| !self.is_living(*session));
        self.remove_dormant(file);
        // A new lock may also split an old one.
        let room = FILE_LOCKS_MAX.saturating_sub(file.held.len() + file.queue.len() + 2);
        for session in dormant.into_iter().take(room) {
            file.held.take(Lock::mark(session));
        }
    }

    /// Removes the dormant locks from `file`.
    fn remove_dormant(&self, file: &mut FileLocks) {
        if self.summary.feature_level >= level::ABSENCES {
            file.retain_sessions(|session| self.is_living(session));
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

/// Queues a lock request, unless it is already queued.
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

/// Returns the sessions that hold, request or manage locks on the file.
fn sessions(file: &FileLocks) -> BTreeSet<SessionId> {
    let held = file.held.iter().map(|lock| lock.session);
    held.chain(file.delegate).chain(waiting(file)).collect()
}

/// Returns the sessions that have a queued lock request.
fn waiting(file: &FileLocks) -> BTreeSet<SessionId> {
    file.queue.iter().map(|queued| queued.lock.session).collect()
}

/// Applies [`quorumfs_proto::Operation::ReclaimLocks`].
pub(crate) fn reclaim_locks(
    transaction: &mut Transaction,
    from: SessionId,
    inodes: &[InodeNumber],
) -> Result<OperationResult, Failure> {
    let session = successor_of(transaction, from)?;
    for &inode in inodes {
        if is_outside(transaction, inode)? || !transaction.writer.contains::<LockSessions>(&(from, inode))? {
            return Err(FsError::Stale.into());
        }
        let before = transaction.writer.get::<Locks>(&inode)?.unwrap_or_default();
        if before.held.covers(&Lock::mark(from)) {
            return Err(FsError::Stale.into());
        }
        let mut file = before.clone();
        file.held.transfer(from, session);
        if file.delegate == Some(from) {
            file.delegate = Some(session);
        }
        transaction.writer.put_locks(inode, &before, &file);
    }
    Ok(OperationResult::Done)
}

/// Applies [`quorumfs_proto::Operation::ReclaimSharedLocks`].
pub(crate) fn reclaim_shared_locks(
    transaction: &mut Transaction,
    from: SessionId,
    files: &[(InodeNumber, Vec<Lock>)],
) -> Result<OperationResult, Failure> {
    let session = successor_of(transaction, from)?;
    for (inode, locks) in files {
        let has_locks = |session| transaction.writer.contains::<LockSessions>(&(session, *inode));
        if !(has_locks(from)? || has_locks(session)?) || is_outside(transaction, *inode)? {
            return Err(FsError::Stale.into());
        }
        transaction.writer.drop_session_locks(from, *inode)?;
        change_locks(transaction, *inode, &LockAction::State { locks: locks.clone() })?;
    }
    Ok(OperationResult::Done)
}

/// Returns the sending session, if it may reclaim the locks of `from`.
fn successor_of(transaction: &Transaction, from: SessionId) -> Result<SessionId, Failure> {
    let session = transaction.session()?;
    let writer = &*transaction.writer;
    // With another token, the sender might get an exclusive lock that it could not have taken.
    if writer.is_living(from)
        || writer.session_token(from) != writer.session_token(session)
        || transaction.writer.contains::<Departed>(&from)?
    {
        return Err(FsError::Stale.into());
    }
    Ok(session)
}
