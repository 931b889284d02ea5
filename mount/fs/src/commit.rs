//! Decides when and how the dirty data of a file is committed. [`crate::write::send`] builds the commands.
//!
//! Invariants: commands that change the data of a file are sent one at a time under its commit lock, so they
//! take effect in the order of the writes. Packs stay readable in the buffer until their command has
//! completed.
//!
//! Data either joins the write-back queue or is committed *directly*. If there is no space for the data of a
//! direct commit, it is kept and retried. After a conflict it is saved in the recovery directory. After any
//! other failure it is discarded, and each handle reports the error, as after a failed write-back in the
//! kernel ([`crate::state::failures`]).

mod accept;
mod append;
mod through;

use std::sync::Arc;

use futures::FutureExt as _;
use quorumfs_client::{Author, as_author, without_time_limit};
use quorumfs_proto::limits::LANES_MAX;
use quorumfs_proto::{FsError, Operation, Outcome};
use tokio::sync::{Semaphore, oneshot};

pub use self::append::may_be_first_part;
use crate::call_time::{Awaited, spawn_commit};
use crate::handles::InodeState;
use crate::kernel::interrupt::{check_interrupted, interruptible};
use crate::mount::Mount;
use crate::state::buffer::{Pack, Scope};
use crate::state::pending::Waiting;
use crate::write::send::{Part, Requester, Source};
use crate::write_back::WriteBack;
use crate::write_back::deferral::DirectCommit;
use crate::{Durability, OpenInode, Put};

/// Maximum number of unfinished puts that one command waits for. A command that waited for all of them would
/// free buffer space only after the last put, and the network would be idle until the application has written
/// more.
const AWAITED_PUTS_MAX: usize = 8;

/// Maximum number of concurrent background commits. The other lanes stay free for calls that an application
/// waits for, which would otherwise queue behind the commits of all dirty files.
const BACKGROUND_COMMITS_MAX: usize = LANES_MAX as usize / 2;

/// Decides when the data of a file is committed, and whether through the write-back queue.
pub(crate) struct Committer {
    mount: Arc<Mount>,
    write_back: Arc<WriteBack>,
    background: Semaphore,
}

impl Committer {
    pub(crate) fn new(mount: Arc<Mount>, write_back: Arc<WriteBack>) -> Self {
        Committer {
            write_back,
            background: Semaphore::new(BACKGROUND_COMMITS_MAX),
            mount,
        }
    }

    /// Commits the bytes written before the call that are within `scope`.
    pub(crate) async fn commit(
        self: &Arc<Self>,
        open_inode: &OpenInode,
        scope: Scope,
    ) -> Result<(), FsError> {
        if self.write_back.goes_with_queue(open_inode.inode) {
            let committed = Box::pin(self.commit_with_queue(open_inode, scope)).await;
            if committed.inspect_err(|_| open_inode.commit_later())? {
                return Ok(());
            }
        }
        if !self.keeps_bytes() || self.mount.options.call_timeout.is_none() {
            return Box::pin(self.commit_directly(open_inode, scope, None)).await;
        }
        let committer = Arc::clone(self);
        let file = Arc::clone(open_inode);
        let (behind_queue, passed) = oneshot::channel();
        let committed =
            spawn_commit(async move { committer.commit_directly(&file, scope, Some(behind_queue)).await });
        // The commit first waits for the queue, and from then on depends only on the puts of its own file.
        let passed = interruptible(passed.map(|_| Ok(())));
        self.write_back
            .within_call_time(|| self.write_back.awaited_by_queue(), passed)
            .await?;
        self.write_back
            .within_call_time(|| open_inode.awaited(), interruptible(committed))
            .await
    }

    /// Commits the data that must precede a change which other mounts can see. Lost data is reported to the
    /// handles of the file.
    ///
    /// # Errors
    /// Fails if the data is still uncommitted. The change must not be made then.
    pub(crate) async fn commit_before_change(
        self: &Arc<Self>,
        open_inode: &OpenInode,
    ) -> Result<(), FsError> {
        match self.commit(open_inode, Scope::Everything).await {
            Err(error) if !open_inode.is_clean() => Err(error),
            _ => Ok(()),
        }
    }

    /// Whether commits continue after a call has timed out, because the application might never learn of a
    /// failure.
    fn keeps_bytes(&self) -> bool {
        self.mount.options.durability == Durability::Fsync
    }

    /// Tries to commit the data of `open_inode` as part of the write-back queue. Returns false if it needs a
    /// direct commit.
    async fn commit_with_queue(&self, open_inode: &OpenInode, scope: Scope) -> Result<bool, FsError> {
        if scope != Scope::Everything {
            return Ok(false);
        }
        // Finish the puts first, so that entries of other applications do not wait for them. The commit
        // checks their results.
        self.mount.dirty.seal(open_inode, scope);
        self.write_back
            .within_call_time(|| open_inode.awaited(), interruptible(open_inode.puts().map(Ok)))
            .await?;
        if !self.write_back.append_content(open_inode, Waiting::Caller) {
            return Ok(false);
        }
        self.write_back.commit_queue().await?;
        if self.mount.options.durability == Durability::Close {
            // This close must also commit the attributes that were set meanwhile.
            self.write_back.commit_before(open_inode.inode).await?;
        }
        Ok(open_inode.awaiting_space().is_none())
    }

    /// Commits outside the queue. Drops `behind_queue` once the entries that must come first are committed.
    async fn commit_directly(
        &self,
        open_inode: &OpenInode,
        scope: Scope,
        behind_queue: Option<oneshot::Sender<()>>,
    ) -> Result<(), FsError> {
        let direct = self.write_back.begin_direct_commit(open_inode, scope).await?;
        drop(behind_queue);
        let _lock = self
            .write_back
            .within_call_time(|| open_inode.awaited(), open_inode.lock_after_append())
            .await?;
        self.commit_up_to(open_inode, self.write_back.last_in_order(&direct))
            .await
    }

    /// Commits in a background task, unless one is already waiting to commit this file; that task's scope is
    /// then widened to include `scope`.
    pub(crate) fn commit_in_background(self: &Arc<Self>, open_inode: &OpenInode, scope: Scope) {
        if let Some(last) = self.write_back.queue_appends(open_inode) {
            drop(self.write_back.start_commits(last));
            if open_inode.state.lock().pending().unentered_bytes() == 0 {
                return;
            }
        }
        if !open_inode.request_background(scope) {
            return;
        }
        let committer = Arc::clone(self);
        let open_inode = Arc::clone(open_inode);
        let committing = async move {
            // Acquired before the commit is announced, so that the write-back queue never waits for a permit.
            let _permit = committer.background.acquire().await;
            let Ok(mut direct) = committer.write_back.begin_direct_commit(&open_inode, scope).await else {
                open_inode.take_background();
                return;
            };
            let is_behind = {
                let _lock = open_inode.lock_in_background().await;
                direct.scope = open_inode.take_background().unwrap_or(scope);
                let last = committer.write_back.last_in_order(&direct);
                let is_behind = last < open_inode.state.lock().pending().buffer().last_sequence();
                // A failure is recorded for the handles, or its data is retried by age.
                let _recorded = committer.commit_up_to(&open_inode, last).await;
                is_behind && open_inode.awaiting_space().is_none()
            };
            drop(direct);
            if is_behind {
                // Writers may be waiting for the buffer space of these packs.
                committer.commit_in_background(&open_inode, Scope::Sealed);
            }
        };
        if self.keeps_bytes() {
            quorumfs_runtime::spawn(without_time_limit(committing))
        } else {
            quorumfs_runtime::spawn(committing)
        };
    }

    /// Commits the packs up to the sequence `last`; the caller holds the commit lock.
    async fn commit_up_to(&self, open_inode: &OpenInode, last: u64) -> Result<(), FsError> {
        self.drop_if_deleted(open_inode);
        let mut result = self.commit_held_append(open_inode).await;
        if open_inode.has_held_append() {
            return result;
        }
        loop {
            let packs = next_ready_batch(&open_inode.state.lock(), last);
            if packs.is_empty() {
                return result;
            }
            let sent = self.send_batch(open_inode, &packs).await;
            match open_inode.awaiting_space() {
                None => result = result.and(sent),
                // The oldest pack alone may still fit.
                Some(_) if packs.len() > 1 => {}
                Some(_) => return sent,
            }
        }
    }

    /// Commits `packs`, or settles their failure; the caller holds the commit lock.
    pub(crate) async fn send_batch(
        &self,
        open_inode: &OpenInode,
        packs: &[Arc<Pack>],
    ) -> Result<(), FsError> {
        match self
            .mount
            .send(Part::buffered(open_inode, packs), &|_| {}, Requester::Nobody)
            .await
        {
            Ok(_) => Ok(()),
            Err(error) => Err(self.write_back.settle_failure(open_inode, packs, error).await),
        }
    }

    /// Drops the data that awaits space if its file was closed and deleted, because it would keep the file's
    /// space from being freed.
    fn drop_if_deleted(&self, open_inode: &OpenInode) {
        if open_inode.awaiting_space().is_none() || self.mount.open.use_count(open_inode.inode) > 0 {
            return;
        }
        let (here, elsewhere) = self.mount.unlinked.all();
        let state = &mut *open_inode.state.lock();
        if here.contains(&open_inode.inode)
            || (!state.pending().is_conflicting()
                && (state.is_unlinked() || elsewhere.contains(&open_inode.inode)))
        {
            self.mount.dirty.remove_all(open_inode, state);
        }
    }

    /// Sends `operation`, which refers to `open_inode`, together with the commit of the bytes written before
    /// the call: in the same command, unless the cluster rejects that.
    pub(crate) async fn commit_with(
        &self,
        open_inode: &OpenInode,
        operation: Operation,
        requester: Requester<'_>,
    ) -> Result<Outcome, FsError> {
        let conflicts = open_inode.state.lock().pending().conflicts();
        let direct = self
            .write_back
            .announce_direct_commit(open_inode, Scope::Everything);
        self.write_back
            .commit_before_operations(std::slice::from_ref(&operation))
            .await?;
        let _lock = self
            .write_back
            .within_call_time(|| open_inode.awaited(), open_inode.lock_after_append())
            .await?;
        let last = self.write_back.last_in_order(&direct);
        let add = |operations: &mut Vec<Operation>| operations.push(operation.clone());
        let packs = open_inode
            .state
            .lock()
            .pending()
            .whole_batch(last)
            .unwrap_or_default();
        let may_share = open_inode.writer_of(&packs).may_share_command(&Author::current());
        if !packs.is_empty() && may_share && check_interrupted().is_ok() {
            // Written bytes are not dropped when the caller of the operation is interrupted.
            match self
                .mount
                .send(Part::buffered(open_inode, &packs), &add, requester)
                .await
            {
                Ok(outcome) => return Ok(outcome),
                // They are sent separately, to find out which of the two was rejected.
                Err(error) if is_rejection(error) => {}
                Err(error) => return Err(self.write_back.settle_failure(open_inode, &packs, error).await),
            }
        }
        // Lost data is recorded for the handles, and does not concern the operation.
        let _recorded = self.commit_up_to(open_inode, last).await;
        check_interrupted()?;
        let drops_awaiting = {
            let state = open_inode.state.lock();
            match state.pending().awaiting_space() {
                // The operation was meant for the conflicting data.
                _ if state.pending().conflicts() != conflicts => return Err(FsError::Io),
                Some(_) if matches!(&operation, Operation::SetAttributes { changes, .. } if changes.size.is_none()) => {
                    false
                }
                Some(awaiting) if !cuts_off_pending(&operation, &state) => return Err(awaiting.error),
                awaiting => awaiting.is_some(),
            }
        };
        let sent = interruptible(self.mount.send(Part::buffered(open_inode, &[]), &add, requester)).await;
        let state = &mut *open_inode.state.lock();
        if let (Operation::SetAttributes { changes, .. }, Some(_), Ok(_)) =
            (&operation, state.pending().awaiting_space(), &sent)
        {
            state.attributes_set(changes);
        }
        if drops_awaiting && sent.is_ok() {
            self.mount.dirty.remove_append(open_inode, state);
            self.mount.dirty.remove_packs_to(open_inode, state, last);
        }
        sent.map_err(|error| state.explain(error))
    }

    /// Waits until the mount can buffer more data of `open_inode`, and commits all dirty files meanwhile. Any
    /// put helps to free space. Returns false if the buffers are full of data that awaits space.
    async fn has_buffer_space(self: &Arc<Self>, open_inode: &OpenInode) -> Result<bool, FsError> {
        let commit_all = || {
            for dirty in self.mount.dirty.open_inodes() {
                self.commit_in_background(&dirty, Scope::Everything);
            }
        };
        let space = self.mount.dirty.wait_for_space(open_inode, commit_all).map(Ok);
        self.write_back
            .within_call_time(|| Awaited::All, interruptible(space))
            .await
    }

    /// Commits the held append, if any; the caller holds the commit lock.
    async fn commit_held_append(&self, open_inode: &OpenInode) -> Result<(), FsError> {
        let Some(held) = open_inode.close_append() else {
            return Ok(());
        };
        let source = Source::Append(held.privileges);
        let author = held.author.clone();
        let sending = self
            .mount
            .send_unbuffered(open_inode, 0, held.joined(), source, Requester::Nobody);
        match as_author(author, sending).await {
            Ok(()) => Ok(()),
            Err(error) => Err(self.write_back.settle_failure(open_inode, &[], error).await),
        }
    }

    /// Announces a write to `open_inode` that bypasses the buffer, and commits the entries of the queue that
    /// must precede it.
    async fn begin_unbuffered<'a>(
        self: &'a Arc<Self>,
        open_inode: &'a OpenInode,
    ) -> Result<DirectCommit<'a>, FsError> {
        if self.mount.options.call_timeout.is_some() && !open_inode.state.lock().pending().buffer().is_clean()
        {
            // Unlike `commit_earlier`, this commit goes on if the call times out.
            self.commit_before_change(open_inode).await?;
        }
        self.write_back
            .begin_direct_commit(open_inode, Scope::Everything)
            .await
    }

    /// Commits the buffered data that precedes the write of `direct`, and returns its last pack. The caller
    /// holds the commit lock.
    async fn commit_earlier(
        &self,
        open_inode: &OpenInode,
        direct: &DirectCommit<'_>,
    ) -> Result<u64, FsError> {
        let last = self.write_back.last_in_order(direct);
        // Lost data is recorded for the handles.
        let _recorded = self.commit_up_to(open_inode, last).await;
        let awaiting = open_inode.awaiting_space();
        awaiting.map_or(Ok(last), |awaiting| Err(awaiting.error))
    }
}

/// Whether `operation` is a truncation that leaves nothing of the pending data.
fn cuts_off_pending<Put>(operation: &Operation, state: &InodeState<Put>) -> bool {
    let Operation::SetAttributes { changes, .. } = operation else {
        return false;
    };
    changes.size.is_some_and(|size| {
        state.pending().buffer().overlay(0..size).is_empty()
            && (state.pending().held_append().is_none() || size <= state.committed_size())
    })
}

/// Returns the packs up to `last` for the next command, of which at most [`AWAITED_PUTS_MAX`] have unfinished
/// puts.
fn next_ready_batch(state: &InodeState<Put>, last: u64) -> Vec<Arc<Pack>> {
    let mut awaited = 0;
    let is_ready = |pack: &Arc<Pack>| {
        let put = state.pending().puts().get(&pack.sequence);
        awaited += usize::from(put.is_some_and(|put| put.peek().is_none()));
        awaited <= AWAITED_PUTS_MAX
    };
    state
        .pending()
        .batch(last)
        .into_iter()
        .take_while(is_ready)
        .collect()
}

/// Whether the cluster definitely rejected one of the command's operations.
fn is_rejection(error: FsError) -> bool {
    !error.is_undecided() && error != FsError::ChunkDead
}
