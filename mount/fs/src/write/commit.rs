//! Decides when and how the dirty data of a file is committed. [`crate::write::send`] builds the commands.
//!
//! Invariants: commands that change the data of a file are sent one at a time under its commit lock, so they take effect in the order
//! of the writes. Packs stay readable in the buffer until their command has completed.
//!
//! Data either joins the write-back queue or is committed *directly*. If the data of a direct commit cannot be stored, it is
//! discarded and each handle reports the error, as after a failed write-back in the kernel ([`crate::write::failures`]).
//!
//! # Appends
//!
//! The cluster determines their offset at the commit. A sole writer may defer short appends instead ([`crate::write_back`]).
//!
//! An append is one command, so its bytes are contiguous. But a kernel request carries at most 1 MiB and 256 pages, so a write of up
//! to 1 MiB may arrive in two parts if its buffer is unaligned or it has several buffers. The kernel holds the inode lock meanwhile,
//! so the second part is this mount's next append to the file. The total length is known for write(2), but not for other calls.
//!
//! - An append that may be a first part ([`may_continue`]) is acknowledged and held. If the next append fits, both share a command,
//!   which is harmless if they were separate writes. Held bytes are dirty data: they are committed before all later writes, by the
//!   next commit or read of the file or by age, and a failure is recorded for the file's handles.
//! - A second part is joined to the first before it waits for anything. A commit can therefore wait for it while holding the commit
//!   lock, and a queued close that the second part waits for commits both parts together.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use quorumfs_client::without_time_limit;
use quorumfs_proto::command::Privileges;
use quorumfs_proto::limits::{CHUNK_BYTES_MAX, LANES_MAX};
use quorumfs_proto::{FsError, Operation, Outcome};
use tokio::sync::{Semaphore, oneshot};

use crate::caches::page_tail::PageWrite;
use crate::call_time::{Awaited, spawn_commit};
use crate::handles::InodeState;
use crate::kernel::interrupt::{check_interrupted, interruptible, uninterruptible};
use crate::mount::Mount;
use crate::write::buffer::{Pack, Scope};
use crate::write::pending::{PendingWrites, Waiting};
use crate::write_back::WriteBack;
use crate::{Cluster, Durability, OpenInode, Put};

/// Maximum length of the second part of a 1 MiB write: less than two 4 KiB pages for each of up to eight buffers. With 64 KiB pages,
/// this covers only a single buffer.
const SECOND_PART_BYTES_MAX: usize = 64 << 10;

/// Maximum number of bytes per command.
const APPEND_BYTES_MAX: usize = CHUNK_BYTES_MAX as usize;

/// Maximum number of unfinished puts that one command waits for. A command that waited for all of them would free buffer space only
/// after the last put, and the network would be idle until the application has written more.
const AWAITED_PUTS_MAX: usize = 8;

/// Maximum number of concurrent background commits. The other lanes stay free for calls that an application waits for, which would
/// otherwise queue behind the commits of all dirty files.
const BACKGROUND_COMMITS_MAX: usize = LANES_MAX as usize / 2;

/// Decides when the data of a file is committed, and whether through the write-back queue.
pub(crate) struct Committer<C: Cluster> {
    mount: Arc<Mount<C>>,
    write_back: Arc<WriteBack<C>>,
    background: Semaphore,
}

impl<C: Cluster> Committer<C> {
    pub(crate) fn new(mount: Arc<Mount<C>>, write_back: Arc<WriteBack<C>>) -> Self {
        Committer {
            write_back,
            background: Semaphore::new(BACKGROUND_COMMITS_MAX),
            mount,
        }
    }

    /// Commits the bytes written before the call that are within `scope`.
    pub(crate) async fn commit(self: &Arc<Self>, node: &OpenInode<C>, scope: Scope) -> Result<(), FsError> {
        if self.write_back.goes_with_queue(node.inode) {
            let committed = Box::pin(self.commit_with_queue(node, scope)).await;
            if committed.inspect_err(|_| node.state.lock().pending.commit_later())? {
                return Ok(());
            }
        }
        if !self.keeps_bytes() || self.mount.options.call_timeout.is_none() {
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
        self.mount.options.durability == Durability::Fsync
    }

    /// Tries to commit the data of `node` as part of the write-back queue. Returns false if it needs a direct commit.
    async fn commit_with_queue(&self, node: &OpenInode<C>, scope: Scope) -> Result<bool, FsError> {
        if scope != Scope::Everything {
            return Ok(false);
        }
        // Finish the puts first, so that entries of other applications do not wait for them. The commit checks their results.
        self.mount.dirty.seal(node, scope);
        self.write_back
            .within_call_time(|| node.awaited(), interruptible(node.puts().map(Ok)))
            .await?;
        if !self.write_back.append_content(node, Waiting::Caller) {
            return Ok(false);
        }
        self.write_back.commit_queue().await?;
        if self.mount.options.durability == Durability::Close {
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
        let direct = self.write_back.begin_direct_commit(node, scope).await?;
        drop(behind_queue);
        let _lock = self
            .write_back
            .within_call_time(|| node.awaited(), node.lock_after_append())
            .await?;
        self.commit_up_to(node, self.write_back.last_in_order(&direct))
            .await
    }

    /// Commits in a background task, unless one is already waiting to commit this file; that task's scope is then widened to
    /// include `scope`.
    pub(crate) fn commit_in_background(self: &Arc<Self>, node: &OpenInode<C>, scope: Scope) {
        if let Some(last) = self.write_back.queue_appends(node) {
            drop(self.write_back.start_commits(last));
            if node.state.lock().pending.unentered_bytes() == 0 {
                return;
            }
        }
        if !node.state.lock().pending.request_background(scope) {
            return;
        }
        let (committer, node) = (Arc::clone(self), Arc::clone(node));
        let committing = async move {
            // Acquired before the commit is announced, so that the write-back queue never waits for a permit.
            let _permit = committer.background.acquire().await;
            let Ok(mut direct) = committer.write_back.begin_direct_commit(&node, scope).await else {
                node.state.lock().pending.take_background();
                return;
            };
            let is_behind = {
                let _lock = node.lock_in_background().await;
                direct.scope = node.state.lock().pending.take_background().unwrap_or(scope);
                let last = committer.write_back.last_in_order(&direct);
                let is_behind = last < node.state.lock().pending.buffer().last_sequence();
                // A failure is recorded for the handles.
                let _recorded = committer.commit_up_to(&node, last).await;
                is_behind
            };
            drop(direct);
            if is_behind {
                // Writers may be waiting for the buffer space of these packs.
                committer.commit_in_background(&node, Scope::Sealed);
            }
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
            let packs = next_ready_batch::<C>(&node.state.lock(), last);
            if packs.is_empty() {
                return result;
            }
            result = result.and(self.mount.send_or_discard(node, &packs).await);
        }
    }

    /// Sends `operation`, which refers to `node`, together with the commit of the bytes written before the call: in the same command,
    /// unless the cluster rejects that.
    pub(crate) async fn commit_with(
        &self,
        node: &OpenInode<C>,
        operation: Operation,
    ) -> Result<Outcome, FsError> {
        let direct = self.write_back.announce_direct_commit(node, Scope::Everything);
        self.write_back
            .commit_before_operations(std::slice::from_ref(&operation))
            .await?;
        let _lock = self
            .write_back
            .within_call_time(|| node.awaited(), node.lock_after_append())
            .await?;
        let outcome = self
            .commit_with_locked(node, self.write_back.last_in_order(&direct), operation)
            .await;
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
            let packs = node.state.lock().pending.batch(last);
            if packs.last().is_some_and(|youngest| youngest.sequence != last) {
                // A failure is recorded for the handles; it does not concern the operation.
                let _recorded = self.mount.send_or_discard(node, &packs).await;
                continue;
            }
            if let Err(gone) = check_interrupted() {
                let _recorded = self.mount.send_or_discard(node, &packs).await;
                return Err(gone);
            }
            let sending = self.mount.send(node, &packs, &add);
            // Written bytes are not dropped when the caller of the operation is interrupted.
            let sent = if packs.is_empty() {
                interruptible(sending).await
            } else {
                sending.await
            };
            match sent {
                Err(error) if !packs.is_empty() && is_rejection(error) => {
                    // Sent separately, to find out which of the two was rejected.
                    let _recorded = self.mount.send_or_discard(node, &packs).await;
                    return self.mount.send(node, &[], &add).await;
                }
                sent => return sent.inspect_err(|error| self.mount.discard_failed(node, &packs, *error)),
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
            if state.pending.has_unsealed_deferrals() {
                // Seal the deferred appends first, because the queue has admitted them but not this write.
                self.mount.dirty.seal_locked(node, &mut state);
            }
            if let Some(sent) = page_write {
                let size = state.size();
                let end = offset + data.len() as u64;
                state.tail.record_write(size, offset, end, sent);
            }
            self.mount
                .dirty
                .add_to_buffer(node, &mut state, offset, data, privileges);
            state.pending.buffer().due()
        };
        if let Some(scope) = due {
            self.commit_in_background(node, scope);
        }
        Ok(())
    }

    /// Waits until the mount can buffer more data of `node`, and commits all dirty files meanwhile. Any put helps to free space.
    async fn wait_for_space(self: &Arc<Self>, node: &OpenInode<C>) -> Result<(), FsError> {
        let commit_all = || {
            for dirty in self.mount.dirty.nodes() {
                self.commit_in_background(&dirty, Scope::Everything);
            }
        };
        let space = self.mount.dirty.wait_for_space(node, commit_all).map(Ok);
        self.write_back
            .within_call_time(|| Awaited::All, interruptible(space))
            .await
    }

    /// Appends `data` in commands of at most [`APPEND_BYTES_MAX`].
    pub(crate) async fn append(
        self: &Arc<Self>,
        node: &OpenInode<C>,
        mut data: Bytes,
        privileges: Privileges,
        more_bytes: Option<u64>,
    ) -> Result<(), FsError> {
        if self.join_held_append(node, &data, privileges) {
            // Not interruptible: the first part may already have been acknowledged to another caller.
            uninterruptible(self.write_back.commit_before(node.inode)).await?;
            let _lock = node.commit_lock.lock().await;
            let is_closed = node
                .state
                .lock()
                .pending
                .held_append()
                .is_some_and(|held| !held.is_open);
            if !is_closed {
                // Another caller has committed it. A failure is recorded for the handles.
                return Ok(());
            }
            return self.commit_held_append(node).await;
        }
        let direct = self
            .write_back
            .begin_direct_commit(node, Scope::Everything)
            .await?;
        let may_continue = may_continue(data.len(), more_bytes);
        if may_continue {
            self.wait_for_space(node).await?;
        }
        let _lock = node.lock_commits().await?;
        // Earlier writes may determine the end of the file. A failure is recorded for the handles.
        let _recorded = self
            .commit_up_to(node, self.write_back.last_in_order(&direct))
            .await;
        if may_continue {
            self.mount.dirty.change(node, &mut node.state.lock(), |pending| {
                pending.hold_append(data, privileges, more_bytes.is_some())
            });
            return Ok(());
        }
        while !data.is_empty() {
            let part = data.split_to(data.len().min(APPEND_BYTES_MAX));
            interruptible(self.mount.append_once(node, &[part], privileges)).await?;
        }
        Ok(())
    }

    /// See [`PendingWrites::join_append`].
    fn join_held_append(&self, node: &OpenInode<C>, data: &Bytes, privileges: Privileges) -> bool {
        let mut state = node.state.lock();
        let committed = state.committed_size();
        node.append_closed.notify_waiters();
        self.mount.dirty.change(node, &mut state, |pending| {
            pending.join_append(data, privileges, committed)
        })
    }

    /// Commits the held append, if any; the caller holds the commit lock.
    async fn commit_held_append(&self, node: &OpenInode<C>) -> Result<(), FsError> {
        let Some(held) = node.state.lock().pending.close_append() else {
            return Ok(());
        };
        let (bytes, privileges) = (held.bytes(), held.privileges);
        let appended = self.mount.append_once(node, &[held.joined()], privileges).await;
        if let Err(error) = appended {
            tracing::warn!(target: "quorumfs_fs::commit::append", inode = %node.inode, bytes, %error, "cannot commit appended data; it is lost, and the application gets an error");
            let mut state = node.state.lock();
            self.mount.open.failures.record(node.inode, error);
            self.mount
                .dirty
                .change(node, &mut state, PendingWrites::settle_append);
        }
        appended
    }
}

/// Returns the packs up to `last` for the next command, of which at most [`AWAITED_PUTS_MAX`] have unfinished puts.
fn next_ready_batch<C: Cluster>(state: &InodeState<Put<C>>, last: u64) -> Vec<Arc<Pack>> {
    let mut awaited = 0;
    let is_ready = |pack: &Arc<Pack>| {
        let put = state.pending.puts().get(&pack.sequence);
        awaited += usize::from(put.is_some_and(|put| put.peek().is_none()));
        awaited <= AWAITED_PUTS_MAX
    };
    state
        .pending
        .batch(last)
        .into_iter()
        .take_while(is_ready)
        .collect()
}

/// Whether the cluster definitely rejected one of the command's operations.
fn is_rejection(error: FsError) -> bool {
    !error.is_undecided() && error != FsError::ChunkDead
}

/// Whether an append of `bytes` may be the first part of a write of at most [`APPEND_BYTES_MAX`]. `more_bytes` is the
/// length of the rest, if known.
fn may_continue(bytes: usize, more_bytes: Option<u64>) -> bool {
    may_be_first_part(bytes)
        && more_bytes.is_none_or(|more| more > 0 && bytes as u64 + more <= APPEND_BYTES_MAX as u64)
}

/// Whether the kernel may have split a write so that the first part has this length.
pub fn may_be_first_part(bytes: usize) -> bool {
    (APPEND_BYTES_MAX - SECOND_PART_BYTES_MAX..APPEND_BYTES_MAX).contains(&bytes)
}
