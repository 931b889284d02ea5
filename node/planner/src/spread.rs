//! Summarizes how a layout spreads chunks over the members, in the same terms with and without a layout
//! table.
//!
//! Building a [`Spread`] visits every group, so callers keep it until the layout changes.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::layout::{Group, Slot};

/// The current holders of all chunks. Planned holders do not count.
#[derive(Clone, Debug, Default)]
pub struct Spread {
    groups: BTreeSet<Group>,
    shares: BTreeMap<Slot, f64>,
    copies: usize,
}

impl Spread {
    /// Summarizes groups of equal size.
    pub fn of_groups(groups: &[Group]) -> Spread {
        let mut spread = Spread::default();
        for group in groups {
            for slot in &group.slots {
                *spread.shares.entry(*slot).or_default() += group.share(*slot) / groups.len() as f64;
            }
            spread.copies = spread.copies.max(group.copies.into());
            if !spread.groups.contains(group) {
                spread.groups.insert(group.clone());
            }
        }
        spread
    }

    /// Summarizes the layout of a cluster without a table.
    pub fn hashed(voters: impl IntoIterator<Item = Slot>, copies: usize) -> Spread {
        Spread::of_groups(&[Group::hashed(voters, u8::try_from(copies).unwrap_or(u8::MAX))])
    }

    /// Returns the distinct groups.
    pub fn groups(&self) -> impl Iterator<Item = &Group> {
        self.groups.iter()
    }

    /// Returns the fraction of all file data that `slot` holds.
    pub fn share(&self, slot: Slot) -> f64 {
        self.shares.get(&slot).copied().unwrap_or(0.0)
    }

    /// Returns the largest number of replicas of any chunk.
    pub fn copies(&self) -> usize {
        self.copies
    }
}
