//! Leases on inodes that a session only expects to need, and the read leases that yield to them.
//!
//! A session that requests write leases ahead asks the readers to *yield*, with one recall for each reader
//! instead of one for each file.
//!
//! Invariants:
//! - A prefetch never recalls a write lease, and never counts as a use.
//! - A read lease lasts until its holder has acknowledged that it yields. Nothing has changed, so only the
//!   batch waits for that, and a change in the meantime recalls the lease as usual.
//! - The leader does not see reads from a cache, so it asks once. A holder that keeps the inode or comes back
//!   for it is not asked again.

use std::collections::BTreeMap;
use std::time::Duration;

use quorumfs_proto::lease::{ChangedInode, Recall, RecallScope};
use quorumfs_proto::{InodeNumber, SessionId};

use super::{LeaseTable, Need, is_valid};
use crate::Time;

/// Whether a read lease yields to a batch of write leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum YieldState {
    /// Nothing shows that the holder still uses the inode.
    Spare,
    /// Only a change recalls the lease: its holder has been asked before, or got it while another session
    /// needed the inode.
    Firm,
    /// The lease has ended. This record lasts until the inode changes, to recognize a holder that comes back
    /// before `until_s`.
    Yielded { until_s: u32 },
}

impl YieldState {
    /// Whole seconds fit into the padding of a grant.
    pub(super) fn yielded(until: Time) -> YieldState {
        YieldState::Yielded {
            until_s: until.as_secs().try_into().unwrap_or(u32::MAX),
        }
    }

    pub(super) fn has_yielded(self) -> bool {
        matches!(self, YieldState::Yielded { .. })
    }

    /// Whether a lease that is granted again after this one is firm.
    pub(super) fn shows_use(self, is_prefetch: bool, now: Time) -> bool {
        match self {
            YieldState::Spare => false,
            YieldState::Firm => true,
            YieldState::Yielded { until_s } => !is_prefetch && now.as_secs() < until_s.into(),
        }
    }
}

impl LeaseTable {
    /// Grants a read lease for a prefetch, if the state of `inode` at index `as_of` may be revealed without
    /// waiting.
    pub fn grant_prefetch(&mut self, session: SessionId, inode: InodeNumber, as_of: u64, now: Time) -> bool {
        let inode = inode.leased_as();
        self.wait_for_inherited(session, now).is_none()
            && self
                .pending
                .get(&inode)
                .into_iter()
                .flatten()
                .all(|pending| pending.session == session)
            && !self.writes.is_needed_by_others(inode, session)
            && self.add_grants(session, &[inode], as_of, Need::Prefetch, now)
    }

    /// Whether `session` could get a write lease on `inode` before it changes it, once the other readers have
    /// yielded.
    pub fn may_write_ahead(&self, session: SessionId, inode: InodeNumber, now: Time) -> bool {
        let mut grants = self.grants.get(&inode).into_iter().flatten();
        self.may_write_file(session, inode, now)
            && !self.sharing.is_used_by_others(inode, session, now)
            && grants.all(|grant| {
                grant.session == session
                    || grant.yield_state == YieldState::Spare
                    || !is_valid(&self.sessions, grant, now)
            })
    }

    /// Asks the other sessions to give up their read leases on `inodes`, as if the entry at `index` had
    /// changed those. Returns one recall for each holder. A session keeps a directory that it has used.
    ///
    /// A call of `session` must have needed the inodes since before that entry was proposed, which makes all
    /// later leases firm. The replies with the others show an earlier index, so a client does not cache one
    /// that arrives after the recall.
    pub fn ask_to_yield(
        &mut self,
        session: SessionId,
        inodes: &[ChangedInode],
        index: u64,
        now: Time,
    ) -> Vec<(SessionId, Recall)> {
        let mut asked: BTreeMap<SessionId, Vec<ChangedInode>> = BTreeMap::new();
        for wanted in inodes {
            if !self.may_write_ahead(session, wanted.inode, now) {
                continue;
            }
            for grant in self.grants.get_mut(&wanted.inode).into_iter().flatten() {
                if grant.session != session && is_valid(&self.sessions, grant, now) {
                    grant.yield_state = YieldState::Firm;
                    asked.entry(grant.session).or_default().push(wanted.clone());
                }
            }
        }
        let recalls = asked.into_iter().filter_map(|(reader, inodes)| {
            let holder = self.sessions.get_mut(&reader)?;
            let number = self.next_recall;
            self.next_recall += 1;
            Some((
                reader,
                holder.open(number, index, RecallScope::Inodes(inodes), now),
            ))
        });
        recalls.collect()
    }

    /// Returns until when a batch should wait for `reader` to acknowledge the recall `number`, if at all. The
    /// `patience` counts from the oldest open recall of that session, so a silent one delays only one batch.
    pub fn awaits_yield(
        &self,
        reader: SessionId,
        number: u64,
        patience: Duration,
        now: Time,
    ) -> Option<Time> {
        let holder = self.sessions.get(&reader)?;
        let until = holder.until.min(holder.open.values().next()?.since + patience);
        (holder.open.contains_key(&number) && now < until).then_some(until)
    }
}
