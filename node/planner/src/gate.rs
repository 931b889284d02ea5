//! The gate for automatic decisions that cannot be undone. The code that carries one out takes a permit,
//! which only this module can construct, and logs the evidence in it.
//!
//! The *replica floor* is the number of intact replicas below which the cluster never takes a chunk.
//!
//! Invariants:
//! - What is unknown is never evidence: not a member's silence, not a missing disk, and not an unverified
//!   replica.
//! - While a disaster recovery [awaits](ContentQuorum::awaited) members, no snapshot or replica is deleted.
//! - A replica that fails its check may only be unreadable for a while, so that failure is no evidence
//!   either.

use std::collections::BTreeSet;

use quorumfs_proto::layout::{Participation, Slot};
use quorumfs_proto::{Chunk, ChunkId, NodeId};

use crate::quorum::{ContentQuorum, counts};
use crate::reports::QuorumSpace;
use crate::space::{Claims, SpaceView};
use crate::thresholds::{RESUME_BYTES, SNAPSHOTS_PERCENT};

/// The permit to delete unprotected snapshots.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct SnapshotDeletion {
    /// The reason, as a clause.
    pub cause: &'static str,
    /// The file data to free.
    pub wanted_bytes: u64,
    /// The cluster's capacity.
    pub capacity_bytes: u64,
    /// The cluster's free space.
    pub free_bytes: u64,
}

/// Permits deleting the snapshots whose time is up.
pub fn expiry(view: &SpaceView, claims: &Claims) -> Option<SnapshotDeletion> {
    let (capacity_bytes, free_bytes) = view.capacity_and_free_bytes(claims);
    view.present
        .quorum
        .awaited()
        .is_empty()
        .then_some(SnapshotDeletion {
            cause: "it has expired",
            wanted_bytes: 0,
            capacity_bytes,
            free_bytes,
        })
}

/// Permits deleting automatic snapshots if their `retained_bytes` exceed `cap_percent` of the capacity.
pub fn over_cap(
    view: &SpaceView,
    claims: &Claims,
    cap_percent: u64,
    retained_bytes: u64,
) -> Option<SnapshotDeletion> {
    let permit = expiry(view, claims)?;
    Some(SnapshotDeletion {
        cause: "automatic snapshots exceed their cap",
        wanted_bytes: retained_bytes.checked_sub(permit.capacity_bytes / 100 * cap_percent)?,
        ..permit
    })
}

/// Permits deleting snapshots before their time if measured disks are too full, and that helps. `waiting` is
/// the reservation of a write that waits for space, which is 0 for an ordinary write.
pub fn shortage(view: &SpaceView, claims: &Claims, waiting: Option<u64>) -> Option<SnapshotDeletion> {
    let permit = expiry(view, claims)?;
    let lasting = &view.lasting;
    let is_short = view.is_short(claims);
    let would_still_wait = |bytes: &u64| {
        is_short
            || *bytes > lasting.forecast.available_bytes(claims.reserved_bytes)
            || lasting.keeping_free(claims.queue_bytes, claims.accepted_bytes) == QuorumSpace::Full
    };
    let margin_bytes = permit.capacity_bytes / 100 * SNAPSHOTS_PERCENT;
    let can_help = view.can_gain_space(claims);
    let would_end_shortage = permit.free_bytes + claims.reclaimable_bytes >= margin_bytes;
    let (cause, goal_bytes) = match waiting.filter(would_still_wait) {
        // A second margin lets the writer continue while the next snapshots go.
        Some(bytes) if can_help => ("space is low", bytes + 2 * margin_bytes),
        None if is_short && can_help && would_end_shortage => ("space is low", margin_bytes),
        _ => (
            "a rebuild needs the space",
            permit.free_bytes + view.rebuild_lacks_bytes(claims).filter(|bytes| *bytes > 0)?,
        ),
    };
    Some(SnapshotDeletion {
        cause,
        wanted_bytes: goal_bytes.saturating_sub(permit.free_bytes).max(RESUME_BYTES),
        ..permit
    })
}

/// The permit to delete this node's replica of a live chunk.
#[derive(Debug)]
#[non_exhaustive]
pub struct ReplicaDrop {
    /// The chunk.
    pub chunk: ChunkId,
    /// The members that keep an intact replica.
    pub holders: BTreeSet<NodeId>,
}

/// Returns the number of intact replicas below which the cluster never takes a chunk, if `replicas` are
/// configured. Dead and joining members count, because neither a failure nor a half-finished change may lower
/// it.
fn replica_floor(quorum: &ContentQuorum, replicas: u8) -> usize {
    let stores_data = |slot: &Slot| {
        quorum
            .record(*slot)
            .is_none_or(|record| record.participation != Participation::Leaving && !record.is_witness())
    };
    let data = BTreeSet::from_iter(
        quorum
            .members
            .iter()
            .map(|member| member.slot)
            .filter(stores_data),
    );
    let majorities = quorum.voter_sets.iter().map(|voters| voters.len() / 2 + 1);
    majorities.fold(replicas.into(), usize::max).min(data.len())
}

/// Permits deleting a replica of `chunk` if the other `holders` have verified theirs, and reach the
/// [floor](replica_floor).
pub fn drop_replica(
    quorum: &ContentQuorum,
    replicas: u8,
    chunk: ChunkId,
    mut holders: BTreeSet<NodeId>,
) -> Option<ReplicaDrop> {
    holders.retain(|node| quorum.table.as_ref().is_none_or(|table| counts(table, node.slot)));
    let is_safe = holders.len() >= replica_floor(quorum, replicas)
        && quorum.is_enough(|node| holders.contains(node))
        && quorum.awaited().is_empty();
    is_safe.then_some(ReplicaDrop { chunk, holders })
}

/// Why the bytes of a chunk may be freed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// Nothing references the chunk, and nothing ever will.
    Dead,
    /// Enough other members have verified their replicas.
    Excess,
    /// Another disk of this node has a verified replica.
    Moved,
    /// An intact replica has just been verified. This frees only quarantined replicas.
    Replaced,
    /// The log has other data under the chunk's ID.
    Contradicted,
}

/// The permit to free the bytes of chunks in a chunk store.
#[derive(Clone, Debug)]
pub struct Discard {
    chunks: Vec<ChunkId>,
    evidence: Evidence,
}

impl Discard {
    /// Returns the chunks.
    pub fn chunks(&self) -> &[ChunkId] {
        &self.chunks
    }

    /// Returns why they may be freed.
    pub fn evidence(&self) -> Evidence {
        self.evidence
    }

    /// Divides the permit into permits for up to `count` chunks.
    pub fn batches(&self, count: usize) -> impl Iterator<Item = Discard> {
        self.chunks.chunks(count).map(|batch| Discard {
            chunks: batch.to_vec(),
            ..*self
        })
    }

    /// Returns the permit for some of the chunks.
    pub fn only(&self, keep: impl Fn(ChunkId) -> bool) -> Discard {
        let chunks = self.chunks.iter().copied().filter(|id| keep(*id)).collect();
        Discard { chunks, ..*self }
    }
}

/// What the replicated metadata says about a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// A file or a snapshot references it.
    Referenced,
    /// The client that stored it may still add a reference.
    Pending,
    /// It has lost its last reference, or its client can no longer add the first.
    Dead,
}

/// Permits freeing those of `chunks` that are dead.
pub fn dead(chunks: impl IntoIterator<Item = (ChunkId, Liveness)>) -> Discard {
    let is_dead = |(id, liveness)| (liveness == Liveness::Dead).then_some(id);
    Discard {
        chunks: chunks.into_iter().filter_map(is_dead).collect(),
        evidence: Evidence::Dead,
    }
}

/// Permits freeing the excess replicas of `drops`.
pub fn excess(drops: impl IntoIterator<Item = ReplicaDrop>) -> Discard {
    Discard {
        chunks: drops.into_iter().map(|drop| drop.chunk).collect(),
        evidence: Evidence::Excess,
    }
}

/// Permits freeing one disk's replicas of the chunks that another disk of the same node has `verified` and
/// flushed.
pub fn moved(verified: Vec<ChunkId>) -> Discard {
    Discard {
        chunks: verified,
        evidence: Evidence::Moved,
    }
}

/// Permits freeing the quarantined replicas of the chunks of which some member has just `verified` an intact
/// one.
pub fn replaced(verified: Vec<ChunkId>) -> Discard {
    Discard {
        chunks: verified,
        evidence: Evidence::Replaced,
    }
}

/// Permits freeing the data under the ID of `committed`, which a log entry carries, in order to store that
/// instead.
pub fn contradicted(committed: &Chunk) -> Discard {
    Discard {
        chunks: vec![committed.id()],
        evidence: Evidence::Contradicted,
    }
}

/// Where a chunk that could not be fetched may be. The members' responses together say the maximum of what
/// each says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Whereabouts {
    /// No member has an intact replica, and all their disks are present.
    Nowhere,
    /// It may be on a disk that is missing or has failed. Votes and moves do not wait for it, because they
    /// destroy nothing.
    AbsentDisk,
    /// A member has not responded.
    Unknown,
}

/// The permit to take members out of the cluster.
#[derive(Debug)]
#[non_exhaustive]
pub struct Release {
    /// The members.
    pub slots: BTreeSet<Slot>,
    /// Why the cluster can do without them.
    pub evidence: &'static str,
}

/// Permits releasing `slots` after the other members have confirmed all their data, except `on_absent_disks`
/// replicas.
pub fn release_drained(slots: BTreeSet<Slot>, on_absent_disks: u64) -> Option<Release> {
    (on_absent_disks == 0).then_some(Release {
        slots,
        evidence: "the other members have confirmed all data",
    })
}

/// Permits releasing the `slots` that an administrator has declared lost. One that `responds` after all
/// leaves in the usual way.
pub fn release_lost(mut slots: BTreeSet<Slot>, responds: impl Fn(Slot) -> bool) -> Option<Release> {
    slots.retain(|slot| !responds(*slot));
    (!slots.is_empty()).then_some(Release {
        slots,
        evidence: "an administrator has accepted the loss",
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorumfs_proto::SessionId;

    use super::*;
    use crate::reports::Reports;
    use crate::reports::tests::{THREE, node, reports};

    /// Whether snapshots give way to a waiting write. `earlier` has the last reports of the members that are
    /// silent in `present`.
    fn gives_way(present: Reports, earlier: &str) -> bool {
        let all = reports(earlier, THREE, None)
            .nodes
            .into_iter()
            .chain(present.nodes.clone());
        let last_known = BTreeMap::from_iter(all.map(|(id, space)| (id.slot, space)));
        let claims = Claims {
            referenced_bytes: 1 << 30,
            reclaimable_bytes: 1 << 30,
            ..Claims::default()
        };
        shortage(&SpaceView::new(present, &last_known), &claims, Some(0)).is_some()
    }

    #[test]
    fn only_measured_shortage_deletes_snapshots() {
        for (now, earlier, holders, expected) in [
            ("rff", "sss", 3, true),
            ("rrf", "sss", 3, false),
            ("rfs", "sss", 3, false),
            ("rfs", "ssr", 3, false),
            ("rfs", "ssf", 3, true),
            ("ffs", "ssr", 3, true),
            ("rsf", "srs", 2, false),
            ("rsr", "sfs", 2, false),
            ("fsf", "sss", 2, true),
            ("rff", "sss", 2, true),
            ("ccc", "sss", 3, false),
        ] {
            assert_eq!(
                gives_way(reports(now, THREE, Some(holders)), earlier),
                expected,
                "{now} after {earlier}"
            );
        }
    }

    #[test]
    fn missing_disk_is_no_shortage() {
        for (letters, holders) in [("frr", 2), ("frs", 3), ("frf", 3)] {
            let mut present = reports(letters, THREE, Some(holders));
            present.nodes.entry(node(1)).or_default().has_lost_disk = true;
            assert!(!gives_way(present, "ssf"), "{letters}");
        }
    }

    #[test]
    fn snapshots_go_only_if_that_helps() {
        // The first of two data members is full with 1,000 MiB.
        for (live_mib, snapshots_mib, waiting, expected) in [
            (2_000, 500, None, false),
            (2_000, 500, Some(0), false),
            (500, 500, None, true),
            (990, 10, None, false),
            (990, 10, Some(0), true),
        ] {
            let mut present = reports("frr", THREE, Some(2));
            present.nodes.entry(node(1)).or_default().stored_bytes = 1_000 << 20;
            let last_known = BTreeMap::from_iter(present.nodes.iter().map(|(id, space)| (id.slot, *space)));
            let claims = Claims {
                referenced_bytes: (live_mib + snapshots_mib) << 20,
                reclaimable_bytes: snapshots_mib << 20,
                ..Claims::default()
            };
            let permit = shortage(&SpaceView::new(present, &last_known), &claims, waiting);
            assert_eq!(permit.is_some(), expected, "{live_mib} MiB, {waiting:?}");
        }
    }

    #[test]
    fn only_dead_chunks_are_freed() {
        let id = |counter| ChunkId {
            session: SessionId(1),
            counter,
        };
        let all = [Liveness::Referenced, Liveness::Pending, Liveness::Dead];
        assert_eq!(dead((0..).map(id).zip(all)).chunks(), [id(2)]);
    }

    #[test]
    fn unfinished_recovery_keeps_snapshots() {
        let mut present = reports("fss", &[&[1]], Some(3));
        present.quorum.members.truncate(1);
        assert!(!gives_way(present, "sss"));
    }

    #[test]
    fn replicas_stay_at_the_floor() {
        let chunk = ChunkId {
            session: SessionId(1),
            counter: 1,
        };
        let drops = |quorum: &ContentQuorum, holders| {
            drop_replica(quorum, 3, chunk, (1..=holders).map(node).collect()).is_some()
        };
        let mut pair = reports("rrr", THREE, Some(2)).quorum;
        assert!(drops(&pair, 2) && !drops(&pair, 1));
        pair.members.push(node(4));
        assert!(!drops(&pair, 2), "a joining member raises the floor");
        let mut five = reports("rrrrr", THREE, Some(5)).quorum;
        assert!(drops(&five, 3));
        five.members.pop();
        assert!(!drops(&five, 3), "a member is awaited");
    }
}
