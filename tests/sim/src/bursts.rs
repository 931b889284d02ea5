//! Lets a fault strike a mount right after a burst of operations, while its write-back queue is full.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_machines::{Machine, elapsed};

use crate::time::sleep_ms;

/// Not every run has a program that works in bursts.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// The machines on which a fault waits for a burst, each with the time until which it waits.
static AWAITED: Mutex<BTreeMap<Machine, Duration>> = Mutex::new(BTreeMap::new());

fn this_machine() -> Machine {
    Machine::current().expect("programs are simulated")
}

fn is_awaited_on(machine: Machine) -> bool {
    let now = elapsed();
    AWAITED.lock().get(&machine).is_some_and(|until| now < *until)
}

/// Whether a fault waits for a burst on this machine, so that a large one is worth its cost.
pub fn is_awaited() -> bool {
    is_awaited_on(this_machine())
}

/// Records that a program on this machine has just finished a burst.
pub fn note_end() {
    let machine = this_machine();
    AWAITED.lock().remove(&machine);
}

/// Waits until the next burst on `machine` has ended, or for a few seconds.
pub async fn wait_for_next(machine: Machine) {
    let until = elapsed() + WAIT_MAX;
    AWAITED.lock().insert(machine, until);
    while is_awaited_on(machine) {
        sleep_ms(5).await;
    }
}
