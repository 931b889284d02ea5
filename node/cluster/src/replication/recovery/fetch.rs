//! Fetches missing chunks concurrently, with limits on their number, bytes in flight and rate.
//!
//! A fetched chunk is verified against the length and SHA-256 recorded in the metadata before it is stored.
//! The first node to try varies by chunk, and nodes that recently failed to respond are tried last.
//!
//! Recovery yields to clients ([`Yielding`]), and the other background jobs of a disk yield to recovery.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorumfs_flow::Window;
use quorumfs_node_storage::pacer::RateLimit;
use quorumfs_planner::gate::{self, Whereabouts};
use quorumfs_proto::{ChunkId, Member, NodeId};
use quorumfs_runtime::{Step, StepResult};
use tokio::sync::Semaphore;
use tracing::{debug, warn};

use super::Recovery;
use super::yielding::Yielding;
use crate::replication::view::Trouble;
use crate::replication::{Context, FetchError};
use quorumfs_content::ContentError;

/// Maximum number of concurrent fetches; small chunks share a flush.
const FETCHES_MAX: usize = 32;
/// The bounds of the window of concurrent fetches.
const FETCH_BYTES_MIN: usize = 2 << 20;
const FETCH_BYTES_MAX: usize = 16 << 20;
/// Delay before a chunk in transit is checked again.
const EXPECTED_DELAY: Duration = Duration::from_secs(1);
/// Interval at which chunks in transit are checked.
const ARRIVAL_TICK: Duration = Duration::from_millis(100);
/// Maximum number of chunks checked each time.
const ARRIVALS_CHECKED_MAX: usize = 1024;
/// Delay after a fetch for which no node responded.
const FAILURE_PAUSE_MS: u64 = 500;

/// The outcome of a fetch.
enum FetchOutcome {
    /// The chunk is on disk.
    Stored,
    /// No file refers to the chunk any more.
    NotNeeded,
    /// The chunk is assigned to other nodes.
    Elsewhere,
    /// None of these members has provided an intact replica.
    NotFound(Whereabouts, BTreeSet<NodeId>),
    /// No node responded, or this node cannot store the chunk now.
    Failed,
}

/// What limits the fetches.
pub(super) struct Limits {
    slots: Arc<Semaphore>,
    window: Window,
    rate: RateLimit,
    yielding: Yielding,
    /// Whether the last step has left only delayed chunks, which may have arrived since.
    has_delayed: bool,
}

impl Recovery {
    /// Starts to fetch the chunks that are due, until a limit calls for a rest.
    pub(super) async fn start_fetches(self: Arc<Self>, limits: &mut Option<Limits>) -> StepResult {
        let Context {
            consensus,
            content,
            peers,
            placement,
            ..
        } = &*self.context;
        let Limits {
            slots,
            window,
            rate,
            yielding,
            has_delayed,
        } = limits.get_or_insert_with(|| Limits {
            slots: Arc::new(Semaphore::new(FETCHES_MAX)),
            window: Window::new(FETCH_BYTES_MIN, FETCH_BYTES_MAX),
            rate: RateLimit::new(self.bytes_per_s_max),
            yielding: Yielding::new(Instant::now(), consensus.effects_through()),
            has_delayed: false,
        });
        if std::mem::take(has_delayed) {
            self.remove_arrived(ARRIVALS_CHECKED_MAX);
        }
        loop {
            if content.is_opening() {
                return Ok(Step::Idle);
            }
            let now = Instant::now();
            let (id, length) = match self.ledger_for_members().next(now) {
                Ok(next) => next,
                Err(None) => return Ok(Step::Idle),
                Err(Some(due)) => {
                    *has_delayed = true;
                    return Ok(Step::IdleFor(ARRIVAL_TICK.min(due - now)));
                }
            };
            if self.arrivals.is_expected(id) {
                self.ledger.lock().defer(id, now + EXPECTED_DELAY);
                continue;
            }
            if content.contains(id) {
                self.finish(id, &FetchOutcome::Stored);
                continue;
            }
            let snapshot = placement.snapshot();
            let own = consensus.id();
            if !snapshot.should_hold(id, own) {
                self.finish(id, &FetchOutcome::Elsewhere);
                // A replaced plan can leave the whole ledger to be skipped.
                return Ok(Step::Busy);
            }
            let yields = peers.is_busy()
                || peers.is_source_busy()
                || (snapshot.is_moving_to(id, own) && yielding.is_log_busy(now, consensus.effects_through()));
            let slot = slots.clone().acquire_owned().await?;
            let room = window.admit(length as usize).await;
            if yields {
                yielding.add(length, now.elapsed());
            }
            let recovery = self.clone();
            self.statistics.lock().fetches_in_flight += 1;
            quorumfs_runtime::spawn(async move {
                let outcome = recovery.fetch(id, length).await;
                recovery.finish(id, &outcome);
                recovery.statistics.lock().fetches_in_flight -= 1;
                match outcome {
                    FetchOutcome::Stored => room.complete(),
                    // Keep the permit during the pause, to limit the rate of calls to unreachable nodes.
                    FetchOutcome::Failed => tokio::time::sleep(Duration::from_millis(FAILURE_PAUSE_MS)).await,
                    _ => {}
                }
                drop(slot);
            });
            let mut rest = Duration::ZERO;
            if yielding.is_batch_full() {
                let began = Instant::now();
                drop(slots.acquire_many(FETCHES_MAX as u32).await);
                yielding.add(0, began.elapsed());
                rest = yielding.take_rest(placement.table().as_deref());
            }
            rest = rest.max(rate.charge(now, length.into()).saturating_sub(now.elapsed()));
            if !rest.is_zero() {
                return Ok(Step::Rest(rest));
            }
        }
    }

    fn finish(&self, id: ChunkId, outcome: &FetchOutcome) {
        let mut ledger = self.ledger.lock();
        match outcome {
            // The walk for a newer placement may just have found the chunk in the ledger.
            FetchOutcome::Elsewhere if self.context.placement.should_hold(id) => {
                ledger.defer(id, Instant::now())
            }
            FetchOutcome::Stored | FetchOutcome::NotNeeded | FetchOutcome::Elsewhere => ledger.remove(id),
            FetchOutcome::NotFound(whereabouts, asked) => {
                ledger.postpone(id, Instant::now(), *whereabouts, asked.clone())
            }
            FetchOutcome::Failed => {
                ledger.postpone(id, Instant::now(), Whereabouts::Unknown, BTreeSet::new())
            }
        }
        // An idle fetcher has no timer for the retry.
        if ledger.contains(id) {
            self.fetch_wakeup.notify_one();
        }
        if ledger.walk_requested().is_some() || ledger.needs_refill() {
            self.pass_wakeup.notify_one();
        }
    }

    /// Fetches one chunk if it is still referenced and missing.
    async fn fetch(&self, id: ChunkId, length: u32) -> FetchOutcome {
        if self.context.content.contains(id) {
            return FetchOutcome::Stored;
        }
        let record = match self.record_of(id) {
            Ok(Some(record)) => record,
            Ok(None) => return FetchOutcome::NotNeeded,
            Err(fault) => {
                warn!(chunk = %id, %fault, "cannot look up a missing chunk in the metadata");
                return FetchOutcome::Failed;
            }
        };
        debug_assert_eq!(record.length, length, "a chunk never changes");
        let mut reasons = Vec::new();
        if !self.context.content.has_room_to_recover(length.into()) {
            return self.locate(id).await;
        }
        let mut responses = BTreeSet::new();
        let mut asked = BTreeSet::from([self.context.consensus.id()]);
        for member in self.fetch_order(id) {
            asked.insert(member.id);
            match self
                .context
                .peers
                .fetch_whole(&member, id, record.length, record.sha256)
                .await
            {
                Ok(chunk) => return self.store(chunk).await,
                Err(error) => {
                    if matches!(error, FetchError::Unreachable { .. }) {
                        self.context.placement.view.note(member.id, Trouble::Failed);
                    }
                    responses.insert(match error {
                        FetchError::NotFound { lacks_disk: true, .. } => Whereabouts::AbsentDisk,
                        FetchError::NotFound { .. } | FetchError::Corrupt { .. } => Whereabouts::Nowhere,
                        // Its successor responds for the slot, and would never get the vote if this silence
                        // counted.
                        _ if self.context.placement.snapshot().is_replaced(member.id) => continue,
                        FetchError::Opening { .. }
                        | FetchError::Refused { .. }
                        | FetchError::Unreachable { .. } => Whereabouts::Unknown,
                    });
                    reasons.push(format!("node {}: {error}", member.id.slot));
                }
            }
        }
        debug!(chunk = %id, reasons = reasons.join("; "), "no node could provide a missing chunk");
        if responses.first() == Some(&Whereabouts::Unknown) {
            return FetchOutcome::Failed;
        }
        FetchOutcome::NotFound(responses.pop_last().unwrap_or(Whereabouts::Nowhere), asked)
    }

    /// Finds out whether `id` is lost, without fetching it, because there is no room for it.
    async fn locate(&self, id: ChunkId) -> FetchOutcome {
        let peers = &self.context.peers;
        let mut asked = BTreeSet::from([self.context.consensus.id()]);
        for member in self.fetch_order(id) {
            // The query spares the disk of a holder, but only a read tells whether a disk is opening.
            if !peers.held(&member, &[id]).await.is_ok_and(|held| held == [false])
                || !matches!(
                    peers.fetch(&member, id, 0, 1).await,
                    Err(FetchError::NotFound { .. })
                )
            {
                return FetchOutcome::Failed;
            }
            asked.insert(member.id);
        }
        FetchOutcome::NotFound(Whereabouts::AbsentDisk, asked)
    }

    async fn store(&self, chunk: quorumfs_proto::Chunk) -> FetchOutcome {
        let id = chunk.id();
        let length = chunk.length();
        let began = Instant::now();
        match self.context.content.put_recovered(chunk).await {
            Ok(()) => {
                debug!(target: "chunks", chunk = %id, "the missing replica was fetched");
                let now = Instant::now();
                self.context.content.pacer_of(id).claim(now, now - began);
                let mut statistics = self.statistics.lock();
                statistics.fetched.add(length);
                statistics.rate.add(now, length.into());
                drop(statistics);
                // The plan may have been replaced during the fetch, and the walk for the new one may be over.
                if !self.context.placement.should_hold(id) {
                    self.excess.add(id);
                }
                FetchOutcome::Stored
            }
            Err(ContentError::NoSpace) => {
                // A quarantined replica may be occupying the space, and another member has just sent an
                // intact one.
                let content = self.context.content.clone();
                if let Ok(Err(error)) =
                    quorumfs_runtime::blocking(move || content.discard(&gate::replaced(vec![id]))).await
                {
                    warn!(chunk = %id, %error, "cannot free the space of a corrupt replica");
                }
                FetchOutcome::Failed
            }
            Err(error) => {
                warn!(chunk = %id, %error, "cannot store a fetched chunk");
                FetchOutcome::Failed
            }
        }
    }

    /// Returns the other members in the order in which to fetch `id` from them.
    fn fetch_order(&self, id: ChunkId) -> Vec<Member> {
        let mut others = self.context.placement.fetch_order(id);
        let unresponsive = self.context.placement.view.having(Trouble::Failed);
        others.sort_by_key(|member| unresponsive.contains(&member.id));
        others
    }
}
