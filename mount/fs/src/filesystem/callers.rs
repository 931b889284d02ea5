//! Checks after an absence that depend on who calls, because the request names no handle.
//! [`crate::write::validation`] has the others.

use std::sync::Arc;
use std::time::Instant;

use quorumfs_client::ClusterExt as _;
use quorumfs_proto::lock::{Lock, LockMode, LockOwner};
use quorumfs_proto::query::TypedQuery;
use quorumfs_proto::{Attributes, FsError, InodeNumber, Name, Query};

use super::Filesystem;
use crate::kernel::interrupt::interruptible;
use crate::mount::Mount;
use crate::state::tenure::Period;
use crate::write::validation::unless_rejected;
use crate::{Handle, ThreadId};

/// The start of a request with which the kernel resolves a path.
pub struct PathStep(Arc<Period>);

impl Filesystem {
    /// Called every second, so that a stall of this process is noticed.
    pub fn note_running(&self, now: Instant) {
        self.mount.tenures.note_running(now);
    }

    /// Called before each request of `thread`, which was read `now`. Returns the earliest time at which it
    /// may have begun: FUSE does not say how long a request has waited for a stopped mount.
    pub fn begin_request(&self, thread: ThreadId, now: Instant) -> Instant {
        let tenures = &self.mount.tenures;
        let Some(last) = tenures.stall_before(now) else {
            return now;
        };
        tenures.note_wait(thread, last.period, now - last.at, self.cluster().now());
        last.at
    }

    /// Called before a lookup, or another request that may be part of path resolution.
    pub fn begin_path_step(&self) -> PathStep {
        PathStep(self.mount.tenures.period())
    }

    /// Called after each request of `thread`, which `began` at that time. A system call usually waits out an
    /// absence in its first `step`, so its change arrives only after the return.
    pub fn end_request(&self, thread: ThreadId, step: Option<PathStep>, began: Instant) {
        match step {
            Some(PathStep(period)) if period.has_ended() => {
                self.mount
                    .tenures
                    .note_wait(thread, period, began.elapsed(), self.cluster().now())
            }
            Some(_) => {}
            None => self.mount.tenures.forget_wait(thread),
        }
    }

    /// Fails with [`FsError::Io`] if `thread` has just waited out an absence, during which another client
    /// changed what `query` finds.
    async fn require_seen(
        &self,
        thread: ThreadId,
        query: impl FnOnce() -> Result<TypedQuery<Attributes>, FsError>,
    ) -> Result<(), FsError> {
        if let Some(wait) = self.mount.tenures.wait_of(thread)
            && let Some(found) = unless_rejected(Box::pin(interruptible(self.cluster().ask(query()?))).await)?
            && wait.has_missed(&found)
        {
            tracing::warn!(inode = %found.inode, thread, "a call that was waiting while this mount was evicted fails, because another client has changed its file");
            return Err(FsError::Io);
        }
        Ok(())
    }

    /// Fails with [`FsError::Io`] if the caller must not remove, move or replace `name`, because that might
    /// undo another client's work.
    pub async fn require_removable(
        &self,
        thread: ThreadId,
        process: impl FnOnce() -> u32 + Copy + Send,
        parent: InodeNumber,
        name: &[u8],
    ) -> Result<(), FsError> {
        self.require_guarding_lock(parent, name, None, process).await?;
        if self.mount.open.has_any_fenced()
            && let Some(found) = unless_rejected(
                Box::pin(
                    self.metadata
                        .ask(Query::lookup(parent, Name::new(name.to_vec())?)),
                )
                .await,
            )?
        {
            self.require_unfenced(found.inode, process)?;
        }
        self.require_seen(thread, || Ok(Query::lookup(parent, Name::new(name.to_vec())?)))
            .await
    }

    /// Like [`Filesystem::require_removable`], for a truncation by path.
    #[quorumfs_macros::compiled_once]
    pub async fn require_truncatable(&self, thread: ThreadId, inode: InodeNumber) -> Result<(), FsError> {
        self.require_seen(thread, || Ok(Query::attributes(inode))).await
    }

    /// Fails with [`FsError::Io`] while `process` believes that it holds an exclusive lock that guards
    /// `name`, unless the locked file is being `reopened`. The lock on `db` is taken to guard `db-journal`
    /// and `db.tmp` too, which now belong to its next holder.
    pub(super) async fn require_guarding_lock(
        &self,
        directory: InodeNumber,
        name: &[u8],
        reopened: Option<InodeNumber>,
        process: impl FnOnce() -> u32 + Send,
    ) -> Result<(), FsError> {
        if self.mount.needs_validation() {
            Box::pin(interruptible(self.mount.validate())).await?;
        }
        let guards = |locked| {
            Some(locked) != reopened
                && self.recovery().name_of(locked).is_some_and(|(parent, stem)| {
                    parent == directory
                        && matches!(name.strip_prefix(stem.as_bytes()), Some([] | [b'-' | b'.', ..]))
                })
        };
        if self.mount.open.lost_locks_of(process).into_iter().any(guards) {
            Err(FsError::Io)
        } else {
            Ok(())
        }
    }

    /// Whether `process` holds an fcntl(2) write lock on a file in `directory` that no conflict affects. It
    /// then syncs the directory for its own files.
    pub(super) fn is_database_in(&self, directory: InodeNumber, process: u32) -> bool {
        let Mount { lock_table, open, .. } = &*self.mount;
        let is_its_lock = |lock: &Lock| {
            lock.process == process
                && lock.mode == LockMode::Exclusive
                && !matches!(lock.owner, LockOwner::Flock(_))
        };
        let is_database = |(handle, inode): (Handle, InodeNumber)| {
            self.recovery()
                .name_of(inode)
                .is_some_and(|(parent, _)| parent == directory)
                && lock_table
                    .find(inode)
                    .is_some_and(|file| file.holders().0.iter().any(is_its_lock))
                && open.get(handle).is_ok_and(|file| !file.is_fenced())
                && !open.failures.contains(inode)
                && !self.write_back.has_report(inode)
        };
        // Unknown processes cannot be told apart.
        process != 0
            && lock_table
                .locking_handles(self.cluster().session())
                .into_iter()
                .any(is_database)
    }

    /// Fails with [`FsError::Io`] if `process` has only fenced write handles of `inode`. FUSE does not say
    /// through which handle a mode or time is set, and those that were meant for conflicting data must not be
    /// given to another client's.
    pub fn require_unfenced(&self, inode: InodeNumber, process: impl FnOnce() -> u32) -> Result<(), FsError> {
        self.mount.open.require_unfenced(inode, process)
    }
}
