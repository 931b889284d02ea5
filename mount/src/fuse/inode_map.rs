//! Translates between the kernel's inode numbers and the cluster's.
//!
//! The kernel always knows the root of a mount as inode 1. When a subdirectory is mounted, its number is
//! swapped with 1, and all other numbers stay the same. The swapped number of the cluster's root is rejected,
//! so that a forged file handle cannot reach that directory, which is outside of the mount.
//!
//! When a snapshot is mounted, its ID is removed from the numbers, so that a file has the same number in
//! every snapshot. Backup programs rely on that to recognize unchanged files. Live inodes get the ID instead,
//! and so are never mistaken for these files.
//!
//! The kernel may know one directory by several numbers (`places`, `snapshot_inodes`), which differ in a tag
//! in the upper bits. The cluster never reuses inode numbers, so the translation needs no lookup counts.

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
    /// The number of the mounted directory in the live filesystem.
    root: InodeNumber,
    /// The upper bits of the numbers in the mounted snapshot, or 0.
    snapshot_bits: u64,
}

impl InodeMap {
    /// Creates the mapping for a mount of the cluster's directory `root`.
    pub fn new(root: InodeNumber) -> InodeMap {
        InodeMap {
            root: root.in_present(),
            snapshot_bits: root.0 ^ root.in_present().0,
        }
    }

    /// Whether `inode` is a `.snapshots` directory or lies below one.
    pub fn is_below_snapshots(self, inode: InodeNumber) -> bool {
        inode.is_past() && self.snapshot_bits == 0
    }

    pub fn to_kernel(self, inode: InodeNumber) -> INodeNo {
        INodeNo(self.swap(InodeNumber(inode.0 ^ self.snapshot_bits)).0)
    }

    /// Fails with [`FsError::Stale`] for the cluster's root if only a subdirectory is mounted, and for any
    /// inode outside a mounted snapshot.
    pub fn to_cluster(self, inode: INodeNo) -> Result<InodeNumber, FsError> {
        let inode = InodeNumber(untagged(inode).0);
        let leaves_snapshot = self.snapshot_bits != 0 && inode.is_past();
        if leaves_snapshot || (inode == self.root && self.root != InodeNumber::ROOT) {
            return Err(FsError::Stale);
        }
        Ok(InodeNumber(self.swap(inode).0 ^ self.snapshot_bits))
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
    fn a_mounted_snapshot_has_the_live_numbers() {
        let past = |number| InodeNumber(number).in_snapshot(SnapshotId(5));
        let map = InodeMap::new(past(7));
        for (inode, number) in [(past(7), INodeNo::ROOT), (past(8), INodeNo(8))] {
            assert_eq!(
                (map.to_kernel(inode), map.to_cluster(number)),
                (number, Ok(inode))
            );
        }
        assert_eq!(map.to_cluster(map.to_kernel(InodeNumber(8))), Err(FsError::Stale));
    }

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
