//! Decides when and how the dirty data of a file is committed. [`crate::send`] builds the commands.
//!
//! Invariants: commands that change the data of a file are sent one at a time under its commit lock, so they take effect in the order
//! of the writes. Packs stay readable in the buffer until their command has completed.
//!
//! Data either joins the write-back queue or is committed *directly*. If the data of a direct commit cannot be stored, it is
//! discarded and each handle reports the error, as after a failed write-back in the kernel ([`crate::failures`]).

mod append;

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{Shared, join_all};
use quorumfs_client::without_time_limit;
use quorumfs_proto::command::Privileges;
use quorumfs_proto::limits::LANES_MAX;
use quorumfs_proto::{FsError, Operation, Outcome};
use tokio::sync::{Semaphore, oneshot};

pub use self::append::may_be_first_part;
use crate::caches::page_tail::PageWrite;
use crate::call_time::{Awaited, spawn_commit};
use crate::commit_lock::{lock_after_append, lock_in_background};
use crate::dirty::DirtyData;
use crate::handles::{InodeState, OpenFiles, Queued, Scope};
use crate::interrupt::{check_interrupted, interruptible};
use crate::send::Sender;
use crate::write_back::{Waiting, WriteBack};
use crate::write_buffer::{Due, Pack};
use crate::{Cluster, Durability, FsOptions, OpenInode, Put};

/// Maximum number of unfinished puts that one command waits for. A command that waited for all of them would free buffer space only
/// after the last put, and the network would be idle until the application has written more.
const AWAITED_PUTS_MAX: usize = 8;

/// Maximum number of concurrent background commits. The other lanes stay free for calls that an application waits for, which would
/// otherwise queue behind the commits of all dirty files.
const BACKGROUND_COMMITS_MAX: usize = LANES_MAX as usize / 2;

/// Decides when the data of a file is committed, and whether through the write-back queue.
pub(crate) struct Committer<C: Cluster> {
    options: Arc<FsOptions>,
    open: Arc<OpenFiles<Put<C>>>,
    dirty: Arc<DirtyData<C>>,
    sender: Arc<Sender<C>>,
    write_back: Arc<WriteBack<C>>,
    background: Semaphore,
}

impl<C: Cluster> Committer<C> {
    pub(crate) fn new(
        options: &Arc<FsOptions>,
        open: &Arc<OpenFiles<Put<C>>>,
        dirty: &Arc<DirtyData<C>>,
        sender: &Arc<Sender<C>>,
        write_back: &Arc<WriteBack<C>>,
    ) -> Arc<Self> {
        Arc::new(Committer {
            options: Arc::clone(options),
            open: Arc::clone(open),
            dirty: Arc::clone(dirty),
            sender: Arc::clone(sender),
            write_back: Arc::clone(write_back),
            background: Semaphore::new(BACKGROUND_COMMITS_MAX),
        })
    }

    /// Commits the bytes written before the call that are within `scope`.
    pub(crate) async fn commit(self: &Arc<Self>, node: &OpenInode<C>, scope: Scope) -> Result<(), FsError> {
        if self.write_back.goes_with_queue(node.inode) {
            let committed = Box::pin(self.commit_with_queue(node, scope)).await;
            if committed.inspect_err(|_| node.state.lock().commit_later())? {
                return Ok(());
            }
        }
        if !self.keeps_bytes() || self.options.call_timeout.is_none() {
            return Box::pin(self.commit_directly(node, scope, None)).await;
        }
        let committer = Arc::clone(self);
        let (file, (behind_queue, passed)) = (Arc::clone(node), oneshot::channel());
        let committed =
            spawn_commit(async move { committer.commit_directly(&file, scope, Some(behind_queue)).await });
        // The commit first waits for the queue, and from then on depends only on the puts of its own file.
        let passed = interruptible(passed.map(|_| Ok(())));
        self.write_back
            .within_call_time(|| self.write_back.awaited_by_queue(), passed)
            .await?;
        self.write_back
            .within_call_time(|| node.awaited(), interruptible(committed))
            .await
    }

    /// Commits the data that must precede a change which other mounts can see. Lost data is reported to the handles of the file.
    ///
    /// # Errors
    /// Fails if the data is still uncommitted. The change must not be made then.
    pub(crate) async fn commit_before_change(self: &Arc<Self>, node: &OpenInode<C>) -> Result<(), FsError> {
        match self.commit(node, Scope::Everything).await {
            Err(error) if !node.state.lock().is_clean() => Err(error),
            _ => Ok(()),
        }
    }

    /// Whether commits continue after a call has timed out, because the application might never learn of a failure.
    fn keeps_bytes(&self) -> bool {
        self.options.durability == Durability::Fsync
    }

    /// Tries to commit the data of `node` as part of the write-back queue. Returns false if it needs a direct commit.
    async fn commit_with_queue(&self, node: &OpenInode<C>, scope: Scope) -> Result<bool, FsError> {
        if scope != Scope::Everything {
            return Ok(false);
        }
        // Finish the puts first, so that entries of other applications do not wait for them. The commit checks their results.
        self.dirty.seal(node, scope);
        let puts = Vec::from_iter(node.state.lock().puts.values().cloned());
        self.write_back
            .within_call_time(|| node.awaited(), interruptible(join_all(puts).map(Ok)))
            .await?;
        if !self.write_back.append_content(node, Waiting::Caller) {
            return Ok(false);
        }
        self.write_back.commit_queue().await?;
        if self.options.durability == Durability::Close {
            // This close must also commit the attributes that were set meanwhile.
            self.write_back.commit_before(node.inode).await?;
        }
        Ok(true)
    }

    /// Commits outside the queue. Drops `behind_queue` once the entries that must come first are committed.
    async fn commit_directly(
        &self,
        node: &OpenInode<C>,
        scope: Scope,
        behind_queue: Option<oneshot::Sender<()>>,
    ) -> Result<(), FsError> {
        let result = {
            let direct = self.write_back.begin_direct_commit(node, scope).await?;
            drop(behind_queue);
            let lock = self
                .write_back
                .within_call_time(|| node.awaited(), lock_after_append(node))
                .await;
            let _lock = lock.inspect_err(|_| node.state.lock().commit_later())?;
            self.commit_up_to(node, self.write_back.last_in_order(node, &direct))
                .await
        };
        self.open.remove_if_idle(node);
        result
    }

    /// Commits in a background task, unless one is already waiting to commit this file; that task's scope is then widened to
    /// include `scope`.
    pub(crate) fn commit_in_background(self: &Arc<Self>, node: &OpenInode<C>, scope: Scope) {
        if let Some(last) = self.write_back.queue_appends(node) {
            drop(self.write_back.start_commits(last));
            let state = node.state.lock();
            if state.buffer.bytes_after(state.queued_through) == 0 {
                return;
            }
        }
        {
            let mut state = node.state.lock();
            let queued = state.queued_commit;
            state.queued_commit = queued.max(Some(scope));
            if queued.is_some() {
                return;
            }
        }
        let (committer, node) = (Arc::clone(self), Arc::clone(node));
        let committing = async move {
            // Acquired before the commit is announced, so that the write-back queue never waits for a permit.
            let _permit = committer.background.acquire().await;
            let Ok(mut direct) = committer.write_back.begin_direct_commit(&node, scope).await else {
                node.state.lock().queued_commit = None;
                return;
            };
            let is_behind = {
                let _lock = lock_in_background(&node).await;
                direct.scope = node.state.lock().queued_commit.take().unwrap_or(scope);
                let last = committer.write_back.last_in_order(&node, &direct);
                let is_behind = last < node.state.lock().buffer.last_sequence();
                // A failure is recorded for the handles.
                let _recorded = committer.commit_up_to(&node, last).await;
                is_behind
            };
            drop(direct);
            if is_behind {
                // Writers may be waiting for the buffer space of these packs.
                committer.commit_in_background(&node, Scope::Sealed);
            }
            committer.open.remove_if_idle(&node);
        };
        if self.keeps_bytes() {
            quorumfs_runtime::spawn(without_time_limit(committing))
        } else {
            quorumfs_runtime::spawn(committing)
        };
    }

    /// Commits the packs up to the sequence `last`; the caller holds the commit lock.
    async fn commit_up_to(&self, node: &OpenInode<C>, last: u64) -> Result<(), FsError> {
        let mut result = self.commit_held_append(node).await;
        loop {
            let packs = next_ready_batch(&node.state.lock(), last);
            if packs.is_empty() {
                return result;
            }
            if let Err(error) = self.sender.send_or_discard(node, &packs).await {
                result = result.and(Err(error));
            }
        }
    }

    /// Sends `operation`, which refers to `node`, together with the commit of the bytes written before the call: in the same command,
    /// unless the cluster rejects that.
    pub(crate) async fn commit_with(
        &self,
        node: &OpenInode<C>,
        operation: Operation,
    ) -> Result<Outcome, FsError> {
        let outcome = {
            let direct = self.write_back.announce_direct_commit(node, Scope::Everything);
            let locking = async {
                self.write_back
                    .commit_before_operations(std::slice::from_ref(&operation))
                    .await?;
                self.write_back
                    .within_call_time(|| node.awaited(), lock_after_append(node))
                    .await
            };
            let _lock = locking.await.inspect_err(|_| node.state.lock().commit_later())?;
            self.commit_with_locked(node, self.write_back.last_in_order(node, &direct), operation)
                .await
        };
        self.open.remove_if_idle(node);
        outcome.map_err(|error| node.state.lock().explain(error))
    }

    async fn commit_with_locked(
        &self,
        node: &OpenInode<C>,
        last: u64,
        operation: Operation,
    ) -> Result<Outcome, FsError> {
        let add = |operations: &mut Vec<Operation>| operations.push(operation.clone());
        // A failure is recorded for the handles.
        let _recorded = self.commit_held_append(node).await;
        loop {
            let packs = node.state.lock().buffer.next_batch(last);
            let is_last = packs.last().is_none_or(|youngest| youngest.sequence == last);
            if !is_last {
                // A failure is recorded for the handles; it does not concern the operation.
                let _recorded = self.sender.send_or_discard(node, &packs).await;
                continue;
            }
            if let Err(gone) = check_interrupted().await {
                let _recorded = self.sender.send_or_discard(node, &packs).await;
                return Err(gone);
            }
            let sending = self.sender.send(node, &packs, &add);
            // Written bytes are not dropped when the caller of the operation is interrupted.
            let sent = if packs.is_empty() {
                interruptible(sending).await
            } else {
                sending.await
            };
            match sent {
                Err(error) if !packs.is_empty() && is_rejection(error) => {
                    // Sent separately, to find out which of the two was rejected.
                    let _recorded = self.sender.send_or_discard(node, &packs).await;
                    return self.sender.send(node, &[], &add).await;
                }
                Err(error) => {
                    self.sender.discard_failed(node, &packs, error);
                    return Err(error);
                }
                Ok(outcome) => return Ok(outcome),
            }
        }
    }

    /// Adds `data` to the file's buffer once the mount has space for it. `page_write` is set for a write through the page cache.
    pub(crate) async fn buffer(
        self: &Arc<Self>,
        node: &OpenInode<C>,
        offset: u64,
        data: Bytes,
        privileges: Privileges,
        page_write: Option<PageWrite>,
    ) -> Result<(), FsError> {
        self.wait_for_space(node).await?;
        let due = {
            let mut state = node.state.lock();
            if state
                .queued
                .is_some_and(|queued| queued.through == Queued::UNSEALED)
            {
                // Seal the deferred appends first, because the queue has admitted them but not this write.
                self.dirty.seal_locked(node, &mut state);
            }
            if let Some(sent) = page_write {
                let size = state.size();
                let end = offset + data.len() as u64;
                state.tail.record_write(size, offset, end, sent);
            }
            self.dirty
                .add_to_buffer(node, &mut state, offset, data, privileges);
            state.buffer.due()
        };
        match due {
            Due::Nothing => {}
            Due::Sealed => self.commit_in_background(node, Scope::Sealed),
            Due::Everything => self.commit_in_background(node, Scope::Everything),
        }
        Ok(())
    }

    /// Waits until the mount can buffer more data of `node`, and commits all dirty files meanwhile. Any put helps to free space.
    async fn wait_for_space(self: &Arc<Self>, node: &OpenInode<C>) -> Result<(), FsError> {
        let commit_all = || {
            for dirty in self.dirty.nodes() {
                self.commit_in_background(&dirty, Scope::Everything);
            }
        };
        let space = self.dirty.wait_for_space(node, commit_all).map(Ok);
        self.write_back
            .within_call_time(|| Awaited::All, interruptible(space))
            .await
    }
}

/// Returns the packs up to `last` for the next command, of which at most [`AWAITED_PUTS_MAX`] have unfinished puts.
fn next_ready_batch<F: Future>(state: &InodeState<Shared<F>>, last: u64) -> Vec<Arc<Pack>>
where
    F::Output: Clone,
{
    let mut awaited = 0;
    let is_ready = |pack: &Arc<Pack>| {
        let put = state.puts.get(&pack.sequence);
        awaited += usize::from(put.is_some_and(|put| put.peek().is_none()));
        awaited <= AWAITED_PUTS_MAX
    };
    state
        .buffer
        .next_batch(last)
        .into_iter()
        .take_while(is_ready)
        .collect()
}

/// Whether the cluster definitely rejected one of the command's operations.
fn is_rejection(error: FsError) -> bool {
    !error.is_undecided() && error != FsError::ChunkDead
}
