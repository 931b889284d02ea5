//! Ends replication streams to followers that have blocked a log purge for too long.
//!
//! While a stream is open, openraft does not purge entries that its follower still needs, so one slow
//! follower could make the leader's log grow without bound. When the stream fails, openraft runs the pending
//! purge and sends the follower a snapshot.
//!
//! [`maintenance`](super::maintenance) decides when to do this ([`Cutoff::raise`]), and each stream checks
//! whether it is affected ([`Position`]). This module tracks entry indexes only.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;
use tokio::time::Instant;

use super::types::TypeConfig;

/// Timeout for an empty append to a follower that is behind the cutoff. Waiting longer would delay the
/// pending purge.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// The log index that a follower must have reached to keep its replication stream. Clones share the value.
#[derive(Clone, Debug, Default)]
pub struct Cutoff(watch::Sender<u64>);

impl Cutoff {
    /// Ends current and future streams to followers that have not acknowledged entry `upto`.
    pub fn raise(&self, upto: u64) {
        self.0.send_if_modified(|current| {
            let is_higher = *current < upto;
            *current = upto.max(*current);
            is_higher
        });
    }

    /// Returns the position of a new stream, of which nothing is known yet.
    pub fn position(&self) -> Position {
        Position {
            acknowledged: AtomicU64::new(u64::MAX),
            has_entries: AtomicBool::new(false),
            deadline: OnceLock::new(),
            cutoff: self.0.subscribe(),
        }
    }
}

/// The position of a follower that has fallen behind the cutoff.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overtaken {
    /// The follower has all entries up to this one, or more.
    pub acknowledged: u64,
    /// The log index that the follower should have reached.
    pub upto: u64,
    /// Whether entries were sent.
    pub has_entries: bool,
}

/// The progress of one stream.
#[derive(Debug)]
pub struct Position {
    /// The follower is known to have all entries up to this index. It starts at the entry before the stream's
    /// first request.
    acknowledged: AtomicU64,
    /// Whether any request on this stream has carried entries.
    has_entries: AtomicBool,
    /// The deadline for a stream of empty appends whose follower is behind the cutoff.
    deadline: OnceLock<Instant>,
    cutoff: watch::Receiver<u64>,
}

impl Position {
    /// Records that `request` is sent.
    pub fn sends(&self, request: &AppendEntriesRequest<TypeConfig>) {
        let has_entries = !request.entries.is_empty();
        let previous = match request.prev_log_id {
            Some(log_id) => log_id.index,
            None if has_entries => 0,
            // The request refers to no log position, so it says nothing about the follower's progress.
            None => return,
        };
        // Only the first request shows which entries the follower has. Later requests follow entries that may
        // still be in flight.
        let first = |current| (current == u64::MAX).then_some(previous);
        let _ = self
            .acknowledged
            .try_update(Ordering::Relaxed, Ordering::Relaxed, first);
        if has_entries {
            self.has_entries.store(true, Ordering::Relaxed);
        }
    }

    /// Records that the follower has all entries up to `index`.
    pub fn acknowledged(&self, index: u64) {
        let further = |current| (current == u64::MAX || current < index).then_some(index);
        let _ = self
            .acknowledged
            .try_update(Ordering::Relaxed, Ordering::Relaxed, further);
    }

    /// Resolves when the cutoff exceeds the follower's last acknowledged index. A stream that has carried no
    /// entries first gets `QUERY_TIMEOUT` to receive its response. Must be called again after each response.
    pub async fn overtaken(&self) -> Overtaken {
        let mut cutoff = self.cutoff.clone();
        let is_beyond = |upto: &u64| *upto > self.acknowledged.load(Ordering::Relaxed);
        let Ok(upto) = cutoff.wait_for(is_beyond).await.map(|upto| *upto) else {
            // No sender is left that could raise the cutoff.
            return std::future::pending().await;
        };
        if !self.has_entries.load(Ordering::Relaxed) {
            let deadline = self.deadline.get_or_init(|| Instant::now() + QUERY_TIMEOUT);
            tokio::time::sleep_until(*deadline).await;
        }
        Overtaken {
            acknowledged: self.acknowledged.load(Ordering::Relaxed),
            upto,
            has_entries: self.has_entries.load(Ordering::Relaxed),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::types::{Entry, LogId, Vote, VoterId};

    fn request(previous: u64, entries: usize) -> AppendEntriesRequest<TypeConfig> {
        let log_id = |index| LogId::new_term_index(1, index);
        let entry = |index| Entry {
            log_id: log_id(index),
            payload: openraft::EntryPayload::Blank,
        };
        AppendEntriesRequest {
            vote: Vote::new_committed(1, VoterId::from(1)),
            prev_log_id: Some(log_id(previous)),
            entries: (1..=entries as u64).map(|at| entry(previous + at)).collect(),
            leader_commit: None,
        }
    }

    fn overtaken(acknowledged: u64, upto: u64, has_entries: bool) -> Overtaken {
        Overtaken {
            acknowledged,
            upto,
            has_entries,
        }
    }

    #[test]
    fn stream_ends_when_follower_falls_behind() {
        let cutoff = Cutoff::default();
        let stream = cutoff.position();
        stream.sends(&request(10, 40));
        stream.sends(&request(50, 1));
        cutoff.raise(10);
        assert_eq!(
            stream.overtaken().now_or_never(),
            None,
            "it needs none of the first ten"
        );
        cutoff.raise(40);
        assert_eq!(stream.overtaken().now_or_never(), Some(overtaken(10, 40, true)));
        stream.acknowledged(40);
        assert_eq!(stream.overtaken().now_or_never(), None);
        cutoff.raise(20);
        assert_eq!(stream.overtaken().now_or_never(), None, "it never falls");
        let late = cutoff.position();
        assert_eq!(late.overtaken().now_or_never(), None, "nothing is known of it");
        late.sends(&request(39, 1));
        assert_eq!(
            late.overtaken().now_or_never(),
            Some(overtaken(39, 40, true)),
            "also one that begins later"
        );
    }

    #[tokio::test]
    async fn request_gets_time_for_response() {
        let cutoff = Cutoff::default();
        let stream = cutoff.position();
        stream.sends(&request(10, 0));
        cutoff.raise(40);
        let began = tokio::time::Instant::now();
        assert_eq!(stream.overtaken().await, overtaken(10, 40, false));
        assert!(began.elapsed() >= QUERY_TIMEOUT);
    }
}
