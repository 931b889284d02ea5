//! The mount option `timeout=`: how long a call waits for work that continues without it.
//!
//! A slow link must not be mistaken for a lost quorum, so the timeout restarts whenever a put makes progress. An unrelated upload
//! must not keep a blocked call waiting, so progress counts only while a put that the call depends on is unfinished. During that
//! time the progress of any put counts, because all puts of a mount queue for the same links.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use parking_lot::Mutex;
use quorumfs_client::{Cluster, has_time_limit, without_time_limit};
use quorumfs_proto::FsError;

/// A group of puts, such as those of one file: how many are unfinished, and when the last one ended. Clones share the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Uploads(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    unfinished: usize,
    ended_at: Option<Instant>,
}

/// Counts as an unfinished put until it is dropped.
pub(crate) struct Upload(Arc<Mutex<State>>);

impl Uploads {
    pub(crate) fn begin(&self) -> Upload {
        self.0.lock().unfinished += 1;
        Upload(Arc::clone(&self.0))
    }

    fn last_active(&self) -> Option<Instant> {
        let state = self.0.lock();
        (state.unfinished > 0).then(Instant::now).or(state.ended_at)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.unfinished -= 1;
        state.ended_at = Some(Instant::now());
    }
}

/// The puts that a call depends on.
pub(crate) enum Awaited {
    All,
    Only(Vec<Uploads>),
}

/// Waits for `work`, or drops it and fails with [`FsError::TimedOut`] after `limit` without progress.
pub(crate) async fn within_call_time<T>(
    cluster: &impl Cluster,
    limit: Option<Duration>,
    awaited: impl FnOnce() -> Awaited,
    work: impl Future<Output = Result<T, FsError>>,
) -> Result<T, FsError> {
    let Some(limit) = limit.filter(|_| has_time_limit()) else {
        return work.await;
    };
    let (awaited, mut work, mut wait) = (awaited(), Box::pin(work), limit);
    while !wait.is_zero() {
        if let Ok(done) = Box::pin(tokio::time::timeout(wait, &mut work)).await {
            return done;
        }
        let mut progress = cluster.put_progress().last();
        if let Awaited::Only(groups) = &awaited {
            progress = progress.min(groups.iter().filter_map(Uploads::last_active).max());
        }
        wait = progress.map_or(Duration::ZERO, |at| limit.saturating_sub(at.elapsed()));
    }
    Err(FsError::TimedOut)
}

/// Runs `committing` in a task without a timeout. A caller may stop waiting, but acknowledged changes must still be committed.
pub fn spawn_commit<T, F>(committing: F) -> impl Future<Output = Result<T, FsError>> + Unpin + use<T, F>
where
    T: Send + 'static,
    F: Future<Output = Result<T, FsError>> + Send + 'static,
{
    quorumfs_runtime::spawn(without_time_limit(committing)).map(|ended| ended.unwrap_or(Err(FsError::Io)))
}
