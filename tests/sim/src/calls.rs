//! Wraps each call of a workload: traces it, checks how long it blocks (P6), and lets faults strike when it
//! returns.

use std::fmt::Debug;
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_machines::{Machine, elapsed};

use crate::trace::{tell, tell_fault};

/// The time from which pauses are limited, and the limit.
static LIMIT: Mutex<Option<(Duration, Duration)>> = Mutex::new(None);

/// Machines that lose power at the moment at which a program is told that its bytes are durable.
static DOOMED: Mutex<Vec<Machine>> = Mutex::new(Vec::new());

/// Cuts the power of `machines` as soon as the next commit is acknowledged, or after a second.
pub async fn cut_power_at_next_commit(machines: &[Machine]) {
    DOOMED.lock().extend(machines);
    crate::time::sleep_ms(1_000).await;
    note_commit();
}

/// Records that a call has just made bytes durable.
pub fn note_commit() {
    for machine in std::mem::take(&mut *DOOMED.lock()) {
        tell_fault(format_args!("{} loses power", machine.name()));
        machine.cut_power();
    }
}

/// From now on no call may wait longer than this.
pub fn limit_pauses(limit: Duration) {
    *LIMIT.lock() = Some((elapsed(), limit));
}

/// Makes a call that waits for the cluster only.
pub async fn call<T: Debug>(what: String, work: impl Future<Output = T>) -> T {
    let began = elapsed();
    let result = blocking_call(&what, work).await;
    if let Some((since, limit)) = *LIMIT.lock() {
        let waited = elapsed() - began.max(since);
        assert!(
            waited <= limit,
            "P6: {what} waited {waited:.2?}, where {limit:?} are allowed"
        );
    }
    result
}

/// Makes a call that may wait for other programs.
pub async fn blocking_call<T: Debug>(what: &str, work: impl Future<Output = T>) -> T {
    tell(format_args!("{what} ..."));
    let result = work.await;
    tell(format_args!("{what} = {result:?}"));
    result
}
