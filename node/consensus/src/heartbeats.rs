//! Heartbeats over links whose round trip is longer than the heartbeat interval.
//!
//! openraft sends each peer one heartbeat at a time, and dates an acknowledgement from when the heartbeat was
//! sent. As the round trip approaches half the leader lease, it would consider its quorum lost, stop sending,
//! and cause repeated elections. So on a link that has recently been slow, a late heartbeat stays in flight,
//! and an earlier acknowledgement is reported in its place.
//!
//! This makes openraft's acknowledgement time too recent by at most [`ROUND_TRIP_MAX`] plus [`FRESH_FOR`]. No
//! read or commit depends on that time, because the read barrier counts only responses to its own requests. A
//! caller that needs proof that a peer is alive uses [`LivenessEpoch`].

use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{NetworkError, RPCError};
use openraft::raft::StreamAppendResult;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::types::{TypeConfig, Vote};

/// Maximum round trip of a heartbeat whose acknowledgement counts.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);
/// How long an acknowledgement may substitute for later ones. TCP needs this long to recover from losing the
/// same packet twice.
const FRESH_FOR: Duration = Duration::from_millis(600);
/// The time after a late acknowledgement for which a link counts as slow.
const SLOW_FOR: Duration = Duration::from_secs(10);

type Reply = Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>;

fn unanswered() -> Reply {
    Err(NetworkError::from_string("the heartbeat timed out").into())
}

/// The time before which heartbeats no longer count as proof that a peer is alive. Clones share it.
#[derive(Clone, Default)]
pub struct LivenessEpoch(Arc<Mutex<Option<Instant>>>);

impl LivenessEpoch {
    /// From now on a peer is reported as alive only after it has responded to a heartbeat that is sent after
    /// this call.
    pub fn raise(&self) {
        *self.0.lock() = Some(Instant::now());
    }
}

/// Whether the link to any peer has been slow recently. Clones share it.
#[derive(Clone, Default)]
pub struct SlowLinks(Arc<Mutex<Option<Instant>>>);

impl SlowLinks {
    /// Returns the timeout for the responses of a quorum, given the `usual` timeout for fast links. It must
    /// match the tolerance for heartbeats; otherwise a node could remain leader over slow links while serving
    /// nothing.
    pub fn timeout(&self, usual: Duration) -> Duration {
        if *self.0.lock() > Some(Instant::now()) {
            usual.max(ROUND_TRIP_MAX)
        } else {
            usual
        }
    }
}

struct Acknowledgement {
    vote: Vote,
    sent: Instant,
    arrived: Instant,
}

#[derive(Default)]
struct Link {
    /// The latest response, if it was an acknowledgement.
    latest: Option<Acknowledgement>,
    slow_until: Option<Instant>,
}

/// The heartbeats to one peer.
#[derive(Clone)]
pub struct Heartbeats {
    link: Arc<Mutex<Link>>,
    liveness_epoch: LivenessEpoch,
    slow_links: SlowLinks,
}

impl Heartbeats {
    pub fn new(liveness_epoch: LivenessEpoch, slow_links: SlowLinks) -> Heartbeats {
        let link = Arc::default();
        Heartbeats {
            link,
            liveness_epoch,
            slow_links,
        }
    }

    /// Runs `exchange`, which sends a heartbeat with `vote`, and returns its response. After `patience`, the
    /// acknowledgement of an earlier heartbeat may be returned instead.
    pub async fn send(
        self,
        vote: Vote,
        patience: Duration,
        exchange: impl Future<Output = Reply> + Send + 'static,
    ) -> Reply {
        let (sender, mut answer) = oneshot::channel();
        let link = Arc::clone(&self.link);
        let slow_links = self.slow_links.clone();
        quorumfs_runtime::spawn(async move {
            let sent = Instant::now();
            let answer = timeout(ROUND_TRIP_MAX, exchange).await;
            let arrived = Instant::now();
            // After a pause of this process a response can be much older than the timeout.
            if let Ok(answer) = &answer
                && arrived - sent <= ROUND_TRIP_MAX
            {
                let mut link = link.lock();
                // After a refusal the next heartbeat waits for its own response, from which openraft learns
                // the reason.
                link.latest = matches!(answer, Ok(Ok(_))).then_some(Acknowledgement { vote, sent, arrived });
                if arrived - sent > patience {
                    link.slow_until = Some(arrived + SLOW_FOR);
                    *slow_links.0.lock() = link.slow_until;
                }
            }
            let _ = sender.send(answer.unwrap_or_else(|_| unanswered()));
        });
        let own = loop {
            match timeout(patience, &mut answer).await {
                Ok(own) => break own,
                Err(_) if self.has_stand_in(vote) => return Ok(Ok(None)),
                Err(_) => {}
            }
        };
        own.unwrap_or_else(|_| unanswered())
    }

    fn has_stand_in(&self, vote: Vote) -> bool {
        let link = self.link.lock();
        let doubted_before = *self.liveness_epoch.0.lock();
        let counts = |latest: &Acknowledgement| {
            latest.vote == vote
                && latest.arrived.elapsed() <= FRESH_FOR
                && Some(latest.sent) >= doubted_before
        };
        link.slow_until > Some(Instant::now()) && link.latest.as_ref().is_some_and(counts)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::types::VoterId;

    const PATIENCE: Duration = Duration::from_millis(60);

    /// Sends a heartbeat that is acknowledged after `round_trip_ms`. Returns whether openraft is told so, and
    /// after how many milliseconds.
    async fn beat(heartbeats: &Heartbeats, round_trip_ms: u64) -> (bool, u128) {
        let exchange = async move {
            tokio::time::sleep(Duration::from_millis(round_trip_ms)).await;
            Ok(Ok(None))
        };
        let vote = Vote::new_committed(1, VoterId::from(1));
        let began = Instant::now();
        let answer = heartbeats.clone().send(vote, PATIENCE, exchange).await;
        (answer.is_ok(), began.elapsed().as_millis())
    }

    #[tokio::test(crate = "quorumfs_machines")]
    async fn acknowledgement_substitutes_only_on_slow_links() {
        const NEVER: u64 = 100_000;
        let liveness_epoch = LivenessEpoch::default();
        let heartbeats = Heartbeats::new(liveness_epoch.clone(), SlowLinks::default());
        assert!(beat(&heartbeats, 1).await.0);
        assert!(!beat(&heartbeats, NEVER).await.0);

        assert_matches!(beat(&heartbeats, 300).await, (true, 300..));
        let mut stand_ins = 0;
        while beat(&heartbeats, NEVER).await.0 {
            stand_ins += 1;
        }
        assert!((8..=10).contains(&stand_ins), "{stand_ins}");

        assert!(beat(&heartbeats, 300).await.0);
        liveness_epoch.raise();
        assert!(!beat(&heartbeats, NEVER).await.0);
    }
}
