//! The assignment of chunks to voters, which nodes and mounts compute alike.
//!
//! The holders of a chunk are chosen by rendezvous hashing (Thaler and Ravishankar, "Using name-based mappings to increase hit
//! rates", 1998): each pair of chunk and node has a score, and the nodes with the largest scores hold the chunk. This needs no
//! communication, and a change of members moves no more replicas than necessary.

mod groups;
mod table;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use self::groups::score;
use crate::{ChunkId, NodeId};

pub use self::groups::{GROUP_COUNT, Group, GroupId, Slot, group_of};
pub use self::table::{LayoutChange, LayoutSettings, LayoutTable, MemberRecord, Participation, Zone};

/// The assignment of chunks to a set of voters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Layout {
    voters: BTreeSet<NodeId>,
    copies: usize,
}

impl Layout {
    /// Creates a layout with `replicas` replicas of each chunk, clamped between a majority of `voters` and all of them.
    pub fn new(voters: BTreeSet<NodeId>, replicas: u8) -> Layout {
        let majority = voters.len() / 2 + 1;
        let copies = usize::from(replicas).max(majority).min(voters.len());
        Layout { voters, copies }
    }

    /// Returns the number of replicas of each chunk.
    pub fn copies(&self) -> usize {
        self.copies
    }

    /// Returns the voters.
    pub fn voters(&self) -> &BTreeSet<NodeId> {
        &self.voters
    }

    /// Whether every voter holds every chunk.
    pub fn is_everywhere(&self) -> bool {
        self.copies == self.voters.len()
    }

    /// Returns how many voters may be missing data while every chunk is still on a majority of the voters.
    pub fn incomplete_max(&self) -> usize {
        self.copies.saturating_sub(self.voters.len() / 2 + 1)
    }

    /// Returns all voters, ordered by decreasing score for `chunk`.
    pub fn ranked(&self, chunk: ChunkId) -> Vec<NodeId> {
        let mut ranked: Vec<NodeId> = self.voters.iter().copied().collect();
        ranked.sort_by_key(|node| Reverse(score(chunk, node.slot)));
        ranked
    }

    /// Returns the nodes that should hold `chunk`.
    pub fn holders(&self, chunk: ChunkId) -> BTreeSet<NodeId> {
        if self.is_everywhere() {
            return self.voters.clone();
        }
        self.ranked(chunk).into_iter().take(self.copies).collect()
    }

    /// Whether `node` should hold `chunk`.
    pub fn is_holder(&self, chunk: ChunkId, node: NodeId) -> bool {
        if !self.voters.contains(&node) {
            return false;
        }
        let own = score(chunk, node.slot);
        let heavier = |other: &&NodeId| score(chunk, other.slot) > own;
        self.is_everywhere() || self.voters.iter().filter(heavier).count() < self.copies
    }
}
