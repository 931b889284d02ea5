//! The assignment of chunks to voters, which nodes and mounts compute alike.
//!
//! The holders of a chunk are chosen by rendezvous hashing (Thaler and Ravishankar, "Using name-based mappings to increase hit
//! rates", 1998): each pair of chunk and node has a weight, and the nodes with the largest weights hold the chunk. This needs no
//! communication, and a change of members moves no more replicas than necessary.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::hash::Hasher as _;

use crate::{ChunkId, NodeId};

/// The key of the weights, which must be equal on all nodes.
const WEIGHT_KEY: [u8; 16] = *b"QuorumFS chunks.";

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

    /// Returns all voters, ordered by decreasing weight for `chunk`.
    pub fn ranked(&self, chunk: ChunkId) -> Vec<NodeId> {
        let mut ranked: Vec<NodeId> = self.voters.iter().copied().collect();
        ranked.sort_by_key(|node| Reverse(weight(chunk, *node)));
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
        let own = weight(chunk, node);
        let heavier = |other: &&NodeId| weight(chunk, **other) > own;
        self.is_everywhere() || self.voters.iter().filter(heavier).count() < self.copies
    }
}

/// Returns the weight of `node` for `chunk`. It depends on the slot only, so that a new incarnation holds the same chunks; two
/// incarnations of a slot are never in the same voter set.
fn weight(chunk: ChunkId, node: NodeId) -> (u64, u16) {
    let mut hasher = siphasher::sip::SipHasher13::new_with_key(&WEIGHT_KEY);
    hasher.write_u64(chunk.session.0.to_le());
    hasher.write_u64(chunk.counter.to_le());
    hasher.write_u16(node.slot.to_le());
    (hasher.finish(), node.slot)
}
