//! The tables of excluded directories and purged paths, and of the background work that they cause.
//! [`crate::snapshots::presence`] explains their effect on snapshots.

use quorumfs_proto::{ChunkId, InodeNumber};

use crate::tables::{Key, KeyBytes, OmissionKey, OmissionRecord, WalkRecord, rows};

rows! {
    /// The exclusions and purges.
    Omissions(OmissionKey, OmissionRecord),
    /// The directories whose entries have yet to be purged, or marked as excluded. The key is 0 for a purge
    /// or 1 for marking (8 bytes), and then the directory.
    Walks((WalkKind, InodeNumber), WalkRecord),
    /// Chunks that lost a reference during a purge but are still in use. They may hold purged bytes next to
    /// those of other files. They must be compacted. While a purge is pending, pruning adds rows; from level
    /// 17, so does reclaiming an inode below the purge horizon.
    PurgedChunks(ChunkId, ()),
}

/// The reason for visiting the entries of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WalkKind {
    Purge = 0,
    Mark = 1,
}

impl Key for WalkKind {
    fn write(&self, out: &mut KeyBytes) {
        (*self as u64).write(out);
    }

    fn read(rest: &mut &[u8]) -> Option<Self> {
        match u64::read(rest)? {
            0 => Some(WalkKind::Purge),
            1 => Some(WalkKind::Mark),
            _ => None,
        }
    }
}
