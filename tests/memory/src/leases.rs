//! Leases for the in-memory cluster. The real lease table ([`quorumfs_leases`]) decides, and function calls
//! replace the messages.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorumfs_client::{LeaseHolder, Report, WriteBackHolder};
use quorumfs_leases::Time;
use quorumfs_leases::holder::WriteLeases;
use quorumfs_leases::shown::ShownInodes;
use quorumfs_leases::table::{ANY_DIRECTORY, LeaseOptions, LeaseTable};
use quorumfs_leases::wanted::Holding;
use quorumfs_metadata::Effects;
use quorumfs_proto::lease::{Recall, RecallScope, Tenure, WriteLease, WriteTerms};
use quorumfs_proto::settings::ClusterSettings;
use quorumfs_proto::{InodeNumber, SessionId};

use crate::LEASE_NUMBER;

/// Converts `inodes` to the list that the lease table expects for a call.
fn listed(inodes: &ShownInodes) -> Vec<InodeNumber> {
    match inodes {
        ShownInodes::These(inodes) => inodes.clone(),
        ShownInodes::Any => vec![ANY_DIRECTORY],
    }
}

/// Longer than any test, so that nothing expires.
const LENGTH: Duration = Duration::from_secs(3600);

/// The polling interval of a reply that must wait.
const SETTLE_INTERVAL: Duration = Duration::from_micros(200);

/// A recall whose session has not replied yet.
pub(crate) struct OpenRecall {
    session: SessionId,
    number: u64,
    forgotten: BoxFuture<'static, Vec<InodeNumber>>,
}

pub(crate) struct Leases {
    table: Mutex<LeaseTable>,
    holders: Mutex<BTreeMap<SessionId, Box<dyn LeaseHolder>>>,
    write_back: Mutex<BTreeMap<SessionId, Box<dyn WriteBackHolder>>>,
    writes: Mutex<BTreeMap<SessionId, WriteLeases>>,
    began: Instant,
}

impl Default for Leases {
    fn default() -> Leases {
        let mut table = LeaseTable::new(LeaseOptions {
            length: LENGTH,
            grants_max: 1 << 20,
            changes_max: 1 << 16,
            contended_recalls: 8,
            contended_for: Duration::from_millis(100),
            // No test waits for a directory to become unshared, or for a lease to become idle.
            shared_for: Duration::ZERO,
            idle_check: LENGTH,
        });
        table.begin_term(1, std::iter::empty(), 0, Time::ZERO);
        Leases {
            table: Mutex::new(table),
            holders: Mutex::default(),
            write_back: Mutex::default(),
            writes: Mutex::default(),
            began: Instant::now(),
        }
    }
}

impl Leases {
    pub(crate) fn take(&self, session: SessionId, holder: Box<dyn LeaseHolder>) {
        self.holders.lock().insert(session, holder);
    }

    pub(crate) fn report(&self, session: SessionId, report: Report<'_>) {
        if let Some(holder) = self.holders.lock().get(&session) {
            holder.take_report(report);
        }
    }

    pub(crate) fn send_extras(&self, session: SessionId, extras: Vec<quorumfs_proto::extras::InodeExtras>) {
        if let Some(holder) = self.holders.lock().get(&session) {
            holder.take_extras(LEASE_NUMBER, extras);
        }
    }

    pub(crate) fn are_taken_by(&self, session: SessionId) -> bool {
        self.holders.lock().contains_key(&session)
    }

    pub(crate) fn forget_all(&self) -> Vec<BoxFuture<'static, bool>> {
        self.holders
            .lock()
            .values()
            .map(|holder| holder.forget_all())
            .collect()
    }

    /// Ends the leases of `session` without a recall.
    pub(crate) fn evict(&self, session: SessionId) -> BoxFuture<'static, bool> {
        self.table.lock().close(session, self.began.elapsed());
        self.writes.lock().entry(session).and_modify(WriteLeases::clear);
        self.holders.lock()[&session].forget_all()
    }

    pub(crate) fn take_writes(&self, session: SessionId, holder: Box<dyn WriteBackHolder>) {
        self.write_back.lock().insert(session, holder);
        self.writes.lock().insert(session, WriteLeases::default());
    }

    /// Returns the kinds of changes that `session` defers.
    pub(crate) fn holding(&self, session: SessionId) -> Holding {
        match self.write_back.lock().get(&session) {
            None => Holding::Nothing,
            Some(holder) if holder.holds_all_changes() => Holding::Appends,
            Some(_) => Holding::NewFiles,
        }
    }

    pub(crate) fn write_lease(&self, session: SessionId, inode: InodeNumber) -> Option<WriteLease> {
        let mut writes = self.writes.lock();
        writes
            .get_mut(&session)?
            .use_for(LEASE_NUMBER, inode, self.began.elapsed())
    }

    pub(crate) fn write_terms(&self, session: SessionId) -> Option<WriteTerms> {
        self.writes.lock().get(&session)?.terms()
    }

    /// Grants a write lease outside quotas. There is no other leader, so it need not be recorded.
    pub(crate) fn grant_write(
        &self,
        tenure: Tenure,
        inode: InodeNumber,
        as_of: u64,
        settings: ClusterSettings,
        level: u32,
    ) {
        let now = self.began.elapsed();
        let session = tenure.session;
        // Hold both locks, so that no recall can intervene.
        let mut writes = self.writes.lock();
        let mut table = self.table.lock();
        if let Some(own) = writes.get_mut(&session)
            && table.grant_write(session, inode, as_of, Some(as_of), &[], as_of, now)
        {
            let terms = WriteTerms {
                tenure,
                allowance: table.allowance(session),
                defers_appends: true,
                settings,
                level,
                team: None,
            };
            let granted = [WriteLease { inode, quota: None }];
            own.granted(LEASE_NUMBER, &granted, terms, table.next_recall(), now);
        }
    }

    /// Waits until no other session holds a write lease on the `needed` inodes.
    pub(crate) async fn begin_call(&self, session: SessionId, needed: &ShownInodes) {
        self.table.lock().begin_call(session, &listed(needed));
        self.recall_writes(session, needed).await;
    }

    pub(crate) fn end_call(&self, session: SessionId, needed: &ShownInodes) {
        self.table.lock().end_call(session, &listed(needed));
    }

    pub(crate) fn may_lack_names(&self, as_of: u64) -> bool {
        self.table.lock().may_lack_names(as_of)
    }

    /// Recalls other sessions' write leases on `shown`. Returns whether there were any.
    pub(crate) async fn recall_writes(&self, session: SessionId, shown: &ShownInodes) -> bool {
        let mut has_waited = false;
        loop {
            let now = self.began.elapsed();
            let mut recalls = Vec::new();
            let wait = self.table.lock().recall_writes(session, shown, now, &mut recalls);
            if wait.is_none() {
                return has_waited;
            }
            has_waited = true;
            for (holder, recall) in recalls {
                let RecallScope::Writes(inodes) = &recall.scope else {
                    unreachable!("no other was asked for");
                };
                if let Some(own) = self.writes.lock().get_mut(&holder) {
                    own.recalled(recall.number, inodes);
                }
                let committed = self.write_back.lock()[&holder].commit();
                committed.await;
                self.table.lock().returned(holder, recall.number, &[]);
            }
            tokio::time::sleep(SETTLE_INTERVAL).await;
        }
    }

    /// Recalls the leases that an entry invalidates, before its effect is visible.
    pub(crate) fn applied(&self, index: u64, effects: &Effects) -> Vec<OpenRecall> {
        let by = effects.changed_by.unwrap_or(SessionId(0));
        let recalls = self
            .table
            .lock()
            .changed(index, by, &effects.changed, self.began.elapsed());
        let holders = self.holders.lock();
        let send = |(session, recall): (SessionId, Recall)| {
            let RecallScope::Inodes(recalled) = &recall.scope else {
                unreachable!("only a full table recalls everything");
            };
            OpenRecall {
                session,
                number: recall.number,
                forgotten: holders[&session].recall(recall.index, recalled),
            }
        };
        recalls.into_iter().map(send).collect()
    }

    pub(crate) async fn wait_for(&self, recalls: Vec<OpenRecall>) {
        for recall in recalls {
            let released = recall.forgotten.await;
            self.table
                .lock()
                .returned(recall.session, recall.number, &released);
        }
    }

    /// Waits until a reply may be given; returns whether the session has a lease on what it shows.
    pub(crate) async fn cover(&self, session: SessionId, shown: &ShownInodes, as_of: u64) -> bool {
        loop {
            if let Some(covers) = self.try_cover(session, shown, as_of) {
                return covers;
            }
            tokio::time::sleep(SETTLE_INTERVAL).await;
        }
    }

    /// Returns `None` if the reply must wait.
    fn try_cover(&self, session: SessionId, shown: &ShownInodes, as_of: u64) -> Option<bool> {
        let now = self.began.elapsed();
        let mut table = self.table.lock();
        if table.must_wait(session, shown, as_of, now).is_some() {
            return None;
        }
        Some(match shown {
            ShownInodes::These(inodes) if self.are_taken_by(session) => {
                table.renew(session, now, now) && table.grant(session, inodes, as_of, now)
            }
            _ => false,
        })
    }
}
