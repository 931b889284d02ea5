//! `durability=fsync`: changes that return before their commit.
//!
//! Closes, and changes of names that the cluster holds back here ([`Cluster::hold_back`]), wait in one queue, in the order in which
//! programs made them. They are committed in that order, many in one command, because a command costs much more than what it
//! does. Every other change of this mount waits until all that were queued before it are committed.
//!
//! Invariant: so a crash leaves, and other mounts see, a prefix of what programs did.
//!
//! The queue is drained when somebody asks for what is in it: `fsync`, a change that cannot wait, another mount that wants to
//! know of the directory. Otherwise after [`super::FsOptions::dirty_age_ms`], or when much has come together. A close of a file
//! that others may have open is committed at once, because no one asks for its bytes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use quorumfs_client::{has_time_limit, without_time_limit};
use quorumfs_proto::limits::{COMMAND_INLINE_BYTES_MAX, COMMAND_OPERATIONS_MAX};
use quorumfs_proto::{Command, FsError, InodeNumber, Operation, Outcome};
use tokio::time::timeout;

use super::commit::Part;
use super::{Cluster, Durability, Filesystem, OpenInode};
use crate::commit_lock::lock_after_append;
use crate::handles::{Scope, SharedInode};
use crate::interrupt::interruptible;
use crate::write_buffer::Pack;

/// Most changes in the queue: beyond it a change waits until all are committed. Some tens of milliseconds of work.
const QUEUED_MAX: usize = 2048;
/// As many changes as one command has room for: they are committed without waiting for more.
const ENOUGH: usize = 120;
/// How many changes are looked at for one that is queued already.
const LATEST: usize = 16;
/// Most chunks in one command of several closes.
const CHUNKS_TOGETHER_MAX: usize = 128;

/// A change that is not committed.
#[derive(Debug)]
enum Change<Put> {
    /// The bytes of a file, up to the pack `last`.
    Content { node: Arc<SharedInode<Put>>, last: u64 },
    /// A change that took effect here.
    Held(Arc<[Operation; 2]>),
}

impl<Put> Clone for Change<Put> {
    fn clone(&self) -> Change<Put> {
        match self {
            Change::Content { node, last } => Change::Content {
                node: Arc::clone(node),
                last: *last,
            },
            Change::Held(operations) => Change::Held(Arc::clone(operations)),
        }
    }
}

/// The queued changes; see the module documentation.
#[derive(Debug)]
pub(super) struct ChangeQueue<Put> {
    queue: Mutex<Queue<Put>>,
    /// Held while draining; taken before any commit lock.
    drain_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct Queue<Put> {
    /// Oldest first, with the time of the change.
    changes: VecDeque<(Instant, Change<Put>)>,
    /// Changes committed since the start.
    committed: u64,
    /// How many of the oldest may have taken effect: they were sent, and nobody answered.
    undecided: usize,
    /// Why a change did not take effect, until a sync has reported it.
    failure: Option<FsError>,
    /// Files of which content could not be committed, until a sync has reported those that no handle has.
    lost: Vec<Arc<SharedInode<Put>>>,
}

impl<Put> Default for ChangeQueue<Put> {
    fn default() -> ChangeQueue<Put> {
        ChangeQueue {
            queue: Mutex::new(Queue {
                changes: VecDeque::new(),
                committed: 0,
                undecided: 0,
                failure: None,
                lost: Vec::new(),
            }),
            drain_lock: tokio::sync::Mutex::default(),
        }
    }
}

impl<Put> Queue<Put> {
    fn queued_total(&self) -> u64 {
        self.committed + self.changes.len() as u64
    }

    /// Adds a change; returns whether one more command is full.
    fn push(&mut self, change: Change<Put>) -> bool {
        self.changes.push_back((Instant::now(), change));
        self.changes.len().is_multiple_of(ENOUGH)
    }
}

/// Changes that one command commits.
struct Together<'a, C: Cluster> {
    count: usize,
    operations: Vec<Operation>,
    content: Vec<(&'a OpenInode<C>, Vec<Arc<Pack>>)>,
}

impl<C: Cluster> Filesystem<C> {
    /// Lets `operation` take effect here, if that is possible, and queues its commit.
    pub(super) fn hold_back(&self, operation: &Operation) -> Option<Outcome> {
        if self.options.durability == Durability::Close {
            return None;
        }
        let (outcome, is_enough) = {
            // The lock keeps the order of the queue that of the changes.
            let mut queue = self.changes.queue.lock();
            if queue.changes.len() >= QUEUED_MAX {
                return None;
            }
            let held = self.cluster.hold_back(operation, None)?;
            (held.outcome, queue.push(Change::Held(Arc::new(held.operations))))
        };
        if is_enough {
            self.drain_soon();
        }
        self.update_open_files(&outcome.touched);
        Some(outcome)
    }

    /// Like [`Filesystem::hold_back`], for an operation before which the bytes written to `inode` must be committed.
    pub(super) fn hold_back_after_writes(
        &self,
        inode: InodeNumber,
        operation: &Operation,
    ) -> Option<Outcome> {
        if self.options.durability == Durability::Close {
            return None;
        }
        if let Some(node) = self.open.find(inode) {
            self.queue_content(&node);
        }
        self.hold_back(operation)
    }

    /// Queues the commit of a close of `node`.
    pub(super) fn queue_close(&self, node: &OpenInode<C>) {
        let Some(is_enough) = self.queue_content(node) else {
            return;
        };
        // Of a new file nobody else knows.
        if is_enough || !self.cluster.is_held_back(node.inode) {
            self.drain_soon();
        }
    }

    /// Queues the commit of the bytes written to `node`, if there are any; returns whether there is enough for a command.
    pub(super) fn queue_content(&self, node: &OpenInode<C>) -> Option<bool> {
        if node.state.lock().is_clean() {
            return None;
        }
        let last = self.seal(node, Scope::Everything);
        let is_large = !node.state.lock().puts.is_empty();
        let content = Change::Content {
            node: Arc::clone(node),
            last,
        };
        let mut queue = self.changes.queue.lock();
        // The end of a handle follows its close. A content that is queued twice does no harm.
        let latest = queue.changes.iter().rev().take(LATEST);
        let is_queued = latest.map(|(_, change)| change).any(|change| match change {
            Change::Content {
                node: queued,
                last: to,
            } => *to == last && Arc::ptr_eq(queued, node),
            Change::Held(_) => false,
        });
        (!is_queued).then(|| queue.push(content) || is_large)
    }

    /// Starts to commit what is queued.
    fn drain_soon(&self) {
        if let Some(filesystem) = self.own.upgrade() {
            quorumfs_tasks::spawn(async move {
                // What is not decided is tried again later.
                let _ = filesystem.drain_changes().await;
            });
        }
    }

    /// Waits until all changes queued before this call are committed, with `durability=fsync`. The caller holds no commit
    /// lock. Failures of content are recorded for the handles of its file.
    ///
    /// # Errors
    /// Why it is not known whether they are committed: [`FsError::TimedOut`], after which that goes on, or [`FsError::Io`].
    pub(super) async fn drain_changes(&self) -> Result<(), FsError> {
        let drained_at = {
            let queue = self.changes.queue.lock();
            if queue.changes.is_empty() {
                return Ok(());
            }
            queue.queued_total()
        };
        let Some(filesystem) = self.own.upgrade() else {
            return Err(FsError::Io);
        };
        // Programs have seen these changes: whoever waits may give up, but the commit does not.
        let draining = async move { filesystem.commit_queued(drained_at).await };
        let draining = quorumfs_tasks::spawn(without_time_limit(draining));
        let drained = async { draining.await.unwrap_or(Err(FsError::Io)) };
        self.within_call_time(interruptible(drained)).await
    }

    /// Waits for `work`, which may be dropped, as long as a call may take.
    ///
    /// # Errors
    /// [`FsError::TimedOut`] after that.
    pub(super) async fn within_call_time<T>(
        &self,
        work: impl Future<Output = Result<T, FsError>>,
    ) -> Result<T, FsError> {
        match self.options.call_timeout.filter(|_| has_time_limit()) {
            Some(limit) if self.options.durability == Durability::Fsync => {
                timeout(limit, work).await.unwrap_or(Err(FsError::TimedOut))
            }
            _ => work.await,
        }
    }

    /// Commits the changes up to the one with the number `last`, counted since the start.
    async fn commit_queued(&self, last: u64) -> Result<(), FsError> {
        let _lock = self.changes.drain_lock.lock().await;
        loop {
            let (changes, undecided) = {
                let queue = self.changes.queue.lock();
                if queue.committed >= last || queue.changes.is_empty() {
                    return Ok(());
                }
                // Those that came later are in order, too.
                let changes = queue.changes.iter().take(COMMAND_OPERATIONS_MAX);
                let changes: Vec<_> = changes.map(|(_, change)| change.clone()).collect();
                (changes, queue.undecided)
            };
            let committed = self.commit_changes(&changes, undecided).await?;
            {
                let mut queue = self.changes.queue.lock();
                queue.changes.drain(..committed);
                queue.committed += committed as u64;
                queue.undecided = queue.undecided.saturating_sub(committed);
            }
            for change in &changes[..committed] {
                if let Change::Content { node, .. } = change {
                    self.open.remove_if_idle(node);
                }
            }
        }
    }

    /// Commits changes that were queued before `time`.
    pub(super) async fn commit_old_changes(&self, time: Instant) {
        let is_old = |(at, _): &(Instant, _)| *at < time;
        if self.changes.queue.lock().changes.front().is_some_and(is_old) {
            // A failure is reported by the next sync.
            let _ = self.drain_changes().await;
        }
    }

    /// Returns why a change did not take effect, once.
    pub(super) fn take_failure_of_changes(&self) -> Result<(), FsError> {
        let (failure, lost) = {
            let mut queue = self.changes.queue.lock();
            (queue.failure.take(), std::mem::take(&mut queue.lost))
        };
        let unreported = lost
            .iter()
            .map(|node| node.state.lock().failures.take_unreported());
        unreported.fold(failure.map_or(Ok(()), Err), Result::and)
    }

    /// Commits the first of `changes`, and as many after it as one command has room for; returns how many are decided. The
    /// first `undecided` were sent before.
    async fn commit_changes(
        &self,
        changes: &[Change<super::Put<C>>],
        undecided: usize,
    ) -> Result<usize, FsError> {
        let first_lock = match changes.first() {
            None => return Ok(0),
            Some(Change::Held(_)) => None,
            Some(Change::Content { node, .. }) => match lock_after_append(node).await {
                Ok(lock) => Some(lock),
                Err(_) => return Ok(1),
            },
        };
        if undecided == 0 {
            let mut locks = Vec::new();
            let mut together: Together<'_, C> = Together {
                count: 0,
                operations: Vec::new(),
                content: Vec::new(),
            };
            let (mut chunks, mut inline_bytes) = (0, 0);
            for change in changes {
                if together.operations.len() + together.content.len() + 2 > COMMAND_OPERATIONS_MAX {
                    break;
                }
                match change {
                    Change::Held(operations) => together.operations.extend(operations.iter().cloned()),
                    Change::Content { node, last } => {
                        if together.count > 0 {
                            match node.commit_lock.try_lock() {
                                Ok(lock) => locks.push(lock),
                                // Somebody commits it, or it was closed twice.
                                Err(_) => break,
                            }
                        }
                        let state = node.state.lock();
                        let batch = state.buffer.next_batch(*last);
                        chunks += batch.len();
                        let inline = batch.iter().filter(|pack| pack.is_inline());
                        inline_bytes += inline.map(|pack| pack.payload.len()).sum::<usize>();
                        let is_whole = batch.last().is_none_or(|youngest| youngest.sequence == *last);
                        if state.held_append.is_some()
                            || !is_whole
                            || chunks > CHUNKS_TOGETHER_MAX
                            || inline_bytes > COMMAND_INLINE_BYTES_MAX
                        {
                            break;
                        }
                        together.content.push((node, batch));
                    }
                }
                together.count += 1;
            }
            if together.count > 0 {
                match self.send_changes(&together).await {
                    Ok(()) => return Ok(together.count),
                    Err(error @ (FsError::TimedOut | FsError::Io)) => return Err(error),
                    // Sent one by one, to find out which was refused.
                    Err(_) => {}
                }
            }
        }
        let result = match &changes[0] {
            Change::Held(operations) => self.commit_held(operations, undecided > 0).await,
            Change::Content { node, last } => {
                // Failures are recorded for the handles. A sync of anything vouches for all closes before it, too.
                if self.commit_up_to(node, *last).await.is_err() {
                    let mut queue = self.changes.queue.lock();
                    if queue.lost.len() < QUEUED_MAX {
                        queue.lost.push(Arc::clone(node));
                    }
                }
                Ok(())
            }
        };
        drop(first_lock);
        result.map(|()| 1)
    }

    async fn send_changes(&self, together: &Together<'_, C>) -> Result<(), FsError> {
        let parts = together.content.iter();
        let parts: Vec<Part<'_, C>> = parts.map(|(node, packs)| Part { node, packs }).collect();
        // Content comes last: its file may be created by the same command, and a change of its attributes counts.
        let sent = self.send_together(&parts, &together.operations, &|_| {}).await;
        if let Err(error) = sent {
            let is_fenced =
                |part: &Part<'_, C>| !part.packs.is_empty() && self.keeps_locks(part.node).is_err();
            if error == FsError::Io && parts.iter().any(is_fenced) {
                // This mount has refused it, for the sake of one file: the other changes can be committed.
                return Err(FsError::Stale);
            }
            self.note_undecided(together.count, error);
            return Err(error);
        }
        Ok(())
    }

    /// Notes that the oldest `count` changes may have taken effect, if `error` leaves that open.
    fn note_undecided(&self, count: usize, error: FsError) {
        if matches!(error, FsError::TimedOut | FsError::Io) {
            let mut queue = self.changes.queue.lock();
            queue.undecided = queue.undecided.max(count);
        }
    }

    /// Commits a change that took effect here.
    async fn commit_held(&self, operations: &[Operation; 2], was_sent: bool) -> Result<(), FsError> {
        let command = Command {
            chunks: Vec::new(),
            operations: operations.to_vec(),
        };
        match self.cluster.mutate(command, &[]).await {
            Ok(outcome) => self.update_open_files(&outcome.touched),
            Err(error @ (FsError::TimedOut | FsError::Io)) => {
                self.note_undecided(1, error);
                return Err(error);
            }
            // It took effect when it was sent first.
            Err(error) if was_sent => tracing::debug!(%error, "a change that was sent twice is refused"),
            Err(error) => {
                let [held_back, operation] = operations;
                tracing::warn!(
                    %error,
                    ?operation,
                    "a change did not take effect: the mount was cut off, and another one changed the same names"
                );
                if let (Operation::HeldBack { inode, .. }, Operation::Create { .. }) = (held_back, operation)
                    && let Some(node) = self.open.find(*inode)
                {
                    node.state.lock().failures.record(FsError::Io);
                }
                self.changes.queue.lock().failure = Some(FsError::Io);
            }
        }
        Ok(())
    }
}
