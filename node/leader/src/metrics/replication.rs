//! Chunk replication metrics: time to reach a quorum, time to reach all holders, and bytes replicated per
//! byte received.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use quorumfs_proto::measure::{CallCounter, Distribution, Ending};

/// The location of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaPlace {
    /// On this node's disk.
    Own,
    /// On another node, over the network.
    Peer,
}

/// Counters of the replication of chunks.
#[derive(Debug, Default)]
pub struct Replication {
    /// Chunks sent by clients; bytes of those that reached a quorum; time to the quorum.
    pub to_quorum: CallCounter,
    /// Time until a chunk was on all assigned nodes, in nanoseconds. Chunks with a failed replica are
    /// excluded.
    pub to_all: Distribution,
    /// Replicas made on this node.
    pub own_replicas: CallCounter,
    /// Replicas written to peers, timed from the start of the chunk's replication until the peer confirms
    /// that the chunk is on disk.
    pub peer_replicas: CallCounter,
    /// Bytes of data inside commands (they are in every node's log, then in its chunk store).
    pub inline_bytes: AtomicU64,
}

impl Replication {
    /// Starts measuring the replication of a chunk to `places` nodes.
    pub fn begin(self: &Arc<Self>, bytes: u64, places: usize) -> ReplicationSpan {
        ReplicationSpan {
            replication: Arc::clone(self),
            began: Instant::now(),
            bytes,
            left: AtomicU64::new(places as u64),
        }
    }
}

/// The replication of one chunk. If it is dropped early, it counts what has happened so far.
#[derive(Debug)]
pub struct ReplicationSpan {
    replication: Arc<Replication>,
    began: Instant,
    bytes: u64,
    /// The replicas that have not succeeded.
    left: AtomicU64,
}

impl ReplicationSpan {
    /// Records the result of one replica.
    pub fn copied(&self, place: ReplicaPlace, ending: Ending) {
        let took = self.began.elapsed();
        let copies = match place {
            ReplicaPlace::Own => &self.replication.own_replicas,
            ReplicaPlace::Peer => &self.replication.peer_replicas,
        };
        copies.record(ending, self.bytes, took);
        if ending == Ending::Done && self.left.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.replication.to_all.record_duration(took);
        }
    }

    /// Records that a substitute node takes an additional replica.
    pub fn add_substitute(&self) {
        self.left.fetch_add(1, Ordering::AcqRel);
    }

    /// Records the result for the client: the chunk reached a quorum, or replication failed.
    pub fn answered(&self, ending: Ending) {
        self.replication
            .to_quorum
            .record(ending, self.bytes, self.began.elapsed());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_replication_needs_every_replica() {
        let replication = Arc::new(Replication::default());
        let span = replication.begin(1000, 3);
        span.copied(ReplicaPlace::Own, Ending::Done);
        span.copied(ReplicaPlace::Peer, Ending::Done);
        span.answered(Ending::Done);
        assert_eq!(replication.to_all.count(), 0);
        span.copied(ReplicaPlace::Peer, Ending::Done);
        assert_eq!(replication.to_all.count(), 1);
        assert_eq!(replication.to_quorum.bytes(), 1000);
        assert_eq!(
            replication.own_replicas.bytes() + replication.peer_replicas.bytes(),
            3000
        );
        let span = replication.begin(1000, 2);
        span.copied(ReplicaPlace::Peer, Ending::Failed);
        span.copied(ReplicaPlace::Own, Ending::Done);
        assert_eq!(replication.to_all.count(), 1, "one copy failed: never on all");
        assert_eq!(replication.peer_replicas.failures(), 1);
    }
}
