//! Limits the number of connections, in total and for each client, and selects the connection to evict for a
//! new one.
//!
//! Idle connections are evicted before those whose client has stopped reading. A client at its own limit
//! loses one of its own connections; at the total limit, the client with the most connections loses one.
//! Among those, the longest unused goes first.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Limits;
use super::activity::{Activity, ClientAddress};

/// The connections of a server.
#[derive(Debug)]
pub struct ConnectionSlots {
    limits: Limits,
    // The lock is held for at most one pass over the connections.
    taken: Mutex<Taken>,
}

#[derive(Debug, Default)]
struct Taken {
    connections: HashMap<u64, Arc<Activity>>,
    per_client: HashMap<ClientAddress, usize>,
    next: u64,
}

/// A connection's slot, which is released on drop.
#[derive(Debug)]
pub struct ConnectionSlot {
    slots: Arc<ConnectionSlots>,
    number: u64,
    /// The activity of the client.
    pub activity: Arc<Activity>,
}

impl ConnectionSlots {
    /// Creates the slots that `limits` allow.
    pub fn new(limits: Limits) -> Arc<ConnectionSlots> {
        Arc::new(ConnectionSlots {
            limits,
            taken: Mutex::default(),
        })
    }

    /// Returns a slot for a connection from `address`; `None` if a limit is reached and no connection can be
    /// evicted.
    pub fn admit(self: &Arc<ConnectionSlots>, address: IpAddr) -> Option<ConnectionSlot> {
        let address = ClientAddress::from(address);
        let mut taken = self.taken.lock();
        let own = taken.per_client.get(&address).copied().unwrap_or(0);
        let client = (own >= self.limits.per_client_max).then_some(address);
        if client.is_some() || taken.connections.len() >= self.limits.connections_max {
            let victim = taken.eviction_candidate(client, self.limits.timeouts.preempt_after)?;
            if let Some(connection) = taken.remove(victim) {
                connection.evicted.cancel();
            }
        }
        let number = taken.next;
        taken.next += 1;
        let activity = Arc::new(Activity::new(address));
        taken.connections.insert(number, Arc::clone(&activity));
        *taken.per_client.entry(address).or_insert(0) += 1;
        Some(ConnectionSlot {
            slots: Arc::clone(self),
            number,
            activity,
        })
    }

    #[cfg(test)]
    fn taken(&self) -> usize {
        self.taken.lock().connections.len()
    }
}

impl Taken {
    /// Returns the connection to evict, among those of `client` if it is given.
    fn eviction_candidate(&self, client: Option<ClientAddress>, preempt_after: Duration) -> Option<u64> {
        let now = Instant::now();
        let candidates = self
            .connections
            .iter()
            .filter(|(_, connection)| client.is_none_or(|client| client == connection.address()));
        candidates
            .filter_map(|(number, connection)| {
                let (is_idle, unused) = match connection.idle_at(now) {
                    Some(idle) => (true, idle),
                    None => (false, connection.stalled()),
                };
                let of_client = self.per_client.get(&connection.address());
                (is_idle || unused >= preempt_after).then_some((is_idle, of_client, unused, Reverse(*number)))
            })
            .max()
            .map(|(.., Reverse(number))| number)
    }

    fn remove(&mut self, number: u64) -> Option<Arc<Activity>> {
        let connection = self.connections.remove(&number)?;
        let address = connection.address();
        if let Some(count) = self.per_client.get_mut(&address) {
            *count -= 1;
            if *count == 0 {
                self.per_client.remove(&address);
            }
        }
        Some(connection)
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.slots.taken.lock().remove(self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
    const B: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));
    const PREEMPT_AFTER: Duration = Duration::from_millis(10);
    const PAUSE: Duration = Duration::from_millis(20);

    fn slots(connections_max: usize, per_client_max: usize) -> Arc<ConnectionSlots> {
        let timeouts = crate::connections::ClientTimeouts {
            preempt_after: PREEMPT_AFTER,
            ..Default::default()
        };
        ConnectionSlots::new(Limits {
            connections_max,
            per_client_max,
            timeouts,
            ..Limits::default()
        })
    }

    #[test]
    fn client_at_limit_loses_idlest_connection() {
        let slots = slots(10, 2);
        let other = slots.admit(B).unwrap();
        std::thread::sleep(PAUSE);
        let first = slots.admit(A).unwrap();
        std::thread::sleep(PAUSE);
        let second = slots.admit(A).unwrap();
        std::thread::sleep(PAUSE);
        drop(first.activity.request());
        let third = slots.admit(A).unwrap();
        assert!(
            second.activity.evicted.is_cancelled(),
            "it has been idle longer than the first"
        );
        assert!(!first.activity.evicted.is_cancelled() && !other.activity.evicted.is_cancelled());
        assert_eq!(slots.taken(), 3);
        drop((first, second, third, other));
        assert_eq!(slots.taken(), 0);
        assert!(slots.taken.lock().per_client.is_empty());
    }

    #[test]
    fn at_the_total_limit_the_client_with_most_connections_is_evicted() {
        let slots = slots(3, 3);
        let old = slots.admit(B).unwrap();
        std::thread::sleep(PAUSE);
        let first = slots.admit(A).unwrap();
        let _second = slots.admit(A).unwrap();
        let _new = slots.admit(B).unwrap();
        assert!(first.activity.evicted.is_cancelled() && !old.activity.evicted.is_cancelled());
    }

    #[test]
    fn connections_in_use_are_not_evicted() {
        let slots = slots(2, 2);
        let taken = [slots.admit(A).unwrap(), slots.admit(A).unwrap()];
        let requests = taken.each_ref().map(|slot| slot.activity.request());
        std::thread::sleep(PAUSE);
        assert!(
            slots.admit(A).is_none() && slots.admit(B).is_none(),
            "the node is processing their requests"
        );
        drop(requests);
        assert!(slots.admit(B).is_some());
    }
}
