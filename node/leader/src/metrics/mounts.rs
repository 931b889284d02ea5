//! The reports that mounts send with their keep-alives to the leader, and the rates that follow from them.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_api::load::MountRates;
use quorumfs_api::metrics::MountRow;
use quorumfs_api::statistics::ClientStatistics;
use quorumfs_proto::limits::KEEP_ALIVE_INTERVAL_MS;
use quorumfs_proto::{SessionClient, SessionId};

use super::window::Window;

/// Maximum number of mounts that are tracked; more are not shown.
const MOUNTS_MAX: usize = 1024;
/// A mount that was silent for this long (several keep-alives) is not shown any more.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// The rates of a mount that has missed a keep-alive are unknown.
const RATES_AGE_MAX: Duration = Duration::from_millis(2 * KEEP_ALIVE_INTERVAL_MS);
/// Reports that are closer together give no rates.
const RATES_PERIOD_MIN: Duration = Duration::from_secs(1);

/// The mounts that reported recently.
#[derive(Debug, Default)]
pub struct Mounts {
    heard: Mutex<HashMap<SessionId, Heard>>,
}

#[derive(Debug)]
struct Heard {
    at: Instant,
    row: MountRow,
    samples: Window<Sample>,
}

/// The counters of one report.
#[derive(Debug, Default)]
struct Sample {
    calls: u64,
    requests: Option<u64>,
    read_bytes: u64,
    written_bytes: u64,
}

impl Sample {
    fn of(statistics: &ClientStatistics) -> Sample {
        let calls = statistics.verbs.iter().map(|row| row.count);
        Sample {
            calls: calls.fold(0, u64::saturating_add),
            requests: statistics.requests.map(|requests| requests.total()),
            read_bytes: statistics.bytes_of("read"),
            written_bytes: statistics.bytes_of("write"),
        }
    }
}

fn rates(samples: &Window<Sample>) -> Option<MountRates> {
    let (first, last, period) = samples.ends()?;
    let rate = |(first, last): (u64, u64)| last.saturating_sub(first) as f64 / period.as_secs_f64();
    (period >= RATES_PERIOD_MIN).then(|| MountRates {
        calls_per_s: rate((first.calls, last.calls)),
        requests_per_s: first.requests.zip(last.requests).map(rate),
        read_bytes_per_s: rate((first.read_bytes, last.read_bytes)),
        written_bytes_per_s: rate((first.written_bytes, last.written_bytes)),
    })
}

impl Mounts {
    /// Records the report of a mount.
    pub fn heard(
        &self,
        session: SessionId,
        client: SessionClient,
        token: Option<String>,
        statistics: ClientStatistics,
        certificate_expires_unix_s: Option<i64>,
    ) {
        let mut heard = self.heard.lock();
        if heard.len() >= MOUNTS_MAX && !heard.contains_key(&session) {
            heard.retain(|_, mount| mount.at.elapsed() < SILENCE_MAX);
            if heard.len() >= MOUNTS_MAX {
                return;
            }
        }
        let at = Instant::now();
        let mut samples = heard
            .remove(&session)
            .map(|mount| mount.samples)
            .unwrap_or_default();
        samples.add(at, Sample::of(&statistics));
        let row = MountRow {
            session: format!("{:016x}", session.0),
            age_ms: 0,
            certificate_expires_unix_s,
            location: client.location(),
            description: client.description,
            host: client.host,
            mount_point: client.mount_point,
            version: client.version,
            statistics,
            token,
            rates: rates(&samples),
        };
        heard.insert(session, Heard { at, row, samples });
    }

    /// Removes a mount whose session is over.
    pub fn closed(&self, session: SessionId) {
        self.heard.lock().remove(&session);
    }

    /// Returns the mounts that reported recently, in the order of their descriptions.
    pub fn rows(&self) -> Vec<MountRow> {
        let mut heard = self.heard.lock();
        heard.retain(|_, mount| mount.at.elapsed() < SILENCE_MAX);
        let mut rows = Vec::from_iter(heard.values().map(|Heard { at, row, .. }| MountRow {
            age_ms: at.elapsed().as_millis() as u64,
            rates: if at.elapsed() < RATES_AGE_MAX {
                row.rates
            } else {
                None
            },
            ..row.clone()
        }));
        rows.sort_by(|a, b| (&a.description, &a.session).cmp(&(&b.description, &b.session)));
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_need_two_reports() {
        let began = Instant::now();
        let mut samples = Window::default();
        let mut report = |second, calls| {
            let sample = Sample {
                calls,
                ..Sample::default()
            };
            samples.add(began + Duration::from_secs(second), sample);
            rates(&samples).map(|rates| (rates.calls_per_s, rates.requests_per_s))
        };
        assert_eq!(report(0, 9000), None);
        assert_eq!(report(5, 9500), Some((100.0, None)));
        assert_eq!(report(10, 9500), Some((50.0, None)));
        assert_eq!(report(15, 9500), Some((0.0, None)));
    }

    #[test]
    fn latest_reports_are_kept_within_limit() {
        let mounts = Mounts::default();
        for uptime_s in [1, 2] {
            let statistics = ClientStatistics {
                uptime_s,
                ..ClientStatistics::default()
            };
            mounts.heard(SessionId(1), SessionClient::default(), None, statistics, None);
        }
        assert_eq!(mounts.rows().len(), 1);
        assert_eq!(mounts.rows()[0].statistics.uptime_s, 2);
        for session in 0..2 * MOUNTS_MAX as u64 {
            mounts.heard(
                SessionId(session),
                SessionClient::default(),
                None,
                ClientStatistics::default(),
                None,
            );
        }
        assert_eq!(mounts.rows().len(), MOUNTS_MAX);
        mounts.closed(SessionId(1));
        assert_eq!(mounts.rows().len(), MOUNTS_MAX - 1);
    }
}
