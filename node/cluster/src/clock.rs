//! Monitors this node's clock against NTP servers, and provides the clock for command timestamps.
//!
//! Clocks determine timestamps and lease durations, but never the order of operations. A skewed or
//! unsynchronized clock is therefore only reported, in [`ClockMonitor::report`] and in the log. The node
//! never sets the system clock; that is left to the host, for example to chrony.

mod filter;
mod ntp;

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_api::health::{ClockReport, ClockState};
use tracing::{info, warn};

use self::filter::ClockFilter;
use self::ntp::NtpServers;

pub use crate::command_clock::uptime;

use quorumfs_runtime::Tasks;
use quorumfs_runtime::wall_clock::unix_ms_ago;
use quorumfs_runtime::{Step, StepResult};

/// Compares this node's clock with the clocks of NTP servers.
pub struct ClockMonitor {
    servers: Vec<String>,
    interval: Duration,
    filter: Mutex<ClockFilter>,
}

/// The clock information that a node sends to the others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClockEstimate {
    /// State of the clock.
    pub state: ClockState,
    /// The value to add to the clock, in microseconds, if known.
    pub offset_us: Option<i64>,
    /// Possible error of the offset, in microseconds.
    pub uncertainty_us: Option<u64>,
    /// The error of the last NTP round, if it failed, or a note that no round has run yet.
    pub reason: Option<String>,
}

impl ClockMonitor {
    /// Creates a monitor that queries `servers` (each `HOST:PORT`) every `interval` once it
    /// [starts](ClockMonitor::start).
    pub fn new(servers: Vec<String>, interval: Duration) -> Arc<ClockMonitor> {
        let filter = Mutex::new(ClockFilter::new(servers.is_empty()));
        Arc::new(ClockMonitor {
            servers,
            interval,
            filter,
        })
    }

    /// Starts to query the servers, if there are any.
    pub fn start(self: &Arc<Self>, tasks: &Arc<Tasks>) {
        tasks.worker("clock", self).start_with_state(Self::query);
    }

    async fn query(self: Arc<Self>, servers: &mut Option<NtpServers>) -> StepResult {
        if self.servers.is_empty() {
            return Ok(Step::Done);
        }
        let servers = servers.get_or_insert_with(|| NtpServers::new(self.servers.clone()));
        let round = servers.ask().await;
        let worth_telling = self.filter.lock().record(round);
        if worth_telling {
            self.tell();
        }
        Ok(Step::Rest(self.filter.lock().pause(self.interval)))
    }

    fn tell(&self) {
        let report = self.report();
        let server = report.server.as_deref();
        let offset_us = report.offset_us;
        match report.state {
            ClockState::Off => {}
            ClockState::Synchronized => info!(
                server,
                offset_us,
                uncertainty_us = report.uncertainty_us,
                "the clock of this node is synchronized"
            ),
            ClockState::Skewed => warn!(
                server,
                offset_us,
                "the clock of this node is skewed by more than a second: check its time synchronization"
            ),
            ClockState::Unsynchronized => warn!(
                reason = report.reason,
                "the clock of this node is unsynchronized; the node continues"
            ),
        }
    }

    /// Whether an NTP server has confirmed the date after `since`.
    pub fn confirms_date(&self, since: Instant) -> bool {
        const ERROR_US_MAX: u64 = 60_000_000;
        self.filter
            .lock()
            .estimate()
            .is_some_and(|estimate| estimate.at > since && estimate.offset_us.unsigned_abs() <= ERROR_US_MAX)
    }

    /// Returns the information for the other nodes.
    pub fn estimate(&self) -> ClockEstimate {
        let ClockReport {
            state,
            offset_us,
            uncertainty_us,
            reason,
            ..
        } = self.report();
        ClockEstimate {
            state,
            offset_us,
            uncertainty_us,
            reason,
        }
    }

    /// Returns the full report.
    pub fn report(&self) -> ClockReport {
        let now = Instant::now();
        let filter = self.filter.lock();
        let estimate = filter.estimate();

        let ago = filter.selected.as_ref().map(|sample| now - sample.at);
        ClockReport {
            state: filter.state,
            offset_us: estimate.map(|estimate| estimate.offset_us),
            delay_us: estimate.map(|estimate| estimate.delay_us),
            uncertainty_us: estimate.map(|estimate| estimate.uncertainty_us(now)),
            server: estimate.map(|estimate| estimate.server.clone()),
            stratum: estimate.map(|estimate| estimate.stratum),
            last_success_ms_ago: ago.map(whole_ms),
            last_success_unix_ms: ago.map(unix_ms_ago),
            rounds: filter.rounds,
            failed_rounds: filter.failed_rounds,
            servers: self.servers.clone(),
            reason: filter.reason.clone(),
        }
    }
}

/// Returns a duration in whole milliseconds.
pub fn whole_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::filter::Sample;
    use super::*;

    #[test]
    fn only_a_later_response_that_agrees_confirms_the_date() {
        let second = Duration::from_secs(1);
        let server = String::from("never queried");
        let monitor = ClockMonitor::new(vec![server.clone()], second);
        let before = Instant::now();
        let jump = before + second;
        let after = before + 2 * second;
        assert!(!monitor.confirms_date(jump));
        for (at, offset_s, confirms) in [(before, 0, false), (after, -3600, false), (after, 2, true)] {
            let sample = Sample {
                server: server.clone(),
                offset_us: offset_s * 1_000_000,
                delay_us: 0,
                root_us: 0,
                stratum: 1,
                at,
            };

            monitor.filter.lock().record(Ok(sample));
            assert_eq!(monitor.confirms_date(jump), confirms);
        }
    }
}
