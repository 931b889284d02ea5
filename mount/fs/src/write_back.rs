//! Write-back: lets calls return before their changes are committed, and commits the
//! [`crate::state::queue`] in order.
//!
//! A call applies its operation to the cache ([`prediction`]), queues it, and returns the predicted result.
//! Entries are changes of names and attributes or file data ([`deferral`]). [`Durability`] decides only which
//! calls may return early.
//!
//! Entries are committed in batches, because most of the cost of a command is fixed. A commit starts when
//! `fsync`, a direct change or another mount needs it, when enough has accumulated, or after
//! [`crate::FsOptions::dirty_age_ms`].
//!
//! Invariants:
//! - An entry changes only inodes that this mount *owns*: it has a write lease on them, or created them since
//!   the last recall. A commit therefore never waits for another mount's queue, and other mounts must recall
//!   a lease to see these inodes.
//! - Any recall of a write lease commits all earlier entries. That commit has a reserved lane, and needs no
//!   memory or lock that a call which waits for another mount could hold.
//! - The queue holds no more than the leases allow, or than the mount can commit in about a second
//!   ([`crate::state::drain_limit`]).
//! - The cached state of an inode, if there is any, is its state in the cluster with all entries applied.
//! - After a crash, a prefix of the entries has taken effect. If the queue was saved on the local disk
//!   ([`saving`]), the next mount commits the rest ([`crate::filesystem::replay`]).
//! - No entry is dropped. If the disks are full, the queue waits. If the cluster rejects an entry, which
//!   requires an eviction, its data is saved and later entries destroy nothing ([`rejection`]).

mod completion;
pub(crate) mod deferral;
mod diversions;
mod prediction;
pub(crate) mod queue_file;
mod recovery;
mod rejection;
mod reports;
mod restoring;
pub(crate) mod saved;
pub(crate) mod saved_directory;
mod saving;

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::{BoxFuture, OptionFuture, join_all};
use parking_lot::Mutex;
use quorumfs_client::{WriteBackHolder, has_time_limit, with_reserve};
use quorumfs_proto::lease::Tenure;
use quorumfs_proto::limits::{
    COMMAND_INLINE_BYTES_MAX, COMMAND_OPERATIONS_MAX, INLINE_BYTES_MAX, RESERVED_INODES_MAX,
};
use quorumfs_proto::{FsError, InodeNumber};
use quorumfs_runtime::Retry;

pub use self::diversions::DivertedDirectories;
use self::recovery::Recovery;
pub use self::recovery::RecoveryDirectory;
use self::rejection::{Incident, IncidentRules};
use self::reports::Reports;
pub use self::saved::Saving;
pub use self::saving::Safety;
use self::saving::Saves;
use crate::at_risk::{Risk, RiskFlag};
use crate::call_time::{Awaited, Uploads, spawn_commit};
use crate::kernel::interrupt::interruptible;
use crate::mount::Mount;
use crate::mount::leased::Leased;
use crate::state::buffer::Pack;
use crate::state::queue::{Change, Entry};
use crate::write::send::{Entries, Part, Requester};
use crate::{Durability, OpenInode};

/// More inode numbers are reserved when fewer than this are left. At the highest creation rate, they last for
/// about 30 round trips.
const NUMBERS_MIN: usize = 512;

/// The pause after a failed reservation.
const REFUSED_PAUSE: Duration = Duration::from_secs(10);

/// Maximum number of chunks in one command of several files.
const CHUNKS_TOGETHER_MAX: usize = 128;
/// Maximum number of entries in one command. Each takes two operations, the tenure takes one, and the leader
/// may add one.
const ENTRIES_TOGETHER_MAX: usize = (COMMAND_OPERATIONS_MAX - 2) / 2;
/// The pause between two attempts at an entry that cannot be committed. Each attempt costs the full disks a
/// log entry.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// State that only the committing task uses.
#[derive(Debug, Default)]
struct Turn {
    incident: Incident,
    /// When the last attempt failed for lack of space.
    stalled_at: Option<Instant>,
    /// The last entry of a batch with a conflict. Its entries are sent singly, because each rejection may
    /// take the leader seconds.
    singly_through: u64,
}

/// Receives recalls of write leases. The reference is weak, because [`WriteBack`] owns the cluster client.
pub(crate) struct Holder(pub(crate) Weak<WriteBack>, pub(crate) Durability);

impl WriteBackHolder for Holder {
    fn holds_all_changes(&self) -> bool {
        self.1 == Durability::Fsync
    }

    fn commit(&self) -> BoxFuture<'static, ()> {
        let committing = self.0.upgrade().map(|write_back| write_back.drain_queue());
        OptionFuture::from(committing).map(drop).boxed()
    }

    fn commit_for_idle(&self, idle: &[InodeNumber]) -> BoxFuture<'static, ()> {
        let committing = self.0.upgrade().map(|write_back| {
            let last = {
                let Leased { view, queue, .. } = &mut *write_back.mount.leases.lock();
                // Returning the leases of other inodes is no reason to split a rewrite.
                let kept = queue
                    .rewrite()
                    .filter(|file| !file.is_private && !idle.contains(&file.inode));
                write_back.queue_other_appends(queue, kept.map(|file| file.inode));
                queue.expose_below(view, idle);
                (!queue.is_empty()).then(|| queue.last())
            };
            write_back.drain_through(last)
        });
        OptionFuture::from(committing).map(drop).boxed()
    }

    fn stop_deferring(&self) {
        if let Some(write_back) = self.0.upgrade() {
            write_back.stop_deferring();
        }
    }
}

/// Defers changes and commits them in order.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct WriteBack {
    mount: Arc<Mount>,
    recovery: RecoveryDirectory,
    /// Held while entries are committed. It is taken before any commit lock.
    turn: tokio::sync::Mutex<Turn>,
    /// Where the conflicting data of direct commits is saved, and the tenure in which that began. Taken after
    /// a commit lock.
    direct_recovery: tokio::sync::Mutex<(Option<Tenure>, Recovery)>,
    /// Those of the incident in `turn`.
    incident_rules: Arc<Mutex<IncidentRules>>,
    saves: Saves,
    is_stalled: AtomicBool,
    /// The number of rejected entries on which a later call may have relied.
    rejections: AtomicU64,
    reports: Mutex<Reports>,
    diverted: DivertedDirectories,
    /// Locked after [`Leased`], if both are needed.
    numbers: Mutex<Numbers>,
    /// The puts that the committing task is waiting for, which may belong to later entries or to the recovery
    /// directory.
    uploads: Uploads,
}

impl WriteBack {
    pub(crate) fn new(mount: Arc<Mount>) -> Self {
        let turn = Turn::default();
        WriteBack {
            recovery: RecoveryDirectory::new(mount.clone()),
            incident_rules: turn.incident.rules.clone(),
            saves: Saves::default(),
            turn: turn.into(),
            direct_recovery: tokio::sync::Mutex::default(),
            is_stalled: AtomicBool::default(),
            rejections: AtomicU64::default(),
            reports: Mutex::new(Reports::new(RiskFlag::new(
                mount.options.at_risk,
                Risk::UnreportedRejection,
            ))),
            diverted: DivertedDirectories::default(),
            numbers: Mutex::default(),
            uploads: Uploads::default(),
            mount,
        }
    }

    pub(crate) fn recovery(&self) -> &RecoveryDirectory {
        &self.recovery
    }

    /// Returns the directories that were created in the recovery directory instead of at their paths.
    pub fn diverted(&self) -> &DivertedDirectories {
        &self.diverted
    }

    /// Commits the entries up to `last` in a task, which continues if the caller stops waiting, because
    /// applications have already seen the changes. Entries with an unknown outcome are retried later.
    pub(crate) fn start_commits(
        self: &Arc<Self>,
        last: u64,
    ) -> impl Future<Output = Result<(), FsError>> + use<> {
        let write_back = Arc::clone(self);
        spawn_commit(async move { write_back.commit_through(last).await })
    }

    /// Commits all deferred changes in a task, retrying indefinitely. The future resolves when each is
    /// committed or rejected.
    pub fn drain_queue(self: &Arc<Self>) -> impl Future<Output = ()> + Send + use<> {
        let last = self.expose(&mut self.mount.leases.lock().queue);
        self.drain_through(last)
    }

    /// Like [`WriteBack::drain_queue`], for the entries up to `last`.
    fn drain_through(self: &Arc<Self>, last: Option<u64>) -> impl Future<Output = ()> + Send + use<> {
        let own = Arc::downgrade(self);
        let draining = last.map(|last| {
            spawn_commit(async move {
                let retry = Retry::every(RETRY_PAUSE);
                while own
                    .upgrade()
                    .ok_or(FsError::Io)?
                    .commit_through(last)
                    .await
                    .is_err()
                    && retry.again().await
                {}
                Ok(())
            })
        });
        OptionFuture::from(draining).map(drop)
    }

    /// Waits until all current entries are committed or rejected. The caller must hold no commit lock. A
    /// failure to commit data is recorded for the handles of its file.
    ///
    /// # Errors
    /// [`FsError::TimedOut`] (the commit continues) or [`FsError::Io`] if the outcome is unknown;
    /// [`FsError::NoSpace`] if the entries are waiting for disk space.
    pub(crate) async fn commit_queue(self: &Arc<Self>) -> Result<(), FsError> {
        let last = {
            let queue = &mut self.mount.leases.lock().queue;
            self.queue_other_appends(queue, None);
            if queue.is_empty() {
                return Ok(());
            }
            queue.last()
        };
        self.wait_for_commit(last).await
    }

    /// Commits the entries up to `last`. If the call times out, the commit continues and later changes wait
    /// for it.
    async fn wait_for_commit(self: &Arc<Self>, last: u64) -> Result<(), FsError> {
        let commit = self.start_commits(last);
        self.within_call_time(|| self.awaited_by_queue(), interruptible(commit))
            .await
            .inspect_err(|_| self.mount.leases.lock().queue.note_overdue(last))
    }

    /// Waits for `work`, or drops it and fails with [`FsError::TimedOut`] after the timeout; see
    /// [`crate::call_time`].
    pub(crate) async fn within_call_time<T>(
        &self,
        awaited: impl FnOnce() -> Awaited,
        work: impl Future<Output = Result<T, FsError>>,
    ) -> Result<T, FsError> {
        let limit = match self.mount.options.call_timeout {
            Some(limit) if has_time_limit() => limit,
            _ => return work.await,
        };
        let awaited = awaited();
        let mut work = Box::pin(work);
        let mut wait = limit;
        while !wait.is_zero() {
            if let Ok(done) = Box::pin(tokio::time::timeout(wait, &mut work)).await {
                return done;
            }
            let mut progress = self.mount.cluster.put_progress().last();
            if let Awaited::Only(groups) = &awaited {
                progress = progress.min(groups.iter().filter_map(Uploads::last_active).max());
            }
            progress = progress.max(self.mount.cluster.space_progress().last());
            wait = progress.map_or(Duration::ZERO, |at| limit.saturating_sub(at.elapsed()));
        }
        Err(FsError::TimedOut)
    }

    /// Returns the puts that a commit of the current entries depends on.
    pub(crate) fn awaited_by_queue(&self) -> Awaited {
        let queue = &self.mount.leases.lock().queue;
        let files = queue.entries().iter().filter_map(|(_, entry)| match entry {
            Entry::Content { file, .. } => Some(file),
            Entry::Change(_) => None,
        });
        let files = files.chain(queue.appending().values().map(|(file, _)| file));
        let uploads = files.map(|file| &file.uploads).chain([&self.uploads]);
        Awaited::Only(uploads.cloned().collect())
    }

    /// Commits the queue if it has an entry from before `time`.
    pub(crate) async fn commit_old_entries(self: &Arc<Self>, time: Instant) {
        let last = {
            let queue = &mut self.mount.leases.lock().queue;
            if queue.entries().front().is_none_or(|(at, _)| *at >= time) {
                return;
            }
            // A rewrite is dirty data, which is committed when it is old itself.
            let kept = queue.rewrite().map(|file| file.inode);
            self.queue_other_appends(queue, kept);
            queue.last()
        };
        // Entries that remain are retried at the next tick.
        let _ = self.wait_for_commit(last).await;
    }

    /// Returns the result for a sync of `inode`: [`FsError::Io`] if a deferred change of it was rejected.
    pub(crate) fn report_to_sync(&self, inode: InodeNumber) -> Result<(), FsError> {
        self.reports.lock().sync(inode, Instant::now())
    }

    /// Whether [`Self::report_to_sync`] would fail. This uses up no report.
    pub(crate) fn has_report(&self, inode: InodeNumber) -> bool {
        self.reports.lock().is_due(inode, Instant::now())
    }

    /// Returns [`FsError::Io`] if any deferred change was rejected since the last call by somebody who
    /// `may_unmount`.
    pub(crate) fn report_to_unmount(&self, may_unmount: bool) -> Result<(), FsError> {
        self.reports.lock().unmount(may_unmount)
    }

    /// Like [`Self::report_to_unmount`], for a sync of the whole mount.
    pub(crate) fn report_to_sync_all(&self, may_unmount: bool) -> Result<(), FsError> {
        self.reports.lock().sync_all(may_unmount)
    }

    async fn commit_through(&self, last: u64) -> Result<(), FsError> {
        let turn = &mut *self.turn.lock().await;
        loop {
            let (entries, decided, was_sent, oldest_at) = {
                let queue = &self.mount.leases.lock().queue;
                if queue.decided() >= last {
                    return Ok(());
                }
                // Entries after `last` may join the batch, which preserves the order.
                let entries = queue.entries().iter().take(ENTRIES_TOGETHER_MAX);
                let entries = Vec::from_iter(entries.map(|(_, entry)| entry.clone()));
                (
                    entries,
                    queue.decided(),
                    queue.decided() < queue.sent(),
                    queue.entries()[0].0,
                )
            };
            if turn.stalled_at.is_some_and(|at| at.elapsed() < RETRY_PAUSE) {
                return Err(FsError::NoSpace);
            }
            turn.incident.end_after(decided);
            let began = Instant::now();
            let committing = self.commit_entries(&entries, decided, was_sent, turn);
            let committed = with_reserve(Box::pin(committing)).await;
            self.note_space(turn, committed == Err(FsError::NoSpace));
            let count = match committed {
                // The session has ended meanwhile. The entries are now sent one by one, which shows whether
                // they took effect.
                Err(FsError::Io) if !was_sent && decided < self.mount.leases.lock().queue.sent() => continue,
                committed => committed?,
            };
            self.mount.leases.lock().queue.forget(decided + count as u64);
            let mut inline_bytes = 0;
            for entry in &entries[..count] {
                if let Entry::Content { file, bytes, .. } = entry {
                    self.mount.open.remove_if_idle(file);
                    // Larger entries were measured when they were put.
                    if *bytes <= INLINE_BYTES_MAX.into() {
                        inline_bytes += bytes;
                    }
                }
            }
            let dirty_age = Duration::from_millis(self.mount.options.dirty_age_ms);
            let limit = self.mount.dirty.drain_limit();
            limit.committed_after(oldest_at.elapsed().saturating_sub(dirty_age));
            limit.measured(inline_bytes, count as u64, began.elapsed());
        }
    }

    /// Records whether the last attempt has failed for lack of space.
    fn note_space(&self, turn: &mut Turn, is_full: bool) {
        turn.stalled_at = is_full.then(Instant::now);
        match (self.is_stalled.swap(is_full, Relaxed), is_full) {
            (false, true) => tracing::error!(
                "there is no space for deferred changes; this mount keeps them and retries, and its other changes fail with \
                 ENOSPC meanwhile. Free space on the nodes, raise a full quota of the root directory, or delete files through \
                 another mount or with `quorumfs rm`"
            ),
            (true, false) => tracing::info!("deferred changes are being committed again"),
            _ => {}
        }
    }

    /// Commits as many of `entries` as fit into one command, at least the first, and returns their count.
    /// `decided` is the number of the entry before them.
    async fn commit_entries(
        &self,
        entries: &[Entry<OpenInode>],
        decided: u64,
        was_sent: bool,
        turn: &mut Turn,
    ) -> Result<usize, FsError> {
        let incident = &mut turn.incident;
        let _lock = match &entries[0] {
            Entry::Change(_) => None,
            Entry::Content { file, .. } => Some(file.lock_after_append().await?),
        };
        let goes_singly =
            was_sent || decided < turn.singly_through || incident.is_open() || self.is_stalled();
        if !goes_singly && entries.len() > 1 {
            match self.commit_together(entries, decided).await {
                Err(error) if error.is_undecided() => return Err(error),
                // The conditions of late rewrites can also make the command too large.
                Err(FsError::Stale | FsError::InvalidArgument | FsError::TooBig) => {
                    turn.singly_through = decided + entries.len() as u64
                }
                // Send the first entry alone, to find out which entry was rejected.
                Ok(0) | Err(_) => {}
                committed => return committed,
            }
        }
        let number = decided + 1;
        match &entries[0] {
            Entry::Change(change) => self.commit_change(change, number, was_sent, incident).await?,
            Entry::Content { file, last, .. } => {
                self.commit_content(file, *last, number, was_sent, incident)
                    .await?;
            }
        }
        Ok(1)
    }

    /// Sends as many of `entries` as fit into one command, and returns their count. The caller holds the
    /// commit lock of the first.
    async fn commit_together(&self, entries: &[Entry<OpenInode>], decided: u64) -> Result<usize, FsError> {
        let mut changes = Vec::new();
        let mut locks = Vec::new();
        let mut content: Vec<(&OpenInode, Vec<Arc<Pack>>)> = Vec::new();
        let (mut count, mut chunks, mut inline_bytes) = (0, 0, 0);
        for entry in entries {
            match entry {
                Entry::Change(change) => changes.push(change),
                Entry::Content { file, last, .. } => {
                    // Repeated closes of one file share its write.
                    let earlier = content.iter().position(|(other, _)| Arc::ptr_eq(other, file));
                    if count > 0 && earlier.is_none() {
                        let Ok(lock) = file.commit_lock.try_lock() else {
                            break;
                        };
                        locks.push(lock);
                    }
                    let Some(packs) = file.whole_queued_batch(*last) else {
                        break;
                    };
                    let new = &packs[earlier.map_or(0, |at| content[at].1.len()).min(packs.len())..];
                    chunks += new.iter().filter(|pack| !pack.is_truncation()).count();
                    // A chunk that was put is committed before it is truncated, so that it is freed at once
                    // and leaves no orphan.
                    let mut truncated = packs.iter().rev().skip_while(|pack| !pack.is_truncation());
                    let inline = new.iter().filter(|pack| pack.is_inline());
                    inline_bytes += inline.map(|pack| pack.payload.len()).sum::<usize>();
                    if truncated.any(|pack| !pack.is_inline())
                        || chunks > CHUNKS_TOGETHER_MAX
                        || inline_bytes > COMMAND_INLINE_BYTES_MAX
                    {
                        break;
                    }
                    match earlier {
                        Some(at) => content[at].1 = packs,
                        None => content.push((file, packs)),
                    }
                }
            }
            count += 1;
        }
        let parts = Vec::from_iter(
            content
                .iter()
                .map(|(open_inode, packs)| Part::buffered(open_inode, packs)),
        );
        if changes.is_empty() && parts.iter().all(|part| part.packs.is_empty()) {
            return Ok(count);
        }
        let together = self.entries_of(changes.into_iter().map(Arc::as_ref), decided + count as u64);
        for part in &parts {
            let puts = Vec::from_iter(part.packs.iter().filter_map(|pack| part.open_inode.put_of(pack)));
            let _upload = (!puts.is_empty()).then(|| self.uploads.begin());
            join_all(puts).await;
        }
        // Data comes last, because the same command may create its file or change the file's attributes.
        match self
            .mount
            .send_together(&parts, &together, &|_| {}, Requester::Nobody)
            .await
        {
            Ok(_) => Ok(count),
            // The command was not sent, because one file has lost its lock. The other entries can still be
            // committed.
            Err(FsError::Io) if parts.iter().any(|part| self.mount.may_commit(part).is_err()) => Ok(0),
            Err(error) => Err(self.note_sent(together.through, error)),
        }
    }

    fn entries_of<'a>(&self, changes: impl IntoIterator<Item = &'a Change>, through: u64) -> Entries {
        let queue = &self.mount.leases.lock().queue;
        let mut entries = Entries {
            through,
            ..Entries::default()
        };
        for change in changes {
            entries.authors.add(entries.operations.len(), &change.author);
            entries.operations.extend(queue.operations_of(change));
        }
        entries
    }

    /// Records that the entries up to `through` may have taken effect, if `error` leaves their outcome
    /// unknown.
    fn note_sent(&self, through: u64, error: FsError) -> FsError {
        if error.is_undecided() {
            self.mount.leases.lock().queue.note_sent(through);
        }
        error
    }

    /// Commits the oldest entry, which has this `number`.
    async fn commit_change(
        &self,
        change: &Change,
        number: u64,
        was_sent: bool,
        incident: &mut Incident,
    ) -> Result<(), FsError> {
        let error = if incident.is_open()
            && (incident.withholds(change) || self.belongs_to_conflicting(change, incident))
        {
            None
        } else {
            match self
                .mount
                .send_together(
                    &[],
                    &self.entries_of([change], number),
                    &|_| {},
                    Requester::Nobody,
                )
                .await
            {
                Ok(_) => {
                    self.follow_diversion(change, incident);
                    return Ok(());
                }
                Err(error) if error.is_undecided() => return Err(self.note_sent(number, error)),
                Err(FsError::NoSpace) if self.mount.options.durability == Durability::Fsync => {
                    return Err(FsError::NoSpace);
                }
                Err(error) => Some(error),
            }
        };
        let rejected = self.reject_change(change, error, was_sent, incident).await;
        rejected.map_err(|error| self.note_sent(number, error))
    }

    /// Commits the packs of `file` up to `last`, which form the oldest entry. The caller holds the commit
    /// lock.
    async fn commit_content(
        &self,
        file: &OpenInode,
        last: u64,
        number: u64,
        was_sent: bool,
        incident: &mut Incident,
    ) -> Result<(), FsError> {
        loop {
            let (mut packs, acknowledged) = file.queued_batch(last);
            let part = Part::buffered(file, &packs);
            if acknowledged > 0 && self.mount.may_commit(&part).is_err() {
                // A truncation or append that preceded a lost lock is still committed.
                packs.truncate(acknowledged);
            }
            let Some(oldest) = packs.first() else {
                return Ok(());
            };
            if incident.forbids(file, &packs) {
                return self.reject_content(file, None, was_sent, incident).await;
            }
            let Err(error) = self
                .mount
                .send(Part::buffered(file, &packs), &|_| {}, Requester::Nobody)
                .await
            else {
                continue;
            };
            let is_acknowledged = file.is_acknowledged(oldest);
            if is_acknowledged && (error.is_undecided() || error == FsError::NoSpace) {
                return Err(self.note_sent(number, error));
            }
            if is_acknowledged
                || (error == FsError::Stale && self.mount.options.durability == Durability::Fsync)
            {
                return self.reject_content(file, Some(error), was_sent, incident).await;
            }
            // No close has returned, so no later entry relies on the data.
            self.settle_failure(file, &packs, error).await;
        }
    }

    /// Whether the oldest entry is waiting for disk space, which blocks all later changes.
    pub(crate) fn is_stalled(&self) -> bool {
        self.is_stalled.load(Relaxed)
    }
}

/// The inode numbers that this mount has reserved for deferred creations.
#[derive(Debug, Default)]
struct Numbers {
    free: VecDeque<InodeNumber>,
    is_reserving: bool,
    refused_at: Option<Instant>,
}

impl Numbers {
    /// Returns whether the caller must reserve more numbers. After returning true, it returns false until
    /// [`Numbers::reserved`] is called.
    fn begin_reserving(&mut self) -> bool {
        let is_needed = self.free.len() < NUMBERS_MIN
            && !self.is_reserving
            && self.refused_at.is_none_or(|at| at.elapsed() > REFUSED_PAUSE);
        self.is_reserving |= is_needed;
        is_needed
    }

    /// Adds the reserved range that starts at `first`, which is `None` if the reservation failed.
    fn reserved(&mut self, first: Option<InodeNumber>) {
        self.is_reserving = false;
        self.refused_at = first.is_none().then(Instant::now);
        if let Some(InodeNumber(first)) = first {
            let numbers = first..first + u64::from(RESERVED_INODES_MAX);
            self.free.extend(numbers.map(InodeNumber));
        }
    }
}
