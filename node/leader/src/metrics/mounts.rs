//! The reports that mounts send with their keep-alives to the leader.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_api::metrics::MountRow;
use quorumfs_api::statistics::ClientStatistics;
use quorumfs_proto::SessionId;

/// Maximum number of mounts that are tracked; more are not shown.
const MOUNTS_MAX: usize = 1024;
/// A mount that was silent for this long (several keep-alives) is not shown any more.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The mounts that reported recently.
#[derive(Debug, Default)]
pub struct Mounts {
    heard: Mutex<HashMap<SessionId, (Instant, MountRow)>>,
}

impl Mounts {
    /// Records the report of a mount.
    pub fn heard(
        &self,
        session: SessionId,
        description: String,
        statistics: ClientStatistics,
        certificate_expires_unix_s: Option<i64>,
    ) {
        let mut heard = self.heard.lock();
        if heard.len() >= MOUNTS_MAX && !heard.contains_key(&session) {
            heard.retain(|_, (at, _)| at.elapsed() < SILENCE_MAX);
            if heard.len() >= MOUNTS_MAX {
                return;
            }
        }
        let row = MountRow {
            session: format!("{:016x}", session.0),
            age_ms: 0,
            certificate_expires_unix_s,
            description,
            statistics,
        };
        heard.insert(session, (Instant::now(), row));
    }

    /// Removes a mount whose session is over.
    pub fn closed(&self, session: SessionId) {
        self.heard.lock().remove(&session);
    }

    /// Returns the mounts that reported recently, in the order of their descriptions.
    pub fn rows(&self) -> Vec<MountRow> {
        let mut heard = self.heard.lock();
        heard.retain(|_, (at, _)| at.elapsed() < SILENCE_MAX);
        let mut rows = Vec::from_iter(heard.values().map(|(at, row)| MountRow {
            age_ms: at.elapsed().as_millis() as u64,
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
    fn the_last_word_of_each_counts_and_there_is_a_bound() {
        let mounts = Mounts::default();
        for uptime_s in [1, 2] {
            let statistics = ClientStatistics {
                uptime_s,
                ..ClientStatistics::default()
            };
            mounts.heard(SessionId(1), String::from("a"), statistics, None);
        }
        assert_eq!(mounts.rows().len(), 1);
        assert_eq!(mounts.rows()[0].statistics.uptime_s, 2);
        for session in 0..2 * MOUNTS_MAX as u64 {
            mounts.heard(
                SessionId(session),
                String::new(),
                ClientStatistics::default(),
                None,
            );
        }
        assert_eq!(mounts.rows().len(), MOUNTS_MAX);
        mounts.closed(SessionId(1));
        assert_eq!(mounts.rows().len(), MOUNTS_MAX - 1);
    }
}
