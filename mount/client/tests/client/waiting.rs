//! Waiting, and measuring time, so that a stop of the whole machine does not fail a test.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, timeout};

/// The resolution of a [`Stopwatch`].
const STEP: Duration = Duration::from_millis(10);
/// Much longer than any event that a test waits for should take.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Measures time by counting the ticks of a task instead of reading the clock. A stall of the entire machine
/// therefore counts as one tick, and so does a long computation in a single-threaded test.
pub struct Stopwatch {
    steps: Arc<AtomicU32>,
    counter: AbortHandle,
}

impl Stopwatch {
    pub fn start() -> Stopwatch {
        let steps = Arc::new(AtomicU32::new(0));
        let counted = steps.clone();
        let counter = tokio::spawn(async move {
            let mut ticks = interval_at(Instant::now() + STEP, STEP);
            // Ticks that were missed during a stall are not made up for.
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                ticks.tick().await;
                counted.fetch_add(1, Ordering::Relaxed);
            }
        });
        Stopwatch {
            steps,
            counter: counter.abort_handle(),
        }
    }

    pub fn elapsed(&self) -> Duration {
        STEP * self.steps.load(Ordering::Relaxed)
    }
}

impl Drop for Stopwatch {
    fn drop(&mut self) {
        self.counter.abort();
    }
}

/// Returns the result of `work`, which must take less than `limit` by a [`Stopwatch`].
pub async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> T {
    let began = Stopwatch::start();
    let done = work.await;
    let taken = began.elapsed();
    assert!(taken < limit, "it took {taken:?}");
    done
}

/// Waits until `condition` holds; `what` describes the condition.
pub async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let holds = async {
        while !condition() {
            sleep(STEP).await;
        }
    };
    timeout(WAIT_MAX, holds).await.expect(what);
}
