//! Decides which changes are deferred, and which must wait for the write-back queue.
//!
//! With [`Durability::Fsync`], every predictable change is deferred, and any other change waits for the whole
//! queue. With [`Durability::Close`], the queue holds only new files that are still open, so that name,
//! attributes and data take one command. Other changes are then sent immediately, unless they depend on the
//! queue.
//!
//! # File data
//!
//! The queue takes the data of closed files and of deferred appends. Below a tight quota it also takes
//! buffered writes, because only the allowance of a write lease reserves space for them. They count as
//! deferred appends, except that no close has relied on them.
//!
//! The data stays in the write buffer of its file. An entry only records the last pack to commit at that
//! position in the queue.
//!
//! Invariants:
//! - Queued packs are committed only by the queue, and the queue accepts no data of a file with a pending
//!   [`DirectCommit`]. Thus neither overtakes the other, and neither waits for the other's commit lock while
//!   the cluster is waiting for it.
//! - A deferred append becomes an entry before any later change does, and before any write lease is returned.
//!
//! # Rewrites
//!
//! The truncation of `open(O_TRUNC)` is a pack in the write buffer. Like a deferred append, it becomes an
//! entry only when something must follow it, when it is old, or when the file's lease ends. If the file is
//! closed first, the truncation and the new content are one entry and one operation, so a crash leaves the
//! old content or the new. Otherwise the close waits for its commit.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorumfs_client::ClusterExt as _;
use quorumfs_proto::command::{NameUse, Privileges, Signature, Target};
use quorumfs_proto::lease::{Allowance, Tenure, WriteTerms};
use quorumfs_proto::limits::{FILE_BYTES_MAX, RESERVED_INODES_MAX};
use quorumfs_proto::rules::attributes::without_privileges;
use quorumfs_proto::settings::Setting;
use quorumfs_proto::{
    AclKind, Attributes, Command, FsError, InodeNumber, Operation, OperationResult, Outcome,
};

use super::WriteBack;
use super::prediction::{Known, predict};
use crate::handles::{InodeState, OpenFiles, SharedInode};
use crate::kernel::interrupt::check_interrupted;
use crate::mount::leased::Leased;
use crate::state::buffer::Scope;
use crate::state::pending::Waiting;
use crate::state::queue::{Deferral, Entry, Quota, WriteBackQueue};
use crate::state::space::Space;
use crate::write::validation::may_destroy;
use crate::{Durability, OpenInode, Put};

/// Maximum length of a deferred append. For a longer one, the commit costs little compared with the transfer.
const APPEND_BYTES_MAX: usize = 128 << 10;

/// About as many entries as fit into one command. A full batch is committed without waiting for more.
const BATCH_ENTRIES: u64 = 120;
/// How long nothing is deferred after an unmount or the stop of a node was announced. It is limited because
/// the unmount may fail, and the quorum may outlast the node.
const LEAVING_TIME: Duration = Duration::from_secs(5);

impl WriteBack {
    /// Applies `operation` to the cache and queues it, if its call may return early and no other mount could
    /// observe the difference. The operations that follow it, `then`, must be those with which a new inode
    /// inherits its ACLs.
    pub(crate) fn defer(
        self: &Arc<Self>,
        operation: &Operation,
        then: &[Operation],
        how: Deferral,
    ) -> Option<Outcome> {
        let may_return = match (self.mount.options.durability, operation) {
            // Applications rely on these calls being durable, unless the inode itself is not durable yet.
            (
                Durability::Fsync,
                Operation::SetXattr { inode, name, .. } | Operation::RemoveXattr { inode, name },
            ) => {
                let inode = inode.number()?;
                let open_inode = self.mount.open.find(inode);
                let has_queued_data = open_inode.is_some_and(|open_inode| open_inode.has_queued_data());
                let queue = &self.mount.leases.lock().queue;
                // Other attributes may control access too, and a late change of them is not compared with the
                // current value.
                let is_safe_late = AclKind::of(name).is_some() || name.as_bytes().starts_with(b"user.");
                queue.creates(inode) || (is_safe_late && (has_queued_data || queue.changes(inode)))
            }
            (Durability::Fsync, _) => true,
            (Durability::Close, Operation::SetAttributes { inode, changes }) => {
                changes.size.is_none() && self.mount.leases.lock().queue.is_private(inode.number()?)
            }
            (Durability::Close, _) => how == Deferral::UntilClose,
        };
        let scope = self.mount.cluster.scope();
        if !may_return || scope.is_some_and(|scope| !is_surely_permitted(scope, operation)) {
            return None;
        }
        let lease = self.mount.leases.lease_number()?;
        let now = self.mount.cluster.now();
        let mut leased = self.mount.leases.lock();
        let Leased {
            view,
            changing,
            queue,
            ..
        } = &mut *leased;
        let mut numbers = self.numbers.lock();
        let creates = matches!(operation, Operation::Create { .. });
        if creates && numbers.begin_reserving() {
            self.reserve_numbers();
        }
        let terms = self.mount.cluster.write_terms()?;
        // This may be a team's folder, whose rule could take effect before the change is committed.
        if terms.level < quorumfs_proto::level::TEAM_FOLDERS
            && scope.is_some_and(|scope| scope.owner.is_some())
            && quorumfs_proto::rules::team::concerns(operation)
        {
            return None;
        }
        self.queue_other_appends(queue, None);
        let growth = Allowance {
            bytes: 0,
            inodes: creates.into(),
        };
        let (allowance, entries_max) = self.queue_limits(&terms)?;
        if !queue.accepts(view, growth, allowance, entries_max) {
            return None;
        }
        // Defer links only to uncommitted files. If this mount were evicted, another mount would not see a
        // deferred link to a committed file, and could delete the file by removing its only visible name.
        if let Operation::Link { inode, .. } = operation
            && !queue.creates(inode.number()?)
        {
            return None;
        }
        let extended = match operation {
            Operation::SetAttributes { inode, changes } if changes.size.is_some() => {
                Some(self.blank_file(queue, inode.number()?)?)
            }
            _ => None,
        };
        let now = queue.next_time(now);
        let known = Known {
            view,
            lease,
            // Checked under the lock, so that a recall either comes first or finds the entry.
            own: &|inode| self.own_quota(queue, inode),
            changing,
            number: if creates {
                numbers.free.front().copied()
            } else {
                None
            },
            now,
            terms,
        };
        let (outcome, change) = predict(known, operation, then)?;
        if change.created.is_some() {
            numbers.free.pop_front();
        }
        if let Operation::SetAttributes { inode, changes } = operation
            && let Some(open_inode) = inode.number().and_then(|inode| self.mount.open.find(inode))
        {
            // This must happen before a commit can see the entry, because the command places earlier writes
            // after the entry, where they would otherwise override the new attributes.
            open_inode.state.lock().attributes_set(changes);
        }
        if let Some((file, version)) =
            extended.zip(change.predicted.first().map(|after| after.content_version))
        {
            // Reading the zeros must not need the cluster, which does not know the file yet.
            file.state
                .lock()
                .extents
                .store(version, 0..FILE_BYTES_MAX, Vec::new());
            self.mount
                .open
                .page_versions
                .changed_here(file.inode, version - 1, version);
        }
        queue.based_on(view);
        queue.append_change(change, now, how);
        let last = queue.last();
        drop((numbers, leased));
        self.mount.dirty.added.notify_one();
        if last.is_multiple_of(BATCH_ENTRIES) && self.mount.options.durability == Durability::Fsync {
            drop(self.start_commits(last));
        }
        self.mount.open.update(&outcome.touched);
        Some(outcome)
    }

    /// Returns the open file `inode` if it has neither data nor locks, and its creation is still queued.
    /// Windows announces the length of each file that it copies. No application can rely on that being
    /// durable, because the file itself is not.
    fn blank_file(&self, queue: &WriteBackQueue<OpenInode>, inode: InodeNumber) -> Option<OpenInode> {
        let file = self.mount.open.find(inode)?;
        let is_blank = {
            let state = file.state.lock();
            state.is_clean() && state.pending().may_defer() && state.base.frozen().is_none()
        };
        (is_blank && queue.creates(inode) && !self.mount.lock_table.is_locked(inode)).then_some(file)
    }

    /// Returns the quota of `inode`, if only this mount can change the inode now.
    pub(crate) fn own_quota(&self, queue: &WriteBackQueue<OpenInode>, inode: InodeNumber) -> Option<Quota> {
        let private = queue.quota_of_private(inode);
        private.or_else(|| Some(self.mount.cluster.write_lease(inode)?.quota))
    }

    /// Returns how much the queue may add to the filesystem, and how many entries it may have; `None` while
    /// it cannot be committed.
    fn queue_limits(&self, terms: &WriteTerms) -> Option<(Allowance, usize)> {
        let limit = self.mount.dirty.drain_limit();
        let allowance = Allowance {
            bytes: terms.allowance.bytes.min(limit.bytes()),
            ..terms.allowance
        };
        (!self.is_stalled()).then(|| (allowance, limit.entries()))
    }

    fn reserve_numbers(self: &Arc<Self>) {
        let write_back = Arc::clone(self);
        quorumfs_runtime::spawn(async move {
            let count = RESERVED_INODES_MAX;
            let reserve = Command::single(Operation::ReserveInodes { count });
            let outcome = write_back.mount.cluster.mutate(reserve, &[]).await;
            let first = match outcome.as_ref().map(|outcome| &outcome.results[..]) {
                Ok([OperationResult::Reserved { first }]) => Some(*first),
                refused => {
                    tracing::debug!(
                        ?refused,
                        "cannot reserve inode numbers; each creation waits for the cluster"
                    );
                    None
                }
            };
            write_back.numbers.lock().reserved(first);
        });
    }

    /// Whether a change of `inode` that is not deferred must wait for the queue.
    pub(crate) fn follows_queue(&self, inode: InodeNumber) -> bool {
        let queue = &self.mount.leases.lock().queue;
        match self.mount.options.durability {
            Durability::Fsync => !queue.is_empty() || !queue.appending().is_empty(),
            Durability::Close => {
                let is_its_data = |(_, entry): &(_, Entry<OpenInode>)| matches!(entry, Entry::Content { file, .. } if file.inode == inode);
                queue.changes(inode)
                    || queue.is_overdue()
                    || queue.appending().contains_key(&inode)
                    || queue.entries().iter().any(is_its_data)
            }
        }
    }

    /// Whether the data of `inode` is committed through the queue, either to preserve order or to share a
    /// command with other new files.
    pub(crate) fn goes_with_queue(&self, inode: InodeNumber) -> bool {
        self.follows_queue(inode) || {
            let queue = &self.mount.leases.lock().queue;
            !queue.is_empty() && queue.is_private(inode)
        }
    }

    /// Commits the entries that must precede a change of `inode`. The caller must hold no commit lock.
    #[quorumfs_macros::compiled_once]
    pub(crate) async fn commit_before(self: &Arc<Self>, inode: InodeNumber) -> Result<(), FsError> {
        if self.follows_queue(inode) {
            self.commit_queue().await
        } else {
            Ok(())
        }
    }

    /// Like [`Self::commit_before`], for every inode that `operations` may change.
    pub(crate) async fn commit_before_operations(
        self: &Arc<Self>,
        operations: &[Operation],
    ) -> Result<(), FsError> {
        let signatures = || operations.iter().map(Operation::signature);
        if signatures()
            .flat_map(Signature::names)
            .any(|(.., used)| used == NameUse::Given)
        {
            // The new name may be visible to other mounts.
            self.expose(&mut self.mount.leases.lock().queue);
        }
        if !signatures().any(|signature| self.operation_follows_queue(signature)) {
            return Ok(());
        }
        let rejections = self.rejections.load(Relaxed);
        self.commit_queue().await?;
        // Like a later queue entry, this call assumes that the earlier entries took effect. If one was
        // rejected, the call must not destroy anything.
        if rejections != self.rejections.load(Relaxed) && operations.iter().any(may_destroy) {
            return Err(FsError::Io);
        }
        Ok(())
    }

    /// Whether an operation with this `signature` must be committed after the queue.
    fn operation_follows_queue(&self, signature: Signature<'_>) -> bool {
        let mut targets = signature.inodes().filter_map(Target::number).peekable();
        // An operation that does not identify all its inodes by number may affect any entry.
        signature.moves_directories
            || targets.peek().is_none()
            || targets.any(|inode| self.follows_queue(inode))
    }

    /// Prepares for an unmount: commits the queue, and defers nothing for a few seconds.
    ///
    /// # Errors
    /// As [`WriteBack::commit_queue`]; [`FsError::Io`] if a deferred change was rejected, until a caller who
    /// `may_unmount` has got that error.
    #[quorumfs_macros::compiled_once]
    pub async fn prepare_to_leave(self: &Arc<Self>, may_unmount: bool) -> Result<(), FsError> {
        loop {
            self.stop_deferring();
            if self.expose(&mut self.mount.leases.lock().queue).is_none() {
                break;
            }
            self.commit_queue().await?;
        }
        check_interrupted()?;
        self.report_to_unmount(may_unmount)
    }

    /// Defers nothing for a few seconds.
    pub fn stop_deferring(&self) {
        self.mount
            .leases
            .lock()
            .queue
            .close_until(Instant::now() + LEAVING_TIME);
    }

    /// Defers the bytes written to `open_inode`, if its close may return before their commit. Returns false
    /// if they must be committed.
    pub(crate) fn defer_content(self: &Arc<Self>, open_inode: &OpenInode) -> bool {
        self.mount.options.durability == Durability::Fsync && self.append_content(open_inode, Waiting::Nobody)
    }

    /// Queues the dirty data of `open_inode`, if any. Returns false if the queue does not accept it.
    pub(crate) fn append_content(self: &Arc<Self>, open_inode: &OpenInode, waiting: Waiting) -> bool {
        {
            let state = open_inode.state.lock();
            // A shell closes one descriptor of a redirection before anything is written, so a truncation
            // keeps waiting for data.
            if state.is_clean()
                || (waiting == Waiting::Nobody && state.pending().buffer().ends_with_truncation())
            {
                return true;
            }
        }
        let lease = self.mount.leases.lease_number();
        let leased = &mut *self.mount.leases.lock();
        self.queue_other_appends(&mut leased.queue, Some(open_inode.inode));
        let state = &mut *open_inode.state.lock();
        // Seal under both locks, so that no append can be deferred between sealing and adding the entry.
        self.mount.dirty.seal_locked(open_inode, state);
        // There may be nothing new: a commit may have finished meanwhile, and a release follows the close
        // that queued the data.
        if state.is_clean() || state.pending().is_entered(waiting) {
            return true;
        }
        let Some(tenure) = lease.and_then(|lease| self.admit(leased, lease, open_inode, state, 0, waiting))
        else {
            return false;
        };
        // If a file was truncated in order to be rewritten, a crash must not leave it empty.
        if state.is_left_empty() && waiting == Waiting::Nobody && !leased.queue.is_private(open_inode.inode) {
            return false;
        }
        state.defer(tenure, waiting, state.pending().has_only_appends());
        let queue = &mut leased.queue;
        queue.based_on(&leased.view);
        queue.take_appending(open_inode.inode);
        add_entry(queue, open_inode, state);
        let is_due = queue.last().is_multiple_of(BATCH_ENTRIES)
            || !state.pending().puts().is_empty()
            || self.is_half_full(queue, 0);
        if is_due && waiting == Waiting::Nobody {
            drop(self.start_commits(queue.last()));
        }
        true
    }

    /// Appends `data` to `open_inode` without a commit, if this mount is the only writer, the append is
    /// short, and both the durability mode and the queue allow it. Returns whether the append was deferred.
    pub(crate) fn defer_append(
        self: &Arc<Self>,
        open_inode: &OpenInode,
        data: &Bytes,
        privileges: Privileges,
    ) -> bool {
        let may_defer = self.mount.options.durability == Durability::Fsync
            && data.len() <= APPEND_BYTES_MAX
            && self
                .mount
                .cluster
                .write_terms()
                .is_some_and(|terms| terms.defers_appends);
        let Some(lease) = may_defer.then(|| self.mount.leases.lease_number()).flatten() else {
            return false;
        };
        let leased = &mut *self.mount.leases.lock();
        self.queue_other_rewrite(&mut leased.queue, open_inode.inode);
        let state = &mut *open_inode.state.lock();
        let length = data.len() as u64;
        let Some(tenure) = self.admit(leased, lease, open_inode, state, length, Waiting::Nobody) else {
            return false;
        };
        let offset = state.size();
        if offset + length > FILE_BYTES_MAX {
            return false;
        }
        let are_appends = state.pending().has_only_appends();
        self.mount
            .dirty
            .add_to_buffer(open_inode, state, offset, data.clone(), privileges);
        state.defer(tenure, Waiting::Nobody, are_appends);
        self.note_unentered(leased, open_inode, state, |queue, bytes| {
            self.is_half_full(queue, bytes) && bytes > APPEND_BYTES_MAX as u64 / 4
        });
        true
    }

    /// Returns the space for writes to the file `inode`.
    pub(crate) fn space_for(&self, inode: InodeNumber) -> Space {
        let reports = &self.mount.space;
        reports
            .everywhere()
            .unwrap_or_else(|| match self.own_quota(&self.mount.leases.lock().queue, inode) {
                Some(None) => Space::Ample,
                Some(Some(quota)) => reports.of(quota),
                None => reports.of(inode),
            })
    }

    /// Calls `write`, which adds up to `length` bytes to the buffer of `open_inode`, if the allowance of the
    /// write leases covers them. Returns whether it did. The data is then committed before the leases are
    /// returned.
    pub(crate) fn write_within_allowance(
        self: &Arc<Self>,
        open_inode: &OpenInode,
        length: u64,
        write: impl FnOnce(&mut InodeState<Put>),
    ) -> bool {
        let (Some(lease), Some(terms)) = (self.mount.leases.lease_number(), self.mount.cluster.write_terms())
        else {
            return false;
        };
        let leased = &mut *self.mount.leases.lock();
        self.queue_other_rewrite(&mut leased.queue, open_inode.inode);
        let state = &mut *open_inode.state.lock();
        let Some(tenure) = self.admit(leased, lease, open_inode, state, length, Waiting::Caller) else {
            return false;
        };
        write(state);
        state.defer(tenure, Waiting::Caller, false);
        self.note_unentered(leased, open_inode, state, |_, bytes| {
            bytes > terms.allowance.bytes / 4
        });
        true
    }

    /// Turns the rewrite of any file other than `inode` into an entry, because no deferred data may overtake
    /// it.
    fn queue_other_rewrite(&self, queue: &mut WriteBackQueue<OpenInode>, inode: InodeNumber) {
        if let Some(other) = queue.rewrite().filter(|file| file.inode != inode) {
            self.add_appends(queue, other.inode);
        }
    }

    /// Counts the deferred bytes of `open_inode` that are no entry yet, or starts their commit if that
    /// `is_due`.
    fn note_unentered(
        self: &Arc<Self>,
        leased: &mut Leased,
        open_inode: &OpenInode,
        state: &mut InodeState<Put>,
        is_due: impl FnOnce(&WriteBackQueue<OpenInode>, u64) -> bool,
    ) {
        let queue = &mut leased.queue;
        let bytes = state.pending().unentered_bytes();
        queue.based_on(&leased.view);
        queue.take_appending(open_inode.inode);
        if is_due(queue, bytes) {
            self.mount.dirty.seal_locked(open_inode, state);
            add_entry(queue, open_inode, state);
            drop(self.start_commits(queue.last()));
        } else {
            queue.add_appending(open_inode.inode, Arc::clone(open_inode), bytes);
        }
    }

    /// Empties `open_inode` without a commit, if it is open for writing and both the settings and the queue
    /// allow it. Returns the file's committed attributes if the truncation was deferred.
    pub(crate) fn defer_truncation(
        &self,
        open_inode: &OpenInode,
        privileges: Privileges,
    ) -> Option<Attributes> {
        let settings = self.mount.cluster.write_terms()?.settings;
        // Only a committed truncation makes the loss of earlier data irrelevant.
        if self.mount.options.durability != Durability::Fsync
            || !settings.is_on(Setting::DeferRewrites)
            || self.mount.open.failures.contains(open_inode.inode)
        {
            return None;
        }
        let lease = self.mount.leases.lease_number()?;
        let leased = &mut *self.mount.leases.lock();
        self.queue_other_appends(&mut leased.queue, None);
        let state = &mut *open_inode.state.lock();
        if state.page_writers == 0 || state.pending().unentered_bytes() > 0 {
            return None;
        }
        let tenure = self.admit(leased, lease, open_inode, state, 0, Waiting::Nobody)?;
        // Later changes are predicted from the cache, which would still show the privileges.
        let is_plain = |file: &Attributes| file.mode == without_privileges(file.mode) && !file.has_capability;
        let committed = state.committed.clone().filter(is_plain)?;
        // Nobody else can rename a file whose creation is still queued.
        let name = if leased.queue.creates(open_inode.inode) {
            None
        } else {
            self.recovery.name_of(open_inode.inode)
        };
        self.mount.dirty.truncate(open_inode, state, privileges, name);
        state.defer(tenure, Waiting::Nobody, false);
        leased.queue.based_on(&leased.view);
        leased
            .queue
            .begin_rewrite(open_inode.inode, Arc::clone(open_inode));
        Some(committed)
    }

    /// If `inode` is being rewritten, queues its truncation together with the data so far. `cp -p` sets
    /// attributes before it closes the file, and that change would otherwise come between the two.
    pub(crate) fn queue_rewrite(self: &Arc<Self>, inode: InodeNumber) {
        let rewrite = self.mount.leases.lock().queue.rewrite();
        if rewrite.is_some_and(|file| file.inode == inode)
            && let Some(open_inode) = self.mount.open.find(inode)
            && !self.defer_content(&open_inode)
        {
            open_inode.commit_later();
        }
    }

    /// Returns the current tenure if the queue can accept the file's unqueued data plus `more` bytes.
    fn admit(
        &self,
        Leased { view, queue, .. }: &mut Leased,
        lease: u64,
        open_inode: &OpenInode,
        state: &mut InodeState<Put>,
        more: u64,
        waiting: Waiting,
    ) -> Option<Tenure> {
        let terms = self.mount.cluster.write_terms()?;
        state.update_attributes(&view.attributes(lease, open_inode.inode)?);
        let counted = queue
            .appending()
            .get(&open_inode.inode)
            .map_or(0, |(_, bytes)| *bytes);
        let growth = Allowance {
            bytes: (state.pending().unentered_bytes() + more).saturating_sub(counted),
            inodes: 0,
        };
        // Data written under a lock is discarded if the session expires, so the application must wait for the
        // result.
        let is_locked =
            || state.pending().locked_in().is_some() || self.mount.lock_table.is_locked(open_inode.inode);
        let (mut allowance, entries_max) = self.queue_limits(&terms)?;
        if more > 0 && waiting == Waiting::Caller {
            // A plain write promises no commit within a second, so only its close is subject to the drain
            // limit.
            allowance = terms.allowance;
        }
        let is_taken = queue.accepts(view, growth, allowance, entries_max)
            && state.base.frozen().is_none()
            && state.pending().may_defer()
            && (waiting == Waiting::Caller || !is_locked())
            && self.own_quota(queue, open_inode.inode).is_some();
        is_taken.then_some(terms.tenure)
    }

    /// Whether `bytes` more would make the queue over half full. Commits start then, so that applications
    /// need not wait for space.
    fn is_half_full(&self, queue: &WriteBackQueue<OpenInode>, bytes: u64) -> bool {
        let limits = self
            .mount
            .cluster
            .write_terms()
            .and_then(|terms| self.queue_limits(&terms));
        limits.is_some_and(|(allowance, _)| queue.content_bytes() + bytes > allowance.bytes / 2)
    }

    /// Turns the deferred appends of `open_inode`, if any, into an entry, and returns the number of the last
    /// entry.
    pub(crate) fn queue_appends(&self, open_inode: &OpenInode) -> Option<u64> {
        self.add_appends(&mut self.mount.leases.lock().queue, open_inode.inode)
    }

    /// Turns all deferred appends into entries, and records that other mounts may learn of all new inodes.
    /// Returns the number of the last entry, if any.
    pub(super) fn expose(&self, queue: &mut WriteBackQueue<OpenInode>) -> Option<u64> {
        self.queue_other_appends(queue, None);
        queue.expose_all();
        (!queue.is_empty()).then(|| queue.last())
    }

    /// Turns the deferred appends of all files except `but` into entries. The caller must not hold the state
    /// lock of any file.
    pub(super) fn queue_other_appends(
        &self,
        queue: &mut WriteBackQueue<OpenInode>,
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
            self.add_appends(queue, inode);
        }
    }

    fn add_appends(&self, queue: &mut WriteBackQueue<OpenInode>, inode: InodeNumber) -> Option<u64> {
        let file = &queue.take_appending(inode)?;
        let state = &mut *file.state.lock();
        // Later writes stay unsealed, so that they are still committed by age.
        if state.pending().has_unsealed_deferrals() {
            self.mount.dirty.seal_locked(file, state);
        }
        add_entry(queue, file, state);
        Some(queue.last())
    }

    /// Begins a direct commit of `open_inode`, and commits the entries that must precede it. The caller must
    /// hold no commit lock.
    pub(crate) async fn begin_direct_commit<'a>(
        self: &'a Arc<Self>,
        open_inode: &'a OpenInode,
        scope: Scope,
    ) -> Result<DirectCommit<'a>, FsError> {
        let direct = self.announce_direct_commit(open_inode, scope);
        self.commit_before(open_inode.inode).await?;
        Ok(direct)
    }

    /// Like [`Self::begin_direct_commit`], but leaves it to the caller to wait for the queue.
    pub(crate) fn announce_direct_commit<'a>(
        &'a self,
        open_inode: &'a OpenInode,
        scope: Scope,
    ) -> DirectCommit<'a> {
        open_inode.begin_direct_commit();
        self.queue_appends(open_inode);
        let last = self.mount.dirty.seal(open_inode, scope);
        DirectCommit {
            open: &self.mount.open,
            open_inode,
            scope,
            last,
        }
    }

    /// Returns the last pack that `direct` commits; the caller holds the commit lock. Bytes that were written
    /// during the wait are included, unless they would overtake an entry.
    pub(crate) fn last_in_order(&self, direct: &DirectCommit<'_>) -> u64 {
        let open_inode = direct.open_inode;
        let last = self.mount.dirty.seal(open_inode, direct.scope);
        if last > direct.last && self.follows_queue(open_inode.inode) {
            open_inode.commit_later();
            direct.last
        } else {
            last
        }
    }
}

/// Whether `scope` permits `operation` on any inode inside it. A fixed owner permits the setgid bit only on
/// directories.
fn is_surely_permitted(scope: quorumfs_proto::scope::Scope, operation: &Operation) -> bool {
    let sets_group_id = match operation {
        Operation::SetAttributes { changes, .. } => changes.mode.is_some_and(|mode| mode & 0o2000 != 0),
        _ => false,
    };
    scope.permits(operation).is_ok() && !(sets_group_id && scope.owner.is_some())
}

/// Marks a commit that bypasses the queue as pending, including the time in which it waits for earlier
/// entries. However the commit ends, remaining data is committed by age, and a file that is closed and clean
/// is forgotten.
pub(crate) struct DirectCommit<'a> {
    open: &'a OpenFiles<Put>,
    open_inode: &'a OpenInode,
    pub(crate) scope: Scope,
    /// The last pack that was sealed before the wait for the queue.
    pub(crate) last: u64,
}

impl Drop for DirectCommit<'_> {
    fn drop(&mut self) {
        self.open_inode.end_direct_commit();
        self.open.remove_if_idle(self.open_inode);
    }
}

/// Adds an entry for the queued packs of `open_inode`, unless entries cover them already.
fn add_entry<Put>(
    queue: &mut WriteBackQueue<Arc<SharedInode<Put>>>,
    open_inode: &Arc<SharedInode<Put>>,
    state: &mut InodeState<Put>,
) {
    if let Some((last, bytes)) = state.take_entry() {
        queue.append_content(Arc::clone(open_inode), last, bytes);
    }
}
