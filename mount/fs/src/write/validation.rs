//! Keeps a mount that returns from an absence from undoing the work of other clients.
//!
//! Every command that changes data or removes a name carries the mount's tenure, and the cluster rejects it
//! once that has ended. That also stops commands which were already on their way. The mount then compares all
//! its open and dirty files with their bases ([`crate::state::base`]), and only afterwards uses the new
//! tenure.
//!
//! A database is consistent only as a whole. If one file of a process has changed, or the process has lost a
//! lock, all write handles that it had open get a *handle fence*, and their pending data is *conflicting*:
//! its next commit saves it in the recovery directory. A process without pending data is fenced only when it
//! attempts a change, because it may first lock the file and read it again.
//!
//! These are no conflicts: writes under a lock that was never lost, writes to a file that several clients
//! were writing anyway, and appends through a handle that has neither synced nor locked.
//!
//! Invariant: validation takes no commit lock and bypasses the write-back queue, both of which wait for it.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use quorumfs_client::ClusterExt as _;
use quorumfs_client::FreshChunk;
use quorumfs_client::{Author, Authors, Report, has_time_limit, with_authors};
use quorumfs_proto::command::{Condition, NameUse};
use quorumfs_proto::conflict::{Intent, Seen};
use quorumfs_proto::lease::Tenure;
use quorumfs_proto::{Command, FsError, InodeNumber, Operation, Outcome, Query};
use tokio::sync::RwLockReadGuard;

use crate::handles::{OpenFile, WriteKind};
use crate::kernel::interrupt::interruptible;
use crate::mount::Mount;
use crate::state::tenure::Period;
use crate::{OpenInode, Put};

/// Maximum number of files that are queried concurrently.
const QUERIES_MAX: usize = 32;

/// The right to send one command. It is held until the outcome is recorded.
pub(crate) struct Permit<'a> {
    pub(crate) tenure: Option<Tenure>,
    _in_flight: RwLockReadGuard<'a, ()>,
}

impl Mount {
    /// Handles the leader's report, before the response that it came with.
    pub(crate) fn take_report(&self, report: Report<'_>) {
        self.space.take(&report);
        self.tenures.observe(report.tenure, report.at, || self.freeze());
        if self.tenures.validated().is_ok() {
            self.open.forget_closed();
        }
    }

    fn freeze(&self) {
        for open_inode in self.open.open_inodes_with_closed() {
            let is_locked = self.lock_table.is_locked(open_inode.inode);
            let state = &mut *open_inode.state.lock();
            if let Some(known) = &state.committed {
                state
                    .base
                    .freeze(known, is_locked || state.pending().locked_in().is_some());
            }
        }
    }

    /// Like [`crate::state::tenure::Tenures::validated`], but also fails in a new session of which no report
    /// has arrived yet.
    pub(super) fn validated(&self) -> Result<Option<Tenure>, Tenure> {
        match self.tenures.validated()? {
            Some(tenure) if tenure.session != self.cluster.session() => Err(tenure),
            tenure => Ok(tenure),
        }
    }

    pub(crate) fn needs_validation(&self) -> bool {
        self.validated().is_err()
    }

    /// Waits until the files are validated for the current tenure. The future may be dropped.
    #[quorumfs_macros::compiled_once]
    pub(crate) async fn validate(&self) -> Result<(), FsError> {
        while self.needs_validation() {
            let validating = Box::pin(self.validate_once());
            match self.options.call_timeout {
                Some(limit) if has_time_limit() => tokio::time::timeout(limit, validating)
                    .await
                    .or(Err(FsError::TimedOut))??,
                _ => validating.await?,
            }
        }
        Ok(())
    }

    async fn validate_once(&self) -> Result<(), FsError> {
        let _turn = self.tenures.turn.lock().await;
        let Err(tenure) = self.validated() else {
            return Ok(());
        };
        let _settled = self.tenures.commands.write().await;
        // This command waits until a new session has reclaimed its locks, and its response names the current
        // tenure.
        let confirm = Command::single(Operation::Require(Condition::Tenure(tenure)));
        let confirmed = self.cluster.mutate(confirm, &[]).await;
        if self.tenures.current() != Some(tenure) {
            return Ok(());
        }
        confirmed?;
        let written = BTreeSet::from_iter(self.absent_writers().iter().map(|file| file.open_inode.inode));
        let mut queries = Vec::new();
        for open_inode in self.open.open_inodes_with_closed() {
            if written.contains(&open_inode.inode) || !open_inode.is_clean() {
                queries.push(self.if_changed(open_inode));
            }
        }
        let changed: Vec<_> = stream::iter(queries).buffered(QUERIES_MAX).try_collect().await?;
        let changed = BTreeSet::from_iter(changed.into_iter().flatten());
        self.tenures.conclude(tenure, || self.decide(&changed));
        Ok(())
    }

    /// Returns the write handles that have been open, and not fenced, during the absence.
    fn absent_writers(&self) -> Vec<Arc<OpenFile<Put>>> {
        let mut files = self.open.files_with_closed();
        files.retain(|file| file.flags.write && !file.is_fenced() && file.open_inode.is_frozen());
        files
    }

    fn has_lost_lock(&self, open_inode: &OpenInode) -> bool {
        // The lock of a file without a name ends if the file is freed, and has excluded nobody else.
        let is_unlinked = open_inode.is_unlinked();
        !is_unlinked
            && self
                .lock_table
                .check_fence(open_inode, || self.cluster.session())
                .is_err()
    }

    /// Returns the number of `open_inode` if another client has changed it in a way that its writers do not
    /// expect.
    async fn if_changed(&self, open_inode: OpenInode) -> Result<Option<InodeNumber>, FsError> {
        let base = open_inode.state.lock().base.frozen();
        let is_exposed = base.is_some_and(|base| {
            base.seen.links > Some(0) && (!base.was_locked || self.has_lost_lock(&open_inode))
        });
        if !is_exposed || self.leases.lock().queue.creates(open_inode.inode) {
            return Ok(None);
        }
        let found = unless_rejected(self.cluster.ask(Query::attributes(open_inode.inode)).await)?;
        let is_removed = found.as_ref().is_none_or(|found| found.links == 0);
        // This mount may have removed the file itself, and then forgotten a closed one.
        if is_removed && (self.unlinked.holds(open_inode.inode) || self.open.find(open_inode.inode).is_none())
        {
            return Ok(None);
        }
        let is_changed = found.is_none_or(|found| {
            let state = open_inode.state.lock();
            state.base.frozen().is_some_and(|base| {
                base.seen.conflicts(&Seen::of(&found), Intent::Write)
                    && (is_removed || !state.base.is_shared())
            })
        });
        Ok(is_changed.then_some(open_inode.inode))
    }

    /// Fences processes and rejects data, given the `changed` files.
    fn decide(&self, changed: &BTreeSet<InodeNumber>) {
        let writers = self.absent_writers();
        let open_inodes = self.open.open_inodes_with_closed();
        for file in &writers {
            let mut history = file.history.lock();
            history.was_absent = true;
            history.is_unchecked = true;
            history.is_outdated |= changed.contains(&file.open_inode.inode);
        }
        let mut fenced = BTreeSet::new();
        for (handle, file) in self.open.handles() {
            if self.lock_table.has_lost(handle, || self.cluster.session())
                && self.has_lost_lock(&file.open_inode)
            {
                // Taken, so that the same loss does not fence the process again after its next absence.
                let (locker, has_excluded) = {
                    let mut history = file.history.lock();
                    (history.locker.take(), history.has_excluded)
                };
                if let Some(locker) = locker {
                    if has_excluded {
                        self.open.note_lost_lock(handle, locker, file.open_inode.inode);
                    }
                    fenced.insert(locker);
                    fenced.extend(file.flags.write.then_some(file.flags.process));
                }
            }
        }
        let writers_of = |inode| writers.iter().filter(move |file| file.open_inode.inode == inode);
        let mut undecided = open_inodes.clone();
        undecided.retain(|open_inode| {
            let is_strict = writers_of(open_inode.inode).any(|file| file.history.lock().is_strict);
            let state = open_inode.state.lock();
            state.base.frozen().is_some()
                && !state.is_clean()
                && (is_strict || !state.pending().has_only_appends())
        });
        let mut conflicted = fenced.clone();
        conflicted.extend(
            writers
                .iter()
                .filter(|file| file.outdates_process())
                .map(|file| file.flags.process),
        );
        // The data of a file cannot be told apart by process, so its rejection spreads to the other files of
        // all its writers.
        while let Some(at) = undecided.iter().position(|open_inode| {
            changed.contains(&open_inode.inode)
                || self.has_lost_lock(open_inode)
                || writers_of(open_inode.inode).any(|file| conflicted.contains(&file.flags.process))
        }) {
            let open_inode = undecided.swap_remove(at);
            open_inode.mark_conflicting();
            fenced.extend(writers_of(open_inode.inode).map(|file| file.flags.process));
            conflicted.extend(&fenced);
        }
        for process in &fenced {
            self.open.fence_process(*process);
        }
        for open_inode in &open_inodes {
            open_inode.state.lock().base.thaw();
        }
    }

    /// Waits until it is known whether `file` may make a change of this `kind`. Fails with [`FsError::Io`] if
    /// it is fenced.
    pub(crate) async fn require_writable(
        &self,
        file: &OpenFile<Put>,
        kind: WriteKind,
    ) -> Result<(), FsError> {
        if file.open_inode.is_frozen() {
            Box::pin(interruptible(self.validate())).await?;
        }
        self.open.admit_change(file, kind)
    }

    /// Fails with [`FsError::Io`] if a call that `began` before an absence would remove, move or truncate
    /// another client's work.
    pub(crate) async fn require_untouched(
        &self,
        operations: &[Operation],
        began: &Period,
    ) -> Result<(), FsError> {
        if !began.has_ended() {
            return Ok(());
        }
        for operation in operations.iter().filter(|operation| may_destroy(operation)) {
            let signature = operation.signature();
            let mut queries = Vec::from_iter(
                signature
                    .content
                    .and_then(|(file, _)| file.number())
                    .map(Query::attributes),
            );
            queries.extend(
                signature
                    .names()
                    .filter_map(|(parent, name, _)| Some(Query::lookup(parent.number()?, name.clone()))),
            );
            for query in queries {
                let found = unless_rejected(Box::pin(self.cluster.ask(query)).await)?;
                if found.is_some_and(|found| began.is_changed(&found)) {
                    tracing::warn!(
                        change = %Command::single(operation.clone()),
                        "a call that was waiting while this mount was evicted fails, because another client has changed files meanwhile"
                    );
                    return Err(FsError::Io);
                }
            }
        }
        Ok(())
    }

    /// Waits until a command may be sent. The caller must hold no other permit.
    pub(crate) async fn permit(&self) -> Result<Permit<'_>, FsError> {
        loop {
            self.validate().await?;
            // The lock is contended only after a tenure has ended, and the wait for that belongs under the
            // timeout above.
            if let (Ok(_in_flight), Ok(tenure)) = (self.tenures.commands.try_read(), self.validated()) {
                return Ok(Permit { tenure, _in_flight });
            }
            tokio::task::yield_now().await;
        }
    }

    /// Sends `command` in the tenure of `permit`. Returns `None` if it had no effect and that tenure has
    /// ended.
    pub(crate) async fn send_in_tenure(
        &self,
        permit: &Permit<'_>,
        mut command: Command,
        authors: &Authors,
        stored: &[FreshChunk],
        through: u64,
    ) -> Result<Option<Outcome>, FsError> {
        // The condition comes last, because operations refer to each other by index.
        command
            .operations
            .extend(permit.tenure.map(Condition::Tenure).map(Operation::Require));
        match with_authors(authors, self.leases.send_command(command, stored, through)).await {
            Ok(mut outcome) => {
                if permit.tenure.is_some() {
                    outcome.results.pop();
                }
                self.tenures.note_own(&outcome.touched);
                Ok(Some(outcome))
            }
            Err(error) if !error.is_undecided() && self.tenures.current() != permit.tenure => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Sends a command without buffered data, for a call that `began` in this period.
    pub(crate) async fn send_change(
        &self,
        command: Command,
        stored: &[FreshChunk],
        began: &Period,
    ) -> Result<Outcome, FsError> {
        let authors = Authors::only(Author::current());
        if !command.operations.iter().any(may_destroy) {
            let sent = with_authors(&authors, self.leases.send_command(command, stored, 0)).await;
            return sent.inspect(|outcome| self.tenures.note_own(&outcome.touched));
        }
        loop {
            let permit = self.permit().await?;
            self.require_untouched(&command.operations, began).await?;
            if let Some(outcome) = self
                .send_in_tenure(&permit, command.clone(), &authors, stored, 0)
                .await?
            {
                return Ok(outcome);
            }
        }
    }
}

/// Whether `operation` may remove, replace or truncate something.
pub(crate) fn may_destroy(operation: &Operation) -> bool {
    let signature = operation.signature();
    signature.reshapes()
        || signature
            .names()
            .any(|(.., used)| !matches!(used, NameUse::New | NameUse::Given))
}

/// Maps a rejection by the cluster to `None`. Errors that leave the outcome unknown are passed on.
pub(crate) fn unless_rejected<T>(result: Result<T, FsError>) -> Result<Option<T>, FsError> {
    match result {
        Err(error) if error.is_undecided() => Err(error),
        result => Ok(result.ok()),
    }
}
