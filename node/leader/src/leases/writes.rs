//! The leader's side of write leases: calls wait for their recall, and responses grant them.
//!
//! [`quorumfs_leases::table`] decides; this module adds the lock, the clock and the waiting. It does not read the metadata.

use std::collections::BTreeMap;
use std::time::Duration;

use quorumfs_leases::Time;
use quorumfs_leases::shown::ShownInodes;
use quorumfs_leases::table::{ANY_DIRECTORY, LeaseTable, QuotaSpace};
use quorumfs_leases::wanted::WantedWrites;
use quorumfs_metadata::RecordedLeases;
use quorumfs_proto::lease::Allowance;
use quorumfs_proto::query::DirectoryPage;
use quorumfs_proto::{InodeNumber, SessionId};
use quorumfs_wire::LeaseGrant;

use super::{Leases, OPTIONS, State};

/// Whether a command waits for leases that earlier leaders granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The command waits.
    InTurn,
    /// The command does not wait, because its sender deferred it under a write lease that an older version granted without recording
    /// it. All other sessions wait for that sender.
    First,
}

/// The write leases that a response grants if they are available.
#[derive(Debug, Default)]
pub struct WriteOffer {
    /// The inodes, each with the index of the log entry that has just recorded it, and with its quotas, the innermost first.
    pub inodes: Vec<(InodeNumber, Option<u64>, Vec<QuotaSpace>)>,
    /// The index of the state from which the quotas were read.
    pub as_of: u64,
    /// See [`quorumfs_proto::lease::Tenure`].
    pub evictions: u64,
    /// Whether the session may defer appends.
    pub defers_appends: bool,
}

impl WriteOffer {
    pub(super) fn grant(self, table: &mut LeaseTable, session: SessionId, grant: &mut LeaseGrant, now: Time) {
        for (inode, recorded_at, spaces) in self.inodes {
            // A new file is leased even if its directory is not.
            let is_covered = grant.covers || table.is_leased_by(session, inode, now);
            if is_covered
                && table.grant_write(
                    session,
                    inode,
                    (grant.as_of, recorded_at),
                    (&spaces, self.as_of),
                    now,
                )
            {
                grant.writes.push(inode.0);
                grant
                    .write_quotas
                    .push(spaces.first().map_or(0, |space| space.directory.0));
            }
        }
        let allowance = table.allowance(session);
        (grant.allowance_bytes, grant.allowance_inodes) = (allowance.bytes, allowance.inodes);
        (grant.evictions, grant.defers_appends) = (self.evictions, self.defers_appends);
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

/// A guard that reserves quota for a running command, so that the same space is not granted as a write-lease allowance.
pub struct QuotaClaim<'a> {
    leases: &'a Leases,
    quotas: Vec<InodeNumber>,
    growth: Allowance,
}

impl Drop for QuotaClaim<'_> {
    fn drop(&mut self) {
        self.leases
            .state
            .lock()
            .table
            .end_claim(&self.quotas, self.growth);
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

impl Leases {
    /// Waits until no other session has deferred changes to the inodes that a command of `session` affects. `concerned` computes
    /// those inodes, and is called again after each wait because committed changes can alter the set.
    pub async fn admit(
        &self,
        session: SessionId,
        admission: Admission,
        concerned: impl Fn() -> ShownInodes,
    ) -> NeededInodes<'_> {
        let mut inodes = concerned();
        let mut needed = self.need(session, &inodes);
        loop {
            self.wait(|state| state.recall_writes(session, &inodes, admission, self.now()))
                .await;
            let before = std::mem::replace(&mut inodes, concerned());
            if inodes == before {
                return needed;
            }
            // The earlier guard is dropped after this one exists, so that nothing is granted in between.
            needed = self.need(session, &inodes);
        }
    }

    /// Returns how to admit deferred changes from a mount that runs an older version.
    pub fn admission_of_earlier_version(&self, session: SessionId) -> Admission {
        if self.state.lock().table.has_inherited(session, self.now()) {
            Admission::First
        } else {
            Admission::InTurn
        }
    }

    /// Checks a response that shows the `shown` inodes at index `as_of`. Returns `None` if no other session has deferred changes to
    /// them, and no write lease has ended since `as_of`. Otherwise waits until those changes are committed, and the caller must
    /// repeat the query.
    pub async fn recall_writes(
        &self,
        session: SessionId,
        shown: &ShownInodes,
        as_of: u64,
    ) -> Option<NeededInodes<'_>> {
        let must_wait =
            |state: &mut State| state.recall_writes(session, shown, Admission::InTurn, self.now());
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

    /// Removes from a listing the attributes of inodes on which other sessions hold write leases, so that `ls` does not wait for
    /// mounts that work deeper in the tree. Returns whether any were removed.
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
        state.recall_writes(SessionId(0), &ShownInodes::Any, Admission::First, self.now());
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
        let (now, mut state) = (self.now(), self.state.lock());
        for directory in directories {
            state.table.note_use(session, directory, now);
        }
    }

    /// Removes from `wanted` the leases that `session` cannot get. Returns the remaining inodes that the log has not recorded yet.
    pub fn select_writes(&self, session: SessionId, wanted: &mut WantedWrites) -> Vec<InodeNumber> {
        if wanted.existing().next().is_none() {
            return Vec::new();
        }
        let (now, table) = (self.now(), &self.state.lock().table);
        wanted
            .directories
            .retain(|inode| table.may_write_directory(session, *inode, now));
        wanted
            .files
            .retain(|inode| table.may_write_file(session, *inode, now));
        Vec::from_iter(wanted.existing().filter(|inode| table.writer(*inode).is_none()))
    }

    /// Records that a command may add `growth` to the quotas of these directories.
    pub fn claim(&self, quotas: Vec<InodeNumber>, growth: Allowance) -> QuotaClaim<'_> {
        self.state.lock().table.begin_claim(&quotas, growth);
        QuotaClaim {
            leases: self,
            quotas,
            growth,
        }
    }

    /// Recalls the write leases whose allowances exceed the remaining quota in `spaces`, without waiting.
    pub fn recall_uncovered(&self, spaces: &[QuotaSpace]) {
        self.state.lock().recall_uncovered(spaces, self.now());
    }

    /// Like [`Leases::recall_uncovered`], but waits until those leases have ended.
    pub async fn wait_until_covered(&self, spaces: &[QuotaSpace]) {
        self.wait(|state| state.recall_uncovered(spaces, self.now()))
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

    /// Adds `step` to each holder's silence, asks holders to return idle leases, and drops the leases of ended sessions. Returns the
    /// remaining holders and how long each has been silent.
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

    /// Ends the write leases of `session`, whose eviction has been applied as of log index `as_of`.
    pub fn evict(&self, session: SessionId, as_of: u64) {
        {
            let mut state = self.state.lock();
            let recall = state.table.evict(session, as_of, self.now());
            state.send_all(recall.map(|recall| (session, recall)));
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

impl State {
    /// Recalls other sessions' write leases on the `needed` inodes. Returns when to check again, or `None` if no such leases remain.
    fn recall_writes(
        &mut self,
        session: SessionId,
        needed: &ShownInodes,
        admission: Admission,
        now: Time,
    ) -> Option<Time> {
        let mut recalls = Vec::new();
        let until = match admission {
            Admission::InTurn => self.table.recall_writes(session, needed, now, &mut recalls),
            Admission::First => self.table.recall_known_writes(session, needed, now, &mut recalls),
        };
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
