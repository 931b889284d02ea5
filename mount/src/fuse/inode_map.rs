//! Translates between the kernel's inode numbers and the cluster's.
//!
//! The kernel always knows the root of a mount as inode 1. When a subdirectory is mounted, its number is swapped with 1, and all
//! other numbers stay the same. The swapped number of the cluster's root is rejected, so that a forged file handle cannot reach
//! that directory, which is outside of the mount.
//!
//! The kernel may know one directory by several numbers (`places`, `snapshot_inodes`), which differ in a tag in the upper bits.
//! The cluster never reuses inode numbers, so the translation needs no lookup counts.

use fuser::INodeNo;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{FsError, InodeNumber};

/// The first tag for moved directories. Lower tags belong to snapshots.
pub const MOVED_TAGS_FROM: u32 = 0xFF_0000;

/// Removes the tag of a moved directory from `inode`.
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
    /// Creates the mapping for a mount of the cluster's directory `root`.
    pub fn new(root: InodeNumber) -> InodeMap {
        InodeMap { root }
    }

    pub fn to_kernel(self, inode: InodeNumber) -> INodeNo {
        INodeNo(self.swap(inode).0)
    }

    /// Fails with [`FsError::Stale`] for the cluster's root if only a subdirectory is mounted.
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
