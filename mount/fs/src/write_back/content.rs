//! File data in the write-back queue: closed files and deferred appends.
//!
//! The data stays in the write buffer of its file. An entry only records the last pack to commit at that position in the queue.
//!
//! Invariants:
//! - Queued packs are committed only by the queue, and the queue accepts no data of a file with a pending [`DirectCommit`]. Thus
//!   neither overtakes the other, and neither waits for the other's commit lock while the cluster is waiting for it.
//! - A deferred append becomes an entry before any later change does, and before any write lease is returned.

use std::sync::Arc;

use bytes::Bytes;
use quorumfs_proto::command::Privileges;
use quorumfs_proto::lease::{Allowance, Tenure};
use quorumfs_proto::limits::FILE_BYTES_MAX;
use quorumfs_proto::{FsError, InodeNumber};

use super::WriteBack;
use super::deferral::BATCH_ENTRIES;
use crate::handles::{InodeState, Queued, Scope, SharedInode};
use crate::leased::Leased;
use crate::queue::WriteBackQueue;
use crate::{Cluster, Durability, OpenInode, Put};

/// Maximum length of a deferred append. For a longer one, the commit costs little compared with the transfer.
const APPEND_BYTES_MAX: usize = 128 << 10;

/// Whether the call that queues data waits for its commit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Waiting {
    Nobody,
    Caller,
}

/// Marks a commit that bypasses the queue as pending, including the time in which it waits for earlier entries.
pub(crate) struct DirectCommit<'a, C: Cluster> {
    node: &'a SharedInode<Put<C>>,
    pub(crate) scope: Scope,
    /// The last pack that was sealed before the wait for the queue.
    last: u64,
}

impl<C: Cluster> Drop for DirectCommit<'_, C> {
    fn drop(&mut self) {
        self.node.state.lock().direct_commits -= 1;
    }
}

impl<C: Cluster> WriteBack<C> {
    /// Defers the bytes written to `node`, if its close may return before their commit. Returns false if they must be committed.
    pub(crate) fn defer_content(self: &Arc<Self>, node: &OpenInode<C>) -> bool {
        self.options.durability == Durability::Fsync && self.append_content(node, Waiting::Nobody)
    }

    /// Queues the dirty data of `node`, if any. Returns false if the queue does not accept it.
    pub(crate) fn append_content(self: &Arc<Self>, node: &OpenInode<C>, waiting: Waiting) -> bool {
        if node.state.lock().is_clean() {
            return true;
        }
        let lease = self.leases.lease_number();
        let leased = &mut *self.leases.lock();
        self.queue_other_appends(&mut leased.queue, Some(node.inode));
        let state = &mut *node.state.lock();
        // Seal under both locks, so that no append can be deferred between sealing and adding the entry.
        let last = self.dirty.seal_locked(node, state);
        // There may be nothing new: a commit may have finished meanwhile, and a release follows the close that queued the data.
        let is_queued = state.queued_through >= last
            && state.held_append.is_none()
            && state
                .queued
                .is_some_and(|queued| waiting == Waiting::Caller || queued.acknowledged >= last);
        if state.is_clean() || is_queued {
            return true;
        }
        let Some(tenure) = lease.and_then(|lease| self.admit(leased, lease, (node, state), 0, waiting))
        else {
            return false;
        };
        // If a file was truncated in order to be rewritten, a crash must not leave it empty.
        if state.committed_size() == 0
            && !state.is_unwritten()
            && waiting == Waiting::Nobody
            && !leased.queue.is_private(node.inode)
        {
            return false;
        }
        let are_appends = state
            .queued
            .is_some_and(|queued| queued.are_appends && queued.through >= last);
        state.queue(tenure, last, waiting == Waiting::Nobody, are_appends);
        let queue = &mut leased.queue;
        queue.based_on(&leased.view);
        queue.take_appending(node.inode);
        add_entry(queue, node, state, last);
        let is_due = queue.last().is_multiple_of(BATCH_ENTRIES)
            || !state.puts.is_empty()
            || self.is_half_full(queue, 0);
        if is_due && waiting == Waiting::Nobody {
            drop(self.start_commits(queue.last()));
        }
        true
    }

    /// Appends `data` to `node` without a commit, if this mount is the only writer, the append is short, and both the durability
    /// mode and the queue allow it. Returns whether the append was deferred.
    pub(crate) fn defer_append(
        self: &Arc<Self>,
        node: &OpenInode<C>,
        data: &Bytes,
        privileges: Privileges,
    ) -> bool {
        let may_defer = self.options.durability == Durability::Fsync
            && data.len() <= APPEND_BYTES_MAX
            && self
                .cluster
                .write_terms()
                .is_some_and(|terms| terms.defers_appends);
        let Some(lease) = may_defer.then(|| self.leases.lease_number()).flatten() else {
            return false;
        };
        let leased = &mut *self.leases.lock();
        let state = &mut *node.state.lock();
        let length = data.len() as u64;
        let Some(tenure) = self.admit(leased, lease, (node, state), length, Waiting::Nobody) else {
            return false;
        };
        let offset = state.size();
        if offset + length > FILE_BYTES_MAX {
            return false;
        }
        let last = state.buffer.last_sequence();
        let are_appends = state.is_clean()
            || state.queued.is_some_and(|queued| {
                let has_all = queued.through == Queued::UNSEALED
                    || (queued.through >= last && state.buffer.is_sealed());
                queued.are_appends && has_all
            });
        self.dirty
            .add_to_buffer(node, state, offset, data.clone(), privileges);
        state.queue(tenure, Queued::UNSEALED, true, are_appends);
        let (queue, bytes) = (&mut leased.queue, state.buffer.bytes_after(state.queued_through));
        queue.based_on(&leased.view);
        queue.take_appending(node.inode);
        if self.is_half_full(queue, bytes) && bytes > APPEND_BYTES_MAX as u64 / 4 {
            let last = self.dirty.seal_locked(node, state);
            add_entry(queue, node, state, last);
            drop(self.start_commits(queue.last()));
        } else {
            queue.add_appending(node.inode, Arc::clone(node), bytes);
        }
        true
    }

    /// Returns the current tenure if the queue can accept the file's unqueued data plus `more` bytes.
    fn admit(
        &self,
        Leased { view, queue, .. }: &mut Leased<C>,
        lease: u64,
        (node, state): (&OpenInode<C>, &mut InodeState<Put<C>>),
        more: u64,
        waiting: Waiting,
    ) -> Option<Tenure> {
        let terms = self.cluster.write_terms()?;
        state.update_attributes(&view.attributes(lease, node.inode)?);
        let counted = queue.appending().get(&node.inode).map_or(0, |(_, bytes)| *bytes);
        let growth = Allowance {
            bytes: (state.buffer.bytes_after(state.queued_through) + more).saturating_sub(counted),
            inodes: 0,
        };
        // Data written under a lock is discarded if the session expires, so the application must wait for the result.
        let is_locked = || state.locked_in.is_some() || self.lock_table.is_locked(node.inode);
        let is_taken = queue.accepts(view, growth, self.queue_limits(&terms)?)
            && state.held_append.is_none()
            && state.direct_commits == 0
            && (waiting == Waiting::Caller || !is_locked())
            && self.own_quota(queue, node.inode).is_some();
        is_taken.then_some(terms.tenure)
    }

    /// Whether `bytes` more would make the queue over half full. Commits start then, so that applications need not wait for space.
    fn is_half_full(&self, queue: &WriteBackQueue<OpenInode<C>>, bytes: u64) -> bool {
        let limits = self
            .cluster
            .write_terms()
            .and_then(|terms| self.queue_limits(&terms));
        limits.is_some_and(|(allowance, _)| queue.content_bytes() + bytes > allowance.bytes / 2)
    }

    /// Turns the deferred appends of `node`, if any, into an entry, and returns the number of the last entry.
    pub(crate) fn queue_appends(&self, node: &OpenInode<C>) -> Option<u64> {
        let queue = &mut self.leases.lock().queue;
        let file = queue.take_appending(node.inode)?;
        self.add_appends(queue, &file);
        Some(queue.last())
    }

    /// Turns all deferred appends into entries, and records that other mounts may learn of all new inodes. Returns the number of the
    /// last entry, if any.
    pub(super) fn expose(&self, queue: &mut WriteBackQueue<OpenInode<C>>) -> Option<u64> {
        self.queue_other_appends(queue, None);
        queue.expose_all();
        (!queue.is_empty()).then(|| queue.last())
    }

    /// Turns the deferred appends of all files except `but` into entries. The caller must not hold the state lock of any file.
    pub(super) fn queue_other_appends(
        &self,
        queue: &mut WriteBackQueue<OpenInode<C>>,
        but: Option<InodeNumber>,
    ) {
        let others = Vec::from_iter(
            queue
                .appending()
                .keys()
                .copied()
                .filter(|inode| Some(*inode) != but),
        );
        for inode in others {
            if let Some(file) = queue.take_appending(inode) {
                self.add_appends(queue, &file);
            }
        }
    }

    fn add_appends(&self, queue: &mut WriteBackQueue<OpenInode<C>>, file: &OpenInode<C>) {
        let state = &mut *file.state.lock();
        self.dirty.seal_locked(file, state);
        if let Some(queued) = state.queued {
            add_entry(queue, file, state, queued.through);
        }
    }

    /// Begins a direct commit of `node`, and commits the entries that must precede it. The caller must hold no commit lock.
    pub(crate) async fn begin_direct_commit<'a>(
        self: &Arc<Self>,
        node: &'a OpenInode<C>,
        scope: Scope,
    ) -> Result<DirectCommit<'a, C>, FsError> {
        let direct = self.announce_direct_commit(node, scope);
        let made_way = self.commit_before(node.inode).await;
        made_way.inspect_err(|_| node.state.lock().commit_later())?;
        Ok(direct)
    }

    /// Like [`Self::begin_direct_commit`], but leaves it to the caller to wait for the queue.
    pub(crate) fn announce_direct_commit<'a>(
        &self,
        node: &'a OpenInode<C>,
        scope: Scope,
    ) -> DirectCommit<'a, C> {
        node.state.lock().direct_commits += 1;
        self.queue_appends(node);
        let last = self.dirty.seal(node, scope);
        DirectCommit { node, scope, last }
    }

    /// Returns the last pack that `direct` commits; the caller holds the commit lock. Bytes that were written during the wait are
    /// included, unless they would overtake an entry.
    pub(crate) fn last_in_order(&self, node: &OpenInode<C>, direct: &DirectCommit<'_, C>) -> u64 {
        let last = self.dirty.seal(node, direct.scope);
        if last > direct.last && self.follows_queue(node.inode) {
            node.state.lock().commit_later();
            direct.last
        } else {
            last
        }
    }
}

/// Queues the packs of `node` up to `last`, unless they are all queued already.
fn add_entry<Put>(
    queue: &mut WriteBackQueue<Arc<SharedInode<Put>>>,
    node: &Arc<SharedInode<Put>>,
    state: &mut InodeState<Put>,
    last: u64,
) {
    if last > state.queued_through {
        let bytes = state.buffer.bytes_after(state.queued_through) - state.buffer.bytes_after(last);
        state.queued_through = last;
        queue.append_content(Arc::clone(node), last, bytes);
    }
}
