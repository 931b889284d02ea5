//! Creates node IDs from slot numbers, for tests.

use std::collections::BTreeSet;

use quorumfs_proto::NodeId;

/// Returns a node with this slot.
pub fn node(slot: u16) -> NodeId {
    NodeId {
        slot,
        incarnation: u64::from(slot),
    }
}

/// Returns nodes with these slots.
pub fn nodes(slots: &[u16]) -> BTreeSet<NodeId> {
    slots.iter().map(|slot| node(*slot)).collect()
}
