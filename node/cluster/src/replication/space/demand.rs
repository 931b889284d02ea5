//! The writes that wait for space on the leader, and the outlook that tells them when to give up.
//!
//! A write fails only on an outlook that was formed after it began to wait. This module does not know how
//! space is freed.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Maximum time for which a write waits while the outlook is [`Outlook::Uncertain`] and the free space does
/// not grow.
const UNCERTAIN_TIME_MAX: Duration = Duration::from_secs(10);

/// Whether more space will become free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outlook {
    /// Snapshots are giving way.
    Freeing,
    /// Something was deleted recently, but it may be too little.
    Uncertain,
    /// Nothing is left to free.
    Exhausted,
}

/// The waiting writes.
#[derive(Default)]
pub struct Demand {
    /// For each waiting write, the bytes that it wants to reserve; 0 for an ordinary write.
    waiting: Mutex<Vec<u64>>,
    outlook: Mutex<Option<(Instant, Outlook)>>,
    arrived: Notify,
}

/// One waiting write.
pub struct Waiter<'a> {
    demand: &'a Demand,
    reserved_bytes: u64,
    /// When the write began to wait, or last had a reason to go on.
    since: Instant,
    free_bytes: u64,
}

impl Demand {
    /// Registers a write that waits while `free_bytes` are free.
    pub fn enter(&self, reserved_bytes: u64, free_bytes: u64) -> Waiter<'_> {
        self.waiting.lock().push(reserved_bytes);
        let since = Instant::now();
        self.arrived.notify_one();
        Waiter {
            demand: self,
            reserved_bytes,
            since,
            free_bytes,
        }
    }

    /// Is notified when a write begins to wait.
    pub fn arrivals(&self) -> &Notify {
        &self.arrived
    }

    /// Whether any write waits.
    pub fn has_waiters(&self) -> bool {
        !self.waiting.lock().is_empty()
    }

    /// Returns the largest reservation among the waiting writes that `attainable_bytes` would satisfy, if
    /// there are any.
    pub fn largest_within(&self, attainable_bytes: u64) -> Option<u64> {
        let waiting = self.waiting.lock();
        waiting
            .iter()
            .copied()
            .filter(|bytes| *bytes <= attainable_bytes)
            .max()
    }

    /// Publishes the result of a search for space that started at `began`.
    pub fn publish(&self, began: Instant, outlook: Outlook) {
        *self.outlook.lock() = Some((began, outlook));
    }
}

impl Waiter<'_> {
    /// Whether the write should fail, given that `free_bytes` are free now.
    pub fn is_hopeless(&mut self, free_bytes: u64) -> bool {
        if free_bytes > self.free_bytes + (1 << 20) {
            self.since = Instant::now();
            self.free_bytes = free_bytes;
        }
        let outlook = *self.demand.outlook.lock();
        match outlook.filter(|(began, _)| *began >= self.since) {
            None => false,
            Some((_, Outlook::Freeing)) => {
                self.since = Instant::now();
                false
            }
            Some((began, Outlook::Uncertain)) => began - self.since > UNCERTAIN_TIME_MAX,
            Some((_, Outlook::Exhausted)) => true,
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut waiting = self.demand.waiting.lock();
        if let Some(at) = waiting.iter().position(|bytes| *bytes == self.reserved_bytes) {
            waiting.swap_remove(at);
        }
    }
}
