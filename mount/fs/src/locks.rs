//! Cluster-wide fcntl(2) and flock(2) locks. [`quorumfs_proto::lock`] has the rules.
//!
//! While no other mount has a lock on a file, the cluster delegates its locks to this mount, which grants
//! them locally as long as its lease is valid. When another mount requests a lock, this mount commits the
//! file's data and reports its locks. From then on each lock takes a command, until only one mount is left
//! again.
//!
//! Blocked requests are queued in the cluster. The cluster sends notifications, but they can be lost, so
//! waiters also poll.
//!
//! Invariants:
//! - The data of a file is committed before another mount can lock it.
//! - This mount records a lock only when it tells the application so. A cancelled request is undone by
//!   reporting the recorded locks (see below), which cannot affect a lock that its owner has taken before or
//!   since.
//! - After the session has expired, the next one reclaims its locks unless there was a conflict
//!   ([`crate::mount::claims`]). Otherwise their handles return EIO, and uncommitted data is discarded even
//!   if its lock was released, because another mount may have locked the file since.
//!
//! # Reporting
//!
//! The cluster's record of this mount's locks must be kept equal to the locks that applications hold.
//!
//! There is one way to do so: the mount reports all its locks on a file, and the report replaces the record.
//! That ends a delegation, undoes grants that nobody has accepted, and settles commands whose outcome is
//! unknown.

mod sqlite;

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorumfs_proto::lock::{Lock, LockAction, LockMode, LockOwner, LockRange, LockResult};
use quorumfs_proto::{Command, FsError, InodeNumber, Operation, OperationResult, Query, SessionId, limits};
use quorumfs_runtime::Retry;
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

use crate::Put;
use crate::commit::Committer;
use crate::handles::{Handle, OpenFile};
use crate::kernel::interrupt::{check_interrupted, interruptible, uninterruptible};
use crate::metadata::Metadata;
use crate::mount::Mount;
use crate::mount::lock_table::{LockManager, LockState, LockedFile};
use crate::pages::KernelPages;

/// The pause between attempts to report this mount's locks to the cluster.
const REPORT_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The interval at which a waiter polls for its lock, in case a notification was lost.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause before the single retry of a conflicting flock(2) or OFD lock. An application on another mount
/// may just have closed the file, and close(2) returns before such locks are released.
const CLOSE_TIME: Duration = Duration::from_millis(10);

/// The handle of a probe lock, which is taken only to make another mount report its locks, and of a host lock
/// ([`sqlite`]).
const NO_HANDLE: Handle = Handle::MAX;

/// A lock request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WantedLock {
    /// The process or open file that will own the lock.
    pub owner: LockOwner,
    /// The byte range.
    pub range: LockRange,
    /// Shared or exclusive.
    pub mode: LockMode,
    /// Id of the process.
    pub process: u32,
}

/// The state of a lock request.
enum Progress {
    Taken,
    Queued,
    /// The lock is neither held nor queued, and must be requested again.
    Open,
}

/// Takes and releases the file locks of applications.
pub struct FileLocks {
    mount: Arc<Mount>,
    committer: Arc<Committer>,
    metadata: Arc<Metadata>,
    pages: Arc<KernelPages>,
}

impl FileLocks {
    pub(crate) fn new(
        mount: Arc<Mount>,
        committer: Arc<Committer>,
        metadata: Arc<Metadata>,
        pages: Arc<KernelPages>,
    ) -> Self {
        FileLocks {
            committer,
            metadata,
            pages,
            mount,
        }
    }

    /// Takes a lock. On a conflict, waits for the lock if `waits` is set.
    ///
    /// # Errors
    /// [`FsError::WouldBlock`] on a conflict; [`FsError::Deadlock`]; [`FsError::NoLocks`] if the file has too
    /// many locks or the nodes do not support them; [`FsError::TimedOut`] if the caller is interrupted.
    #[quorumfs_macros::compiled_once]
    pub async fn lock(
        self: &Arc<Self>,
        handle: Handle,
        wanted: WantedLock,
        waits: bool,
    ) -> Result<(), FsError> {
        let inode = self.file_of_request(handle)?.open_inode.inode;
        // Databases take locks even to read. A snapshot has no writers to exclude, so the lock always
        // succeeds.
        if inode.is_past() {
            return Ok(());
        }
        // Under a delegation, the nodes would reject the lock only when this mount reports it, and other
        // mounts would wait for that report.
        if wanted.mode == LockMode::Exclusive
            && self.mount.cluster.scope().is_some_and(|scope| scope.is_read_only)
        {
            return Err(FsError::ReadOnly);
        }
        let file = self.locked_file(inode);
        self.give_up_for_conversion(&file, wanted).await?;
        let mut may_be_closing = !matches!(wanted.owner, LockOwner::Process(_));
        loop {
            check_interrupted()?;
            // Subscribe before the request, so that no notification is missed.
            let mut heard = std::pin::pin!(file.news.notified());
            let taken = self.take_lock(&file, handle, wanted, waits).await;
            if let Err(FsError::WouldBlock) = taken
                && may_be_closing
                && self.state_of(&file).await.manager == LockManager::Cluster
            {
                may_be_closing = false;
                tokio::time::sleep(CLOSE_TIME).await;
                continue;
            }
            let (lock, mut progress) = taken?;
            while let Progress::Queued = progress {
                let told = async { Ok(timeout(POLL_INTERVAL, heard.as_mut()).await) };
                if let Err(interrupted) = interruptible(told).await {
                    self.withdraw(&file, lock);
                    return Err(interrupted);
                }
                heard.set(file.news.notified());
                let polled = self.poll_lock(&file, handle, lock).await;
                progress = polled.inspect_err(|_| self.withdraw(&file, lock))?;
            }
            if let Progress::Taken = progress {
                self.mount.open.note_lock(handle, wanted.process, wanted.mode);
                return Ok(());
            }
        }
    }

    /// Releases a flock(2) lock before its mode is changed, as Linux does, so that two concurrent conversions
    /// do not deadlock.
    async fn give_up_for_conversion(
        self: &Arc<Self>,
        file: &Arc<LockedFile>,
        wanted: WantedLock,
    ) -> Result<(), FsError> {
        let converts = matches!(wanted.owner, LockOwner::Flock(_)) && {
            let state = self.state_of(file).await;
            state
                .held()
                .iter()
                .any(|held| held.owner == wanted.owner && held.mode != wanted.mode)
        };
        if converts {
            self.release_lock(file, wanted.owner, LockRange::WHOLE).await?;
        }
        Ok(())
    }

    /// Releases the locks that `owner` holds in `range`.
    #[quorumfs_macros::compiled_once]
    pub async fn unlock(
        self: &Arc<Self>,
        handle: Handle,
        owner: LockOwner,
        range: LockRange,
    ) -> Result<(), FsError> {
        let inode = self.mount.open.get(handle)?.open_inode.inode;
        match self.mount.lock_table.find(inode) {
            Some(file) => Box::pin(self.release_lock(&file, owner, range)).await,
            None => Ok(()),
        }
    }

    /// Returns the first lock in the file with which `wanted` conflicts. A file that is delegated to an
    /// evicted mount counts as locked entirely, until that mount returns or its session expires.
    pub async fn find_lock(
        self: &Arc<Self>,
        handle: Handle,
        wanted: WantedLock,
    ) -> Result<Option<Lock>, FsError> {
        let inode = self.file_of_request(handle)?.open_inode.inode;
        let file = self.locked_file(inode);
        loop {
            let state = self.certain_state(&file).await?;
            let lock = lock_of(&state, wanted);
            // Samba tests for locks before each read and write. No other mount can have locked a file that it
            // does not know, and the absence of locks on other files is cached.
            if state.manager == LockManager::Mount || self.mount.leases.is_private(inode) {
                return Ok(state.held().first_conflict(&lock));
            }
            let known = self.metadata.ask(Query::locks(inode)).await?;
            drop(state);
            if known.delegate.is_none() {
                return Ok(known.held.first_conflict(&lock));
            }
            // Only the mount with the delegation knows its locks. A probe lock makes it report them.
            let any = WantedLock {
                owner: LockOwner::OpenFile(NO_HANDLE),
                range: LockRange::PROBE,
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
        if let Some(file) = self.mount.lock_table.find(inode) {
            for owner in [LockOwner::OpenFile(handle), LockOwner::Flock(handle)] {
                // After a failure, the release is retried in the background.
                let _ = Box::pin(self.release_lock(&file, owner, LockRange::WHOLE)).await;
            }
        }
        if self
            .mount
            .lock_table
            .has_lost(handle, || self.mount.cluster.session())
        {
            // Discard the dirty data now, while the table still records that the lock was lost.
            let _still_fenced = Box::pin(self.commit_for_others(inode)).await;
        }
        self.mount.lock_table.closed(handle);
    }

    /// Records that the last lock on the file was released. Uncommitted data stays bound to `session`, which
    /// may have expired unnoticed.
    fn all_released(&self, inode: InodeNumber, session: SessionId) {
        if let Some(open_inode) = self.mount.open.find(inode) {
            open_inode.unlocked(session);
        }
        self.mount.lock_table.released(inode, session);
    }

    async fn take_lock(
        self: &Arc<Self>,
        file: &Arc<LockedFile>,
        handle: Handle,
        wanted: WantedLock,
        waits: bool,
    ) -> Result<(Lock, Progress), FsError> {
        let mut state = self.certain_state(file).await?;
        self.require_caller(handle)?;
        let lock = lock_of(&state, wanted);
        if state.manager == LockManager::Mount {
            self.drop_closed(file, &mut state);
            let is_free = state.held().conflicts(&lock).next().is_none();
            if is_free && state.held().len() < limits::FILE_LOCKS_MAX {
                state.grant(lock);
                self.mount.lock_table.taken(handle, file.inode, state.session);
                return Ok((lock, Progress::Taken));
            }
            if !is_free && !waits {
                return Err(FsError::WouldBlock);
            }
            // Wait in the cluster, which can detect deadlocks across mounts.
            self.report_locks(file, &mut state).await?;
        }
        if !state.held().downgrades(&lock).is_empty() {
            // Other mounts can share the lock afterwards, and must then see what was written under it.
            self.commit_for_others(file.inode).await?;
        }
        let progress = match self
            .send_locks(file.inode, LockAction::Take { lock, waits })
            .await
        {
            Ok(LockResult::Taken { delegated }) => {
                if delegated.is_some() {
                    // Other grants in the reply are not adopted: their waiters, if they are still there,
                    // repeat their requests.
                    state.manager = LockManager::Mount;
                }
                self.accept(file, &mut state, handle, lock).await?
            }
            Ok(_) => Progress::Queued,
            // The session ended during the request, so the lock must be requested again.
            Err(_) if self.mount.cluster.session() != lock.session => Progress::Open,
            Err(error) => {
                if error.is_undecided() {
                    keep_downgrades(&mut state, &lock);
                    state.manager = LockManager::Unknown;
                    self.withdraw(file, lock);
                }
                return Err(error);
            }
        };
        Ok((lock, progress))
    }

    async fn poll_lock(
        self: &Arc<Self>,
        file: &Arc<LockedFile>,
        handle: Handle,
        lock: Lock,
    ) -> Result<Progress, FsError> {
        let mut state = self.certain_state(file).await?;
        if state.session != lock.session || state.manager == LockManager::Mount {
            return Ok(Progress::Open);
        }
        let known = uninterruptible(self.metadata.ask(Query::locks(file.inode))).await?;
        if known.queue.iter().any(|queued| queued.lock == lock) {
            // A probe waits only for a lock delegate. The leader shows none once that mount has been evicted.
            if lock.is_probe() && known.delegate.is_none() {
                return Err(FsError::WouldBlock);
            }
            Ok(Progress::Queued)
        } else if known.delegate.is_none() && known.held.covers(&lock) {
            self.accept(file, &mut state, handle, lock).await
        } else {
            Ok(Progress::Open)
        }
    }

    /// Hands a lock that the cluster has granted to its caller, or gives it back if the caller cannot have
    /// it.
    ///
    /// Nothing is awaited between the last check of the caller and the reply, so a recorded lock is one that
    /// its owner knows of.
    async fn accept(
        self: &Arc<Self>,
        file: &Arc<LockedFile>,
        state: &mut LockState,
        handle: Handle,
        lock: Lock,
    ) -> Result<Progress, FsError> {
        keep_downgrades(state, &lock);
        let refreshed = self.refresh_content(handle).await;
        // A reclaim that is under way would not include this lock.
        if self.mount.cluster.is_between_sessions() || self.mount.cluster.session() != lock.session {
            return Ok(Progress::Open);
        }
        if let Err(error) = refreshed.and(self.require_caller(handle)) {
            // This also ends a delegation, under which the next lock would be granted without a refresh.
            self.report_locks_eventually(file, state).await;
            return Err(error);
        }
        state.grant(lock);
        self.mount.lock_table.taken(handle, file.inode, state.session);
        Ok(Progress::Taken)
    }

    /// Fails if the caller has been interrupted, or if its handle has lost a lock meanwhile.
    fn require_caller(&self, handle: Handle) -> Result<(), FsError> {
        check_interrupted()?;
        self.file_of_request(handle).map(drop)
    }

    async fn release_lock(
        self: &Arc<Self>,
        file: &Arc<LockedFile>,
        owner: LockOwner,
        range: LockRange,
    ) -> Result<(), FsError> {
        let mut state = self.state_of(file).await;
        let session = state.session;
        if !state.held().holds_in(session, owner, &range) {
            return Ok(());
        }
        state.held().release(session, owner, range);
        self.finish_release(file, &mut state);
        let told = match state.manager {
            LockManager::Mount => Ok(()),
            LockManager::Cluster => match self.commit_for_others(file.inode).await {
                Ok(()) => self
                    .send_locks(file.inode, LockAction::Release { owner, range })
                    .await
                    .map(drop),
                waits => waits,
            },
            LockManager::Unknown => self.report_locks(file, &mut state).await,
        };
        if told.is_err() {
            self.report_locks_later(file, &mut state);
        }
        told
    }

    /// Drops the locks of closed handles whose release is pending. The caller holds the delegation, or is
    /// about to report its locks.
    fn drop_closed(&self, file: &LockedFile, state: &mut LockState) {
        let closed = Vec::from_iter(
            state
                .held()
                .iter()
                .map(|held| held.owner)
                .filter(|owner| self.is_closed(owner)),
        );
        let session = state.session;
        for owner in &closed {
            state.held().release(session, *owner, LockRange::WHOLE);
        }
        if !closed.is_empty() {
            self.finish_release(file, state);
        }
    }

    /// Whether `owner` is a handle that has been closed.
    fn is_closed(&self, owner: &LockOwner) -> bool {
        match owner {
            LockOwner::OpenFile(handle) | LockOwner::Flock(handle) => {
                *handle != NO_HANDLE && self.mount.open.get(*handle).is_err()
            }
            LockOwner::Process(_) | LockOwner::Mark => false,
        }
    }

    /// Ends what depended on the locks that were just removed from `state`.
    fn finish_release(&self, file: &LockedFile, state: &mut LockState) {
        sqlite::drop_unused_host_lock(file, state);
        if state.held().is_empty() {
            self.all_released(file.inode, state.session);
        }
    }

    /// Returns the file of a handle that a request uses. Such a request proves that the kernel has received
    /// the reply to the open and dropped the pages that it had to drop.
    ///
    /// # Errors
    /// [`FsError::Io`] if a lock that was taken through the handle was lost.
    pub(crate) fn file_of_request(&self, handle: Handle) -> Result<Arc<OpenFile<Put>>, FsError> {
        let file = self.mount.open.get(handle)?;
        if file.is_fenced()
            || self
                .mount
                .lock_table
                .has_lost(handle, || self.mount.cluster.session())
        {
            return Err(FsError::Io);
        }
        if let Some(drop_id) = file.drop_id.lock().take() {
            self.mount
                .open
                .page_versions
                .dropped(file.open_inode.inode, drop_id);
            file.open_inode.state.lock().tail.record_drop(Instant::now());
        }
        Ok(file)
    }

    /// Makes applications that have the file open see what other mounts have written to it.
    async fn refresh_content(&self, handle: Handle) -> Result<(), FsError> {
        let open_inode = &self.file_of_request(handle)?.open_inode;
        if self
            .mount
            .lock_table
            .check_fence(open_inode, || self.mount.cluster.session())
            .is_err()
        {
            // Discard the data written under the lost lock, which would hide later writes of other mounts.
            let _still_fenced = self.commit_for_others(open_inode.inode).await;
        }
        let attributes = self.metadata.attributes(open_inode.inode).await?;
        self.pages.present(attributes).await;
        Ok(())
    }

    /// Handles the cluster's notification that the locks on these files have changed.
    pub(crate) fn locks_changed(self: &Arc<Self>, inodes: &[InodeNumber]) {
        for inode in inodes {
            let file = self.locked_file(*inode);
            file.news.notify_waiters();
            let locks = Arc::clone(self);
            quorumfs_runtime::spawn(async move {
                let mut state = locks.state_of(&file).await;
                if state.manager != LockManager::Cluster {
                    locks.report_locks_eventually(&file, &mut state).await;
                }
            });
        }
    }

    /// Returns the lock state of a file. If the table is full, unused delegations are returned to the
    /// cluster.
    fn locked_file(self: &Arc<Self>, inode: InodeNumber) -> Arc<LockedFile> {
        let (file, mut unused) = self.mount.lock_table.file(inode);
        if !unused.is_empty() {
            let locks = Arc::clone(self);
            quorumfs_runtime::spawn(async move {
                for unused in unused.chunks_mut(limits::COMMAND_OPERATIONS_MAX) {
                    unused
                        .iter_mut()
                        .for_each(|(_, state)| state.manager = LockManager::Unknown);
                    let operations = unused.iter().map(|(inode, _)| Operation::Locks {
                        inode: *inode,
                        action: LockAction::State { locks: Vec::new() },
                    });
                    let command = Command::of(operations.collect());
                    if locks.metadata.mutate_all(command, &[]).await.is_ok() {
                        unused
                            .iter_mut()
                            .for_each(|(_, state)| state.manager = LockManager::Cluster);
                    }
                }
            });
        }
        file
    }

    /// Locks and returns the state of a file in the current session.
    async fn state_of(&self, file: &LockedFile) -> OwnedMutexGuard<LockState> {
        let mut state = file.state().await;
        self.follow_session(file, &mut state);
        state
    }

    fn follow_session(&self, file: &LockedFile, state: &mut LockState) -> bool {
        self.mount
            .lock_table
            .follow_session(file.inode, state, self.mount.cluster.session())
    }

    /// Like [`FileLocks::state_of`], after reconciling the state with the cluster.
    async fn certain_state(&self, file: &LockedFile) -> Result<OwnedMutexGuard<LockState>, FsError> {
        let mut state = self.state_of(file).await;
        if state.manager == LockManager::Mount && !self.has_lease(&state) {
            // This mount was paused or partitioned. Its session may have expired, and another mount may hold
            // the lock.
            let known = self.metadata.ask(Query::locks(file.inode)).await?;
            if known.delegate != Some(state.session) {
                state.manager = LockManager::Unknown;
            }
        }
        if state.manager == LockManager::Unknown {
            self.report_locks(file, &mut state).await?;
        }
        Ok(state)
    }

    /// Whether the session of `state` has a lease. The lease is read first, because a new session gets one
    /// before it is the current one.
    fn has_lease(&self, state: &LockState) -> bool {
        let cluster = &self.mount.cluster;
        cluster.lease().is_some() && !cluster.is_between_sessions() && cluster.session() == state.session
    }

    /// Cancels a request whose caller has gone and that may be queued or granted. Retries until the cluster
    /// is reachable.
    fn withdraw(self: &Arc<Self>, file: &Arc<LockedFile>, lock: Lock) {
        let locks = Arc::clone(self);
        let file = Arc::clone(file);
        quorumfs_runtime::spawn(async move {
            let retry = Retry::every(REPORT_RETRY_PAUSE);
            while locks.try_withdraw(&file, lock).await.is_err()
                && locks.mount.cluster.session() == lock.session
                && retry.again().await
            {}
            // The cluster cannot tell the request from a repetition by the same owner, which must now be
            // queued again.
            file.news.notify_waiters();
        });
    }

    async fn try_withdraw(&self, file: &LockedFile, lock: Lock) -> Result<(), FsError> {
        let mut state = self.certain_state(file).await?;
        // Requests end with their session, and a file is delegated only while none is queued.
        if state.session != lock.session || state.manager == LockManager::Mount {
            return Ok(());
        }
        if let LockResult::Taken { .. } = self
            .send_locks(file.inode, LockAction::StopWaiting { lock })
            .await?
        {
            keep_downgrades(&mut state, &lock);
        }
        self.report_locks(file, &mut state).await
    }

    /// Commits the dirty data of a file, and the stores to its mappings, before another mount can lock it.
    /// Fails while any of it awaits space, so the cluster keeps the lock until then.
    async fn commit_for_others(&self, inode: InodeNumber) -> Result<(), FsError> {
        let Some(open_inode) = self.mount.open.find(inode) else {
            return Ok(());
        };
        let files = self.mount.open.handles_of(inode);
        if files.iter().any(|file| file.history.lock().has_excluded) {
            Box::pin(self.pages.write_back_mappings(files)).await;
        }
        uninterruptible(self.committer.commit_before_change(&open_inode)).await
    }

    /// Reports this mount's locks on a file to the cluster, which ends the delegation.
    async fn report_locks(&self, file: &LockedFile, state: &mut LockState) -> Result<(), FsError> {
        loop {
            self.commit_for_others(file.inode).await?;
            state.manager = LockManager::Unknown;
            self.drop_closed(file, state);
            Box::pin(self.commit_for_next_host(file)).await?;
            let locks = state.held().iter().copied().collect();
            let sent = self.send_locks(file.inode, LockAction::State { locks }).await;
            if !self.follow_session(file, state) {
                sent?;
                state.manager = LockManager::Cluster;
                return Ok(());
            }
        }
    }

    /// Like [`FileLocks::report_locks`], but retries in the background after a failure.
    async fn report_locks_eventually(self: &Arc<Self>, file: &Arc<LockedFile>, state: &mut LockState) {
        if self.report_locks(file, state).await.is_err() {
            self.report_locks_later(file, state);
        }
    }

    /// Reports the locks on a file in the background, because the cluster's view of them may differ from this
    /// mount's.
    fn report_locks_later(self: &Arc<Self>, file: &Arc<LockedFile>, state: &mut LockState) {
        state.manager = LockManager::Unknown;
        let locks = Arc::clone(self);
        let file = Arc::clone(file);
        quorumfs_runtime::spawn(async move {
            let retry = Retry::every(REPORT_RETRY_PAUSE);
            while locks.certain_state(&file).await.is_err() && retry.again().await {}
        });
    }

    async fn send_locks(&self, inode: InodeNumber, action: LockAction) -> Result<LockResult, FsError> {
        // The mount must learn the outcome, so the command continues if its caller is interrupted.
        let sending = uninterruptible(self.metadata.mutate(Operation::Locks { inode, action }));
        let outcome = sending.await.map_err(|error| match self.mount.open.find(inode) {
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

/// Records the part of a granted or possibly granted `lock` that cannot be undone: other mounts may already
/// share what it has downgraded. Like an interrupted unlock, an interrupted downgrade may thus take effect.
fn keep_downgrades(state: &mut LockState, lock: &Lock) {
    let mut held = state.held();
    for part in held.downgrades(lock) {
        held.take(part);
    }
}
