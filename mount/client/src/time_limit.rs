//! Exempts work from [`crate::ClientOptions::call_timeout`], and reports work that takes long.
//!
//! A caller may time out, but changes that were already acknowledged to it must still be committed, so they
//! run without the timeout.

tokio::task_local! {
    static UNLIMITED: ();
}

/// Runs `work` without the call timeout. Tasks that it spawns do not inherit the exemption.
pub async fn without_time_limit<Work: Future>(work: Work) -> Work::Output {
    UNLIMITED.scope((), work).await
}

/// Whether the call timeout applies to the current task.
pub fn has_time_limit() -> bool {
    UNLIMITED.try_with(|()| ()).is_err()
}

/// Runs `work` to its end, and calls `notice` if it has not ended after `patience`.
pub async fn with_notice<Work: Future>(
    patience: std::time::Duration,
    work: Work,
    notice: impl FnOnce(),
) -> Work::Output {
    let mut work = std::pin::pin!(work);
    if let Ok(done) = tokio::time::timeout(patience, &mut work).await {
        return done;
    }
    notice();
    work.await
}
