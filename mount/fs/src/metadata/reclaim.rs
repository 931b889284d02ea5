//! Tells the cluster which unlinked inodes this mount no longer uses. [`crate::state::unlinked`] explains
//! the rules.

use std::collections::HashSet;
use std::sync::{Arc, OnceLock};

use quorumfs_proto::{InodeNumber, Operation};

use crate::metadata::Metadata;
use crate::mount::Mount;
use crate::state::unlinked::UnlinkedBy;

/// Maximum number of inodes in one `ReleaseUnlinked` command, which then takes about 10 KiB.
const INODES_PER_RELEASE_MAX: usize = 1000;

/// Queries whether the kernel still references an unlinked inode.
pub trait KernelInodes: Send + Sync {
    /// Returns whether the kernel may know `inode`, if only by an unused name in its cache. Waits for no
    /// request.
    fn may_know(&self, inode: InodeNumber) -> bool;

    /// Makes the kernel drop the unused names of `inode`, and returns whether it still uses the inode. May
    /// block.
    fn uses(&self, inode: InodeNumber, unlinked_by: UnlinkedBy) -> bool;
}

/// Releases unlinked inodes once nothing on this mount uses them.
pub(crate) struct Reclaimer {
    mount: Arc<Mount>,
    metadata: Arc<Metadata>,
    kernel: OnceLock<Arc<dyn KernelInodes>>,
}

impl Reclaimer {
    pub(crate) fn new(mount: Arc<Mount>, metadata: Arc<Metadata>) -> Self {
        Reclaimer {
            metadata,
            kernel: OnceLock::default(),
            mount,
        }
    }

    /// Responds to the cluster's poll: returns the unlinked `inodes` that this mount does not hold.
    pub(crate) fn not_held(&self, inodes: &[InodeNumber]) -> Vec<InodeNumber> {
        // This check comes first, so that the checks below see the outcomes of all completed calls.
        let mut unaffected = self.mount.unlinked.unaffected(inodes);
        // No call in flight can open a revoked inode. Such a call may be a creation that waits for the space
        // of this very inode.
        let known: HashSet<InodeNumber> = unaffected.iter().copied().collect();
        let is_revoked =
            |inode: &&InodeNumber| !known.contains(*inode) && self.mount.recent_lookups.is_revoked(**inode);
        unaffected.extend(inodes.iter().filter(is_revoked));
        unaffected.retain(|inode| !self.mount.unlinked.holds(*inode));
        // If a deferred link or rename is rejected, the data must still exist so that it can be saved.
        unaffected.retain(|inode| !self.mount.leases.lock().queue.changes(*inode));
        let mut unknown = self.mount.recent_lookups.not_recent(&unaffected);
        if let Some(kernel) = self.kernel.get() {
            // Dropping cached names may block, so `unused` finds out later whether the inodes that the kernel
            // knows are really in use.
            unknown.retain(|inode| !kernel.may_know(*inode));
        }
        let not_held = self.revoke_closed(&unknown);
        // Track the held inodes, so that their release need not wait for the cluster's next poll.
        let free: HashSet<InodeNumber> = not_held.iter().copied().collect();
        for inode in unaffected.into_iter().filter(|inode| !free.contains(inode)) {
            self.mount.unlinked.add(inode, UnlinkedBy::Another);
        }
        not_held
    }

    /// Returns the unlinked `inodes` that are not open here, and prevents them from being opened.
    fn revoke_closed(&self, inodes: &[InodeNumber]) -> Vec<InodeNumber> {
        // Revoke before checking: an open acquires the inode first and checks for a revocation second.
        self.mount.recent_lookups.revoke(inodes);
        let (open, not_open) = self.mount.open.partition(inodes);
        self.mount.recent_lookups.restore(&open);
        not_open
    }

    /// Releases the unlinked inodes that are not in use. If a command fails, the cluster polls for its inodes
    /// later.
    pub(crate) async fn release_unlinked(&self) {
        for inodes in self.unused().await.chunks(INODES_PER_RELEASE_MAX) {
            // From now on, a poll by the cluster also finds them unused.
            self.mount.unlinked.forget(inodes);
            let released = Operation::ReleaseUnlinked {
                inodes: inodes.to_vec(),
            };
            let outcome = self.metadata.mutate(released).await;
            self.mount.unlinked.remove_closed(inodes);
            if let Err(error) = outcome {
                tracing::debug!(%error, "cannot release unlinked inodes; the cluster will poll for them later");
                return;
            }
        }
    }

    /// Revokes and returns the unlinked inodes that are not in use.
    async fn unused(&self) -> Vec<InodeNumber> {
        let (by_this_mount, by_others) = self.mount.unlinked.all();
        // Check our tables first, because the kernel knows of any file that is opened in between. It also
        // knows of every lookup of an inode that this mount unlinked, except for the lookup that follows a
        // failed creation.
        let not_open = |inodes: Vec<_>| self.mount.open.partition(&inodes).1;
        let mut own = self
            .mount
            .recent_lookups
            .without_existing(not_open(by_this_mount));
        let mut others = self.mount.recent_lookups.not_recent(&not_open(by_others));
        if let Some(kernel) = self.kernel.get().cloned() {
            // The check waits for a last user that is just releasing the inode. After a panic nothing is
            // released.
            let checked = quorumfs_runtime::blocking(move || {
                own.retain(|inode| !kernel.uses(*inode, UnlinkedBy::ThisMount));
                others.retain(|inode| !kernel.uses(*inode, UnlinkedBy::Another));
                (own, others)
            });
            (own, others) = checked.await.unwrap_or_default();
        }
        self.revoke_closed(&[own, others].concat())
    }

    pub(crate) fn set_kernel(&self, kernel: Arc<dyn KernelInodes>) {
        let _ = self.kernel.set(kernel);
    }
}
