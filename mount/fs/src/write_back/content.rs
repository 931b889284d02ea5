//! File data in the journal: closed files, and deferred appends.
//!
//! The bytes stay in the write buffer of their file. An entry only says up to which pack they are committed at its place in the order.
//!
//! Invariants:
//! - Packs that an entry has are committed by the journal alone. While a [`DirectCommit`] of a file is pending, the journal takes none
//!   of its bytes; so neither overtakes the other, and neither waits for the other's commit lock while the cluster waits for it.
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

/// Maximum length of an append that is deferred. The commit of a longer one costs little beside its transfer.
const APPEND_BYTES_MAX: usize = 128 << 10;

/// Who waits for content in the journal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Waiting {
    /// Nobody: its call returns.
    Nobody,
    /// Its call does.
    Caller,
}

/// A commit of a file's bytes that does not go through the journal, from before it waits for the journal until it has ended.
pub(crate) struct DirectCommit<'a, C: Cluster> {
    node: &'a SharedInode<Put<C>>,
    /// The bytes that it commits.
    pub(crate) scope: Scope,
    /// The last pack that was sealed before the wait for the journal.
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

    /// Appends the bytes written to `node`, if there are any; returns false if the journal does not take them.
    pub(crate) fn append_content(self: &Arc<Self>, node: &OpenInode<C>, waiting: Waiting) -> bool {
        if node.state.lock().is_clean() {
            return true;
        }
        let lease = self.leases.lease_number();
        let leased = &mut *self.leases.lock();
        self.queue_other_appends(&mut leased.queue, Some(node.inode));
        let state = &mut *node.state.lock();
        // Under both locks, so that no append is deferred between this and the entry.
        let last = self.dirty.seal_locked(node, state);
        // A commit may have ended meanwhile; and the end of a handle follows its close.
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
        // A crash must not leave a file empty that was truncated to be written again.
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

    /// Adds `data` at the end of `node` without a commit, if this mount is the only writer. Returns whether it did.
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

    /// Returns the present tenure, if the journal takes the bytes of a file that it does not have yet, and `more` bytes.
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
        // Bytes that were written under a lock are given up if its session ends, so their program must see the result.
        let is_locked = || state.locked_in.is_some() || self.lock_table.is_locked(node.inode);
        let is_taken = queue.accepts(view, growth, self.queue_limits(&terms)?)
            && state.held_append.is_none()
            && state.direct_commits == 0
            && (waiting == Waiting::Caller || !is_locked())
            && self.own_quota(queue, node.inode).is_some();
        is_taken.then_some(terms.tenure)
    }

    /// Whether commits should begin, so that programs need not wait for room in the journal after `bytes` more.
    fn is_half_full(&self, queue: &WriteBackQueue<OpenInode<C>>, bytes: u64) -> bool {
        let limits = self
            .cluster
            .write_terms()
            .and_then(|terms| self.queue_limits(&terms));
        limits.is_some_and(|(allowance, _)| queue.content_bytes() + bytes > allowance.bytes / 2)
    }

    /// Makes an entry of the deferred appends of `node`. Returns the number of the last entry, if there were any.
    pub(crate) fn queue_appends(&self, node: &OpenInode<C>) -> Option<u64> {
        let queue = &mut self.leases.lock().queue;
        let file = queue.take_appending(node.inode)?;
        self.add_appends(queue, &file);
        Some(queue.last())
    }

    /// Notes that others may get to know all that was created so far, and makes entries of all deferred appends. Returns the number of
    /// the last entry, if there are any.
    pub(super) fn expose(&self, queue: &mut WriteBackQueue<OpenInode<C>>) -> Option<u64> {
        self.queue_other_appends(queue, None);
        queue.expose_all();
        (!queue.is_empty()).then(|| queue.last())
    }

    /// Makes entries of the deferred appends of all files except `but`. The caller holds the state of no file.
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

    /// Begins a commit of the bytes of `node` in `scope`, and commits what must precede it. The caller holds no commit lock.
    ///
    /// # Errors
    /// As [`WriteBack::commit_queue`].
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

    /// Like [`WriteBack::begin_direct_commit`]; the caller waits for the journal.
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

/// Makes an entry of the packs of `node` up to `last`, unless earlier entries have them all.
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
