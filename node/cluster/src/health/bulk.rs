//! Detects a link to the leader that passes small packets and drops large ones, such as a switch port with
//! too small an MTU.
//!
//! Heartbeats cannot show that, and neither can the leader's own transfers, because the clients' data never
//! reaches it. Each voter therefore sends it a padded probe. The probe fails only if nothing arrives on the
//! bulk connection, so a slow or busy link passes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorumfs_consensus::transport::Purpose;
use quorumfs_proto::Member;
use quorumfs_runtime::{Step, StepResult};
use quorumfs_wire::ProbeRequest;

use super::{HealthMonitor, Leadership};
use crate::replication::peers::PROGRESS_TIMEOUT;

/// Fills a jumbo frame.
static PADDING: [u8; 9000] = [0; 9000];
/// Interval between tests while the log advances, and otherwise. Frequent tests would be much of an idle
/// cluster's traffic.
pub(super) const BUSY_INTERVAL: Duration = Duration::from_secs(5);
const IDLE_INTERVAL: Duration = Duration::from_mins(2);

/// The result of the latest test.
#[derive(Clone, Copy, Default)]
pub(super) enum LastTest {
    #[default]
    None,
    /// It passed at this commit index and time.
    Passed(Option<u64>, Instant),
    /// It failed with the leader of this term.
    Blocked(u64),
}

impl HealthMonitor {
    /// Returns the term of the leader with which this node cannot exchange large packets; 0 if there is none.
    pub fn bulk_blocked_term(&self) -> u64 {
        if let LastTest::Blocked(term) = *self.bulk.lock() {
            term
        } else {
            0
        }
    }

    /// Tests the link if that is due.
    pub(super) async fn test_bulk_link(self: Arc<Self>) -> StepResult {
        let status = self.context.consensus.status();
        if let LastTest::Passed(index, at) = *self.bulk.lock()
            && index == status.committed
            && at.elapsed() < IDLE_INTERVAL
        {
            return Ok(Step::Idle);
        }
        let leader = status
            .leader
            .filter(|leader| leader.id != self.own && self.context.consensus.voters().contains(&self.own));
        let result = match leader {
            None => LastTest::None,
            // A single failure may have been a pause of the leader or an outage that has just ended.
            Some(leader)
                if self.drops_large_probe(&leader).await && self.drops_large_probe(&leader).await =>
            {
                LastTest::Blocked(status.term)
            }
            Some(_) => LastTest::Passed(status.committed, Instant::now()),
        };
        *self.bulk.lock() = result;
        Ok(Step::Idle)
    }

    /// Whether a large probe of `leader` fails, and a small one then succeeds.
    async fn drops_large_probe(&self, leader: &Member) -> bool {
        let (Ok(mut peer), Ok(arrivals)) = (
            self.context.transport.member(leader, Purpose::Bulk),
            self.context.transport.arrivals(leader, Purpose::Bulk),
        ) else {
            return false;
        };
        let request = ProbeRequest {
            padding: PADDING[..].into(),
            ..ProbeRequest::default()
        };
        let response = arrivals.timeout(PROGRESS_TIMEOUT, peer.probe(request)).await;
        !matches!(response, Some(Ok(_))) && self.probe(leader, Leadership::DoNotConfirm).await.is_ok()
    }
}
