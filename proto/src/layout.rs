//! The assignment of chunks to nodes, which nodes and mounts compute alike.
//!
//! With a [`LayoutTable`], the chunk's group names its holders. Without one, they are chosen among the voters
//! by rendezvous hashing (Thaler and Ravishankar, "Using name-based mappings to increase hit
//! rates", 1998): each pair of chunk and node has a score, and the nodes with the largest scores hold the
//! chunk. This needs no communication, and a change of members moves no more replicas than necessary.

mod groups;
mod table;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use self::groups::score;
use crate::{ChunkId, NodeId};

pub use self::groups::{GROUP_COUNT, Group, GroupId, Slot, group_of};
pub use self::table::{LayoutChange, LayoutSettings, LayoutTable, MemberRecord, Participation, Zone};

/// The assignment of chunks to a set of nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    nodes: BTreeSet<NodeId>,
    copies: usize,
    is_spread: bool,
    is_everywhere: bool,
    table: Option<Arc<LayoutTable>>,
}

impl Layout {
    /// Creates a layout with `replicas` replicas of each chunk, clamped between a majority of `voters` and
    /// all of them.
    pub fn new(voters: BTreeSet<NodeId>, replicas: u8) -> Layout {
        let majority = voters.len() / 2 + 1;
        let copies = usize::from(replicas).max(majority).min(voters.len());
        Layout {
            is_spread: copies < voters.len(),
            is_everywhere: copies == voters.len(),
            nodes: voters,
            copies,
            table: None,
        }
    }

    /// Creates the layout of a [valid](LayoutTable::is_valid) table. `nodes` are the members, with one
    /// incarnation per slot.
    pub fn of_table(table: Arc<LayoutTable>, nodes: BTreeSet<NodeId>) -> Layout {
        let copies = table.groups.iter().map(|group| group.copies).min();
        let is_common =
            |first: &&Group| first.is_listed() && table.groups.iter().all(|group| group == *first);
        let common = table.groups.first().filter(is_common);
        Layout {
            copies: copies.map_or(0, usize::from),
            is_spread: common.is_none(),
            is_everywhere: common
                .is_some_and(|group| nodes.iter().all(|node| group.slots.contains(&node.slot))),
            nodes,
            table: Some(table),
        }
    }

    /// Returns the table, if the layout has one.
    pub fn table(&self) -> Option<&Arc<LayoutTable>> {
        self.table.as_ref()
    }

    /// Returns the number of replicas of each chunk; the smallest, if groups differ.
    pub fn copies(&self) -> usize {
        self.copies
    }

    /// Returns the nodes that can hold chunks: all members with a table, and the voters without one.
    pub fn nodes(&self) -> &BTreeSet<NodeId> {
        &self.nodes
    }

    /// Returns the node in `slot`.
    pub fn node_in(&self, slot: Slot) -> Option<NodeId> {
        let first = self.nodes.range(NodeId { slot, incarnation: 0 }..).next();
        first.copied().filter(|node| node.slot == slot)
    }

    /// Whether every node holds every chunk.
    pub fn is_everywhere(&self) -> bool {
        self.is_everywhere
    }

    /// Whether chunks differ in their holders. With two data members and a witness, they do not.
    pub fn is_spread(&self) -> bool {
        self.is_spread
    }

    /// Returns all nodes: the current holders of `chunk` and then the others, each by decreasing score.
    pub fn ranked(&self, chunk: ChunkId) -> Vec<NodeId> {
        let group = self
            .table
            .as_ref()
            .and_then(|table| table.groups_of(chunk).next());
        let holders = group.map_or_else(Vec::new, |group| group.holders(chunk));
        let mut ranked = Vec::from_iter(self.nodes.iter().copied());
        ranked.sort_by_cached_key(|node| (!holders.contains(&node.slot), Reverse(score(chunk, node.slot))));
        ranked
    }

    /// Returns the current holders of `chunk`, by decreasing score.
    pub fn ranked_holders(&self, chunk: ChunkId) -> Vec<NodeId> {
        let Some(table) = &self.table else {
            return self.ranked(chunk).into_iter().take(self.copies).collect();
        };
        let slots = table
            .groups_of(chunk)
            .take(1)
            .flat_map(|group| group.holders(chunk));
        slots.filter_map(|slot| self.node_in(slot)).collect()
    }

    /// Returns the nodes that should hold `chunk`, including those to which the table plans to move it.
    pub fn holders(&self, chunk: ChunkId) -> BTreeSet<NodeId> {
        if self.is_everywhere {
            return self.nodes.clone();
        }
        let Some(table) = &self.table else {
            return BTreeSet::from_iter(self.ranked_holders(chunk));
        };
        let slots = table.groups_of(chunk).flat_map(|group| group.holders(chunk));
        slots.filter_map(|slot| self.node_in(slot)).collect()
    }

    /// Whether `node` is among the [holders](Layout::holders) of `chunk`.
    pub fn is_holder(&self, chunk: ChunkId, node: NodeId) -> bool {
        if !self.nodes.contains(&node) {
            return false;
        }
        if self.is_everywhere {
            return true;
        }
        if let Some(table) = &self.table {
            return table
                .groups_of(chunk)
                .any(|group| group.is_holder(chunk, node.slot));
        }
        let own = score(chunk, node.slot);
        let heavier = |other: &&NodeId| score(chunk, other.slot) > own;
        self.nodes.iter().filter(heavier).count() < self.copies
    }
}
