//! Tracks unlinked inodes that may still be in use on this mount. [`crate::metadata::reclaim`] releases them.
//!
//! This crate knows which files are open, but only the kernel knows about FIFOs, working directories, O_PATH
//! descriptors and opens in flight. Therefore:
//!
//! - A command that may remove a last name always tells the cluster to keep the inode (`Held::Open`), even if
//!   it is not open: an open may arrive before the reply.
//! - The inode is released soon afterwards, unless it is open or the kernel still knows it. The kernel
//!   forgets an unlinked inode when its last user releases it, and no later FUSE reply mentions the inode. It
//!   is thus enough to poll the kernel for these few inodes, and lookups need not be counted.
//! - An inode that another mount unlinked is held while it is open here, while an open may follow a recent
//!   lookup, and while the kernel uses it. The kernel may cache the removed name for days, so it is first
//!   told to drop the name. If it still knows the inode after that, an application is using it.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_proto::InodeNumber;
use tokio::sync::{Notify, watch};

/// Maximum size of each set in [`Inodes`]. Further inodes are held only while they are open, and the cluster
/// polls for them again.
const UNLINKED_MAX: usize = 65_536;

/// Maximum wait for the release of closed files, which never comes while the kernel uses them, for example
/// through O_PATH.
const RELEASE_WAIT_MAX: Duration = Duration::from_secs(3);

/// The mount that removed the last name of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnlinkedBy {
    /// A call of this mount, so the kernel has dropped the name.
    ThisMount,
    /// Another session, so the kernel may still cache the name. Also used when the remover is unknown, as on
    /// the last close of an unlinked file.
    Another,
}

/// The unlinked inodes that are known to be kept by the cluster for this mount.
#[derive(Default)]
pub(crate) struct Unlinked {
    inodes: Mutex<Inodes>,
    pending: Mutex<PendingCalls>,
    /// Directories that are filled before they get their name.
    detached: Mutex<HashSet<InodeNumber>>,
    /// Files that were closed without a name. They may count towards a quota until the cluster has confirmed
    /// their release.
    closed: watch::Sender<HashSet<InodeNumber>>,
    /// Wakes the worker that releases the inodes.
    pub(crate) added: Arc<Notify>,
}

/// Invariant: an inode is in at most one of the two sets.
#[derive(Debug, Default)]
struct Inodes {
    by_this_mount: HashSet<InodeNumber>,
    by_others: HashSet<InodeNumber>,
}

/// Calls in flight after which this mount may have to hold an inode: removals, creations and lookups. The
/// inode is unknown until the reply arrives, and the cluster may poll for it before that.
#[derive(Default)]
struct PendingCalls {
    started: u64,
    unanswered: BTreeSet<u64>,
    /// The inodes of the cluster's latest poll, each with the value of `started` when it was first polled.
    first_queried: HashMap<InodeNumber, u64>,
}

impl Unlinked {
    /// Returns the `inodes` that no call in flight can affect. An inode qualifies once every call that began
    /// before the cluster first polled for that inode has completed.
    pub(crate) fn unaffected(&self, inodes: &[InodeNumber]) -> Vec<InodeNumber> {
        let pending = &mut *self.pending.lock();
        let before = std::mem::take(&mut pending.first_queried);
        let queried_at =
            |inode: &InodeNumber| (*inode, before.get(inode).copied().unwrap_or(pending.started));
        pending.first_queried = inodes.iter().map(queried_at).collect();
        let replied = pending
            .unanswered
            .first()
            .map_or(pending.started, |oldest| oldest - 1);
        let is_unaffected = |inode: &&InodeNumber| pending.first_queried[*inode] <= replied;
        inodes.iter().filter(is_unaffected).copied().collect()
    }

    /// Registers a call that may remove a last name, create an inode or look one up. Must be called before
    /// the call is sent. The guard is dropped once its outcome is recorded.
    pub(crate) fn begin_call(&self) -> impl Drop + Send {
        let mut pending = self.pending.lock();
        pending.started += 1;
        let number = pending.started;
        pending.unanswered.insert(number);
        DropGuard::new(number, |number| {
            self.pending.lock().unanswered.remove(&number);
        })
    }

    /// Records that `inode` is in use here although it has no name.
    pub(crate) fn add_detached(&self, inode: InodeNumber) {
        self.detached.lock().insert(inode);
    }

    pub(crate) fn remove_detached(&self, inode: InodeNumber) {
        self.detached.lock().remove(&inode);
    }

    /// Records that `inode` has no name and is to be released when it is not in use.
    pub(crate) fn add(&self, inode: InodeNumber, by: UnlinkedBy) {
        let mut inodes = self.inodes.lock();
        match by {
            UnlinkedBy::ThisMount if inodes.by_this_mount.len() < UNLINKED_MAX => {
                inodes.by_others.remove(&inode);
                inodes.by_this_mount.insert(inode);
            }
            UnlinkedBy::Another
                if inodes.by_others.len() < UNLINKED_MAX && !inodes.by_this_mount.contains(&inode) =>
            {
                inodes.by_others.insert(inode);
            }
            _ => {}
        }
        self.added.notify_one();
    }

    /// Records that the last close of a file without a name has begun, so that writes wait for its release.
    pub(crate) fn add_closing(&self, inode: InodeNumber) {
        self.closed
            .send_if_modified(|closed| closed.len() < UNLINKED_MAX && closed.insert(inode));
    }

    /// Records the last close of a file without a name.
    pub(crate) fn add_closed(&self, inode: InodeNumber) {
        self.add_closing(inode);
        self.add(inode, UnlinkedBy::Another);
    }

    /// Records that no write needs to wait for the release of `inodes` any more.
    pub(crate) fn remove_closed(&self, inodes: &[InodeNumber]) {
        self.closed
            .send_if_modified(|closed| inodes.iter().filter(|inode| closed.remove(inode)).count() > 0);
    }

    /// Returns a future that waits for the release of the files that are closed when it is first polled. It
    /// yields whether any file may have been released since this call. If `writer` is one of these files, it
    /// does not wait, because the release of `writer` waits for the caller.
    pub(crate) fn releases(&self, writer: InodeNumber) -> impl Future<Output = bool> {
        let mut closed = self.closed.subscribe();
        async move {
            let awaited = Vec::from_iter(closed.borrow().iter().copied());
            if awaited.contains(&writer) {
                return false;
            }
            if awaited.is_empty() {
                return closed.has_changed().unwrap_or(false);
            }
            let released = closed.wait_for(|closed| awaited.iter().all(|inode| !closed.contains(inode)));
            if tokio::time::timeout(RELEASE_WAIT_MAX, released).await.is_err() {
                self.remove_closed(&awaited);
            }
            true
        }
    }

    /// Cancels the release of a temporary file that was closed and then linked through an O_PATH descriptor.
    pub(crate) fn linked(&self, inode: InodeNumber) {
        self.inodes.lock().by_others.remove(&inode);
        self.remove_closed(&[inode]);
    }

    pub(crate) fn is_empty(&self) -> bool {
        let inodes = self.inodes.lock();
        inodes.by_this_mount.is_empty() && inodes.by_others.is_empty()
    }

    /// Whether the cluster keeps `inode` until this mount releases it.
    pub(crate) fn holds(&self, inode: InodeNumber) -> bool {
        self.detached.lock().contains(&inode) || self.inodes.lock().by_this_mount.contains(&inode)
    }

    /// Returns the inodes that this mount unlinked, and those that others unlinked.
    pub(crate) fn all(&self) -> (Vec<InodeNumber>, Vec<InodeNumber>) {
        let inodes = self.inodes.lock();
        let listed = |set: &HashSet<InodeNumber>| set.iter().copied().collect();
        (listed(&inodes.by_this_mount), listed(&inodes.by_others))
    }

    pub(crate) fn forget(&self, released: &[InodeNumber]) {
        let mut inodes = self.inodes.lock();
        for inode in released {
            inodes.by_this_mount.remove(inode);
            inodes.by_others.remove(inode);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inode_that_a_pending_call_may_affect_is_not_released() {
        let early = InodeNumber(5);
        let late = InodeNumber(6);
        let unlinked = Unlinked::default();
        let unaffected = |inodes: &[InodeNumber]| unlinked.unaffected(inodes);
        assert_eq!(unaffected(&[early]), [early], "no call is pending");
        let first = unlinked.begin_call();
        assert_eq!(
            unaffected(&[early, late]),
            [early],
            "the first call may unlink the late one"
        );
        let _second = unlinked.begin_call();
        assert!(unaffected(&[late]).is_empty());
        drop(first);
        assert_eq!(
            unaffected(&[late]),
            [late],
            "the second call began after the question"
        );
    }

    #[test]
    fn an_inode_that_this_mount_unlinked_is_held() {
        let unlinked = Unlinked::default();
        unlinked.add(InodeNumber(5), UnlinkedBy::Another);
        assert!(!unlinked.holds(InodeNumber(5)));
        unlinked.add(InodeNumber(5), UnlinkedBy::ThisMount);
        unlinked.add(InodeNumber(5), UnlinkedBy::Another);
        assert!(unlinked.holds(InodeNumber(5)));
        unlinked.forget(&[InodeNumber(5)]);
        assert!(unlinked.is_empty());
    }

    #[test]
    fn unlinked_limits_are_separate() {
        let unlinked = Unlinked::default();
        for inode in 0..=UNLINKED_MAX as u64 {
            unlinked.add(InodeNumber(inode), UnlinkedBy::Another);
        }
        unlinked.add(InodeNumber(u64::MAX), UnlinkedBy::ThisMount);
        assert!(unlinked.holds(InodeNumber(u64::MAX)));
    }
}
