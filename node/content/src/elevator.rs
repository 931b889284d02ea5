//! Lets long reads use the disk one at a time, in the order of their positions.
//!
//! Interleaved or out of order, they would make a hard disk seek. The kernel cannot sort them, because it is
//! handed only one at a time.
//!
//! Reads that arrive during a sweep wait for the next one, so that no stream of reads starves another.

use std::collections::BTreeSet;

use parking_lot::{Condvar, Mutex};

/// The sequence number of a segment, and an offset in its file.
pub type Position = (u32, u64);

#[derive(Debug, Default)]
pub struct Elevator {
    queue: Mutex<Queue>,
    freed: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    is_busy: bool,
    sweep: u64,
    arrivals: u64,
    /// By sweep, position and arrival.
    waiting: BTreeSet<(u64, Position, u64)>,
}

/// The right to use the disk, until it is dropped.
pub struct Turn<'a>(&'a Elevator);

impl Elevator {
    /// Blocks until it is the turn of a read at `position`.
    pub fn wait(&self, position: Position) -> Turn<'_> {
        let mut queue = self.queue.lock();
        queue.arrivals += 1;
        let entry @ (sweep, ..) = (queue.sweep + 1, position, queue.arrivals);
        queue.waiting.insert(entry);
        while queue.is_busy || queue.waiting.first() != Some(&entry) {
            self.freed.wait(&mut queue);
        }
        queue.waiting.pop_first();
        queue.is_busy = true;
        queue.sweep = sweep;
        Turn(self)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.queue.lock().is_busy = false;
        self.0.freed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn reads_are_sorted_and_latecomers_wait_for_the_next_sweep() {
        let (elevator, order) = (&Elevator::default(), &Mutex::new(Vec::new()));
        let await_arrivals = |count| {
            while elevator.queue.lock().arrivals < count {
                thread::yield_now();
            }
        };
        thread::scope(|scope| {
            let first = elevator.wait((5, 0));
            for position in [(2, 0), (1, 9), (1, 3), (1, 9)] {
                scope.spawn(move || {
                    let _turn = elevator.wait(position);
                    order.lock().push(position);
                    await_arrivals(6);
                });
            }
            await_arrivals(5);
            drop(first);
            while order.lock().is_empty() {
                thread::yield_now();
            }
            let _late = elevator.wait((1, 4));
            order.lock().push((1, 4));
        });
        assert_eq!(*order.lock(), [(1, 3), (1, 9), (1, 9), (2, 0), (1, 4)]);
    }
}
