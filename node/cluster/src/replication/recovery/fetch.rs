//! Fetches missing chunks concurrently, with limits on their number, bytes in flight and rate.
//!
//! A fetched chunk is verified against the length and SHA-256 recorded in the metadata before it is stored. The first node to try
//! varies by chunk, and nodes that recently failed to respond are tried last.
//!
//! Recovery yields to clients ([`Yielding`]).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorumfs_flow::Window;
use quorumfs_planner::gate::Whereabouts;
use quorumfs_proto::{ChunkId, Member};
use tokio::sync::Semaphore;
use tracing::{debug, warn};

use super::Recovery;
use super::yielding::Yielding;
use crate::replication::FetchError;
use crate::replication::view::Trouble;
use quorumfs_content::ContentError;

/// Maximum number of concurrent fetches; small chunks share a flush.
const FETCHES_MAX: usize = 32;
/// The bounds of the window of concurrent fetches.
const FETCH_BYTES_MIN: usize = 2 << 20;
const FETCH_BYTES_MAX: usize = 16 << 20;
/// Delay before a chunk in transit is checked again.
const EXPECTED_DELAY: Duration = Duration::from_secs(1);
/// Interval at which chunks in transit are checked.
const ARRIVAL_TICK_MS: u64 = 100;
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
    /// No node has provided an intact replica.
    NotFound(Whereabouts),
    /// No node responded, or this node cannot store the chunk now.
    Failed,
}

/// Fetches missing chunks; never returns.
pub(super) async fn run(recovery: Arc<Recovery>) {
    let slots = Arc::new(Semaphore::new(FETCHES_MAX));
    let window = Window::new(FETCH_BYTES_MIN, FETCH_BYTES_MAX);
    let mut yielding = Yielding::new(Instant::now(), recovery.context.consensus.effects_through());
    loop {
        if yielding.is_batch_full() {
            let began = Instant::now();
            drop(slots.acquire_many(FETCHES_MAX as u32).await);
            yielding.add(0, began.elapsed());
            tokio::time::sleep(yielding.take_rest(recovery.context.placement.table().as_deref())).await;
        }
        let next = recovery.ledger.lock().next(Instant::now());
        let (id, length) = match next {
            Ok(next) => next,
            Err(due) => {
                wait(&recovery, due).await;
                continue;
            }
        };
        if recovery.arrivals.is_expected(id) {
            recovery.ledger.lock().defer(id, Instant::now() + EXPECTED_DELAY);
            continue;
        }
        if recovery.context.content.contains(id) {
            recovery.finish(id, &FetchOutcome::Stored);
            continue;
        }
        let (snapshot, own) = (
            recovery.context.placement.snapshot(),
            recovery.context.consensus.id(),
        );
        if !snapshot.should_hold(id, own) {
            recovery.finish(id, &FetchOutcome::Elsewhere);
            // A replaced plan can leave the whole ledger to be skipped.
            tokio::task::yield_now().await;
            continue;
        }
        let yields = recovery.context.peers.is_busy()
            || recovery.context.peers.is_source_busy()
            || (snapshot.is_moving_to(id, own)
                && yielding.is_log_busy(Instant::now(), recovery.context.consensus.effects_through()));
        let pause = recovery.pace.lock().take(Instant::now(), u64::from(length));
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        let began = Instant::now();
        // The semaphore is never closed.
        let Ok(slot) = slots.clone().acquire_owned().await else {
            return;
        };
        let room = window.admit(length as usize).await;
        if yields {
            yielding.add(length, began.elapsed());
        }
        let recovery = recovery.clone();
        recovery.fetches_in_flight.fetch_add(1, Ordering::AcqRel);
        quorumfs_runtime::spawn(async move {
            let outcome = recovery.fetch(id, length).await;
            recovery.finish(id, &outcome);
            recovery.fetches_in_flight.fetch_sub(1, Ordering::AcqRel);
            if matches!(outcome, FetchOutcome::Failed) {
                // Keep the permit during the pause, to limit the rate of calls to unreachable nodes.
                tokio::time::sleep(Duration::from_millis(FAILURE_PAUSE_MS)).await;
            }
            if matches!(outcome, FetchOutcome::Stored) {
                room.complete();
            }
            drop(slot);
        });
    }
}

/// Waits until a chunk is due or may have arrived.
async fn wait(recovery: &Recovery, due: Option<Instant>) {
    let Some(due) = due else {
        recovery.fetch_wakeup.notified().await;
        return;
    };
    let tick = Duration::from_millis(ARRIVAL_TICK_MS);
    let until = due.saturating_duration_since(Instant::now()).min(tick);
    tokio::select! {
        () = recovery.fetch_wakeup.notified() => {}
        () = tokio::time::sleep(until) => {}
    }
    recovery.remove_arrived(ARRIVALS_CHECKED_MAX);
    recovery.note_members();
}

impl Recovery {
    fn finish(&self, id: ChunkId, outcome: &FetchOutcome) {
        let mut ledger = self.ledger.lock();
        match outcome {
            // The walk for a newer placement may just have found the chunk in the ledger.
            FetchOutcome::Elsewhere if self.context.placement.should_hold(id) => {
                ledger.defer(id, Instant::now())
            }
            FetchOutcome::Stored | FetchOutcome::NotNeeded | FetchOutcome::Elsewhere => ledger.remove(id),
            FetchOutcome::NotFound(whereabouts) => ledger.postpone(id, Instant::now(), *whereabouts),
            FetchOutcome::Failed => ledger.postpone(id, Instant::now(), Whereabouts::Unknown),
        }
        if ledger.walk_requested().is_some() {
            self.pass_wakeup.notify_one();
        }
    }

    /// Fetches one chunk if it is still referenced and missing.
    async fn fetch(&self, id: ChunkId, length: u32) -> FetchOutcome {
        if self.context.content.contains(id) {
            return FetchOutcome::Stored;
        }
        let record = match self
            .context
            .metadata
            .view()
            .map_err(Into::into)
            .and_then(|view| view.chunk(id))
        {
            Ok(Some(record)) => record,
            Ok(None) => return FetchOutcome::NotNeeded,
            Err(fault) => {
                warn!(chunk = %id, %fault, "cannot look up a missing chunk in the metadata");
                return FetchOutcome::Failed;
            }
        };
        debug_assert_eq!(record.length, length, "a chunk never changes");
        let mut reasons = Vec::new();
        let mut responses = BTreeSet::new();
        for member in self.fetch_order(id) {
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
                        // Its successor responds for the slot, and would never get the vote if this silence counted.
                        _ if self.context.placement.snapshot().is_replaced(member.id) => continue,
                        FetchError::Refused { .. } | FetchError::Unreachable { .. } => Whereabouts::Unknown,
                    });
                    reasons.push(format!("node {}: {error}", member.id.slot));
                }
            }
        }
        debug!(chunk = %id, reasons = reasons.join("; "), "no node could provide a missing chunk");
        if responses.first() == Some(&Whereabouts::Unknown) {
            return FetchOutcome::Failed;
        }
        FetchOutcome::NotFound(responses.pop_last().unwrap_or(Whereabouts::Nowhere))
    }

    async fn store(&self, chunk: quorumfs_proto::Chunk) -> FetchOutcome {
        let (id, bytes) = (chunk.id(), chunk.payload().len() as u64);
        match self.context.content.put(chunk).await {
            Ok(()) => {
                debug!(target: "chunks", chunk = %id, "the missing replica was fetched");
                self.fetched_chunks.fetch_add(1, Ordering::Relaxed);
                self.fetched_bytes.fetch_add(bytes, Ordering::Relaxed);
                self.rate.lock().add(Instant::now(), bytes);
                // The plan may have been replaced during the fetch, and the walk for the new one may be over.
                if !self.context.placement.should_hold(id) {
                    self.excess.add(id);
                }
                FetchOutcome::Stored
            }
            Err(ContentError::NoSpace) => {
                // A quarantined replica of this chunk may be occupying the space.
                let content = self.context.content.clone();
                if let Ok(Err(error)) =
                    quorumfs_runtime::blocking(move || content.discard_quarantined(&[id])).await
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
