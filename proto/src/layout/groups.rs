//! Placement groups: every chunk belongs to one of [`GROUP_COUNT`] groups, and each group names the slots
//! that hold its chunks. If it names more than a chunk needs, their *scores*, hashes of the chunk and the
//! slot, decide.
//!
//! The hashes use only integer arithmetic with a fixed key, so all nodes and mounts compute the same holders.
//! They are part of the format.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::hash::Hasher as _;

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::ChunkId;

/// The number of placement groups.
pub const GROUP_COUNT: usize = 1024;
const HASH_KEY: [u8; 16] = *b"QuorumFS chunks.";

/// A member's [slot](crate::NodeId::slot). Groups name slots, so that a new incarnation holds the same
/// chunks.
pub type Slot = u16;
/// The number of a group, below [`GROUP_COUNT`].
pub type GroupId = u16;

/// Returns the group of a chunk.
pub fn group_of(chunk: ChunkId) -> GroupId {
    (hasher_for(chunk).finish() % GROUP_COUNT as u64) as GroupId
}

/// Returns the rendezvous score of a slot for a chunk. Slots with higher scores are preferred.
pub(super) fn score(chunk: ChunkId, slot: Slot) -> (u64, Slot) {
    let mut hasher = hasher_for(chunk);
    hasher.write_u16(slot.to_le());
    (hasher.finish(), slot)
}

fn hasher_for(chunk: ChunkId) -> SipHasher13 {
    let mut hasher = SipHasher13::new_with_key(&HASH_KEY);
    hasher.write_u64(chunk.session.0.to_le());
    hasher.write_u64(chunk.counter.to_le());
    hasher
}

/// The holders of one group. Each chunk is on `copies` slots: the pinned ones, and those with the highest
/// scores for it.
///
/// A *listed* group has exactly `copies` slots. A *hashed* group has more, which lets a table describe the
/// placement that a cluster had without a table.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Group {
    /// The slots that hold chunks of this group.
    pub slots: BTreeSet<Slot>,
    /// The number of replicas of each chunk.
    pub copies: u8,
    /// The slots of a hashed group that hold all its chunks. Pinning a slot moves chunks only to that slot,
    /// whereas listing the group would also move them between its other slots.
    pub pinned: BTreeSet<Slot>,
}

impl Group {
    /// Returns a group whose chunks are on all of `slots`.
    pub fn listed(slots: impl IntoIterator<Item = Slot>) -> Group {
        let slots = BTreeSet::from_iter(slots);
        let copies = u8::try_from(slots.len()).unwrap_or(u8::MAX);
        Group::hashed(slots, copies)
    }

    /// Returns a group whose chunks are each on `copies` of `slots`.
    pub fn hashed(slots: impl IntoIterator<Item = Slot>, copies: u8) -> Group {
        Group {
            slots: BTreeSet::from_iter(slots),
            copies,
            pinned: BTreeSet::new(),
        }
    }

    /// Returns the fraction of the group's chunks that `slot` holds.
    pub fn share(&self, slot: Slot) -> f64 {
        if self.pinned.contains(&slot) {
            1.0
        } else if self.slots.contains(&slot) {
            let pinned = self.pinned.len() as f64;
            (f64::from(self.copies) - pinned) / (self.slots.len() as f64 - pinned)
        } else {
            0.0
        }
    }

    /// Whether every slot of the group holds all its chunks.
    pub fn is_listed(&self) -> bool {
        self.slots.len() == usize::from(self.copies)
    }

    /// Whether the group has at least one replica that is not pinned, and enough slots for its replicas.
    pub fn is_valid(&self) -> bool {
        (self.pinned.len() + 1..=self.slots.len()).contains(&usize::from(self.copies))
            && self.pinned.is_subset(&self.slots)
    }

    /// Returns the slots that should hold `chunk`, by decreasing score.
    pub fn holders(&self, chunk: ChunkId) -> Vec<Slot> {
        let mut ranked = Vec::from_iter(self.slots.iter().copied());
        ranked.sort_by_cached_key(|slot| Reverse(score(chunk, *slot)));
        let mut places = self.pinned.len()..usize::from(self.copies);
        ranked.retain(|slot| self.pinned.contains(slot) || places.next().is_some());
        ranked
    }

    /// Whether `slot` should hold `chunk`.
    pub fn is_holder(&self, chunk: ChunkId, slot: Slot) -> bool {
        self.slots.contains(&slot) && (self.is_listed() || self.holders(chunk).contains(&slot))
    }
}
