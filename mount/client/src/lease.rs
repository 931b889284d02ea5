//! The leases of this client's session: how long it may serve from its caches, and which leases the leader
//! has recalled.
//!
//! [`quorumfs_leases::holder`] has the logic; this module adds the lock, and a clock that also advances while
//! the machine sleeps.

use std::collections::HashSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;
use quorumfs_leases::holder::{SessionLease, WriteLeases};
use quorumfs_proto::lease::{Allowance, Tenure, WriteLease, WriteTerms};
use quorumfs_proto::settings::ClusterSettings;
use quorumfs_proto::{InodeNumber, SessionId};
use quorumfs_wire::{CallRequest, LeaseGrant};
use tokio::sync::Notify;

use crate::interface::{LeaseHolder, LockHandler, WriteBackHolder};

/// A reading of `CLOCK_BOOTTIME`: the time since boot, including suspend. `std::time::Instant` stops during
/// suspend, so a lease measured with it would last longer here than on the leader.
pub(crate) type BootTime = Duration;

pub(crate) fn boot_time() -> BootTime {
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME);
    now.expect("Linux has this clock since 2.6.39").into()
}

/// The leases of a client. The lock is held only for a comparison.
#[derive(Default)]
pub(crate) struct Lease {
    state: Mutex<State>,
    /// Whether the leases were used since the last call of `take_use`.
    is_used: AtomicBool,
    first_use: Notify,
    /// The cache that recalls invalidate. Without it, the client requests no leases.
    holder: OnceLock<Box<dyn LeaseHolder>>,
    /// The write-back queue. Without it, the client requests no write leases.
    queue: OnceLock<Box<dyn WriteBackHolder>>,
    locks: OnceLock<LockHandler>,
}

#[derive(Debug, Default)]
struct State {
    session: u64,
    lease: SessionLease,
    writes: WriteLeases,
    /// Whether the leader has granted write leases that it has not recalled. They outlast the connection,
    /// unlike `writes`.
    owes_writes: bool,
    /// The numbers of the recalls that this client has yet to acknowledge.
    answering: HashSet<u64>,
}

impl Lease {
    /// Starts a new session, without a lease.
    pub(crate) fn begin(&self, session: SessionId) {
        let mut state = self.state.lock();
        state.session = session.0;
        state.writes.clear();
        state.owes_writes = false;
        state.lease.begin(boot_time());
    }

    /// Enables read leases. Only the first call has an effect.
    pub(crate) fn take(&self, holder: Box<dyn LeaseHolder>) {
        let _ = self.holder.set(holder);
    }

    pub(crate) fn holder(&self) -> Option<&dyn LeaseHolder> {
        self.holder.get().map(|holder| &**holder)
    }

    /// Enables write leases. Only the first call has an effect.
    pub(crate) fn take_writes(&self, holder: Box<dyn WriteBackHolder>) {
        let _ = self.queue.set(holder);
    }

    pub(crate) fn queue(&self) -> Option<&dyn WriteBackHolder> {
        self.queue.get().map(|holder| &**holder)
    }

    /// Sets the handler for lock changes. Only the first call has an effect.
    pub(crate) fn on_changed_locks(&self, handler: LockHandler) {
        let _ = self.locks.set(handler);
    }

    /// Notifies the handler that the locks on these files have changed.
    pub(crate) fn locks_changed(&self, inodes: &[InodeNumber]) {
        if let Some(handler) = self.locks.get() {
            handler(inodes);
        }
    }

    /// Returns the write lease on `inode`, if the session may defer changes of it.
    pub(crate) fn write_lease(&self, inode: InodeNumber) -> Option<WriteLease> {
        let mut state = self.state.lock();
        let now = boot_time();
        let (_, number) = state.lease.held(now)?;
        state.writes.use_for(number, inode, now)
    }

    /// Records the arrival of recall `number`. Returns false if it is already being handled; the leader
    /// repeats a recall until the commit completes.
    pub(crate) fn begin_reply(&self, number: u64) -> bool {
        self.state.lock().answering.insert(number)
    }

    /// Records that the recall `number` has been handled.
    pub(crate) fn end_reply(&self, number: u64) {
        self.state.lock().answering.remove(&number);
    }

    pub(crate) fn owes_writes(&self) -> bool {
        self.state.lock().owes_writes
    }

    pub(crate) fn write_terms(&self) -> Option<WriteTerms> {
        self.state.lock().writes.terms()
    }

    /// Gives up the write leases on `inodes` in response to recall `number`.
    pub(crate) fn give_up_writes(&self, number: u64, inodes: &[InodeNumber]) {
        let mut state = self.state.lock();
        state.writes.recalled(number, inodes);
        state.owes_writes = !state.writes.is_empty();
    }

    /// Gives up those write leases on `inodes` that are not in use, in response to recall `number`, and
    /// returns them.
    pub(crate) fn give_up_idle_writes(
        &self,
        number: u64,
        inodes: &[InodeNumber],
        parents: &[(InodeNumber, InodeNumber)],
    ) -> Vec<InodeNumber> {
        let mut state = self.state.lock();
        let now = boot_time();
        let inodes = state.writes.without_busy_trees(inodes, parents, now);
        let idle = state.writes.give_up_idle(number, &inodes, now);
        state.owes_writes = !state.writes.is_empty();
        idle
    }

    /// Records the grant in the response to a request sent at `sent_at`. Returns the number of the lease
    /// under which the response may be cached, if any.
    pub(crate) fn granted(&self, sent_at: BootTime, grant: &LeaseGrant) -> Option<u64> {
        let length = Duration::from_millis(grant.lease_ms.into());
        // Read the clock under the lock, so that grants are recorded in time order.
        let mut state = self.state.lock();
        let now = boot_time();
        let number = state.lease.granted(sent_at, length, grant.term, now);
        state.owes_writes |= !grant.writes.is_empty();
        if let Some(number) = number {
            let leases = grant.writes.iter().zip(&grant.write_quotas);
            let leases = Vec::from_iter(leases.map(|(inode, quota)| WriteLease {
                inode: InodeNumber(*inode),
                quota: (*quota != 0).then_some(InodeNumber(*quota)),
            }));
            let terms = WriteTerms {
                tenure: Tenure {
                    session: SessionId(state.session),
                    evictions: grant.evictions,
                },
                allowance: Allowance {
                    bytes: grant.allowance_bytes,
                    inodes: grant.allowance_inodes,
                },
                defers_appends: grant.defers_appends,
                settings: ClusterSettings::from(grant.settings.clone()),
                level: grant.level,
                team: grant.team,
            };
            state
                .writes
                .granted(number, &leases, terms, grant.next_recall, now);
        }
        if grant.covers { number } else { None }
    }

    pub(crate) fn session(&self) -> u64 {
        self.state.lock().session
    }

    /// Records in `request` when this client's read leases expire, which is how long a new leader must wait
    /// for it.
    pub(crate) fn describe(&self, request: &mut CallRequest) {
        let in_ms = |left: Duration| u32::try_from(left.as_millis() + 1).unwrap_or(u32::MAX);
        let state = self.state.lock();
        let now = boot_time();
        request.session = state.session;
        request.lease_term = state.lease.term(now);
        request.leases_lapse_in_ms = in_ms(state.lease.expires_in(now));
        request.earlier_leases_lapse_in_ms = in_ms(state.lease.earlier_expires_in(now));
    }

    /// Returns the time until all of this client's read leases have expired.
    pub(crate) fn expires_in(&self) -> Duration {
        self.state.lock().lease.expires_in(boot_time())
    }

    /// Gives up all leases, including any that responses to earlier requests still grant. Returns the current
    /// time.
    pub(crate) fn give_up(&self) -> BootTime {
        let mut state = self.state.lock();
        let now = boot_time();
        state.writes.clear();
        state.lease.begin(now);
        now
    }

    /// Waits until the state cached before `given_up` is out of use: either `forgotten` confirms its
    /// invalidation, or the leases expire.
    pub(crate) async fn forget(&self, given_up: BootTime, forgotten: BoxFuture<'static, bool>) {
        if forgotten.await {
            self.state.lock().lease.forgotten(given_up)
        } else {
            tokio::time::sleep(self.expires_in()).await
        }
    }

    /// Returns the session and the remaining time of its leases, without marking them as used.
    pub(crate) fn remaining(&self) -> (SessionId, Duration) {
        let state = self.state.lock();
        let held = state.lease.held(boot_time());
        (
            SessionId(state.session),
            held.map_or(Duration::ZERO, |(left, _)| left),
        )
    }

    /// Waits until [`Lease::take_use`] may return true.
    pub(crate) async fn used(&self) {
        self.first_use.notified().await;
    }

    /// Whether the leases were used since the last call.
    pub(crate) fn take_use(&self) -> bool {
        self.is_used.swap(false, Ordering::Relaxed)
    }

    /// Returns the remaining time of the lease and its number, or `None` if it is not held. Marks it as used,
    /// so that it is renewed.
    pub(crate) fn held(&self) -> Option<(Duration, u64)> {
        if !self.is_used.swap(true, Ordering::Relaxed) {
            self.first_use.notify_one();
        }
        self.peek()
    }

    /// Like [`Lease::held`], without marking the lease as used.
    pub(crate) fn peek(&self) -> Option<(Duration, u64)> {
        self.state.lock().lease.held(boot_time())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(covers: bool) -> LeaseGrant {
        LeaseGrant {
            lease_ms: 60_000,
            term: 1,
            as_of: 5,
            covers,
            ..LeaseGrant::default()
        }
    }

    #[test]
    fn only_covered_replies_are_cached() {
        let lease = Lease::default();
        let before = boot_time();
        std::thread::sleep(Duration::from_millis(1));
        lease.begin(SessionId(2));
        assert_eq!(lease.granted(before, &grant(true)), None, "of an earlier session");
        assert_eq!(lease.held(), None);
        assert_eq!(lease.granted(boot_time(), &grant(false)), None);
        let (_, number) = lease.held().unwrap();
        assert_eq!(lease.granted(boot_time(), &grant(true)), Some(number));
        let before = boot_time();
        lease.give_up();
        assert_eq!(
            lease.granted(before, &grant(true)),
            None,
            "given up with the rest"
        );
        assert!(lease.expires_in() > Duration::from_secs(50));
    }
}
