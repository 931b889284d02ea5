//! The rows of `meta` that tell compaction which files were cloned recently.

use std::sync::Arc;

use quorumfs_proto::InodeNumber;

use crate::tables::{RowKey, Rows, Table};

const PREFIX: &[u8] = b"copied";
/// Files share rows, so that their number is bounded and they never need to be removed. A collision only postpones compaction.
const BUCKETS: u64 = 4096;

/// For each bucket of inodes, the last log index at which one of them was the source of a copy.
pub(crate) struct CopySources;

impl CopySources {
    /// The row that outdates the plans for all files. A purge writes it.
    pub(crate) const ALL: u16 = u16::MAX;

    pub(crate) fn bucket(inode: InodeNumber) -> u16 {
        (inode.in_present().0 % BUCKETS) as u16
    }
}

impl Rows for CopySources {
    const TABLE: Table = Table::Meta;
    type Key = u16;
    type Value = u64;
    fn key(bucket: &u16) -> RowKey {
        Arc::from([PREFIX, &bucket.to_be_bytes()].concat())
    }
    fn parse(key: &[u8]) -> Option<u16> {
        Some(u16::from_be_bytes(key.strip_prefix(PREFIX)?.try_into().ok()?))
    }
}
