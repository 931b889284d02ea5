//! A clock that advances only while the machine runs. A hypervisor can suspend the machine for seconds, and
//! that time must not count against a test's limits.

use std::sync::Once;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

const TICK: Duration = Duration::from_millis(10);
/// Maximum time counted for one tick. Even a busy machine wakes a thread sooner than this.
const TICK_MAX: Duration = Duration::from_millis(200);

/// Microseconds that the machine has run since [`running_time`] was first called.
static RUNNING_US: AtomicU64 = AtomicU64::new(0);

static TRUSTS_CLOCK: AtomicBool = AtomicBool::new(false);

/// Uses the system clock directly. Simulated machines are never suspended by a hypervisor.
pub(crate) fn trust_the_clock() {
    TRUSTS_CLOCK.store(true, Ordering::Relaxed);
}

fn running_time() -> Duration {
    static TICKING: Once = Once::new();
    if TRUSTS_CLOCK.load(Ordering::Relaxed) {
        return UNIX_EPOCH.elapsed().expect("after 1970");
    }
    TICKING.call_once(|| {
        std::thread::spawn(|| {
            let mut last = Instant::now();
            loop {
                std::thread::sleep(TICK);
                let passed = last.elapsed();
                last += passed;
                RUNNING_US.fetch_add(passed.min(TICK_MAX).as_micros() as u64, Ordering::Relaxed);
            }
        });
    });
    Duration::from_micros(RUNNING_US.load(Ordering::Relaxed))
}

/// Like [`Instant`], but excludes time during which the machine is suspended. The resolution is 10 ms.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch(Duration);

impl Stopwatch {
    /// Begins to measure.
    pub fn start() -> Stopwatch {
        Stopwatch(running_time())
    }

    /// The time since then.
    pub fn elapsed(&self) -> Duration {
        running_time() - self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_goes_like_a_clock_while_the_machine_runs() {
        let began = Instant::now();
        let stopwatch = Stopwatch::start();
        while stopwatch.elapsed() < Duration::from_millis(300) {
            assert!(began.elapsed() < Duration::from_secs(60), "it stands still");
            std::thread::sleep(TICK);
        }
        // It may have begun in the middle of a tick.
        assert!(began.elapsed() + TICK >= Duration::from_millis(300), "it is fast");
    }
}
