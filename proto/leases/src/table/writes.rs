//! Write leases: the right of one session to hold back its changes of a directory or a file.
//!
//! Its programs get their answers at once, and the cluster learns of the changes within a second. Before any other session is
//! answered about the inode, or changes it, the lease is recalled, and the holder commits them.
//!
//! Invariants:
//! - A session gets a write lease on an inode only while no other session has a lease on it, has yet to answer a recall
//!   of it, or has a call in progress that needs it. Then what the holder knows of it is true.
//! - A call of another session that needs the inode is executed after the lease was returned or has lapsed. A
//!   question is asked again after that.
//! - A write lease lapses with all leases of its session.

use quorumfs_proto::lease::{Recall, RecallScope};
use quorumfs_proto::{InodeNumber, SessionId};
use smallvec::SmallVec;

use super::{Grant, LeaseTable, count_recall, is_contended, is_valid};
use crate::shown::ShownInodes;
use crate::{Map, Time};

/// Stands for all directories in a list of needed ones: a command that moves or removes directories by name concerns
/// those that have the names when it is applied.
pub const ANY_DIRECTORY: InodeNumber = InodeNumber(0);

/// See the module documentation.
#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "comparable", derive(PartialEq, Eq, Hash))]
pub(super) struct Writes {
    leases: Map<InodeNumber, Write>,
    /// Index of the last entry when a lease ended last. An earlier state may lack names that nobody holds back any more.
    ended_at: u64,
    /// What the calls in progress need, once for each call.
    needed: Map<InodeNumber, SmallVec<[SessionId; 1]>>,
}

#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "comparable", derive(PartialEq, Eq, Hash))]
struct Write {
    grant: Grant,
    /// The number of the open recall.
    recall: Option<u64>,
}

impl Writes {
    /// Ends all leases; calls in progress stay.
    pub(super) fn begin_term(&mut self) {
        self.leases.clear();
    }

    /// Returns the session that has, or had, the lease on `inode`.
    pub(super) fn holder(&self, inode: InodeNumber) -> Option<SessionId> {
        self.leases.get(&inode).map(|write| write.grant.session)
    }

    /// Notes that leases have ended after the entry `through` was applied.
    pub(super) fn ended(&mut self, through: u64) {
        self.ended_at = through;
    }

    /// Ends the leases that are void; the last applied entry is `through`.
    pub(super) fn retain(&mut self, is_valid: impl Fn(&Grant) -> bool, through: u64) {
        let before = self.leases.len();
        self.leases.retain(|_, write| is_valid(&write.grant));
        if self.leases.len() < before {
            self.ended(through);
        }
    }

    /// Notes that `session` has answered the recall `number` of the inodes `recalled`, and has given up the leases on `released` as well.
    /// The last applied entry is `through`.
    pub(super) fn returned(
        &mut self,
        session: SessionId,
        (number, recalled): (u64, &[InodeNumber]),
        released: &[InodeNumber],
        through: u64,
    ) {
        self.ended(through);
        for inode in recalled {
            if self
                .leases
                .get(inode)
                .is_some_and(|write| write.recall == Some(number))
            {
                self.leases.remove(inode);
            }
        }
        for inode in released {
            let given_up = |write: &Write| {
                // What was granted after the recall is not meant.
                write.grant.session == session
                    && write.grant.before_recall <= number
                    && write.recall.is_none()
            };
            if self.leases.get(inode).is_some_and(given_up) {
                self.leases.remove(inode);
            }
        }
    }

    fn is_needed_by_others(&self, inode: InodeNumber, session: SessionId) -> bool {
        let needs = |inode| self.needed.get(&inode);
        let others = |sessions: &SmallVec<[SessionId; 1]>| sessions.iter().any(|other| *other != session);
        [inode, ANY_DIRECTORY].into_iter().filter_map(needs).any(others)
    }
}

impl LeaseTable {
    /// Notes that a call of `session` needs `inodes`, until [`LeaseTable::end_call`]: no other session gets a write lease
    /// on them meanwhile.
    pub fn begin_call(&mut self, session: SessionId, inodes: &[InodeNumber]) {
        for inode in inodes {
            self.writes.needed.entry(*inode).or_default().push(session);
        }
    }

    /// Ends what [`LeaseTable::begin_call`] has noted.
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

    /// Whether any session has a write lease.
    pub fn has_writes(&self) -> bool {
        !self.writes.leases.is_empty()
    }

    /// Grants `session` a write lease on `inode`, whose state at the index `as_of` it gets together with a lease.
    pub fn grant_write(&mut self, session: SessionId, inode: InodeNumber, as_of: u64, now: Time) -> bool {
        if self.end_if_lapsed(session, now) {
            return false;
        }
        let sessions = &self.sessions;
        let is_other = |grant: &Grant| grant.session != session && is_valid(sessions, grant, now);
        let is_shared = self
            .grants
            .get(&inode)
            .is_some_and(|grants| grants.iter().any(is_other));
        let is_written = self
            .writes
            .leases
            .get(&inode)
            .is_some_and(|write| write.recall.is_some() || is_other(&write.grant));
        if is_shared
            || is_written
            || self.pending.contains_key(&inode)
            || !self.changes.is_current(inode, as_of)
            || self.writes.is_needed_by_others(inode, session)
            || self.writes.leases.len() >= self.options.grants_max
            || is_contended(&self.options, &self.contention, inode, now)
        {
            return false;
        }
        let Some(holder) = sessions.get(&session) else {
            return false;
        };
        let grant = Grant {
            session,
            epoch: holder.epoch,
            before_recall: self.next_recall,
        };
        let before = self.writes.leases.insert(inode, Write { grant, recall: None });
        if before.is_some_and(|before| before.grant.session != session) {
            self.writes.ended(self.through);
        }
        true
    }

    /// Whether the state at the index `as_of` may lack names that were held back when it was read, although nobody holds
    /// them back any more. Must be asked after [`LeaseTable::recall_writes`].
    pub fn may_lack_names(&self, as_of: u64) -> bool {
        as_of < self.writes.ended_at
    }

    /// Whether `session` may still commit changes that it held back under a write lease of an earlier leader: that waits for
    /// nobody, because no other session had a lease on these inodes.
    pub fn has_inherited(&self, session: SessionId, now: Time) -> bool {
        self.inherited.get(&session).is_some_and(|until| *until > now)
    }

    /// Returns the number of the next recall, which an answer with write leases carries.
    pub fn next_recall(&self) -> u64 {
        self.next_recall
    }

    /// Returns a recall that takes no lease back, and has a session commit all that it holds back. No call waits for it here.
    pub fn request_to_commit(&mut self) -> Recall {
        self.next_recall += 1;
        Recall {
            number: self.next_recall - 1,
            index: self.through,
            scope: RecallScope::Writes(Vec::new()),
        }
    }

    /// Recalls the write leases of other sessions on what a call of `session` needs; adds the recalls to send to
    /// `recalls`. Returns the time at which to ask again, if nothing is returned before; `None` if there are none (any
    /// more).
    pub fn recall_writes(
        &mut self,
        session: SessionId,
        needed: &ShownInodes,
        now: Time,
        recalls: &mut Vec<(SessionId, Recall)>,
    ) -> Option<Time> {
        let concerned: SmallVec<[InodeNumber; 4]> = match needed {
            ShownInodes::Any => self.writes.leases.keys().copied().collect(),
            ShownInodes::These(inodes) if inodes.is_empty() => return None,
            ShownInodes::These(inodes) => inodes.iter().copied().collect(),
        };
        let inherited = self.wait_for_inherited(session, now);
        if inherited.is_some() || self.writes.leases.is_empty() {
            return inherited;
        }
        let mut until = None;
        let mut opened: Vec<(SessionId, Vec<InodeNumber>)> = Vec::new();
        for inode in concerned {
            let Some(write) = self.writes.leases.get(&inode).copied() else {
                continue;
            };
            let holder = write.grant.session;
            if holder == session {
                continue;
            }
            if !is_valid(&self.sessions, &write.grant, now) {
                self.writes.leases.remove(&inode);
                self.writes.ended(self.through);
                continue;
            }
            until = until.max(self.sessions.get(&holder).map(|holder| holder.until));
            if write.recall.is_none() {
                count_recall(&self.options, &mut self.contention, inode, now);
                match opened.iter_mut().find(|(other, _)| *other == holder) {
                    Some((_, inodes)) => inodes.push(inode),
                    None => opened.push((holder, vec![inode])),
                }
            }
        }
        for (holder, inodes) in opened {
            let Some(known) = self.sessions.get_mut(&holder) else {
                continue;
            };
            let number = self.next_recall;
            self.next_recall += 1;
            for inode in &inodes {
                if let Some(write) = self.writes.leases.get_mut(inode) {
                    write.recall = Some(number);
                }
            }
            let scope = RecallScope::Writes(inodes);
            recalls.push((holder, known.open(number, self.through, scope, now)));
        }
        until
    }
}
