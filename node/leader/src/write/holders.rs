//! The leader's in-memory record of which nodes hold a chunk, from its put until the command that references
//! it.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::{Duration, Instant};

use quorumfs_proto::{ChunkId, NodeId};

use quorumfs_planner::quorum::ContentQuorum;

/// Maximum number of tracked chunks, enough for up to 64 GiB in flight. Beyond that, the oldest are dropped
/// and their holders are queried again when needed.
const HOLDERS_REMEMBERED_MAX: usize = 64 << 10;

/// How long the recorded holders of a chunk stay valid, counted from its first confirmation. After that, the
/// nodes are queried again.
const HOLDERS_AGE_MS_MAX: u64 = 30_000;

/// The holders of a chunk.
struct ChunkHolders {
    term: u64,
    /// Time of the first confirmation.
    since: Instant,
    nodes: BTreeSet<NodeId>,
}

impl ChunkHolders {
    fn counts(&self, term: u64, now: Instant) -> bool {
        let age = now.saturating_duration_since(self.since);
        self.term == term && age <= Duration::from_millis(HOLDERS_AGE_MS_MAX)
    }
}

/// The confirmed holders of uncommitted chunks. A confirmation is valid only within its term, because a
/// re-elected leader may have missed the replacement of a holder. It also expires, because a node can lose
/// chunks.
#[derive(Default)]
pub(super) struct Holders {
    by_chunk: HashMap<ChunkId, ChunkHolders>,
    /// The chunks in the order in which they were remembered; may contain chunks that were forgotten since.
    order: VecDeque<ChunkId>,
}

impl Holders {
    pub(super) fn remember(&mut self, id: ChunkId, term: u64, nodes: BTreeSet<NodeId>) {
        let since = Instant::now();
        match self.by_chunk.get_mut(&id) {
            Some(known) if known.counts(term, since) => known.nodes.extend(nodes),
            Some(known) => *known = ChunkHolders { term, since, nodes },
            None => {
                self.by_chunk.insert(id, ChunkHolders { term, since, nodes });
                self.order.push_back(id);
            }
        }
        while self.order.len() > HOLDERS_REMEMBERED_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.by_chunk.remove(&oldest);
        }
    }

    pub(super) fn forget(&mut self, ids: &[ChunkId]) {
        for id in ids {
            self.by_chunk.remove(id);
        }
        // Chunks are usually committed oldest first. The others leave the queue when they reach its front.
        while self
            .order
            .front()
            .is_some_and(|oldest| !self.by_chunk.contains_key(oldest))
        {
            self.order.pop_front();
        }
    }

    pub(super) fn not_on_quorum(
        &self,
        ids: &[ChunkId],
        term: u64,
        quorum: &ContentQuorum,
        now: Instant,
    ) -> Vec<ChunkId> {
        let confirmed = |id: &ChunkId| {
            self.by_chunk.get(id).is_some_and(|known| {
                known.counts(term, now) && quorum.is_enough(|node| known.nodes.contains(node))
            })
        };
        ids.iter().filter(|id| !confirmed(id)).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::SessionId;

    use super::*;
    use crate::numbered::nodes;

    #[test]
    fn holders_of_another_term_do_not_count() {
        let id = |counter| ChunkId {
            session: SessionId(1),
            counter,
        };
        let quorum = |voters| ContentQuorum {
            voter_sets: vec![voters],
            members: Vec::new(),
            table: None,
        };
        let voters = quorum(nodes(&[1, 2, 3]));
        let mut holders = Holders::default();
        holders.remember(id(1), 7, nodes(&[1, 2]));
        holders.remember(id(2), 7, nodes(&[1]));
        let now = Instant::now();
        assert_eq!(
            holders.not_on_quorum(&[id(1), id(2), id(3)], 7, &voters, now),
            [id(2), id(3)]
        );
        assert_eq!(holders.not_on_quorum(&[id(1)], 8, &voters, now), [id(1)]);
        holders.remember(id(2), 7, nodes(&[3]));
        let now = Instant::now();
        assert!(holders.not_on_quorum(&[id(2)], 7, &voters, now).is_empty());
        // The holders are not a quorum of a different voter set, and after a while it is unknown whether they
        // still hold the chunk.
        let others = quorum(nodes(&[2, 4, 5]));
        assert_eq!(holders.not_on_quorum(&[id(1)], 7, &others, now), [id(1)]);
        let later = now + Duration::from_millis(HOLDERS_AGE_MS_MAX + 1);
        assert_eq!(holders.not_on_quorum(&[id(1)], 7, &voters, later), [id(1)]);
        holders.forget(&[id(1), id(2)]);
        assert!(holders.by_chunk.is_empty() && holders.order.is_empty());
    }
}
