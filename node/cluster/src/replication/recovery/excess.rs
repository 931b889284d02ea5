//! Deletes excess replicas: chunks that this node holds although the placement assigns them to other nodes.
//! They arise when an assigned node is unreachable, when data arrives inline in a log entry, or when the
//! placement changes. An excess replica is deleted when every assigned node confirms that it has the chunk on
//! disk under the same placement, has verified its checksum, and the [`gate`] finds these replicas enough.
//!
//! A leaving member is released only when it has no excess replica left. So that one dead holder does not
//! keep it, it stops counting a replica once a quorum of the holders has verified the chunk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use parking_lot::Mutex;
use quorumfs_planner::gate;
use quorumfs_proto::{ChunkId, Member, NodeId};
use quorumfs_runtime::{Step, StepResult};
use tokio::sync::Notify;
use tracing::{debug, info, warn};

use super::{PAGE_CHUNKS, Recovery};
use crate::replication::peers::{ReplicaCheck, VERIFY_IDS_MAX, confirmed};
use crate::replication::placement::PlacementSnapshot;
use quorumfs_metadata::Failure;

/// Maximum number of excess chunks that are tracked; a scan of the metadata finds the others.
const EXCESS_CHUNKS_MAX: usize = 256 << 10;
/// Chunks deleted in one step, during which queries of held chunks wait.
const BATCH_CHUNKS: usize = VERIFY_IDS_MAX;
/// Delay before each round of deletions, because a new chunk takes a moment to reach its holders.
pub(super) const GATHER_TIME: Duration = Duration::from_secs(1);
/// Delay after a round that left excess replicas behind, for example because an assigned node did not have a
/// chunk yet.
const RETRY_PAUSE: Duration = Duration::from_secs(6);
/// The pause after a scan as a multiple of its duration. Scans repeat for as long as too many excess replicas
/// must be kept.
const SCAN_REST_FACTOR: u32 = 20;

/// Chunks with the nodes that should hold them.
type Holders = BTreeMap<ChunkId, BTreeSet<NodeId>>;

/// What a holder is asked to confirm.
#[derive(Clone, Copy)]
enum Check {
    /// It has the chunk on disk under the placement with this epoch.
    HeldUnder(u64),
    /// Its replica matches the checksum.
    Intact,
}

/// The known excess chunks.
#[derive(Default)]
pub(super) struct ExcessReplicas {
    // Locked only for one chunk or a batch of chunks.
    state: Mutex<State>,
    pub(super) added: Notify,
}

#[derive(Default)]
struct State {
    chunks: BTreeSet<ChunkId>,
    /// The number of chunks that did not fit, and that no finished scan has covered.
    untracked: u64,
}

impl ExcessReplicas {
    /// Adds `id`, which is held here but assigned to other nodes.
    pub(super) fn add(&self, id: ChunkId) {
        let mut state = self.state.lock();
        if state.chunks.len() < EXCESS_CHUNKS_MAX {
            state.chunks.insert(id);
        } else {
            state.untracked += 1;
        }
        drop(state);
        self.added.notify_one();
    }

    /// Returns the number of known excess chunks.
    pub(super) fn count(&self) -> u64 {
        self.state.lock().chunks.len() as u64
    }

    /// Returns a batch of the excess chunks after `after`.
    fn after(&self, after: Option<ChunkId>) -> Vec<ChunkId> {
        use std::ops::Bound::{Excluded, Unbounded};
        let state = self.state.lock();
        let from = after.map_or(Unbounded, Excluded);
        state
            .chunks
            .range((from, Unbounded))
            .take(BATCH_CHUNKS)
            .copied()
            .collect()
    }

    /// Stops tracking chunks that are no longer excess.
    fn remove(&self, ids: &[ChunkId]) {
        let mut state = self.state.lock();
        for id in ids {
            state.chunks.remove(id);
        }
    }

    /// Whether there are no excess chunks, tracked or not.
    pub(super) fn is_empty(&self) -> bool {
        let state = self.state.lock();
        state.chunks.is_empty() && state.untracked == 0
    }
}

impl Recovery {
    /// Deletes the excess replicas that may go.
    pub(super) async fn remove_excess(self: Arc<Self>, next_scan: &mut Option<Instant>) -> StepResult {
        if self.excess.is_empty() {
            return Ok(Step::Idle);
        }
        let mut dropped = self.drop_tracked().await;
        // Tracked replicas that must be kept, for example while their holder is down, must not hold up the
        // untracked ones.
        let began = Instant::now();
        let is_stuck = self.excess.count() > EXCESS_CHUNKS_MAX as u64 / 2;
        let untracked = self.excess.state.lock().untracked;
        if let Ok(tracked) = dropped
            && (!is_stuck || Some(began) >= *next_scan)
            && untracked > 0
        {
            dropped = self.drop_untracked().await.map(|more| tracked + more);
            *next_scan = Some(Instant::now() + SCAN_REST_FACTOR * began.elapsed());
            if dropped.is_ok() {
                self.excess.state.lock().untracked -= untracked;
            }
        }
        match dropped {
            Ok(0) => {}
            Ok(chunks) => info!(
                chunks,
                "excess replicas were deleted; the assigned nodes hold them"
            ),
            Err(reason) => debug!(%reason, "excess replicas are kept until the next attempt"),
        }
        Ok(match self.excess.count() {
            0 if self.excess.is_empty() => Step::Idle,
            0 => Step::Rest(GATHER_TIME),
            _ => Step::Rest(RETRY_PAUSE),
        })
    }

    /// Tries to delete each tracked excess chunk once; returns the number of deleted chunks.
    async fn drop_tracked(self: &Arc<Self>) -> anyhow::Result<u64> {
        let mut after = None;
        let mut freed = 0;
        let mut silent = BTreeSet::new();
        // New chunks must not prolong the round forever.
        for _ in 0..EXCESS_CHUNKS_MAX / BATCH_CHUNKS {
            let mut batch = self.excess.after(after);
            let Some(last) = batch.last() else { break };
            after = Some(*last);
            freed += self.drop_batch(&mut batch, &mut silent).await?;
        }
        Ok(freed)
    }

    /// Scans the metadata for excess chunks, and tracks those that it cannot delete; returns the number of
    /// deleted chunks.
    async fn drop_untracked(self: &Arc<Self>) -> anyhow::Result<u64> {
        let mut after = None;
        let mut freed = 0;
        let mut silent = BTreeSet::new();
        loop {
            let page = self
                .context
                .read_metadata(move |view| view.chunks_after(after, PAGE_CHUNKS))
                .await?;
            let Some((last, _)) = page.last() else {
                return Ok(freed);
            };
            after = Some(*last);
            let snapshot = self.context.placement.snapshot();
            let own = self.context.consensus.id();
            let is_excess =
                |id: &ChunkId| !snapshot.should_hold(*id, own) && self.context.content.contains(*id);
            let excess = Vec::from_iter(page.iter().map(|(id, _)| *id).filter(is_excess));
            for mut batch in excess.chunks(BATCH_CHUNKS).map(Vec::from) {
                freed += self.drop_batch(&mut batch, &mut silent).await?;
                batch.into_iter().for_each(|id| self.excess.add(id));
            }
        }
    }

    /// Deletes the chunks in `batch` that their holders confirm, and returns their number. Those to try again
    /// stay in `batch`.
    async fn drop_batch(
        self: &Arc<Self>,
        batch: &mut Vec<ChunkId>,
        silent: &mut BTreeSet<NodeId>,
    ) -> anyhow::Result<u64> {
        let placement = &self.context.placement;
        let snapshot = placement.snapshot();
        anyhow::ensure!(
            !self.context.consensus.has_diverged(),
            "this node has left the cluster"
        );
        *batch = self.still_excess(batch, &snapshot)?;
        // Without a table, all replicas are kept while voters change, and on a node that is not a voter.
        let own = self.context.consensus.id();
        let epoch = snapshot.epoch;
        let Some(layout) = snapshot.stable().filter(|layout| layout.nodes().contains(&own)) else {
            anyhow::bail!("the members are changing");
        };
        let permit = |id, holders: &BTreeSet<NodeId>| {
            if holders.len() < layout.copies() || *holders != layout.holders(id) {
                return None;
            }
            gate::drop_replica(&placement.quorum(), placement.replicas(), id, holders.clone())
        };
        let is_leaving = snapshot.is_leaving(own);
        let are_enough = |id, holders: &BTreeSet<NodeId>| {
            permit(id, holders).is_some()
                || (is_leaving && placement.quorum().is_enough(|node| holders.contains(node)))
        };
        let candidates = batch
            .iter()
            .map(|id| (*id, &layout.holders(*id) - silent))
            .collect();
        let verified = self.verified(candidates, epoch, silent, are_enough).await;
        let permits = verified.iter().filter_map(|(id, holders)| permit(*id, holders));
        let confirmed = gate::excess(permits.inspect(|permit| {
            debug!(target: "chunks", chunk = %permit.chunk, holders = ?permit.holders, "the holders have verified the chunk of an excess replica");
        }));
        let recovery = Arc::clone(self);
        let dropping = quorumfs_runtime::blocking(move || {
            recovery.context.placement.drop_replicas_at(epoch, || {
                let dropped = match recovery.context.content.discard(&confirmed) {
                    Ok(_) => confirmed.chunks().to_vec(),
                    Err(error) => {
                        warn!(%error, "cannot delete excess replicas; trying again");
                        Vec::new()
                    }
                };
                let count = dropped.len() as u64;
                let settled = if is_leaving {
                    verified.into_keys().collect()
                } else {
                    dropped
                };
                recovery.excess.remove(&settled);
                (count, settled)
            })
        });
        let (count, settled) = dropping.await?.unwrap_or_default();
        batch.retain(|id| !settled.contains(id));
        Ok(count)
    }

    /// Returns the chunks in `batch` that are still excess: held, referenced and assigned to other nodes.
    /// Stops tracking the others. Unreferenced chunks are left to the sweeper.
    fn still_excess(&self, batch: &[ChunkId], snapshot: &PlacementSnapshot) -> Result<Vec<ChunkId>, Failure> {
        let own = self.context.consensus.id();
        let view = self.context.view();
        let mut excess = Vec::new();
        let mut settled = Vec::new();
        for &id in batch {
            let is_excess = !snapshot.should_hold(id, own)
                && self.context.content.contains(id)
                && view.chunk(id)?.is_some();
            if is_excess { &mut excess } else { &mut settled }.push(id);
        }
        self.excess.remove(&settled);
        Ok(excess)
    }

    /// Reduces the holders of `chunks` to those that confirm and verify them under `epoch`. Returns the
    /// chunks for which these `are_enough`.
    async fn verified(
        &self,
        mut chunks: Holders,
        epoch: u64,
        silent: &mut BTreeSet<NodeId>,
        are_enough: impl Fn(ChunkId, &BTreeSet<NodeId>) -> bool,
    ) -> Holders {
        // Nobody is asked about a replica that must stay in any case.
        chunks.retain(|id, holders| are_enough(*id, holders));
        // The cheap check comes first, because a chunk that one holder lacks is tried again every few
        // seconds.
        for check in [Check::HeldUnder(epoch), Check::Intact] {
            let members = self.context.consensus.members();
            let asked = &chunks;
            let responses = members.iter().map(|member| async move {
                let ids = Vec::from_iter(asked.keys().copied().filter(|id| asked[id].contains(&member.id)));
                (member.id, self.confirmed_by(member, ids, check).await)
            });
            let responses = BTreeMap::from_iter(join_all(responses).await);
            // The timeouts of these nodes must not delay the chunks of other holders.
            silent.extend(responses.keys().filter(|node| responses[node].is_none()));
            let confirms = |node: &NodeId, id: &ChunkId| matches!(responses.get(node), Some(Some(ids)) if ids.contains(id));
            chunks.retain(|id, holders| {
                holders.retain(|node| confirms(node, id));
                are_enough(*id, holders)
            });
        }
        chunks
    }

    /// Returns the `ids` that pass `check` on `member`; `None` if it does not respond.
    async fn confirmed_by(
        &self,
        member: &Member,
        ids: Vec<ChunkId>,
        check: Check,
    ) -> Option<BTreeSet<ChunkId>> {
        let passed = match check {
            _ if ids.is_empty() => Vec::new(),
            Check::HeldUnder(epoch) => {
                let (its_epoch, held) = self.context.peers.held_under_epoch(member, &ids).await.ok()?;
                if its_epoch == epoch { held } else { Vec::new() }
            }
            Check::Intact => {
                let checks = self.context.peers.verify(member, &ids).await.ok()?;
                checks
                    .iter()
                    .map(|check| *check == ReplicaCheck::Healthy)
                    .collect()
            }
        };
        Some(confirmed(&ids, passed).collect())
    }
}
