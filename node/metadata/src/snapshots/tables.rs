//! The tables that store snapshots and their history. [`super::past`] explains how they are read.

use std::sync::Arc;

use bytes::Bytes;
use quorumfs_proto::snapshot::{Snapshot, SnapshotId};

use crate::tables::{RowKey, Rows, SnapshotLock, Table};

impl Table {
    /// Whether snapshots preserve this table, in which case its keys start with an inode number. Bookkeeping tables have no
    /// history.
    pub(crate) fn has_history(self) -> bool {
        matches!(
            self,
            Table::Inodes | Table::Dirents | Table::Extents | Table::Xattrs | Table::Symlinks
        )
    }
}

/// The snapshots, by number.
pub(crate) struct Snapshots;

impl Rows for Snapshots {
    const TABLE: Table = Table::Snapshots;
    type Key = SnapshotId;
    type Value = Snapshot;
    fn key(id: &SnapshotId) -> RowKey {
        Arc::new(id.0.to_be_bytes())
    }
    fn parse(key: &[u8]) -> Option<SnapshotId> {
        Some(SnapshotId(u32::from_be_bytes(key.try_into().ok()?)))
    }
}

/// The locks on snapshots. An expired lock stays until its snapshot is deleted.
pub(crate) struct SnapshotLocks;

impl Rows for SnapshotLocks {
    const TABLE: Table = Table::SnapshotLocks;
    type Key = SnapshotId;
    type Value = SnapshotLock;
    fn key(id: &SnapshotId) -> RowKey {
        Snapshots::key(id)
    }
    fn parse(key: &[u8]) -> Option<SnapshotId> {
        Snapshots::parse(key)
    }
}

/// Earlier values of rows, as they were encoded; `None` if there was no row.
pub(crate) struct History;

/// The key of an entry of the history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HistoryKey {
    pub(crate) table: Table,
    pub(crate) row: RowKey,
    /// The newest snapshot that has this value.
    pub(crate) until: SnapshotId,
}

impl HistoryKey {
    /// Returns the key prefix shared by all history entries of one row. Names cannot contain NUL, so entries sort like their rows.
    pub(crate) fn beginning(table: Table, row: &[u8]) -> Vec<u8> {
        [&[table.number()], row, &[0]].concat()
    }
}

impl Rows for History {
    const TABLE: Table = Table::History;
    type Key = HistoryKey;
    type Value = Option<Bytes>;
    fn key(key: &HistoryKey) -> RowKey {
        Arc::from(
            [
                &[key.table.number()],
                &key.row[..],
                &[0],
                &key.until.0.to_be_bytes(),
            ]
            .concat(),
        )
    }
    fn parse(key: &[u8]) -> Option<HistoryKey> {
        let (table, rest) = key.split_first()?;
        let (row, until) = rest.split_last_chunk::<4>()?;
        Some(HistoryKey {
            table: Table::from_number(*table).filter(|table| table.has_history())?,
            row: Arc::from(row.strip_suffix(&[0])?),
            until: SnapshotId(u32::from_be_bytes(*until)),
        })
    }
}
