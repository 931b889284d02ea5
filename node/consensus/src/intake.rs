//! Admission control for the entries that a follower receives from its leader.
//!
//! The bytes that are admitted but not yet on disk are bounded. Only the streams wait, so other work
//! continues and may free space.
//!
//! **While the log has no reserve** ([`LogStore::is_out_of_reserve`]), a deadlock must be avoided: the log
//! may wait for a purge, the purge needs a snapshot from the state machine, and the state machine waits for
//! the log ([`Flusher::wait_for_space`](super::flusher::Flusher::wait_for_space)). In this state, a request
//! with entries is admitted only when all earlier entries are on disk, and its commit index is lowered to
//! those entries ([`Stream::defer`]). So no entry is applied while it waits for space. The next request or
//! heartbeat delivers the full commit index. Empty requests, which confirm leadership, do not wait unless
//! they carry a new vote.
//!
//! openraft does nothing else while it saves a vote, not even a purge. So in this state, a request with a new
//! vote waits until no other write is waiting for space.
//!
//! If no purge can free that space, only a snapshot helps. A new leader sends one only after it has learnt
//! that its log does not continue this node's, so that conflict is reported without waiting
//! ([`Stream::conflict`]).

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::log::LogStore;
use super::types::{LogId, TypeConfig};

/// Interval at which a waiting request checks whether other streams have freed space.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Counts the bytes admitted by all streams into one log. Clones share the count.
#[derive(Clone)]
pub struct Intake {
    log: LogStore,
    /// Requests are admitted while at most this many bytes await the disk, provided that the log has its
    /// reserve.
    waiting_bytes_max: u64,
    /// The total size of the admitted entries that still await a response, across all streams.
    taken_bytes: Arc<AtomicU64>,
}

/// The response side of a stream. Once it is dropped, the stream admits no more requests.
pub struct Replies {
    /// The size of the entries in each admitted request that awaits its response, oldest first.
    unanswered: Mutex<VecDeque<u64>>,
    taken_bytes: Arc<AtomicU64>,
    answered: Notify,
}

/// The request side of a stream.
#[derive(Clone)]
pub struct Stream {
    intake: Intake,
    answers: Weak<Replies>,
}

impl Intake {
    /// Creates the intake for `log`, whose files are `file_bytes` long. Requests are admitted while at most
    /// half that many bytes wait for the disk, so that they fit into the reserve, which is one file.
    pub fn new(log: LogStore, file_bytes: u64) -> Intake {
        Intake {
            log,
            waiting_bytes_max: file_bytes / 2,
            taken_bytes: Arc::default(),
        }
    }

    /// Returns both sides of a new stream.
    pub fn stream(&self) -> (Stream, Arc<Replies>) {
        let answers = Arc::new(Replies {
            unanswered: Mutex::default(),
            taken_bytes: self.taken_bytes.clone(),
            answered: Notify::new(),
        });
        let stream = Stream {
            intake: self.clone(),
            answers: Arc::downgrade(&answers),
        };
        (stream, answers)
    }

    /// Returns the bytes of entries on their way to the disk. Entries between their append and their response
    /// count twice.
    fn waiting_bytes(&self) -> u64 {
        self.taken_bytes.load(Ordering::Relaxed) + self.log.index().unflushed_bytes
    }

    /// Waits until a vote for a candidate can be saved without waiting for disk space, or until the log has
    /// failed.
    pub async fn admit_vote(&self) {
        while self.log.is_out_of_reserve() && self.waiting_bytes() > 0 && self.log.is_healthy() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Replies {
    /// Records that the oldest request has received its response: its entries are on disk, or were rejected.
    pub fn answered(&self) {
        let bytes = self.unanswered.lock().pop_front().unwrap_or(0);
        self.taken_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.answered.notify_one();
    }
}

impl Drop for Replies {
    fn drop(&mut self) {
        let bytes: u64 = self.unanswered.lock().drain(..).sum();
        self.taken_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Stream {
    /// Returns the entry before `request`, if the log waits for space and ends before that entry. `applied`
    /// returns the index of the metadata, which is ahead of the log just after a snapshot.
    ///
    /// A conflict acknowledges neither entries nor a leader, so it needs no saved vote.
    pub fn conflict(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
        applied: impl FnOnce() -> u64,
    ) -> Option<LogId> {
        if !self.intake.log.waits_for_space() {
            return None;
        }
        // The entries of an earlier request may not have reached the log yet.
        if !self.answers.upgrade()?.unanswered.lock().is_empty() {
            return None;
        }
        let applied = applied();
        let log = self.intake.log.index();
        let is_current = log.vote.is_none_or(|own| own <= request.vote);
        let last = log.last_log_id().map_or(0, |last| last.index).max(applied);
        request
            .prev_log_id
            .filter(|previous| is_current && previous.index > last)
    }

    /// Waits until `request`, whose size is `bytes`, is admitted. Returns false if the response side is gone.
    #[quorumfs_macros::compiled_once]
    pub async fn admit(&self, request: &AppendEntriesRequest<TypeConfig>, bytes: u64) -> bool {
        let bytes = if request.entries.is_empty() { 0 } else { bytes };
        loop {
            let Some(answers) = self.answers.upgrade() else {
                return false;
            };
            let is_out_of_reserve = self.intake.log.is_out_of_reserve();
            let waiting_max = if is_out_of_reserve {
                0
            } else {
                self.intake.waiting_bytes_max
            };
            let has_space = self.intake.waiting_bytes() <= waiting_max;
            let is_written =
                bytes > 0 || is_out_of_reserve && self.intake.log.index().vote != Some(request.vote);
            // A failed log reports its failure to the append.
            if !is_written || has_space || !self.intake.log.is_healthy() {
                answers.unanswered.lock().push_back(bytes);
                self.intake.taken_bytes.fetch_add(bytes, Ordering::Relaxed);
                return true;
            }
            let _ = tokio::time::timeout(POLL_INTERVAL, answers.answered.notified()).await;
        }
    }

    /// Lowers the commit index of an admitted `request`, so that no entry is applied while it may be waiting
    /// for disk space.
    pub fn defer(&self, request: &mut AppendEntriesRequest<TypeConfig>) {
        if !self.intake.log.is_out_of_reserve() {
            return;
        }
        if !request.entries.is_empty() {
            // All entries before the request are on disk.
            request.leader_commit = request.leader_commit.min(request.prev_log_id);
        } else if self.intake.waiting_bytes() > 0 {
            request.leader_commit = None;
        }
    }
}
