//! Limits how long a confined session may leave a recall of write leases open.
//!
//! Other holders are awaited as long as they make progress, but a modified client can show progress forever. An honest mount has only
//! a bounded amount to commit, so a confined one gets time for the bytes that it stores, up to that amount.

use std::collections::BTreeMap;
use std::time::Duration;

use quorumfs_proto::SessionId;

/// The slowest link on which a mount can commit full buffers in time: 0.5 Mbit/s.
const BYTES_PER_S_MIN: u64 = 64 << 10;
/// The size of a mount's buffers.
const OWED_BYTES_MAX: u64 = 64 << 20;

/// The open recalls of confined sessions, by session and number.
#[derive(Default)]
pub(super) struct Debts(BTreeMap<(SessionId, u64), Debt>);

#[derive(Default)]
struct Debt {
    age: Duration,
    stored_bytes: u64,
}

impl Debts {
    pub(super) fn note_stored(&mut self, session: SessionId, bytes: u64) {
        for (_, debt) in self.0.range_mut((session, 0)..=(session, u64::MAX)) {
            debt.stored_bytes = (debt.stored_bytes + bytes).min(OWED_BYTES_MAX);
        }
    }

    /// Ages the `owed` recalls, forgets the others, and returns the sessions that are out of time.
    pub(super) fn pass_time(
        &mut self,
        owed: impl IntoIterator<Item = (SessionId, u64)>,
        step: Duration,
        grace: Duration,
    ) -> Vec<SessionId> {
        let (mut before, mut overdue) = (std::mem::take(&mut self.0), Vec::new());
        for recall @ (session, _) in owed {
            let mut debt = before.remove(&recall).unwrap_or_default();
            debt.age += step;
            if debt.age > grace + Duration::from_secs(debt.stored_bytes / BYTES_PER_S_MIN) {
                overdue.push(session);
            }
            self.0.insert(recall, debt);
        }
        overdue
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SESSION: SessionId = SessionId(1);

    /// Returns the second in which a session is overdue that stores `bytes` per second and owes the recall `number(second)`.
    fn overdue_at(bytes: u64, number: fn(u64) -> u64) -> Option<u64> {
        let (mut debts, step) = (Debts::default(), Duration::from_secs(1));
        (0..2000).find(|second| {
            debts.note_stored(SESSION, bytes);
            debts.note_stored(SessionId(2), 1 << 20);
            debts.pass_time([(SESSION, number(*second))], step, 60 * step) == [SESSION]
        })
    }

    #[test]
    fn stored_data_earns_limited_time() {
        assert_eq!(
            [100, 64 << 10, 1 << 30].map(|bytes| overdue_at(bytes, |_| 7)),
            [60, 1084, 1084].map(Some)
        );
    }

    #[test]
    fn each_recall_gets_its_time() {
        assert_eq!(overdue_at(0, |second| second / 50), None);
    }
}
