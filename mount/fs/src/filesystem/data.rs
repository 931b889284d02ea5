//! Calls on the data of an open file: read, write, lseek, fallocate and copy_file_range.
//!
//! Each transfer states whether it appends and whether it is direct, because fcntl(2) can change O_APPEND and
//! O_DIRECT. A handle that was opened with either flag never writes through the kernel's page cache. If
//! another handle appends, the kernel caches the bytes at the offset that it believes to be the end. If that
//! offset is wrong, the pages are dropped before the reply.
//!
//! With `sync`, O_SYNC or O_DSYNC, the kernel sends an fsync after each write through its page cache. It
//! sends none after other writes or after copy_file_range(2), so `sync_after_write` and `copy_range` commit
//! those.
//!
//! Futures that contact the cluster are boxed, because moving them would take longer than a buffered write.

use std::ops::Range;
use std::time::Instant;

use bytes::Bytes;
use quorumfs_client::as_author;
use quorumfs_proto::command::{AttributeChanges, FileRange, Privileges, SetTime, Target};
use quorumfs_proto::limits::{CHUNK_BYTES_MAX, EXTENTS_REPLY_MAX, FILE_BYTES_MAX, INLINE_BYTES_MAX};
use quorumfs_proto::{Attributes, FsError, InodeNumber, Operation, OperationResult, Query, Reply};

use super::Filesystem;
use crate::caches::file_extents::EXTENTS_OF_FILE_MAX;
use crate::caches::page_tail::{Order, PageWrite, Reader};
use crate::handles::{Handle, InodeState, OpenFile, WriteKind};
use crate::kernel::open_flags::{AccessTime, OpenFlags};
use crate::read::seek::{Sought, find};
use crate::readahead::ReadaheadLimits;
use crate::state::buffer::Scope;
use crate::state::queue::Deferral;
use crate::state::space::Space;
use crate::write::send::Requester;
use crate::{Durability, OpenInode, Put, Synchronous};

/// The position of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WritePosition {
    /// At this offset.
    At(u64),
    /// At the end of the file as of the commit.
    End {
        /// The end of the file as the kernel believes it to be.
        offset: u64,
        /// Bytes of the same write(2) that are still to come, if known.
        more_bytes: Option<u64>,
    },
}

/// What the kernel's request says about a read or a write. The default suits callers without a kernel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Transfer {
    /// The place of the request among the kernel's requests.
    pub order: Order,
    /// The calling thread.
    pub thread: Reader,
    /// Whether the file has O_DIRECT now; `None` leaves that to the flags of the open.
    pub direct: Option<bool>,
}

impl Transfer {
    fn is_direct(self, opened: OpenFlags) -> bool {
        self.direct.unwrap_or(opened.direct)
    }
}

/// The mode of fallocate(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allocation {
    /// Whether the range becomes a hole (FALLOC_FL_PUNCH_HOLE, FALLOC_FL_ZERO_RANGE).
    pub clears: bool,
    /// Whether a file that ends within the range is extended to its end (without FALLOC_FL_KEEP_SIZE).
    pub extends: bool,
}

impl Filesystem {
    /// Reads up to `length` bytes at `offset`, fewer only at the end of the file.
    ///
    /// # Errors
    /// [`FsError::Stale`] if there is no such handle or the file is gone; [`FsError::NotPermitted`] if the
    /// handle is not open for reading; [`FsError::Io`] if no node has a chunk that the file references.
    #[quorumfs_macros::compiled_once]
    pub async fn read(
        &self,
        handle: Handle,
        offset: u64,
        length: u32,
        transfer: Transfer,
    ) -> Result<Bytes, FsError> {
        let file = self.locks.file_of_request(handle)?;
        if !file.flags.read {
            return Err(FsError::NotPermitted);
        }
        self.note_access(&file.open_inode, file.flags.access_time);
        let bytes = self
            .reads
            .read_current(
                &file,
                offset,
                length,
                transfer.is_direct(file.flags),
                transfer.order,
                transfer.thread,
            )
            .await;
        if !transfer.is_direct(file.flags) || file.open_inode.state.lock().has_cached_reads {
            self.pages.expire_unleased(&file.open_inode);
        }
        bytes
    }

    pub(super) fn note_access(&self, file: &OpenInode, rule: AccessTime) {
        if self.mount.options.access_times && rule != AccessTime::Never && !file.inode.is_past() {
            self.mount
                .access_times
                .note_read(file, rule, self.mount.cluster.now());
        }
    }

    /// Records that the next read through `handle` fills the kernel's page cache. Even a handle with O_DIRECT
    /// can be mapped.
    pub fn note_cached_read(&self, handle: Handle) {
        if let Ok(file) = self.mount.open.get(handle) {
            file.open_inode.state.lock().has_cached_reads = true;
        }
    }

    /// Returns [`OpenFlags::process`] of `handle`.
    pub fn opener(&self, handle: Handle) -> u32 {
        self.mount.open.get(handle).map_or(0, |file| file.flags.process)
    }

    /// Returns the last size of the handle's file that the kernel was told.
    pub fn reported_size(&self, handle: Handle) -> Option<u64> {
        let file = self.mount.open.get(handle).ok()?;
        file.open_inode.state.lock().tail.reported_size()
    }

    /// Reads up to `length` bytes at `offset`, fewer only at the end of the file, from the data with one of
    /// these `versions` ([`quorumfs_proto::Attributes::content_version`]).
    ///
    /// # Errors
    /// [`FsError::Stale`] if the file has another version; versions are never mixed. [`FsError::Io`] if no
    /// node has a chunk that the file references.
    #[quorumfs_macros::compiled_once]
    pub async fn read_version(
        &self,
        handle: Handle,
        versions: std::ops::RangeInclusive<u64>,
        offset: u64,
        length: u32,
        ahead: ReadaheadLimits,
    ) -> Result<Bytes, FsError> {
        let file = self.locks.file_of_request(handle)?;
        self.reads
            .read_at_version(&file, versions, offset, length, ahead)
            .await
    }

    /// Writes `data` and returns its length. A write with O_DIRECT, or one for which space may be lacking, is
    /// committed before this returns. An append is also committed first, in commands of up to 1 MiB. The
    /// exceptions are deferred appends, and appends that are held because a second part may follow.
    ///
    /// # Errors
    /// [`FsError::NotPermitted`] if the handle is not open for writing; [`FsError::FileTooLarge`]; the
    /// failure of a commit of earlier writes.
    #[quorumfs_macros::compiled_once]
    pub async fn write(
        &self,
        handle: Handle,
        position: WritePosition,
        data: Bytes,
        privileges: Privileges,
        transfer: Transfer,
    ) -> Result<u32, FsError> {
        let file = self.locks.file_of_request(handle)?;
        if !file.flags.write {
            return Err(FsError::NotPermitted);
        }
        let length = u32::try_from(data.len()).map_err(|_| FsError::InvalidArgument)?;
        let (WritePosition::At(offset) | WritePosition::End { offset, .. }) = position;
        if offset
            .checked_add(u64::from(length))
            .is_none_or(|end| end > FILE_BYTES_MAX)
        {
            return Err(FsError::FileTooLarge);
        }
        if length == 0 {
            return Ok(0);
        }
        file.failures.report_to_write()?;
        if self.write_back.is_stalled() {
            return Err(FsError::NoSpace);
        }
        if position != WritePosition::At(offset) {
            self.mount.require_writable(&file, WriteKind::Append).await?;
        }
        // The kernel removes a file's capabilities only before writes through its page cache.
        let ends_capability = file.flags.append
            && file
                .open_inode
                .attributes()
                .is_some_and(|file| file.has_capability);
        let is_direct = transfer.is_direct(file.flags);
        let order = transfer.order;
        // Only appends that bypass the page cache are deferred: the kernel caches other appends where it
        // believes the file to end.
        let may_defer = file.flags.append && !is_direct && !file.flags.sync;
        match position {
            WritePosition::End { .. }
                if may_defer && self.write_back.defer_append(&file.open_inode, &data, privileges) =>
            {
                self.mount.open.page_versions.forget(file.open_inode.inode);
            }
            WritePosition::End { more_bytes, .. } => {
                Box::pin(self.committer.append(&file, data, privileges, more_bytes)).await?;
            }
            WritePosition::At(_) => {
                let page_write = (!file.flags.append).then_some(PageWrite {
                    order,
                    arrived_at: Instant::now(),
                });
                self.committer
                    .write(&file, offset, data, is_direct, privileges, page_write)
                    .await?;
            }
        }
        if ends_capability {
            Box::pin(self.fsync(handle)).await?;
        }
        if position == WritePosition::At(offset) && file.flags.append {
            // These bytes bypassed the kernel's page cache, where another handle may just have cached the old
            // ones.
            self.mount.open.page_versions.forget(file.open_inode.inode);
            self.pages.drop_pages(&file.open_inode, offset).await;
        } else if (is_direct || file.flags.direct) && !file.flags.append {
            Box::pin(
                self.pages
                    .drop_overwritten(&file.open_inode, offset..offset + u64::from(length)),
            )
            .await;
        }
        let end = offset + u64::from(length);
        self.mount
            .open
            .kernel_sizes
            .raise(file.open_inode.inode, end.max(file.open_inode.size()));
        self.prepare_reply(&file, position, end, order).await;
        if matches!(position, WritePosition::End { .. }) {
            file.open_inode.append_replied();
        }
        Ok(length)
    }

    /// Called before the reply to a write of `range` that has failed, whose bytes the kernel must not show.
    #[quorumfs_macros::compiled_once]
    pub async fn forget_failed_write(&self, inode: InodeNumber, range: Range<u64>) {
        self.pages.drop_unwritten(inode, range).await;
    }

    /// Called before the reply to a write up to `end`, from which the kernel concludes that the file has this
    /// length.
    async fn prepare_reply(&self, file: &OpenFile<Put>, position: WritePosition, end: u64, order: Order) {
        if file.flags.append {
            // The write bypassed the page cache, so the kernel holds no page lock until the reply.
            return match position {
                WritePosition::At(_) => self.pages.prepare_size(&file.open_inode, end).await,
                WritePosition::End { .. } => self.pages.prepare_append_reply(&file.open_inode, end).await,
            };
        }
        match position {
            WritePosition::At(_) => Box::pin(self.pages.prepare_write_reply(&file.open_inode, end)).await,
            WritePosition::End { offset, .. } => {
                if file.open_inode.state.lock().appended_end != Some(end) {
                    Box::pin(self.pages.drop_unwritten(file.open_inode.inode, offset..end)).await;
                }
                let mut state = file.open_inode.state.lock();
                // The kernel's pages may still have the bytes at `offset`.
                state.tail.record_short_read(offset, order);
                state.tail.report_write(end);
            }
        }
    }

    /// Buffers pages that applications modified through a shared mapping. The kernel writes them back with
    /// any handle of the file, even one with O_APPEND, and after any close. Never extends the file: bytes
    /// beyond its end were truncated meanwhile.
    #[quorumfs_macros::compiled_once]
    pub async fn write_pages(&self, handle: Handle, offset: u64, mut data: Bytes) -> Result<u32, FsError> {
        let file = self.locks.file_of_request(handle)?;
        let length = u32::try_from(data.len()).map_err(|_| FsError::InvalidArgument)?;
        let size = file
            .open_inode
            .attributes()
            .map_or(0, |attributes| attributes.size);
        data.truncate(usize::try_from(size.saturating_sub(offset)).unwrap_or(usize::MAX));
        if !data.is_empty() {
            let writing = self.committer.write_pages(&file, offset, data);
            // The kernel treats the pages as clean even after an error.
            as_author(file.open_inode.mapper(), writing)
                .await
                .inspect_err(|error| {
                    if !file.is_fenced() {
                        self.mount.open.failures.record(file.open_inode.inode, *error)
                    }
                })?;
        }
        Ok(length)
    }

    /// Commits a write if the mount has `sync` or the file's current `flags` require it, unless the kernel
    /// will send an fsync itself.
    #[quorumfs_macros::compiled_once]
    pub async fn sync_after_write(
        &self,
        handle: Handle,
        position: WritePosition,
        flags: OpenFlags,
    ) -> Result<(), FsError> {
        if self.mount.options.synchronous != Synchronous::Everything && !flags.sync {
            return Ok(());
        }
        let file = self.mount.open.get(handle)?;
        if flags.direct && matches!(position, WritePosition::At(_)) {
            // The write is committed already, and an fsync would wait for the next group.
            file.note_sync();
            return self.write_back.report_to_sync(file.open_inode.inode);
        }
        // O_DIRECT may have been set after the open, as InnoDB does.
        let bypasses_page_cache = file.flags.append || file.flags.direct || flags.direct;
        // The call has not returned yet, and an append is atomic only if its parts are committed together.
        let continues = matches!(
            position,
            WritePosition::End {
                more_bytes: Some(1..),
                ..
            }
        );
        if bypasses_page_cache && !continues {
            Box::pin(self.fsync(handle)).await?;
        }
        Ok(())
    }

    /// Implements fallocate(2). Unless the range is cleared, space is reserved for it, up to the end of the
    /// file.
    ///
    /// # Errors
    /// [`FsError::NotPermitted`] if the handle is not open for writing; [`FsError::FileTooLarge`];
    /// [`FsError::NoSpace`]; [`FsError::QuotaExceeded`].
    #[quorumfs_macros::compiled_once]
    pub async fn allocate(
        &self,
        handle: Handle,
        range: FileRange,
        how: Allocation,
        privileges: Privileges,
    ) -> Result<(), FsError> {
        let file = self.locks.file_of_request(handle)?;
        if !file.flags.write {
            return Err(FsError::NotPermitted);
        }
        let open_inode = &file.open_inode;
        let end = range.end()?;
        if !how.clears
            && self
                .defer_announcement(open_inode, range, how, privileges)
                .await?
        {
            return Ok(());
        }
        let mut offset = range.offset;
        while offset < end {
            let allocate = Operation::Allocate {
                inode: Target::Inode(open_inode.inode),
                range: FileRange {
                    offset,
                    length: end - offset,
                },
                clears: how.clears,
                extends: how.extends,
                privileges,
            };
            offset += self.process(&file, allocate).await?;
        }
        if how.extends {
            self.pages.prepare_size(open_inode, end).await;
        }
        Ok(())
    }

    /// Defers an allocation that neither extends the file nor finds a hole in it, if `range` fits. It
    /// reserves nothing, so only the attributes change.
    async fn defer_announcement(
        &self,
        file: &OpenInode,
        range: FileRange,
        how: Allocation,
        privileges: Privileges,
    ) -> Result<bool, FsError> {
        let end = range.end()?;
        let is_idle = |state: &InodeState<Put>| {
            let inside = range.offset..end.min(state.size());
            (!how.extends || end <= state.size()) && (inside.is_empty() || state.is_allocated(inside))
        };
        let beyond_bytes = end.saturating_sub(file.size().max(range.offset));
        // Wherever space is ample, that much can be buffered without asking.
        let surely_fits = beyond_bytes <= u64::from(CHUNK_BYTES_MAX)
            && self.write_back.space_for(file.inode) == Space::Ample;
        Ok(self.mount.options.durability == Durability::Fsync
            && is_idle(&file.state.lock())
            && (surely_fits || beyond_bytes <= self.free_space(file.inode).await?.available_bytes)
            && self.defer_touch(file, privileges).is_some()
            && is_idle(&file.state.lock()))
    }

    /// Defers what a call does that changes neither the data nor the size of `file`, and returns the new
    /// attributes. They show whether the caller has judged by an outdated size.
    pub(super) fn defer_touch(&self, file: &OpenInode, privileges: Privileges) -> Option<Attributes> {
        let changes = AttributeChanges {
            mtime: Some(SetTime::Now),
            privileges: Some(privileges),
            ..AttributeChanges::default()
        };
        let touch = Operation::SetAttributes {
            inode: Target::Inode(file.inode),
            changes,
        };
        self.write_back.defer(&touch, &[], Deferral::IfAllowed)?;
        file.attributes()
    }

    /// Implements copy_file_range(2) by sharing chunks, without moving data. The range is clipped to the end
    /// of the source. Returns the number of bytes copied, which may be fewer than requested.
    ///
    /// # Errors
    /// As [`Filesystem::allocate`]; [`FsError::NotSupported`] if reading and writing is quicker;
    /// [`FsError::InvalidArgument`] if the ranges overlap.
    #[quorumfs_macros::compiled_once]
    pub async fn copy_range(
        &self,
        from: Handle,
        range: FileRange,
        to: Handle,
        to_offset: u64,
        privileges: Privileges,
    ) -> Result<u64, FsError> {
        let source = self.locks.file_of_request(from)?;
        let copy = self.locks.file_of_request(to)?;
        if !source.flags.read || !copy.flags.write {
            return Err(FsError::NotPermitted);
        }
        let size = source.open_inode.size();
        // For a small file or small steps, let the kernel fall back to reading and writing. The data then
        // shares the command that creates the copy, and with `durability=fsync` the write does not wait at
        // all. Samba copies large files in steps of 1 MiB, which are shared.
        let written_bytes_max = match self.mount.options.durability {
            Durability::Close => INLINE_BYTES_MAX,
            Durability::Fsync => CHUNK_BYTES_MAX,
        };
        // Data that awaits space can be read, but has no chunks to share.
        if size <= u64::from(written_bytes_max)
            || range.length < u64::from(written_bytes_max)
            || size.saturating_sub(range.offset) <= u64::from(INLINE_BYTES_MAX)
            || source.open_inode.awaiting_space().is_some()
        {
            return Err(FsError::NotSupported);
        }
        self.committer
            .commit(&source.open_inode, Scope::Everything)
            .await?;
        let share = Operation::CopyRange {
            from: Target::Inode(source.open_inode.inode),
            range,
            to: Target::Inode(copy.open_inode.inode),
            to_offset,
            privileges,
        };
        let bytes = self.process(&copy, share).await?;
        self.pages.prepare_size(&copy.open_inode, to_offset + bytes).await;
        if self.mount.options.synchronous == Synchronous::Everything {
            self.fsync(to).await?;
        }
        Ok(bytes)
    }

    /// Sends `operation`, which changes `file`, and returns how many bytes of its range it has processed.
    async fn process(&self, file: &OpenFile<Put>, operation: Operation) -> Result<u64, FsError> {
        let outcome = self
            .committer
            .commit_with(
                &file.open_inode,
                operation,
                Requester::Handle(file, WriteKind::Other),
            )
            .await?;
        match outcome.results.last() {
            Some(OperationResult::Processed { bytes }) => Ok(*bytes),
            _ => {
                tracing::error!(
                    ?outcome,
                    "the outcome of a range operation lacks the number of processed bytes"
                );
                Err(FsError::Io)
            }
        }
    }

    /// Returns the offset of the first data or hole at or after `from`.
    ///
    /// # Errors
    /// [`FsError::BeyondEnd`] if there is none, or `from` is not in the file.
    #[quorumfs_macros::compiled_once]
    pub async fn seek(&self, handle: Handle, from: u64, sought: Sought) -> Result<u64, FsError> {
        let open_inode = &self.locks.file_of_request(handle)?.open_inode;
        // A failure is recorded for the handles.
        let _recorded = self.committer.commit(open_inode, Scope::Everything).await;
        let mut at = from;
        loop {
            let query = Query::extents(open_inode.inode, at, FILE_BYTES_MAX, EXTENTS_REPLY_MAX);
            let whole = Query::extents(open_inode.inode, 0, FILE_BYTES_MAX, EXTENTS_OF_FILE_MAX);
            let page = match self.mount.leases.cached_reply(whole.query()) {
                Some(Ok(Reply::Extents(page))) => page,
                _ => self.metadata.ask(query).await?,
            };
            let size = page.attributes.size;
            if from >= size {
                return Err(FsError::BeyondEnd);
            }
            at = find(&page, at, sought);
            match sought {
                Sought::Hole if at >= size => return Ok(size),
                Sought::Data if at >= size => return Err(FsError::BeyondEnd),
                _ if at < page.known_to => return Ok(at),
                _ => {}
            }
        }
    }
}
