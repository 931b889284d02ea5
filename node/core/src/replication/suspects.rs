//! Remembers which nodes have failed recently, so that transfers can avoid them.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_proto::NodeId;

/// Time for which a node is avoided after its latest failure.
const SUSPECT_TIME: Duration = Duration::from_secs(5);

/// Nodes that are avoided, each with the time of its latest failure.
#[derive(Default)]
pub(crate) struct Suspects(Mutex<HashMap<NodeId, Instant>>);

impl Suspects {
    /// Records a failure of `node`.
    pub(crate) fn add(&self, node: NodeId) {
        self.0.lock().insert(node, Instant::now());
    }

    /// Returns the nodes that are avoided now.
    pub(crate) fn present(&self) -> BTreeSet<NodeId> {
        let mut suspects = self.0.lock();
        suspects.retain(|_, since| since.elapsed() < SUSPECT_TIME);
        suspects.keys().copied().collect()
    }
}
