//! Committing dirty bytes.
//!
//! Invariants: commands that change the content of a file are sent under its commit lock, one after another, so that
//! they take effect in the order of the writes; packs stay readable in the buffer until the command that names them is
//! answered; a chunk is named only after its put was acknowledged (P2).
//!
//! The commits here are direct: they do not go through the journal, and no close of their bytes has returned. One that fails is not
//! retried: its bytes are lost (as after a failed write-back in a kernel), the failure is recorded, and each handle reports it
//! (`Failures`). The command itself is made in `send`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use futures::FutureExt as _;
use futures::future::{OptionFuture, Shared, join_all};
use quorumfs_client::without_time_limit;
use quorumfs_proto::{FsError, Operation, Outcome};
use tokio::sync::oneshot;

use super::{Cluster, Durability, Filesystem, OpenInode, Put};
use crate::commit_lock::{lock_after_append, lock_in_background};
use crate::handles::{InodeState, Scope};
use crate::interrupt::{check_interrupted, interruptible};
use crate::write_back::Waiting;
use crate::write_buffer::Pack;

/// Most puts of one file that are under way. That keeps network and disks busy; more would only wait there, before the puts and
/// commands of other programs.
const FILE_PUTS_MAX: usize = 32;
/// Maximum number of puts for which one command waits. A command that waited for all dirty bytes would free their room only when no put is left, and
/// the network would be idle until the program has written more.
const AWAITED_PUTS_MAX: usize = 8;

impl<C: Cluster> Filesystem<C> {
    /// Commits the bytes written before the call.
    pub(super) async fn commit(&self, node: &OpenInode<C>, scope: Scope) -> Result<(), FsError> {
        if self.goes_with_queue(node.inode) {
            let committed = Box::pin(self.commit_with_queue(node, scope)).await;
            if committed.inspect_err(|_| node.state.lock().commit_later())? {
                return Ok(());
            }
        }
        match self
            .own
            .upgrade()
            .filter(|_| self.keeps_bytes() && self.options.call_timeout.is_some())
        {
            None => Box::pin(self.commit_directly(node, scope, None)).await,
            Some(filesystem) => {
                let (file, (behind_queue, passed)) = (Arc::clone(node), oneshot::channel());
                let committed = spawn_commit(async move {
                    filesystem.commit_directly(&file, scope, Some(behind_queue)).await
                });
                // The commit first waits for the queue, and from then on depends only on the puts of its own file.
                let passed = interruptible(passed.map(|_| Ok(())));
                self.within_call_time(|| self.awaited_by_queue(), passed).await?;
                self.within_call_time(|| node.awaited(), interruptible(committed))
                    .await
            }
        }
    }

    /// Commits the bytes that must precede a change which others may see. If they are lost, the handles of the file say so.
    ///
    /// # Errors
    /// If they still wait for their commit: the change must not be made.
    pub(super) async fn commit_before_change(&self, node: &OpenInode<C>) -> Result<(), FsError> {
        match self.commit(node, Scope::Everything).await {
            Err(error) if !node.state.lock().is_clean() => Err(error),
            _ => Ok(()),
        }
    }

    /// Whether written bytes outlast the time of a call: their programs may not hear of a failure.
    fn keeps_bytes(&self) -> bool {
        self.options.durability == Durability::Fsync
    }

    /// Commits the journal; if possible with the bytes of `node`, in one command. Returns whether that was possible.
    async fn commit_with_queue(&self, node: &OpenInode<C>, scope: Scope) -> Result<bool, FsError> {
        if scope != Scope::Everything {
            return Ok(false);
        }
        // First, so that no entry of another program waits for them. Their commit finds out how they ended.
        self.seal(node, scope);
        let puts = Vec::from_iter(node.state.lock().puts.values().cloned());
        self.within_call_time(|| node.awaited(), interruptible(join_all(puts).map(Ok)))
            .await?;
        if !self.append_content(node, Waiting::Caller) {
            return Ok(false);
        }
        self.commit_queue().await?;
        if self.options.durability == Durability::Close {
            // Attributes that were set meanwhile are durable with this close.
            self.make_way_for(node.inode).await?;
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
            let direct = self.begin_direct_commit(node, scope).await?;
            drop(behind_queue);
            let lock = self
                .within_call_time(|| node.awaited(), lock_after_append(node))
                .await;
            let _lock = lock.inspect_err(|_| node.state.lock().commit_later())?;
            self.commit_up_to(node, self.last_in_order(node, &direct)).await
        };
        self.open.remove_if_idle(node);
        result
    }

    /// Commits in a background task, at most one per file at a time.
    pub(super) fn commit_in_background(self: &Arc<Self>, node: &OpenInode<C>, scope: Scope) {
        if let Some(last) = self.queue_appends(node) {
            drop(self.start_commits(last));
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
        let (filesystem, node) = (Arc::clone(self), Arc::clone(node));
        let committing = async move {
            let Ok(mut direct) = filesystem.begin_direct_commit(&node, scope).await else {
                node.state.lock().queued_commit = None;
                return;
            };
            let is_behind = {
                let _lock = lock_in_background(&node).await;
                direct.scope = node.state.lock().queued_commit.take().unwrap_or(scope);
                let last = filesystem.last_in_order(&node, &direct);
                let is_behind = last < node.state.lock().buffer.last_sequence();
                // A failure is recorded for the handles.
                let _recorded = filesystem.commit_up_to(&node, last).await;
                is_behind
            };
            drop(direct);
            if is_behind {
                // Writers may wait for the room that these packs take.
                filesystem.commit_in_background(&node, Scope::Sealed);
            }
            filesystem.open.remove_if_idle(&node);
        };
        match self.keeps_bytes() {
            true => quorumfs_runtime::spawn(without_time_limit(committing)),
            false => quorumfs_runtime::spawn(committing),
        };
    }

    /// Commits the packs up to the sequence `last`; the caller holds the commit lock.
    pub(super) async fn commit_up_to(&self, node: &OpenInode<C>, last: u64) -> Result<(), FsError> {
        let mut result = self.commit_held_append(node).await;
        loop {
            let packs = next_ready_batch(&node.state.lock(), last);
            if packs.is_empty() {
                return result;
            }
            if let Err(error) = self.send_or_discard(node, &packs).await {
                result = result.and(Err(error));
            }
        }
    }

    /// Sends `operation`, which refers to `node`, together with the commit of the bytes written before the call: in the
    /// same command, unless the cluster refuses that.
    pub(super) async fn commit_with(
        &self,
        node: &OpenInode<C>,
        operation: Operation,
    ) -> Result<Outcome, FsError> {
        let outcome = {
            let direct = self.announce_direct_commit(node, Scope::Everything);
            let locking = async {
                self.make_way_for_all(std::slice::from_ref(&operation)).await?;
                self.within_call_time(|| node.awaited(), lock_after_append(node))
                    .await
            };
            let _lock = locking.await.inspect_err(|_| node.state.lock().commit_later())?;
            self.commit_with_locked(node, self.last_in_order(node, &direct), operation)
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
                let _recorded = self.send_or_discard(node, &packs).await;
                continue;
            }
            if let Err(gone) = check_interrupted().await {
                let _recorded = self.send_or_discard(node, &packs).await;
                return Err(gone);
            }
            let sending = self.send(node, &packs, &add);
            // Written bytes are not dropped when the caller of the operation is interrupted.
            let sent = match packs.is_empty() {
                true => interruptible(sending).await,
                false => sending.await,
            };
            match sent {
                Err(error) if !packs.is_empty() && is_refusal(error) => {
                    // Sent separately, to find out which of the two was refused.
                    let _recorded = self.send_or_discard(node, &packs).await;
                    return self.send(node, &[], &add).await;
                }
                Err(error) => {
                    self.discard_failed(node, &packs, error);
                    return Err(error);
                }
                Ok(outcome) => return Ok(outcome),
            }
        }
    }

    /// Seals the bytes of `scope`; returns the sequence of the last pack to commit.
    pub(super) fn seal(&self, node: &OpenInode<C>, scope: Scope) -> u64 {
        let mut state = node.state.lock();
        match scope {
            Scope::Everything => self.seal_locked(node, &mut state),
            Scope::Sealed => state.buffer.last_sequence(),
        }
    }

    /// Like [`Filesystem::seal`], for all bytes. `state` is the locked state of `node`.
    pub(super) fn seal_locked(&self, node: &OpenInode<C>, state: &mut InodeState<Put<C>>) -> u64 {
        let packs = state.buffer.seal_all();
        state.dirty_since = None;
        self.start_puts(node, state, &packs);
        self.dirty.update(node, state);
        let last = state.buffer.last_sequence();
        if let Some(queued) = &mut state.queued {
            (queued.through, queued.acknowledged) = (queued.through.min(last), queued.acknowledged.min(last));
        }
        last
    }

    /// Starts the puts of these packs. Small packs are sent inside the command instead.
    pub(super) fn start_puts(
        &self,
        node: &OpenInode<C>,
        state: &mut InodeState<Put<C>>,
        packs: &[Arc<Pack>],
    ) {
        for pack in packs.iter().filter(|pack| !pack.is_inline()) {
            let (cluster, payload) = (Arc::clone(&self.cluster), pack.payload.clone());
            let (place, drain_limit) = (pack.place(node.inode), Arc::clone(&self.commits.limit));
            let earlier = state.puts.values().nth_back(FILE_PUTS_MAX - 1).cloned();
            let limit = self.options.call_timeout.filter(|_| earlier.is_some());
            let upload = node.uploads.begin();
            let put = async move {
                let _upload = upload;
                let bytes = payload.len() as u64;
                // Before the wait, so that it can be hashed together with earlier chunks.
                let chunk = cluster.new_chunk(payload, place);
                let in_turn = async {
                    OptionFuture::from(earlier).await;
                    let began = Instant::now();
                    cluster.put_chunk(&chunk).await?;
                    drain_limit.measured(bytes, 0, began.elapsed());
                    Ok(())
                };
                match limit {
                    // The wait for its turn counts.
                    Some(limit) => {
                        let done = cluster.put_progress().timeout(limit, in_turn).await;
                        done.unwrap_or(Err(FsError::TimedOut))?;
                    }
                    None => in_turn.await?,
                }
                Ok(chunk)
            };
            let put: Put<C> = put.boxed().shared();
            quorumfs_runtime::spawn(put.clone());
            state.puts.insert(pack.sequence, put);
        }
    }

    pub(super) async fn send_or_discard(
        &self,
        node: &OpenInode<C>,
        packs: &[Arc<Pack>],
    ) -> Result<(), FsError> {
        match self.send(node, packs, &|_| {}).await {
            Ok(_) => Ok(()),
            Err(error) => {
                self.discard_failed(node, packs, error);
                Err(error)
            }
        }
    }

    /// Drops packs whose commit failed and records the failure for every handle of the file.
    pub(super) fn discard_failed(&self, node: &OpenInode<C>, packs: &[Arc<Pack>], error: FsError) {
        if packs.is_empty() {
            return;
        }
        let bytes: usize = packs.iter().map(|pack| pack.payload.len()).sum();
        tracing::warn!(inode = %node.inode, bytes, %error, "cannot commit written bytes; they are lost");
        let mut state = node.state.lock();
        // The program has no stale handle: it has lost what it was told to be written.
        let is_late = error == FsError::Stale && (state.queued.is_some() || state.is_lost);
        state.failures.record(if is_late { FsError::Io } else { error });
        self.remove_packs(node, &mut state, packs);
        drop(state);
        self.page_versions.forget(node.inode);
    }

    pub(super) fn remove_packs(
        &self,
        node: &OpenInode<C>,
        state: &mut InodeState<Put<C>>,
        packs: &[Arc<Pack>],
    ) {
        if let Some(youngest) = packs.last() {
            self.remove_packs_to(node, state, youngest.sequence);
        }
    }

    /// Removes the packs up to `last` from the buffer; the caller holds the commit lock.
    pub(super) fn remove_packs_to(&self, node: &OpenInode<C>, state: &mut InodeState<Put<C>>, last: u64) {
        state.buffer.remove_through(last);
        state.queued.take_if(|queued| queued.through <= last);
        let later: BTreeMap<u64, Put<C>> = state.puts.split_off(&(last + 1));
        state.puts = later;
        self.dirty.update(node, state);
    }
}

/// Returns the packs up to `last` for the next command: no more than [`AWAITED_PUTS_MAX`] of them may still be on their way.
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

/// Runs `committing` in a task, without a time limit: whoever waits may give up, but what programs have seen is committed.
pub fn spawn_commit<T, F>(committing: F) -> impl Future<Output = Result<T, FsError>> + Unpin + use<T, F>
where
    T: Send + 'static,
    F: Future<Output = Result<T, FsError>> + Send + 'static,
{
    quorumfs_runtime::spawn(without_time_limit(committing)).map(|ended| ended.unwrap_or(Err(FsError::Io)))
}

/// Whether the cluster refused the command because of what it requests.
fn is_refusal(error: FsError) -> bool {
    !error.is_undecided() && error != FsError::ChunkDead
}
