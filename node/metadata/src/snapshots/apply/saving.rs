//! Copy-on-write for snapshots: saves the old value of a row on its first change after a snapshot. See [`crate::snapshots::past`].
//!
//! History entries are written like any other row, so a rollback undoes them too.
//!
//! Access times, most quota recounts and the rows of newer inodes are not saved. While a confined token can see a snapshot, recounts
//! do save the rows that they change. A deleted file is freed as usual, which moves its rows to the history.

use quorumfs_proto::snapshot::SnapshotId;

use crate::fault::StorageFault;
use crate::snapshots::past::Moment;
use crate::snapshots::pruning::kept_extent;
use crate::snapshots::tables::{History, HistoryKey};
use crate::store::overlay::{Cell, Layers};
use crate::store::summary::Summary;
use crate::tables::{ExtentRecord, RowKey, RowOf, Table};

/// The snapshots that must not see a change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum KeptFor {
    #[default]
    All,
    /// Only snapshots older than this log index, at which the inode lost its last name. Newer snapshots must not retain its data.
    Before(u64),
    /// No snapshot. Used for access times and most quota recounts, since otherwise one `grep -r` would copy every inode.
    None,
}

/// The copy-on-write state of the log entry that is being applied.
#[derive(Default)]
pub(crate) struct Saving {
    pub(crate) kept_for: KeptFor,
    /// The extents that were saved: each is one more reference to its chunk.
    pub(crate) extents: Vec<ExtentRecord>,
    /// A fault from reading a row. Row writes cannot return errors, so it is reported at the end of the entry.
    pub(crate) fault: Option<StorageFault>,
}

impl Saving {
    /// Returns the entry of the history that must be written before a row gets the value `new`, if any.
    pub(crate) fn entry_for(
        &mut self,
        layers: &Layers,
        summary: &Summary,
        row: (Table, &RowKey),
        new: &Cell,
    ) -> Option<RowOf<History>> {
        self.find_entry(layers, summary, row, new)
            .unwrap_or_else(|fault| {
                self.fault = Some(fault);
                None
            })
    }

    fn find_entry(
        &mut self,
        layers: &Layers,
        summary: &Summary,
        (table, row): (Table, &RowKey),
        new: &Cell,
    ) -> Result<Option<RowOf<History>>, StorageFault> {
        let newest = summary.snapshots.get_max().map(|(_, newest)| newest);
        let newest = match self.kept_for {
            KeptFor::Before(index) if newest.is_some_and(|newest| newest.index >= index) => summary
                .snapshots
                .values()
                .rev()
                .find(|snapshot| snapshot.index < index),
            KeptFor::All | KeptFor::Before(_) => newest,
            KeptFor::None => None,
        };
        let Some(moment) = newest.map(Moment::of).filter(|moment| moment.knows_owner(row)) else {
            return Ok(None);
        };
        let before = layers.encoded(table, row)?;
        let showing = |value| layers.newest_showing(summary, (table, row), value, SnapshotId(0), moment.id);
        let mut until = showing(before.as_deref())?.map(|snapshot| snapshot.id);
        if until != Some(moment.id) {
            until = until.max(showing(new.as_deref())?.map(|snapshot| snapshot.id));
        }
        let Some(until) = until else {
            return Ok(None);
        };
        let key = HistoryKey {
            table,
            row: row.clone(),
            until,
        };
        // The entry of a later snapshot also serves this one, even if the later snapshot was deleted. Usually there is no later
        // snapshot, and a point lookup is cheaper than a scan.
        let is_saved = match until == summary.snapshot_counter.last {
            true => layers.contains::<History>(&key)?,
            false => layers.saved(&key)?.is_some(),
        };
        if is_saved {
            return Ok(None);
        }
        self.extents.extend(kept_extent(table, before.as_deref())?);
        Ok(Some((key, before)))
    }
}
