//! Records when a connection or a piece of work last made progress.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The number of bytes that count as progress. The pings of an idle connection take half a minute to add up
/// to this.
const STEP_BYTES: usize = 1 << 10;

/// The time of the latest progress. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Activity(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    advanced: Notify,
    /// The parent record, which advances whenever this record does.
    whole: Option<Activity>,
}

#[derive(Debug, Default)]
struct State {
    bytes_since_step: usize,
    steps: u64,
    last_step: Option<Instant>,
}

impl Activity {
    /// Returns a new record whose progress also counts for this one.
    pub fn part(&self) -> Activity {
        Activity(Arc::new(Shared {
            whole: Some(self.clone()),
            ..Shared::default()
        }))
    }

    /// Runs `work`. Cancels it and returns `None` once `silence_max` passes without progress.
    pub async fn timeout<T>(&self, silence_max: Duration, work: impl Future<Output = T>) -> Option<T> {
        let mut work = std::pin::pin!(work);
        let mut wait = silence_max;
        while !wait.is_zero() {
            if let Ok(done) = tokio::time::timeout(wait, &mut work).await {
                return Some(done);
            }
            wait = silence_max.saturating_sub(self.last()?.elapsed());
        }
        None
    }

    /// Records that `bytes` have arrived.
    pub fn add_bytes(&self, bytes: usize) {
        let mut state = self.0.state.lock();
        state.bytes_since_step += bytes;
        if state.bytes_since_step >= STEP_BYTES {
            *state = State {
                bytes_since_step: 0,
                steps: state.steps + 1,
                last_step: Some(Instant::now()),
            };
            drop(state);
            self.0.advanced.notify_waiters();
            self.0.whole.iter().for_each(Activity::advance);
        }
    }

    /// Records progress that is not measured in bytes.
    pub fn advance(&self) {
        self.add_bytes(STEP_BYTES);
    }

    /// Returns a counter that increases whenever progress is made.
    pub fn steps(&self) -> u64 {
        self.0.state.lock().steps
    }

    /// Returns the time of the latest progress.
    pub fn last(&self) -> Option<std::time::Instant> {
        self.0.state.lock().last_step.map(Instant::into_std)
    }

    /// Whether there was progress within the last `period`.
    pub fn is_recent(&self, period: Duration) -> bool {
        let last = self.0.state.lock().last_step;
        last.is_some_and(|last| last.elapsed() < period)
    }

    /// Returns when [`Activity::steps`] is above `steps`.
    #[quorumfs_macros::compiled_once]
    pub async fn beyond(&self, steps: u64) {
        loop {
            let advanced = self.0.advanced.notified();
            if self.steps() > steps {
                return;
            }
            advanced.await;
        }
    }
}
