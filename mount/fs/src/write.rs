//! Writing: into the buffer, or, with O_APPEND, to the end of the file (`append`).
//!
//! Each write states which, because fcntl(2) sets and clears O_APPEND of an open file. Fixed at open is only whether
//! writes bypass the kernel's page cache. If a handle that was opened without O_APPEND appends, the kernel has put the
//! bytes into its pages where it believes the end to be. If that is wrong, its size is wrong too, and it drops the
//! pages when it learns the right one.
//!
//! What must ask the cluster is boxed, as in `read`: a write into the buffer is shorter than moving these futures.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::FutureExt as _;
use quorumfs_proto::FsError;
use quorumfs_proto::command::Privileges;
use quorumfs_proto::limits::FILE_BYTES_MAX;

use super::{Cluster, Filesystem, Handle, OpenInode, Order, Put};
use crate::caches::page_tail::PageWrite;
use crate::call_time::Awaited;
use crate::handles::{InodeState, OpenFile, Queued, Scope};
use crate::interrupt::interruptible;
use crate::write_buffer::Due;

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

impl<C: Cluster> Filesystem<C> {
    /// Writes `data` and returns its length. An append is committed when this returns, each MiB in one command, unless
    /// it is deferred or may be the first part of a longer one, and so is a write with O_DIRECT.
    ///
    /// # Errors
    /// [`FsError::ReadOnly`]; [`FsError::Stale`] if there is no such handle; [`FsError::NotPermitted`] if it is not
    /// open for writing; [`FsError::FileTooLarge`]; the failure of a commit of earlier writes.
    pub async fn write(
        self: &Arc<Self>,
        handle: Handle,
        position: WritePosition,
        data: Bytes,
        privileges: Privileges,
        order: Order,
    ) -> Result<u32, FsError> {
        self.writable()?;
        let file = self.file_of_request(handle)?;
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
        file.take_failure_for_write()?;
        if self.commits.is_stalled() {
            return Err(FsError::NoSpace);
        }
        // Only a handle that bypasses the kernel's pages may defer: the kernel puts the bytes of others where it believes the end to be.
        let may_defer = file.flags.append && !file.flags.direct && !file.flags.sync;
        match position {
            WritePosition::End { .. } if may_defer && self.defer_append(&file.node, &data, privileges) => {
                self.page_versions.forget(file.node.inode);
            }
            WritePosition::End { more_bytes, .. } => {
                Box::pin(self.append(&file.node, data, privileges, more_bytes)).await?;
            }
            WritePosition::At(_) => {
                let page_write = (!file.flags.append).then_some(PageWrite {
                    order,
                    arrived_at: Instant::now(),
                });
                self.buffer(&file.node, offset, data, privileges, page_write)
                    .await?;
                if file.flags.direct {
                    Box::pin(self.commit_direct(&file)).await?;
                }
            }
        }
        if position == WritePosition::At(offset) && file.flags.append {
            // These bytes bypassed the kernel's page cache, where another handle may just have cached the old ones.
            self.page_versions.forget(file.node.inode);
            self.drop_pages(&file.node, offset).await;
        }
        self.prepare_reply(&file, position, offset + u64::from(length), order)
            .await;
        if matches!(position, WritePosition::End { .. }) {
            self.restart_second_part_wait(&file.node);
        }
        Ok(length)
    }

    /// Commits what was just written with O_DIRECT: other mounts see it when the write returns.
    async fn commit_direct(&self, file: &OpenFile<Put<C>>) -> Result<(), FsError> {
        let committed = self.commit(&file.node, Scope::Everything).await;
        file.take_failure().and(committed)
    }

    /// Called before the answer to a write up to `end`, from which the kernel concludes that the file has this length.
    async fn prepare_reply(&self, file: &OpenFile<Put<C>>, position: WritePosition, end: u64, order: Order) {
        if file.flags.append {
            // The write bypassed the page cache, so the kernel holds no page lock until the answer.
            return self.prepare_size(&file.node, end).await;
        }
        match position {
            WritePosition::At(_) => Box::pin(self.prepare_write_reply(&file.node, end)).await,
            WritePosition::End { offset, .. } => {
                let mut state = file.node.state.lock();
                // The kernel's pages have the bytes at `offset`.
                state.tail.record_short_read(offset, order);
                state.tail.report_write(end);
            }
        }
    }

    /// Takes pages that programs modified through a shared mapping. The kernel writes them back with any handle of the
    /// file, even one with O_APPEND, and after any close. Never extends the file: bytes beyond its end were truncated
    /// meanwhile.
    ///
    /// # Errors
    /// [`FsError::ReadOnly`]; [`FsError::Stale`] if there is no such handle.
    pub async fn write_back(
        self: &Arc<Self>,
        handle: Handle,
        offset: u64,
        mut data: Bytes,
    ) -> Result<u32, FsError> {
        self.writable()?;
        let file = self.file_of_request(handle)?;
        let length = u32::try_from(data.len()).map_err(|_| FsError::InvalidArgument)?;
        let size = file
            .node
            .state
            .lock()
            .attributes()
            .map_or(0, |attributes| attributes.size);
        data.truncate(usize::try_from(size.saturating_sub(offset)).unwrap_or(usize::MAX));
        if !data.is_empty() {
            self.buffer(&file.node, offset, data, Privileges::Keep, None)
                .await?;
        }
        Ok(length)
    }

    /// Adds `data` to the file's buffer, once the mount has room for it. `page_write` describes a write that went
    /// through the kernel's pages.
    async fn buffer(
        self: &Arc<Self>,
        node: &OpenInode<C>,
        offset: u64,
        data: Bytes,
        privileges: Privileges,
        page_write: Option<PageWrite>,
    ) -> Result<(), FsError> {
        self.within_call_time(
            || Awaited::All,
            interruptible(self.dirty.wait_for_space(node, || self.write_back_all()).map(Ok)),
        )
        .await?;
        let due = {
            let mut state = node.state.lock();
            if state
                .queued
                .is_some_and(|queued| queued.through == Queued::UNSEALED)
            {
                // The journal has admitted the appends before this write, and not the write.
                self.seal_locked(node, &mut state);
            }
            if let Some(sent) = page_write {
                let size = state.size();
                let end = offset + data.len() as u64;
                state.tail.record_write(size, offset, end, sent);
            }
            self.add_to_buffer(node, &mut state, offset, data, privileges);
            state.buffer.due()
        };
        match due {
            Due::Nothing => {}
            Due::Sealed => self.commit_in_background(node, Scope::Sealed),
            Due::Everything => self.commit_in_background(node, Scope::Everything),
        }
        Ok(())
    }

    /// Writes `data` to the buffer of `node`, whose locked state is `state`, and starts the puts of full chunks.
    pub(super) fn add_to_buffer(
        &self,
        node: &OpenInode<C>,
        state: &mut InodeState<Put<C>>,
        offset: u64,
        data: Bytes,
        privileges: Privileges,
    ) {
        let full = state.buffer.write(offset, data);
        state.mtime = Some(self.cluster.now());
        state.dirty_since.get_or_insert_with(Instant::now);
        if privileges == Privileges::Drop {
            state.privileges = Privileges::Drop;
        }
        self.start_puts(node, state, &full);
        self.dirty.update(node, state);
    }

    /// Starts commits of all dirty files, to make room.
    pub(super) fn write_back_all(self: &Arc<Self>) {
        for node in self.dirty.nodes() {
            self.commit_in_background(&node, Scope::Everything);
        }
    }
}
