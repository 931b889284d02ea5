//! *Replica recovery*: fetches the chunks that files refer to and this node lacks, and deletes replicas that
//! other nodes should hold.
//!
//! Missing chunks are known without a walk of the metadata: applied entries report newly referenced chunks
//! ([`Recovery::on_applied`]), reads and the scrub report corrupt replicas ([`Recovery::request_fetch`]). A
//! pass checks the missing chunks every 30 s. A pass walks all referenced chunks only if something may have
//! been missed (the node has started, a Raft snapshot was installed, the queue of effects was full, data was
//! lost), or if an administrator requests it.
//!
//! While a disk is opening, nothing is fetched, and a walk only counts the referenced chunks. The end of the
//! opening causes the walk that finds the missing ones.
//!
//! No state is kept across restarts: fetched chunks are held, and the walk at the start finds the others.
//!
//! [`ledger`] records the missing chunks, `fetch` fetches them, `excess` deletes excess replicas.
//! `log_release` lets the log drop inline data that did not fit in the chunk store. `arrivals` receives the
//! chunks that other nodes push.

mod arrivals;
mod excess;
mod fetch;
mod lacking;
pub mod ledger;
mod log_release;
mod status;
mod yielding;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use parking_lot::{Mutex, MutexGuard};
use quorumfs_api::healing::{PassKind, PassReport, SyncReport, WalkReason};
use quorumfs_proto::{Chunk, ChunkId, NodeId};
use quorumfs_runtime::{Step, StepResult};
use tokio::sync::{Notify, watch};
use tracing::{info, warn};

use self::arrivals::Arrivals;
use self::excess::ExcessReplicas;
use self::ledger::{FetchTime, Ledger, Totals};
use super::context::Context;
use super::names::FileNameCache;
use super::placement::PlacementSnapshot;
use crate::rate::RateMeter;
use quorumfs_consensus::AppliedEffects;
use quorumfs_content::ContentError;
use quorumfs_metadata::{ChunkRecord, Failure};
use quorumfs_runtime::wall_clock::unix_ms;

pub use self::arrivals::{OfferError, OfferOutcome};
pub use self::lacking::Lack;

/// Time before a newly referenced chunk is fetched, because it is usually in transit from the leader.
const ARRIVAL_GRACE_MS: u64 = 1_500;
/// Interval between passes.
const PASS_INTERVAL: Duration = Duration::from_secs(30);
/// Chunks compared in one step.
const PAGE_CHUNKS: usize = 4096;

/// Fetches missing chunks and deletes excess replicas.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct Recovery {
    context: Arc<Context>,
    // Locked only for one chunk or a page of chunks; never during I/O.
    ledger: Mutex<Ledger>,
    excess: ExcessReplicas,
    arrivals: Arrivals,
    bytes_per_s_max: u64,
    // Locked after the ledger.
    statistics: Mutex<Statistics>,
    fetch_wakeup: Notify,
    pass_wakeup: Notify,
    /// Wakes all waiters when effects have been handled or a pass has ended.
    progressed: Notify,
    effects_handled: AtomicU64,
    /// The `share_version` of the placement at the last walk, if it did not change during the walk, and no
    /// disk was opening.
    compared_under: Mutex<Option<u64>>,
    /// Whether a disk was opening when the last walk began, so that the ledger lacks chunks until the next.
    awaits_disks: AtomicBool,
    names: FileNameCache,
}

/// What recovery has done, for the status.
#[derive(Default)]
struct Statistics {
    fetches_in_flight: u64,
    fetched: Totals,
    rate: RateMeter,
    last_pass: Option<PassReport>,
    last_complete_pass: Option<PassReport>,
    complete_passes: u64,
}

impl Recovery {
    /// Starts to fetch missing chunks, at up to `bytes_per_s_max`, and to delete excess ones.
    pub fn start(context: &Arc<Context>, bytes_per_s_max: u64) -> Arc<Recovery> {
        let recovery = Arc::new(Recovery {
            context: context.clone(),
            names: FileNameCache::default(),
            ledger: Mutex::new(Ledger::new()),
            excess: ExcessReplicas::default(),
            arrivals: Arrivals::default(),
            bytes_per_s_max,
            statistics: Mutex::default(),
            fetch_wakeup: Notify::new(),
            pass_wakeup: Notify::new(),
            progressed: Notify::new(),
            effects_handled: AtomicU64::new(0),
            compared_under: Mutex::new(None),
            awaits_disks: AtomicBool::new(context.content.is_opening()),
        });
        context
            .tasks
            .worker("recovery-surplus", &recovery)
            .on_notify(|recovery| &recovery.excess.added)
            .gathering(excess::GATHER_TIME)
            .start_with_state(Self::remove_excess);
        context
            .tasks
            .worker("recovery-log", &recovery)
            .every(log_release::ASK_INTERVAL)
            .start(Self::release_from_log);
        // These subscriptions must be older than the first pass.
        for (name, changes, reason) in [
            (
                "recovery-placement",
                context.placement.share_versions(),
                WalkReason::PlacementChanged,
            ),
            (
                "recovery-disks",
                context.content.generation(),
                WalkReason::ContentLost,
            ),
        ] {
            context.tasks.supervise(name, recovery.clone(), move |recovery| {
                recovery.follow(changes.clone(), reason)
            });
        }
        context
            .tasks
            .worker("recovery-passes", &recovery)
            .now_and_every(PASS_INTERVAL)
            .on_notify(|recovery| &recovery.pass_wakeup)
            .start(Self::run_pass);
        context
            .tasks
            .worker("recovery-fetches", &recovery)
            .on_notify(|recovery| &recovery.fetch_wakeup)
            .start_with_state(Self::start_fetches);
        recovery
    }

    /// Fetches `id` now if this node should hold it and a file refers to it. Reads the metadata, so it
    /// blocks.
    pub fn request_fetch(&self, id: ChunkId) {
        if self.context.placement.should_hold(id) {
            self.schedule_fetch(id, FetchTime::Urgent, WalkReason::ContentLost);
        }
    }

    /// Records that a replica of `id` is held again without having been fetched.
    pub fn note_returned(&self, id: ChunkId) {
        self.ledger.lock().remove(id);
        if !self.context.placement.should_hold(id) {
            self.excess.add(id);
        }
    }

    /// Schedules the fetch of `id` if a file refers to it. If that is unknown, requests a comparison for
    /// `reason`.
    fn schedule_fetch(&self, id: ChunkId, time: FetchTime, reason: WalkReason) {
        if self.awaits_disks() {
            return;
        }
        match self.record_of(id) {
            Ok(Some(record)) => {
                self.ledger.lock().add(id, record.length, time);
                self.fetch_wakeup.notify_one();
            }
            Ok(None) => {}
            Err(fault) => {
                warn!(chunk = %id, %fault, "cannot look up a missing chunk in the metadata");
                self.request_comparison(reason);
            }
        }
    }

    fn awaits_disks(&self) -> bool {
        self.awaits_disks.load(Ordering::SeqCst)
    }

    /// Processes applied entries: schedules fetches for newly referenced chunks in case they do not arrive,
    /// and cancels those of dead chunks.
    pub fn on_applied(&self, effects: &AppliedEffects) {
        match effects {
            AppliedEffects::Entries { named, dead, .. } => {
                let due = Instant::now() + Duration::from_millis(ARRIVAL_GRACE_MS);
                let snapshot = self.context.placement.snapshot();
                for id in named {
                    let wanted = snapshot.should_hold(*id, self.context.consensus.id());
                    match (self.context.content.contains(*id), wanted) {
                        (true, true) | (false, false) => {}
                        // New inline data does not rely on a leaving member, and would keep it for as long as
                        // somebody writes.
                        (true, false) if snapshot.is_leaving(self.context.consensus.id()) => {}
                        (true, false) => self.excess.add(*id),
                        (false, true) => {
                            self.schedule_fetch(*id, FetchTime::NotBefore(due), WalkReason::EffectsDropped)
                        }
                    }
                }
                let mut ledger = self.ledger.lock();
                if ledger.missing() != Totals::default() {
                    dead.iter().for_each(|id| ledger.remove(*id));
                }
            }
            AppliedEffects::Installed { .. } => self.request_comparison(WalkReason::SnapshotInstalled),
        }
        self.effects_handled.fetch_add(1, Ordering::Release);
        self.progressed.notify_waiters();
    }

    /// Stores a replica of a new chunk from the head of its chain, which may be this node.
    #[quorumfs_macros::compiled_once]
    pub async fn store_replica(&self, chunk: Chunk) -> Result<(), ContentError> {
        let id = chunk.id();
        if id.counter < quorumfs_content::COMPACTION_COUNTER_MIN {
            self.context.peers.note_foreground_work(chunk.payload().len());
        }
        self.context.content.put(chunk).await?;
        self.note_if_excess(id).await;
        Ok(())
    }

    /// Detects a substitute replica that arrives after its chunk was referenced, too late for
    /// [`Recovery::on_applied`] to mark it as excess.
    async fn note_if_excess(&self, id: ChunkId) {
        if self.context.placement.should_hold(id) {
            return;
        }
        match self.context.read_metadata(move |view| view.chunk(id)).await {
            Ok(Some(_)) => self.excess.add(id),
            // The chunk is not referenced yet. `on_applied` checks it when the reference is added.
            Ok(None) => {}
            Err(fault) => {
                warn!(chunk = %id, %fault, "cannot look up a pushed chunk in the metadata");
                self.request_comparison(WalkReason::EffectsDropped);
            }
        }
    }

    /// Requests a complete pass.
    pub fn request_comparison(&self, reason: WalkReason) {
        self.ledger.lock().request_walk(reason);
        self.pass_wakeup.notify_one();
    }

    /// Requests a complete pass for an administrator, and retries all missing chunks.
    pub fn sync(&self) -> SyncReport {
        let mut ledger = self.ledger.lock();
        let already_running = ledger.awaits_walk();
        if !already_running {
            ledger.request_walk(WalkReason::Requested);
            self.pass_wakeup.notify_one();
        }
        // Delayed chunks are retried now.
        ledger.retry_now();
        drop(ledger);
        self.fetch_wakeup.notify_one();
        SyncReport {
            started: !already_running,
            already_running,
            began: PassKind::Complete,
            requested_unix_ms: unix_ms(),
        }
    }

    /// Returns the chunks that no node has, as confirmed by all nodes.
    pub fn lost(&self) -> BTreeSet<ChunkId> {
        self.ledger.lock().lost().clone()
    }

    /// Locks the ledger, and retries its chunks if a node has joined: it may have those that nobody else has.
    fn ledger_for_members(&self) -> MutexGuard<'_, Ledger> {
        let members = self.context.member_ids();
        let mut ledger = self.ledger.lock();
        if ledger.has_not_asked(&members) {
            ledger.retry_now();
            self.fetch_wakeup.notify_one();
        }
        ledger
    }

    /// Requests a complete pass whenever the placement assigns other chunks to this node, or a disk leaves or
    /// enters service.
    async fn follow(self: Arc<Self>, mut changes: watch::Receiver<u64>, reason: WalkReason) {
        while changes.changed().await.is_ok() {
            self.request_comparison(if self.awaits_disks() {
                WalkReason::Start
            } else {
                reason
            });
            // A new disk may have missing chunks, or the space for them. Chunks that are no longer needed are
            // dropped when their turn comes.
            self.ledger.lock().retry_now();
            self.fetch_wakeup.notify_one();
        }
    }

    /// Waits until `check` succeeds, or returns its error after `patience`. It may depend on the applied
    /// entries and the walks.
    async fn until<T, E>(&self, patience: Duration, check: impl Fn() -> Result<T, E>) -> Result<T, E> {
        let succeeded = async {
            loop {
                let progressed = pin!(self.progressed.notified());
                let applied = self.context.consensus.next_applied();
                if let Ok(found) = check() {
                    return found;
                }
                futures::future::select(progressed, applied).await;
            }
        };
        tokio::time::timeout(patience, succeeded)
            .await
            .or_else(|_| check())
    }

    async fn run_pass(self: Arc<Self>) -> StepResult {
        let compared = quorumfs_runtime::blocking(move || self.pass()).await?;
        compared.context("cannot compare the stored chunks with the metadata")?;
        Ok(Step::Idle)
    }

    /// Checks whether delayed chunks have arrived, or checks all referenced chunks if a walk is requested.
    /// Blocking.
    fn pass(&self) -> Result<(), Failure> {
        let began = Instant::now();
        let began_unix_ms = unix_ms();
        if let Some(Err(error)) = self.context.content.home().map(|home| home.check_files()) {
            warn!(%error, "the check of the chunk files failed");
        }
        let dropped = self.context.consensus.effects_sent_and_dropped().1;
        let reason = {
            let mut ledger = self.ledger.lock();
            ledger.note_dropped_effects(dropped);
            ledger.begin_walk()
        };
        let result = match reason {
            Some(_) => self.walk(),
            None => self.refill().map(|()| self.remove_arrived(usize::MAX)),
        };
        if let (Some(reason), Err(_)) = (reason, &result) {
            self.ledger.lock().request_walk(reason);
        }
        self.ledger.lock().is_walking = false;
        let examined = result?;
        let missing = self.ledger.lock().missing();
        if let (Some(reason), true) = (reason, missing.chunks > 0) {
            let Totals { chunks, bytes } = missing;
            info!(
                %reason,
                named = examined,
                chunks,
                bytes,
                "chunks are missing on this node; fetching them"
            );
        }
        let report = PassReport {
            kind: match reason {
                Some(_) => PassKind::Complete,
                None => PassKind::Changes,
            },
            reason,
            began_unix_ms,
            duration_ms: began.elapsed().as_millis() as u64,
            chunks_checked: examined,
            chunks_missing: missing.chunks,
        };
        let mut statistics = self.statistics.lock();
        if reason.is_some() {
            statistics.last_complete_pass = Some(report.clone());
            statistics.complete_passes += 1;
        }
        statistics.last_pass = Some(report);
        self.progressed.notify_waiters();
        self.fetch_wakeup.notify_one();
        Ok(())
    }

    /// Compares all referenced chunks with the held ones; returns the number of referenced chunks.
    fn walk(&self) -> Result<u64, Failure> {
        // This precedes the view, which therefore has the chunks that were not scheduled for this reason.
        let is_opening = self.context.content.is_opening();
        self.awaits_disks.store(is_opening, Ordering::SeqCst);
        // Read the placement before the view, so that chunks referenced later are checked against this
        // placement or a newer one. This also waits for a deletion under an older placement, whose chunks
        // would otherwise count as held.
        let (_, began_with) = self
            .context
            .placement
            .with_epoch(|| self.context.placement.snapshot().share_version);
        let mut is_unchanged = true;
        let view = self.context.view();
        let own = self.context.consensus.id();
        let mut named = Totals::default();
        let mut after = None;
        loop {
            let snapshot = self.context.placement.snapshot();
            is_unchanged &= snapshot.share_version == began_with;
            let page = view.chunks_after(after, PAGE_CHUNKS)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(*last);
            for (id, record) in &page {
                named.add(record.length);
                match (self.context.content.contains(*id), snapshot.should_hold(*id, own)) {
                    (false, true) if is_opening => {}
                    (false, true) => {
                        let time = fetch_time(&snapshot, *id, own);
                        self.ledger.lock().add(*id, record.length, time);
                    }
                    (true, false) => self.excess.add(*id),
                    (true, true) | (false, false) => {}
                }
            }
            self.fetch_wakeup.notify_one();
        }
        self.ledger.lock().end_walk(named, view.named_change());
        *self.compared_under.lock() = (is_unchanged && !is_opening).then_some(began_with);
        Ok(named.chunks)
    }

    /// Finds the missing chunks for which the ledger had no room. Each call continues where the last has
    /// ended, so a rebuild reads the metadata twice, however large it is.
    fn refill(&self) -> Result<(), Failure> {
        let own = self.context.consensus.id();
        loop {
            let Some(from) = self.ledger.lock().begin_refill(PAGE_CHUNKS) else {
                return Ok(());
            };
            let snapshot = self.context.placement.snapshot();
            let page = self.context.view().chunks_from(from, PAGE_CHUNKS);
            let mut page = page.inspect_err(|_| self.ledger.lock().end_refill(Some(from)))?;
            let rest = page.get(PAGE_CHUNKS - 1).map(|(last, _)| *last);
            page.retain(|(id, _)| snapshot.should_hold(*id, own) && !self.context.content.contains(*id));
            let mut ledger = self.ledger.lock();
            for (id, record) in page {
                ledger.refill(id, record.length, fetch_time(&snapshot, id, own));
            }
            ledger.end_refill(rest);
        }
    }

    /// Checks the first `max` delayed chunks, and stops tracking those that have arrived. Returns the number
    /// examined.
    fn remove_arrived(&self, max: usize) -> u64 {
        let delayed = self.ledger.lock().delayed(max);
        for id in delayed.iter().filter(|id| self.context.content.contains(**id)) {
            self.ledger.lock().remove(*id);
        }
        delayed.len() as u64
    }

    /// Returns the record of `id`, if a file refers to it.
    fn record_of(&self, id: ChunkId) -> Result<Option<ChunkRecord>, Failure> {
        self.context.view().chunk(id)
    }
}

/// Returns when the node `own` fetches the chunk `id`, which a walk has found missing.
fn fetch_time(snapshot: &PlacementSnapshot, id: ChunkId, own: NodeId) -> FetchTime {
    if snapshot.is_moving_to(id, own) {
        FetchTime::Last
    } else {
        FetchTime::Normal
    }
}
