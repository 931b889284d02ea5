//! The rows of `meta` that tell compaction which files were cloned recently.

use quorumfs_proto::InodeNumber;

use crate::tables::rows_of_meta;

/// Files share rows, so that their number is bounded and they never need to be removed. A collision only
/// postpones compaction.
const BUCKETS: u64 = 4096;

rows_of_meta! {
    /// For each bucket of inodes, the last log index at which one of them was the source of a copy.
    CopySources(b"copied", u16, u64),
}

impl CopySources {
    /// The row that outdates the plans for all files. A purge writes it.
    pub(crate) const ALL: u16 = u16::MAX;

    pub(crate) fn bucket(inode: InodeNumber) -> u16 {
        (inode.in_present().0 % BUCKETS) as u16
    }
}
