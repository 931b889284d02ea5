//! Decides how long recovery pauses for the sake of clients. Does no I/O and reads no clock.
//!
//! While this node or its source transfers bulk data for clients, recovery fetches one MiB at a time and then
//! pauses three times as long as that took. A rebalance also yields to small operations, which show as a busy
//! log. If it has more receivers than sources, the pauses grow, so that together the receivers still take
//! only a quarter of each source's time.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use quorumfs_proto::layout::{LayoutTable, Slot};

/// Bytes fetched between pauses.
const BATCH_BYTES: u32 = 1 << 20;
/// Recovery takes one of this many parts of the time.
const TIME_PARTS: u32 = 4;
const REST_MAX: Duration = Duration::from_secs(15);
/// The period over which the log's rate is measured.
const SAMPLE_TIME: Duration = Duration::from_millis(500);
/// The rate from which the log is busy. One client that flushes each write to hard disks reaches it;
/// housekeeping does not.
const BUSY_ENTRIES_PER_S: f64 = 15.0;

/// The fetches since the last pause, and the rate of the log.
pub(super) struct Yielding {
    bytes: u32,
    worked: Duration,
    /// A recent time, and the log index then.
    sample: (Instant, u64),
    is_log_busy: bool,
}

impl Yielding {
    pub(super) fn new(now: Instant, log_index: u64) -> Yielding {
        Yielding {
            bytes: 0,
            worked: Duration::ZERO,
            sample: (now, log_index),
            is_log_busy: false,
        }
    }

    /// Whether clients keep the log busy, which has reached `log_index`.
    pub(super) fn is_log_busy(&mut self, now: Instant, log_index: u64) -> bool {
        let (since, index) = self.sample;
        if now - since >= SAMPLE_TIME {
            self.is_log_busy =
                log_index.saturating_sub(index) as f64 >= BUSY_ENTRIES_PER_S * (now - since).as_secs_f64();
            self.sample = (now, log_index);
        }
        self.is_log_busy
    }

    /// Records a fetch that competes with clients, and the time spent waiting for earlier fetches.
    pub(super) fn add(&mut self, bytes: u32, waited: Duration) {
        self.bytes += bytes;
        self.worked += waited;
    }

    pub(super) fn is_batch_full(&self) -> bool {
        self.bytes >= BATCH_BYTES
    }

    /// Ends the batch, and returns the length of the pause.
    pub(super) fn take_rest(&mut self, table: Option<&LayoutTable>) -> Duration {
        self.bytes = 0;
        let parts = TIME_PARTS * table.map_or(1, receivers_per_source);
        (std::mem::take(&mut self.worked) * (parts - 1)).min(REST_MAX)
    }
}

fn receivers_per_source(table: &LayoutTable) -> u32 {
    let mut receivers = BTreeSet::<Slot>::new();
    let mut sources = BTreeSet::<Slot>::new();
    for (id, planned) in &table.plan {
        let current = &table.groups[usize::from(*id)].slots;
        receivers.extend(planned.slots.difference(current));
        sources.extend(current);
    }
    (receivers.len() / sources.len().max(1)).max(1) as u32
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::layout::Group;

    use super::*;

    #[test]
    fn receivers_share_a_quarter_of_the_time() {
        let now = Instant::now();
        let second = Duration::from_secs(1);
        let mut yielding = Yielding::new(now, 0);
        assert!(yielding.is_log_busy(now + second, 100));
        assert!(!yielding.is_log_busy(now + 2 * second, 103));
        let growing = LayoutTable {
            groups: vec![Group::listed([1])],
            plan: [(0, Group::listed([1, 2, 3]))].into(),
            ..LayoutTable::default()
        };
        for (table, rest) in [(None, 3), (Some(&growing), 7)] {
            for _ in 0..4 {
                assert!(!yielding.is_batch_full());
                yielding.add(BATCH_BYTES / 4, second / 4);
            }
            assert!(yielding.is_batch_full());
            assert_eq!(yielding.take_rest(table), rest * second);
        }
    }
}
