//! The tables that store snapshots and their history. [`super::past`] explains how they are read.

use std::sync::Arc;

use bytes::Bytes;
use quorumfs_proto::snapshot::{Snapshot, SnapshotId};

use crate::store::overlay::KeyRange;
use crate::tables::{Key, KeyBytes, RowKey, Rows, SnapshotLock, Table, rows};

impl Table {
    /// Whether snapshots preserve this table, in which case its keys start with an inode number. Bookkeeping
    /// tables have no history.
    pub(crate) fn has_history(self) -> bool {
        matches!(
            self,
            Table::Inodes | Table::Dirents | Table::Extents | Table::Xattrs | Table::Symlinks
        )
    }
}

rows! {
    /// The snapshots, by number.
    Snapshots(SnapshotId, Snapshot),
    /// The locks on snapshots. An expired lock stays until its snapshot is deleted.
    SnapshotLocks(SnapshotId, SnapshotLock),
    /// Earlier values of rows, as they were encoded; `None` if there was no row.
    History(HistoryKey, Option<Bytes>),
}

/// The key of an entry of the history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HistoryKey {
    pub(crate) table: Table,
    pub(crate) row: RowKey,
    /// The newest snapshot that has this value.
    pub(crate) until: SnapshotId,
}

impl HistoryKey {
    /// Returns the key prefix shared by all history entries of one row. Names cannot contain NUL, so entries
    /// sort like their rows.
    pub(crate) fn beginning(table: Table, row: &[u8]) -> Vec<u8> {
        [&[table.number()], row, &[0]].concat()
    }

    /// Returns the range of all history entries of the row with `key`.
    pub(crate) fn all_of<R: Rows>(key: &R::Key) -> KeyRange {
        KeyRange::prefix(&HistoryKey::beginning(R::TABLE, &R::key(key)))
    }
}

impl Key for HistoryKey {
    fn write(&self, out: &mut KeyBytes) {
        out.push(self.table.number());
        out.extend_from_slice_copy(&self.row);
        out.push(0);
        self.until.write(out);
    }

    fn read(rest: &mut &[u8]) -> Option<Self> {
        let (table, rest) = std::mem::take(rest).split_first()?;
        let (row, until) = rest.split_last_chunk::<4>()?;
        Some(HistoryKey {
            table: Table::from_number(*table).filter(|table| table.has_history())?,
            row: Arc::from(row.strip_suffix(&[0])?),
            until: SnapshotId(u32::from_be_bytes(*until)),
        })
    }
}
