//! Makes the accepted changes safe for `sync` and for a shutdown, which cannot report an error and must not
//! wait for an absent cluster while the local disk has space.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use quorumfs_proto::FsError;

use super::Filesystem;
use crate::call_time::Awaited;
use crate::{Safety, spawn_commit};

/// A commit that makes no progress for this time is not waited for. An election takes much less.
const STALL_TIME: Duration = Duration::from_secs(5);
/// If the local disk fails too, a commit without progress gets this time.
const STALL_TIME_MAX: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How far the commits of a filesystem have come.
#[derive(Clone, Copy)]
struct CommitProgress {
    put_steps: u64,
    dirty_bytes: u64,
    decided: u64,
}

impl CommitProgress {
    /// Whether anything was sent or committed since `earlier`. New writes are no progress.
    fn exceeds(self, earlier: CommitProgress) -> bool {
        self.put_steps > earlier.put_steps
            || self.dirty_bytes < earlier.dirty_bytes
            || self.decided > earlier.decided
    }
}

impl Filesystem {
    /// Says that no call may succeed any more, so that the next commit or save has all accepted changes.
    pub fn disconnect(&self) {
        self.is_disconnected.store(true, SeqCst);
    }

    /// Whether [`Filesystem::disconnect`] was called. A call must check this after it has taken effect.
    pub fn is_disconnected(&self) -> bool {
        self.is_disconnected.load(SeqCst)
    }

    /// Commits all accepted changes. If that fails, stalls or takes longer than `limit`, it saves them on the
    /// local disk instead, and the commit goes on. Failures are left to `fsync` and to the unmount.
    #[quorumfs_macros::compiled_once]
    pub async fn commit_or_save(self: &Arc<Self>, limit: Duration) -> Safety {
        let safety = self.write_back.safety();
        if safety != Safety::InMemory {
            return safety;
        }
        let this = Arc::clone(self);
        let mut committing = spawn_commit(async move { this.commit_all().await }).fuse();
        let began = Instant::now();
        let (mut before, mut progress_at, mut has_failed) = (self.commit_progress(), began, false);
        let mut tried_at = None;
        loop {
            match tokio::time::timeout(POLL_INTERVAL, &mut committing).await {
                Ok(Ok(())) => return Safety::Committed,
                Ok(Err(_)) if self.mount.options.saving.is_none() => return self.write_back.safety(),
                ended => has_failed |= ended.is_ok(),
            }
            let now = self.commit_progress();
            if now.exceeds(std::mem::replace(&mut before, now)) {
                progress_at = Instant::now();
            }
            let is_over = began.elapsed() >= limit || progress_at.elapsed() >= STALL_TIME_MAX;
            let is_stalled =
                has_failed || progress_at.elapsed() >= STALL_TIME || self.cluster().is_silent(STALL_TIME);
            if is_over || (is_stalled && tried_at.is_none_or(|at: Instant| at.elapsed() >= STALL_TIME)) {
                let safety = self.write_back.save().await;
                if is_over || safety != Safety::InMemory {
                    return safety;
                }
                tried_at = Some(Instant::now());
            }
        }
    }

    /// Like [`Filesystem::commit_or_save`], but if neither works, waits for the cluster or for space on the
    /// local disk. Fails if the cluster then rejects a change, or after the timeout of calls. It is
    /// safe to drop.
    #[quorumfs_macros::compiled_once]
    pub async fn make_safe(self: &Arc<Self>, limit: Duration) -> Result<(), FsError> {
        if self.commit_or_save(limit).await != Safety::InMemory {
            return Ok(());
        }
        tracing::warn!("`sync` waits until the cluster or the local disk takes the uncommitted changes");
        let either = async {
            tokio::select! {
                biased;
                committed = self.keep_committing() => committed,
                () = self.keep_saving() => Ok(()),
            }
        };
        self.write_back.within_call_time(|| Awaited::All, either).await
    }

    async fn keep_committing(self: &Arc<Self>) -> Result<(), FsError> {
        loop {
            let this = Arc::clone(self);
            match spawn_commit(async move { this.commit_all().await }).await {
                Err(FsError::NoSpace | FsError::QuotaExceeded) => {}
                Err(error) if error.is_undecided() => {}
                decided => return decided,
            }
            tokio::time::sleep(STALL_TIME).await;
        }
    }

    async fn keep_saving(&self) {
        loop {
            tokio::time::sleep(STALL_TIME).await;
            if self.write_back.save().await != Safety::InMemory {
                return;
            }
        }
    }

    fn commit_progress(&self) -> CommitProgress {
        let decided = self.mount.leases.lock().queue.decided();
        CommitProgress {
            put_steps: self.cluster().put_progress().steps(),
            dirty_bytes: self.dirty_bytes(),
            decided,
        }
    }
}
