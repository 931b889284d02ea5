//! The leader's side of the lease protocol: sends the recalls that a change requires, and delays responses
//! until the recalls are acknowledged.
//!
//! [`quorumfs_leases`] has the rules and explains why they are safe. This module adds locking, the clock,
//! client streams and waiting:
//!
//! 1. [`Leases::admit`] delays a command, and [`Leases::recall_writes`] delays a query's response, while
//!    another session may have deferred changes that affect it.
//! 2. [`Observer::changed`] sends the recalls for each applied entry, before the entry's effect becomes
//!    visible.
//! 3. [`Leases::settle`] delays a response while another session could still serve older state from its
//!    cache.
//! 4. [`Leases::grant`] gives the session leases on the inodes in the response.
//!
//! The module also notifies sessions when the locks on a file change. Its mutex is never held across an
//! await.

mod late_removals;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt;
use std::mem::DropGuard;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_leases::Time;
use quorumfs_leases::shown::ShownInodes;
use quorumfs_leases::table::{ANY_DIRECTORY, LeaseOptions, LeaseTable, QuotaSpace};
use quorumfs_leases::wanted::WantedWrites;
use quorumfs_metadata::{Failure, RecordedLeases, View};
use quorumfs_proto::lease::{Allowance, ChangedInode, Recall};
use quorumfs_proto::limits::LEASE_MS;
use quorumfs_proto::query::{DirectoryPage, PrefetchReply};
use quorumfs_proto::settings::{ClusterSettings, Setting};
use quorumfs_proto::{Attributes, InodeNumber, SessionId};
use quorumfs_wire::{CallRequest, LeaseGrant};
use tokio::sync::{Notify, mpsc};
use tracing::{debug, warn};

use self::late_removals::Question;
use super::footprint;
use crate::call_stream::{CallStream, Notice, Occasion};
use crate::sessions::living_mounts;
use quorumfs_consensus::Observer;

/// Limits of the lease table.
const OPTIONS: LeaseOptions = LeaseOptions {
    length: Duration::from_millis(LEASE_MS as u64),
    // About 145 MiB on the leader when all are in use.
    grants_max: 2 << 20,
    // One second of changes at the highest rate.
    changes_max: 32 << 10,
    contended_recalls: 8,
    contended_for: Duration::from_secs(1),
    // Longer than the pauses of a consumer that polls a directory.
    shared_for: Duration::from_secs(10),
    idle_check: Duration::from_millis(500),
};

/// Maximum time that a snapshot waits for a mount without write leases: as long as any call may wait for the
/// recall of a read lease.
const COMMIT_TIME_MAX: Duration = Duration::from_millis(2 * LEASE_MS as u64);

/// If a session's lease has less time left than this, its query is confirmed by a quorum, which renews the
/// lease.
const UNCONFIRMED_LEASE_MIN: Duration = Duration::from_millis(LEASE_MS as u64 * 3 / 4);

/// The queries that a new file costs in a directory without a lease. A recall pays if it is quicker than
/// these.
const QUERIES_PER_FILE: u32 = 4;

/// Maximum time that a batch of prefetched write leases waits for readers to yield. The rest of the batch is
/// granted without them.
const YIELD_TIME_MAX: Duration = Duration::from_millis(250);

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
    /// The round trip that each of these sessions has reported, in microseconds; 0 if it has reported none.
    round_trips: HashMap<SessionId, u32>,
    /// The number of attempts to send a recall, including repeated and failed ones.
    recalls: u64,
    /// The recipients and numbers of unacknowledged commit requests.
    committing: HashSet<(SessionId, u64)>,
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
    /// Set if no quorum confirms the leader for this call: the time that the session's lease had left when
    /// the call was sent.
    unconfirmed_for: Option<Duration>,
}

impl LeaseCall {
    /// Decides whether a query may skip the quorum confirmation, which it may if its sender reports enough
    /// time left on a lease from this leader. The sender's clock is used, because the clock of a suspended
    /// leader stands still.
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
                round_trips: HashMap::new(),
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

    /// Returns the number of leases that may be outstanding, and the number of recalls since this node
    /// started.
    pub fn counts(&self) -> (usize, u64) {
        let state = self.state.lock();
        (state.table.grants_count(), state.recalls)
    }

    /// Whether [`Leases::enter`] was called for `term` or a later one.
    pub fn has_entered(&self, term: u64) -> bool {
        self.state.lock().table.term() >= term
    }

    /// Initializes the table for `term`, unless that or a later term has already been entered. Any live mount
    /// in `view` may hold read leases from an earlier leader, and the write leases are recorded there.
    pub fn enter(&self, term: u64, view: &View) -> Result<(), Failure> {
        let living = living_mounts(view)?;
        let recorded = view.write_leases()?;
        let spaces = Vec::from_iter(
            recorded
                .iter()
                .map(|(session, inodes)| (*session, footprint::quota_spaces_of_all(view, inodes))),
        );
        let now = self.now();
        let mut state = self.state.lock();
        if state.table.term() < term {
            state
                .table
                .begin_term(term, living.into_iter(), view.index(), now);
            for (session, inodes) in &recorded {
                state.table.inherit_writes(*session, inodes);
            }
            for (session, spaces) in &spaces {
                state.table.inherit_allowance(*session, spaces, now);
            }
            state.streams.clear();
            state.round_trips.clear();
        }
        Ok(())
    }

    /// Records when the leases that `session` got from earlier leaders expire, as reported by the session
    /// itself. Other sessions need not wait for those leases any longer than that.
    pub fn report(&self, session: SessionId, expires_in: Duration) {
        if self.state.lock().table.report(session, expires_in, self.now()) {
            self.returned.notify_waiters();
        }
    }

    /// Records that the client has closed `session`, so that calls stop waiting for its leases.
    pub fn close(&self, session: SessionId) {
        self.state.lock().table.close(session, self.now());
        self.returned.notify_waiters();
    }

    /// Records a call of `session` on `stream`.
    pub fn begin_call(
        &self,
        session: SessionId,
        stream: &CallStream,
        term: u64,
        round_trip_us: u32,
    ) -> LeaseCall {
        let arrived = self.now();
        let mut state = self.state.lock();
        state.round_trips.insert(session, round_trip_us);
        if !state
            .streams
            .get(&session)
            .is_some_and(|known| stream.sends(known))
        {
            let State {
                streams, round_trips, ..
            } = &mut *state;
            streams.insert(session, stream.notices());
            round_trips.retain(|session, _| {
                streams
                    .get(session)
                    .is_some_and(|stream| stream.strong_count() > 0)
            });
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
            state.committing.remove(&(session, number));
            match state.questions.get_mut(&number) {
                Some(question) if question.session == session => question.used = Some(released.to_vec()),
                _ => state.table.returned(session, number, released),
            }
        }
        self.returned.notify_waiters();
    }

    /// Makes every mount commit its buffered writes, without blocking other calls.
    ///
    /// A holder of write leases may have closed files in its queue, and any other call would see those files,
    /// so the holder is awaited until it responds, is evicted, or has used up its `patience`. Other mounts
    /// buffer only open files, and are awaited for at most 4 s. Returns the holders that have not finished;
    /// they keep their leases.
    pub async fn have_all_commit(
        &self,
        occasion: Occasion,
        patience: impl Fn(SessionId) -> Duration,
    ) -> Vec<SessionId> {
        // Repeat if the term changes, because that invalidates the requests.
        loop {
            let term = self.state.lock().table.term();
            let unfinished = self.request_commits(&occasion, &patience).await;
            if self.state.lock().table.term() == term {
                return unfinished;
            }
        }
    }

    async fn request_commits(
        &self,
        occasion: &Occasion,
        patience: impl Fn(SessionId) -> Duration,
    ) -> Vec<SessionId> {
        // After this wait, a new leader knows all connected mounts.
        self.settle(SessionId(0), &ShownInodes::These(Vec::new()), 0)
            .await;
        let began = self.now();
        let mut asked = self.state.lock().request_commits(occasion, began);
        for &(session, number) in &asked {
            let patience = patience(session);
            self.wait(|state| {
                let limit = if state.table.owes_commit(session, number) {
                    patience
                } else if state.committing.contains(&(session, number)) {
                    COMMIT_TIME_MAX
                } else {
                    return None;
                };
                let now = self.now();
                let until = began.saturating_add(limit);
                (now < until).then(|| until.min(now + OPTIONS.length))
            })
            .await;
        }
        let mut state = self.state.lock();
        asked.retain(|request| state.committing.remove(request));
        if !asked.is_empty() {
            warn!(
                mounts = asked.len(),
                "continuing without the latest writes of mounts that did not commit them in time"
            );
        }
        asked.retain(|(session, number)| state.table.owes_commit(*session, *number));
        asked.into_iter().map(|(session, _)| session).collect()
    }

    /// Waits until no other session can serve a state of the `shown` inodes older than index `as_of`. Returns
    /// immediately unless a recall is outstanding or an earlier leader's leases may still be valid. Takes at
    /// most twice [`LEASE_MS`].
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
            // Subscribe before checking, so that no notification is missed.
            let returned = self.returned.notified();
            let Some(until) = must_wait(&mut self.state.lock()) else {
                return;
            };

            // Check again after either a notification or the timeout.
            let _ = tokio::time::timeout_at((self.began + until).into(), returned).await;
        }
    }

    /// Grants the leases for a response to `call` that shows the `shown` inodes at index `as_of`. The write
    /// leases in `offer` are granted if they are available.
    pub fn grant(
        &self,
        call: &LeaseCall,
        shown: &ShownInodes,
        as_of: u64,
        offer: Option<WriteOffer>,
    ) -> LeaseGrant {
        self.grant_with(call, as_of, offer, |table, now| matches!(shown, ShownInodes::These(inodes) if table.grant(call.session, inodes, as_of, now)))
    }

    /// See [`LeaseTable::grant_names`].
    pub fn grant_names(&self, session: SessionId, directory: InodeNumber, as_of: u64) {
        self.state
            .lock()
            .table
            .grant_names(session, directory, as_of, self.now());
    }

    /// Like [`Leases::grant`], for the `replies` to prefetch requests. Removes from them whatever cannot be
    /// leased immediately.
    pub fn grant_prefetches(
        &self,
        call: &LeaseCall,
        replies: &mut Vec<Option<PrefetchReply>>,
        as_of: u64,
        offer: Option<WriteOffer>,
    ) -> LeaseGrant {
        let mut grant = self.grant_with(call, as_of, offer, |table, now| {
            let mut is_granted = |inode| table.grant_prefetch(call.session, inode, as_of, now);
            for reply in replies.iter_mut() {
                reply.take_if(|reply| !is_granted(reply.attributes().inode));
                if let Some(PrefetchReply::Listing(_, page)) = reply {
                    for entry in &mut page.entries {
                        entry
                            .attributes
                            .take_if(|attributes| !is_granted(attributes.inode));
                    }
                }
            }
            // A refused inode must not get its write lease.
            false
        });
        grant.covers = grant.lease_ms > 0;
        if !grant.covers {
            replies.clear();
        }
        grant
    }

    /// Whether `session` could get a write lease on `inode` before it changes it, and no other session uses
    /// `directory`.
    pub fn may_write_ahead(&self, session: SessionId, inode: InodeNumber, directory: InodeNumber) -> bool {
        let now = self.now();
        let table = &self.state.lock().table;
        table.may_write_ahead(session, inode, now) && !table.is_used_by_others(directory, session, now)
    }

    /// See [`LeaseTable::revealed_through`].
    pub fn revealed_through(&self) -> u64 {
        self.state.lock().table.revealed_through()
    }

    /// Sends the recalls of [`LeaseTable::ask_to_yield`], and waits briefly for the readers that can respond
    /// in time.
    pub async fn ask_to_yield(&self, session: SessionId, inodes: &[ChangedInode], index: u64) {
        let mut awaited = Vec::new();
        {
            let state = &mut *self.state.lock();
            for (reader, recall) in state.table.ask_to_yield(session, inodes, index, self.now()) {
                let round_trip_us = state.round_trips.get(&reader).copied().unwrap_or(0);
                if Duration::from_micros(round_trip_us.into()) < YIELD_TIME_MAX {
                    awaited.push((reader, recall.number));
                }
                state.send(reader, recall);
            }
        }
        for (reader, number) in awaited {
            self.wait(|state| {
                state
                    .table
                    .awaits_yield(reader, number, YIELD_TIME_MAX, self.now())
            })
            .await;
        }
    }

    /// Builds the grant for a response. `cover` grants its read leases, and returns whether they cover all
    /// that the call concerns.
    fn grant_with(
        &self,
        call: &LeaseCall,
        as_of: u64,
        offer: Option<WriteOffer>,
        cover: impl FnOnce(&mut LeaseTable, Time) -> bool,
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
        let covers = has_lease && cover(&mut state.table, now);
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
            recalls_locks: true,
            ..LeaseGrant::default()
        };
        if has_lease && let Some(offer) = offer {
            offer.grant(&mut state.table, call.session, &mut grant, now);
        }
        grant
    }

    /// Waits until no other session has deferred changes to the inodes that a command of `session` affects.
    /// `concerned` computes those inodes, and is called again after each wait because committed changes can
    /// alter the set.
    pub async fn admit(&self, session: SessionId, concerned: impl Fn() -> ShownInodes) -> NeededInodes<'_> {
        let mut inodes = concerned();
        let mut needed = self.need(session, &inodes);
        loop {
            self.wait(|state| state.recall_writes(session, &inodes, self.now()))
                .await;
            let before = std::mem::replace(&mut inodes, concerned());
            if inodes == before {
                return needed;
            }
            // The earlier guard is dropped after this one exists, so that nothing is granted in between.
            needed = self.need(session, &inodes);
        }
    }

    /// Checks a response that shows the `shown` inodes at index `as_of`. Returns `None` if no other session
    /// has deferred changes to them, and no write lease has ended since `as_of`. Otherwise waits until those
    /// changes are committed, and the caller must repeat the query.
    pub async fn recall_writes(
        &self,
        session: SessionId,
        shown: &ShownInodes,
        as_of: u64,
    ) -> Option<NeededInodes<'_>> {
        let must_wait = |state: &mut State| state.recall_writes(session, shown, self.now());
        {
            let mut state = self.state.lock();
            if must_wait(&mut state).is_none() && !state.table.may_lack_names(as_of) {
                return None;
            }
        }
        let needed = self.need(session, shown);
        self.wait(must_wait).await;
        Some(needed)
    }

    /// Removes from a listing the attributes of inodes on which other sessions hold write leases, so that
    /// `ls` does not wait for mounts that work deeper in the tree. Returns whether any were removed.
    pub fn omit_written(&self, session: SessionId, page: &mut DirectoryPage) -> bool {
        let table = &self.state.lock().table;
        let entries = page.entries.iter_mut();
        let written =
            entries.filter(|entry| table.writer(entry.inode).is_some_and(|writer| writer != session));
        written.filter_map(|entry| entry.attributes.take()).count() > 0
    }

    /// Recalls all write leases, and does not wait for them.
    pub fn recall_all_writes(&self) {
        let mut state = self.state.lock();
        let mut recalls = Vec::new();
        state
            .table
            .recall_known_writes(SessionId(0), &ShownInodes::Any, self.now(), &mut recalls);
        state.send_all(recalls);
    }

    /// Keeps other sessions from getting write leases on `inodes`.
    pub fn need(&self, session: SessionId, inodes: &ShownInodes) -> NeededInodes<'_> {
        let inodes = match inodes {
            ShownInodes::These(inodes) => inodes.clone(),
            ShownInodes::Any => vec![ANY_DIRECTORY],
        };
        self.state.lock().table.begin_call(session, &inodes);
        NeededInodes {
            leases: self,
            session,
            inodes,
        }
    }

    /// Records that `session` uses these directories.
    pub fn note_use(&self, session: SessionId, directories: impl IntoIterator<Item = InodeNumber>) {
        let now = self.now();
        let mut state = self.state.lock();
        for directory in directories {
            state.table.note_use(session, directory, now);
        }
    }

    /// Removes from `wanted` the leases that `session` cannot get. Returns the remaining inodes that the log
    /// has not recorded yet.
    pub fn select_writes(&self, session: SessionId, wanted: &mut WantedWrites) -> Vec<InodeNumber> {
        if wanted.existing().next().is_none() {
            return Vec::new();
        }
        let now = self.now();
        let table = &self.state.lock().table;
        wanted
            .directories
            .retain(|inode| table.may_write_directory(session, *inode, now));
        wanted
            .files
            .retain(|inode| table.may_write_file(session, *inode, now));
        Vec::from_iter(wanted.existing().filter(|inode| table.writer(*inode).is_none()))
    }

    /// Records that a command may add `growth` to the quotas of these directories. Until the result is
    /// dropped, that space is not granted as a write-lease allowance.
    pub fn claim(&self, quotas: Vec<InodeNumber>, growth: Allowance) -> impl Drop + Send + use<'_> {
        self.state.lock().table.begin_claim(&quotas, growth);
        DropGuard::new(quotas, move |quotas| {
            self.state.lock().table.end_claim(&quotas, growth)
        })
    }

    /// Recalls the write leases whose allowances exceed the remaining quota in `spaces`, without waiting.
    pub fn recall_uncovered(&self, spaces: impl Fn() -> Vec<QuotaSpace>) {
        self.state.lock().recall_uncovered(&spaces(), self.now());
    }

    /// Like [`Leases::recall_uncovered`], but waits until those leases have ended. It reads the `spaces` for
    /// each check, while the table is locked, because a claim or an allowance that has ended meanwhile has
    /// turned into usage.
    pub async fn wait_until_covered(&self, spaces: impl Fn() -> Vec<QuotaSpace>) {
        self.wait(|state| state.recall_uncovered(&spaces(), self.now()))
            .await;
    }

    /// Records that a put or a command of `session` is in progress.
    pub fn begin_work(&self, session: SessionId) -> Work<'_> {
        let is_holder = self.state.lock().table.begin_work(session);
        Work {
            holder: is_holder.then_some((self, session)),
            has_succeeded: false,
        }
    }

    /// Returns the session that has the write lease on `inode`.
    pub fn writer(&self, inode: InodeNumber) -> Option<SessionId> {
        self.state.lock().table.writer(inode)
    }

    /// Returns the inodes on which any session has a write lease.
    pub fn written_inodes(&self) -> Vec<InodeNumber> {
        self.state.lock().table.written_inodes().collect()
    }

    /// Returns the sessions that have write leases.
    pub fn writers(&self) -> Vec<SessionId> {
        let table = &self.state.lock().table;
        let holders = table.write_holders().map(|(session, _)| session);
        Vec::from_iter(holders.filter(|session| table.has_write_leases(*session)))
    }

    /// Adds `step` to each holder's silence, asks holders to return idle leases, and drops the leases of
    /// ended sessions. Returns the remaining holders and how long each has been silent.
    pub fn pass_time(
        &self,
        step: Duration,
        has_ended: impl Fn(SessionId) -> bool,
    ) -> Vec<(SessionId, Duration)> {
        let mut state = self.state.lock();
        let recalls = state.table.pass_time(step, self.now());
        state.send_all(recalls);
        let mut holders = Vec::from_iter(state.table.write_holders());
        for (session, _) in holders.extract_if(.., |(session, _)| has_ended(*session)) {
            state.table.end_writes(session);
            self.returned.notify_waiters();
        }
        holders.retain(|(session, _)| state.table.has_write_leases(*session));
        holders
    }

    /// Returns what a call needs that affects whole trees: `inodes`, and all write leases except those of
    /// unaffected sessions.
    pub fn needed_for_trees(
        &self,
        inodes: &[InodeNumber],
        is_unaffected: impl Fn(SessionId) -> bool,
    ) -> ShownInodes {
        let mut writers = self.writers();
        writers.retain(|session| !is_unaffected(*session));
        let mut needed = [&[ANY_DIRECTORY], inodes].concat();
        let table = &self.state.lock().table;
        needed.extend(writers.into_iter().flat_map(|session| table.writes_of(session)));
        needed.sort_unstable();
        needed.dedup();
        ShownInodes::These(needed)
    }

    /// Ends the write leases of `session`, whose eviction has been applied as of log index `as_of`.
    pub fn evict(&self, session: SessionId, as_of: u64) {
        {
            let mut state = self.state.lock();
            if let Some(recall) = state.table.evict(session, as_of, self.now()) {
                state.send(session, recall);
            }
        }
        self.returned.notify_waiters();
    }

    /// See [`LeaseTable::trim_records`].
    pub fn trim_records(
        &self,
        recorded: &[RecordedLeases],
        as_of: u64,
    ) -> BTreeMap<SessionId, Vec<InodeNumber>> {
        self.state.lock().table.trim_records(recorded, as_of)
    }
}

impl Observer for Leases {
    /// Recalls the leases that an entry invalidates.
    fn changed(&self, index: u64, by: Option<SessionId>, inodes: &[ChangedInode], touched: &[Attributes]) {
        let state = &mut *self.state.lock();
        let by = by.unwrap_or(SessionId(0));
        let now = self.now();
        let round_trip = |session| state.round_trips.get(&session).copied().unwrap_or(0);
        let is_near = |partner| {
            let own = round_trip(by);
            let other = round_trip(partner);
            own.max(other) < own.min(other).saturating_mul(QUERIES_PER_FILE)
        };
        let directories = inodes.iter().filter(|changed| !changed.names.is_empty());
        let updates = Vec::from_iter(directories.filter_map(|changed| {
            let partner = state.table.take_turn(changed.inode, index, by, is_near, now)?;
            Some((
                partner,
                touched.iter().find(|after| after.inode == changed.inode)?,
            ))
        }));
        for (session, recall) in state.table.changed(index, by, inodes, now) {
            let own = updates.iter().filter(|(partner, _)| *partner == session);
            state.send_updating(session, recall, own.map(|(_, after)| (*after).clone()).collect());
        }
    }

    /// Notifies the sessions. A session that misses a notice learns of the change when it, or a session
    /// waiting for it, polls.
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
    /// Asks the connected sessions and the holders of write leases to commit. Returns them, each with the
    /// number of its request.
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
                self.committing.insert((session, number));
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
        self.send_updating(session, recall, Vec::new());
    }

    fn send_updating(&mut self, session: SessionId, recall: Recall, updated: Vec<Attributes>) {
        self.recalls += 1;
        self.tell(session, Notice::Recall(recall, updated));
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

    /// Recalls other sessions' write leases on the `needed` inodes. Returns when to check again, or `None` if
    /// no such leases remain.
    fn recall_writes(&mut self, session: SessionId, needed: &ShownInodes, now: Time) -> Option<Time> {
        let mut recalls = Vec::new();
        let until = self.table.recall_writes(session, needed, now, &mut recalls);
        self.send_all(recalls);
        until
    }

    fn recall_uncovered(&mut self, spaces: &[QuotaSpace], now: Time) -> Option<Time> {
        let mut recalls = Vec::new();
        let must_wait = self.table.recall_uncovered(spaces, now, &mut recalls);
        self.send_all(recalls);
        must_wait.then_some(now + OPTIONS.length)
    }
}

/// The write leases that a response grants if they are available.
#[derive(Debug)]
pub struct WriteOffer {
    /// The inodes, each with the index of the log entry that has just recorded it, and with its quotas, the
    /// innermost first.
    pub inodes: Vec<(InodeNumber, Option<u64>, Vec<QuotaSpace>)>,
    /// The index of the state from which the quotas were read.
    pub as_of: u64,
    /// See [`quorumfs_proto::lease::Tenure`].
    pub evictions: u64,
    /// Whether the session may defer appends.
    pub defers_appends: bool,
    /// The settings of the cluster.
    pub settings: ClusterSettings,
    /// See [`quorumfs_proto::lease::WriteTerms::level`].
    pub level: u32,
    /// See [`quorumfs_proto::lease::WriteTerms::team`].
    pub team: Option<u32>,
}

impl WriteOffer {
    fn grant(self, table: &mut LeaseTable, session: SessionId, grant: &mut LeaseGrant, now: Time) {
        for (inode, recorded_at, spaces) in self.inodes {
            // A new file is leased even if its directory is not.
            let is_covered = grant.covers || table.is_leased_by(session, inode, now);
            if is_covered
                && table.grant_write(session, inode, grant.as_of, recorded_at, &spaces, self.as_of, now)
            {
                grant.writes.push(inode.0);
                grant
                    .write_quotas
                    .push(spaces.first().map_or(0, |space| space.directory.0));
            }
        }
        let allowance = table.allowance(session);
        grant.allowance_bytes = allowance.bytes;
        grant.allowance_inodes = allowance.inodes;
        grant.evictions = self.evictions;
        grant.defers_appends = self.defers_appends;
        grant.settings = self.settings.into();
        grant.level = self.level;
        grant.team = self.team;
        grant.defers_rewrites = self.settings.is_on(Setting::DeferRewrites);
        grant.next_recall = table.next_recall();
    }
}

/// A guard that keeps other sessions from getting write leases on the inodes that a running call needs.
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

/// A guard for a running put or command. Its sender does not count as silent while the guard exists.
pub struct Work<'a> {
    /// `None` if the sender is not a holder of write leases.
    holder: Option<(&'a Leases, SessionId)>,
    /// Whether the request counts as progress by its sender.
    pub has_succeeded: bool,
}

impl Drop for Work<'_> {
    fn drop(&mut self) {
        if let Some((leases, session)) = self.holder {
            leases.state.lock().table.end_work(session, self.has_succeeded);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn waiting_command_sees_quota_shrink() {
        let leases = Leases::default();
        let holder = SessionId(1);
        let directory = InodeNumber(2);
        let growth = Allowance {
            bytes: 100,
            inodes: 0,
        };
        let left = Cell::new(Allowance::MAX.with(growth, u64::saturating_add));
        let spaces = || {
            vec![QuotaSpace {
                directory,
                left: left.get(),
            }]
        };
        {
            let table = &mut leases.state.lock().table;
            table.inherit_writes(holder, &[directory]);
            table.inherit_allowance(holder, &spaces(), leases.now());
        }
        let first = leases.claim(vec![directory], growth);
        assert!(leases.wait_until_covered(spaces).now_or_never().is_some());
        let _second = leases.claim(vec![directory], growth);
        let mut waiting = Box::pin(leases.wait_until_covered(spaces));
        assert!((&mut waiting).now_or_never().is_none());

        // The first command commits, which leaves room only for the holder's allowance.
        left.set(Allowance::MAX);
        drop(first);
        leases.returned.notify_waiters();
        assert!(waiting.now_or_never().is_none());
    }
}
