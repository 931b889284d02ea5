//! The parts of quotas that are reserved for the holders of write leases.
//!
//! A deferred change must not fail for lack of quota, so its growth is admitted in advance: a session gets a
//! write lease below a quota only together with an allowance, and never has more than that in its write-back
//! queue.
//!
//! Invariant: the unused part of a quota covers all allowances below it and all other commands in flight. A
//! command that would violate this invariant waits until the holders have returned their leases. If a commit
//! of deferred changes violates it, the leader recalls the leases before it responds, so that no queue is
//! refilled. The log does not record allowances, so a new leader assumes the maximum for each inherited
//! holder.
//!
//! An unreachable mount therefore blocks growth only under a quota with less than 8 MiB or 2,048 inodes left.

use quorumfs_proto::lease::{Allowance, Recall};
use quorumfs_proto::quota::Quota;
use quorumfs_proto::{InodeNumber, SessionId};

use super::LeaseTable;
use crate::{Map, Time};

/// A smaller allowance would be recalled after a few files, which costs more than it saves.
const ALLOWANCE_MIN: Allowance = Allowance {
    bytes: 64 << 10,
    inodes: 8,
};

/// The unused part of a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaSpace {
    /// The directory with the quota.
    pub directory: InodeNumber,
    /// Bytes and inodes; `u64::MAX` where there is no limit.
    pub left: Allowance,
}

impl From<&Quota> for QuotaSpace {
    fn from(quota: &Quota) -> QuotaSpace {
        let left = |limit: Option<u64>, used| limit.map_or(u64::MAX, |limit| limit.saturating_sub(used));
        QuotaSpace {
            directory: quota.directory,
            left: Allowance {
                bytes: left(quota.limits.bytes, quota.used.bytes),
                inodes: left(quota.limits.inodes, quota.used.inodes),
            },
        }
    }
}

#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "comparable", derive(PartialEq, Eq, Hash))]
pub(super) struct Reserves {
    quotas: Map<InodeNumber, Reserve>,
    /// The applied index when a command under a quota last completed. An earlier state may overstate the free
    /// space.
    changed_at: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Reserve {
    allowances: Vec<(SessionId, Allowance)>,
    /// The growth of each command in flight.
    claims: Vec<Allowance>,
}

impl Reserve {
    fn total(&self) -> Allowance {
        let allowances = self.allowances.iter().map(|(_, allowance)| allowance);
        let all = allowances.chain(&self.claims);
        all.fold(Allowance::default(), |sum, one| {
            sum.with(*one, u64::saturating_add)
        })
    }

    fn of(&self, session: SessionId) -> Option<Allowance> {
        let found = self.allowances.iter().find(|(holder, _)| *holder == session);
        found.map(|(_, allowance)| *allowance)
    }
}

impl Reserves {
    /// Ends the allowances of the sessions that `is_meant` selects.
    pub(super) fn release(&mut self, is_meant: impl Fn(SessionId) -> bool) {
        self.quotas.retain(|_, reserve| {
            reserve.allowances.retain(|(holder, _)| !is_meant(*holder));
            !(reserve.allowances.is_empty() && reserve.claims.is_empty())
        });
    }

    /// Gives `session` an allowance in either all of `quota_spaces` or none, and returns whether it
    /// succeeded. `quota_spaces` were read at log index `as_of`.
    pub(super) fn reserve(&mut self, session: SessionId, quota_spaces: &[QuotaSpace], as_of: u64) -> bool {
        let mut new = Vec::new();
        for room in quota_spaces {
            let reserve = self.quotas.get(&room.directory);
            if reserve.is_some_and(|reserve| reserve.of(session).is_some()) {
                continue;
            }
            let taken = reserve.map(Reserve::total).unwrap_or_default();
            // Grant half of the remainder, so that the holder can commit a full queue without being recalled,
            // and other sessions get a share.
            let half = room
                .left
                .with(taken, |left, taken| left.saturating_sub(taken) / 2);
            if !half.covers(ALLOWANCE_MIN) || as_of < self.changed_at {
                return false;
            }
            new.push((room.directory, half.with(Allowance::MAX, u64::min)));
        }
        for (directory, allowance) in new {
            let reserve = self.quotas.entry(directory).or_default();
            reserve.allowances.push((session, allowance));
        }
        true
    }
}

impl LeaseTable {
    /// Returns the allowance of `session` for its whole queue: the smallest that it has below any quota.
    pub fn allowance(&self, session: SessionId) -> Allowance {
        let allowances = self
            .reserves
            .quotas
            .values()
            .filter_map(|reserve| reserve.of(session));
        allowances.fold(Allowance::MAX, |least, one| least.with(one, u64::min))
    }

    /// Reserves the maximum allowance for `session` in `quota_spaces`, the quotas above the write leases that
    /// it got from earlier leaders. Recalls the leases if a quota does not cover that. Must follow all calls
    /// of [`LeaseTable::inherit_writes`].
    pub fn inherit_allowance(&mut self, session: SessionId, quota_spaces: &[QuotaSpace], now: Time) {
        if !self.has_write_leases(session) {
            return;
        }
        for room in quota_spaces {
            let reserve = self.reserves.quotas.entry(room.directory).or_default();
            if reserve.of(session).is_none() {
                reserve.allowances.push((session, Allowance::MAX));
            }
        }
        // No holder is connected yet. Each gets its open recalls with its first call.
        self.recall_uncovered(quota_spaces, now, &mut Vec::new());
    }

    /// Records that a command in flight may add `growth` to the quotas of these directories, until
    /// [`LeaseTable::end_claim`].
    pub fn begin_claim(&mut self, quotas: &[InodeNumber], growth: Allowance) {
        for directory in quotas {
            self.reserves
                .quotas
                .entry(*directory)
                .or_default()
                .claims
                .push(growth);
        }
    }

    /// Removes a claim made by [`LeaseTable::begin_claim`].
    pub fn end_claim(&mut self, quotas: &[InodeNumber], growth: Allowance) {
        self.reserves.changed_at = self.through;
        for directory in quotas {
            if let Some(reserve) = self.reserves.quotas.get_mut(directory)
                && let Some(at) = reserve.claims.iter().position(|claim| *claim == growth)
            {
                reserve.claims.swap_remove(at);
            }
        }
        self.reserves.release(|_| false);
    }

    /// Recalls all write leases of the sessions whose allowances `quota_spaces` no longer cover. Returns
    /// whether there are such sessions.
    pub fn recall_uncovered(
        &mut self,
        quota_spaces: &[QuotaSpace],
        now: Time,
        recalls: &mut Vec<(SessionId, Recall)>,
    ) -> bool {
        let mut holders = Vec::new();
        for room in quota_spaces {
            let reserve = self.reserves.quotas.get(&room.directory);
            let uncovered = reserve.filter(|reserve| !room.left.covers(reserve.total()));
            let allowances = uncovered.into_iter().flat_map(|reserve| &reserve.allowances);
            holders.extend(allowances.map(|(holder, _)| *holder));
        }
        for holder in &holders {
            recalls.extend(self.recall_holder(*holder, now).map(|recall| (*holder, recall)));
        }
        !holders.is_empty()
    }
}
