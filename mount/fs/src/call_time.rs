//! The mount option `timeout=`: how long a call waits for work that continues without it.
//!
//! A slow link must not be mistaken for a lost quorum, so the timeout restarts whenever a put makes progress.
//! An unrelated upload must not keep a blocked call waiting, so progress counts only while a put that the
//! call depends on is unfinished. During that time the progress of any put counts, because all puts of a
//! mount queue for the same links.

use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Instant;

use futures::FutureExt as _;
use parking_lot::Mutex;
use quorumfs_client::without_time_limit;
use quorumfs_proto::FsError;

/// A group of puts, such as those of one file: how many are unfinished, and when the last one ended. Clones
/// share the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Uploads(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    unfinished: usize,
    ended_at: Option<Instant>,
}

impl Uploads {
    /// Counts an unfinished put until the returned guard is dropped.
    pub(crate) fn begin(&self) -> impl Drop + Send + use<> {
        self.0.lock().unfinished += 1;
        DropGuard::new(self.clone(), |uploads| {
            let mut state = uploads.0.lock();
            state.unfinished -= 1;
            state.ended_at = Some(Instant::now());
        })
    }

    pub(crate) fn last_active(&self) -> Option<Instant> {
        let state = self.0.lock();
        (state.unfinished > 0).then(Instant::now).or(state.ended_at)
    }
}

/// The puts that a call depends on.
pub(crate) enum Awaited {
    All,
    Only(Vec<Uploads>),
}

/// Runs `committing` in a task without a timeout. A caller may stop waiting, but acknowledged changes must
/// still be committed.
pub fn spawn_commit<T, F>(committing: F) -> impl Future<Output = Result<T, FsError>> + Unpin + use<T, F>
where
    T: Send + 'static,
    F: Future<Output = Result<T, FsError>> + Send + 'static,
{
    quorumfs_runtime::spawn(without_time_limit(committing)).map(|ended| ended.unwrap_or(Err(FsError::Io)))
}
