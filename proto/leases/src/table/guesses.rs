//! Leases on inodes that a session only expects to need.
//!
//! Invariants: a guess never recalls a write lease, and never counts as a use. A read lease that came from a guess yields to a session
//! that requests write leases ahead, so a prefetching reader costs a writer one recall for a batch and not one for each file.

use std::collections::BTreeMap;

use quorumfs_proto::lease::{ChangedInode, Recall};
use quorumfs_proto::{InodeNumber, SessionId};

use super::{LeaseTable, is_valid};
use crate::Time;

impl LeaseTable {
    /// Grants a read lease for a guess, if the state of `inode` at index `as_of` may be revealed without waiting.
    pub fn grant_guess(&mut self, session: SessionId, inode: InodeNumber, as_of: u64, now: Time) -> bool {
        let inode = inode.leased_as();
        self.wait_for_inherited(session, now).is_none()
            && self
                .pending
                .get(&inode)
                .into_iter()
                .flatten()
                .all(|pending| pending.session == session)
            && !self.writes.is_needed_by_others(inode, session)
            && self.add_grants(session, &[inode], as_of, true, now)
    }

    /// Whether `session` could get a write lease on `inode` before it changes it, once the guesses of other sessions are recalled.
    pub fn may_write_ahead(&self, session: SessionId, inode: InodeNumber, now: Time) -> bool {
        let mut grants = self.grants.get(&inode).into_iter().flatten();
        self.may_write_file(session, inode, now)
            && !self.sharing.is_used_by_others(inode, session, now)
            && grants.all(|grant| {
                grant.session == session || grant.is_guess || !is_valid(&self.sessions, grant, now)
            })
    }

    /// Recalls the read leases that other sessions have on `inodes` from guesses, as if the entry at `index` had changed those inodes.
    /// A session keeps a directory that it has used.
    ///
    /// A call of `session` must have needed the inodes since before that entry was proposed. All replies with these leases then show
    /// an earlier index, so a client does not cache one that arrives after the recall.
    pub fn recall_guesses(
        &mut self,
        session: SessionId,
        inodes: &[ChangedInode],
        index: u64,
        now: Time,
    ) -> Vec<(SessionId, Recall)> {
        let mut recalled = BTreeMap::new();
        for wanted in inodes {
            if self.may_write_ahead(session, wanted.inode, now) {
                self.recall_inode(session, wanted, now, &mut recalled);
            }
        }
        self.open_recalls_of(recalled, index, session, now)
    }
}
