//! Appends, whose offset the cluster determines at the commit. A sole writer may defer short appends instead ([`crate::write_back`]).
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
use std::time::Instant;

use bytes::Bytes;
use quorumfs_proto::FsError;
use quorumfs_proto::command::Privileges;
use quorumfs_proto::limits::CHUNK_BYTES_MAX;

use super::Committer;
use crate::commit_lock::lock_commits;
use crate::handles::{AppendStage, HeldAppend, Scope, SharedInode};
use crate::interrupt::{interruptible, uninterruptible};
use crate::{Cluster, OpenInode};

/// Maximum length of the second part of a 1 MiB write: less than two 4 KiB pages for each of up to eight buffers. With 64 KiB pages,
/// this covers only a single buffer.
const SECOND_PART_BYTES_MAX: usize = 64 << 10;

/// Maximum number of bytes per command.
const APPEND_BYTES_MAX: usize = CHUNK_BYTES_MAX as usize;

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

impl<C: Cluster> Committer<C> {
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
            return match held_stage(node) {
                Some(AppendStage::Closed) => self.commit_held_append(node).await,
                // Another caller has committed it. A failure is recorded for the handles.
                Some(AppendStage::Open) | None => Ok(()),
            };
        }
        let direct = self
            .write_back
            .begin_direct_commit(node, Scope::Everything)
            .await?;
        let may_continue = may_continue(data.len(), more_bytes);
        if may_continue {
            self.wait_for_space(node).await?;
        }
        let _lock = lock_commits(node).await?;
        // Earlier writes may determine the end of the file. A failure is recorded for the handles.
        let _recorded = self
            .commit_up_to(node, self.write_back.last_in_order(node, &direct))
            .await;
        if may_continue {
            let mut state = node.state.lock();
            state.held_append = Some(HeldAppend {
                first: data,
                second: Bytes::new(),
                privileges,
                since: Instant::now(),
                stage: AppendStage::Open,
                expects_more: more_bytes.is_some(),
            });
            state.dirty_since.get_or_insert_with(Instant::now);
            self.dirty.update(node, &mut state);
            return Ok(());
        }
        while !data.is_empty() {
            let part = data.split_to(data.len().min(APPEND_BYTES_MAX));
            interruptible(self.sender.append_once(node, &[part], privileges)).await?;
        }
        Ok(())
    }

    /// Joins `data` to the held append, if both fit into one command and nothing was written beyond the end of the first part
    /// meanwhile. Otherwise closes the held append. Returns whether `data` was joined.
    fn join_held_append(&self, node: &OpenInode<C>, data: &Bytes, privileges: Privileges) -> bool {
        let mut state = node.state.lock();
        let committed = state.committed_size();
        let buffer_end = state.buffer.end();
        let Some(held) = &mut state.held_append else {
            return false;
        };
        if held.stage == AppendStage::Closed {
            return false;
        }
        held.stage = AppendStage::Closed;
        let fits = held.bytes() + data.len() <= APPEND_BYTES_MAX;
        if !fits || buffer_end > committed + held.bytes() as u64 {
            return false;
        }
        held.second = data.clone();
        if privileges == Privileges::Drop {
            held.privileges = privileges;
        }
        self.dirty.update(node, &mut state);
        true
    }

    /// Commits the held append, if any; the caller holds the commit lock.
    pub(super) async fn commit_held_append(&self, node: &OpenInode<C>) -> Result<(), FsError> {
        let held = {
            let mut state = node.state.lock();
            let Some(held) = &mut state.held_append else {
                return Ok(());
            };
            // The copy below is what is committed, so nothing may be joined any more.
            held.stage = AppendStage::Closed;
            held.clone()
        };
        let bytes = held.bytes();
        let data = if held.second.is_empty() {
            held.first
        } else {
            Bytes::from([held.first, held.second].concat())
        };
        let appended = self.sender.append_once(node, &[data], held.privileges).await;
        if let Err(error) = appended {
            tracing::warn!(inode = %node.inode, bytes, %error, "cannot commit appended data; it is lost, and the application gets an error");
            let mut state = node.state.lock();
            self.open.failures.record(node.inode, error);
            state.held_append = None;
            self.dirty.update(node, &mut state);
        }
        appended
    }
}

fn held_stage<Put>(node: &SharedInode<Put>) -> Option<AppendStage> {
    node.state.lock().held_append.as_ref().map(|held| held.stage)
}
