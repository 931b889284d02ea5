//! The record of what a receiver has been told, and the choice of the node that tells it more. Does no I/O.
//!
//! Raft cannot hold this record, because it matters most when there is no majority. Instead, the nodes with
//! the same receiver copy the newest ledger from each other, and only their sender changes it. In a
//! partition, each side has a sender.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::message::Message;
use crate::cluster_health::Alert;

/// Maximum number of messages that wait for the receiver. The oldest is dropped, because each lists the
/// ongoing problems.
const UNSENT_MAX: usize = 8;

/// The notifications of one receiver.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Ledger {
    /// A digest of the URL.
    pub receiver: u64,
    /// The number of deliveries, the number of changes, and the last author. Deliveries come first, so that a
    /// node that was cut off from everything does not overrule the others when it returns.
    pub version: (u64, u64, u16),
    pub announced: Vec<Alert>,
    pub unsent: VecDeque<Message>,
    /// The number of consecutive failed deliveries.
    pub failures: u32,
    /// Why the last one failed.
    pub error: Option<String>,
    /// The node that tries next, because the others may be unable to reach the receiver.
    turn: Option<u16>,
}

/// The state of a notifier, as its peers see it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Shared {
    pub rank: Rank,
    /// The first among this node and those that it reaches. Two nodes that do not reach each other learn it
    /// from a third.
    pub first: Rank,
    pub ledger: Ledger,
}

/// The order in which nodes become the sender.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Rank {
    pub is_uninformed: bool,
    pub slot: u16,
}

impl Shared {
    /// Adopts the newest ledger.
    pub fn learn(&mut self, peers: &[Shared]) {
        self.first = peers.iter().map(|peer| peer.rank).fold(self.rank, Rank::min);
        for peer in peers {
            if peer.ledger.version > self.ledger.version {
                self.ledger = peer.ledger.clone();
            }
        }
    }

    pub fn is_sender(&self, peers: &[Shared]) -> bool {
        let is_reached = |slot| slot == self.rank.slot || peers.iter().any(|peer| peer.rank.slot == slot);
        match self.ledger.turn {
            Some(slot) if is_reached(slot) => slot == self.rank.slot,
            _ => peers.iter().all(|peer| self.rank <= peer.first),
        }
    }

    pub fn enqueue(&mut self, message: Message) {
        if self.ledger.unsent.len() >= UNSENT_MAX {
            self.ledger.unsent.pop_front();
        }
        self.ledger.unsent.push_back(message);
        self.count_change(0);
    }

    /// Records the result of sending the oldest message.
    pub fn record(&mut self, result: Result<(), String>, peers: &[Shared]) {
        self.count_change(result.is_ok().into());
        let ledger = &mut self.ledger;
        if result.is_ok() {
            ledger.unsent.pop_front();
            ledger.failures = 0;
            ledger.turn = (!ledger.unsent.is_empty()).then_some(self.rank.slot);
        } else {
            ledger.failures = ledger.failures.saturating_add(1);
            let slots = peers.iter().map(|peer| peer.rank.slot);
            ledger.turn = slots.min_by_key(|slot| slot.wrapping_sub(self.rank.slot));
        }
        ledger.error = result.err();
    }

    fn count_change(&mut self, deliveries: u64) {
        let (delivered, changes, _) = self.ledger.version;
        self.ledger.version = (delivered + deliveries, changes + 1, self.rank.slot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes() -> [Shared; 3] {
        [1, 2, 3].map(|slot| {
            let mut node = Shared::default();
            node.rank.slot = slot;
            node.learn(&[]);
            node
        })
    }

    #[test]
    fn a_broken_link_leaves_one_sender() {
        let [a, b, mut between] = nodes();
        between.learn(&[a.clone(), b.clone()]);
        let peers = [between];
        assert!(a.is_sender(&peers) && !b.is_sender(&peers));
    }

    #[test]
    fn a_failure_passes_the_turn() {
        let [mut a, mut b, c] = nodes();
        let peers = [b.clone(), c.clone()];
        a.record(Err("no route".into()), &peers);
        assert!(!a.is_sender(&peers) && a.is_sender(&peers[1..]));
        let peers = [a, c];
        b.learn(&peers);
        assert!(b.is_sender(&peers));
    }
}
