//! The progress of the state machine, and the metrics that are read through [`Consensus::measured`].

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use quorumfs_metadata::View;
use quorumfs_proto::measure::{Distribution, HistogramSnapshot};

use super::Consensus;

/// What the state machine shares with the rest of this crate.
#[derive(Default)]
pub struct Applied {
    /// Time to apply each batch of entries, in nanoseconds.
    pub applies: Distribution,
    /// Number of entries in these batches.
    pub entries_applied: AtomicU64,
    /// Number of [`AppliedEffects`](super::AppliedEffects) that were sent to recovery and sweep.
    pub effects_sent: AtomicU64,
    /// Number dropped because the receiver was slow.
    pub effects_dropped: AtomicU64,
    /// The entry up to which all effects were sent or dropped.
    pub effects_through: AtomicU64,
    /// The state at the last audit entry, until the audit takes it.
    pub audited: Mutex<Option<View>>,
    /// Whether Raft has started, after which a failure of the metadata only stalls the state machine.
    pub takes_part: AtomicBool,
}

impl Applied {
    pub fn set_effects_through(&self, index: u64) {
        self.effects_through.store(index, Ordering::Release);
    }
}

/// Measurements of the consensus since the start of the node.
#[derive(Clone, Debug)]
pub struct ConsensusMeasured {
    /// Durations of the log's flushes, in nanoseconds.
    pub flush_times: HistogramSnapshot,
    /// Number of entries in each of these flushes.
    pub flush_entries: HistogramSnapshot,
    /// Time to apply each batch of entries, in nanoseconds.
    pub applies: HistogramSnapshot,
    /// Number of entries in these batches.
    pub entries_applied: u64,
}

impl Consensus {
    /// Returns the measurements so far.
    pub fn measured(&self) -> ConsensusMeasured {
        let log = self.0.log.counters();
        ConsensusMeasured {
            flush_times: log.flush_times.snapshot(),
            flush_entries: log.flush_entries.snapshot(),
            applies: self.0.applied.applies.snapshot(),
            entries_applied: self.0.applied.entries_applied.load(Ordering::Relaxed),
        }
    }
}
