//! Builds every command that changes the data of an open file, adds its conditions, sends it, and records the
//! outcome.
//!
//! Invariant: a command references a chunk only after its put was acknowledged (P2). The caller holds the
//! commit lock of each file, and decides what happens to the packs if the command fails.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _, OptionFuture};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use quorumfs_client::FreshChunk;
use quorumfs_client::{Author, Authors, has_time_limit};
use quorumfs_proto::chunk::{Extent, FilePlace};
use quorumfs_proto::command::{Condition, Privileges, SeenInode, Signature, Target};
use quorumfs_proto::lease::Tenure;
use quorumfs_proto::limits::FILE_BYTES_MAX;
use quorumfs_proto::{Attributes, Command, FsError, Operation, OperationResult, Outcome, SessionId};

use crate::caches::chunk_cache::SMALL_FILE_BYTES_MAX;
use crate::caches::file_extents::EXTENTS_OF_FILE_MAX;
use crate::handles::{OpenFile, WriteKind};
use crate::mount::Mount;
use crate::state::buffer::{Pack, after_truncation, packs_of};
use crate::state::flights::{SettledData, Settles};
use crate::state::pending::{AwaitingSpace, HeldAppend, Queued, Through, WriteAttributes};
use crate::state::tenure::Period;
use crate::{OpenInode, Put};

/// Maximum number of times that a command replaces chunks which the cluster declared dead although their
/// session is alive. Chunks of an expired session do not count: a session expires after a minute without
/// contact, and a commit must outlast that (P6).
const CHUNK_RETRIES_MAX: usize = 3;

/// Maximum number of puts that one command repeats concurrently. One at a time would leave the link idle
/// between them.
const REPEATED_PUTS_MAX: usize = 16;

/// Whether a commit uses the puts that were started when its packs were sealed, or replaces their chunks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Puts {
    Started,
    New,
}

/// Appends operations to a command; they can refer to the results of earlier ones by index.
pub(crate) type AddOperations<'a> = &'a (dyn Fn(&mut Vec<Operation>) + Send + Sync);

/// The call that waits for a command. After an absence, it determines whether the command may still be sent.
#[derive(Clone, Copy)]
pub(crate) enum Requester<'a> {
    /// The command has only accepted changes, or destroys nothing.
    Nobody,
    Handle(&'a OpenFile<Put>, WriteKind),
    /// The writes at offsets through these handles, which can be repeated one by one.
    Group(&'a [&'a OpenFile<Put>]),
    /// A call that names its file by a path, and began in this period.
    Path(&'a Period),
}

/// Where the packs of a [`Part`] come from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// The write buffer of the file.
    Buffer,
    /// A write that bypasses the buffer.
    Write(Privileges),
    /// An append, whose offsets count from the end of the file.
    Append(Privileges),
}

/// Packs of one file that are committed together.
pub(crate) struct Part<'a> {
    pub(crate) open_inode: &'a OpenInode,
    pub(crate) packs: &'a [Arc<Pack>],
    pub(crate) source: Source,
}

impl<'a> Part<'a> {
    pub(crate) fn buffered(open_inode: &'a OpenInode, packs: &'a [Arc<Pack>]) -> Self {
        Part {
            open_inode,
            packs,
            source: Source::Buffer,
        }
    }

    /// Returns the youngest pack, if the packs are in the write buffer.
    fn youngest_buffered(&self) -> Option<&Pack> {
        let last = self.packs.last().map(Arc::as_ref);
        last.filter(|_| self.source == Source::Buffer)
    }

    /// Returns who has written the packs. Those that bypass the buffer are sent by their own call.
    fn author(&self) -> Author {
        match self.source {
            Source::Buffer => self.open_inode.writer_of(self.packs),
            Source::Write(_) | Source::Append(_) => Author::current(),
        }
    }

    fn settled(&self, entries: &Entries) -> SettledData {
        SettledData {
            inode: self.open_inode.inode,
            last: self
                .youngest_buffered()
                .map_or(entries.appended, |pack| pack.sequence),
            appends: matches!(self.source, Source::Append(_)),
        }
    }

    /// Returns the packs that become chunks. Data that the same command would truncate is not sent.
    fn data(&self) -> &[Arc<Pack>] {
        after_truncation(self.packs).unwrap_or(self.packs)
    }

    fn truncates(&self) -> bool {
        after_truncation(self.packs).is_some()
    }

    /// Returns the operation that writes these `extents`.
    fn operation(
        &self,
        extents: Vec<Extent>,
        WriteAttributes { mtime, privileges }: WriteAttributes,
    ) -> Operation {
        let inode = Target::Inode(self.open_inode.inode);
        match self.source {
            Source::Append(_) => Operation::Append {
                inode,
                extents,
                privileges,
            },
            _ if self.truncates() => Operation::ReplaceContent {
                inode,
                extents,
                mtime,
                privileges,
            },
            _ => Operation::Write {
                inode,
                extents,
                mtime,
                privileges,
            },
        }
    }

    /// Whether quota was available when the data was accepted.
    fn is_admitted(&self) -> bool {
        self.youngest_buffered().is_none_or(|youngest| {
            self.open_inode
                .state
                .lock()
                .pending()
                .is_admitted(youngest.sequence)
        })
    }
}

/// Counts how often the chunks of one command were replaced.
#[derive(Default)]
pub(crate) struct ChunkRetries {
    session: Option<SessionId>,
    in_session: usize,
}

impl ChunkRetries {
    /// Records that chunks of `session` are dead. Fails with [`FsError::Io`] if that has happened too often
    /// in this session.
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
    /// Who has made them.
    pub(crate) authors: Authors,
    /// The number of the last entry; 0 in a command without any.
    pub(crate) through: u64,
    /// The last of the queued packs whose data a late append carries; 0 in any other command.
    pub(crate) appended: u64,
}

/// Sends file data to the cluster, for both the write-back queue and direct commits.
impl Mount {
    /// Whether data that a caller waits for is split into inline chunks. A file that is written only once
    /// stays in one chunk, which is cheaper to read. On nearly full disks, small chunks waste too much: they
    /// lengthen the log, and their space returns only when their segment is rewritten.
    pub(crate) fn prefers_inline(&self, open_inode: &OpenInode) -> bool {
        let is_rewritten = open_inode.committed_size() > 0;
        is_rewritten
            && self.leases.takes_leases
            && self.space.everywhere() != Some(crate::state::space::Space::TightDisks)
    }

    /// Sends one command: the packs, then the operations of `add`.
    pub(crate) async fn send(
        &self,
        part: Part<'_>,
        add: AddOperations<'_>,
        requester: Requester<'_>,
    ) -> Result<Outcome, FsError> {
        self.send_together(&[part], &Entries::default(), add, requester)
            .await
    }

    /// Sends `data`, which is not in the write buffer, in one command. An append that succeeds settles the
    /// held append.
    pub(crate) async fn send_unbuffered(
        &self,
        open_inode: &OpenInode,
        offset: u64,
        data: Bytes,
        source: Source,
        requester: Requester<'_>,
    ) -> Result<(), FsError> {
        let packs = &packs_of(offset, data);
        self.send(
            Part {
                open_inode,
                packs,
                source,
            },
            &|_| {},
            requester,
        )
        .await
        .map(drop)
    }

    /// Like [`Self::send`], for packs of several files. The command begins with the queue entries in
    /// `before`.
    ///
    /// # Errors
    /// [`FsError::Stale`] also if the command was not sent because of a conflict; [`FsError::Io`] instead if
    /// the conflict is that of `requester`, and the command has no buffered data.
    pub(crate) async fn send_together(
        &self,
        parts: &[Part<'_>],
        before: &Entries,
        add: AddOperations<'_>,
        requester: Requester<'_>,
    ) -> Result<Outcome, FsError> {
        self.require_no_conflict(parts, before)?;
        let chunks = self.put_chunks(parts, Puts::Started).await?;
        let attributes = Vec::from_iter(parts.iter().map(|part| {
            let unbuffered = match part.source {
                Source::Buffer => part.packs.is_empty().then_some(Privileges::Keep),
                Source::Write(privileges) | Source::Append(privileges) => Some(privileges),
            };
            part.open_inode
                .begin_command(unbuffered.map(|privileges| self.dirty.attributes_of_write(privileges)))
        }));
        let sent = Box::pin(self.send_writes(parts, chunks, &attributes, before, add, requester)).await;
        for part in parts {
            part.open_inode.end_command(sent.as_ref().err().copied());
        }
        sent
    }

    async fn send_writes(
        &self,
        parts: &[Part<'_>],
        mut chunks: Vec<Vec<FreshChunk>>,
        attributes: &[WriteAttributes],
        before: &Entries,
        add: AddOperations<'_>,
        requester: Requester<'_>,
    ) -> Result<Outcome, FsError> {
        let mut retries = ChunkRetries::default();
        let mut overdraws = false;
        // A release waits for the queue, so the queue must not wait for a release.
        let mut releases = match parts.first() {
            Some(part) if before.through == 0 => self.releases_for(part.open_inode),
            _ => None,
        };
        loop {
            let permit = self.permit().await?;
            self.require_no_conflict(parts, before)?;
            parts.iter().try_for_each(|part| self.may_commit(part))?;
            let mut command = Command::of(before.operations.clone());
            let mut authors = before.authors.clone();
            let mut stored = Vec::new();
            let mut extents = Vec::with_capacity(parts.len());
            for ((part, chunks), attributes) in parts.iter().zip(&chunks).zip(attributes) {
                let mut written = Vec::new();
                for (pack, chunk) in part.data().iter().zip(chunks) {
                    written.extend(pack.extents(chunk.id()));
                    add_chunk(&mut command, &mut stored, pack, chunk);
                    tracing::debug!(target: "chunks", chunk = %chunk.id(), inode = %part.open_inode.inode, "committing the chunk");
                }
                if !part.packs.is_empty() {
                    authors.add(command.operations.len(), &part.author());
                    let write = part.operation(written.clone(), *attributes);
                    command
                        .operations
                        .extend(self.with_conditions(part, write, permit.tenure, overdraws));
                }
                extents.push(written);
            }
            let writes = command.operations.len();
            add(&mut command.operations);
            if command.operations.len() > writes {
                authors.add(writes, &Author::current());
            }
            let resizes = command.signatures().skip(writes).any(Signature::reshapes);
            let may_overdraw = permit.tenure.is_some()
                && !overdraws
                && writes == command.operations.len()
                && matches!(requester, Requester::Nobody);
            let allowed = match requester {
                Requester::Nobody => Ok(()),
                Requester::Handle(file, kind) => self.open.admit_change(file, kind),
                Requester::Group(files) => files
                    .iter()
                    .try_for_each(|file| self.open.admit_change(file, WriteKind::Other))
                    .map_err(|_| FsError::Stale),
                Requester::Path(began) => self.require_untouched(&command.operations, began).await,
            };
            // An undecided error would cost the buffered data, which can still be sent alone.
            let has_buffered = parts.iter().any(|part| part.youngest_buffered().is_some());
            allowed.map_err(|error| if has_buffered { FsError::Stale } else { error })?;
            let flight = self.flights.begin(Settles {
                through: before.through,
                files: parts.iter().map(|part| part.settled(before)).collect(),
            });
            let error = match flight
                .send(self.send_in_tenure(&permit, command, &authors, &stored, before.through))
                .await
            {
                Ok(Some(outcome)) => {
                    for ((part, extents), chunks) in parts.iter().zip(extents).zip(&chunks) {
                        if let Source::Append(_) = part.source {
                            self.record_appended(part, extents, &outcome, before.appended);
                        } else {
                            self.record_committed(part, &extents, &outcome, resizes);
                            self.keep_written(part, chunks, &outcome);
                        }
                    }
                    self.open.update(&outcome.touched);
                    return Ok(outcome);
                }
                Ok(None) => continue,
                Err(error) => error,
            };
            drop((flight, permit));
            match error {
                FsError::ChunkDead => {
                    // One rejection is one attempt, however many files the command writes.
                    let dead = chunks.iter().flatten().next().ok_or(FsError::ChunkDead)?;
                    retries.record(dead.id().session)?;
                    chunks = self.put_chunks(parts, Puts::New).await?;
                }
                FsError::QuotaExceeded if OptionFuture::from(releases.take()).await == Some(true) => {}
                FsError::QuotaExceeded if may_overdraw && parts.iter().all(Part::is_admitted) => {
                    overdraws = true
                }
                error => return Err(error),
            }
        }
    }

    /// Fails with [`FsError::Stale`] if the command would give a file conflicting data, or the attributes
    /// that belong to such data.
    fn require_no_conflict(&self, parts: &[Part<'_>], before: &Entries) -> Result<(), FsError> {
        let changed = before.operations.iter().filter_map(|operation| match operation {
            Operation::SetAttributes { inode, .. } => self.open.find(inode.number()?),
            _ => None,
        });
        let mut open_inodes = changed.chain(parts.iter().map(|part| Arc::clone(part.open_inode)));
        if open_inodes.any(|open_inode| open_inode.is_conflicting()) {
            Err(FsError::Stale)
        } else {
            Ok(())
        }
    }

    /// Surrounds the `write` of `part` with the conditions of its file. If it `overdraws`, quotas do not
    /// reject it.
    fn with_conditions(
        &self,
        part: &Part<'_>,
        write: Operation,
        tenure: Option<Tenure>,
        overdraws: bool,
    ) -> impl Iterator<Item = Operation> + use<> {
        let inode = part.open_inode.inode;
        let is_removed_here = self.unlinked.holds(inode);
        let state = part.open_inode.state.lock();
        let (mut version, mut marker, mut name) = (None, None, None);
        if let Some(youngest) = part.youngest_buffered() {
            let pending = state.pending();
            if let Some(queued) = pending
                .queued()
                .filter(|queued| Through::Pack(part.packs[0].sequence) <= queued.through)
            {
                let Queued {
                    content_version,
                    is_named,
                    ..
                } = queued;
                marker = Some(Operation::DeferredWrite {
                    inode,
                    tenure: queued.tenure,
                    content_version,
                    is_named: is_named && !is_removed_here,
                });
                if tenure.is_some_and(|tenure| tenure != queued.tenure) {
                    // Another client may have kept the old content under a new name.
                    let seen = Some(SeenInode {
                        inode,
                        content_version: None,
                    });
                    name = pending
                        .rewritten_name(youngest.sequence)
                        .map(|(parent, name)| Condition::Entry {
                            parent: Target::Inode(parent),
                            name,
                            seen,
                        });
                }
            }
            if let Some(AwaitingSpace { content_version, .. }) = pending.awaiting_space() {
                version = Some(Condition::Version {
                    inode,
                    content_version,
                });
            }
        }
        if let (None, Some(tenure), true) = (&marker, tenure, overdraws) {
            // The version is compared only in another tenure, in which the command fails anyway.
            marker = Some(Operation::DeferredWrite {
                inode,
                tenure,
                content_version: 0,
                is_named: false,
            });
        }
        [
            version.map(Operation::Require),
            marker,
            Some(write),
            name.map(Operation::Require),
        ]
        .into_iter()
        .flatten()
    }

    /// If `open_inode` has no name, returns [`crate::state::unlinked::Unlinked::releases`]. Temporary
    /// files that were just closed still count towards its quota, so a write that exceeds the quota is
    /// repeated once after their release.
    fn releases_for(&self, open_inode: &OpenInode) -> Option<BoxFuture<'_, bool>> {
        let is_unlinked = open_inode.is_unlinked();
        is_unlinked.then(|| self.unlinked.releases(open_inode.inode).boxed())
    }

    /// Checks that the packs were not written under a lock that has been lost. Data of a deferred close was
    /// never written under a lock.
    pub(crate) fn may_commit(&self, part: &Part<'_>) -> Result<(), FsError> {
        let may_be_locked = part.source != Source::Buffer
            || part
                .packs
                .last()
                .is_some_and(|youngest| !part.open_inode.is_acknowledged(youngest));
        if may_be_locked {
            self.lock_table
                .check_fence(part.open_inode, || self.cluster.session())
        } else {
            Ok(())
        }
    }

    /// Returns the chunks of each part once they are stored. Puts that must be repeated start in order and
    /// run concurrently.
    async fn put_chunks(&self, parts: &[Part<'_>], which: Puts) -> Result<Vec<Vec<FreshChunk>>, FsError> {
        let mut puts = Vec::new();
        for part in parts {
            puts.extend(part.data().iter().map(|pack| self.chunk_of(part, pack, which)));
        }
        let chunks: Vec<_> = stream::iter(puts)
            .buffered(REPEATED_PUTS_MAX)
            .try_collect()
            .await?;
        let mut chunks = chunks.into_iter();
        let of_part = |part: &Part<'_>| chunks.by_ref().take(part.data().len()).collect();
        Ok(parts.iter().map(of_part).collect())
    }

    async fn chunk_of(&self, part: &Part<'_>, pack: &Pack, which: Puts) -> Result<FreshChunk, FsError> {
        let open_inode = part.open_inode;
        if pack.is_inline() {
            return Ok(self.cluster.new_chunk(pack.payload.clone(), None));
        }
        let started = open_inode.put_of(pack);
        if let (Puts::Started, Source::Buffer, Some(put)) = (which, part.source, started) {
            match put.await {
                // Repeat the put if its session has ended, if this commit has no time limit, or if the data
                // must not be lost.
                Err(FsError::ChunkDead) => {}
                Err(FsError::TimedOut) if !has_time_limit() => {}
                Err(_) if open_inode.is_acknowledged(pack) => {}
                chunk => return chunk,
            }
        }
        let _upload = open_inode.uploads.begin();
        let place = match part.source {
            Source::Append(_) => None,
            _ => pack.place(open_inode.inode),
        };
        Box::pin(self.put_new_chunk(pack, place, &mut ChunkRetries::default())).await
    }

    /// Puts the bytes of `pack`, which will be at `place`, as a new chunk, and retries with another chunk if
    /// the session ends meanwhile. An inline pack gets a chunk, but needs no put.
    async fn put_new_chunk(
        &self,
        pack: &Pack,
        place: Option<FilePlace>,
        retries: &mut ChunkRetries,
    ) -> Result<FreshChunk, FsError> {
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

    /// Puts `pack`, which no write buffer tracks for `inode`, and adds its write to `command`. Returns the
    /// chunks that were put.
    pub(crate) async fn add_write(
        &self,
        command: &mut Command,
        inode: Target,
        pack: &Pack,
        retries: &mut ChunkRetries,
    ) -> Result<Vec<FreshChunk>, FsError> {
        let chunk = self.put_new_chunk(pack, None, retries).await?;
        command.operations.push(Operation::Write {
            inode,
            extents: pack.extents(chunk.id()).collect(),
            mtime: None,
            privileges: Privileges::Keep,
        });
        let mut stored = Vec::new();
        add_chunk(command, &mut stored, pack, &chunk);
        Ok(stored)
    }

    /// Records the committed packs: removes them from the buffer and updates what is cached of the file.
    fn record_committed(&self, part: &Part<'_>, extents: &[Extent], outcome: &Outcome, resizes: bool) {
        let Part {
            open_inode, packs, ..
        } = *part;
        {
            let mut state = open_inode.state.lock();
            if let Some(youngest) = part.youngest_buffered() {
                self.dirty
                    .remove_packs_to(open_inode, &mut state, youngest.sequence);
            }
            let known = state.committed_version();
            if let Some(attributes) = outcome.attributes_of(open_inode.inode) {
                if resizes || !packs.is_empty() {
                    state.content_committed(attributes, u64::from(resizes) + u64::from(!packs.is_empty()))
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
                        // The patch turns this empty file into the complete new version, before the lock is
                        // released.
                        state.extents.store(after - 1, 0..FILE_BYTES_MAX, Vec::new());
                    }
                    state.extents.patch(after, extents);
                }
                // A command with extents created this version, even if another reply reported it first. After
                // a command that changed no data, a new version is the work of another mount.
                if !packs.is_empty() || (resizes && known.is_some_and(|known| known + 1 == after)) {
                    self.open
                        .page_versions
                        .changed_here(open_inode.inode, after - 1, after);
                }
            }
        }
        open_inode.patched.notify_waiters();
        self.open.bound_extents(open_inode);
    }

    /// Caches the extents of a file that was just written, and the `chunks` of a small one, for reads after
    /// it has been closed.
    fn keep_written(&self, part: &Part<'_>, chunks: &[FreshChunk], outcome: &Outcome) {
        if !self.leases.takes_leases {
            return;
        }
        let Some(file) = outcome.attributes_of(part.open_inode.inode) else {
            return;
        };
        let extents = part.open_inode.state.lock().extents.all(
            file.content_version,
            file.size,
            EXTENTS_OF_FILE_MAX as usize,
        );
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

    /// Drops the `packs` whose commit has failed, or the held append if there are none, and records the
    /// failure for every handle.
    pub(crate) fn discard_failed(&self, open_inode: &OpenInode, packs: &[Arc<Pack>], error: FsError) {
        let bytes: usize = match packs {
            [] => open_inode
                .state
                .lock()
                .pending()
                .held_append()
                .map_or(0, HeldAppend::bytes),
            _ => packs.iter().map(|pack| pack.payload.len()).sum(),
        };
        tracing::warn!(inode = %open_inode.inode, bytes, %error, "cannot commit written data; it is lost, and the application gets an error");
        let mut state = open_inode.state.lock();
        // ESTALE would be misleading: the handle is valid, but data that was acknowledged is lost.
        let is_late =
            error == FsError::Stale && (state.pending().queued().is_some() || state.lost_with.is_some());
        let error = if is_late { FsError::Io } else { error };
        self.open.failures.record(open_inode.inode, error);
        match packs.last() {
            Some(youngest) => self
                .dirty
                .remove_packs_to(open_inode, &mut state, youngest.sequence),
            None => self.dirty.remove_append(open_inode, &mut state),
        }
        drop(state);
        self.open.page_versions.forget(open_inode.inode);
    }

    /// Like [`Self::record_committed`], for an append, which settles the queued packs up to `last`.
    fn record_appended(&self, part: &Part<'_>, mut extents: Vec<Extent>, outcome: &Outcome, last: u64) {
        let open_inode = part.open_inode;
        let mut state = open_inode.state.lock();
        if let Some(OperationResult::Appended { offset }) = outcome.results.last()
            && let Some(attributes) = outcome.attributes_of(open_inode.inode)
        {
            extents.iter_mut().for_each(|extent| extent.file_offset += offset);
            state.extents.patch(attributes.content_version, &extents);
            // Update the size under the same lock that settles the held append, or its bytes would be counted
            // twice.
            state.content_committed(attributes, 1);
            state.appended_end = extents.last().map(Extent::file_end);
        }
        self.dirty.remove_append(open_inode, &mut state);
        if last > 0 {
            self.dirty.remove_packs_to(open_inode, &mut state, last);
        }
        drop(state);
        open_inode.patched.notify_waiters();
        self.open.bound_extents(open_inode);
        // The kernel may have cached the bytes at another offset.
        self.open.page_versions.forget(open_inode.inode);
    }
}

/// Adds `chunk`, which has the bytes of `pack`, to `command`, and also to `stored` unless its data is
/// inlined.
fn add_chunk(command: &mut Command, stored: &mut Vec<FreshChunk>, pack: &Pack, chunk: &FreshChunk) {
    if pack.is_inline() {
        command.chunks.push(chunk.inline());
    } else {
        command.chunks.push(chunk.stored());
        stored.push(chunk.clone());
    }
}

/// Returns the attributes of the inode in the last `Entry` result of `outcome`, such as that of a creation or
/// link.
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
    fn chunk_retries_are_counted_per_session() {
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
