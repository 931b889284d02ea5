//! Follows each bad replica of this node until it is repaired or no longer needed.
//!
//! Invariants:
//! - Unreadable is not corrupt. A quarantined replica is read again with growing pauses, and when somebody
//!   needs it. [`Repair::reinstate`] returns it to service if it verifies.
//! - It is freed here only when an intact replica has just been verified, on this node or another. The sweep
//!   frees those of dead chunks.
//! - No replica is reported as intact while it may be freed on another member's word. Two nodes with flapping
//!   disks could otherwise each free theirs because of the other's.
//! - A replica counts as repaired only after a check, also if it is held again because the node has restarted
//!   or a disk has returned.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::DropGuard;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use quorumfs_content::Quarantined;
use quorumfs_planner::gate;
use quorumfs_proto::ChunkId;
use quorumfs_runtime::wall_clock::unix_ms;
use quorumfs_runtime::{Step, StepResult};
use tracing::{debug, error, info};

use super::Repair;
use super::damage_file::Damage;
use crate::replication::ReplicaCheck;
use crate::replication::peers::VERIFY_IDS_MAX;

/// Interval between checks for replacement replicas.
const SETTLE_TICK: Duration = Duration::from_millis(100);
/// The pause after a round of these checks, or after saving the list, as a multiple of its duration.
const REST_FACTOR: u32 = 4;
/// The first pause before something that could not be read is tried again. It doubles with each attempt.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_mins(10);
/// Maximum time that a read waits for the retries of other reads. A failing disk takes seconds for each.
const RETRY_WAIT: Duration = Duration::from_secs(1);
/// Maximum number of bad replicas that are stored. The scrub finds the others again, because their disk
/// counts as failing.
const STORED_MAX: usize = 64 << 10;
/// Maximum number of bad replicas in one round. A disk that fails all reads can have millions.
const ROUND_REPLICAS_MAX: usize = 4096;

/// Spaces attempts by growing pauses.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Attempts {
    count: u32,
    next: Option<Instant>,
}

impl Attempts {
    /// Returns whether an attempt is due, and counts it if so.
    fn take(&mut self) -> bool {
        let now = Instant::now();
        let is_due = self.next.is_none_or(|next| next <= now);
        if is_due {
            self.next = Some(now + (PAUSE_MIN * (1 << self.count.min(16))).min(PAUSE_MAX));
            self.count += 1;
        }
        is_due
    }
}

/// A replica that has failed its check.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BadReplica {
    /// The reads of the quarantined replica.
    rereads: Attempts,
    /// The checks of a held replica of the same chunk, which fail again and again on a broken disk.
    checks: Attempts,
    /// When the last retry for a read ended.
    retried_at: Option<Instant>,
    is_unreferenced: bool,
}

/// The result of one round over the bad replicas.
#[derive(Default)]
struct Round {
    /// An intact replica is held here.
    repaired: Vec<ChunkId>,
    /// Those of `repaired` that were in quarantine before the check. Any other record of the chunk is the
    /// intact one itself.
    replaced: Vec<ChunkId>,
    /// The replica is gone, and this node needs no other.
    obsolete: Vec<ChunkId>,
    /// The chunk belongs on other nodes, so nothing will replace the quarantined replica.
    elsewhere: Vec<ChunkId>,
}

impl Repair {
    /// Records that the replica of `id` has been quarantined.
    pub(super) fn count_corrupt(&self, id: ChunkId, reason: &str) {
        let mut state = self.state.lock();
        if let Entry::Vacant(vacant) = state.under_repair.entry(id) {
            error!(chunk = %id, reason, "a replica failed its check; it is quarantined and will be replaced");
            let mut replica = BadReplica::default();
            // It has just been read twice.
            replica.rereads.take();
            vacant.insert(replica);
            state.found_corrupt += 1;
            state.note_error(format!("chunk {id}: {reason}"));
            drop(state);
            if let Some(disk) = self.context.content.quarantined_on(id) {
                self.context.content.errors.lock().add(&disk, unix_ms());
            }
            self.damage_changed.notify_one();
            self.scrub_soon.notify_one();
        } else {
            drop(state);
        }
        self.recovery.request_fetch(id);
        self.settle_soon.notify_one();
    }

    /// Follows the records that were quarantined when a store was opened. A power failure tears records too,
    /// so they do not count as errors of the disk.
    fn follow_torn(&self) {
        for id in self.context.content.take_torn() {
            let mut state = self.state.lock();
            if let Entry::Vacant(vacant) = state.under_repair.entry(id) {
                vacant.insert(BadReplica::default());
                state.found_corrupt += 1;
            }
        }
    }

    /// Retries the quarantined replica of `id` for a read that has not found the chunk, and returns whether
    /// to read again. Retries run one at a time, and at most once a second for each replica.
    #[quorumfs_macros::compiled_once]
    pub async fn retry_quarantined(self: &Arc<Self>, id: ChunkId) -> bool {
        if self.context.content.quarantined_on(id).is_some()
            && let Ok(turn) = tokio::time::timeout(RETRY_WAIT, self.retrying.clone().lock_owned()).await
            && self.update(id, |bad| {
                bad.retried_at.is_none_or(|at| at.elapsed() >= PAUSE_MIN)
            })
        {
            let repair = self.clone();
            // The panic hook logs any panic.
            let _ = quorumfs_runtime::blocking(move || {
                repair.reinstate(id);
                repair.update(id, |bad| bad.retried_at = Some(Instant::now()));
                drop(turn);
            })
            .await;
        }
        self.context.content.contains(id)
    }

    /// Applies `change` to what is known of the bad replica of `id`. One that is not followed yet is new.
    fn update<T>(&self, id: ChunkId, change: impl FnOnce(&mut BadReplica) -> T) -> T {
        let mut state = self.state.lock();
        let mut new = BadReplica::default();
        change(state.under_repair.get_mut(&id).unwrap_or(&mut new))
    }

    /// Returns the number of bad replicas of referenced chunks that are not repaired yet.
    pub fn unrepaired_count(&self) -> u64 {
        let state = self.state.lock();
        state
            .under_repair
            .values()
            .filter(|bad| !bad.is_unreferenced)
            .count() as u64
    }

    /// Returns the chunks of the other bad replicas, which the sweep frees once they are dead.
    pub fn unreferenced(&self) -> Vec<ChunkId> {
        let state = self.state.lock();
        let unreferenced = state.under_repair.iter().filter(|(_, bad)| bad.is_unreferenced);
        unreferenced.map(|(id, _)| *id).collect()
    }

    /// Stores the bad replicas and the disks' errors, if they differ from those that were `saved` last.
    pub(super) async fn save_damage(self: Arc<Self>, saved: &mut Option<Damage>) -> StepResult {
        let began = Instant::now();
        let replicas = self
            .state
            .lock()
            .under_repair
            .keys()
            .take(STORED_MAX)
            .copied()
            .collect();
        let disks = self.context.content.errors.lock().clone();
        let damage = Damage { replicas, disks };
        if saved.as_ref() == Some(&damage) {
            return Ok(Step::Idle);
        }
        let saving = quorumfs_runtime::blocking(move || damage.save(&self.damage_file).map(|()| damage));
        *saved = Some(saving.await?.context("cannot store the list of bad replicas")?);
        Ok(Step::Rest(SETTLE_TICK.min(began.elapsed() * REST_FACTOR)))
    }

    /// Makes one round over the bad replicas that follow the `cursor`.
    pub(super) async fn settle(self: Arc<Self>, cursor: &mut Option<ChunkId>) -> StepResult {
        // A bad replica on an opening disk would seem to be gone.
        self.context.content.opened().await;
        self.follow_torn();
        let batch = next_batch(&self.state.lock().under_repair, *cursor);
        *cursor = batch.last().copied();
        if batch.is_empty() {
            return Ok(Step::Idle);
        }
        let began = Instant::now();
        let repair = self.clone();
        let round = quorumfs_runtime::blocking(move || repair.examine_bad_replicas(batch)).await;
        let mut round = round.context("cannot examine the bad replicas")?;
        let rest = SETTLE_TICK.max(began.elapsed().min(PAUSE_MIN) * REST_FACTOR);
        self.state.lock().releasing.extend(&round.elsewhere);
        let _releasing = DropGuard::new(&self.state, |state| state.lock().releasing.clear());
        let elsewhere = self.verified_elsewhere(round.elsewhere).await;
        round.obsolete.extend(&elsewhere);
        if round.repaired.is_empty() && round.obsolete.is_empty() {
            return Ok(Step::Rest(rest));
        }
        let content = self.context.content.clone();
        let freeing = quorumfs_runtime::blocking(move || {
            // On a flapping disk, the intact replica may be in quarantine by now.
            round.replaced.retain(|id| content.holds(*id));
            round.replaced.extend(elsewhere);
            content.discard(&gate::replaced(round.replaced))
        });
        if let Err(error) = freeing.await? {
            debug!(%error, "cannot free the space of corrupt replicas");
        }
        let mut state = self.state.lock();
        round.repaired.retain(|id| self.context.content.holds(*id));
        for id in round.repaired.iter().chain(&round.obsolete) {
            state.under_repair.remove(id);
        }
        state.repaired += round.repaired.len() as u64;
        state.obsolete += round.obsolete.len() as u64;
        drop(state);
        self.damage_changed.notify_one();
        for id in round.repaired {
            info!(chunk = %id, "a corrupt replica was replaced by an intact one");
        }
        Ok(Step::Rest(rest))
    }

    /// Blocking.
    fn examine_bad_replicas(&self, batch: Vec<ChunkId>) -> Round {
        let content = &self.context.content;
        let mut round = Round::default();
        for id in batch {
            let Ok(record) = self.context.view().chunk(id) else {
                continue;
            };
            let named = record.map(|record| record.sha256);
            let belongs_here = named.is_some() && self.context.placement.should_hold(id);
            self.update(id, |bad| bad.is_unreferenced = named.is_none());
            if content.contains(id) {
                if content.holds(id) && self.update(id, |bad| bad.checks.take()) {
                    let has_bad_record = content.quarantined_on(id).is_some();
                    match content.quarantine(id, named) {
                        Ok(Quarantined::Healthy) => {
                            round.repaired.push(id);
                            round.replaced.extend(has_bad_record.then_some(id));
                        }
                        _ => self.recovery.request_fetch(id),
                    }
                }
            } else if content.quarantined_on(id).is_none() {
                round.obsolete.extend((!belongs_here).then_some(id));
            } else if self.update(id, |bad| bad.rereads.take()) && !self.reinstate(id) {
                round
                    .elsewhere
                    .extend((named.is_some() && !belongs_here).then_some(id));
            }
        }
        round
    }

    /// Returns a quarantined replica of `id` to service if it verifies, and says whether it did. Blocking.
    pub(super) fn reinstate(&self, id: ChunkId) -> bool {
        let named = self.named(id).map(|record| record.sha256);
        let is_back = self.context.content.reinstate(id, named);
        if is_back {
            info!(chunk = %id, "a quarantined replica is readable again, and has returned to service");
            self.update(id, |bad| bad.checks = Attempts::default());
            self.recovery.note_returned(id);
        }
        is_back
    }

    /// Checks the replica of `id` for a caller that may free its own if this one is intact. Blocking.
    pub(super) fn vouch_for(&self, id: ChunkId) -> ReplicaCheck {
        match self.check_replica(id) {
            ReplicaCheck::Healthy if self.state.lock().releasing.contains(&id) => {
                ReplicaCheck::Unknown("it was unreadable a moment ago, and may be freed".to_string())
            }
            // This test must come second: a round may have freed the replica and ended since the read.
            ReplicaCheck::Healthy if !self.context.content.contains(id) => ReplicaCheck::Missing,
            check => check,
        }
    }

    /// Returns those of `ids` of which another member has verified an intact replica.
    async fn verified_elsewhere(&self, mut ids: Vec<ChunkId>) -> BTreeSet<ChunkId> {
        let mut verified = BTreeSet::new();
        for member in self.context.others() {
            for batch in ids.chunks(VERIFY_IDS_MAX) {
                let Ok(checks) = self.context.peers.verify(&member, batch).await else {
                    break;
                };
                let intact = batch
                    .iter()
                    .zip(checks)
                    .filter(|(_, check)| *check == ReplicaCheck::Healthy);
                verified.extend(intact.map(|(id, _)| *id));
            }
            ids.retain(|id| !verified.contains(id));
        }
        verified
    }

    /// Searches the files that could not be read at some start for the chunks that no node has.
    pub(super) async fn salvage_lost(self: Arc<Self>, attempts: &mut Attempts) -> StepResult {
        let lost = self.recovery.lost();
        if lost.is_empty() {
            *attempts = Attempts::default();
        } else if attempts.take() {
            let content = self.context.content.clone();
            let chunks = quorumfs_runtime::blocking(move || content.salvage_again(&lost)).await?;
            if chunks > 0 {
                info!(chunks, "lost chunks are readable again in a quarantined file");
                *attempts = Attempts::default();
            }
        }
        Ok(Step::Idle)
    }
}

/// Returns the replicas for one round: those after `cursor`, and then those from the start.
fn next_batch(all: &BTreeMap<ChunkId, BadReplica>, cursor: Option<ChunkId>) -> Vec<ChunkId> {
    let after = all.range((cursor.map_or(Unbounded, Excluded), Unbounded));
    let batch = after.chain(all).take(all.len().min(ROUND_REPLICAS_MAX));
    batch.map(|(id, _)| *id).collect()
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::SessionId;

    use super::*;

    #[test]
    fn batches_are_bounded_and_wrap() {
        let id = |counter| ChunkId {
            session: SessionId(1),
            counter,
        };
        let batch = |count: u64, cursor: Option<u64>| {
            let all = BTreeMap::from_iter((0..count).map(|counter| (id(counter), BadReplica::default())));
            Vec::from_iter(next_batch(&all, cursor.map(id)).iter().map(|id| id.counter))
        };
        assert_eq!(batch(3, None), [0, 1, 2]);
        assert_eq!(batch(3, Some(1)), [2, 0, 1]);
        assert_eq!(batch(3, Some(9)), [0, 1, 2]);
        let limit = ROUND_REPLICAS_MAX as u64;
        assert_eq!(batch(2 * limit, Some(0)), Vec::from_iter(1..=limit));
    }
}
