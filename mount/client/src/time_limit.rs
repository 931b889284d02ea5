//! Exempts work from [`crate::ClientOptions::call_timeout`].
//!
//! A caller may time out, but changes that were already acknowledged to it must still be committed, so they run without the
//! timeout.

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
