//! The leader's side of the lease protocol: sends the recalls that a change requires, and delays responses until the recalls are
//! acknowledged.
//!
//! [`quorumfs_leases`] has the rules and explains why they are safe. This module adds locking, the clock, client streams and waiting:
//!
//! 1. [`Leases::admit`] delays a command, and [`Leases::recall_writes`] delays a query's response, while another session may have
//!    deferred changes that affect it.
//! 2. [`Observer::changed`] sends the recalls for each applied entry, before the entry's effect becomes visible.
//! 3. [`Leases::settle`] delays a response while another session could still serve older state from its cache.
//! 4. [`Leases::grant`] gives the session leases on the inodes in the response.
//!
//! The module also notifies sessions when the locks on a file change. Its mutex is never held across an await.

mod late_removals;
mod writes;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_leases::Time;
use quorumfs_leases::shown::ShownInodes;
use quorumfs_leases::table::{LeaseOptions, LeaseTable};
use quorumfs_metadata::{RecordedLeases, View};
use quorumfs_proto::lease::{ChangedInode, Recall};
use quorumfs_proto::limits::LEASE_MS;
use quorumfs_proto::{InodeNumber, SessionId};
use quorumfs_wire::{CallRequest, LeaseGrant};
use tokio::sync::{Notify, mpsc};
use tracing::{debug, warn};

use self::late_removals::Question;
pub use self::writes::{Admission, WriteOffer};
use super::footprint;
use crate::call_stream::{CallStream, Notice, Occasion};
use quorumfs_consensus::Observer;

/// Limits of the lease table.
const OPTIONS: LeaseOptions = LeaseOptions {
    length: Duration::from_millis(LEASE_MS as u64),
    // About 130 MiB on the leader when all are in use.
    grants_max: 2 << 20,
    // One second of changes at the highest rate.
    changes_max: 32 << 10,
    contended_recalls: 8,
    contended_for: Duration::from_secs(1),
    // Longer than the pauses of a consumer that polls a directory.
    shared_for: Duration::from_secs(10),
    idle_check: Duration::from_millis(500),
};

/// Maximum time that a snapshot waits for a mount without write leases: as long as any call may wait for the recall of a read lease.
const COMMIT_TIME_MAX: Duration = Duration::from_millis(2 * LEASE_MS as u64);

/// If a session's lease has less time left than this, its query is confirmed by a quorum, which renews the lease.
const UNCONFIRMED_LEASE_MIN: Duration = Duration::from_millis(LEASE_MS as u64 * 3 / 4);

/// The leases that this node has granted as leader.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct Leases {
    state: Mutex<State>,
    /// Notified when a session acknowledges a recall or reports its leases.
    returned: Notify,
    began: Instant,
}

struct State {
    table: LeaseTable,
    /// The most recent stream of each session that takes leases.
    streams: HashMap<SessionId, mpsc::WeakSender<Notice>>,
    /// The number of attempts to send a recall, including repeated and failed ones.
    recalls: u64,
    /// The sequence numbers of unacknowledged commit requests.
    committing: HashSet<u64>,
    /// The files of the late removals that are being decided, and the questions about them by number.
    removing: Vec<InodeNumber>,
    questions: HashMap<u64, Question>,
}

/// A call of a session that takes leases.
#[derive(Clone, Copy, Debug)]
pub struct LeaseCall {
    session: SessionId,
    arrived: Time,
    term: u64,
    /// Set if no quorum confirms the leader for this call: the time that the session's lease had left when the call was sent.
    unconfirmed_for: Option<Duration>,
}

impl LeaseCall {
    /// Decides whether a query may skip the quorum confirmation, which it may if its sender reports enough time left on a lease from
    /// this leader. The sender's clock is used, because the clock of a suspended leader stands still.
    pub fn skip_confirmation(&mut self, request: &CallRequest) -> bool {
        // The sender rounds the time up.
        let left = Duration::from_millis(request.leases_lapse_in_ms.saturating_sub(1).into());
        let may_skip = request.lease_term == self.term && left >= UNCONFIRMED_LEASE_MIN;
        self.unconfirmed_for = may_skip.then_some(left);
        may_skip
    }
}

impl Default for Leases {
    fn default() -> Leases {
        Leases {
            state: Mutex::new(State {
                table: LeaseTable::new(OPTIONS),
                streams: HashMap::new(),
                recalls: 0,
                committing: HashSet::new(),
                removing: Vec::new(),
                questions: HashMap::new(),
            }),
            returned: Notify::new(),
            began: Instant::now(),
        }
    }
}

impl Leases {
    fn now(&self) -> Time {
        self.began.elapsed()
    }

    /// Returns the number of leases that may be outstanding, and the number of recalls since this node started.
    pub fn counts(&self) -> (usize, u64) {
        let state = self.state.lock();
        (state.table.grants_count(), state.recalls)
    }

    /// Whether [`Leases::enter`] was called for `term` or a later one.
    pub fn has_entered(&self, term: u64) -> bool {
        self.state.lock().table.term() >= term
    }

    /// Initializes the table for `term`, unless that or a later term has already been entered. `living` lists the sessions that may
    /// hold read leases from an earlier leader, and `recorded` lists the write leases in `view`.
    pub fn enter(&self, term: u64, living: Vec<SessionId>, recorded: &[RecordedLeases], view: &View) {
        let quota_spaces_of =
            |(session, inodes): &RecordedLeases| (*session, footprint::quota_spaces_of_all(view, inodes));
        let spaces = Vec::from_iter(recorded.iter().map(quota_spaces_of));
        let (now, mut state) = (self.now(), self.state.lock());
        if state.table.term() < term {
            state
                .table
                .begin_term(term, living.into_iter(), view.index(), now);
            for (session, inodes) in recorded {
                state.table.inherit_writes(*session, inodes);
            }
            for (session, spaces) in &spaces {
                state.table.inherit_allowance(*session, spaces, now);
            }
            state.streams.clear();
        }
    }

    /// Records when the leases that `session` got from earlier leaders expire, as reported by the session itself. Other sessions
    /// need not wait for those leases any longer than that.
    pub fn report(&self, session: SessionId, expires_in: Duration) {
        let is_earlier = self.state.lock().table.report(session, expires_in, self.now());
        if is_earlier {
            self.returned.notify_waiters();
        }
    }

    /// Records that the client has closed `session`, so that calls stop waiting for its leases.
    pub fn close(&self, session: SessionId) {
        self.state.lock().table.close(session, self.now());
        self.returned.notify_waiters();
    }

    /// Records a call of `session` on `stream`.
    pub fn begin_call(&self, session: SessionId, stream: &CallStream, term: u64) -> LeaseCall {
        let arrived = self.now();
        let mut state = self.state.lock();
        let is_new = match state.streams.get(&session) {
            Some(known) => !stream.sends(known),
            None => true,
        };
        if is_new {
            state.streams.insert(session, stream.notices());
            // Resend open recalls, which may have been lost with the previous stream.
            for recall in state.table.open_recalls(session) {
                state.send(session, recall);
            }
        }
        LeaseCall {
            session,
            arrived,
            term,
            unconfirmed_for: None,
        }
    }

    /// Records that `session` has acknowledged a recall, and has also given up the `released` directories.
    pub fn returned(&self, session: SessionId, number: u64, released: &[InodeNumber]) {
        {
            let state = &mut *self.state.lock();
            state.committing.remove(&number);
            match state.questions.get_mut(&number) {
                Some(question) if question.session == session => {
                    question.is_used = Some(!released.is_empty())
                }
                _ => state.table.returned(session, number, released),
            }
        }
        self.returned.notify_waiters();
    }

    /// Makes every mount commit its buffered writes, without blocking other calls.
    ///
    /// A holder of write leases may have closed files in its queue, and any other call would see those files, so the holder is
    /// awaited until it responds or is evicted. Other mounts buffer only open files, and are awaited for at most 4 s.
    pub async fn have_all_commit(&self, occasion: Occasion) {
        // Repeat if the term changes, because that invalidates the requests.
        let mut asked_in = None;
        loop {
            let term = Some(self.state.lock().table.term());
            if std::mem::replace(&mut asked_in, term) == term {
                return;
            }
            self.request_commits(&occasion).await;
        }
    }

    async fn request_commits(&self, occasion: &Occasion) {
        // After this wait, a new leader knows all connected mounts.
        self.settle(SessionId(0), &ShownInodes::These(Vec::new()), 0)
            .await;
        let asked = self.state.lock().request_commits(occasion, self.now());
        let until = self.now() + COMMIT_TIME_MAX;
        self.wait(|state| {
            let now = self.now();
            let is_awaited = |(session, number): &(SessionId, u64)| {
                (now < until && state.committing.contains(number))
                    || state.table.owes_commit(*session, *number)
            };
            let next = if now < until { until } else { now + OPTIONS.length };
            asked.iter().any(is_awaited).then_some(next)
        })
        .await;
        let mounts = asked
            .iter()
            .filter(|(_, number)| self.state.lock().committing.remove(number))
            .count();
        if mounts > 0 {
            warn!(
                mounts,
                "continuing without the latest writes of mounts that did not commit them in time"
            );
        }
    }

    /// Waits until no other session can serve a state of the `shown` inodes older than index `as_of`. Returns immediately unless a
    /// recall is outstanding or an earlier leader's leases may still be valid. Takes at most twice [`LEASE_MS`].
    pub async fn settle(&self, session: SessionId, shown: &ShownInodes, as_of: u64) {
        self.wait(|state| state.table.must_wait(session, shown, as_of, self.now()))
            .await;
    }

    /// Waits until `must_wait` returns `None`. Any other result is the latest time at which to check again.
    async fn wait(&self, must_wait: impl Fn(&mut State) -> Option<Time>) {
        if must_wait(&mut self.state.lock()).is_none() {
            return;
        }
        loop {
            let mut returned = std::pin::pin!(self.returned.notified());
            // Register before checking, so that no notification is missed.
            returned.as_mut().enable();
            let Some(until) = must_wait(&mut self.state.lock()) else {
                return;
            };
            let deadline = tokio::time::Instant::from_std(self.began + until);
            // Check again after either a notification or the timeout.
            let _ = tokio::time::timeout_at(deadline, returned).await;
        }
    }

    /// Grants the leases for a response to `call` that shows the `shown` inodes at index `as_of`. The write leases in `offer` are
    /// granted if they are available.
    pub fn grant(
        &self,
        call: &LeaseCall,
        shown: &ShownInodes,
        as_of: u64,
        offer: Option<WriteOffer>,
    ) -> LeaseGrant {
        let now = self.now();
        let mut state = self.state.lock();
        let leads = state.table.term() == call.term;
        let length = if leads {
            state
                .table
                .lease_with_reply(call.session, call.arrived, call.unconfirmed_for, now)
        } else {
            Duration::ZERO
        };
        let has_lease = !length.is_zero();
        let covers = match shown {
            ShownInodes::These(inodes) if has_lease => state.table.grant(call.session, inodes, as_of, now),
            _ => false,
        };
        if !covers
            && has_lease
            && let Some(recall) = state.table.recall_all_if_full(call.session, now)
        {
            state.send(call.session, recall);
        }
        let mut grant = LeaseGrant {
            lease_ms: length.as_millis() as u32,
            term: call.term,
            as_of,
            covers,
            ..LeaseGrant::default()
        };
        if let Some(offer) = offer.filter(|_| has_lease) {
            offer.grant(&mut state.table, call.session, &mut grant, now);
        }
        grant
    }
}

impl Observer for Leases {
    /// Recalls the leases that an entry invalidates.
    fn changed(&self, index: u64, by: Option<SessionId>, inodes: &[ChangedInode]) {
        let mut state = self.state.lock();
        let recalls = state
            .table
            .changed(index, by.unwrap_or(SessionId(0)), inodes, self.now());
        for (session, recall) in recalls {
            state.send(session, recall);
        }
    }

    /// Notifies the sessions. A session that misses a notice learns of the change when it, or a session waiting for it, polls.
    fn locks_changed(&self, news: &[(SessionId, InodeNumber)]) {
        let state = self.state.lock();
        for (session, inode) in news {
            // Only the leader has streams.
            if state.streams.contains_key(session) {
                state.tell(*session, Notice::ChangedLocks(*inode));
            }
        }
    }
}

impl fmt::Debug for Leases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leases").finish_non_exhaustive()
    }
}

impl State {
    /// Asks the connected sessions and the holders of write leases to commit. Returns them, each with the number of its request.
    fn request_commits(&mut self, occasion: &Occasion, now: Time) -> Vec<(SessionId, u64)> {
        let holders = self.table.write_holders().map(|(session, _)| session);
        let sessions = BTreeSet::from_iter(self.streams.keys().copied().chain(holders));
        let mut asked = Vec::new();
        for session in sessions {
            let request = self.table.request_to_commit(session, now);
            let number = request.number;
            if self.tell(session, Notice::Request(request, occasion.clone()))
                || self.table.owes_commit(session, number)
            {
                self.committing.insert(number);
                asked.push((session, number));
            }
        }
        asked
    }

    fn send_all(&mut self, recalls: impl IntoIterator<Item = (SessionId, Recall)>) {
        for (session, recall) in recalls {
            self.send(session, recall);
        }
    }

    /// Sends a recall. If that fails, it is sent again on the next stream, or the session's leases expire.
    fn send(&mut self, session: SessionId, recall: Recall) {
        self.recalls += 1;
        self.tell(session, Notice::Recall(recall));
    }

    /// Returns whether the notice was sent.
    fn tell(&self, session: SessionId, notice: Notice) -> bool {
        let stream = self.streams.get(&session).and_then(mpsc::WeakSender::upgrade);
        let is_sent = stream.is_some_and(|stream| stream.try_send(notice).is_ok());
        if !is_sent {
            debug!(%session, "a notice cannot be sent now");
        }
        is_sent
    }
}
