//! Hands long reads to the disk in the order of their positions, a few at a time.
//!
//! Out of order, they would make a hard disk seek. One at a time, they would leave an SSD or a network volume
//! idle for most of their latency.
//!
//! Reads that arrive during a sweep wait for the next one, so that no stream of reads starves another.

use std::collections::BTreeSet;

use parking_lot::{Condvar, Mutex};

/// The number of long reads that may be in flight. The other half of a disk's reader threads wait here, where
/// their reads are sorted.
const TURNS_MAX: usize = 4;

/// The sequence number of a segment, and an offset in its file.
pub type Position = (u32, u64);

#[derive(Debug, Default)]
pub struct Elevator {
    queue: Mutex<Queue>,
    freed: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    turns: usize,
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
        while queue.turns == TURNS_MAX || queue.waiting.first() != Some(&entry) {
            self.freed.wait(&mut queue);
        }
        queue.waiting.pop_first();
        queue.turns += 1;
        queue.sweep = sweep;
        // The next read may have found a free turn before it was the first.
        if queue.turns < TURNS_MAX {
            self.freed.notify_all();
        }
        Turn(self)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.queue.lock().turns -= 1;
        self.0.freed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};
    use std::thread;
    use std::time::Duration;

    use super::*;

    #[test]
    fn several_reads_are_in_flight() {
        let elevator = Arc::new(Elevator::default());
        let (sender, receiver) = mpsc::channel();
        thread::spawn(move || {
            let turns = [(1, 0), (2, 0), (1, 1)].map(|position| elevator.wait(position));
            sender.send(turns.len())
        });
        assert_eq!(receiver.recv_timeout(Duration::from_secs(30)), Ok(3));
    }

    #[test]
    fn reads_are_sorted_and_latecomers_wait_for_the_next_sweep() {
        let (elevator, order) = (&Elevator::default(), &Mutex::new(Vec::new()));
        let await_arrivals = |count| {
            while elevator.queue.lock().arrivals < count + TURNS_MAX as u64 - 1 {
                thread::yield_now();
            }
        };
        // With one turn left, the order of the reads is that of their turns.
        let _others = Vec::from_iter((1..TURNS_MAX).map(|_| elevator.wait((5, 0))));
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
