//! The tables of excluded directories and purged paths, and of the background work that they cause. [`crate::snapshots::presence`] explains
//! their effect on snapshots.

use std::sync::Arc;

use quorumfs_proto::{ChunkId, InodeNumber};

use crate::tables::{Chunks, OmissionKey, OmissionRecord, RowKey, Rows, Table, WalkRecord, pair, unpair};

/// The exclusions and purges.
pub(crate) struct Omissions;

impl Rows for Omissions {
    const TABLE: Table = Table::Omissions;
    type Key = OmissionKey;
    type Value = OmissionRecord;
    fn key(key: &OmissionKey) -> RowKey {
        Arc::new(pair(key.directory.0, key.index))
    }
    fn parse(key: &[u8]) -> Option<OmissionKey> {
        let (directory, index) = unpair(key)?;
        let directory = InodeNumber(directory);
        Some(OmissionKey { directory, index })
    }
}

/// The reason for visiting the entries of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WalkKind {
    Purge = 0,
    Mark = 1,
}

/// The directories whose entries have yet to be purged, or marked as excluded. The key is 0 for a purge or 1 for marking (8 bytes),
/// and then the directory.
pub(crate) struct Walks;

impl Rows for Walks {
    const TABLE: Table = Table::Walks;
    type Key = (WalkKind, InodeNumber);
    type Value = WalkRecord;
    fn key((kind, directory): &(WalkKind, InodeNumber)) -> RowKey {
        Arc::new(pair(*kind as u64, directory.0))
    }
    fn parse(key: &[u8]) -> Option<(WalkKind, InodeNumber)> {
        match unpair(key)? {
            (0, directory) => Some((WalkKind::Purge, InodeNumber(directory))),
            (1, directory) => Some((WalkKind::Mark, InodeNumber(directory))),
            _ => None,
        }
    }
}

/// Chunks that lost a reference during a purge but are still in use. They may hold purged bytes next to those of other files. They
/// must be compacted. While a purge is pending, pruning adds rows; from level 17, so does reclaiming an inode below the purge
/// horizon.
pub(crate) struct PurgedChunks;

impl Rows for PurgedChunks {
    const TABLE: Table = Table::PurgedChunks;
    type Key = ChunkId;
    type Value = ();
    fn key(chunk: &ChunkId) -> RowKey {
        Chunks::key(chunk)
    }
    fn parse(key: &[u8]) -> Option<ChunkId> {
        Chunks::parse(key)
    }
}
