//! Chooses the ids of bulk chunks so that their replicas load each node in proportion to its share of the
//! data.
//!
//! The holders of a chunk follow from a hash of its id. The load is even in the long run, but among the few
//! dozen chunks in flight one node often has 50 % more than another, and the busiest link sets the pace. A
//! session may skip counters, so it compares the next few chunk IDs and picks the ID whose holders are
//! furthest behind their shares. Nodes need not know about the choice.
//!
//! Invariant: in the long run, each node gets the share that the layout assigns to it, so small disks do not
//! fill first.
//!
//! This module does no I/O and reads no clock.

use std::collections::BTreeMap;

use quorumfs_proto::layout::{GROUP_COUNT, Layout};
use quorumfs_proto::{ChunkId, NodeId};

/// The number of counters that are compared. With three replicas, five nodes offer 30 combinations of holders
/// and first holder.
const CANDIDATES: u64 = 48;

/// The bytes that one session has sent to the nodes of the current layout.
#[derive(Debug, Default)]
pub(crate) struct Balance {
    layout: Option<Layout>,
    loads: BTreeMap<NodeId, Load>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Load {
    /// The fraction of all chunks that this node holds.
    share: f64,
    /// The bytes that this node has received beyond its share.
    excess_bytes: i64,
    /// The bytes for which this node was the first holder, which receives them from the client and forwards
    /// them.
    first_bytes: u64,
}

impl Balance {
    /// Chooses the ID counter for a chunk of size `bytes`, and records the load. The result is at least
    /// `next.counter`.
    pub(crate) fn choose(&mut self, layout: &Layout, next: ChunkId, bytes: u64) -> u64 {
        if self.layout.as_ref() != Some(layout) {
            let load = |node| Load {
                share: share_of(layout, node),
                ..Load::default()
            };
            self.loads = layout.nodes().iter().map(|node| (*node, load(*node))).collect();
        }
        // Tables compare fastest if they are the same allocation.
        self.layout = Some(layout.clone());
        let candidates = (next.counter..next.counter + CANDIDATES)
            .map(|counter| (counter, layout.ranked_holders(ChunkId { counter, ..next })));
        let best = candidates.min_by_key(|(_, holders)| {
            let excess_bytes: i64 = holders.iter().map(|node| self.loads[node].excess_bytes).sum();
            (
                excess_bytes,
                holders.first().map(|node| self.loads[node].first_bytes),
            )
        });
        let (counter, holders) = best.expect("there are candidates");
        for (node, load) in &mut self.loads {
            load.excess_bytes -= (bytes as f64 * load.share) as i64;
            load.excess_bytes += if holders.contains(node) { bytes as i64 } else { 0 };
            load.first_bytes += if holders.first() == Some(node) { bytes } else { 0 };
        }
        counter
    }
}

fn share_of(layout: &Layout, node: NodeId) -> f64 {
    match layout.table() {
        Some(table) => {
            table
                .groups
                .iter()
                .map(|group| group.share(node.slot))
                .sum::<f64>()
                / GROUP_COUNT as f64
        }
        None => layout.copies() as f64 / layout.nodes().len() as f64,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorumfs_proto::SessionId;
    use quorumfs_proto::layout::{Group, LayoutTable};

    use super::*;

    #[test]
    fn unequal_nodes_get_their_shares_and_not_equal_amounts() {
        let pattern = [[1, 3, 5], [2, 4, 5], [3, 4, 5], [3, 4, 5]].map(Group::listed);
        let table = LayoutTable {
            groups: pattern.into_iter().cycle().take(GROUP_COUNT).collect(),
            ..LayoutTable::default()
        };
        let layout = Layout::of_table(
            Arc::new(table),
            (1..=5).map(|slot| NodeId { slot, incarnation: 1 }).collect(),
        );
        let mut balance = Balance::default();
        let mut held = [0_u32; 5];
        let mut chunk = ChunkId {
            session: SessionId(9),
            counter: 1,
        };
        for _ in 0..400 {
            chunk.counter = balance.choose(&layout, chunk, 1 << 20);
            for holder in layout.holders(chunk) {
                held[usize::from(holder.slot) - 1] += 1;
            }
            chunk.counter += 1;
        }
        for (got, share) in held.into_iter().zip([100, 100, 300, 300, 400]) {
            assert!(got.abs_diff(share) <= 2, "{held:?}");
        }
    }

    #[test]
    fn load_stays_even_after_growth() {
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
