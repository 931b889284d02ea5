//! Decides whether a write at an offset is accepted into the buffer, or committed before it returns.
//!
//! Invariant: a write is buffered only if space is ample ([`crate::state::space`]), if it needs no quota, or
//! if the allowance of a write lease covers it. Any other write bypasses the buffer, so its failure affects
//! no accepted data and leaves no error behind.

use std::sync::Arc;

use bytes::Bytes;
use quorumfs_proto::FsError;
use quorumfs_proto::command::Privileges;

use super::Committer;
use crate::caches::page_tail::PageWrite;
use crate::handles::{InodeState, OpenFile, WriteKind};
use crate::state::space::Space;
use crate::{OpenInode, Put};

impl Committer {
    /// Writes `data` through `file`. `page_write` is set for a write through the page cache.
    pub(crate) async fn write(
        self: &Arc<Self>,
        file: &Arc<OpenFile<Put>>,
        offset: u64,
        data: Bytes,
        is_direct: bool,
        privileges: Privileges,
        page_write: Option<PageWrite>,
    ) -> Result<(), FsError> {
        let open_inode = &file.open_inode;
        let end = offset + data.len() as u64;
        // With O_DIRECT, other mounts see the data when the write returns.
        let may_buffer = !is_direct && self.has_buffer_space(open_inode).await?;
        self.mount.require_writable(file, WriteKind::Other).await?;
        let note_pages = |state: &mut InodeState<Put>, size_before| {
            if let Some(sent) = page_write {
                state.tail.record_write(size_before, offset, end, sent);
            }
        };
        let add = |state: &mut InodeState<Put>, data| {
            note_pages(state, state.size());
            self.mount
                .dirty
                .add_to_buffer(open_inode, state, offset, data, privileges);
        };
        let fits = match may_buffer.then(|| self.write_back.space_for(open_inode.inode)) {
            Some(Space::Ample) => true,
            Some(Space::TightQuota) => {
                let (is_allocated, wants_allowance) = {
                    let state = open_inode.state.lock();
                    let is_allocated = state.is_allocated(offset..end);
                    // An overwrite joins the deferred bytes before it, which it would otherwise have to seal.
                    (
                        is_allocated,
                        !is_allocated || state.pending().has_unsealed_deferrals(),
                    )
                };
                if wants_allowance
                    && self
                        .write_back
                        .write_within_allowance(open_inode, end - offset, |state| add(state, data.clone()))
                {
                    return Ok(());
                }
                is_allocated
            }
            Some(Space::TightDisks) | None => false,
        };
        if fits {
            self.buffer(open_inode, |state| add(state, data));
            return Ok(());
        }
        let size_before = open_inode.size();
        Box::pin(self.write_through(file, offset, data, privileges)).await?;
        note_pages(&mut open_inode.state.lock(), size_before);
        Ok(())
    }

    /// Buffers pages of a shared mapping. The application has stored to them long ago, so they cannot be
    /// refused.
    pub(crate) async fn write_pages(
        self: &Arc<Self>,
        file: &Arc<OpenFile<Put>>,
        offset: u64,
        data: Bytes,
    ) -> Result<(), FsError> {
        let open_inode = &file.open_inode;
        let end = offset + data.len() as u64;
        let may_buffer = self.has_buffer_space(open_inode).await?;
        self.mount.require_writable(file, WriteKind::Other).await?;
        // The kernel writes pages back through the handle that was mapped last, whoever has modified them.
        self.mount.open.require_fresh_pages(open_inode.inode)?;
        if !may_buffer {
            return Box::pin(self.write_through(file, offset, data, Privileges::Keep)).await;
        }
        let is_ample = self.write_back.space_for(open_inode.inode) == Space::Ample;
        self.buffer(open_inode, |state| {
            if !is_ample && state.pending().is_admitted(u64::MAX) && !state.is_allocated(offset..end) {
                self.mount.dirty.end_admission(open_inode, state);
            }
            self.mount
                .dirty
                .add_to_buffer(open_inode, state, offset, data, Privileges::Keep);
        });
        Ok(())
    }

    /// Calls `add`, which writes to the buffer of `open_inode`, and starts a commit if one is due.
    fn buffer(self: &Arc<Self>, open_inode: &OpenInode, add: impl FnOnce(&mut InodeState<Put>)) {
        let due = {
            let state = &mut *open_inode.state.lock();
            if state.pending().has_unsealed_deferrals() {
                // The queue has admitted those bytes, but not this write.
                self.mount.dirty.put_all(open_inode, state);
            }
            add(state);
            state.pending().buffer().due()
        };
        if let Some(scope) = due {
            self.commit_in_background(open_inode, scope);
        }
    }
}
