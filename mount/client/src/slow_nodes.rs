//! Remembers nodes whose machine accepts connections but which then stay silent, as under a shortage of CPU time or memory.
//!
//! Reconnecting to such a node only adds handshakes to its work, so its next connections tolerate more silence. That delays no
//! failover: calls and reads turn to other nodes long before any connection is closed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// More silence than there is between the pings of a healthy connection.
const SILENCE_MIN: Duration = Duration::from_millis(2_500);
/// The silence of an older connection more likely means that the machine or its link is down.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(15);
/// Time for which a node counts as slow.
const SLOW_FOR: Duration = Duration::from_secs(60);

/// When each node was last found to be slow. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct SlowNodes(Arc<Mutex<BTreeMap<SocketAddr, Instant>>>);

impl SlowNodes {
    pub(crate) fn contains(&self, node: SocketAddr) -> bool {
        let mut nodes = self.0.lock();
        nodes.retain(|_, found| found.elapsed() < SLOW_FOR);
        nodes.contains_key(&node)
    }

    /// Begins to observe a new connection to `node`.
    pub(crate) fn observe(self, node: SocketAddr) -> Observation {
        let now = Instant::now();
        Observation {
            nodes: self,
            node,
            connected: now,
            heard: now,
        }
    }
}

/// Judges a node when its connection is dropped.
pub(crate) struct Observation {
    nodes: SlowNodes,
    node: SocketAddr,
    connected: Instant,
    heard: Instant,
}

impl Observation {
    pub(crate) fn note_arrival(&mut self) {
        self.heard = Instant::now();
    }
}

impl Drop for Observation {
    fn drop(&mut self) {
        if self.heard.elapsed() >= SILENCE_MIN && self.connected.elapsed() <= CONNECTION_AGE_MAX {
            self.nodes.0.lock().insert(self.node, Instant::now());
        }
    }
}
