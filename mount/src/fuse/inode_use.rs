//! Determines whether an unlinked inode is still in use.
//!
//! The kernel sends no request for a bind mount, an O_PATH descriptor, a working directory or an open FIFO,
//! but the mount can probe whether the kernel has an inode in memory. Unused cached names also keep an inode
//! in memory, so they are dropped before the probe: recorded names (`dentries`) one by one, and any others by
//! pruning the inode.

use std::sync::Arc;

use fuser::INodeNo;
use quorumfs_fs::{KernelInodes, UnlinkedBy};
use quorumfs_proto::InodeNumber;

use super::notifications::Notifications;
use super::replies::View;

pub(super) struct InodeUse {
    pub(super) view: View,
    pub(super) kernel: Arc<Notifications>,
}

impl InodeUse {
    /// Drops the unused names of `plain`, a number without a tag. Returns false if the kernel may have kept
    /// one.
    fn drop_names(&self, plain: INodeNo) -> bool {
        let cached = self.view.dentries.take(plain);
        for (parent, name) in &cached.names {
            self.kernel.forget_name(*parent, name);
        }
        let numbers = self.view.places.numbers(plain);
        let is_pruned = numbers.into_iter().all(|number| self.kernel.prune(number));
        is_pruned || cached.is_complete
    }
}

impl KernelInodes for InodeUse {
    fn may_know(&self, inode: InodeNumber) -> bool {
        let numbers = self.view.places.numbers(self.view.inodes.to_kernel(inode));
        numbers.into_iter().any(|number| self.kernel.may_know(number))
    }

    fn uses(&self, inode: InodeNumber, unlinked_by: UnlinkedBy) -> bool {
        if !self.may_know(inode) {
            return false;
        }
        let plain = self.view.inodes.to_kernel(inode);
        if unlinked_by == UnlinkedBy::ThisMount {
            for (parent, name) in self.view.places.take_left(plain) {
                self.kernel.forget_name(parent, &name);
            }
        }
        let is_dropped = self.drop_names(plain);
        // If another mount unlinked the inode and a cached name may remain, treat the inode as unused.
        // Otherwise that name could pin the file's space for days.
        (is_dropped || unlinked_by == UnlinkedBy::ThisMount) && self.may_know(inode)
    }
}
