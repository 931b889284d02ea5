//! The lanes of a session. Like an NFSv4.1 session slot, a lane carries one mutation at a time, each with the
//! next sequence number (P4).
//!
//! Invariant: after [`Lanes::take`], a lane stays in use until [`TakenLane::decided`] (the cluster has a
//! result for its sequence number) or [`TakenLane::unused`] (the number was never sent). A lane that is
//! dropped without either call is never used again, because its mutation may still be applied.
//!
//! Lanes are taken last in, first out, so that a client with one call at a time uses one lane. One lane is
//! kept free for the answers to recalls ([`crate::reserve`]).

use std::sync::Arc;

use parking_lot::Mutex;
use quorumfs_proto::limits::LANES_MAX;
use quorumfs_proto::{Lane, RequestId, SessionId};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::reserve::has_reserve;

/// The lanes of one session.
#[derive(Debug)]
pub(crate) struct Lanes {
    session: SessionId,
    /// Free lanes with the next sequence number of each.
    free: Mutex<Vec<(Lane, u64)>>,
    /// For each lane that was used, the last sequence number that may have been sent.
    sent: Mutex<Vec<u64>>,
    /// One permit for each free lane.
    permits: Semaphore,
    /// One permit for each lane that a caller without access to the reserve may still take.
    unreserved: Semaphore,
}

/// A lane that carries a mutation.
#[derive(Debug)]
pub(crate) struct TakenLane {
    lanes: Arc<Lanes>,
    lane: Lane,
    sequence: u64,
    has_reserve: bool,
}

impl Lanes {
    pub(crate) fn new(session: SessionId) -> Arc<Lanes> {
        Arc::new(Lanes {
            session,
            free: Mutex::new((0..LANES_MAX).rev().map(|lane| (Lane(lane), 1)).collect()),
            sent: Mutex::default(),
            permits: Semaphore::new(usize::from(LANES_MAX)),
            unreserved: Semaphore::new(usize::from(LANES_MAX) - 1),
        })
    }

    /// Waits for a lane, in the order of the callers. `None` after the session was lost.
    pub(crate) async fn take(self: &Arc<Self>) -> Option<TakenLane> {
        let has_reserve = has_reserve();
        let unreserved = match has_reserve {
            true => None,
            false => Some(self.unreserved.acquire().await.ok()?),
        };
        let permit = self.permits.acquire().await.ok()?;
        // The permits are added back when the lane is freed, which never happens if its mutation has no
        // result.
        unreserved
            .into_iter()
            .chain([permit])
            .for_each(SemaphorePermit::forget);
        let (lane, sequence) = self.free.lock().pop().expect("as many permits as free lanes");
        Some(TakenLane {
            lanes: self.clone(),
            lane,
            sequence,
            has_reserve,
        })
    }

    /// Returns [`quorumfs_proto::command::Predecessor::sent`].
    pub(crate) fn sent(&self) -> Vec<u64> {
        self.sent.lock().clone()
    }

    /// Ends the lanes because the session is lost: [`Lanes::take`] returns `None`.
    pub(crate) fn close(&self) {
        self.permits.close();
        self.unreserved.close();
    }
}

impl TakenLane {
    pub(crate) fn request(&self) -> RequestId {
        RequestId {
            session: self.lanes.session,
            lane: self.lane,
            sequence: self.sequence,
        }
    }

    /// Records that [`TakenLane::request`] is about to be sent.
    pub(crate) fn note_sent(&self) {
        let (sent, lane) = (&mut *self.lanes.sent.lock(), usize::from(self.lane.0));
        sent.resize(sent.len().max(lane + 1), 0);
        sent[lane] = self.sequence;
    }

    /// Frees the lane for the next sequence number: the cluster has a result for [`TakenLane::request`].
    pub(crate) fn decided(self) {
        self.free_from(self.sequence + 1);
    }

    /// Frees the lane with the same sequence number: [`TakenLane::request`] was never sent.
    pub(crate) fn unused(self) {
        self.free_from(self.sequence);
    }

    fn free_from(&self, sequence: u64) {
        self.lanes.free.lock().push((self.lane, sequence));
        self.lanes.permits.add_permits(1);
        self.lanes.unreserved.add_permits(usize::from(!self.has_reserve));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[test]
    fn a_lane_is_taken_until_it_is_decided_and_counts() {
        let lanes = Lanes::new(SessionId(5));
        let take = || lanes.take().now_or_never().flatten();
        let first = take().unwrap();
        assert_eq!(
            first.request(),
            RequestId {
                session: SessionId(5),
                lane: Lane(0),
                sequence: 1
            }
        );
        let mut rest: Vec<TakenLane> = std::iter::from_fn(take).collect();
        let reserved = crate::with_reserve(lanes.take()).now_or_never().flatten();
        rest.push(reserved.expect("one lane is reserved"));
        assert_eq!(rest.len(), usize::from(LANES_MAX) - 1);
        let mut seen: Vec<Lane> = rest.iter().map(|taken| taken.lane).collect();
        seen.push(first.lane);
        seen.sort_unstable();
        seen.dedup();
        assert_eq!(seen.len(), usize::from(LANES_MAX), "no lane twice");

        first.decided();
        let again = take().unwrap();
        assert_eq!((again.lane, again.sequence), (Lane(0), 2));
        again.unused();
        let again = take().unwrap();
        assert_eq!((again.lane, again.sequence), (Lane(0), 2));
        drop(again);
        assert!(
            take().is_none(),
            "a lane without a verdict is not used for anything else"
        );
    }

    #[tokio::test]
    async fn a_lost_session_ends_all_waits_for_lanes() {
        let lanes = Lanes::new(SessionId(5));
        let mut taken = Vec::new();
        while let Some(lane) = lanes.take().now_or_never().flatten() {
            taken.push(lane);
        }
        let waiting = tokio::spawn({
            let lanes = lanes.clone();
            async move { lanes.take().await.is_none() }
        });
        tokio::task::yield_now().await;
        lanes.close();
        assert!(waiting.await.unwrap());
    }
}
