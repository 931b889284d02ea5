//! The leader's side of the leases: sends the recalls that a change needs, and withholds answers until they are answered.
//!
//! What is decided, and why it is safe, is in [`quorumfs_leases`]. This module adds the lock, the clock, the streams to
//! the clients, and the waiting:
//!
//! 1. [`Leases::admit`] delays a command, and [`Leases::recall_writes`] a response, as long as another session may have deferred
//!    changes that it concerns.
//! 2. [`Observer::changed`] is called for each applied entry before its effect is visible, and sends the recalls.
//! 3. [`Leases::settle`] holds an answer back as long as another session may still answer with an older state.
//! 4. [`Leases::grant`] gives the session leases on what the answer shows.
//!
//! Besides, it tells sessions that the locks on a file have changed.
//!
//! The lock is held for one decision, never across an await.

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

pub use self::writes::{Admission, WriteOffer};
use super::footprint;
use crate::call_stream::{CallStream, Notice};
use quorumfs_consensus::Observer;

/// Bounds of the leases of all sessions.
const OPTIONS: LeaseOptions = LeaseOptions {
    length: Duration::from_millis(LEASE_MS as u64),
    // Some 130 MiB on the leader when all are in use.
    grants_max: 2 << 20,
    // A second of the highest rate of changes.
    changes_max: 32 << 10,
    contended_recalls: 8,
    contended_for: Duration::from_secs(1),
    // Longer than the pauses of a consumer that polls a directory.
    shared_for: Duration::from_secs(10),
    idle_check: Duration::from_millis(500),
};

/// Maximum time that a snapshot waits for a mount without write leases: as long as any call may wait for the recall of a read lease.
const COMMIT_TIME_MAX: Duration = Duration::from_millis(2 * LEASE_MS as u64);

/// A query of a session with less of its lease left is confirmed by a quorum, which renews the lease.
const UNCONFIRMED_LEASE_MIN: Duration = Duration::from_millis(LEASE_MS as u64 * 3 / 4);

/// See the module documentation.
pub struct Leases {
    state: Mutex<State>,
    /// Notified when a recall was answered, or a session reported what it holds.
    returned: Notify,
    began: Instant,
}

struct State {
    table: LeaseTable,
    /// The stream on which each session with leases was heard last.
    streams: HashMap<SessionId, mpsc::WeakSender<Notice>>,
    /// Number of recalls that were sent.
    recalls: u64,
    /// The numbers of the requests to commit that are not answered.
    committing: HashSet<u64>,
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
    /// Lets a query be answered without a quorum's confirmation, if its sender has said that it holds a lease of this leader for long
    /// enough. Returns whether it may. The sender's clock decides, because that of a suspended leader stands still.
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

    /// Returns the number of leases that sessions may have, and that of the recalls since this node started.
    pub fn counts(&self) -> (usize, u64) {
        let state = self.state.lock();
        (state.table.grants_count(), state.recalls)
    }

    /// Whether [`Leases::enter`] was called for `term` or a later one.
    pub fn has_entered(&self, term: u64) -> bool {
        self.state.lock().table.term() >= term
    }

    /// Begins to lead in `term`, unless it has begun, or a later one. `living` are the sessions that may hold read leases of an earlier
    /// leader, and `recorded` the write leases, in the state of `view`.
    pub fn enter(&self, term: u64, living: Vec<SessionId>, recorded: &[RecordedLeases], view: &View) {
        let rooms_of = |(session, inodes): &RecordedLeases| (*session, footprint::rooms_of_all(view, inodes));
        let rooms = Vec::from_iter(recorded.iter().map(rooms_of));
        let (now, mut state) = (self.now(), self.state.lock());
        if state.table.term() < term {
            state
                .table
                .begin_term(term, living.into_iter(), view.index(), now);
            for (session, inodes) in recorded {
                state.table.inherit_writes(*session, inodes);
            }
            for (session, rooms) in &rooms {
                state.table.inherit_allowance(*session, rooms, now);
            }
            state.streams.clear();
        }
    }

    /// Notes when everything has lapsed that was granted to `session`, as it says: others need not wait for it longer.
    pub fn report(&self, session: SessionId, expires_in: Duration) {
        let is_earlier = self.state.lock().table.report(session, expires_in, self.now());
        if is_earlier {
            self.returned.notify_waiters();
        }
    }

    /// Notes that the client of `session` has closed it: nobody waits for its leases.
    pub fn close(&self, session: SessionId) {
        self.state.lock().table.close(session, self.now());
        self.returned.notify_waiters();
    }

    /// Notes a call of `session` on `stream`.
    pub fn begin_call(&self, session: SessionId, stream: &CallStream, term: u64) -> LeaseCall {
        let arrived = self.now();
        let mut state = self.state.lock();
        let is_new = match state.streams.get(&session) {
            Some(known) => !stream.sends(known),
            None => true,
        };
        if is_new {
            state.streams.insert(session, stream.notices());
            // Those that were sent on an earlier stream may be lost.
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

    /// Notes that `session` has answered a recall, and has given up the directories `released` as well.
    pub fn returned(&self, session: SessionId, number: u64, released: &[InodeNumber]) {
        {
            let mut state = self.state.lock();
            state.committing.remove(&number);
            state.table.returned(session, number, released);
        }
        self.returned.notify_waiters();
    }

    /// Has every mount commit what its programs have written. No other call waits because of it.
    ///
    /// A holder of write leases may have closed files in its queue, which every other call would see, so it is awaited until it has
    /// answered or is evicted. Other mounts have only open files, and are awaited for at most 4 s.
    pub async fn have_all_commit(&self) {
        // The requests of an earlier term are void.
        let mut asked_in = None;
        loop {
            let term = Some(self.state.lock().table.term());
            if std::mem::replace(&mut asked_in, term) == term {
                return;
            }
            self.request_commits().await;
        }
    }

    async fn request_commits(&self) {
        // A new leader has heard of all mounts after this.
        self.settle(SessionId(0), &ShownInodes::These(Vec::new()), 0)
            .await;
        let asked = self.state.lock().request_commits(self.now());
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
                "a snapshot is made without the last writes of mounts that did not commit them in time"
            );
        }
    }

    /// Returns when no other session can answer with an older state than an answer to `session` that shows `shown` as of
    /// the index `as_of`. That is at once unless another session has yet to answer a recall, and takes at most twice
    /// [`LEASE_MS`].
    pub async fn settle(&self, session: SessionId, shown: &ShownInodes, as_of: u64) {
        self.wait(|state| state.table.must_wait(session, shown, as_of, self.now()))
            .await;
    }

    /// Waits until `must_wait` returns no time at which to ask again.
    async fn wait(&self, must_wait: impl Fn(&mut State) -> Option<Time>) {
        if must_wait(&mut self.state.lock()).is_none() {
            return;
        }
        loop {
            let returned = self.returned.notified();
            tokio::pin!(returned);
            // Before the question, so that no return is missed in between.
            returned.as_mut().enable();
            let Some(until) = must_wait(&mut self.state.lock()) else {
                return;
            };
            let deadline = tokio::time::Instant::from_std(self.began + until);
            // Either is a reason to ask again.
            let _ = tokio::time::timeout_at(deadline, returned).await;
        }
    }

    /// Returns what a decided answer to `call` grants: it shows `shown` as of the index `as_of`, and `offer` has the
    /// write leases to grant if they are free.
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
    /// Recalls the leases that an entry makes outdated.
    fn changed(&self, index: u64, by: Option<SessionId>, inodes: &[ChangedInode]) {
        let mut state = self.state.lock();
        let recalls = state
            .table
            .changed(index, by.unwrap_or(SessionId(0)), inodes, self.now());
        for (session, recall) in recalls {
            state.send(session, recall);
        }
    }

    /// Tells the sessions. What does not arrive they learn when they ask, or when those that wait for them do.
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
    fn request_commits(&mut self, now: Time) -> Vec<(SessionId, u64)> {
        let holders = self.table.write_holders().map(|(session, _)| session);
        let sessions = BTreeSet::from_iter(self.streams.keys().copied().chain(holders));
        let mut asked = Vec::new();
        for session in sessions {
            let request = self.table.request_to_commit(session, now);
            let number = request.number;
            if self.tell(session, Notice::Recall(request)) || self.table.owes_commit(session, number) {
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

    /// Sends a recall. If that fails, it is sent again on the next stream, or the session's leases lapse.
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
