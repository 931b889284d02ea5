//! The relation between the kernel's inode numbers and the cluster's.
//!
//! To the kernel the root of a mount is always 1. If a sub-directory is mounted, its number in the cluster is another
//! one, so the two are exchanged; all other numbers are the same on both sides. The mapping is total and its own
//! inverse, but the kernel is never given the exchanged number of the cluster's root, which is outside of such a mount:
//! a forged number in a file handle must not lead there.
//!
//! The kernel may know a directory by several numbers (`places`, `entrances`): they differ in a tag above the inode's
//! own bits.
//!
//! This module does not count the kernel's look-ups: cluster numbers are never reused, so forgetting one early does no
//! harm.

use fuser::INodeNo;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{FsError, InodeNumber};

/// The upper bits of the numbers of moved directories begin here, above those of all snapshots.
pub const MOVED_TAGS_FROM: u32 = 0xFF_0000;

/// Returns the kernel's `inode` without the tag that says where it was found after a move.
pub fn untagged(inode: INodeNo) -> INodeNo {
    let number = InodeNumber(inode.0);
    match number.snapshot() {
        Some(SnapshotId(MOVED_TAGS_FROM..)) => INodeNo(number.in_present().0),
        _ => inode,
    }
}

/// The mapping of one mount.
#[derive(Clone, Copy, Debug)]
pub struct InodeMap {
    root: InodeNumber,
}

impl InodeMap {
    /// Makes the mapping of a mount whose root is the cluster's directory `root`.
    pub fn new(root: InodeNumber) -> InodeMap {
        InodeMap { root }
    }

    /// Returns the kernel's number of the cluster's `inode`.
    pub fn to_kernel(self, inode: InodeNumber) -> INodeNo {
        INodeNo(self.swap(inode).0)
    }

    /// Returns the cluster's number of the kernel's `inode`.
    ///
    /// # Errors
    /// [`FsError::Stale`] for an inode outside of this mount.
    pub fn to_cluster(self, inode: INodeNo) -> Result<InodeNumber, FsError> {
        let inode = InodeNumber(untagged(inode).0);
        if inode == self.root && self.root != InodeNumber::ROOT {
            return Err(FsError::Stale);
        }
        Ok(self.swap(inode))
    }

    fn swap(self, inode: InodeNumber) -> InodeNumber {
        if inode == InodeNumber::ROOT {
            self.root
        } else if inode == self.root {
            InodeNumber::ROOT
        } else {
            inode
        }
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::snapshot::INODE_BITS;

    use super::*;

    #[test]
    fn a_whole_mount_changes_no_number() {
        let map = InodeMap::new(InodeNumber::ROOT);
        for number in [1, 2, 7, (1 << INODE_BITS) - 1, 7 | 256 << INODE_BITS] {
            assert_eq!(map.to_kernel(InodeNumber(number)), INodeNo(number));
            assert_eq!(map.to_cluster(INodeNo(number)), Ok(InodeNumber(number)));
        }
    }

    #[test]
    fn a_sub_directory_is_the_kernels_root() {
        let map = InodeMap::new(InodeNumber(7));
        assert_eq!(map.to_kernel(InodeNumber(7)), INodeNo::ROOT);
        assert_eq!(map.to_cluster(INodeNo::ROOT), Ok(InodeNumber(7)));
        assert_eq!(map.to_cluster(INodeNo(8)), Ok(InodeNumber(8)));
        assert_eq!(
            map.to_cluster(INodeNo(8 | 0xFF_0003 << INODE_BITS)),
            Ok(InodeNumber(8))
        );
        assert_eq!(
            map.to_cluster(INodeNo(7)),
            Err(FsError::Stale),
            "the cluster's root is not part of this mount"
        );
    }
}
