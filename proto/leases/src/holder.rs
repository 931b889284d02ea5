//! A client's view of its session's lease: how long it may serve from its cache.
//!
//! The lease is counted from when the request was sent, so it expires on the client before it does on the
//! leader. Cached state is valid until the lease expires. A lease that begins after an expiry, or comes from
//! another leader, gets a new number.
//!
//! Invariant: if [`SessionLease::held`] returns the same number twice, the lease was held continuously in
//! between, from one leader.

use std::collections::BTreeSet;
use std::time::Duration;

use quorumfs_proto::InodeNumber;
use quorumfs_proto::lease::{WriteLease, WriteTerms};
use quorumfs_proto::limits::WRITE_LEASES_MAX;

use crate::{Map, Time};

/// A lease is shortened by one twentieth, to allow for clock drift between the client and the leader.
const DRIFT_DIVISOR: u32 = 20;

/// The read lease of one session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SessionLease {
    /// When the session began, or gave up its lease; responses to earlier requests grant it nothing.
    began: Time,
    /// The term of the leader that granted the lease.
    term: u64,
    until: Time,
    number: u64,
    /// When the last of the leases with earlier numbers expires.
    earlier_until: Time,
}

impl SessionLease {
    /// Gives up all leases at `now`. Also called when a new session starts.
    pub fn begin(&mut self, now: Time) {
        self.earlier_until = self.earlier_until.max(self.until);
        self.began = now;
        self.until = Time::ZERO;
    }

    /// Records that the state which [`SessionLease::begin`] gave up at `given_up` is no longer in use.
    pub fn forgotten(&mut self, given_up: Time) {
        if self.began == given_up {
            self.earlier_until = Time::ZERO;
        }
    }

    /// Records a lease of `length` from the leader of `term`, for a request sent at `sent_at` whose response
    /// arrived at `now`. Returns the lease number, or `None` if the grant is stale. The response must then
    /// not be cached, because the leader may already consider the session's leases expired.
    pub fn granted(&mut self, sent_at: Time, length: Duration, term: u64, now: Time) -> Option<u64> {
        let until = sent_at + (length - length / DRIFT_DIVISOR);
        if sent_at < self.began || until <= now || term < self.term {
            return None;
        }
        // It is not enough that the lease was held when the request was sent: it may have expired before the
        // response.
        if self.until > now && term == self.term {
            self.until = self.until.max(until);
        } else {
            self.earlier_until = self.earlier_until.max(self.until);
            self.number += 1;
            self.term = term;
            self.until = until;
        }
        Some(self.number)
    }

    /// Returns the remaining time of the lease and its number; `None` if it is not held.
    pub fn held(&self, now: Time) -> Option<(Duration, u64)> {
        (self.until > now).then(|| (self.until - now, self.number))
    }

    /// Returns the term of the leader that granted the current lease; 0 if none is held.
    pub fn term(&self, now: Time) -> u64 {
        if self.until > now { self.term } else { 0 }
    }

    /// Returns the time until all of this client's leases have expired.
    pub fn expires_in(&self, now: Time) -> Duration {
        self.until.max(self.earlier_until).saturating_sub(now)
    }

    /// Returns the time until all leases before the current one have expired.
    pub fn earlier_expires_in(&self, now: Time) -> Duration {
        self.earlier_until.saturating_sub(now)
    }
}

/// A write lease that was not used for this time is returned when the leader checks for idle leases.
const IDLE: Duration = Duration::from_millis(600);
/// The same for a directory whose siblings are in use. It is limited because the lease blocks other mounts if
/// its holder vanishes.
const IDLE_IN_BUSY_TREE: Duration = Duration::from_secs(10);

/// The write leases of a session: the inodes whose changes it may defer. The leader bounds their number.
///
/// A write lease can be used only while the session still holds the read lease that it came with. So a mount
/// that has lost contact stops deferring long before it can be evicted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "comparable", derive(Hash))]
pub struct WriteLeases {
    /// The number of the session's lease under which they were granted.
    lease: u64,
    /// Each lease, with the time of its last use.
    inodes: Map<InodeNumber, (WriteLease, Time)>,
    terms: Option<WriteTerms>,
    /// A grant that is older than the last recall is void: the two may arrive in any order.
    next_recall_min: u64,
}

impl WriteLeases {
    /// Records the write leases that came with the read lease numbered `lease`.
    pub fn granted(
        &mut self,
        lease: u64,
        granted: &[WriteLease],
        mut terms: WriteTerms,
        next_recall: u64,
        now: Time,
    ) {
        if granted.is_empty() || next_recall < self.next_recall_min || lease < self.lease {
            return;
        }
        match self.terms {
            // Responses may overtake each other, so the allowance grows only when no earlier lease is left.
            Some(before)
                if lease == self.lease && before.tenure == terms.tenure && !self.inodes.is_empty() =>
            {
                terms.allowance = terms.allowance.with(before.allowance, u64::min);
            }
            _ => self.inodes.clear(),
        }
        self.lease = lease;
        self.terms = Some(terms);
        let granted = granted.iter().map(|write| (write.inode, (*write, now)));
        self.inodes.extend(granted);
    }

    /// Returns the terms of the last grant.
    pub fn terms(&self) -> Option<WriteTerms> {
        self.terms
    }

    /// Returns the write lease on `inode`, if the session may defer changes of it while it holds the lease
    /// with this number.
    pub fn use_for(&mut self, lease: u64, inode: InodeNumber, now: Time) -> Option<WriteLease> {
        if lease != self.lease {
            return None;
        }
        let (write, used) = self.inodes.get_mut(&inode)?;
        *used = now;
        Some(*write)
    }

    /// Gives up the leases on `inodes`, which the recall `number` names.
    pub fn recalled(&mut self, number: u64, inodes: &[InodeNumber]) {
        self.next_recall_min = self.next_recall_min.max(number + 1);
        for inode in inodes {
            self.inodes.remove(inode);
        }
    }

    /// Returns `inodes` without the directories that have a sibling in use, because an application that
    /// spreads its files over them will soon be back. `parents` pairs directories with their parents.
    pub fn without_busy_trees(
        &self,
        inodes: &[InodeNumber],
        parents: &[(InodeNumber, InodeNumber)],
        now: Time,
    ) -> Vec<InodeNumber> {
        let used_within = |time: Duration| {
            parents.iter().filter(move |(inode, parent)| {
                inode != parent && self.inodes.get(inode).is_some_and(|(_, used)| now < *used + time)
            })
        };
        let busy = BTreeSet::from_iter(used_within(IDLE).map(|(_, parent)| parent));
        let kept = used_within(IDLE_IN_BUSY_TREE).filter(|(_, parent)| busy.contains(parent));
        // Leaves room for the leases that are really in use.
        if self.inodes.len() >= WRITE_LEASES_MAX / 4 {
            return inodes.to_vec();
        }
        let kept = BTreeSet::from_iter(kept.map(|(inode, _)| inode));
        inodes
            .iter()
            .filter(|inode| !kept.contains(inode))
            .copied()
            .collect()
    }

    /// Gives up those of `inodes` that are not in use, in response to the recall `number`, and returns these
    /// inodes.
    pub fn give_up_idle(&mut self, number: u64, inodes: &[InodeNumber], now: Time) -> Vec<InodeNumber> {
        let is_idle =
            |inode: &&InodeNumber| self.inodes.get(inode).is_none_or(|(_, used)| now >= *used + IDLE);
        let idle = Vec::from_iter(inodes.iter().filter(is_idle).copied());
        if !idle.is_empty() {
            self.recalled(number, &idle);
        }
        idle
    }

    /// Whether no write lease is left.
    pub fn is_empty(&self) -> bool {
        self.inodes.is_empty()
    }

    /// Gives up all write leases.
    pub fn clear(&mut self) {
        self.inodes.clear();
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::SessionId;
    use quorumfs_proto::lease::{Allowance, Tenure};

    use super::*;

    fn at(seconds: u64) -> Time {
        Duration::from_secs(seconds)
    }

    #[test]
    fn an_expired_lease_gets_a_new_number() {
        let mut lease = SessionLease::default();
        assert_eq!(lease.held(at(0)), None);
        lease.granted(at(0), at(60), 1, at(1));
        let (left, first) = lease.held(at(1)).unwrap();
        assert_eq!(left, at(56), "from the sending, and less than what was granted");
        lease.granted(at(30), at(60), 1, at(31));
        assert_eq!(
            lease.held(at(80)).unwrap().1,
            first,
            "renewed in time it is the same"
        );
        assert_eq!(lease.held(at(87)), None);
        lease.granted(at(88), at(60), 1, at(89));
        assert_eq!(lease.held(at(90)).unwrap().1, first + 1);
    }

    fn grant(writes: &mut WriteLeases, inodes: &[u64], bytes: u64, next_recall: u64, now: Time) {
        let lease = |inode: &u64| WriteLease {
            inode: InodeNumber(*inode),
            quota: None,
        };
        let terms = WriteTerms {
            tenure: Tenure {
                session: SessionId(1),
                evictions: 0,
            },
            allowance: Allowance { bytes, inodes: 9 },
            defers_appends: false,
            settings: Default::default(),
            level: 0,
            team: None,
        };
        let granted = Vec::from_iter(inodes.iter().map(lease));
        writes.granted(1, &granted, terms, next_recall, now);
    }

    #[test]
    fn a_write_lease_ends_with_its_recall_whichever_arrives_first() {
        let one = InodeNumber(1);
        let mut writes = WriteLeases::default();
        grant(&mut writes, &[1, 2], 100, 10, at(0));
        assert!(writes.use_for(1, one, at(1)).is_some());
        assert_eq!(
            writes.use_for(2, one, at(1)),
            None,
            "granted under an earlier lease"
        );
        writes.recalled(10, &[one]);
        assert_eq!(writes.use_for(1, one, at(1)), None);
        grant(&mut writes, &[1], 100, 10, at(1));
        assert_eq!(
            writes.use_for(1, one, at(1)),
            None,
            "that was granted before the recall"
        );
        grant(&mut writes, &[1], 100, 11, at(1));
        assert!(writes.use_for(1, one, at(1)).is_some());
    }

    #[test]
    fn idle_and_unknown_write_leases_are_returned() {
        let [used, idle, unknown] = [1, 2, 3].map(InodeNumber);
        let mut writes = WriteLeases::default();
        grant(&mut writes, &[1, 2], 100, 10, at(0));
        writes.use_for(1, used, at(1));
        assert_eq!(
            writes.give_up_idle(10, &[used, idle, unknown], at(1)),
            [idle, unknown]
        );
        assert_eq!(writes.use_for(1, idle, at(1)), None);
        assert!(writes.use_for(1, used, at(1)).is_some());
    }

    #[test]
    fn the_allowance_grows_only_after_all_leases_were_returned() {
        let mut writes = WriteLeases::default();
        let bytes = |writes: &WriteLeases| writes.terms().unwrap().allowance.bytes;
        grant(&mut writes, &[1], 100, 10, at(0));
        grant(&mut writes, &[2], 500, 10, at(0));
        assert_eq!(bytes(&writes), 100);
        writes.recalled(10, &[InodeNumber(1), InodeNumber(2)]);
        grant(&mut writes, &[2], 500, 11, at(0));
        assert_eq!(bytes(&writes), 500);
    }

    #[test]
    fn a_gap_between_sending_and_answer_ends_a_lease() {
        let mut lease = SessionLease::default();
        lease.granted(at(0), at(20), 1, at(0));
        let first = lease.held(at(1)).unwrap().1;
        // The request was sent while the lease was held but the response arrived after it had expired: other
        // sessions may have changed something in between.
        lease.granted(at(10), at(20), 1, at(25));
        assert_eq!(lease.held(at(25)).unwrap(), (at(4), first + 1));
    }

    #[test]
    fn an_answer_that_comes_too_late_grants_nothing() {
        let mut lease = SessionLease::default();
        lease.granted(at(0), at(20), 1, at(19));
        assert_eq!((lease.held(at(19)), lease.number), (None, 0));
    }

    #[test]
    fn a_request_of_an_earlier_session_grants_the_next_one_nothing() {
        let mut lease = SessionLease::default();
        lease.begin(at(10));
        lease.granted(at(9), at(60), 1, at(11));
        assert_eq!(lease.held(at(11)), None);
        lease.granted(at(10), at(60), 1, at(11));
        assert!(lease.held(at(11)).is_some());
    }

    #[test]
    fn another_leader_grants_another_lease_and_the_earlier_one_is_remembered() {
        let mut lease = SessionLease::default();
        lease.granted(at(0), at(20), 1, at(1));
        assert_eq!((lease.term(at(1)), lease.expires_in(at(1))), (1, at(18)));
        lease.granted(at(2), at(10), 2, at(3));
        assert_eq!(lease.held(at(3)).unwrap().1, 2);
        assert_eq!(
            lease.expires_in(at(3)),
            at(16),
            "the first leader's lease lasts longer"
        );
        lease.granted(at(4), at(60), 1, at(5));
        assert_eq!(lease.term(at(5)), 2, "a deposed leader grants nothing");
        lease.begin(at(6));
        assert_eq!((lease.term(at(6)), lease.expires_in(at(6))), (0, at(13)));
        lease.forgotten(at(5));
        assert_eq!(lease.expires_in(at(6)), at(13), "that was given up earlier");
        lease.forgotten(at(6));
        assert_eq!(lease.expires_in(at(6)), at(0));
    }
}
