//! Measures the link to one peer from the transfers that it acknowledges.
//!
//! The *service time* of a transfer runs from its start, or from the end of the transfer before it, to its
//! acknowledgement. The rest of its duration is queueing delay. Only bulk transfers are measured, because
//! small ones show the round trip and not the bandwidth. The acknowledgement follows the peer's flush, so a
//! slow disk looks like a slow link.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_reports::statistics::LinkStatistics;
use tokio::time::Instant;

use crate::BULK_BYTES_MIN;

const MIB: f64 = (1 << 20) as f64;
/// The weight of a new sample in the moving averages.
const SAMPLE_WEIGHT: f64 = 0.25;
/// The age at which a measurement is forgotten, so that a link that was avoided is tried again.
const MEASUREMENT_LIFETIME: Duration = Duration::from_secs(30);
/// A link is avoided if transferring 1 MiB takes at least this many seconds, and more than
/// [`OUTPACED_FACTOR`] times as long as on another link.
const OUTPACED_S_PER_MIB: f64 = 0.5;
/// Connections that share one slow link differ by less than this factor.
const OUTPACED_FACTOR: f64 = 8.0;
/// The maximum factor by which the stall timeout grows on a slow link, where a lost packet delays a response
/// for longer.
const PATIENCE_FACTOR_MAX: u32 = 4;

/// The measurements of one link. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct LinkMeter(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    transferred_bytes: u64,
    bulk_in_flight: usize,
    /// The start of the current service time, while bulk transfers are in flight.
    serving_since: Option<Instant>,
    measured: Option<Measured>,
    /// Whether data has bypassed the link since its last completed transfer.
    is_bypassed: bool,
}

#[derive(Clone, Copy, Debug)]
struct Measured {
    at: Instant,
    s_per_mib: f64,
    queueing_s: f64,
    /// Whether no transfer has been completed, so that the link may be any amount slower than this.
    is_lower_bound: bool,
}

/// A transfer in flight.
#[derive(Debug)]
pub struct Transfer {
    meter: LinkMeter,
    bytes: usize,
    began: Instant,
    is_complete: bool,
}

impl State {
    fn recent(&self) -> Option<Measured> {
        self.measured
            .filter(|measured| measured.at.elapsed() < MEASUREMENT_LIFETIME)
    }

    fn pending_s(&self) -> f64 {
        self.serving_since
            .map_or(0.0, |since| since.elapsed().as_secs_f64())
    }

    fn end_bulk(&mut self) {
        self.bulk_in_flight -= 1;
        if self.bulk_in_flight == 0 {
            self.serving_since = None;
        }
    }

    /// Returns the estimated seconds per MiB: at least the time that the current transfer has taken so far.
    fn s_per_mib(&self) -> f64 {
        self.pending_s()
            .max(self.recent().map_or(0.0, |measured| measured.s_per_mib))
    }
}

impl LinkMeter {
    /// Records the start of a transfer of `bytes`.
    pub fn begin(&self, bytes: usize) -> Transfer {
        let began = Instant::now();
        if bytes >= BULK_BYTES_MIN {
            let mut state = self.0.lock();
            state.bulk_in_flight += 1;
            state.serving_since.get_or_insert(began);
        }
        Transfer {
            meter: self.clone(),
            bytes,
            began,
            is_complete: false,
        }
    }

    /// Returns how many bytes the link carries in `period`; unlimited while nothing is known about it.
    pub fn bytes_in(&self, period: Duration) -> usize {
        let state = self.0.lock();
        let s_per_mib = state
            .recent()
            .map_or_else(|| state.pending_s(), |measured| measured.s_per_mib);
        // The conversion saturates.
        (period.as_secs_f64() / s_per_mib * MIB) as usize
    }

    /// Whether this link is slow, and one of `others` is known to be much faster.
    pub fn is_outpaced<'a>(&self, others: impl IntoIterator<Item = &'a LinkMeter>) -> bool {
        let own = Duration::from_secs_f64(self.0.lock().s_per_mib());
        others.into_iter().any(|other| other.outpaces(own))
    }

    /// Whether taking `time` per MiB counts as slow, and this link is known to be much faster.
    pub fn outpaces(&self, time: Duration) -> bool {
        let state = self.0.lock();
        let time_s = time.as_secs_f64();
        let is_known = state.recent().is_some_and(|measured| !measured.is_lower_bound);
        time_s >= OUTPACED_S_PER_MIB && is_known && state.s_per_mib() * OUTPACED_FACTOR < time_s
    }

    /// Whether this link is slow, and its latest completed transfers were much faster than the current one.
    pub fn has_slowed_down(&self) -> bool {
        let state = self.0.lock();
        let known = state.recent().filter(|measured| !measured.is_lower_bound);
        known.is_some_and(|known| {
            state.pending_s() >= OUTPACED_S_PER_MIB.max(OUTPACED_FACTOR * known.s_per_mib)
        })
    }

    /// Whether the speed of the link is unknown, and no transfer that would show it is in flight.
    pub fn is_untried(&self) -> bool {
        let state = self.0.lock();
        state.recent().is_none() && state.bulk_in_flight == 0
    }

    /// Whether the link is slow, or is in use although its speed is unknown. Neither matters while the data
    /// bypasses it.
    pub fn may_be_slow(&self) -> bool {
        let state = self.0.lock();
        let is_unknown = state.recent().is_none() && state.bulk_in_flight > 0;
        !state.is_bypassed && (state.s_per_mib() >= OUTPACED_S_PER_MIB || is_unknown)
    }

    /// Whether no bulk transfer is in flight.
    pub fn is_idle(&self) -> bool {
        self.0.lock().bulk_in_flight == 0
    }

    /// Whether `silence` means that the peer has stalled. `patience` is the limit on a fast link.
    pub fn is_stalled(&self, silence: Duration, patience: Duration) -> bool {
        let state = self.0.lock();
        let measured = state.recent().map_or(0.0, |measured| measured.s_per_mib);
        let before_silence = measured.max(state.pending_s() - silence.as_secs_f64());
        silence >= Duration::from_secs_f64(before_silence).clamp(patience, PATIENCE_FACTOR_MAX * patience)
    }

    /// Returns how long to wait for a small response over this link, if `patience` is the limit on a fast
    /// one.
    pub fn patience(&self, patience: Duration) -> Duration {
        let factor = self.0.lock().s_per_mib() / OUTPACED_S_PER_MIB;
        patience.mul_f64(factor.clamp(1.0, PATIENCE_FACTOR_MAX.into()))
    }

    /// Returns the current state of the link.
    pub fn reading(&self) -> LinkStatistics {
        let state = self.0.lock();
        let recent = state.recent();
        LinkStatistics {
            transferred_bytes: state.transferred_bytes,
            bytes_per_s: recent.map(|measured| (MIB / measured.s_per_mib.max(1e-6)) as u64),
            queueing_delay_us: recent.map_or(0, |measured| (measured.queueing_s * 1e6) as u64),
        }
    }
}

impl Transfer {
    /// Records that the peer has acknowledged the transfer.
    pub fn complete(mut self) {
        self.is_complete = true;
    }

    /// Records that the response has the location of the data, which the reader gets without the link.
    pub fn bypass(self) {
        self.meter.0.lock().is_bypassed = true;
        self.withdraw();
    }

    /// Records that the response came without the data. It may have waited behind another transfer and end at
    /// the same moment. That transfer keeps its service time, without which the link would seem infinitely
    /// fast.
    pub fn withdraw(mut self) {
        if std::mem::take(&mut self.bytes) >= BULK_BYTES_MIN {
            self.meter.0.lock().end_bulk();
        }
    }

    /// Records that the peer has refused the transfer. The time that it took to decide says nothing about the
    /// link.
    pub fn refuse(self) {
        if self.bytes >= BULK_BYTES_MIN {
            let mut state = self.meter.0.lock();
            state.serving_since = Some(Instant::now());
        }
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let mut state = self.meter.0.lock();
        if self.is_complete {
            state.transferred_bytes += self.bytes as u64;
            state.is_bypassed = false;
        }
        if self.bytes < BULK_BYTES_MIN {
            return;
        }
        let now = Instant::now();
        let service_s = state.pending_s();
        let recent = state.recent();
        // It is unknown how much of an abandoned transfer has arrived, so it counts as a whole MiB.
        let s_per_mib = service_s
            * if self.is_complete {
                MIB / self.bytes as f64
            } else {
                1.0
            };
        // A transfer that was abandoned only shows that the link is at least this slow.
        let is_sample =
            self.is_complete || s_per_mib > recent.map_or(OUTPACED_S_PER_MIB, |known| known.s_per_mib);
        if is_sample {
            let queueing_s = ((now - self.began).as_secs_f64() - service_s).max(0.0);
            // The first completed transfer replaces a lower bound.
            let recent = recent.filter(|known| !known.is_lower_bound);
            let blend = |known: f64, sample: f64| known + SAMPLE_WEIGHT * (sample - known);
            state.measured = Some(Measured {
                at: now,
                s_per_mib: recent.map_or(s_per_mib, |known| blend(known.s_per_mib, s_per_mib)),
                queueing_s: recent.map_or(queueing_s, |known| blend(known.queueing_s, queueing_s)),
                is_lower_bound: !self.is_complete && recent.is_none(),
            });
            state.serving_since = Some(now);
        }
        state.end_bulk();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Sends `count` MiB concurrently over a link that takes the time `each` per MiB.
    async fn carry(meter: &LinkMeter, count: usize, each: Duration) {
        for transfer in Vec::from_iter((0..count).map(|_| meter.begin(1 << 20))) {
            tokio::time::sleep(each).await;
            transfer.complete();
        }
    }

    #[tokio::test(crate = "quorumfs_machines")]
    async fn the_wait_in_the_queue_does_not_count_as_slowness() {
        let meter = LinkMeter::default();
        assert_eq!(meter.bytes_in(SECOND), usize::MAX);
        carry(&meter, 20, SECOND / 4).await;
        let reading = meter.reading();
        assert_eq!(reading.transferred_bytes, 20 << 20);
        assert_eq!(reading.bytes_per_s.map(|rate| rate / 1_000_000), Some(4));
        assert_eq!(reading.queueing_delay_us / 1_000_000, 4);
        assert_eq!(meter.bytes_in(2 * SECOND) / 1_000_000, 8);
        tokio::time::sleep(MEASUREMENT_LIFETIME + SECOND).await;
        assert_eq!(meter.reading().bytes_per_s, None);
    }

    #[tokio::test(crate = "quorumfs_machines")]
    async fn only_much_slower_link_is_avoided() {
        let [slow, alike, fast, unknown] = std::array::from_fn(|_| LinkMeter::default());
        carry(&alike, 1, SECOND / 2).await;
        carry(&fast, 1, SECOND / 100).await;
        let transfer = slow.begin(1 << 20);
        assert!(!slow.is_outpaced([&fast]));
        tokio::time::sleep(SECOND).await;
        assert!(slow.is_outpaced([&fast]), "before its first transfer has ended");
        drop(transfer);
        assert!(slow.is_outpaced([&fast]), "after the transfer was abandoned");
        assert!(!slow.is_outpaced([&alike, &unknown, &slow]));
        assert!(fast.outpaces(100 * SECOND));
        assert!(
            !slow.outpaces(100 * SECOND),
            "an abandoned transfer does not show that a link is fast"
        );
    }

    #[tokio::test(crate = "quorumfs_machines")]
    async fn long_transfer_shows_slowdown() {
        let meter = LinkMeter::default();
        let always_slow = LinkMeter::default();
        assert!(meter.is_untried());
        carry(&meter, 1, SECOND / 10).await;
        carry(&always_slow, 1, SECOND).await;
        let _transfers = [meter.begin(1 << 20), always_slow.begin(1 << 20)];
        assert!(!meter.has_slowed_down() && !meter.is_untried());
        tokio::time::sleep(2 * SECOND).await;
        assert!(meter.has_slowed_down() && !always_slow.has_slowed_down());
    }

    #[tokio::test(crate = "quorumfs_machines")]
    async fn a_late_refusal_does_not_count_as_slowness() {
        let meter = LinkMeter::default();
        carry(&meter, 1, SECOND / 100).await;
        let before = meter.reading().bytes_per_s;
        let transfer = meter.begin(1 << 20);
        tokio::time::sleep(5 * SECOND).await;
        transfer.refuse();
        assert_eq!(meter.reading().bytes_per_s, before);
        assert!(meter.is_idle());
    }

    #[tokio::test(crate = "quorumfs_machines")]
    async fn a_slow_link_may_be_silent_for_longer() {
        let slow = LinkMeter::default();
        let fast = LinkMeter::default();
        carry(&slow, 1, 4 * SECOND).await;
        assert!(fast.is_stalled(SECOND / 2, SECOND / 2));
        assert!(!slow.is_stalled(SECOND, SECOND / 2));
        assert!(slow.is_stalled(2 * SECOND, SECOND / 2));
    }
}
