//! Committing the journal: in order, and many entries in one command, because a command costs much more than what it does.
//!
//! That happens when somebody asks for what is in it: `fsync`, a change that cannot be held back, another mount. Otherwise after
//! [`crate::FsOptions::dirty_age_ms`], or when much has come together.

use std::sync::{Arc, Weak};
use std::time::Instant;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorumfs_client::{JournalHolder, has_time_limit};
use quorumfs_proto::limits::{COMMAND_INLINE_BYTES_MAX, COMMAND_OPERATIONS_MAX};
use quorumfs_proto::{FsError, Operation};
use tokio::time::timeout;

use super::{Change, ENTRIES_MAX, Entry};
use crate::commit::{Part, spawn_commit};
use crate::commit_lock::lock_after_append;
use crate::handles::SharedInode;
use crate::interrupt::interruptible;
use crate::{Cluster, Durability, Filesystem, OpenInode};

/// Most chunks in one command of several files.
const CHUNKS_TOGETHER_MAX: usize = 128;

/// The state of the commits.
#[derive(Debug)]
pub(crate) struct Commits<Put> {
    /// Held while entries are committed; taken before any commit lock.
    turn: tokio::sync::Mutex<()>,
    /// Why a change was refused after its call had returned, until a sync has reported it.
    refusal: Mutex<Option<FsError>>,
    /// The same for the content of files; a sync reports those that no handle has.
    refused: Mutex<Vec<Arc<SharedInode<Put>>>>,
}

impl<Put> Default for Commits<Put> {
    fn default() -> Commits<Put> {
        Commits {
            turn: tokio::sync::Mutex::default(),
            refusal: Mutex::default(),
            refused: Mutex::default(),
        }
    }
}

/// The oldest entries, as one command has them.
#[derive(Default)]
pub(crate) struct Entries {
    /// Those of the changes.
    pub(crate) operations: Vec<Operation>,
    /// The number of the last entry; 0 in a command without any.
    pub(crate) through: u64,
}

/// The journal as the cluster sees it. Weak, because the filesystem has the cluster.
pub(crate) struct Holder<C: Cluster>(pub(crate) Weak<Filesystem<C>>, pub(crate) Durability);

impl<C: Cluster> JournalHolder for Holder<C> {
    fn has_entries(&self) -> bool {
        let filesystem = self.0.upgrade();
        filesystem.is_some_and(|filesystem| !filesystem.leased.lock().journal.is_empty())
    }

    fn holds_all_changes(&self) -> bool {
        self.1 == Durability::Fsync
    }

    fn commit(&self) -> BoxFuture<'static, ()> {
        let committing = self.0.upgrade().and_then(|filesystem| {
            let last = {
                let journal = &mut filesystem.leased.lock().journal;
                journal.expose();
                (!journal.is_empty()).then(|| journal.last())?
            };
            Some(filesystem.start_commits(last))
        });
        futures::future::OptionFuture::from(committing).map(drop).boxed()
    }
}

impl<C: Cluster> Filesystem<C> {
    /// Commits the entries up to `last` in a task. Programs have seen them: whoever waits may give up, but the commit does not. What
    /// is not decided is tried again later.
    pub(super) fn start_commits(&self, last: u64) -> impl Future<Output = Result<(), FsError>> + use<C> {
        let filesystem = self.own.upgrade();
        spawn_commit(async move { filesystem.ok_or(FsError::Io)?.commit_through(last).await })
    }

    /// Waits until all entries are decided that were made before this call. The caller holds no commit lock. Failures of content
    /// are recorded for the handles of its file.
    ///
    /// # Errors
    /// Why it is not known whether they are committed: [`FsError::TimedOut`], after which that goes on, or [`FsError::Io`].
    pub(crate) async fn commit_journal(&self) -> Result<(), FsError> {
        let last = {
            let journal = &self.leased.lock().journal;
            if journal.is_empty() {
                return Ok(());
            }
            journal.last()
        };
        let committed = self
            .within_call_time(interruptible(self.start_commits(last)))
            .await;
        if committed.is_err() {
            let journal = &mut self.leased.lock().journal;
            journal.overdue = journal.overdue.max(last);
        }
        committed
    }

    /// Waits for `work`, which may be dropped, as long as a call may take.
    ///
    /// # Errors
    /// [`FsError::TimedOut`] after that.
    pub(crate) async fn within_call_time<T>(
        &self,
        work: impl Future<Output = Result<T, FsError>>,
    ) -> Result<T, FsError> {
        match self.options.call_timeout.filter(|_| has_time_limit()) {
            Some(limit) => timeout(limit, work).await.unwrap_or(Err(FsError::TimedOut)),
            None => work.await,
        }
    }

    /// Commits the journal if it has an entry from before `time`.
    pub(crate) async fn commit_old_entries(&self, time: Instant) {
        let is_old = |(at, _): &(Instant, _)| *at < time;
        if self.leased.lock().journal.entries.front().is_some_and(is_old) {
            // What is not decided is tried again later.
            let _ = self.commit_journal().await;
        }
    }

    /// Returns why an entry did not take effect whose call had returned for good, once. With [`Durability::Close`] there is none: each
    /// is of a file whose close tells.
    pub(crate) fn take_refusal(&self) -> Result<(), FsError> {
        match self.options.durability {
            Durability::Close => Ok(()),
            Durability::Fsync => self.take_any_refusal(),
        }
    }

    /// Returns why any entry did not take effect since the last call.
    pub(crate) fn take_any_refusal(&self) -> Result<(), FsError> {
        let refusal = self.commits.refusal.lock().take();
        let files = std::mem::take(&mut *self.commits.refused.lock());
        let unreported = files
            .iter()
            .map(|file| file.state.lock().failures.take_unreported());
        unreported.fold(refusal.map_or(Ok(()), Err), Result::and)
    }

    async fn commit_through(&self, last: u64) -> Result<(), FsError> {
        let _turn = self.commits.turn.lock().await;
        loop {
            let (entries, decided, was_sent) = {
                let journal = &self.leased.lock().journal;
                if journal.decided >= last {
                    return Ok(());
                }
                // Those that came later are in order, too. Each takes two operations.
                let entries = journal.entries.iter().take(COMMAND_OPERATIONS_MAX / 2);
                let entries = Vec::from_iter(entries.map(|(_, entry)| entry.clone()));
                (entries, journal.decided, journal.decided < journal.sent)
            };
            let count = self.commit_entries(&entries, decided, was_sent).await?;
            self.leased.lock().journal.forget(decided + count as u64);
            for entry in &entries[..count] {
                if let Entry::Content { file, .. } = entry {
                    self.open.remove_if_idle(file);
                }
            }
        }
    }

    /// Commits the first of `entries`, which follow the one with the number `decided`, and as many after it as one command has room
    /// for; returns how many are decided.
    async fn commit_entries(
        &self,
        entries: &[Entry<OpenInode<C>>],
        decided: u64,
        was_sent: bool,
    ) -> Result<usize, FsError> {
        let _lock = match &entries[0] {
            Entry::Change(_) => None,
            Entry::Content { file, .. } => Some(lock_after_append(file).await?),
        };
        if !was_sent && entries.len() > 1 {
            match self.commit_together(entries, decided).await {
                Err(error) if error.is_undecided() => return Err(error),
                // Sent alone, to find out which was refused.
                Ok(0) | Err(_) => {}
                committed => return committed,
            }
        }
        match &entries[0] {
            Entry::Change(change) => self.commit_change(change, decided + 1, was_sent).await?,
            Entry::Content { file, last, .. } => {
                // Failures are recorded for the handles. A sync of anything vouches for all closes before it, too.
                if self.commit_up_to(file, *last).await.is_err()
                    && self.options.durability == Durability::Fsync
                {
                    let mut files = self.commits.refused.lock();
                    if files.len() < ENTRIES_MAX {
                        files.push(Arc::clone(file));
                    }
                }
            }
        }
        Ok(1)
    }

    /// Sends as many of `entries` as one command has room for, and returns their number. The caller holds the commit lock of the first.
    async fn commit_together(&self, entries: &[Entry<OpenInode<C>>], decided: u64) -> Result<usize, FsError> {
        let (mut together, mut content, mut locks) = (Entries::default(), Vec::new(), Vec::new());
        let (mut count, mut chunks, mut inline_bytes) = (0, 0, 0);
        for entry in entries {
            match entry {
                Entry::Change(change) => together.operations.extend(change.operations.iter().cloned()),
                Entry::Content { file, last, .. } => {
                    if count > 0 {
                        // Somebody commits it, or it was closed twice.
                        let Ok(lock) = file.commit_lock.try_lock() else {
                            break;
                        };
                        locks.push(lock);
                    }
                    let state = file.state.lock();
                    let packs = state.buffer.next_batch(*last);
                    chunks += packs.len();
                    let inline = packs.iter().filter(|pack| pack.is_inline());
                    inline_bytes += inline.map(|pack| pack.payload.len()).sum::<usize>();
                    if state.held_append.is_some()
                        || packs.last().is_some_and(|youngest| youngest.sequence < *last)
                        || chunks > CHUNKS_TOGETHER_MAX
                        || inline_bytes > COMMAND_INLINE_BYTES_MAX
                    {
                        break;
                    }
                    content.push((file, packs));
                }
            }
            count += 1;
        }
        let parts = Vec::from_iter(content.iter().map(|(node, packs)| Part { node, packs }));
        if together.operations.is_empty() && parts.iter().all(|part| part.packs.is_empty()) {
            return Ok(count);
        }
        together.through = decided + count as u64;
        // Content comes last: its file may be created by the same command, and a change of its attributes counts.
        let sent = self.send_together(&parts, &together, &|_| {}).await;
        let is_fenced = |part: &Part<'_, C>| !part.packs.is_empty() && self.keeps_locks(part.node).is_err();
        match sent {
            Ok(_) => Ok(count),
            // This mount has refused it, for the sake of one file: the other entries can be committed.
            Err(FsError::Io) if parts.iter().any(is_fenced) => Ok(0),
            Err(error) => Err(self.note_sent(together.through, error)),
        }
    }

    /// Notes that the entries up to `through` may have taken effect, if `error` leaves that open.
    fn note_sent(&self, through: u64, error: FsError) -> FsError {
        if error.is_undecided() {
            let journal = &mut self.leased.lock().journal;
            journal.sent = journal.sent.max(through);
        }
        error
    }

    /// Commits the oldest entry, which has this `number`.
    async fn commit_change(&self, change: &Change, number: u64, was_sent: bool) -> Result<(), FsError> {
        let alone = Entries {
            operations: change.operations.to_vec(),
            through: number,
        };
        let error = match self.send_together(&[], &alone, &|_| {}).await {
            Ok(_) => return Ok(()),
            Err(error) if error.is_undecided() => return Err(self.note_sent(number, error)),
            Err(error) => error,
        };
        {
            // What programs have seen is not true, nor what builds on it.
            let mut leased = self.leased.lock();
            leased.view.clear();
            leased.numbers.give_up();
        }
        if was_sent {
            // It took effect when it was sent first.
            tracing::debug!(%error, "a change that was sent twice is refused");
            return Ok(());
        }
        let [_, operation] = &change.operations;
        let (reported, why) = match error {
            FsError::NoSpace => (error, "the disks are full"),
            _ => (
                FsError::Io,
                "the mount was cut off, and another one changed the same names or permissions",
            ),
        };
        tracing::warn!(%error, ?operation, "a change did not take effect: {why}");
        if let Some(file) = change.created.and_then(|inode| self.open.find(inode)) {
            let mut state = file.state.lock();
            state.is_lost = true;
            state.failures.record(reported);
        }
        *self.commits.refusal.lock() = Some(reported);
        Ok(())
    }
}
