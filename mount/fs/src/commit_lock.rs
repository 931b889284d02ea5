//! The commit lock of an open file: its holder sends the commits, so that they take effect in the order of the writes.
//!
//! The kernel may send one append as two writes. A commit between them would split the append, so the commit waits for the second
//! write. This module must not know what is committed.

use std::time::Duration;

use futures::FutureExt as _;
use quorumfs_proto::FsError;
use tokio::sync::MutexGuard;

use crate::handles::SharedInode;
use crate::interrupt::interruptible;

/// Time that a commit waits for a second part: longer than the kernel takes to send it. An `fsync` directly after such
/// a write waits as long.
const SECOND_PART_WAIT: Duration = Duration::from_millis(20);
/// The wait of a background commit, which can start at any moment. It exceeds the scheduling delays of a busy machine.
const SECOND_PART_WAIT_BACKGROUND: Duration = Duration::from_millis(200);
/// The wait of any commit if a second part is known to follow. It is bounded because the writer may be killed first.
const SECOND_PART_WAIT_KNOWN: Duration = Duration::from_secs(1);
/// Minimum number of times that a background commit checks for the second part.
const BACKGROUND_POLLS_MIN: u32 = 20;
/// Interval at which a background commit checks for the second part.
const SECOND_PART_POLL_INTERVAL: Duration = Duration::from_millis(1);

impl<Put> SharedInode<Put> {
    /// Waits for the commit lock. Fails with [`FsError::TimedOut`] if the caller is interrupted.
    pub async fn lock_commits(&self) -> Result<MutexGuard<'_, ()>, FsError> {
        interruptible(self.commit_lock.lock().map(Ok)).await
    }

    /// Like [`Self::lock_commits`], and then waits for the second part of an incomplete append.
    pub async fn lock_after_append(&self) -> Result<MutexGuard<'_, ()>, FsError> {
        let lock = self.lock_commits().await?;
        // With the lock held no other first part can arrive. The second part does not need the lock.
        loop {
            let closed = self.append_closed.notified();
            let Some(left) = self
                .remaining_wait(SECOND_PART_WAIT)
                .filter(|left| !left.is_zero())
            else {
                return Ok(lock);
            };
            // The reply to the first part restarts the wait, so a timeout is checked again too.
            let _ = tokio::time::timeout(left, closed).await;
        }
    }

    /// Like [`Self::lock_after_append`], for a background commit. While waiting, it yields the lock to foreground commits and to
    /// further appends, each of which commits all earlier writes.
    ///
    /// It polls several times even after the deadline: if the whole machine was paused between the two parts, the writer still needs
    /// a moment to send the second.
    pub async fn lock_in_background(&self) -> MutexGuard<'_, ()> {
        let mut polls = 0;
        loop {
            let lock = self.commit_lock.lock().await;
            match self.remaining_wait(SECOND_PART_WAIT_BACKGROUND) {
                Some(left) if !left.is_zero() || polls < BACKGROUND_POLLS_MIN => drop(lock),
                _ => return lock,
            }
            polls += 1;
            tokio::time::sleep(SECOND_PART_POLL_INTERVAL).await;
        }
    }

    /// If the held append can still get a second part, returns how much of the `wait` for it is left.
    fn remaining_wait(&self, wait: Duration) -> Option<Duration> {
        let state = self.state.lock();
        let held = state.held_append.as_ref()?;
        let wait = if held.expects_more {
            SECOND_PART_WAIT_KNOWN
        } else {
            wait
        };
        held.is_open.then(|| wait.saturating_sub(held.since.elapsed()))
    }
}
