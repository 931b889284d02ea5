//! Monitors the holders of write leases: recalls idle leases, and measures silence so that unresponsive holders can be evicted.
//!
//! Each lease is checked every [`super::LeaseOptions::idle_check`], so a healthy holder is never silent for long. A holder that
//! cannot respond yet, because it has much to commit over a slow link, shows progress with each put and command.
//!
//! The caller advances the time only while this leader has a quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use quorumfs_proto::lease::{Recall, RecallScope};
use quorumfs_proto::{InodeNumber, SessionId};

use super::LeaseTable;
use crate::Time;

impl LeaseTable {
    /// Returns the sessions that have write leases or open recalls of them, each with the length of its silence.
    pub fn write_holders(&self) -> impl Iterator<Item = (SessionId, Duration)> {
        let holders = self.writes.holders.iter();
        holders.map(|(session, holder)| (*session, holder.silent_for))
    }

    /// Whether `session` has write leases.
    pub fn has_write_leases(&self, session: SessionId) -> bool {
        let holder = self.writes.holders.get(&session);
        holder.is_some_and(|holder| !holder.leases.is_empty())
    }

    /// Records that the cluster has begun to work on a put or a command of `session`. Returns whether the session is a holder. The
    /// caller must call [`LeaseTable::end_work`] later if, and only if, it is.
    pub fn begin_work(&mut self, session: SessionId) -> bool {
        let holder = self.writes.holders.get_mut(&session);
        holder.map(|holder| holder.in_flight += 1).is_some()
    }

    /// The counterpart of [`LeaseTable::begin_work`]. Failed work does not count as progress: a holder that cannot commit for
    /// lack of space must not block the others forever.
    pub fn end_work(&mut self, session: SessionId, has_succeeded: bool) {
        if let Some(holder) = self.writes.holders.get_mut(&session) {
            holder.in_flight = holder.in_flight.saturating_sub(1);
            if has_succeeded {
                holder.silent_for = Duration::ZERO;
            }
        }
    }

    /// Adds `step` to the silence of each holder that has no put or command in progress. Returns the recalls to send: checks for
    /// idle leases, and repeats of recalls that have been open for the length of a read lease, because a notice may be dropped.
    pub fn pass_time(&mut self, step: Duration, now: Time) -> Vec<(SessionId, Recall)> {
        self.sharing.expire(now);
        let (mut recalls, mut checks) = (Vec::new(), Vec::new());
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
            // Committing open files may have to wait for another holder. Meanwhile, responses to idle checks show that this
            // holder is alive.
            let mut scopes = holder.open.values().map(|open| &open.recall.scope);
            let may_ask = scopes.all(|scope| matches!(scope, RecallScope::Writes(none) if none.is_empty()));
            let mut due = Vec::new();
            for (inode, write) in holder.leases.iter_mut().filter(|_| may_ask) {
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

    /// Recalls all write leases of `session`, unless that was done before. It gets no new ones until it has acknowledged the
    /// recall.
    pub(super) fn recall_holder(&mut self, session: SessionId, now: Time) -> Option<Recall> {
        let holder = self.writes.holders.get_mut(&session)?;
        holder.is_draining = true;
        let leases = holder.leases.iter().filter(|(_, write)| write.recall.is_none());
        let inodes = Vec::from_iter(leases.map(|(inode, _)| *inode));
        (!inodes.is_empty()).then(|| self.open_write_recall(session, RecallScope::Writes(inodes), now))
    }

    /// Ends the write leases of `session`, whose eviction is in the state at the index `as_of`. Returns a recall of them, which tells
    /// a holder that is still running to stop deferring.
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

    /// Compares the leases `recorded` at index `as_of` with those still held. Returns each session whose record includes returned
    /// leases, with the leases that its record must keep.
    pub fn trim_records(
        &mut self,
        recorded: &[(SessionId, Vec<InodeNumber>)],
        as_of: u64,
    ) -> BTreeMap<SessionId, Vec<InodeNumber>> {
        let mut kept = BTreeMap::new();
        for (session, inodes) in recorded {
            if inodes
                .iter()
                .any(|inode| self.writes.holder(*inode) != Some(*session))
            {
                kept.entry(*session).or_insert_with(|| self.writes_of(*session));
                self.writes.trimmed_through = self.writes.trimmed_through.max(as_of);
            }
        }
        kept
    }

    fn writes_of(&self, session: SessionId) -> Vec<InodeNumber> {
        let holder = self.writes.holders.get(&session);
        Vec::from_iter(
            holder
                .into_iter()
                .flat_map(|holder| holder.leases.keys().copied()),
        )
    }
}
