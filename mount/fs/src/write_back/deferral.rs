//! Decides which changes are deferred, and which must wait for the write-back queue.
//!
//! With [`Durability::Fsync`], every predictable change is deferred, and any other change waits for the whole queue. With
//! [`Durability::Close`], the queue holds only new files that are still open, so that name, attributes and data take one command.
//! Other changes are then sent immediately, unless they depend on the queue.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use quorumfs_proto::command::{NameUse, Signature, Target};
use quorumfs_proto::lease::{Allowance, WriteTerms};
use quorumfs_proto::limits::{DIRECTORY_REPLY_BYTES_MAX, REMOVING_MS, RESERVED_INODES_MAX};
use quorumfs_proto::query::{DirectoryPage, EntryDetail};
use quorumfs_proto::scope::Scope;
use quorumfs_proto::{Command, FileKind, FsError, InodeNumber, Operation, OperationResult, Outcome, Query};

use super::WriteBack;
use super::prediction::{Known, predict};
use crate::call_time::Awaited;
use crate::interrupt::{check_interrupted, interruptible};
use crate::leased::Leased;
use crate::queue::{Deferral, Quota, WriteBackQueue};
use crate::{Cluster, Durability, OpenInode};

/// About as many entries as fit into one command. A full batch is committed without waiting for more.
pub(super) const BATCH_ENTRIES: u64 = 120;
/// How long nothing is deferred after an unmount or the stop of a node was announced. It is limited because the unmount may fail,
/// and the quorum may outlast the node.
const LEAVING_TIME: Duration = Duration::from_secs(5);

impl<C: Cluster> WriteBack<C> {
    /// Applies `operation` to the cache and queues it, if its call may return early and no other mount could observe the difference.
    pub(crate) fn defer(self: &Arc<Self>, operation: &Operation, how: Deferral) -> Option<Outcome> {
        let may_return = match (self.options.durability, operation) {
            (Durability::Fsync, _) => true,
            (Durability::Close, Operation::SetAttributes { inode, .. }) => {
                self.leases.lock().queue.is_private(inode.number()?)
            }
            (Durability::Close, _) => how == Deferral::UntilClose,
        };
        let scope = self.cluster.scope();
        if !may_return || scope.is_some_and(|scope| !is_surely_permitted(scope, operation)) {
            return None;
        }
        let (lease, now) = (self.leases.lease_number()?, self.cluster.now());
        let mut leased = self.leases.lock();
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
        let terms = self.cluster.write_terms()?;
        self.queue_other_appends(queue, None);
        let growth = Allowance {
            bytes: 0,
            inodes: creates.into(),
        };
        if !queue.accepts(view, growth, self.queue_limits(&terms)?) {
            return None;
        }
        // Defer links only to uncommitted files. If this mount were evicted, another mount would not see a deferred link to a
        // committed file, and could delete the file by removing its only visible name.
        if let Operation::Link { inode, .. } = operation
            && !queue.creates(inode.number()?)
        {
            return None;
        }
        let now = queue.next_time(now);
        let known = Known {
            view,
            lease,
            // Checked under the lock, so that a recall either comes first or finds the entry.
            own: &|inode| self.own_quota(queue, inode),
            changing,
            number: numbers.next().filter(|_| creates),
            now,
            tenure: terms.tenure,
        };
        let (outcome, change) = predict(known, operation)?;
        if change.created.is_some() {
            numbers.used();
        }
        if let Operation::SetAttributes { inode, changes } = operation
            && let Some(node) = inode.number().and_then(|inode| self.open.find(inode))
        {
            // This must happen before a commit can see the entry, because the command places earlier writes after the entry, where they
            // would otherwise override the new attributes.
            node.state.lock().attributes_set(changes);
        }
        queue.based_on(view);
        queue.append_change(change, now, how);
        let last = queue.last();
        drop((numbers, leased));
        if last.is_multiple_of(BATCH_ENTRIES) && self.options.durability == Durability::Fsync {
            drop(self.start_commits(last));
        }
        self.open.update(&outcome.touched);
        Some(outcome)
    }

    /// Returns the quota of `inode`, if only this mount can change the inode now.
    pub(super) fn own_quota(
        &self,
        queue: &WriteBackQueue<OpenInode<C>>,
        inode: InodeNumber,
    ) -> Option<Quota> {
        let private = queue.quota_of_private(inode);
        private.or_else(|| Some(self.cluster.write_lease(inode)?.quota))
    }

    /// Returns how much the queue may add to the filesystem, and how many entries it may have; `None` while it cannot be committed.
    pub(super) fn queue_limits(&self, terms: &WriteTerms) -> Option<(Allowance, usize)> {
        let limit = self.dirty.drain_limit();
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
            let outcome = write_back.cluster.mutate(reserve, &[]).await;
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
        let queue = &self.leases.lock().queue;
        match self.options.durability {
            Durability::Fsync => !queue.is_empty() || !queue.appending().is_empty(),
            Durability::Close => queue.changes(inode) || queue.is_overdue(),
        }
    }

    /// Whether the data of `inode` is committed through the queue, either to preserve order or to share a command with other new
    /// files.
    pub(crate) fn goes_with_queue(&self, inode: InodeNumber) -> bool {
        self.follows_queue(inode) || {
            let queue = &self.leases.lock().queue;
            !queue.is_empty() && queue.is_private(inode)
        }
    }

    /// Commits the entries that must precede a change of `inode`. The caller must hold no commit lock.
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
            self.expose(&mut self.leases.lock().queue);
        }
        let follows = |signature: Signature<'_>| {
            let mut targets = signature.inodes().filter_map(Target::number).peekable();
            // An operation that does not identify all its inodes by number may affect any entry.
            signature.moves_directories
                || targets.peek().is_none()
                || targets.any(|inode| self.follows_queue(inode))
        };
        if !signatures().any(follows) {
            return Ok(());
        }
        let rejections = self.rejections.load(Relaxed);
        self.commit_queue().await?;
        // Like a later queue entry, this call assumes that the earlier entries took effect. If one was rejected, the call must not
        // destroy anything.
        if rejections != self.rejections.load(Relaxed) && operations.iter().any(may_destroy) {
            return Err(FsError::Io);
        }
        Ok(())
    }

    /// Prepares for an unmount: commits the queue, and defers nothing for a few seconds.
    ///
    /// # Errors
    /// As [`WriteBack::commit_queue`]; [`FsError::Io`] if a deferred change was rejected, until a caller who `may_unmount` has got
    /// that error.
    pub async fn prepare_to_leave(self: &Arc<Self>, may_unmount: bool) -> Result<(), FsError> {
        loop {
            self.stop_deferring();
            if self.expose(&mut self.leases.lock().queue).is_none() {
                break;
            }
            self.commit_queue().await?;
        }
        check_interrupted().await?;
        self.report_to_unmount(may_unmount)
    }

    pub(super) fn stop_deferring(&self) {
        self.leases
            .lock()
            .queue
            .close_until(Instant::now() + LEAVING_TIME);
    }

    pub(crate) fn note_removal(&self) {
        if self.options.durability == Durability::Fsync {
            *self.removed_at.lock() = Some(Instant::now());
        }
    }

    /// Obtains write leases for `rm -r` after the first `page` of `directory` was listed from the cache.
    ///
    /// To a session that is removing names, the leader grants leases with each listing: on the directory, its subdirectories and, for
    /// a tree, the directories that follow. A cached listing does not reach the leader, so it is repeated there. Otherwise the first
    /// removal in each directory would wait for the whole queue.
    pub(crate) async fn lease_for_removals(&self, directory: InodeNumber, page: &DirectoryPage) {
        let (has_own, has_all) = {
            let queue = &self.leases.lock().queue;
            let is_removing = |at: Instant| at.elapsed() < Duration::from_millis(REMOVING_MS);
            if !self.removed_at.lock().is_some_and(is_removing) || directory.is_past() {
                return;
            }
            let is_own = |inode| self.own_quota(queue, inode).is_some();
            let mut below = page
                .entries
                .iter()
                .filter(|entry| entry.kind == FileKind::Directory);
            (is_own(directory), below.all(|entry| is_own(entry.inode)))
        };
        let cluster = Arc::clone(&self.cluster);
        let list = Query::read_directory(directory, 0, DIRECTORY_REPLY_BYTES_MAX / 16, EntryDetail::Name);
        // The leases come with the response. Without them the removals are only slower.
        let listing = async move { drop(cluster.ask(list).await) };
        if !has_own {
            let _ = self
                .within_call_time(|| Awaited::Only(Vec::new()), interruptible(listing.map(Ok)))
                .await;
        } else if !has_all {
            quorumfs_runtime::spawn(listing);
        }
    }
}

/// Whether `scope` permits `operation` on any inode inside it. A fixed owner permits the setgid bit only on directories.
fn is_surely_permitted(scope: Scope, operation: &Operation) -> bool {
    let sets_group_id = match operation {
        Operation::SetAttributes { changes, .. } => changes.mode.is_some_and(|mode| mode & 0o2000 != 0),
        _ => false,
    };
    scope.permits(operation).is_ok() && !(sets_group_id && scope.owner.is_some())
}

/// Whether `operation` may remove, replace or truncate something.
fn may_destroy(operation: &Operation) -> bool {
    let signature = operation.signature();
    signature.reshapes() || signature.names().any(|(.., used)| used == NameUse::Removed)
}
