//! Reads rows as they were in a snapshot.
//!
//! The first change to a row after a snapshot copies the old value into the table `history`, under the ID of
//! the newest snapshot (`snapshots::apply::saving`). A snapshot therefore reads a row from the first history
//! entry whose ID is at least its own, and otherwise from the live table.
//!
//! Inodes created after a snapshot, and names that refer to them, are always treated as absent from it.
//! Temporary files therefore leave no history. Excluded and purged inodes are absent too; [`super::presence`]
//! adds those checks to the reads here.

use std::iter::Peekable;

use bytes::Bytes;
use quorumfs_proto::snapshot::{Snapshot, SnapshotId};
use quorumfs_proto::{FsError, InodeNumber};

use super::tables::{History, HistoryKey};
use crate::fault::StorageFault;
use crate::store::overlay::{Direction, KeyRange, parse_key};
use crate::store::summary::Summary;
use crate::tables::{DirentRecord, RowKey, RowOf, Rows, Table, decode, owner};
use crate::view::View;

/// Whether the inode to which the row of `key` belongs was created before the snapshot.
pub(crate) fn knows_owner(snapshot: &Snapshot, key: &[u8]) -> bool {
    owner(key).is_some_and(|inode| inode.0 < snapshot.next_inode)
}

/// Whether a row with this value is visible in the snapshot.
pub(crate) fn shows(
    snapshot: &Snapshot,
    table: Table,
    key: &[u8],
    value: &[u8],
) -> Result<bool, StorageFault> {
    Ok(knows_owner(snapshot, key)
        && (table != Table::Dirents || decode::<DirentRecord>(value)?.inode.0 < snapshot.next_inode))
}

fn decoded<R: Rows>(
    snapshot: &Snapshot,
    key: &[u8],
    value: Option<Bytes>,
) -> Result<Option<R::Value>, StorageFault> {
    Ok(match value {
        Some(value) if shows(snapshot, R::TABLE, key, &value)? => Some(decode(&value)?),
        _ => None,
    })
}

impl Summary {
    /// Returns the snapshot that `inode` belongs to, or `None` for a live inode.
    ///
    /// # Errors
    /// [`FsError::Stale`] if its snapshot is deleted.
    pub(crate) fn snapshot_of(&self, inode: InodeNumber) -> Result<Option<&Snapshot>, FsError> {
        let living = |id| self.snapshots.get(id).ok_or(FsError::Stale);
        inode.snapshot().map(living).transpose()
    }

    /// Returns the newest snapshot that reads the history entry with the ID `until`, given that the previous
    /// entry has the ID `after`.
    pub(crate) fn newest_between(&self, after: SnapshotId, until: SnapshotId) -> Option<&Snapshot> {
        self.snapshots
            .newest_through(until)
            .filter(|newest| newest.id > after)
    }
}

/// Rows in key order. A key without a value is absent from this snapshot, and is yielded so that the reader
/// can bound its work.
pub(crate) type RowsAt<'a, R> =
    Box<dyn Iterator<Item = Result<(<R as Rows>::Key, Option<<R as Rows>::Value>), StorageFault>> + 'a>;

/// The history entries of one row, oldest first.
pub(crate) struct RowHistory {
    pub(crate) table: Table,
    pub(crate) row: RowKey,
    pub(crate) entries: Vec<(SnapshotId, Option<Bytes>)>,
}

impl View {
    /// Returns the row's first history entry whose snapshot ID is at least `from.until`.
    pub(crate) fn saved(&self, from: &HistoryKey) -> Result<Option<RowOf<History>>, StorageFault> {
        let of_row = KeyRange::prefix(&HistoryKey::beginning(from.table, &from.row));
        self.layers.first::<History>(of_row.starting_at(from))
    }

    /// Returns the row with `key` from a snapshot, or from the live table if `snapshot` is `None`.
    pub(crate) fn get_at<R: Rows>(
        &self,
        snapshot: Option<&Snapshot>,
        key: &R::Key,
    ) -> Result<Option<R::Value>, StorageFault> {
        let Some(snapshot) = snapshot else {
            return self.get::<R>(key);
        };
        let key = HistoryKey {
            table: R::TABLE,
            row: R::key(key),
            until: snapshot.id,
        };
        let value = match self.saved(&key)? {
            Some((_, saved)) => saved,
            None => self.layers.encoded(R::TABLE, &key.row)?,
        };
        decoded::<R>(snapshot, &key.row, value)
    }

    /// Returns a range of the history, row by row.
    pub(crate) fn histories(
        &self,
        range: KeyRange,
    ) -> Result<impl Iterator<Item = Result<RowHistory, StorageFault>> + use<'_>, StorageFault> {
        let mut all = self.layers.scan::<History>(range)?.peekable();
        let mut next = move || {
            let Some((HistoryKey { table, row, until }, value)) = all.next().transpose()? else {
                return Ok(None);
            };
            let mut entries = vec![(until, value)];
            while let Some((key, value)) = next_if(&mut all, |(key, _)| key.table == table && key.row == row)?
            {
                entries.push((key.until, value));
            }
            Ok(Some(RowHistory { table, row, entries }))
        };
        Ok(std::iter::from_fn(move || next().transpose()))
    }

    /// Returns the rows in `range` from a snapshot, or from the live table if `snapshot` is `None`.
    pub(crate) fn scan_at<'a, R: Rows + 'static>(
        &'a self,
        snapshot: Option<&'a Snapshot>,
        range: KeyRange,
    ) -> Result<RowsAt<'a, R>, StorageFault> {
        let Some(snapshot) = snapshot else {
            let rows = self.layers.scan::<R>(range)?;
            return Ok(Box::new(
                rows.map(|row| row.map(|(key, value)| (key, Some(value)))),
            ));
        };
        let mut changed = self.histories(range.in_history(R::TABLE))?.peekable();
        let copied = |key: &[u8], value: &[u8]| Ok((RowKey::from(key), Bytes::copy_from_slice(value)));
        let mut present = self
            .layers
            .scan_with(R::TABLE, range, Direction::Up, copied)?
            .peekable();
        let mut next = move || {
            let is_due =
                |history: &RowHistory| !matches!(present.peek(), Some(Ok((key, _))) if *key < history.row);
            let history = next_if(&mut changed, is_due)?;
            let now = next_if(&mut present, |(key, _)| {
                history.as_ref().is_none_or(|history| history.row == *key)
            })?;
            let (key, value) = match (history, now) {
                (None, None) => return Ok(None),
                (None, Some((key, value))) => (key, Some(value)),
                (Some(history), now) => {
                    match history
                        .entries
                        .into_iter()
                        .find(|(until, _)| *until >= snapshot.id)
                    {
                        Some((_, saved)) => (history.row, saved),
                        None => (history.row, now.map(|(_, value)| value)),
                    }
                }
            };
            Ok(Some((
                parse_key::<R>(&key)?,
                decoded::<R>(snapshot, &key, value)?,
            )))
        };
        Ok(Box::new(std::iter::from_fn(move || next().transpose())))
    }
}

/// Consumes the next item if it is a wanted row or a fault.
fn next_if<T>(
    rows: &mut Peekable<impl Iterator<Item = Result<T, StorageFault>>>,
    is_wanted: impl FnOnce(&T) -> bool,
) -> Result<Option<T>, StorageFault> {
    rows.next_if(|row| row.as_ref().map_or(true, is_wanted))
        .transpose()
}
