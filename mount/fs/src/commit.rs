//! Committing dirty bytes.
//!
//! Invariants: commands that change the content of a file are sent under its commit lock, one after another, so that
//! they take effect in the order of the writes; packs stay readable in the buffer until the command that names them is
//! answered; a chunk is named only after its put was acknowledged (P2).
//!
//! A failed commit is not retried: its bytes are lost (as after a failed write-back in a kernel), the failure is
//! recorded, and each handle reports it once (`Failures`).

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::{OptionFuture, join_all};
use quorumfs_client::{has_time_limit, without_time_limit};
use quorumfs_proto::chunk::{Extent, FilePlace};
use quorumfs_proto::command::{Privileges, Signature, Target};
use quorumfs_proto::{Command, FsError, InodeNumber, NewChunk, Operation, Outcome, SessionId, Timestamp};
use tokio::time::timeout;

use super::{Cluster, Durability, Filesystem, FreshContent, OpenInode, Put};
use crate::commit_lock::{lock_after_append, lock_in_background};
use crate::handles::{Closed, InodeState, Scope};
use crate::interrupt::{check_interrupted, interruptible};
use crate::journal::{Entries, Waiting};
use crate::write_buffer::Pack;

/// Most times that the chunks of one command are replaced after the cluster declared them dead although their session
/// is alive. Chunks of an ended session do not count: a session ends after a minute without contact, and a commit
/// outlasts that (P6).
const CHUNK_RETRIES_MAX: usize = 3;

/// Most puts of one file that are under way. That keeps network and disks busy; more would only wait there, before the puts and
/// commands of other programs.
const FILE_PUTS_MAX: usize = 16;

/// Appends operations to a command; they can refer to the results of earlier ones by index.
pub(super) type AddOperations<'a> = &'a (dyn Fn(&mut Vec<Operation>) + Send + Sync);

/// Packs of one file that are committed together.
pub(super) struct Part<'a, C: Cluster> {
    pub(super) node: &'a OpenInode<C>,
    pub(super) packs: &'a [Arc<Pack>],
}

/// What a commit says about the writes whose bytes it has.
#[derive(Clone, Copy, Debug)]
struct Stamp {
    mtime: Option<Timestamp>,
    privileges: Privileges,
}

impl<C: Cluster> Part<'_, C> {
    /// Takes what the writes before this call have set; later ones count for the next commit.
    fn take_stamp(&self) -> Stamp {
        let mut state = self.node.state.lock();
        let privileges = match self.packs {
            [] => Privileges::Keep,
            _ => std::mem::replace(&mut state.privileges, Privileges::Keep),
        };
        state.privileges_sent = privileges;
        Stamp {
            mtime: state.mtime,
            privileges,
        }
    }
}

/// Counts how often the chunks of one command were replaced.
#[derive(Default)]
pub(super) struct ChunkRetries {
    session: Option<SessionId>,
    in_session: usize,
}

impl ChunkRetries {
    /// Records that chunks of `session` are dead.
    ///
    /// # Errors
    /// [`FsError::Io`] if too many of this session were.
    pub(super) fn record(&mut self, session: SessionId) -> Result<(), FsError> {
        if self.session.replace(session) != Some(session) {
            self.in_session = 0;
        }
        self.in_session += 1;
        match self.in_session {
            0..=CHUNK_RETRIES_MAX => Ok(()),
            _ => Err(FsError::Io),
        }
    }
}

impl<C: Cluster> Filesystem<C> {
    /// Commits the bytes written before the call.
    pub(super) async fn commit(&self, node: &OpenInode<C>, scope: Scope) -> Result<(), FsError> {
        if self.goes_with_journal(node.inode) {
            let committed = Box::pin(self.commit_with_journal(node, scope)).await;
            committed.inspect_err(|_| node.state.lock().commit_later())?;
        }
        match self
            .own
            .upgrade()
            .filter(|_| self.keeps_bytes() && self.options.call_timeout.is_some())
        {
            None => self.commit_in_turn(node, scope).await,
            Some(filesystem) => {
                let node = Arc::clone(node);
                let committed = spawn_commit(async move { filesystem.commit_in_turn(&node, scope).await });
                self.within_call_time(interruptible(committed)).await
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

    /// Commits the journal; if possible with the bytes of `node`, in one command.
    async fn commit_with_journal(&self, node: &OpenInode<C>, scope: Scope) -> Result<(), FsError> {
        if scope == Scope::Everything {
            // First, so that no entry of another program waits for them. Their commit finds out how they ended.
            self.seal(node, scope);
            let puts = Vec::from_iter(node.state.lock().puts.values().cloned());
            self.within_call_time(interruptible(join_all(puts).map(Ok)))
                .await?;
            self.append_content(node, Waiting::Caller);
        }
        self.commit_journal().await?;
        match self.options.durability {
            // Attributes that were set meanwhile are durable with this close.
            Durability::Close => self.make_way_for(node.inode).await,
            Durability::Fsync => Ok(()),
        }
    }

    async fn commit_in_turn(&self, node: &OpenInode<C>, scope: Scope) -> Result<(), FsError> {
        let result = {
            let lock = self.within_call_time(lock_after_append(node)).await;
            let _lock = lock.inspect_err(|_| node.state.lock().commit_later())?;
            self.commit_locked(node, scope).await
        };
        self.open.remove_if_idle(node);
        result
    }

    /// Commits in a background task, at most one per file at a time.
    pub(super) fn commit_in_background(self: &Arc<Self>, node: &OpenInode<C>, scope: Scope) {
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
            if filesystem.make_way_for(node.inode).await.is_err() {
                let mut state = node.state.lock();
                state.queued_commit = None;
                state.commit_later();
                return;
            }
            {
                let _lock = lock_in_background(&node).await;
                let scope = node.state.lock().queued_commit.take().unwrap_or(scope);
                // A failure is recorded for the handles.
                let _recorded = filesystem.commit_locked(&node, scope).await;
            }
            filesystem.open.remove_if_idle(&node);
        };
        match self.keeps_bytes() {
            true => quorumfs_tasks::spawn(without_time_limit(committing)),
            false => quorumfs_tasks::spawn(committing),
        };
    }

    /// Like `commit`; the caller holds the commit lock.
    pub(super) async fn commit_locked(&self, node: &OpenInode<C>, scope: Scope) -> Result<(), FsError> {
        let last = self.seal(node, scope);
        self.commit_up_to(node, last).await
    }

    /// Commits the packs up to the sequence `last`; the caller holds the commit lock.
    pub(super) async fn commit_up_to(&self, node: &OpenInode<C>, last: u64) -> Result<(), FsError> {
        let mut result = self.commit_held_append(node).await;
        loop {
            let packs = node.state.lock().buffer.next_batch(last);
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
        self.make_way_for_all(std::slice::from_ref(&operation)).await?;
        let outcome = {
            let _lock = self.within_call_time(lock_after_append(node)).await?;
            self.commit_with_locked(node, operation).await
        };
        self.open.remove_if_idle(node);
        outcome
    }

    async fn commit_with_locked(
        &self,
        node: &OpenInode<C>,
        operation: Operation,
    ) -> Result<Outcome, FsError> {
        let add = |operations: &mut Vec<Operation>| operations.push(operation.clone());
        let last = self.seal(node, Scope::Everything);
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
        if scope == Scope::Everything {
            let packs = state.buffer.seal_all();
            state.dirty_since = None;
            self.start_puts(node.inode, &mut state, &packs);
            self.dirty.update(node, &mut state);
        }
        state.buffer.last_sequence()
    }

    /// Starts the puts of these packs. Small packs are sent inside the command instead.
    pub(super) fn start_puts(&self, inode: InodeNumber, state: &mut InodeState<Put<C>>, packs: &[Arc<Pack>]) {
        for pack in packs.iter().filter(|pack| !pack.is_inline()) {
            let (cluster, payload) = (Arc::clone(&self.cluster), pack.payload.clone());
            let place = pack.place(inode);
            let earlier = state.puts.values().nth_back(FILE_PUTS_MAX - 1).cloned();
            let limit = self.options.call_timeout.filter(|_| earlier.is_some());
            let in_turn = async move {
                OptionFuture::from(earlier).await;
                let chunk = cluster.new_chunk(payload, place);
                cluster.put_chunk(&chunk).await?;
                Ok(chunk)
            };
            let put: Put<C> = match limit {
                // The wait for its turn counts.
                Some(limit) => timeout(limit, in_turn)
                    .map(|put| put.unwrap_or(Err(FsError::TimedOut)))
                    .boxed(),
                None => in_turn.boxed(),
            }
            .shared();
            quorumfs_tasks::spawn(put.clone());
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

    /// Sends one command: the packs, then the operations of `add`.
    pub(super) async fn send(
        &self,
        node: &OpenInode<C>,
        packs: &[Arc<Pack>],
        add: AddOperations<'_>,
    ) -> Result<Outcome, FsError> {
        self.send_together(&[Part { node, packs }], &Entries::default(), add)
            .await
    }

    /// Like [`Filesystem::send`], with packs of several files, after the entries `before` of the journal.
    pub(super) async fn send_together(
        &self,
        parts: &[Part<'_, C>],
        before: &Entries,
        add: AddOperations<'_>,
    ) -> Result<Outcome, FsError> {
        let mut chunks = Vec::with_capacity(parts.len());
        for part in parts {
            chunks.push(self.put_chunks(part.node, part.packs).await?);
        }
        // Moved into this command, so that later writes set them for the next one.
        let stamps: Vec<Stamp> = parts.iter().map(Part::take_stamp).collect();
        let sent = self.send_writes(parts, chunks, &stamps, before, add).await;
        for (part, stamp) in parts.iter().zip(stamps) {
            let mut state = part.node.state.lock();
            state.privileges_sent = Privileges::Keep;
            if sent.is_err() && stamp.privileges == Privileges::Drop {
                state.privileges = Privileges::Drop;
            }
        }
        sent
    }

    async fn send_writes(
        &self,
        parts: &[Part<'_, C>],
        mut chunks: Vec<Vec<C::Chunk>>,
        stamps: &[Stamp],
        before: &Entries,
        add: AddOperations<'_>,
    ) -> Result<Outcome, FsError> {
        let mut retries = ChunkRetries::default();
        loop {
            for part in parts.iter().filter(|part| !part.packs.is_empty()) {
                self.keeps_locks(part.node)?;
            }
            let mut command = Command {
                chunks: Vec::new(),
                operations: before.operations.clone(),
            };
            let mut stored = Vec::new();
            let mut extents = Vec::with_capacity(parts.len());
            for ((part, chunks), stamp) in parts.iter().zip(&chunks).zip(stamps) {
                let written = part.packs.iter().zip(chunks);
                let written = written.flat_map(|(pack, chunk)| pack.extents(chunk.id()));
                extents.push(written.collect::<Vec<Extent>>());
                if part.packs.is_empty() {
                    continue;
                }
                for chunk in chunks {
                    tracing::debug!(target: "chunks", chunk = %chunk.id(), inode = %part.node.inode, "it is being committed");
                }
                let closed = part.node.state.lock().closed;
                if let Some(Closed { content_version, .. }) = closed {
                    let inode = part.node.inode;
                    command.operations.push(Operation::HeldBackWrite {
                        inode,
                        content_version,
                    });
                }
                command.operations.push(Operation::Write {
                    inode: Target::Inode(part.node.inode),
                    extents: extents.last().cloned().unwrap_or_default(),
                    mtime: stamp.mtime,
                    privileges: stamp.privileges,
                });
                let (named, put) = name_chunks::<C>(part.packs, chunks);
                command.chunks.extend(named);
                stored.extend(put);
            }
            add(&mut command.operations);
            let resizes = command.signatures().any(Signature::reshapes);
            match self.send_command(command, &stored, before.through).await {
                Ok(outcome) => {
                    for (part, extents) in parts.iter().zip(&extents) {
                        self.record_committed(part, extents, &outcome, resizes);
                    }
                    self.update_open_files(&outcome.touched);
                    return Ok(outcome);
                }
                Err(FsError::ChunkDead) if chunks.iter().any(|chunks| !chunks.is_empty()) => {
                    for (part, chunks) in parts.iter().zip(&mut chunks) {
                        *chunks = self.replace_chunks(part, chunks, &mut retries).await?;
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the chunks of these packs, after their puts.
    async fn put_chunks(&self, node: &OpenInode<C>, packs: &[Arc<Pack>]) -> Result<Vec<C::Chunk>, FsError> {
        let mut chunks = Vec::with_capacity(packs.len());
        for pack in packs {
            let put = node.state.lock().puts.get(&pack.sequence).cloned();
            let chunk = match put {
                Some(put) => put.await,
                None => Ok(self.cluster.new_chunk(pack.payload.clone(), None)),
            };
            match chunk {
                // The session of the chunk has ended, or the time of a call; the bytes are still here.
                Err(error)
                    if error == FsError::ChunkDead || (error == FsError::TimedOut && !has_time_limit()) =>
                {
                    chunks.push(
                        self.put_new_chunk(pack, pack.place(node.inode), &mut ChunkRetries::default())
                            .await?,
                    )
                }
                chunk => chunks.push(chunk?),
            }
        }
        Ok(chunks)
    }

    /// Puts the packs of `part` as new chunks in place of `dead` ones.
    async fn replace_chunks(
        &self,
        part: &Part<'_, C>,
        dead: &[C::Chunk],
        retries: &mut ChunkRetries,
    ) -> Result<Vec<C::Chunk>, FsError> {
        if let Some(dead) = dead.first() {
            retries.record(dead.id().session)?;
        }
        let mut chunks = Vec::with_capacity(part.packs.len());
        for pack in part.packs {
            let place = pack.place(part.node.inode);
            chunks.push(self.put_new_chunk(pack, place, retries).await?);
        }
        Ok(chunks)
    }

    /// Puts the bytes of `pack`, which will be at `place`, as a new chunk. Sessions may end meanwhile.
    pub(super) async fn put_new_chunk(
        &self,
        pack: &Pack,
        place: Option<FilePlace>,
        retries: &mut ChunkRetries,
    ) -> Result<C::Chunk, FsError> {
        loop {
            let chunk = self.cluster.new_chunk(pack.payload.clone(), place);
            if pack.is_inline() {
                return Ok(chunk);
            }
            match self.cluster.put_chunk(&chunk).await {
                Err(FsError::ChunkDead) => retries.record(chunk.id().session)?,
                put => return put.map(|()| chunk),
            }
        }
    }

    /// Records the committed packs: removes them from the buffer and updates what is cached of the file.
    fn record_committed(&self, part: &Part<'_, C>, extents: &[Extent], outcome: &Outcome, resizes: bool) {
        let Part { node, packs } = *part;
        {
            let mut state = node.state.lock();
            self.remove_packs(node, &mut state, packs);
            let known = state
                .committed
                .as_ref()
                .map(|committed| committed.content_version);
            if let Some(attributes) = outcome.attributes_of(node.inode) {
                match resizes || !packs.is_empty() {
                    true => state.content_committed(attributes),
                    false => state.update_attributes(attributes),
                }
                let after = attributes.content_version;
                if resizes {
                    state.extents.clear();
                } else if !packs.is_empty() {
                    state.extents.patch(after, extents);
                }
                // A command with extents made this version itself, even if another answer has reported it before. One that
                // changes no content shows what others did.
                if !packs.is_empty() || (resizes && known.is_some_and(|known| known + 1 == after)) {
                    self.page_versions.changed_here(node.inode, after - 1, after);
                }
            }
        }
        self.open.bound_extents(node);
    }

    /// Drops packs whose commit failed and records the failure for every handle of the file.
    fn discard_failed(&self, node: &OpenInode<C>, packs: &[Arc<Pack>], error: FsError) {
        if packs.is_empty() {
            return;
        }
        let bytes: usize = packs.iter().map(|pack| pack.payload.len()).sum();
        tracing::warn!(inode = %node.inode, bytes, %error, "cannot commit written bytes; they are lost");
        let mut state = node.state.lock();
        // The program has no stale handle: it has lost what it was told to be written.
        let is_late = error == FsError::Stale && (state.closed.is_some() || state.is_lost);
        state.failures.record(if is_late { FsError::Io } else { error });
        self.remove_packs(node, &mut state, packs);
        drop(state);
        self.page_versions.forget(node.inode);
    }

    fn remove_packs(&self, node: &OpenInode<C>, state: &mut InodeState<Put<C>>, packs: &[Arc<Pack>]) {
        if let Some(youngest) = packs.last() {
            self.remove_packs_to(node, state, youngest.sequence);
        }
    }

    /// Removes the packs up to `last` from the buffer; the caller holds the commit lock.
    pub(super) fn remove_packs_to(&self, node: &OpenInode<C>, state: &mut InodeState<Put<C>>, last: u64) {
        state.buffer.remove_through(last);
        state.closed.take_if(|closed| closed.through <= last);
        let later: BTreeMap<u64, Put<C>> = state.puts.split_off(&(last + 1));
        state.puts = later;
        self.dirty.update(node, state);
    }
}

/// Runs `committing` in a task, without a time limit: whoever waits may give up, but what programs have seen is committed.
pub fn spawn_commit<F>(committing: F) -> impl Future<Output = Result<(), FsError>> + Unpin + use<F>
where
    F: Future<Output = Result<(), FsError>> + Send + 'static,
{
    quorumfs_tasks::spawn(without_time_limit(committing)).map(|ended| ended.unwrap_or(Err(FsError::Io)))
}

/// Returns the descriptions of `chunks` for a command, and the chunks whose content is not inside it.
pub(super) fn name_chunks<C: Cluster>(
    packs: &[Arc<Pack>],
    chunks: &[C::Chunk],
) -> (Vec<NewChunk>, Vec<C::Chunk>) {
    let mut stored = Vec::new();
    let named = packs
        .iter()
        .zip(chunks)
        .map(|(pack, chunk)| {
            if pack.is_inline() {
                chunk.inline()
            } else {
                stored.push(chunk.clone());
                chunk.stored()
            }
        })
        .collect();
    (named, stored)
}

/// Whether the cluster refused the command because of what it requests.
fn is_refusal(error: FsError) -> bool {
    !error.is_undecided() && error != FsError::ChunkDead
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_are_replaced_for_every_ended_session_and_a_few_times_in_one() {
        let mut retries = ChunkRetries::default();
        for session in 1..20 {
            assert_eq!(retries.record(SessionId(session)), Ok(()));
        }
        let results: Vec<_> = (0..CHUNK_RETRIES_MAX)
            .map(|_| retries.record(SessionId(19)))
            .collect();
        let (last, before) = results.split_last().unwrap();
        assert!(before.iter().all(Result::is_ok));
        assert_eq!(*last, Err(FsError::Io));
    }
}
