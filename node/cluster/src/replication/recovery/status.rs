//! The status of recovery, for the HTTP interface and metrics.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorumfs_api::healing::RecoveryStatus;

use super::Recovery;
use crate::replication::names::CHUNKS_MAX;

/// Maximum number of file names in a status.
const FILES_NAMED_MAX: usize = 10;
/// Maximum time that a status request waits for applied effects to be processed.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

impl Recovery {
    /// Whether all missing chunks were just written and are still in transit.
    pub fn misses_only_new(&self) -> bool {
        self.ledger.lock().misses_only_new(Instant::now())
    }

    /// Whether a rebalance explains the missing chunks, so that none of them has fewer replicas because of
    /// this node.
    pub fn misses_only_planned(&self) -> bool {
        self.context
            .placement
            .table()
            .is_some_and(|table| !table.plan.is_empty())
            && self.ledger.lock().queues_only_moves()
    }

    /// Whether the list of missing chunks is up to date with the entries that this node has applied.
    pub fn knows_what_is_missing(&self) -> bool {
        !self.awaits_disks() && self.has_processed(self.context.consensus.effects_sent_and_dropped().0)
    }

    /// Returns the bytes of the chunks that files and snapshots refer to; 0 until they have been counted.
    pub fn referenced_bytes(&self) -> u64 {
        self.referenced_bytes_in(&self.context.view()).unwrap_or(0)
    }

    /// Like [`Self::referenced_bytes`], as of `view`.
    pub fn referenced_bytes_in(&self, view: &quorumfs_metadata::View) -> Option<u64> {
        let now = view.named_change();
        self.ledger.lock().named(now).map(|named| named.bytes)
    }

    /// Returns the bytes that recovery expects to store. While chunks are lost, there is no telling how many
    /// of the others can be fetched, and none are counted.
    pub fn bytes_to_fetch(&self) -> u64 {
        let ledger = self.ledger.lock();
        if ledger.lost().is_empty() {
            ledger.missing().bytes
        } else {
            0
        }
    }

    /// Returns the status. The cost does not depend on the amount of data.
    pub fn status(&self) -> RecoveryStatus {
        let (held_chunks, held_bytes) = self.context.content.counts();
        let view = self.context.view();
        let now = view.named_change();
        let total_files = view.inode_count().saturating_sub(1);
        drop(view);
        let replica_count = self.context.placement.copies();
        let excess_chunks = self.excess.count();
        let trouble = self.context.consensus.trouble();
        let ledger = self.ledger.lock();
        let mut statistics = self.statistics.lock();
        let named = ledger.named(now);
        let missing = ledger.missing();
        let bytes_per_s = statistics.rate.bytes_per_s(Instant::now());
        RecoveryStatus {
            // Recovery is also running between two fetches that the rate limit delays.
            running: ledger.is_walking
                || statistics.fetches_in_flight > 0
                || (missing.chunks > 0 && bytes_per_s > 0),
            counted: named.is_some() && !ledger.awaits_walk() && !self.awaits_disks(),
            total_files,
            local_files: (missing.chunks == 0 && !self.awaits_disks()).then_some(total_files),
            referenced_chunks: named.unwrap_or_default().chunks,
            referenced_bytes: named.unwrap_or_default().bytes,
            held_chunks,
            held_bytes,
            replica_count,
            excess_chunks,
            missing_chunks: missing.chunks,
            missing_bytes: missing.bytes,
            lost_chunks: ledger.lost().len() as u64,
            missing_files: Vec::new(),
            fetched_chunks: statistics.fetched.chunks,
            fetched_bytes: statistics.fetched.bytes,
            bytes_per_s,
            seconds_to_go: (bytes_per_s > 0 && missing.bytes > 0)
                .then(|| missing.bytes.div_ceil(bytes_per_s)),
            last_pass: statistics.last_pass.clone(),
            last_complete_pass: statistics.last_complete_pass.clone(),
            complete_passes: statistics.complete_passes,
            trouble,
        }
    }

    /// Like [`Recovery::status`], but includes file names, and first waits up to a few seconds for recovery
    /// to process all entries applied before the call.
    #[quorumfs_macros::compiled_once]
    pub async fn status_now(self: &Arc<Self>) -> RecoveryStatus {
        let sent = self.context.consensus.effects_sent_and_dropped().0;
        // After the timeout, the status is preliminary.
        let _ = self
            .until(CATCH_UP_TIMEOUT, || self.has_processed(sent).ok_or(()))
            .await;
        let recovery = Arc::clone(self);
        let named = quorumfs_runtime::blocking(move || {
            let mut status = recovery.status();
            if status.missing_chunks > 0 {
                let missing = recovery.ledger.lock().missing_ids(CHUNKS_MAX);
                let names = recovery.names.files_of(&recovery.context.metadata, missing);
                if names.complete {
                    status.local_files = Some(status.total_files.saturating_sub(names.paths.len() as u64));
                }
                status.missing_files = names.paths.into_iter().take(FILES_NAMED_MAX).collect();
            }
            status
        });
        named.await.unwrap_or_else(|_| self.status())
    }

    /// Whether the first `sent` effects have been processed, and no walk is due.
    fn has_processed(&self, sent: u64) -> bool {
        self.effects_handled.load(Ordering::Acquire) >= sent && !self.ledger.lock().awaits_walk()
    }
}
