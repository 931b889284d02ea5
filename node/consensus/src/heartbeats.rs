//! Heartbeats over links whose round trip is longer than the heartbeat interval.
//!
//! openraft gives up on a heartbeat after one interval. Behind the queues of a slow link it would never see an acknowledgement, take its
//! quorum for lost, and cause one election after another. So a heartbeat stays in flight for up to [`ROUND_TRIP_MAX`], and if its own
//! answer is late, an acknowledgement of an earlier heartbeat that has just arrived stands in for it.
//!
//! This makes openraft's time of the last acknowledgement too recent by at most [`ROUND_TRIP_MAX`] and [`FRESH_FOR`]. No read or commit
//! depends on that time: the read barrier counts only the answers to its own questions. But `Consensus::quorum_without` does, so it
//! may count a voter as alive that has failed within that time.

use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{NetworkError, RPCError};
use openraft::raft::StreamAppendResult;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::types::{TypeConfig, Vote};

/// The longest round trip of a heartbeat whose acknowledgement counts.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);
/// The time after its arrival for which a late acknowledgement counts.
const FRESH_FOR: Duration = Duration::from_millis(200);

type Answer = Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>;

fn unanswered() -> Answer {
    Err(NetworkError::from_string("the heartbeat was not answered in time").into())
}

/// The heartbeats to one peer: the vote of the latest one that was acknowledged too late, and when that happened.
#[derive(Clone, Default)]
pub struct Heartbeats(Arc<Mutex<Option<(Vote, Instant)>>>);

impl Heartbeats {
    /// Runs `exchange`, which sends a heartbeat with `vote`, and returns its answer. openraft waits only for `patience`; after that
    /// time a late acknowledgement of an earlier heartbeat may be returned instead.
    pub async fn send(
        self,
        vote: Vote,
        patience: Duration,
        exchange: impl Future<Output = Answer> + Send + 'static,
    ) -> Answer {
        let (sender, mut answer) = oneshot::channel();
        let late = Arc::clone(&self.0);
        quorumfs_tasks::spawn(async move {
            let began = Instant::now();
            let answer = timeout(ROUND_TRIP_MAX, exchange)
                .await
                .unwrap_or_else(|_| unanswered());
            // After a pause of this process an answer can be much older than the timeout.
            if matches!(sender.send(answer), Err(Ok(Ok(_)))) && began.elapsed() <= ROUND_TRIP_MAX {
                *late.lock() = Some((vote, Instant::now()));
            }
        });
        let own = match timeout(patience, &mut answer).await {
            Ok(own) => own,
            Err(_) if self.take_late_acknowledgement(vote) => return Ok(Ok(None)),
            Err(_) => answer.await,
        };
        own.unwrap_or_else(|_| unanswered())
    }

    fn take_late_acknowledgement(&self, vote: Vote) -> bool {
        let late = self.0.lock().take();
        late.is_some_and(|(of, at)| of == vote && at.elapsed() <= FRESH_FOR)
    }
}
