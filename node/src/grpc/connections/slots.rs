//! Limits the number of gRPC connections, and chooses the one that makes way for another.
//!
//! Invariants:
//! - No connection is accepted while the sockets, including evicted ones that are still open, exceed the
//!   limit.
//! - A newcomer, which has made no authenticated request, evicts only the oldest newcomer.
//! - Authenticated connections leave a quarter of the slots to newcomers, so a peer can always connect.
//!   Beyond that, the one that has been quiet longest is evicted, and those of peers go last. An evicted
//!   client reconnects and keeps its session.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Context;
use std::time::Instant;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use quorumfs_flow::Activity;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::warn;

use quorumfs_node_cluster::logging::RecentMessages;

/// Bounds the memory of unfinished handshakes, however many files the node may open.
pub(super) const NEWCOMERS_MAX: usize = 4096;

/// Who uses a connection, in the order of eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum User {
    Client,
    Peer,
}

/// The connections of one port.
pub(super) struct Slots {
    connections_max: usize,
    sockets: Arc<Semaphore>,
    taken: Mutex<Taken>,
}

#[derive(Default)]
struct Taken {
    newcomers: BTreeMap<u64, Arc<Slot>>,
    authenticated: BTreeMap<u64, Arc<Slot>>,
    next: u64,
    warnings: RecentMessages,
}

/// The place of one connection.
#[derive(Debug)]
pub(super) struct Slot {
    slots: std::sync::Weak<Slots>,
    number: u64,
    began: Instant,
    arrivals: Activity,
    user: OnceLock<User>,
    is_evicted: AtomicBool,
    task: AtomicWaker,
}

impl Slots {
    pub fn new(connections_max: usize) -> Arc<Slots> {
        Arc::new(Slots {
            connections_max,
            sockets: Arc::new(Semaphore::new(connections_max + 1)),
            taken: Mutex::default(),
        })
    }

    /// Waits for the permission to open a socket, which must be kept until that is closed.
    pub async fn socket(&self) -> OwnedSemaphorePermit {
        let permit = self.sockets.clone().acquire_owned().await;
        permit.expect("the semaphore is never closed")
    }

    /// Adds a newcomer.
    pub fn admit(self: &Arc<Slots>, arrivals: Activity) -> Arc<Slot> {
        let mut taken = self.taken.lock();
        let room = NEWCOMERS_MAX.min(self.connections_max - taken.authenticated.len());
        if taken.newcomers.len() >= room
            && let Some((_, oldest)) = taken.newcomers.pop_first()
        {
            oldest.evict();
        }
        taken.next += 1;
        let slot = Arc::new(Slot {
            slots: Arc::downgrade(self),
            number: taken.next,
            began: Instant::now(),
            arrivals,
            user: OnceLock::new(),
            is_evicted: AtomicBool::new(false),
            task: AtomicWaker::new(),
        });
        taken.newcomers.insert(slot.number, slot.clone());
        slot
    }

    fn promote(&self, number: u64) {
        let mut taken = self.taken.lock();
        let Some(slot) = taken.newcomers.remove(&number) else {
            return;
        };
        taken.authenticated.insert(number, slot);
        if taken.authenticated.len() <= self.connections_max * 3 / 4 {
            return;
        }
        let rank = |slot: &&Arc<Slot>| {
            (
                slot.user.get().copied(),
                slot.arrivals.last().unwrap_or(slot.began),
            )
        };
        if let Some(quietest) = taken.authenticated.values().min_by_key(rank).cloned() {
            taken.authenticated.remove(&quietest.number);
            quietest.evict();
        }
        if taken.warnings.is_new("full") {
            warn!(
                "too many gRPC connections, so the quietest are closed; raise the node's limit of open files (LimitNOFILE)"
            );
        }
    }
}

impl Slot {
    /// Records an authenticated request.
    pub fn note_user(&self, user: User) {
        if self.user.set(user).is_ok()
            && let Some(slots) = self.slots.upgrade()
        {
            slots.promote(self.number);
        }
    }

    /// Whether the connection has carried an authenticated request.
    pub fn has_user(&self) -> bool {
        self.user.get().is_some()
    }

    /// Fails if the connection was evicted. Otherwise an eviction will wake the task.
    pub fn check(&self, context: &Context<'_>) -> io::Result<()> {
        self.task.register(context.waker());
        if self.is_evicted.load(Ordering::Acquire) {
            return Err(io::Error::other("the connection made way for a newer one"));
        }
        Ok(())
    }

    /// Records that the connection is closed.
    pub fn release(&self) {
        if let Some(slots) = self.slots.upgrade() {
            let mut taken = slots.taken.lock();
            taken.newcomers.remove(&self.number);
            taken.authenticated.remove(&self.number);
        }
    }

    fn evict(&self) {
        self.is_evicted.store(true, Ordering::Release);
        self.task.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_evict_their_own_kind() {
        let slots = Slots::new(4);
        let peer = Some(User::Peer);
        let client = Some(User::Client);
        let all = [peer, client, client, client, None, None].map(|user| {
            let slot = slots.admit(Activity::default());
            if let Some(user) = user {
                slot.note_user(user);
            }
            slot
        });
        let evicted = all.map(|slot| slot.is_evicted.load(Ordering::Acquire));
        assert_eq!(evicted, [false, true, false, false, true, false]);
    }
}
