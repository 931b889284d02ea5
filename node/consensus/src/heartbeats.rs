//! Heartbeats over links whose round trip is longer than the heartbeat interval.
//!
//! openraft sends a peer one heartbeat at a time, and counts its acknowledgement from the time of sending. From a round trip of about
//! 160 ms on, it would take its quorum for lost, stop its heartbeats, and cause one election after another. So on a link that has been
//! slow recently, a heartbeat whose answer is late stays in flight, and the acknowledgement of an earlier one stands in for it.
//!
//! This makes openraft's time of the last acknowledgement too recent by at most [`ROUND_TRIP_MAX`] and [`FRESH_FOR`]. No read or commit
//! depends on that time: the read barrier counts only the answers to its own questions. A caller that needs proof of life uses
//! [`LivenessEpoch`].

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
/// The time after its arrival for which an acknowledgement stands in for others. TCP needs this long if it loses a packet twice.
const FRESH_FOR: Duration = Duration::from_millis(600);
/// The time after a late acknowledgement for which a link counts as slow.
const SLOW_FOR: Duration = Duration::from_secs(10);

type Reply = Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>;

fn unanswered() -> Reply {
    Err(NetworkError::from_string("the heartbeat was not answered in time").into())
}

/// The time before which heartbeats prove nothing any more. Clones share it.
#[derive(Clone, Default)]
pub struct LivenessEpoch(Arc<Mutex<Option<Instant>>>);

impl LivenessEpoch {
    /// From now on a peer is reported as alive only after it has answered a heartbeat that is sent after this call.
    pub fn raise(&self) {
        *self.0.lock() = Some(Instant::now());
    }
}

/// Whether the link to any peer has been slow recently. Clones share it.
#[derive(Clone, Default)]
pub struct SlowLinks(Arc<Mutex<Option<Instant>>>);

impl SlowLinks {
    /// Returns how long to wait for the answers of a quorum, where `usual` is enough on fast links. A leader that keeps its office
    /// over slow links must wait as long for other answers as for those to its heartbeats, or it could serve nothing.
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
    /// The latest answer, if it was an acknowledgement.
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

    /// Runs `exchange`, which sends a heartbeat with `vote`, and returns its answer. After `patience`, the acknowledgement of an earlier
    /// heartbeat may be returned instead.
    pub async fn send(
        self,
        vote: Vote,
        patience: Duration,
        exchange: impl Future<Output = Reply> + Send + 'static,
    ) -> Reply {
        let (sender, mut answer) = oneshot::channel();
        let (link, slow_links) = (Arc::clone(&self.link), self.slow_links.clone());
        quorumfs_runtime::spawn(async move {
            let sent = Instant::now();
            let answer = timeout(ROUND_TRIP_MAX, exchange).await;
            let arrived = Instant::now();
            // After a pause of this process an answer can be much older than the timeout.
            if let Ok(answer) = &answer
                && arrived - sent <= ROUND_TRIP_MAX
            {
                let mut link = link.lock();
                // After a refusal the next heartbeat waits for its own answer, from which openraft learns the reason.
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
        let (link, doubted_before) = (self.link.lock(), *self.liveness_epoch.0.lock());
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
    use super::*;
    use crate::types::VoterId;

    const PATIENCE: Duration = Duration::from_millis(60);

    /// Sends a heartbeat that is acknowledged after `round_trip_ms`. Returns whether openraft is told so, and after how many milliseconds.
    async fn beat(heartbeats: &Heartbeats, round_trip_ms: u64) -> (bool, u128) {
        let exchange = async move {
            tokio::time::sleep(Duration::from_millis(round_trip_ms)).await;
            Ok(Ok(None))
        };
        let (vote, began) = (Vote::new_committed(1, VoterId::from(1)), Instant::now());
        let answer = heartbeats.clone().send(vote, PATIENCE, exchange).await;
        (answer.is_ok(), began.elapsed().as_millis())
    }

    #[tokio::test(crate = "quorumfs_machines")]
    async fn an_acknowledgement_stands_in_only_on_a_slow_link_for_a_short_time_and_without_doubt() {
        const NEVER: u64 = 100_000;
        let liveness_epoch = LivenessEpoch::default();
        let heartbeats = Heartbeats::new(liveness_epoch.clone(), SlowLinks::default());
        assert!(beat(&heartbeats, 1).await.0);
        assert!(!beat(&heartbeats, NEVER).await.0);

        assert!(matches!(beat(&heartbeats, 300).await, (true, 300..)));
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
