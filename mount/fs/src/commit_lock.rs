//! The commit lock of an open file: its holder sends the commits, so that they take effect in the order of the writes.
//!
//! The kernel may send one append as two writes. A commit between them would split the append, so the commit waits for the second
//! write. This module must not know what is committed.

use std::time::{Duration, Instant};

use futures::FutureExt as _;
use quorumfs_proto::FsError;
use tokio::sync::MutexGuard;

use crate::handles::{AppendStage, SharedInode};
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
/// Interval at which the arrival of the second part is checked.
const SECOND_PART_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Waits for the commit lock of `node`. Fails with [`FsError::TimedOut`] if the caller is interrupted.
pub async fn lock_commits<Put>(node: &SharedInode<Put>) -> Result<MutexGuard<'_, ()>, FsError> {
    interruptible(node.commit_lock.lock().map(Ok)).await
}

/// Like [`lock_commits`], and then waits for the second part of an incomplete append.
pub async fn lock_after_append<Put>(node: &SharedInode<Put>) -> Result<MutexGuard<'_, ()>, FsError> {
    let lock = lock_commits(node).await?;
    // With the lock held no other first part can arrive. The second part does not need the lock.
    while expected_second_part(node, SECOND_PART_WAIT).is_some_and(|(since, wait)| since.elapsed() < wait) {
        tokio::time::sleep(SECOND_PART_POLL_INTERVAL).await;
    }
    Ok(lock)
}

/// Like [`lock_after_append`], for a background commit. While waiting, it yields the lock to foreground commits and to further
/// appends, each of which commits all earlier writes.
///
/// It polls several times even after the deadline: if the whole machine was paused between the two parts, the writer still needs a
/// moment to send the second.
pub async fn lock_in_background<Put>(node: &SharedInode<Put>) -> MutexGuard<'_, ()> {
    let mut polls = 0;
    loop {
        let lock = node.commit_lock.lock().await;
        match expected_second_part(node, SECOND_PART_WAIT_BACKGROUND) {
            Some((since, wait)) if since.elapsed() < wait || polls < BACKGROUND_POLLS_MIN => drop(lock),
            _ => return lock,
        }
        polls += 1;
        tokio::time::sleep(SECOND_PART_POLL_INTERVAL).await;
    }
}

/// If the held append of `node` can still get a second part, returns when the wait began and how long it may last.
fn expected_second_part<Put>(node: &SharedInode<Put>, wait: Duration) -> Option<(Instant, Duration)> {
    let state = node.state.lock();
    let held = state.held_append.as_ref()?;
    let wait = if held.expects_more {
        SECOND_PART_WAIT_KNOWN
    } else {
        wait
    };
    (held.stage == AppendStage::Open).then_some((held.since, wait))
}
