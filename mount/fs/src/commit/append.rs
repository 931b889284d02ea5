//! Appends that wait for their commit.
//!
//! The cluster determines their offset at the commit. A sole writer may defer short appends instead
//! ([`crate::write_back`]).
//!
//! An append is one command, so its bytes are contiguous. But a kernel request carries at most 1 MiB and 256
//! pages, so a write of up to 1 MiB may arrive in two parts if its buffer is unaligned or it has several
//! buffers. The kernel holds the inode lock meanwhile, so the second part is this mount's next append to the
//! file. The total length is known for write(2), but not for other calls.
//!
//! - An append that may be a first part ([`may_continue`]) is acknowledged and held. If the next append fits,
//!   both share a command, which is harmless if they were separate writes. Held bytes are dirty data: they
//!   are committed before all later writes, by the next commit or read of the file or by age, and a failure
//!   is recorded for the file's handles.
//! - A second part is joined to the first before it waits for anything. A commit can therefore wait for it
//!   while holding the commit lock, and a queued close that the second part waits for commits both parts
//!   together.

use std::sync::Arc;

use bytes::Bytes;
use quorumfs_client::ClusterExt as _;
use quorumfs_proto::command::Privileges;
use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use quorumfs_proto::{FsError, Query};

use super::Committer;
use crate::handles::{OpenFile, WriteKind};
use crate::kernel::interrupt::{interruptible, uninterruptible};
use crate::state::space::Space;
use crate::write::send::{Requester, Source};
use crate::{OpenInode, Put};

/// Maximum length of the second part of a 1 MiB write: less than two 4 KiB pages for each of up to eight
/// buffers. With 64 KiB pages, this covers only a single buffer.
const SECOND_PART_BYTES_MAX: usize = 64 << 10;

/// Maximum number of bytes per command.
const APPEND_BYTES_MAX: usize = CHUNK_BYTES_MAX as usize;

impl Committer {
    /// Appends `data` in commands of at most [`APPEND_BYTES_MAX`].
    pub(crate) async fn append(
        self: &Arc<Self>,
        file: &OpenFile<Put>,
        mut data: Bytes,
        privileges: Privileges,
        more_bytes: Option<u64>,
    ) -> Result<(), FsError> {
        let open_inode = &file.open_inode;
        if self.mount.dirty.join_append(open_inode, &data, privileges) {
            // Not interruptible: the first part may already have been acknowledged to another caller.
            uninterruptible(self.write_back.commit_before(open_inode.inode)).await?;
            let _lock = open_inode.commit_lock.lock().await;
            let is_closed = open_inode
                .state
                .lock()
                .pending()
                .held_append()
                .is_some_and(|held| !held.is_open);
            if !is_closed {
                // Another caller has committed it. A failure is recorded for the handles.
                return Ok(());
            }
            let committed = self.commit_held_append(open_inode).await;
            // Both parts are kept if there is no space, so the application must not repeat the second.
            return if open_inode.awaiting_space().is_some() {
                Ok(())
            } else {
                committed
            };
        }
        let may_continue = may_continue(data.len(), more_bytes) && self.has_buffer_space(open_inode).await?;
        // Earlier writes may determine the end of the file.
        let direct = self.begin_unbuffered(open_inode).await?;
        let _lock = self
            .write_back
            .within_call_time(|| open_inode.awaited(), open_inode.lock_commits())
            .await?;
        self.commit_earlier(open_inode, &direct).await?;
        if may_continue && self.quotas_fit_append(open_inode).await? {
            self.mount.require_writable(file, WriteKind::Append).await?;
            self.mount
                .dirty
                .hold_append(open_inode, data, privileges, more_bytes.is_some());
            return Ok(());
        }
        while !data.is_empty() {
            let part = data.split_to(data.len().min(APPEND_BYTES_MAX));
            let requester = Requester::Handle(file, WriteKind::Append);
            interruptible(self.mount.send_unbuffered(
                open_inode,
                0,
                part,
                Source::Append(privileges),
                requester,
            ))
            .await?;
        }
        Ok(())
    }

    /// Whether a whole append to `open_inode` fits its quotas. Holding its first part accepts it, and sending
    /// that alone would split it.
    async fn quotas_fit_append(&self, open_inode: &OpenInode) -> Result<bool, FsError> {
        if self.write_back.space_for(open_inode.inode) == Space::Ample {
            return Ok(true);
        }
        let quotas = interruptible(self.mount.cluster.ask(Query::quotas(open_inode.inode))).await?;
        Ok(quotas.iter().all(|quota| {
            quota
                .limits
                .bytes
                .is_none_or(|limit| quota.used.bytes + APPEND_BYTES_MAX as u64 <= limit)
        }))
    }
}

/// Whether an append of `bytes` may be the first part of a write of at most [`APPEND_BYTES_MAX`].
/// `more_bytes` is the length of the rest, if known.
fn may_continue(bytes: usize, more_bytes: Option<u64>) -> bool {
    may_be_first_part(bytes)
        && more_bytes.is_none_or(|more| more > 0 && bytes as u64 + more <= APPEND_BYTES_MAX as u64)
}

/// Whether the kernel may have split a write so that the first part has this length.
pub fn may_be_first_part(bytes: usize) -> bool {
    (APPEND_BYTES_MAX - SECOND_PART_BYTES_MAX..APPEND_BYTES_MAX).contains(&bytes)
}
