//! Copy-on-write for snapshots: saves the old value of a row on its first change after a snapshot. See
//! [`crate::snapshots::past`].
//!
//! History entries are written like any other row, so a rollback undoes them too.
//!
//! Access times, most quota recounts and the rows of newer inodes are not saved. While a confined token can
//! see a snapshot, recounts do save the rows that they change. A deleted file is freed as usual, which moves
//! its rows to the history.

use quorumfs_proto::snapshot::SnapshotId;

use crate::apply::writer::{KeptFor, RowWriter};
use crate::fault::StorageFault;
use crate::snapshots::past::knows_owner;
use crate::snapshots::pruning::kept_extent;
use crate::snapshots::tables::{History, HistoryKey};
use crate::store::overlay::Cell;
use crate::tables::{RowKey, Table};

impl RowWriter {
    /// Writes the entry of the history that is needed before a row gets the value `new`, if any.
    pub(crate) fn save_for_snapshots(
        &mut self,
        table: Table,
        row: &RowKey,
        new: &Cell,
    ) -> Result<(), StorageFault> {
        let newest = self.summary.snapshots.by_id.get_max().map(|(_, newest)| newest);
        let newest = match self.kept_for {
            KeptFor::Before(index) if newest.is_some_and(|newest| newest.index >= index) => {
                self.snapshots().rev().find(|snapshot| snapshot.index < index)
            }
            KeptFor::All | KeptFor::Before(_) => newest,
            KeptFor::None => None,
        };
        let Some(snapshot) = newest.filter(|snapshot| knows_owner(snapshot, row)) else {
            return Ok(());
        };
        let before = self.layers.encoded(table, row)?;
        let showing = |value| self.newest_showing(table, row, value, SnapshotId(0), snapshot.id);
        let mut until = showing(before.as_deref())?.map(|snapshot| snapshot.id);
        if until != Some(snapshot.id) {
            until = until.max(showing(new.as_deref())?.map(|snapshot| snapshot.id));
        }
        let Some(until) = until else {
            return Ok(());
        };
        let key = HistoryKey {
            table,
            row: row.clone(),
            until,
        };
        // The entry of a later snapshot also serves this one, even if the later snapshot was deleted. Usually
        // there is no later snapshot, and a point lookup is cheaper than a scan.
        let is_saved = match until == self.summary.snapshots.last_id() {
            true => self.contains::<History>(&key)?,
            false => self.saved(&key)?.is_some(),
        };
        if !is_saved {
            self.saved_extents.extend(kept_extent(table, before.as_deref())?);
            self.put::<History>(&key, &before);
        }
        Ok(())
    }
}
