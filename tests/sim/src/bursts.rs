//! Lets a fault strike a mount right after a burst of operations, while its write-back queue is full.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_machines::{Machine, elapsed};

use crate::time::sleep_ms;

/// Not every run has a program that works in bursts.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// The time at which the latest burst ended on each machine.
static ENDED: Mutex<BTreeMap<Machine, Duration>> = Mutex::new(BTreeMap::new());

/// Records that a program on this machine has just finished a burst.
pub fn note_end() {
    let (machine, now) = (Machine::current().expect("programs are simulated"), elapsed());
    ENDED.lock().insert(machine, now);
}

/// Waits until the next burst on `machine` has ended, or for a few seconds.
pub async fn wait_for_next(machine: Machine) {
    let start = elapsed();
    while ENDED.lock().get(&machine).is_none_or(|ended| *ended < start) && elapsed() < start + WAIT_MAX {
        sleep_ms(10).await;
    }
}
