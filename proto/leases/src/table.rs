//! The leases that the leader has granted, and the recalls that have not been acknowledged yet.
//!
//! A node keeps one table. While it does not lead, the table only records changes.
//!
//! Invariants:
//! - A lease is granted for a state only if every later change of the inode is announced to its holder,
//!   unless the holder made the change itself. So the state shows the last change, or the session has held
//!   the lease since.
//! - While a recall is open, no other session gets a response that shows the change.
//! - While a session has a write lease on an inode, no other session has a lease on it ([`writes`]).
//! - The deadline of a session is extended only while none of its recalls has been open for the length of a
//!   lease. So a recall ends after twice that time at the latest.
//! - Memory is bounded by [`LeaseOptions::grants_max`], and by the number of commands in progress for
//!   recalls.

use std::collections::BTreeMap;
use std::time::Duration;

use quorumfs_proto::lease::{ChangedInode, OtherNames, Recall, RecallScope};
use quorumfs_proto::{InodeNumber, SessionId};
use smallvec::SmallVec;

use crate::changes::RecentChanges;
use crate::shown::ShownInodes;
use crate::{Map, Time};
use contention::Contention;
use prefetch::YieldState;
use reserves::Reserves;
use sharing::Sharing;
use writes::Writes;

/// Bounds of a [`LeaseTable`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LeaseOptions {
    /// The length of a lease.
    pub length: Duration,
    /// Maximum number of leases of all sessions together; about 72 bytes each.
    pub grants_max: usize,
    /// Maximum number of remembered changes. It should exceed the number that are applied while one response
    /// is pending.
    pub changes_max: usize,
    /// An inode that is recalled this many times within [`LeaseOptions::contended_for`] gets no new leases
    /// for that duration, except through [`LeaseTable::grant_names`].
    pub contended_recalls: u32,
    /// See [`LeaseOptions::contended_recalls`].
    pub contended_for: Duration,
    /// For this time after another session has used a directory, no write lease is granted on it. An isolated
    /// use counts only for [`LeaseOptions::idle_check`].
    pub shared_for: Duration,
    /// The interval at which the leader checks whether a holder still uses a write lease.
    pub idle_check: Duration,
}

/// A session's lease on one inode. Void if its epoch is older than [`Session::valid_from`], or if it has
/// yielded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Grant {
    session: SessionId,
    epoch: u64,
    /// The value of `next_recall` when the lease was last granted. Recalls with lower numbers predate this
    /// grant.
    before_recall: u64,
    /// The holder has been told of all changes after this index.
    held_since: u64,
    yield_state: YieldState,
}

/// Why a session gets a lease.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    /// A reply shows the inode.
    Reply,
    /// The session uses the entries of the directory.
    Names,
    /// The session only expects to need the inode.
    Prefetch,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Session {
    /// When all read leases of the session expire.
    until: Time,
    /// The epoch of new grants.
    epoch: u64,
    /// Grants of earlier epochs are void.
    valid_from: u64,
    /// Grants since `valid_from`, ended ones included.
    grants: usize,
    /// The number of grants that an open [`RecallScope::All`] covers.
    grants_recalled: usize,
    open: BTreeMap<u64, OpenRecall>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct OpenRecall {
    recall: Recall,
    since: Time,
}

impl Session {
    /// Creates a recall, which stays open until the session acknowledges it.
    fn open(&mut self, number: u64, index: u64, scope: RecallScope, now: Time) -> Recall {
        let recall = Recall { number, index, scope };
        let open = OpenRecall {
            recall: recall.clone(),
            since: now,
        };
        debug_assert!(
            self.open.keys().next_back() < Some(&number),
            "recall numbers go back"
        );
        self.open.insert(number, open);
        recall
    }
}

/// A recall that concerns an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Pending {
    session: SessionId,
    number: u64,
    index: u64,
    /// The session that made the change, if it changed names in the inode.
    names_changed_by: Option<SessionId>,
}

/// The leader's record of granted leases and open recalls.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "comparable", derive(PartialEq, Eq, Hash))]
pub struct LeaseTable {
    options: LeaseOptions,
    /// The term in which this node leads; 0 if it does not.
    term: u64,
    changes: RecentChanges,
    /// Index of the last entry that was applied.
    through: u64,
    revealed_through: u64,
    sessions: Map<SessionId, Session>,
    next_epoch: u64,
    /// Recalls are numbered across sessions and terms, so that a late response never counts for another
    /// recall.
    next_recall: u64,
    grants: Map<InodeNumber, SmallVec<Grant, 1>>,
    /// Number of grants, void ones included.
    grants_count: usize,
    /// When void grants were last removed.
    swept_at: Time,
    pending: Map<InodeNumber, SmallVec<Pending, 1>>,
    contention: Contention,
    writes: Writes,
    reserves: Reserves,
    sharing: Sharing,
    /// Sessions that may hold leases of an earlier leader, and until when.
    inherited: Map<SessionId, Time>,
}

impl LeaseTable {
    /// Creates an empty table of a node that does not lead.
    pub fn new(options: LeaseOptions) -> LeaseTable {
        LeaseTable {
            options,
            term: 0,
            changes: RecentChanges::new(options.changes_max, 0),
            through: 0,
            revealed_through: 0,
            sessions: Map::new(),
            next_epoch: 1,
            next_recall: 0,
            grants: Map::new(),
            grants_count: 0,
            swept_at: Time::ZERO,
            pending: Map::new(),
            contention: Contention::default(),
            writes: Writes::default(),
            reserves: Reserves::default(),
            sharing: Sharing::default(),
            inherited: Map::new(),
        }
    }

    /// Returns the term in which this node leads, as far as the table was told; 0 if it does not.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Returns the number of leases; some may have expired.
    pub fn grants_count(&self) -> usize {
        self.grants_count
    }

    /// Starts leading in `term`, or stops leading if `term` is 0. `living` lists the sessions that may hold
    /// leases from an earlier leader; `applied` is the index of the last applied entry.
    pub fn begin_term(
        &mut self,
        term: u64,
        living: impl Iterator<Item = SessionId>,
        applied: u64,
        now: Time,
    ) {
        self.check_grants_count();
        self.term = term;
        // A term has far fewer than 2^32 recalls, so the numbers of two terms never overlap.
        self.next_recall = term << 32;
        self.through = self.through.max(applied);
        self.changes = RecentChanges::new(self.options.changes_max, self.through);
        self.sessions.clear();
        self.grants.clear();
        self.grants_count = 0;
        self.pending.clear();
        self.contention = Contention::default();
        self.writes.begin_term(self.through);
        self.reserves.release(|_| true);
        let until = now + self.options.length;
        self.inherited = living.map(|session| (session, until)).collect();
    }

    /// Records the session's report of when its leases from earlier leaders expire. Returns whether that is
    /// sooner than assumed.
    pub fn report(&mut self, session: SessionId, expires_in: Duration, now: Time) -> bool {
        let Some(until) = self.inherited.get_mut(&session) else {
            return false;
        };
        let is_earlier = now + expires_in < *until;
        *until = (*until).min(now + expires_in);
        is_earlier
    }

    /// Ends all leases of a closed session, whose client no longer serves applications or acknowledges
    /// recalls.
    pub fn close(&mut self, session: SessionId, now: Time) {
        self.report(session, Duration::ZERO, now);
        if let Some(holder) = self.sessions.get_mut(&session) {
            holder.until = now;
        }
        self.end_writes(session);
        self.sharing.forget(session);
    }

    /// Extends the deadline of `session` for a completed call that arrived at `arrived`. Returns false if the
    /// session gets no lease.
    pub fn renew(&mut self, session: SessionId, arrived: Time, now: Time) -> bool {
        let until = arrived + self.options.length;
        if self.term == 0 || until <= now {
            return false;
        }
        if self.end_if_expired(session, now) {
            self.next_epoch += 1;
        }
        let epoch = self.next_epoch;
        let known = self.sessions.entry(session).or_insert_with(|| Session {
            until,
            epoch,
            valid_from: epoch,
            grants: 0,
            grants_recalled: 0,
            open: BTreeMap::new(),
        });
        let oldest = known.open.values().next();
        if oldest.is_some_and(|open| open.since + self.options.length <= now) {
            return false;
        }
        known.until = known.until.max(until);
        true
    }

    /// Returns the length of the lease to send with the response to a call that arrived at `arrived`, or zero
    /// for none.
    ///
    /// If the call was served without a quorum check, `unconfirmed_for` is the lease time that remained when
    /// it was sent, and the lease is not extended.
    pub fn lease_with_reply(
        &mut self,
        session: SessionId,
        arrived: Time,
        unconfirmed_for: Option<Duration>,
        now: Time,
    ) -> Duration {
        let until = self.sessions.get(&session).map_or(now, |holder| holder.until);
        match unconfirmed_for {
            Some(left) => left.min(until.saturating_sub(now)),
            None if self.renew(session, arrived, now) => self.options.length,
            None => Duration::ZERO,
        }
    }

    /// Grants `session` leases on `inodes`, for a response with the state at index `as_of`. Returns true if
    /// all were granted.
    pub fn grant(&mut self, session: SessionId, inodes: &[InodeNumber], as_of: u64, now: Time) -> bool {
        self.add_grants(session, inodes, as_of, Need::Reply, now)
    }

    /// Grants a lease on a `directory` whose entries `session` uses, even if it is contended. A recall takes
    /// only the changed names, so the lease still pays. A listing gets it before it is read, so that changes
    /// in the meantime do not cost it all other entries.
    pub fn grant_names(&mut self, session: SessionId, directory: InodeNumber, as_of: u64, now: Time) {
        self.add_grants(session, &[directory.leased_as()], as_of, Need::Names, now);
    }

    fn add_grants(
        &mut self,
        session: SessionId,
        inodes: &[InodeNumber],
        as_of: u64,
        need: Need,
        now: Time,
    ) -> bool {
        self.end_if_expired(session, now);
        if !self.has_room(session, inodes.len()) {
            if now < self.swept_at + self.options.length {
                return false;
            }
            self.drop_void_grants(now);
            if !self.has_room(session, inodes.len()) {
                return false;
            }
        }
        let Some(holder) = self.sessions.get_mut(&session) else {
            return false;
        };
        let grant = Grant {
            session,
            epoch: holder.epoch,
            before_recall: self.next_recall,
            held_since: as_of,
            yield_state: YieldState::Spare,
        };
        let mut all = true;
        let valid_from = holder.valid_from;
        for inode in inodes {
            let held = self.grants.get(inode).into_iter().flatten().find(|known| {
                known.session == session && known.epoch >= valid_from && !known.yield_state.has_yielded()
            });
            let held_since = held.map(|held| held.held_since);
            let uses_names = held.is_some() || need == Need::Names;
            if self
                .contention
                .denies_lease(&self.options, *inode, session, uses_names, now)
                || !(held_since.is_some_and(|since| since <= as_of) || self.changes.is_current(*inode, as_of))
                || self.writes.holder(*inode).is_some_and(|holder| holder != session)
            {
                all = false;
                continue;
            }
            let yield_state = if self.writes.is_needed_by_others(*inode, session) {
                YieldState::Firm
            } else {
                YieldState::Spare
            };
            let held_since = held_since.unwrap_or(as_of).min(as_of);
            let grant = Grant {
                yield_state,
                held_since,
                ..grant
            };
            let grants = self.grants.entry(*inode).or_default();
            match grants.iter_mut().find(|known| known.session == session) {
                Some(known) => {
                    let is_void = known.epoch < valid_from;
                    holder.grants += usize::from(is_void);
                    let shows_use = !is_void && known.yield_state.shows_use(need == Need::Prefetch, now);
                    let yield_state = if shows_use { YieldState::Firm } else { yield_state };
                    *known = Grant { yield_state, ..grant };
                }
                None => {
                    grants.push(grant);
                    self.grants_count += 1;
                    holder.grants += 1;
                }
            }
        }
        debug_assert!(self.grants_count <= self.options.grants_max);
        all
    }

    /// Returns a recall of all leases of `session` if it has nearly used up its share, unless such a recall
    /// is already open.
    pub fn recall_all_if_full(&mut self, session: SessionId, now: Time) -> Option<Recall> {
        let share = self.share_max();
        let holder = self.sessions.get_mut(&session)?;
        // Recall at three quarters of the share, so that leases can still be granted while the recall is in
        // flight.
        if holder.grants < share / 4 * 3 || holder.epoch != holder.valid_from {
            return None;
        }
        self.next_epoch += 1;
        holder.epoch = self.next_epoch;
        holder.grants_recalled = holder.grants;
        let number = self.next_recall;
        self.next_recall += 1;
        Some(holder.open(number, self.through, RecallScope::All, now))
    }

    /// Records that the session `by` changed inodes in the log entry at `index`, which is not visible yet.
    /// Returns the recalls to send.
    pub fn changed(
        &mut self,
        index: u64,
        by: SessionId,
        changes: &[ChangedInode],
        now: Time,
    ) -> Vec<(SessionId, Recall)> {
        self.through = self.through.max(index);
        for change in changes {
            self.changes.record(change.inode, index);
        }
        if self.term == 0 {
            return Vec::new();
        }
        let mut recalled: BTreeMap<SessionId, Vec<ChangedInode>> = BTreeMap::new();
        for change in changes {
            self.recall_inode(by, change, now, &mut recalled);
            self.contention.note_change(&self.options, change.inode, by, now);
        }
        let recalls = recalled.into_iter();
        recalls
            .filter_map(|(session, inodes)| {
                Some((session, self.open_recall(session, index, by, inodes, now)?))
            })
            .collect()
    }

    /// Adds the other holders of the changed inode to `recalled`.
    fn recall_inode(
        &mut self,
        by: SessionId,
        change: &ChangedInode,
        now: Time,
        recalled: &mut BTreeMap<SessionId, Vec<ChangedInode>>,
    ) {
        let Some(grants) = self.grants.get_mut(&change.inode) else {
            return;
        };
        let before = grants.len();
        grants.retain(|grant| is_valid(&self.sessions, grant, now));
        if grants.iter().any(|grant| grant.session != by) {
            self.contention.count_change(&self.options, change.inode, by, now);
            for grant in grants.iter().filter(|grant| grant.session != by) {
                recalled.entry(grant.session).or_default().push(change.clone());
            }
            // The holders of a directory keep their lease for its other names, and release it if they do not
            // use those.
            if change.other_names == OtherNames::Gone {
                grants.retain(|grant| grant.session == by);
            }
        }
        self.grants_count -= before - grants.len();
        if grants.is_empty() {
            self.grants.remove(&change.inode);
        }
    }

    fn open_recall(
        &mut self,
        session: SessionId,
        index: u64,
        by: SessionId,
        inodes: Vec<ChangedInode>,
        now: Time,
    ) -> Option<Recall> {
        let holder = self.sessions.get_mut(&session)?;
        let number = self.next_recall;
        self.next_recall += 1;
        for recalled in &inodes {
            self.pending.entry(recalled.inode).or_default().push(Pending {
                session,
                number,
                index,
                names_changed_by: (!recalled.names.is_empty()).then_some(by),
            });
        }
        Some(holder.open(number, index, RecallScope::Inodes(inodes), now))
    }

    /// Records that `session` has acknowledged a recall, and has also given up its leases on the directories
    /// in `released`.
    pub fn returned(&mut self, session: SessionId, number: u64, released: &[InodeNumber]) {
        self.writes_returned(session, number, released);
        let Some(holder) = self.sessions.get_mut(&session) else {
            return;
        };
        let Some(open) = holder.open.remove(&number) else {
            return;
        };
        match &open.recall.scope {
            RecallScope::All => {
                debug_assert!(holder.valid_from < holder.epoch, "no grant was recalled");
                holder.valid_from = holder.epoch;
                holder.grants -= holder.grants_recalled;
            }
            RecallScope::Inodes(inodes) => {
                for recalled in inodes {
                    remove_ended(&mut self.pending, recalled.inode, |pending| {
                        pending.session == session && pending.number == number
                    });
                    // A change ends the lease on a file at once, so only a request to yield leaves an older
                    // grant.
                    if recalled.other_names == OtherNames::Gone
                        && let Some(grants) = self.grants.get_mut(&recalled.inode)
                        && let Some(grant) = grants.iter_mut().find(|grant| grant.session == session)
                        && grant.before_recall <= number
                    {
                        grant.yield_state = YieldState::yielded(open.since + self.options.shared_for);
                    }
                }
                for inode in released {
                    // A lease granted after the recall is not affected.
                    self.grants_count -= remove_ended(&mut self.grants, *inode, |grant| {
                        grant.session == session && grant.before_recall <= number
                    });
                }
            }
            RecallScope::Writes(_) | RecallScope::IdleWrites(_) => {}
        }
    }

    /// Returns the recalls that `session` has not acknowledged, to be sent again on a new stream.
    pub fn open_recalls(&self, session: SessionId) -> Vec<Recall> {
        let holder = self.sessions.get(&session);
        let open = holder.into_iter().flat_map(|holder| holder.open.values());
        let open = open.chain(self.writes.open_recalls(session));
        open.map(|open| open.recall.clone()).collect()
    }

    /// Checks whether a response to `session`, which reveals `shown` at index `as_of`, must wait because
    /// another session may still serve an older state. If so, returns when to check again unless a lease is
    /// returned sooner.
    pub fn must_wait(
        &mut self,
        session: SessionId,
        shown: &ShownInodes,
        as_of: u64,
        now: Time,
    ) -> Option<Time> {
        let inherited = self.wait_for_inherited(session, now);
        if inherited.is_some() || self.pending.is_empty() {
            return inherited;
        }
        let awaited = |pending: &Pending| {
            debug_assert!(
                self.sessions
                    .get(&pending.session)
                    .is_some_and(|holder| holder.open.contains_key(&pending.number)),
                "{pending:?} has outlasted its recall"
            );
            (pending.session != session && pending.index <= as_of).then_some(pending.session)
        };
        let sessions: SmallVec<SessionId, 4> = match shown {
            ShownInodes::Any => self.pending.values().flatten().filter_map(awaited).collect(),
            ShownInodes::These(inodes) => inodes
                .iter()
                .filter_map(|inode| self.pending.get(inode))
                .flatten()
                .filter_map(awaited)
                .collect(),
        };
        let mut wait = None;
        for other in sessions {
            if !self.end_if_expired(other, now) {
                wait = wait.max(self.sessions.get(&other).map(|holder| holder.until));
            }
        }
        wait
    }

    /// Returns when the leases that earlier leaders granted to other sessions expire.
    fn wait_for_inherited(&mut self, session: SessionId, now: Time) -> Option<Time> {
        if self.inherited.is_empty() {
            return None;
        }
        let before = self.inherited.len();
        self.inherited.retain(|_, until| *until > now);
        if self.inherited.len() < before {
            self.writes.ended(self.through);
        }
        let others = self.inherited.iter().filter(|(other, _)| **other != session);
        others.map(|(_, until)| *until).max()
    }

    /// Ends the leases and recalls of `session` if its deadline has passed. Returns false if its lease is
    /// still valid.
    fn end_if_expired(&mut self, session: SessionId, now: Time) -> bool {
        if self
            .sessions
            .get(&session)
            .is_some_and(|holder| holder.until > now)
        {
            return false;
        }
        if let Some(expired) = self.sessions.remove(&session) {
            let open = expired.open.values().flat_map(|open| match &open.recall.scope {
                RecallScope::Inodes(inodes) => inodes,
                _ => &[][..],
            });
            for recalled in open {
                remove_ended(&mut self.pending, recalled.inode, |pending| {
                    pending.session == session
                });
            }
        }
        true
    }

    /// Whether `session` may get `more` additional leases.
    fn has_room(&self, session: SessionId, more: usize) -> bool {
        let held = self.sessions.get(&session).map_or(0, |holder| holder.grants);
        held + more <= self.share_max() && self.grants_count + more <= self.options.grants_max
    }

    /// Returns the maximum number of leases per session: an equal share, but at most a quarter of the total.
    fn share_max(&self) -> usize {
        self.options.grants_max / self.sessions.len().max(4)
    }

    /// A wrong count lasts, so it is checked only before it is reset.
    fn check_grants_count(&self) {
        debug_assert_eq!(
            self.grants_count,
            self.grants.values().map(SmallVec::len).sum::<usize>()
        );
    }

    fn drop_void_grants(&mut self, now: Time) {
        self.check_grants_count();
        self.swept_at = now;
        let expired: Vec<SessionId> = self.sessions.keys().copied().collect();
        for session in expired {
            self.end_if_expired(session, now);
        }
        let mut left = 0;
        self.grants.retain(|_, grants| {
            grants.retain(|grant| is_valid(&self.sessions, grant, now));
            left += grants.len();
            !grants.is_empty()
        });
        self.grants_count = left;
    }
}

fn is_valid(sessions: &Map<SessionId, Session>, grant: &Grant, now: Time) -> bool {
    let holder = sessions.get(&grant.session);
    !grant.yield_state.has_yielded()
        && holder.is_some_and(|holder| grant.epoch >= holder.valid_from && holder.until > now)
}

/// Removes the items of `inode` that have ended, and its entry with the last of them. Returns how many were
/// removed.
fn remove_ended<T>(
    map: &mut Map<InodeNumber, SmallVec<T, 1>>,
    inode: InodeNumber,
    has_ended: impl Fn(&T) -> bool,
) -> usize {
    let Some(items) = map.get_mut(&inode) else {
        return 0;
    };
    let before = items.len();
    items.retain(|item| !has_ended(item));
    let removed = before - items.len();
    if items.is_empty() {
        map.remove(&inode);
    }
    removed
}

mod contention;
mod prefetch;
mod reserves;
mod sharing;
mod writes;

pub use reserves::QuotaSpace;
pub use writes::ANY_DIRECTORY;

#[cfg(test)]
mod tests;
