//! Builds a command from file data, sends it, and records the outcome.
//!
//! Invariant: a command references a chunk only after its put was acknowledged (P2). The caller holds the commit lock of each file,
//! and decides what happens to the packs if the command fails.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _, OptionFuture};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use quorumfs_client::has_time_limit;
use quorumfs_proto::chunk::{Extent, FilePlace};
use quorumfs_proto::command::{Privileges, Signature, Target};
use quorumfs_proto::limits::{FILE_BYTES_MAX, INLINE_BYTES_MAX};
use quorumfs_proto::{Attributes, Command, FsError, Operation, OperationResult, Outcome, SessionId};

use crate::caches::chunk_cache::SMALL_FILE_BYTES_MAX;
use crate::caches::file_extents::EXTENTS_OF_FILE_MAX;
use crate::handles::LastByte;
use crate::mount::Mount;
use crate::write::buffer::{Pack, after_truncation};
use crate::write::pending::{PendingWrites, Through, WriteAttributes};
use crate::{Cluster, FreshContent as _, OpenInode};

/// Maximum number of times that a command replaces chunks which the cluster declared dead although their session is alive. Chunks of
/// an expired session do not count: a session expires after a minute without contact, and a commit must outlast that (P6).
const CHUNK_RETRIES_MAX: usize = 3;

/// Maximum number of puts that one command repeats concurrently. One at a time would leave the link idle between them.
const REPEATED_PUTS_MAX: usize = 16;

/// Whether a commit uses the puts that were started when its packs were sealed, or replaces their chunks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Puts {
    Started,
    New,
}

/// Appends operations to a command; they can refer to the results of earlier ones by index.
pub(crate) type AddOperations<'a> = &'a (dyn Fn(&mut Vec<Operation>) + Send + Sync);

/// Packs of one file that are committed together.
pub(crate) struct Part<'a, C: Cluster> {
    pub(crate) node: &'a OpenInode<C>,
    pub(crate) packs: &'a [Arc<Pack>],
}

impl<C: Cluster> Part<'_, C> {
    /// Returns the packs that become chunks. Data that the same command would truncate is not sent.
    fn data(&self) -> &[Arc<Pack>] {
        after_truncation(self.packs).unwrap_or(self.packs)
    }

    fn truncates(&self) -> bool {
        after_truncation(self.packs).is_some()
    }

    /// Takes the attribute changes of the writes so far. Later writes affect the next commit.
    fn take_attributes(&self) -> WriteAttributes {
        match self.packs {
            [] => WriteAttributes {
                mtime: None,
                privileges: Privileges::Keep,
            },
            _ => self.node.state.lock().pending.begin_command(),
        }
    }
}

/// Counts how often the chunks of one command were replaced.
#[derive(Default)]
pub(crate) struct ChunkRetries {
    session: Option<SessionId>,
    in_session: usize,
}

impl ChunkRetries {
    /// Records that chunks of `session` are dead. Fails with [`FsError::Io`] if that has happened too often in this session.
    pub(crate) fn record(&mut self, session: SessionId) -> Result<(), FsError> {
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

/// The write-back queue entries that a command carries.
#[derive(Default)]
pub(crate) struct Entries {
    /// The operations of the entries that change names or attributes.
    pub(crate) operations: Vec<Operation>,
    /// The number of the last entry; 0 in a command without any.
    pub(crate) through: u64,
}

/// Sends file data to the cluster, for both the write-back queue and direct commits.
impl<C: Cluster> Mount<C> {
    /// Sends one command: the packs, then the operations of `add`.
    pub(crate) async fn send(
        &self,
        node: &OpenInode<C>,
        packs: &[Arc<Pack>],
        add: AddOperations<'_>,
    ) -> Result<Outcome, FsError> {
        self.send_together(&[Part { node, packs }], &Entries::default(), add)
            .await
    }

    /// Like [`Self::send`], for packs of several files. The command begins with the queue entries in `before`.
    pub(crate) async fn send_together(
        &self,
        parts: &[Part<'_, C>],
        before: &Entries,
        add: AddOperations<'_>,
    ) -> Result<Outcome, FsError> {
        let chunks = self.put_chunks(parts, Puts::Started).await?;
        let attributes: Vec<WriteAttributes> = parts.iter().map(Part::take_attributes).collect();
        let sent = self.send_writes(parts, chunks, &attributes, before, add).await;
        for part in parts {
            part.node.state.lock().pending.end_command(sent.is_err());
        }
        sent
    }

    async fn send_writes(
        &self,
        parts: &[Part<'_, C>],
        mut chunks: Vec<Vec<C::Chunk>>,
        attributes: &[WriteAttributes],
        before: &Entries,
        add: AddOperations<'_>,
    ) -> Result<Outcome, FsError> {
        let mut retries = ChunkRetries::default();
        // A release waits for the queue, so the queue must not wait for a release.
        let mut releases = parts
            .first()
            .filter(|_| before.through == 0)
            .and_then(|part| self.releases_for(part.node));
        loop {
            parts.iter().try_for_each(|part| self.may_commit(part))?;
            let mut command = Command::of(before.operations.clone());
            let mut stored = Vec::new();
            let mut extents = Vec::with_capacity(parts.len());
            for ((part, chunks), attributes) in parts.iter().zip(&chunks).zip(attributes) {
                let written = part.data().iter().zip(chunks);
                let written = written.flat_map(|(pack, chunk)| pack.extents(chunk.id()));
                extents.push(written.collect::<Vec<Extent>>());
                if part.packs.is_empty() {
                    continue;
                }
                for (pack, chunk) in part.data().iter().zip(chunks) {
                    add_chunk::<C>(&mut command, &mut stored, pack, chunk);
                    tracing::debug!(target: "chunks", chunk = %chunk.id(), inode = %part.node.inode, "committing the chunk");
                }
                let queued = part.node.state.lock().pending.queued();
                if let Some(queued) =
                    queued.filter(|queued| Through::Pack(part.packs[0].sequence) <= queued.through)
                {
                    command.operations.push(Operation::DeferredWrite {
                        inode: part.node.inode,
                        tenure: queued.tenure,
                        content_version: queued.content_version,
                        is_named: queued.is_named && !self.unlinked.holds(part.node.inode),
                    });
                }
                let (inode, extents) = (
                    Target::Inode(part.node.inode),
                    extents.last().cloned().unwrap_or_default(),
                );
                let WriteAttributes { mtime, privileges } = *attributes;
                command.operations.push(if part.truncates() {
                    Operation::ReplaceContent {
                        inode,
                        extents,
                        mtime,
                        privileges,
                    }
                } else {
                    Operation::Write {
                        inode,
                        extents,
                        mtime,
                        privileges,
                    }
                });
            }
            let writes = command.operations.len();
            add(&mut command.operations);
            let resizes = command.signatures().skip(writes).any(Signature::reshapes);
            match self.leases.send_command(command, &stored, before.through).await {
                Ok(outcome) => {
                    for ((part, extents), chunks) in parts.iter().zip(&extents).zip(&chunks) {
                        self.record_committed(part, extents, &outcome, resizes);
                        self.keep_written(part, chunks, &outcome);
                    }
                    self.open.update(&outcome.touched);
                    return Ok(outcome);
                }
                Err(FsError::ChunkDead) => {
                    // One rejection is one attempt, however many files the command writes.
                    let dead = chunks.iter().flatten().next().ok_or(FsError::ChunkDead)?;
                    retries.record(dead.id().session)?;
                    chunks = self.put_chunks(parts, Puts::New).await?;
                }
                Err(FsError::QuotaExceeded) if OptionFuture::from(releases.take()).await == Some(true) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// If `node` has no name, returns [`crate::metadata::unlinked::Unlinked::releases`]. Temporary files that were just closed still count
    /// towards its quota, so a write that exceeds the quota is repeated once after their release.
    fn releases_for(&self, node: &OpenInode<C>) -> Option<BoxFuture<'_, bool>> {
        let is_unlinked = node.state.lock().is_unlinked();
        is_unlinked.then(|| self.unlinked.releases().boxed())
    }

    /// Checks that the packs were not written under a lock that has been lost. Data of a deferred close was never written under a
    /// lock.
    pub(crate) fn may_commit(&self, part: &Part<'_, C>) -> Result<(), FsError> {
        let may_be_locked = part
            .packs
            .last()
            .is_some_and(|youngest| !part.node.state.lock().pending.is_acknowledged(youngest));
        if may_be_locked {
            self.lock_table.check_fence(part.node, || self.cluster.session())
        } else {
            Ok(())
        }
    }

    /// Returns the chunks of each part once they are stored. Puts that must be repeated start in order and run concurrently.
    async fn put_chunks(&self, parts: &[Part<'_, C>], which: Puts) -> Result<Vec<Vec<C::Chunk>>, FsError> {
        let mut puts = Vec::new();
        for part in parts {
            puts.extend(
                part.data()
                    .iter()
                    .map(|pack| self.chunk_of(part.node, pack, which)),
            );
        }
        let chunks: Vec<_> = stream::iter(puts)
            .buffered(REPEATED_PUTS_MAX)
            .try_collect()
            .await?;
        let mut chunks = chunks.into_iter();
        let of_part = |part: &Part<'_, C>| chunks.by_ref().take(part.data().len()).collect();
        Ok(parts.iter().map(of_part).collect())
    }

    async fn chunk_of(&self, node: &OpenInode<C>, pack: &Pack, which: Puts) -> Result<C::Chunk, FsError> {
        if which == Puts::Started {
            let Some(put) = node.state.lock().pending.puts().get(&pack.sequence).cloned() else {
                return Ok(self.cluster.new_chunk(pack.payload.clone(), None));
            };
            match put.await {
                // Repeat the put if its session has ended, if this commit has no time limit, or if the data must not be lost.
                Err(FsError::ChunkDead) => {}
                Err(FsError::TimedOut) if !has_time_limit() => {}
                Err(_) if node.state.lock().pending.is_acknowledged(pack) => {}
                chunk => return chunk,
            }
        }
        let _upload = node.uploads.begin();
        Box::pin(self.put_new_chunk(pack, pack.place(node.inode), &mut ChunkRetries::default())).await
    }

    /// Puts the bytes of `pack`, which will be at `place`, as a new chunk, and retries with another chunk if the session ends
    /// meanwhile. An inline pack gets a chunk, but needs no put.
    async fn put_new_chunk(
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

    /// Puts `pack`, which no write buffer tracks for `inode`, and adds its write to `command`. Returns the chunks that were put.
    pub(crate) async fn add_write(
        &self,
        command: &mut Command,
        inode: Target,
        pack: &Pack,
        retries: &mut ChunkRetries,
    ) -> Result<Vec<C::Chunk>, FsError> {
        let chunk = self.put_new_chunk(pack, None, retries).await?;
        command.operations.push(Operation::Write {
            inode,
            extents: pack.extents(chunk.id()).collect(),
            mtime: None,
            privileges: Privileges::Keep,
        });
        let mut stored = Vec::new();
        add_chunk::<C>(command, &mut stored, pack, &chunk);
        Ok(stored)
    }

    /// Records the committed packs: removes them from the buffer and updates what is cached of the file.
    fn record_committed(&self, part: &Part<'_, C>, extents: &[Extent], outcome: &Outcome, resizes: bool) {
        let Part { node, packs } = *part;
        {
            let mut state = node.state.lock();
            if let Some(youngest) = packs.last() {
                self.dirty.remove_packs_to(node, &mut state, youngest.sequence);
            }
            let known = state.committed_version();
            if let Some(attributes) = outcome.attributes_of(node.inode) {
                if resizes || !packs.is_empty() {
                    state.content_committed(attributes)
                } else {
                    state.update_attributes(attributes)
                }
                let after = attributes.content_version;
                if resizes {
                    state.extents.clear();
                    if attributes.size == 0 {
                        state.extents.store(after, 0..FILE_BYTES_MAX, Vec::new());
                    }
                } else if !packs.is_empty() {
                    if part.truncates() {
                        // The patch turns this empty file into the complete new version, before the lock is released.
                        state.extents.store(after - 1, 0..FILE_BYTES_MAX, Vec::new());
                    }
                    state.extents.patch(after, extents);
                }
                // A command with extents created this version, even if another reply reported it first. After a command that changed
                // no data, a new version is the work of another mount.
                if !packs.is_empty() || (resizes && known.is_some_and(|known| known + 1 == after)) {
                    self.open.page_versions.changed_here(node.inode, after - 1, after);
                }
            }
        }
        self.open.bound_extents(node);
    }

    /// Caches the extents of a file that was just written, and the `chunks` of a small one, for reads after it has been closed.
    fn keep_written(&self, part: &Part<'_, C>, chunks: &[C::Chunk], outcome: &Outcome) {
        let Some(file) = outcome
            .attributes_of(part.node.inode)
            .filter(|_| self.leases.takes_leases)
        else {
            return;
        };
        let extents =
            part.node
                .state
                .lock()
                .extents
                .all(file.content_version, file.size, EXTENTS_OF_FILE_MAX as usize);
        let Some(extents) = extents else {
            return;
        };
        self.leases.extents.keep(self.cluster.session(), file, &extents);
        if file.size <= SMALL_FILE_BYTES_MAX {
            for (pack, chunk) in part.data().iter().zip(chunks) {
                self.chunks.keep(chunk.id(), &pack.payload);
            }
        }
    }

    pub(crate) async fn send_or_discard(
        &self,
        node: &OpenInode<C>,
        packs: &[Arc<Pack>],
    ) -> Result<(), FsError> {
        let sent = self.send(node, packs, &|_| {}).await;
        sent.map(drop)
            .inspect_err(|error| self.discard_failed(node, packs, *error))
    }

    /// Drops packs whose commit failed and records the failure for every handle of the file.
    pub(crate) fn discard_failed(&self, node: &OpenInode<C>, packs: &[Arc<Pack>], error: FsError) {
        let Some(youngest) = packs.last() else {
            return;
        };
        let bytes: usize = packs.iter().map(|pack| pack.payload.len()).sum();
        tracing::warn!(inode = %node.inode, bytes, %error, "cannot commit written data; it is lost, and the application gets an error");
        let mut state = node.state.lock();
        // ESTALE would be misleading: the handle is valid, but data that was acknowledged is lost.
        let is_late =
            error == FsError::Stale && (state.pending.queued().is_some() || state.lost_with.is_some());
        let error = if is_late { FsError::Io } else { error };
        self.open.failures.record(node.inode, error);
        self.dirty.remove_packs_to(node, &mut state, youngest.sequence);
        drop(state);
        self.open.page_versions.forget(node.inode);
    }

    /// Appends `pieces`, each of which fits into a chunk, in one command. On success, clears the file's `held_append`. The caller
    /// holds the commit lock.
    pub(crate) async fn append_once(
        &self,
        node: &OpenInode<C>,
        pieces: &[Bytes],
        privileges: Privileges,
    ) -> Result<(), FsError> {
        let mut retries = ChunkRetries::default();
        let mut releases = self.releases_for(node);
        'attempts: loop {
            self.lock_table.check_fence(node, || self.cluster.session())?;
            let (mut chunks, mut stored, mut extents, mut bytes) = (Vec::new(), Vec::new(), Vec::new(), 0);
            for piece in pieces {
                let (chunk, length) = (self.cluster.new_chunk(piece.clone(), None), piece.len() as u32);
                extents.push(Extent {
                    file_offset: bytes,
                    length,
                    chunk: chunk.id(),
                    chunk_offset: 0,
                });
                bytes += u64::from(length);
                if length <= INLINE_BYTES_MAX {
                    chunks.push(chunk.inline());
                } else {
                    let _upload = node.uploads.begin();
                    match self.cluster.put_chunk(&chunk).await {
                        Err(FsError::ChunkDead) => {
                            retries.record(chunk.id().session)?;
                            continue 'attempts;
                        }
                        put => put?,
                    }
                    chunks.push(chunk.stored());
                    stored.push(chunk);
                }
            }
            let command = Command {
                chunks,
                operations: vec![Operation::Append {
                    inode: Target::Inode(node.inode),
                    extents: extents.clone(),
                    privileges,
                }],
            };
            let outcome = match self.leases.send_command(command, &stored, 0).await {
                Err(FsError::ChunkDead) => {
                    retries.record(extents.first().ok_or(FsError::Io)?.chunk.session)?;
                    continue;
                }
                Err(FsError::QuotaExceeded) if OptionFuture::from(releases.take()).await == Some(true) => {
                    continue;
                }
                other => other?,
            };
            {
                let mut state = node.state.lock();
                if let Some(OperationResult::Appended { offset }) = outcome.results.first()
                    && let Some(attributes) = outcome.attributes_of(node.inode)
                {
                    extents.iter_mut().for_each(|extent| extent.file_offset += offset);
                    state.extents.patch(attributes.content_version, &extents);
                    // Update the size under the same lock that clears `held_append`, or the appended bytes would be counted twice.
                    state.content_committed(attributes);
                    state.last_appended = pieces.last().and_then(|piece| piece.last()).map(|byte| LastByte {
                        version: attributes.content_version,
                        at: *offset + bytes - 1,
                        byte: *byte,
                    });
                }
                self.dirty.change(node, &mut state, PendingWrites::settle_append);
            }
            self.open.update(&outcome.touched);
            // The kernel may have cached the bytes at another offset.
            self.open.page_versions.forget(node.inode);
            return Ok(());
        }
    }
}

/// Adds `chunk`, which has the bytes of `pack`, to `command`, and also to `stored` unless its data is inlined.
fn add_chunk<C: Cluster>(command: &mut Command, stored: &mut Vec<C::Chunk>, pack: &Pack, chunk: &C::Chunk) {
    if pack.is_inline() {
        command.chunks.push(chunk.inline());
    } else {
        command.chunks.push(chunk.stored());
        stored.push(chunk.clone());
    }
}

/// Returns the attributes of the inode in the last `Entry` result of `outcome`, such as that of a creation or link.
pub(crate) fn entry_of(outcome: &Outcome) -> Result<Attributes, FsError> {
    let entry = outcome.results.iter().rev().find_map(|result| match result {
        OperationResult::Entry { inode, .. } => Some(*inode),
        _ => None,
    });
    entry
        .and_then(|inode| outcome.attributes_of(inode).cloned())
        .ok_or_else(|| {
            tracing::error!(?outcome, "the outcome of a creation has no entry");
            FsError::Io
        })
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
