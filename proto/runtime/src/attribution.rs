//! Attributes a client's requests to the call that caused them, also across the tasks that the call
//! [spawns](crate::spawn).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

tokio::task_local! {
    static REQUESTS: Arc<AtomicU64>;
}

/// Runs `work`, and adds the requests that it causes to `requests`.
pub fn attributed_to<Work: Future>(
    requests: Arc<AtomicU64>,
    work: Work,
) -> impl Future<Output = Work::Output> {
    REQUESTS.scope(requests, work)
}

/// Counts a request if the current task is attributed.
pub fn note_request() {
    let _ = REQUESTS.try_with(|requests| requests.fetch_add(1, Ordering::Relaxed));
}

/// Returns the counter of the current task.
pub(crate) fn current() -> Option<Arc<AtomicU64>> {
    REQUESTS.try_with(Arc::clone).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn spawned_tasks_inherit_the_counter() {
        let requests = Arc::<AtomicU64>::default();
        let work = async || {
            note_request();
            crate::spawn(async { note_request() }).await.unwrap();
        };
        attributed_to(requests.clone(), work()).await;
        work().await;
        assert_eq!(requests.load(Ordering::Relaxed), 2);
    }
}
