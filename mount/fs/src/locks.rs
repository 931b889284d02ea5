//! Locks of programs on files, as by fcntl(2) and flock(2), which exclude the programs of all mounts.
//!
//! The cluster decides; [`quorumfs_proto::lock`] has the rules. As long as no other mount has a lock on a file, this one
//! decides itself, without a command, under a lease that is valid at that moment. When another mount wants a lock, this one
//! commits what was written to the file and states its locks. From then on each lock is a command, until one mount is alone
//! again.
//!
//! A lock that must wait is queued in the cluster. The cluster tells when something has changed; because that may be lost,
//! a waiting program also asks from time to time.
//!
//! Invariants: what was written to a file is committed before another mount can lock it. Locks end with the session. Then
//! the handles through which they were taken answer EIO, and what was written and not committed is given up, because
//! another mount may have locked the file in between; also if its program has released the lock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorumfs_proto::lock::{Lock, LockAction, LockMode, LockOwner, LockRange, LockResult};
use quorumfs_proto::{Command, FsError, InodeNumber, Operation, OperationResult, Query, SessionId, limits};
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

use crate::commit::Committer;
use crate::handles::{Handle, OpenFile, OpenFiles};
use crate::interrupt::{check_interrupted, interruptible, uninterruptible};
use crate::lock_table::{Decider, LockState, LockTable, LockedFile};
use crate::metadata::Metadata;
use crate::pages::KernelPages;
use crate::{Cluster, OpenInode, Put};

/// Interval at which a program that waits for a lock asks for it, in case it was not told.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time for another mount to release the locks of a file that a program has closed there: close(2) does not wait for it.
const CLOSE_TIME: Duration = Duration::from_millis(10);
/// Pause between attempts to tell the cluster which locks there are.
const REPORT_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Stands for a handle in a lock that is taken only to learn of others.
const NO_HANDLE: Handle = Handle::MAX;

/// A lock that a program wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WantedLock {
    /// Who wants it.
    pub owner: LockOwner,
    /// What it covers.
    pub range: LockRange,
    /// Whether others may hold it too.
    pub mode: LockMode,
    /// Id of the process.
    pub process: u32,
}

/// The state of a lock that was asked for.
enum Progress {
    Taken(Before),
    Queued,
    /// It is neither held nor queued: it must be asked for again.
    Open,
}

/// Who had the lock before.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Before {
    /// Programs of this mount, or nobody.
    Here,
    /// Programs of any mount, which may have changed the file.
    Anywhere,
}

/// Takes and releases the file locks of applications.
pub struct FileLocks<C: Cluster> {
    cluster: Arc<C>,
    open: Arc<OpenFiles<Put<C>>>,
    lock_table: Arc<LockTable>,
    committer: Arc<Committer<C>>,
    metadata: Arc<Metadata<C>>,
    pages: Arc<KernelPages<C>>,
}

impl<C: Cluster> FileLocks<C> {
    pub(crate) fn new(
        cluster: &Arc<C>,
        open: &Arc<OpenFiles<Put<C>>>,
        lock_table: &Arc<LockTable>,
        committer: &Arc<Committer<C>>,
        metadata: &Arc<Metadata<C>>,
        pages: &Arc<KernelPages<C>>,
    ) -> Arc<Self> {
        Arc::new(FileLocks {
            cluster: Arc::clone(cluster),
            open: Arc::clone(open),
            lock_table: Arc::clone(lock_table),
            committer: Arc::clone(committer),
            metadata: Arc::clone(metadata),
            pages: Arc::clone(pages),
        })
    }

    /// Takes a lock. If it conflicts and `waits`, waits until it is free.
    ///
    /// # Errors
    /// [`FsError::WouldBlock`] if it conflicts; [`FsError::Deadlock`]; [`FsError::NoLocks`] if the file has too many, or the
    /// nodes know of none; [`FsError::TimedOut`] if the caller is interrupted.
    pub async fn lock(
        self: &Arc<Self>,
        handle: Handle,
        wanted: WantedLock,
        waits: bool,
    ) -> Result<(), FsError> {
        let node = Arc::clone(&self.file_of_request(handle)?.node);
        // A database reads under a lock. In a snapshot there is no writer to keep away.
        if node.inode.is_past() {
            return Ok(());
        }
        let file = self.locked_file(node.inode);
        self.give_up_for_conversion(&file, wanted).await?;
        let mut may_be_closing = !matches!(wanted.owner, LockOwner::Process(_));
        loop {
            check_interrupted().await?;
            let heard = file.news.notified();
            tokio::pin!(heard);
            // Before the question, so that no change is missed after it.
            heard.as_mut().enable();
            let taken = self.take_lock(&file, handle, wanted, waits).await;
            if let Err(FsError::WouldBlock) = taken
                && may_be_closing
                && file.state_in(self.cluster.session()).await.decider == Decider::Cluster
            {
                may_be_closing = false;
                tokio::time::sleep(CLOSE_TIME).await;
                continue;
            }
            let (lock, mut progress) = taken?;
            while let Progress::Queued = progress {
                let told = async { Ok(timeout(POLL_INTERVAL, heard.as_mut()).await) };
                if let Err(interrupted) = interruptible(told).await {
                    self.stop_waiting(&file, lock);
                    return Err(interrupted);
                }
                heard.set(file.news.notified());
                heard.as_mut().enable();
                let polled = self.poll_lock(&file, handle, &lock).await;
                progress = polled.inspect_err(|_| self.stop_waiting(&file, lock))?;
            }
            if let Progress::Taken(before) = progress {
                let refreshed = match before {
                    Before::Here => Ok(()),
                    Before::Anywhere => {
                        if self
                            .lock_table
                            .check_fence(&node, || self.cluster.session())
                            .is_err()
                        {
                            // Gives up the bytes of the lost lock, which would hide what others have written since.
                            let _still_fenced = self.commit_for_others(node.inode).await;
                        }
                        self.refresh_content(&node).await
                    }
                };
                if refreshed.is_err() {
                    self.release_lock(&file, wanted.owner, wanted.range).await?;
                }
                return refreshed;
            }
        }
    }

    /// Releases the lock of an open file that is about to get one of another mode: flock(2) removes the old one first, so two
    /// programs that convert theirs do not wait for each other.
    async fn give_up_for_conversion(
        self: &Arc<Self>,
        file: &Arc<LockedFile>,
        wanted: WantedLock,
    ) -> Result<(), FsError> {
        let LockOwner::Flock(_) = wanted.owner else {
            return Ok(());
        };
        let converts = {
            let state = file.state_in(self.cluster.session()).await;
            let mut held = state.held.iter();
            held.any(|held| held.owner == wanted.owner && held.mode != wanted.mode)
        };
        if converts {
            self.release_lock(file, wanted.owner, LockRange::WHOLE).await?;
        }
        Ok(())
    }

    /// Releases what `owner` holds in `range`.
    pub async fn unlock(
        self: &Arc<Self>,
        handle: Handle,
        owner: LockOwner,
        range: LockRange,
    ) -> Result<(), FsError> {
        let inode = self.open.get(handle)?.node.inode;
        match self.lock_table.find(inode) {
            Some(file) => Box::pin(self.release_lock(&file, owner, range)).await,
            None => Ok(()),
        }
    }

    /// Returns the first lock in the file with which `wanted` conflicts.
    pub async fn find_lock(
        self: &Arc<Self>,
        handle: Handle,
        wanted: WantedLock,
    ) -> Result<Option<Lock>, FsError> {
        let inode = self.file_of_request(handle)?.node.inode;
        let file = self.locked_file(inode);
        loop {
            let state = self.certain_state(&file).await?;
            let lock = lock_of(&state, wanted);
            if state.decider == Decider::Mount {
                return Ok(state.held.first_conflict(&lock));
            }
            let known = self.metadata.ask(Query::locks(inode)).await.map_err(for_locks)?;
            drop(state);
            if known.decider.is_none() {
                return Ok(known.held.first_conflict(&lock));
            }
            // Only the mount that decides knows its locks. It states them when another one wants any.
            let any = WantedLock {
                owner: LockOwner::OpenFile(NO_HANDLE),
                range: LockRange::new(u64::MAX, u64::MAX).unwrap_or(LockRange::WHOLE),
                mode: LockMode::Shared,
                process: 0,
            };
            match self.lock(handle, any, false).await {
                Ok(()) => self.unlock(handle, any.owner, any.range).await?,
                Err(FsError::WouldBlock) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Releases the locks that end when the last descriptor of a handle is closed.
    pub(crate) async fn release_locks_of(self: &Arc<Self>, handle: Handle, inode: InodeNumber) {
        if let Some(file) = self.lock_table.find(inode) {
            for owner in [LockOwner::OpenFile(handle), LockOwner::Flock(handle)] {
                // The cluster is told as soon as it can be.
                let _ = Box::pin(self.release_lock(&file, owner, LockRange::WHOLE)).await;
            }
        }
        if self.lock_table.has_lost(handle, || self.cluster.session()) {
            // What was written is given up as long as it is known that the lock was lost.
            let _still_fenced = Box::pin(self.commit_for_others(inode)).await;
        }
        self.lock_table.closed(handle);
    }

    /// Notes that the cluster says that the locks on these files have changed.
    pub(crate) fn locks_changed(self: &Arc<Self>, inodes: &[InodeNumber]) {
        for inode in inodes {
            let file = self.locked_file(*inode);
            file.news.notify_waiters();
            let locks = Arc::clone(self);
            quorumfs_runtime::spawn(async move {
                let mut state = file.state_in(locks.cluster.session()).await;
                if state.decider != Decider::Cluster {
                    // If that fails, the mount that wants a lock makes the cluster ask again.
                    let _ = locks.report_locks(&file, &mut state).await;
                }
            });
        }
    }

    /// Notes that no program has a lock on the file any more. What they wrote and is not committed stays bound to `session`, which
    /// may have ended without this mount knowing.
    fn all_released(&self, inode: InodeNumber, session: SessionId) {
        if let Some(node) = self.open.find(inode) {
            let mut state = node.state.lock();
            if !state.is_clean() {
                state.locked_in.get_or_insert(session);
            }
        }
        self.lock_table.released(inode, session);
    }

    /// Returns what is known of the locks on a file. If too many files are known, unused ones are given up.
    fn locked_file(self: &Arc<Self>, inode: InodeNumber) -> Arc<LockedFile> {
        let (file, mut unused) = self.lock_table.file(inode);
        if !unused.is_empty() {
            let locks = Arc::clone(self);
            quorumfs_runtime::spawn(async move {
                for unused in unused.chunks_mut(limits::COMMAND_OPERATIONS_MAX) {
                    unused
                        .iter_mut()
                        .for_each(|(_, state)| state.decider = Decider::Unknown);
                    let operations = unused.iter().map(|(inode, _)| Operation::Locks {
                        inode: *inode,
                        action: LockAction::State { locks: Vec::new() },
                    });
                    let command = Command {
                        chunks: Vec::new(),
                        operations: operations.collect(),
                    };
                    if locks.metadata.mutate_all(command, &[]).await.is_ok() {
                        unused
                            .iter_mut()
                            .for_each(|(_, state)| state.decider = Decider::Cluster);
                    }
                }
            });
        }
        file
    }

    async fn take_lock(
        self: &Arc<Self>,
        file: &Arc<LockedFile>,
        handle: Handle,
        wanted: WantedLock,
        waits: bool,
    ) -> Result<(Lock, Progress), FsError> {
        let mut state = self.certain_state(file).await?;
        let lock = lock_of(&state, wanted);
        if state.decider == Decider::Mount {
            self.drop_closed(file.inode, &mut state);
            let is_free = state.held.conflicts(&lock).next().is_none();
            if is_free && state.held.len() < limits::FILE_LOCKS_MAX {
                state.held.take(lock);
                self.lock_table.taken(handle, file.inode, state.session);
                return Ok((lock, Progress::Taken(Before::Here)));
            }
            if !is_free && !waits {
                return Err(FsError::WouldBlock);
            }
            // It waits in the cluster, which sees deadlocks with programs of other mounts.
            self.report_locks(file, &mut state).await?;
        }
        let before = state.held.clone();
        let result = match self
            .send_locks(file.inode, LockAction::Take { lock, waits })
            .await
        {
            Ok(result) => result,
            Err(error) => {
                if self.cluster.session() != state.session {
                    // The lock was wanted for a session that has ended.
                    return Ok((lock, Progress::Open));
                }
                if error.is_undecided() {
                    self.report_locks_later(file, &mut state);
                }
                return Err(for_locks(error));
            }
        };
        let LockResult::Taken { decides } = result else {
            return Ok((lock, Progress::Queued));
        };
        match decides {
            Some(all) => {
                state.decider = Decider::Mount;
                state.held = all;
            }
            None => state.held.take(lock),
        }
        if let Err(interrupted) = check_interrupted().await {
            // The caller does not know that it has the lock.
            state.held = before;
            self.give_back(file, &mut state).await;
            return Err(interrupted);
        }
        self.lock_table.taken(handle, file.inode, state.session);
        Ok((lock, Progress::Taken(Before::Anywhere)))
    }

    /// Returns what became of a queued lock.
    async fn poll_lock(&self, file: &LockedFile, handle: Handle, lock: &Lock) -> Result<Progress, FsError> {
        let mut state = self.certain_state(file).await?;
        if state.session != lock.session {
            return Ok(Progress::Open);
        }
        if state.decider == Decider::Cluster {
            let known = uninterruptible(self.metadata.ask(Query::locks(file.inode))).await?;
            if known.queue.iter().any(|queued| queued.lock == *lock) {
                return Ok(Progress::Queued);
            }
            if known.decider.is_some() || !known.held.covers(lock) {
                return Ok(Progress::Open);
            }
            state.held.take(*lock);
        }
        if !state.held.covers(lock) {
            return Ok(Progress::Open);
        }
        self.lock_table.taken(handle, file.inode, state.session);
        Ok(Progress::Taken(Before::Anywhere))
    }

    /// Takes a lock out of the queue, whose caller has gone, as soon as the cluster can be told.
    fn stop_waiting(self: &Arc<Self>, file: &Arc<LockedFile>, lock: Lock) {
        let (locks, file) = (Arc::clone(self), Arc::clone(file));
        quorumfs_runtime::spawn(async move {
            while let Err(FsError::TimedOut) = locks.try_stop_waiting(&file, lock).await {
                tokio::time::sleep(REPORT_RETRY_PAUSE).await;
            }
        });
    }

    async fn try_stop_waiting(self: &Arc<Self>, file: &Arc<LockedFile>, lock: Lock) -> Result<(), FsError> {
        let mut state = self.certain_state(file).await?;
        if state.session != lock.session {
            return Ok(());
        }
        if state.decider == Decider::Mount {
            // It was granted, and then this mount was alone.
            state.held.release(lock.session, lock.owner, lock.range);
            return Ok(());
        }
        let stop = LockAction::StopWaiting { lock };
        if let LockResult::Taken { .. } = self.send_locks(file.inode, stop).await? {
            // It was granted in the meantime.
            self.give_back(file, &mut state).await;
        }
        Ok(())
    }

    async fn release_lock(
        self: &Arc<Self>,
        file: &Arc<LockedFile>,
        owner: LockOwner,
        range: LockRange,
    ) -> Result<(), FsError> {
        let mut state = file.state_in(self.cluster.session()).await;
        let session = state.session;
        if !state.held.holds_in(session, owner, &range) {
            return Ok(());
        }
        state.held.release(session, owner, range);
        if state.held.is_empty() {
            self.all_released(file.inode, session);
        }
        let told = match state.decider {
            Decider::Mount => Ok(()),
            Decider::Cluster => match self.commit_for_others(file.inode).await {
                Ok(()) => self
                    .send_locks(file.inode, LockAction::Release { owner, range })
                    .await
                    .map(drop),
                waits => waits,
            },
            Decider::Unknown => self.report_locks(file, &mut state).await,
        };
        if told.is_err() {
            self.report_locks_later(file, &mut state);
        }
        told
    }

    /// Commits what was written to a file, before another mount can lock it.
    ///
    /// # Errors
    /// As [`Committer::commit_before_change`].
    async fn commit_for_others(&self, inode: InodeNumber) -> Result<(), FsError> {
        match self.open.find(inode) {
            Some(node) => uninterruptible(self.committer.commit_before_change(&node)).await,
            None => Ok(()),
        }
    }

    /// Tells the cluster the locks on a file. From then on every lock is a command.
    async fn report_locks(&self, file: &LockedFile, state: &mut LockState) -> Result<(), FsError> {
        self.commit_for_others(file.inode).await?;
        state.decider = Decider::Unknown;
        self.drop_closed(file.inode, state);
        let locks = state.held.iter().copied().collect();
        self.send_locks(file.inode, LockAction::State { locks }).await?;
        state.decider = Decider::Cluster;
        Ok(())
    }

    /// Drops the locks of closed handles, whose release is on its way. Not if the cluster decides: it would not be told.
    fn drop_closed(&self, inode: InodeNumber, state: &mut LockState) {
        let is_closed = |owner: &LockOwner| match owner {
            LockOwner::OpenFile(handle) | LockOwner::Flock(handle) => {
                *handle != NO_HANDLE && self.open.get(*handle).is_err()
            }
            LockOwner::Process(_) => false,
        };
        let closed = Vec::from_iter(state.held.iter().map(|held| held.owner).filter(is_closed));
        let session = state.session;
        for owner in &closed {
            state.held.release(session, *owner, LockRange::WHOLE);
        }
        if !closed.is_empty() && state.held.is_empty() {
            self.all_released(inode, session);
        }
    }

    /// Like [`FileLocks::state_locks`], after a lock was taken for nobody.
    async fn give_back(self: &Arc<Self>, file: &Arc<LockedFile>, state: &mut LockState) {
        if state.decider == Decider::Cluster && self.report_locks(file, state).await.is_err() {
            self.report_locks_later(file, state);
        }
    }

    /// Tells the cluster the locks on a file as soon as it can be told: it may have others than this mount knows.
    fn report_locks_later(self: &Arc<Self>, file: &Arc<LockedFile>, state: &mut LockState) {
        state.decider = Decider::Unknown;
        let (locks, file) = (Arc::clone(self), Arc::clone(file));
        let session = self.cluster.session();
        quorumfs_runtime::spawn(async move {
            while session == locks.cluster.session() {
                let mut state = file.state_in(session).await;
                if locks.report_locks(&file, &mut state).await.is_ok() {
                    return;
                }
                drop(state);
                tokio::time::sleep(REPORT_RETRY_PAUSE).await;
            }
        });
    }

    /// Returns the state of the locks on a file, when the cluster and this mount agree on it.
    async fn certain_state(&self, file: &LockedFile) -> Result<OwnedMutexGuard<LockState>, FsError> {
        let mut state = file.state_in(self.cluster.session()).await;
        if state.decider == Decider::Unknown {
            self.report_locks(file, &mut state).await?;
        }
        if state.decider == Decider::Mount && self.cluster.lease().is_none() {
            // This mount was stopped or cut off: its session may have ended, and another may have the lock.
            let known = self.metadata.ask(Query::locks(file.inode)).await?;
            if known.decider != Some(state.session) {
                state.decider = Decider::Cluster;
            }
        }
        Ok(state)
    }

    async fn send_locks(&self, inode: InodeNumber, action: LockAction) -> Result<LockResult, FsError> {
        // The mount must know the outcome, so the command is not given up with its caller.
        let sending = uninterruptible(self.metadata.mutate(Operation::Locks { inode, action }));
        let outcome = sending.await.map_err(|error| match self.open.find(inode) {
            Some(file) => file.state.lock().explain(error),
            None => error,
        })?;
        match outcome.results.into_iter().next() {
            Some(OperationResult::Locks(result)) => Ok(result),
            result => {
                tracing::error!(%inode, ?result, "unexpected result of a lock");
                Err(FsError::Io)
            }
        }
    }

    /// Returns the file of a handle that a request uses. Such a request proves that the kernel has received the answer
    /// to the open and dropped the pages that it had to drop.
    ///
    /// # Errors
    /// [`FsError::Stale`] if there is no such handle; [`FsError::Io`] if a lock that was taken through it was lost.
    pub(crate) fn file_of_request(&self, handle: Handle) -> Result<Arc<OpenFile<Put<C>>>, FsError> {
        let file = self.open.get(handle)?;
        if self.lock_table.has_lost(handle, || self.cluster.session()) {
            return Err(FsError::Io);
        }
        if let Some(drop_id) = file.drop_id.lock().take() {
            self.open.page_versions.dropped(file.node.inode, drop_id);
            file.node.state.lock().tail.record_drop(Instant::now());
        }
        Ok(file)
    }

    /// Makes programs that have the file open see what other mounts have written to it.
    async fn refresh_content(&self, node: &OpenInode<C>) -> Result<(), FsError> {
        let attributes = self.metadata.ask(Query::attributes(node.inode)).await?;
        self.pages.present(attributes).await;
        Ok(())
    }
}

/// Programs know ENOLCK as the answer of a server without locks, which nodes of an earlier version are.
fn for_locks(error: FsError) -> FsError {
    match error {
        FsError::NotSupported => FsError::NoLocks,
        other => other,
    }
}

fn lock_of(state: &LockState, wanted: WantedLock) -> Lock {
    Lock {
        session: state.session,
        owner: wanted.owner,
        range: wanted.range,
        mode: wanted.mode,
        process: wanted.process,
    }
}
