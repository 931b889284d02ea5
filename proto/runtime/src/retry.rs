//! Repeats a request that another process may not be ready for: the pause between attempts, and the time
//! after which to give up.
//!
//! State of this process is not polled: wait for its event. Background jobs are retried by their
//! [`crate::worker`].

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use tokio::time::Instant;

/// When to make the next attempt.
#[derive(Clone, Copy, Debug)]
pub struct Retry {
    pause: Duration,
    deadline: Option<Instant>,
}

impl Retry {
    /// Allows an attempt after each `pause`, without a deadline.
    pub fn every(pause: Duration) -> Self {
        Self {
            pause,
            deadline: None,
        }
    }

    /// Gives up at the first attempt that fails after `limit`, counted from now.
    pub fn within(mut self, limit: Duration) -> Self {
        self.deadline = Instant::now().checked_add(limit);
        self
    }

    /// Pauses before the next attempt, or returns false immediately if the time is up.
    #[quorumfs_macros::compiled_once]
    pub async fn again(self) -> bool {
        let has_time = self.has_time();
        if has_time {
            tokio::time::sleep(self.pause).await;
        }
        has_time
    }

    /// Like [`Retry::again`], for a thread outside the runtime.
    pub fn again_blocking(self) -> bool {
        self.has_time().then(|| std::thread::sleep(self.pause)).is_some()
    }

    fn has_time(self) -> bool {
        self.deadline.is_none_or(|deadline| Instant::now() < deadline)
    }
}

/// The pauses between attempts that keep failing.
#[derive(Debug)]
pub struct Backoff(ExponentialBackoff);

impl Backoff {
    /// The pauses double from `min` to `max`.
    pub fn new(min: Duration, max: Duration) -> Self {
        let pauses = ExponentialBuilder::new().with_min_delay(min).with_max_delay(max);
        Self(pauses.without_max_times().build())
    }

    /// Returns the next pause.
    pub fn take(&mut self) -> Duration {
        self.0.next().expect("the number of pauses has no limit")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(crate = "quorumfs_machines")]
    async fn last_attempt_follows_deadline() {
        let began = Instant::now();
        let retry = Retry::every(Duration::from_secs(2)).within(Duration::from_secs(5));
        while retry.again().await {}
        assert_eq!(began.elapsed().as_secs(), 6);
    }
}
