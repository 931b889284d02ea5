//! Chooses the ids of bulk chunks so that their replicas load all nodes evenly.
//!
//! The holders of a chunk follow from a hash of its id. The load is even in the long run, but among the few dozen chunks in
//! flight one node often has 50 % more than another, and the busiest link sets the pace. A session may skip counters, so it
//! compares the next few chunk IDs and picks the ID whose holders have received the fewest bytes. The choice affects only
//! performance, and nodes need not know about it.
//!
//! This module does no I/O and reads no clock.

use std::collections::BTreeMap;

use quorumfs_proto::layout::Layout;
use quorumfs_proto::{ChunkId, NodeId};

/// The number of counters that are compared. With three replicas, five nodes offer 30 combinations of holders and first holder.
const CANDIDATES: u64 = 48;

/// The bytes that one session has sent to the nodes of the current layout.
#[derive(Debug, Default)]
pub(crate) struct Balance(BTreeMap<NodeId, Load>);

#[derive(Clone, Copy, Debug, Default)]
struct Load {
    stored_bytes: u64,
    /// The bytes for which this node was the first holder, which receives them from the client and forwards them.
    first_bytes: u64,
}

impl Balance {
    /// Chooses the ID counter for a chunk of size `bytes`, and records the load. The result is at least `next.counter`.
    pub(crate) fn choose(&mut self, layout: &Layout, next: ChunkId, bytes: u64) -> u64 {
        // Reset the loads when the voters change. Otherwise a new node would get every chunk until it had caught up with the
        // others.
        if !self.0.keys().eq(layout.nodes()) {
            self.0 = layout
                .nodes()
                .iter()
                .map(|node| (*node, Load::default()))
                .collect();
        }
        let candidates = (next.counter..next.counter + CANDIDATES).map(|counter| {
            let mut holders = layout.ranked(ChunkId { counter, ..next });
            holders.truncate(layout.copies());
            (counter, holders)
        });
        let best = candidates.min_by_key(|(_, holders)| {
            let stored_bytes: u64 = holders.iter().map(|node| self.0[node].stored_bytes).sum();
            (stored_bytes, holders.first().map(|node| self.0[node].first_bytes))
        });
        let (counter, holders) = best.expect("there are candidates");
        for (rank, node) in holders.into_iter().enumerate() {
            let load = self.0.entry(node).or_default();
            load.stored_bytes += bytes;
            load.first_bytes += if rank == 0 { bytes } else { 0 };
        }
        counter
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::SessionId;

    use super::*;

    #[test]
    fn no_node_gets_far_ahead_of_another_even_after_the_cluster_has_grown() {
        let mut balance = Balance::default();
        let mut next = ChunkId {
            session: SessionId(9),
            counter: 1,
        };
        for nodes in [5, 7] {
            let layout = Layout::new(
                (1..=nodes).map(|slot| NodeId { slot, incarnation: 1 }).collect(),
                3,
            );
            let mut held = vec![0; nodes.into()];
            for _ in 0..300 {
                let counter = balance.choose(&layout, next, 1 << 20);
                assert!(counter >= next.counter);
                for holder in layout.holders(ChunkId { counter, ..next }) {
                    held[usize::from(holder.slot) - 1] += 1;
                }
                next.counter = counter + 1;
                assert!(
                    held.iter().max().unwrap() - held.iter().min().unwrap() <= 3,
                    "{held:?}"
                );
            }
        }
    }
}
