//! Tells the cluster which unlinked inodes this mount no longer uses. [`crate::unlinked`] explains the rules.

use std::collections::HashSet;
use std::sync::{Arc, OnceLock};

use quorumfs_proto::{InodeNumber, Operation};

use crate::handles::OpenFiles;
use crate::leased::Leases;
use crate::metadata::Metadata;
use crate::recent_lookups::RecentLookups;
use crate::unlinked::{Unlinked, UnlinkedBy};
use crate::{Cluster, Put};

/// Inodes in one `ReleaseUnlinked` command, which has about 10 KiB.
const INODES_PER_RELEASE_MAX: usize = 1000;

/// What the kernel knows of inodes without a name.
pub trait KernelInodes: Send + Sync {
    /// Returns whether the kernel may know `inode`, if only by an unused name in its cache. Waits for no request.
    fn may_know(&self, inode: InodeNumber) -> bool;

    /// Makes the kernel drop the unused names of `inode`, and returns whether it still uses the inode. May block.
    fn uses(&self, inode: InodeNumber, unlinked_by: UnlinkedBy) -> bool;
}

/// Releases unlinked inodes once nothing on this mount uses them.
pub(crate) struct Reclaimer<C: Cluster> {
    open: Arc<OpenFiles<Put<C>>>,
    unlinked: Arc<Unlinked>,
    recent_lookups: Arc<RecentLookups>,
    leases: Arc<Leases<C>>,
    metadata: Arc<Metadata<C>>,
    kernel: OnceLock<Arc<dyn KernelInodes>>,
}

impl<C: Cluster> Reclaimer<C> {
    pub(crate) fn new(
        open: &Arc<OpenFiles<Put<C>>>,
        unlinked: &Arc<Unlinked>,
        recent_lookups: &Arc<RecentLookups>,
        leases: &Arc<Leases<C>>,
        metadata: &Arc<Metadata<C>>,
    ) -> Arc<Self> {
        Arc::new(Reclaimer {
            open: Arc::clone(open),
            unlinked: Arc::clone(unlinked),
            recent_lookups: Arc::clone(recent_lookups),
            leases: Arc::clone(leases),
            metadata: Arc::clone(metadata),
            kernel: OnceLock::default(),
        })
    }

    /// Returns those of `inodes`, which have no name, that are not held here. Answers the cluster's question.
    pub(crate) fn not_held(&self, inodes: &[InodeNumber]) -> Vec<InodeNumber> {
        // First, so that outcomes recorded just before are seen below.
        let mut unaffected = self.unlinked.unaffected(inodes);
        unaffected.retain(|inode| !self.unlinked.holds(*inode));
        // If a deferred link or rename of it comes too late, its data must still be there to be saved.
        unaffected.retain(|inode| !self.leases.lock().queue.changes(*inode));
        let mut unknown = self.recent_lookups.not_recent(&unaffected);
        if let Some(kernel) = self.kernel.get() {
            // Dropping cached names may block, so `unused` finds out later whether a program uses the others.
            unknown.retain(|inode| !kernel.may_know(*inode));
        }
        let not_held = self.revoke_closed(&unknown);
        // The others are released as soon as possible, not at the cluster's next question.
        let free: HashSet<InodeNumber> = not_held.iter().copied().collect();
        for inode in unaffected.into_iter().filter(|inode| !free.contains(inode)) {
            self.unlinked.add(inode, UnlinkedBy::Another);
        }
        not_held
    }

    /// Returns those of `inodes`, which have no name, that are not open here, and revokes them: they cannot be opened
    /// any more.
    fn revoke_closed(&self, inodes: &[InodeNumber]) -> Vec<InodeNumber> {
        // In this order: an open acquires the inode first, and then sees that it is revoked.
        self.recent_lookups.revoke(inodes);
        let not_open = self.open.not_open(inodes);
        if not_open.len() < inodes.len() {
            let closed: HashSet<InodeNumber> = not_open.iter().copied().collect();
            let mut open = inodes.to_vec();
            open.retain(|inode| !closed.contains(inode));
            self.recent_lookups.restore(&open);
        }
        not_open
    }

    /// Releases the unlinked inodes that are not in use. If a command fails, the cluster asks about its inodes later.
    pub(crate) async fn release_unlinked(&self) {
        for inodes in self.unused().await.chunks(INODES_PER_RELEASE_MAX) {
            // From now on the cluster's question has the same answer.
            self.unlinked.forget(inodes);
            let released = Operation::ReleaseUnlinked {
                inodes: inodes.to_vec(),
            };
            if let Err(error) = self.metadata.mutate(released).await {
                tracing::debug!(%error, "cannot release unlinked inodes; the cluster asks for them later");
                return;
            }
        }
    }

    /// Returns the unlinked inodes that are not in use, revoked.
    async fn unused(&self) -> Vec<InodeNumber> {
        let (by_this_mount, by_others) = self.unlinked.all();
        // Before the kernel is asked: it knows of what is opened in between. It also knows of every lookup of what this
        // mount unlinked, except for one that a failed creation is about to repeat.
        let by_this_mount = self
            .recent_lookups
            .without_existing(&self.open.not_open(&by_this_mount));
        let by_others = self.recent_lookups.not_recent(&self.open.not_open(&by_others));
        let unused = match self.kernel.get().cloned() {
            None => [by_this_mount, by_others].concat(),
            // The check waits for a last user that is just releasing the inode. After a panic nothing is released.
            Some(kernel) => {
                let checked = quorumfs_runtime::blocking(move || {
                    let (mut own, mut others) = (by_this_mount, by_others);
                    own.retain(|inode| !kernel.uses(*inode, UnlinkedBy::ThisMount));
                    others.retain(|inode| !kernel.uses(*inode, UnlinkedBy::Another));
                    [own, others].concat()
                });
                checked.await.unwrap_or_default()
            }
        };
        self.revoke_closed(&unused)
    }

    pub(crate) fn set_kernel(&self, kernel: Arc<dyn KernelInodes>) {
        let _ = self.kernel.set(kernel);
    }
}
