//! The status of recovery, for the HTTP interface and metrics.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::{CATCH_UP_MS_MAX, Recovery};
use crate::replication::names::CHUNKS_MAX;

pub use quorumfs_api::healing::{PassKind, PassReport, RecoveryStatus, SyncReport};

/// Maximum number of file names in a status.
const FILES_NAMED_MAX: usize = 10;
/// How often a status request checks whether recovery has caught up with the applied entries.
const CATCH_UP_TICK_MS: u64 = 2;

impl Recovery {
    /// Whether all missing chunks were just written and are still in transit.
    pub fn misses_only_new(&self) -> bool {
        self.ledger.lock().misses_only_new(Instant::now())
    }

    /// Whether a rebalance explains the missing chunks, so that none of them has fewer replicas because of this node.
    pub fn misses_only_planned(&self) -> bool {
        self.context
            .placement
            .table()
            .is_some_and(|table| !table.plan.is_empty())
            && self.ledger.lock().queues_only_moves()
    }

    /// Whether the list of missing chunks is up to date with the entries that this node has applied.
    pub fn knows_what_is_missing(&self) -> bool {
        self.effects_handled.load(Ordering::Acquire) >= self.context.consensus.effects_sent_and_dropped().0
            && self.ledger.lock().walk_requested().is_none()
            && !self.walking.load(Ordering::Acquire)
    }

    /// Returns the bytes of the chunks that files and snapshots refer to; 0 until they have been counted.
    pub fn referenced_bytes(&self) -> u64 {
        let now = self.context.metadata.view().ok().map(|view| view.named_change());
        now.and_then(|now| self.ledger.lock().named(now))
            .map_or(0, |named| named.bytes)
    }

    /// Returns the status. The cost does not depend on the amount of data.
    pub fn status(&self) -> RecoveryStatus {
        let (held_chunks, held_bytes) = self.context.content.counts();
        let view = self.context.metadata.view().ok();
        let now = view.as_ref().map(|view| view.named_change());
        let total_files = view.map_or(0, |view| view.inode_count().saturating_sub(1));
        let (named, missing, lost, walk_requested) = {
            let ledger = self.ledger.lock();
            let named = now.and_then(|now| ledger.named(now));
            let lost = ledger.lost().len() as u64;
            (named, ledger.missing(), lost, ledger.walk_requested().is_some())
        };
        let walking = self.walking.load(Ordering::Acquire);
        let bytes_per_s = self.rate.lock().bytes_per_s(Instant::now());
        RecoveryStatus {
            // Recovery is also running between two fetches that the rate limit delays.
            running: walking
                || self.fetches_in_flight.load(Ordering::Acquire) > 0
                || (missing.chunks > 0 && bytes_per_s > 0),
            counted: named.is_some() && !walking && !walk_requested,
            total_files,
            local_files: (missing.chunks == 0).then_some(total_files),
            referenced_chunks: named.unwrap_or_default().chunks,
            referenced_bytes: named.unwrap_or_default().bytes,
            held_chunks,
            held_bytes,
            replica_count: self.context.placement.copies(),
            excess_chunks: self.excess.count(),
            missing_chunks: missing.chunks,
            missing_bytes: missing.bytes,
            lost_chunks: lost,
            missing_files: Vec::new(),
            fetched_chunks: self.fetched_chunks.load(Ordering::Relaxed),
            fetched_bytes: self.fetched_bytes.load(Ordering::Relaxed),
            bytes_per_s,
            seconds_to_go: (bytes_per_s > 0 && missing.bytes > 0)
                .then(|| missing.bytes.div_ceil(bytes_per_s)),
            last_pass: self.last_pass.lock().clone(),
            last_complete_pass: self.last_complete_pass.lock().clone(),
            complete_passes: self.complete_passes.load(Ordering::Acquire),
            trouble: self.context.consensus.trouble(),
        }
    }

    /// Like [`Recovery::status`], but includes file names, and first waits up to a few seconds for recovery to process all entries
    /// applied before the call.
    pub async fn status_now(self: &Arc<Self>) -> RecoveryStatus {
        self.caught_up().await;
        let recovery = Arc::clone(self);
        let named = quorumfs_runtime::blocking(move || {
            let mut status = recovery.status();
            if status.missing_chunks > 0 {
                let missing = || recovery.ledger.lock().missing_ids(CHUNKS_MAX);
                let names = recovery.names.files_of(missing);
                if names.complete {
                    status.local_files = Some(status.total_files.saturating_sub(names.paths.len() as u64));
                }
                status.missing_files = names.paths.into_iter().take(FILES_NAMED_MAX).collect();
            }
            status
        });
        named.await.unwrap_or_else(|_| self.status())
    }

    /// Waits until recovery has processed all entries applied before the call and no walk is due. Gives up after [`CATCH_UP_MS_MAX`].
    async fn caught_up(&self) {
        let sent = self.context.consensus.effects_sent_and_dropped().0;
        let pending = || {
            self.effects_handled.load(Ordering::Acquire) < sent
                || self.walking.load(Ordering::Acquire)
                || self.ledger.lock().walk_requested().is_some()
        };
        let until = Instant::now() + Duration::from_millis(CATCH_UP_MS_MAX);
        while pending() && Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(CATCH_UP_TICK_MS)).await;
        }
    }
}
