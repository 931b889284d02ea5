//! Write leases: the right of one session to defer its changes of a directory or a file.
//!
//! The session's applications get their responses immediately, and the cluster learns of the changes within a
//! second. Before any other session is told about the inode, or changes it, the lease is recalled, and the
//! holder commits its changes.
//!
//! Invariants:
//! - A session gets a write lease on an inode only while no other session has a lease on it, has yet to
//!   acknowledge a recall of it, or has a call in progress that needs it. The holder's cached state of the
//!   inode is therefore current.
//! - A lease is granted only after the log has recorded it, so that it outlasts this leader.
//! - A call of another session that needs the inode is executed after the lease has ended. A query is
//!   repeated after that.
//! - A lease ends only when it is returned, or when its holder is evicted or ends. It does not expire with
//!   the read leases of its holder.
//!
//! # Holders
//!
//! The leader recalls idle leases, and measures silence so that unresponsive holders can be evicted.
//!
//! Each lease is checked every [`super::LeaseOptions::idle_check`], so a healthy holder is never silent for
//! long. A holder that cannot respond yet, because it has much to commit over a slow link, shows progress
//! with each put and command.
//!
//! The caller advances the time only while this leader has a quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use quorumfs_proto::lease::{Recall, RecallScope};
use quorumfs_proto::limits::WRITE_LEASES_MAX;
use quorumfs_proto::{InodeNumber, SessionId};
use smallvec::SmallVec;

use super::{LeaseTable, OpenRecall, QuotaSpace, is_valid};
use crate::shown::ShownInodes;
use crate::{Map, Time};

/// A wildcard in the list of inodes that a call needs. A command that removes a tree or sets a quota uses it,
/// because the affected inodes are not known in advance.
pub const ANY_DIRECTORY: InodeNumber = InodeNumber(0);

#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "comparable", derive(PartialEq, Eq, Hash))]
pub(super) struct Writes {
    /// The holder of each lease.
    owners: Map<InodeNumber, SessionId>,
    /// The sessions that have leases or open recalls of them.
    holders: Map<SessionId, Holder>,
    /// The applied index when a write lease last ended. An earlier state may lack names that have since been
    /// committed.
    ended_at: u64,
    /// Records up to this index may have been removed from the log's state, so they justify no new lease.
    trimmed_through: u64,
    /// For each inode, the session of every call in progress that needs it.
    needed: Map<InodeNumber, SmallVec<SessionId, 1>>,
}

#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "comparable", derive(PartialEq, Eq, Hash))]
struct Holder {
    leases: Map<InodeNumber, Write>,
    open: BTreeMap<u64, OpenRecall>,
    /// Whether all its leases were recalled. It gets no new ones until it has returned them.
    is_draining: bool,
    /// Time since the holder last made progress, counted only while the leader has a quorum.
    silent_for: Duration,
    /// The holder's commands and puts in progress. Time spent on them does not count as silence.
    in_flight: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Write {
    /// The number of the next recall when the lease was last granted.
    before_recall: u64,
    /// When the leader next checks whether the holder still uses the lease.
    check_at: Time,
    /// The number of the open recall.
    recall: Option<u64>,
}

impl Writes {
    /// Ends all leases; calls in progress stay.
    pub(super) fn begin_term(&mut self, through: u64) {
        self.owners.clear();
        self.holders.clear();
        self.trimmed_through = through;
    }

    /// Returns the session that has the lease on `inode`.
    pub(super) fn holder(&self, inode: InodeNumber) -> Option<SessionId> {
        self.owners.get(&inode).copied()
    }

    pub(super) fn open_recalls(&self, session: SessionId) -> impl Iterator<Item = &OpenRecall> {
        let holder = self.holders.get(&session);
        holder.into_iter().flat_map(|holder| holder.open.values())
    }

    /// Records that leases have ended after the entry `through` was applied.
    pub(super) fn ended(&mut self, through: u64) {
        self.ended_at = through;
    }

    pub(super) fn is_needed_by_others(&self, inode: InodeNumber, session: SessionId) -> bool {
        let needs = |inode| self.needed.get(&inode);
        let others = |sessions: &SmallVec<SessionId, 1>| sessions.iter().any(|other| *other != session);
        [inode, ANY_DIRECTORY].into_iter().filter_map(needs).any(others)
    }
}

impl LeaseTable {
    /// Records that a call of `session` needs `inodes`, until [`LeaseTable::end_call`]: no other session gets
    /// a write lease on them meanwhile.
    pub fn begin_call(&mut self, session: SessionId, inodes: &[InodeNumber]) {
        for inode in inodes {
            self.writes.needed.entry(*inode).or_default().push(session);
        }
    }

    /// The counterpart of [`LeaseTable::begin_call`].
    pub fn end_call(&mut self, session: SessionId, inodes: &[InodeNumber]) {
        for inode in inodes {
            let Some(sessions) = self.writes.needed.get_mut(inode) else {
                continue;
            };
            if let Some(at) = sessions.iter().position(|other| *other == session) {
                sessions.swap_remove(at);
            }
            if sessions.is_empty() {
                self.writes.needed.remove(inode);
            }
        }
    }

    /// Returns the session that has the write lease on `inode`.
    pub fn writer(&self, inode: InodeNumber) -> Option<SessionId> {
        self.writes.holder(inode)
    }

    /// Whether `session` could be granted a write lease on a file after a command that changes it. Read
    /// leases are ignored, because that command recalls them. Only a lease that could be granted is worth
    /// recording in the log.
    pub fn may_write_file(&self, session: SessionId, inode: InodeNumber, now: Time) -> bool {
        let has_room = self.writes.holders.get(&session).is_none_or(|holder| {
            let is_recalled = holder
                .leases
                .get(&inode)
                .is_some_and(|write| write.recall.is_some());
            !holder.is_draining && !is_recalled && holder.leases.len() < WRITE_LEASES_MAX
        });
        has_room
            && self.writer(inode).is_none_or(|holder| holder == session)
            && self.writes.owners.len() < self.options.grants_max
            && !self.writes.is_needed_by_others(inode, session)
            && !self.contention.is_contended(&self.options, inode, now)
    }

    /// Like [`LeaseTable::may_write_file`], for a directory. Other sessions must not have it in use either.
    pub fn may_write_directory(&self, session: SessionId, inode: InodeNumber, now: Time) -> bool {
        self.may_write_file(session, inode, now)
            && !self.is_leased_by_others(session, inode, now)
            && !self.sharing.is_used_by_others(inode, session, now)
    }

    /// Whether `session` has a read lease on `inode`.
    pub fn is_leased_by(&self, session: SessionId, inode: InodeNumber, now: Time) -> bool {
        self.readers(inode, now).any(|reader| reader == session)
    }

    fn is_leased_by_others(&self, session: SessionId, inode: InodeNumber, now: Time) -> bool {
        self.readers(inode, now).any(|reader| reader != session)
    }

    /// Returns the sessions that have a valid read lease on `inode`.
    pub(super) fn readers(&self, inode: InodeNumber, now: Time) -> impl Iterator<Item = SessionId> {
        let grants = self.grants.get(&inode).into_iter().flatten();
        let valid = grants.filter(move |grant| is_valid(&self.sessions, grant, now));
        valid.map(|grant| grant.session)
    }

    /// Grants `session` a write lease on `inode` if possible, and returns whether it did. The same response
    /// gives it the inode's state at index `as_of`, and a read lease.
    ///
    /// `recorded_at` is the index of the log entry that has recorded the lease; without one, only a lease
    /// that the session holds already is granted again. `quota_spaces` are the quotas that count the inode,
    /// with the index of the state that they show.
    #[expect(
        clippy::too_many_arguments,
        reason = "the table reads no state, so it is given every fact"
    )]
    pub fn grant_write(
        &mut self,
        session: SessionId,
        inode: InodeNumber,
        as_of: u64,
        recorded_at: Option<u64>,
        quota_spaces: &[QuotaSpace],
        quotas_as_of: u64,
        now: Time,
    ) -> bool {
        let is_recorded = self.writer(inode) == Some(session)
            || recorded_at.is_some_and(|index| index > self.writes.trimmed_through);
        let may_grant = is_recorded
            && !self.end_if_expired(session, now)
            && self.may_write_file(session, inode, now)
            && !self.is_leased_by_others(session, inode, now)
            && !self.pending.contains_key(&inode)
            && self.changes.is_current(inode, as_of);
        if !may_grant || !self.reserves.reserve(session, quota_spaces, quotas_as_of) {
            return false;
        }
        self.add_write(session, inode, now + self.options.idle_check);
        true
    }

    /// Takes over write leases that earlier leaders have recorded, oldest record first. Must follow
    /// [`LeaseTable::begin_term`].
    pub fn inherit_writes(&mut self, session: SessionId, inodes: &[InodeNumber]) {
        for inode in inodes {
            if let Some(earlier) = self.writer(*inode) {
                self.remove_writes(earlier, &[*inode]);
            }
            self.add_write(session, *inode, Time::ZERO);
        }
    }

    fn add_write(&mut self, session: SessionId, inode: InodeNumber, check_at: Time) {
        let write = Write {
            before_recall: self.next_recall,
            check_at,
            recall: None,
        };
        let earlier = self.writes.owners.insert(inode, session);
        debug_assert!(
            earlier.is_none_or(|earlier| earlier == session),
            "{inode} has two writers"
        );
        let holder = self.writes.holders.entry(session).or_default();
        holder.leases.insert(inode, write);
    }

    /// Ends the write leases of `session` on `inodes`. Its allowances end with its last lease.
    fn remove_writes(&mut self, session: SessionId, inodes: &[InodeNumber]) {
        let Some(holder) = self.writes.holders.get_mut(&session) else {
            return;
        };
        for inode in inodes
            .iter()
            .filter(|inode| holder.leases.remove(inode).is_some())
        {
            let owner = self.writes.owners.remove(inode);
            debug_assert_eq!(owner, Some(session), "the writer of {inode}");
            self.writes.ended_at = self.through;
        }
        if holder.leases.is_empty() {
            self.reserves.release(|other| other == session);
            if holder.open.is_empty() {
                self.writes.holders.remove(&session);
            }
        }
    }

    /// If the recall `number` concerns write leases, records that `session` has acknowledged it and has also
    /// given up `released`.
    pub(super) fn writes_returned(&mut self, session: SessionId, number: u64, released: &[InodeNumber]) {
        let Some(holder) = self.writes.holders.get_mut(&session) else {
            return;
        };
        let Some(open) = holder.open.remove(&number) else {
            return;
        };
        holder.silent_for = Duration::ZERO;
        let recalled = match &open.recall.scope {
            RecallScope::Writes(inodes) => &inodes[..],
            _ => &[],
        };
        // A lease granted after the recall is not affected.
        let has_ended = |inode: &&InodeNumber| {
            holder.leases.get(inode).is_some_and(|write| match write.recall {
                Some(recall) => recall == number,
                None => write.before_recall <= number,
            })
        };
        let ended = Vec::from_iter(recalled.iter().chain(released).filter(has_ended).copied());
        self.remove_writes(session, &ended);
    }

    /// Whether the state at index `as_of` may lack names that were deferred when it was read and have since
    /// been committed. Call this after [`LeaseTable::recall_writes`].
    pub fn may_lack_names(&self, as_of: u64) -> bool {
        as_of < self.writes.ended_at
    }

    /// Returns the number of the next recall, which a response with write leases carries.
    pub fn next_recall(&self) -> u64 {
        self.next_recall
    }

    /// Returns a recall that makes `session` commit its deferred changes but keep its leases. If the session
    /// holds write leases, the recall stays open until it is acknowledged.
    pub fn request_to_commit(&mut self, session: SessionId, now: Time) -> Recall {
        let scope = RecallScope::Writes(Vec::new());
        if self.has_write_leases(session) {
            self.open_write_recall(session, scope, now)
        } else {
            self.new_recall(scope)
        }
    }

    /// Like [`LeaseTable::request_to_commit`], but the table neither repeats the request nor waits for it.
    pub fn unrecorded_request_to_commit(&mut self) -> Recall {
        self.new_recall(RecallScope::Writes(Vec::new()))
    }

    /// Returns the inodes on which any session has a write lease.
    pub fn written_inodes(&self) -> impl Iterator<Item = InodeNumber> {
        self.writes.owners.keys().copied()
    }

    /// Whether `session` still holds write leases and has not yet acknowledged the commit request with this
    /// number.
    pub fn owes_commit(&self, session: SessionId, number: u64) -> bool {
        let holder = self.writes.holders.get(&session);
        holder.is_some_and(|holder| !holder.leases.is_empty() && holder.open.contains_key(&number))
    }

    fn new_recall(&mut self, scope: RecallScope) -> Recall {
        self.next_recall += 1;
        Recall {
            number: self.next_recall - 1,
            index: self.through,
            scope,
        }
    }

    /// Creates a recall of write leases of `session` that stays open until it is acknowledged.
    fn open_write_recall(&mut self, session: SessionId, scope: RecallScope, now: Time) -> Recall {
        let recall = self.new_recall(scope);
        let holder = self.writes.holders.entry(session).or_default();
        if let RecallScope::Writes(inodes) = &recall.scope {
            for inode in inodes {
                holder
                    .leases
                    .entry(*inode)
                    .and_modify(|write| write.recall = Some(recall.number));
            }
        }
        let open = OpenRecall {
            recall: recall.clone(),
            since: now,
        };
        holder.open.insert(recall.number, open);
        recall
    }

    /// Recalls the write leases of other sessions on the inodes that a call of `session` needs; adds the
    /// recalls to send to `recalls`. Returns when to check again unless a lease is returned sooner, or `None`
    /// if no lease is in the way.
    ///
    /// A leader of an earlier version did not record its write leases, so the call also waits for the leases
    /// of earlier leaders.
    pub fn recall_writes(
        &mut self,
        session: SessionId,
        needed: &ShownInodes,
        now: Time,
        recalls: &mut Vec<(SessionId, Recall)>,
    ) -> Option<Time> {
        if matches!(needed, ShownInodes::These(inodes) if inodes.is_empty()) {
            return None;
        }
        let inherited = self.wait_for_inherited(session, now);
        inherited.or(self.recall_known_writes(session, needed, now, recalls))
    }

    /// Like [`LeaseTable::recall_writes`], without the wait for the leases of earlier leaders.
    pub fn recall_known_writes(
        &mut self,
        session: SessionId,
        needed: &ShownInodes,
        now: Time,
        recalls: &mut Vec<(SessionId, Recall)>,
    ) -> Option<Time> {
        if self.writes.owners.is_empty() {
            return None;
        }
        let of_other = |inode: &InodeNumber| {
            let holder = self.writer(*inode).filter(|holder| *holder != session)?;
            Some((holder, *inode))
        };
        let concerned: Vec<(SessionId, InodeNumber)> = match needed {
            ShownInodes::Any => self.writes.owners.keys().filter_map(of_other).collect(),
            ShownInodes::These(inodes) => inodes.iter().filter_map(of_other).collect(),
        };
        let mut opened: BTreeMap<SessionId, Vec<InodeNumber>> = BTreeMap::new();
        for (holder, inode) in &concerned {
            if self.writes.holders[holder].leases[inode].recall.is_none() {
                opened.entry(*holder).or_default().push(*inode);
            }
        }
        // A call that needs whole trees does not show that their inodes are shared.
        let is_use = matches!(needed, ShownInodes::These(inodes) if inodes.first() != Some(&ANY_DIRECTORY));
        for (holder, inodes) in opened {
            if is_use {
                for inode in &inodes {
                    self.contention.count_recall(&self.options, *inode, session, now);
                    self.note_use(session, *inode, now);
                }
            }
            recalls.push((
                holder,
                self.open_write_recall(holder, RecallScope::Writes(inodes), now),
            ));
        }
        (!concerned.is_empty()).then(|| now + self.options.length)
    }

    /// Returns the sessions that have write leases or open recalls of them, each with the length of its
    /// silence.
    pub fn write_holders(&self) -> impl Iterator<Item = (SessionId, Duration)> {
        let holders = self.writes.holders.iter();
        holders.map(|(session, holder)| (*session, holder.silent_for))
    }

    /// Whether `session` has write leases.
    pub fn has_write_leases(&self, session: SessionId) -> bool {
        let holder = self.writes.holders.get(&session);
        holder.is_some_and(|holder| !holder.leases.is_empty())
    }

    /// Records that the cluster has begun to work on a put or a command of `session`. Returns whether the
    /// session is a holder. The caller must call [`LeaseTable::end_work`] later if, and only if, it is.
    pub fn begin_work(&mut self, session: SessionId) -> bool {
        let holder = self.writes.holders.get_mut(&session);
        holder.map(|holder| holder.in_flight += 1).is_some()
    }

    /// The counterpart of [`LeaseTable::begin_work`]. Failed work does not count as progress: a holder that
    /// cannot commit for lack of space must not block the others forever.
    pub fn end_work(&mut self, session: SessionId, has_succeeded: bool) {
        if let Some(holder) = self.writes.holders.get_mut(&session) {
            holder.in_flight = holder.in_flight.saturating_sub(1);
            if has_succeeded {
                holder.silent_for = Duration::ZERO;
            }
        }
    }

    /// Adds `step` to the silence of each holder that has no put or command in progress. Returns the recalls
    /// to send: checks for idle leases, and repeats of recalls that have been open for the length of a read
    /// lease, because a notice may be dropped.
    pub fn pass_time(&mut self, step: Duration, now: Time) -> Vec<(SessionId, Recall)> {
        if cfg!(debug_assertions) {
            self.check_writes(now);
        }
        self.sharing.expire(now);
        let mut recalls = Vec::new();
        let mut checks = Vec::new();
        for (session, holder) in &mut self.writes.holders {
            if holder.in_flight == 0 {
                holder.silent_for += step;
            }
            for open in holder.open.values_mut() {
                if open.since + self.options.length <= now {
                    open.since = now;
                    recalls.push((*session, open.recall.clone()));
                }
            }
            // Committing open files may have to wait for another holder. Meanwhile, responses to idle checks
            // show that this holder is alive.
            let mut scopes = holder.open.values().map(|open| &open.recall.scope);
            let may_ask = scopes.all(|scope| matches!(scope, RecallScope::Writes(none) if none.is_empty()));
            if !may_ask {
                continue;
            }
            let mut due = Vec::new();
            for (inode, write) in &mut holder.leases {
                if write.check_at <= now {
                    write.check_at = now + self.options.idle_check;
                    due.push(*inode);
                }
            }
            checks.extend((!due.is_empty()).then_some((*session, due)));
        }
        for (session, due) in checks {
            recalls.push((
                session,
                self.open_write_recall(session, RecallScope::IdleWrites(due), now),
            ));
        }
        recalls
    }

    /// Checks that write leases are exclusive, and that none waits for a recall that has ended.
    fn check_writes(&self, now: Time) {
        for (inode, session) in &self.writes.owners {
            let holder = &self.writes.holders[session];
            let recall = holder.leases[inode].recall;
            assert!(
                recall.is_none_or(|number| holder.open.contains_key(&number)),
                "the write lease on {inode} has outlasted its recall"
            );
            assert!(
                !self.is_leased_by_others(*session, *inode, now),
                "{inode} has a reader beside its writer"
            );
        }
    }

    /// Recalls all write leases of `session`, unless that was done before. It gets no new ones until it has
    /// acknowledged the recall.
    pub(super) fn recall_holder(&mut self, session: SessionId, now: Time) -> Option<Recall> {
        let holder = self.writes.holders.get_mut(&session)?;
        holder.is_draining = true;
        let leases = holder.leases.iter().filter(|(_, write)| write.recall.is_none());
        let inodes = Vec::from_iter(leases.map(|(inode, _)| *inode));
        (!inodes.is_empty()).then(|| self.open_write_recall(session, RecallScope::Writes(inodes), now))
    }

    /// Ends the write leases of `session`, whose eviction is in the state at the index `as_of`. Returns a
    /// recall of them, which tells a holder that is still running to stop deferring.
    pub fn evict(&mut self, session: SessionId, as_of: u64, now: Time) -> Option<Recall> {
        self.writes.trimmed_through = self.writes.trimmed_through.max(as_of);
        let recall = self.recall_holder(session, now);
        self.remove_writes(session, &self.writes_of(session));
        recall
    }

    /// Ends the write leases of a session that has ended.
    pub fn end_writes(&mut self, session: SessionId) {
        self.remove_writes(session, &self.writes_of(session));
        self.writes.holders.remove(&session);
    }

    /// Compares the leases `recorded` at index `as_of` with those still held. Returns each session whose
    /// record includes returned leases, with the leases that its record must keep.
    pub fn trim_records(
        &mut self,
        recorded: &[(SessionId, Vec<InodeNumber>)],
        as_of: u64,
    ) -> BTreeMap<SessionId, Vec<InodeNumber>> {
        let mut kept = BTreeMap::new();
        for (session, inodes) in recorded {
            if inodes.iter().any(|inode| self.writer(*inode) != Some(*session)) {
                kept.entry(*session).or_insert_with(|| self.writes_of(*session));
                self.writes.trimmed_through = self.writes.trimmed_through.max(as_of);
            }
        }
        kept
    }

    /// Returns the inodes on which `session` has a write lease.
    pub fn writes_of(&self, session: SessionId) -> Vec<InodeNumber> {
        let holder = self.writes.holders.get(&session);
        Vec::from_iter(
            holder
                .into_iter()
                .flat_map(|holder| holder.leases.keys().copied()),
        )
    }
}
