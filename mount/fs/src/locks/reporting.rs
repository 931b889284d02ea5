//! Keeps the cluster's record of this mount's locks equal to the locks that applications hold.
//!
//! There is one way to do so: the mount reports all its locks on a file, and the report replaces the record. That ends a delegation,
//! undoes grants that nobody has accepted, and settles commands whose outcome is unknown.

use std::sync::Arc;
use std::time::Duration;

use quorumfs_proto::lock::{Lock, LockAction, LockResult};
use quorumfs_proto::{Command, FsError, InodeNumber, Operation, OperationResult, Query, limits};
use tokio::sync::OwnedMutexGuard;

use super::{FileLocks, keep_downgrades};
use crate::Cluster;
use crate::interrupt::uninterruptible;
use crate::lock_table::{Decider, LockState, LockedFile};

/// The pause between attempts to report this mount's locks to the cluster.
const REPORT_RETRY_PAUSE: Duration = Duration::from_secs(1);

impl<C: Cluster> FileLocks<C> {
    /// Handles the cluster's notification that the locks on these files have changed.
    pub(crate) fn locks_changed(self: &Arc<Self>, inodes: &[InodeNumber]) {
        for inode in inodes {
            let file = self.locked_file(*inode);
            file.news.notify_waiters();
            let locks = Arc::clone(self);
            quorumfs_runtime::spawn(async move {
                let mut state = locks.state_of(&file).await;
                if state.decider != Decider::Cluster {
                    locks.report_locks_eventually(&file, &mut state).await;
                }
            });
        }
    }

    /// Returns the lock state of a file. If the table is full, unused delegations are returned to the cluster.
    pub(super) fn locked_file(self: &Arc<Self>, inode: InodeNumber) -> Arc<LockedFile> {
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
                    let command = Command::of(operations.collect());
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

    /// Locks and returns the state of a file in the current session.
    pub(super) async fn state_of(&self, file: &LockedFile) -> OwnedMutexGuard<LockState> {
        let mut state = file.state().await;
        self.follow_session(file, &mut state);
        state
    }

    fn follow_session(&self, file: &LockedFile, state: &mut LockState) -> bool {
        self.lock_table
            .follow_session(file.inode, state, self.cluster.session())
    }

    /// Like [`FileLocks::state_of`], after reconciling the state with the cluster.
    pub(super) async fn certain_state(
        &self,
        file: &LockedFile,
    ) -> Result<OwnedMutexGuard<LockState>, FsError> {
        let mut state = self.state_of(file).await;
        if state.decider == Decider::Mount && !self.has_lease(&state) {
            // This mount was paused or partitioned. Its session may have expired, and another mount may hold the lock.
            let known = self.metadata.ask(Query::locks(file.inode)).await?;
            if known.decider != Some(state.session) {
                state.decider = Decider::Unknown;
            }
        }
        if state.decider == Decider::Unknown {
            self.report_locks(file, &mut state).await?;
        }
        Ok(state)
    }

    /// Whether the session of `state` has a lease. The lease is read first, because a new session gets one before it is the current one.
    fn has_lease(&self, state: &LockState) -> bool {
        let cluster = &self.cluster;
        cluster.lease().is_some() && !cluster.is_between_sessions() && cluster.session() == state.session
    }

    /// Cancels a request whose caller has gone and that may be queued or granted. Retries until the cluster is reachable.
    pub(super) fn withdraw(self: &Arc<Self>, file: &Arc<LockedFile>, lock: Lock) {
        let (locks, file) = (Arc::clone(self), Arc::clone(file));
        quorumfs_runtime::spawn(async move {
            while locks.try_withdraw(&file, lock).await.is_err() && locks.cluster.session() == lock.session {
                tokio::time::sleep(REPORT_RETRY_PAUSE).await;
            }
            // The cluster cannot tell the request from a repetition by the same owner, which must now be queued again.
            file.news.notify_waiters();
        });
    }

    async fn try_withdraw(&self, file: &LockedFile, lock: Lock) -> Result<(), FsError> {
        let mut state = self.certain_state(file).await?;
        // Requests end with their session, and a file is delegated only while none is queued.
        if state.session != lock.session || state.decider == Decider::Mount {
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

    /// Commits the dirty data of a file before another mount can lock it.
    pub(super) async fn commit_for_others(&self, inode: InodeNumber) -> Result<(), FsError> {
        match self.open.find(inode) {
            Some(node) => uninterruptible(self.committer.commit_before_change(&node)).await,
            None => Ok(()),
        }
    }

    /// Reports this mount's locks on a file to the cluster, which ends the delegation.
    pub(super) async fn report_locks(&self, file: &LockedFile, state: &mut LockState) -> Result<(), FsError> {
        loop {
            self.commit_for_others(file.inode).await?;
            state.decider = Decider::Unknown;
            self.drop_closed(file.inode, state);
            let locks = state.held.iter().copied().collect();
            let sent = self.send_locks(file.inode, LockAction::State { locks }).await;
            if !self.follow_session(file, state) {
                sent?;
                state.decider = Decider::Cluster;
                return Ok(());
            }
        }
    }

    /// Like [`FileLocks::report_locks`], but retries in the background after a failure.
    pub(super) async fn report_locks_eventually(
        self: &Arc<Self>,
        file: &Arc<LockedFile>,
        state: &mut LockState,
    ) {
        if self.report_locks(file, state).await.is_err() {
            self.report_locks_later(file, state);
        }
    }

    /// Reports the locks on a file in the background, because the cluster's view of them may differ from this mount's.
    pub(super) fn report_locks_later(self: &Arc<Self>, file: &Arc<LockedFile>, state: &mut LockState) {
        state.decider = Decider::Unknown;
        let (locks, file) = (Arc::clone(self), Arc::clone(file));
        quorumfs_runtime::spawn(async move {
            while locks.certain_state(&file).await.is_err() {
                tokio::time::sleep(REPORT_RETRY_PAUSE).await;
            }
        });
    }

    pub(super) async fn send_locks(
        &self,
        inode: InodeNumber,
        action: LockAction,
    ) -> Result<LockResult, FsError> {
        // The mount must learn the outcome, so the command continues if its caller is interrupted.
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
}
