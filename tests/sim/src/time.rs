//! Waiting, in simulated time.

use std::time::Duration;

use quorumfs_machines::elapsed;

/// Maximum time for a cluster to converge. A session expires within 75 s, and its resources are freed after
/// that.
const PATIENCE: Duration = Duration::from_secs(150);

/// Runs `work` on this thread, as a mount on two cores does.
pub fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    // The runtime lives until the process ends.
    Box::leak(Box::new(runtime.expect("start a runtime"))).block_on(work)
}

pub async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

/// Waits until the next multiple of `round_ms`, so that all mounts act at the same moment. Returns the number
/// of that round.
pub async fn next_round(round_ms: u64) -> u64 {
    let now_ms = elapsed().as_millis() as u64;
    let round = now_ms / round_ms + 1;
    sleep_ms(round * round_ms - now_ms).await;
    round
}

/// Returns a time of up to `ms_max`; short ones are more likely.
pub fn some_time(ms_max: u64) -> Duration {
    Duration::from_millis(ms_max).mul_f64(rand::random::<f64>().powi(2))
}

pub async fn sleep_up_to(ms_max: u64) {
    tokio::time::sleep(some_time(ms_max)).await;
}

/// Polls `look` until it succeeds.
pub async fn wait_until<T>(what: &str, mut look: impl AsyncFnMut() -> anyhow::Result<T>) -> T {
    let start = elapsed();
    loop {
        match look().await {
            Ok(found) => return found,
            Err(why) => assert!(
                elapsed() < start + PATIENCE,
                "waited in vain until {what}: {why:#}"
            ),
        }
        tokio::time::sleep(Duration::from_millis(100) + (elapsed() - start) / 8).await;
    }
}
