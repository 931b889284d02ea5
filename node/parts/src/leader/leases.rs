//! The leader's side of the leases: sends the recalls that a change needs, and withholds answers until they are answered.
//!
//! What is decided, and why it is safe, is in [`quorumfs_leases`]. This module adds the lock, the clock, the streams to
//! the clients, and the waiting:
//!
//! 1. [`Leases::admit`] holds a command back, and [`Leases::recall_writes`] an answer, as long as another session may hold
//!    back changes that it concerns.
//! 2. [`Observer::changed`] is called for each applied entry before its effect is visible, and sends the recalls.
//! 3. [`Leases::settle`] holds an answer back as long as another session may still answer with an older state.
//! 4. [`Leases::grant`] gives the session leases on what the answer shows.
//!
//! Besides, it tells sessions that the locks on a file have changed.
//!
//! The lock is held for one decision, never across an await.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_leases::Time;
use quorumfs_leases::shown::ShownInodes;
use quorumfs_leases::table::{ANY_DIRECTORY, LeaseOptions, LeaseTable};
use quorumfs_proto::lease::{ChangedInode, Recall};
use quorumfs_proto::limits::LEASE_MS;
use quorumfs_proto::{InodeNumber, SessionId};
use quorumfs_wire::LeaseGrant;
use tokio::sync::{Notify, mpsc};
use tracing::{debug, warn};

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
};

/// Longest time that a snapshot waits for the mounts: as long as any call may wait for a recall.
const COMMIT_TIME_MAX: Duration = Duration::from_millis(2 * LEASE_MS as u64);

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
}

/// What a call in progress needs: until this is dropped, no other session gets a write lease on it.
pub struct NeededInodes<'a> {
    leases: &'a Leases,
    session: SessionId,
    inodes: Vec<InodeNumber>,
}

impl Drop for NeededInodes<'_> {
    fn drop(&mut self) {
        let mut state = self.leases.state.lock();
        state.table.end_call(self.session, &self.inodes);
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

    /// Begins to lead in `term`, unless it has begun, or a later one. `state` returns the sessions that may hold leases of
    /// an earlier leader, and the index of the state.
    pub fn enter(&self, term: u64, state: impl FnOnce() -> (Vec<SessionId>, u64)) {
        let (living, applied) = state();
        let mut state = self.state.lock();
        if state.table.term() < term {
            state
                .table
                .begin_term(term, living.into_iter(), applied, self.now());
            state.streams.clear();
        }
    }

    /// Notes when everything has lapsed that was granted to `session`, as it says: others need not wait for it longer.
    pub fn report(&self, session: SessionId, lapses_in: Duration) {
        let is_earlier = self.state.lock().table.report(session, lapses_in, self.now());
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

    /// Has every mount that is connected commit what its programs have written, and waits for that at most 4 s.
    /// No other call waits because of it.
    pub async fn have_all_commit(&self) {
        // A new leader has heard of all mounts after this.
        self.settle(SessionId(0), &ShownInodes::These(Vec::new()), 0)
            .await;
        let mut asked = Vec::new();
        {
            let state = &mut *self.state.lock();
            for stream in state.streams.values().filter_map(mpsc::WeakSender::upgrade) {
                let request = state.table.request_to_commit();
                let number = request.number;
                asked.extend(stream.try_send(Notice::Recall(request)).ok().map(|()| number));
            }
            state.committing.extend(&asked);
        }
        let until = self.now() + COMMIT_TIME_MAX;
        let is_open = |state: &State| asked.iter().any(|number| state.committing.contains(number));
        self.wait(|state| (is_open(state) && self.now() < until).then_some(until))
            .await;
        let mounts = asked
            .iter()
            .filter(|number| self.state.lock().committing.remove(number))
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

    /// Returns when no other session holds back changes that concern a command of `session`, which names the inodes `named`.
    /// `moved` finds the directories that it moves or removes, if it does; what was held back may have changed which these are.
    pub async fn admit(
        &self,
        session: SessionId,
        named: &ShownInodes,
        moved: Option<impl Fn() -> ShownInodes>,
    ) -> NeededInodes<'_> {
        let mut needed = listed(named);
        if moved.is_some() {
            needed.push(ANY_DIRECTORY);
        }
        let (needed, has_writes) = self.need(session, needed);
        let find = || moved.as_ref().filter(|_| has_writes).map(|find| find());
        let mut found = find();
        loop {
            let concerned = match (named, &found) {
                (ShownInodes::These(named), Some(ShownInodes::These(found))) => {
                    ShownInodes::These([&named[..], found].concat())
                }
                (_, None) => named.clone(),
                _ => ShownInodes::Any,
            };
            self.wait(|state| state.recall_writes(session, &concerned, self.now()))
                .await;
            let before = std::mem::replace(&mut found, find());
            if found == before {
                return needed;
            }
        }
    }

    /// Recalls all write leases, and does not wait for them.
    pub fn recall_all_writes(&self) {
        let mut state = self.state.lock();
        if state.table.has_writes() {
            state.recall_writes(SessionId(0), &ShownInodes::Any, self.now());
        }
    }

    /// Whether `session` commits changes that it held back under a write lease of an earlier leader. Others wait for that, and
    /// it waits for nobody: no other session had a lease on these inodes.
    pub fn comes_first(&self, session: SessionId) -> bool {
        self.state.lock().table.has_inherited(session, self.now())
    }

    /// Returns `None` if no other session held back changes that an answer to `session` should show; it shows `shown` as of
    /// the index `as_of`. Otherwise waits until they are committed; the question must then be asked again.
    pub async fn recall_writes(
        &self,
        session: SessionId,
        shown: &ShownInodes,
        as_of: u64,
    ) -> Option<NeededInodes<'_>> {
        {
            let mut state = self.state.lock();
            let must_wait = state.recall_writes(session, shown, self.now()).is_some();
            if !must_wait && !state.table.may_lack_names(as_of) {
                return None;
            }
        }
        let (needed, _) = self.need(session, listed(shown));
        self.wait(|state| state.recall_writes(session, shown, self.now()))
            .await;
        Some(needed)
    }

    /// Notes what a call needs; returns whether there are any write leases.
    fn need(&self, session: SessionId, inodes: Vec<InodeNumber>) -> (NeededInodes<'_>, bool) {
        let mut state = self.state.lock();
        state.table.begin_call(session, &inodes);
        let needed = NeededInodes {
            leases: self,
            session,
            inodes,
        };
        (needed, state.table.has_writes())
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

    /// Returns what a decided answer to `call` grants: it shows `shown` as of the index `as_of`, and the session wants
    /// write leases on `written`, which are among them.
    pub fn grant(
        &self,
        call: &LeaseCall,
        shown: &ShownInodes,
        as_of: u64,
        written: &[InodeNumber],
        feature_level: u32,
    ) -> LeaseGrant {
        let now = self.now();
        let mut state = self.state.lock();
        let leads = state.table.term() == call.term;
        let is_renewed = leads && state.table.renew(call.session, call.arrived, now);
        let covers = match shown {
            ShownInodes::These(inodes) if is_renewed => state.table.grant(call.session, inodes, as_of, now),
            _ => false,
        };
        if !covers
            && is_renewed
            && let Some(recall) = state.table.recall_all_if_full(call.session, now)
        {
            state.send(call.session, recall);
        }
        let next_recall = state.table.next_recall();
        let granted = written
            .iter()
            .filter(|inode| covers && state.table.grant_write(call.session, **inode, as_of, now));
        LeaseGrant {
            lease_ms: if is_renewed { LEASE_MS } else { 0 },
            term: call.term,
            as_of,
            covers,
            writes: granted.map(|inode| inode.0).collect(),
            next_recall,
            feature_level,
        }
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

/// Returns the inodes as the table lists those that a call needs.
fn listed(inodes: &ShownInodes) -> Vec<InodeNumber> {
    match inodes {
        ShownInodes::These(inodes) => inodes.clone(),
        ShownInodes::Any => vec![ANY_DIRECTORY],
    }
}

impl State {
    /// Recalls the write leases of other sessions on what a call of `session` needs. Returns the time at which to ask
    /// again; `None` if there are none (any more).
    fn recall_writes(&mut self, session: SessionId, needed: &ShownInodes, now: Time) -> Option<Time> {
        let mut recalls = Vec::new();
        let until = self.table.recall_writes(session, needed, now, &mut recalls);
        for (holder, recall) in recalls {
            self.send(holder, recall);
        }
        until
    }

    /// Sends a recall. If that fails, it is sent again on the next stream, or the session's leases lapse.
    fn send(&mut self, session: SessionId, recall: Recall) {
        self.recalls += 1;
        self.tell(session, Notice::Recall(recall));
    }

    fn tell(&self, session: SessionId, notice: Notice) {
        let stream = self.streams.get(&session).and_then(mpsc::WeakSender::upgrade);
        let told = stream.map(|stream| stream.try_send(notice));
        if !matches!(told, Some(Ok(()))) {
            debug!(%session, "a notice cannot be sent now");
        }
    }
}
