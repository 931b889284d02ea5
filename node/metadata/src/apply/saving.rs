//! What a change of a row keeps for the snapshots: its value before, once. See [`crate::past`].
//!
//! The entry is written like any row, so a rollback takes it back too.

use crate::fault::StorageFault;
use crate::overlay::{Cell, Layers};
use crate::past::Moment;
use crate::pruning::kept_extent;
use crate::summary::Summary;
use crate::tables::{ExtentRecord, History, HistoryKey, RowKey, RowOf, Table};

/// The snapshots that must not see a change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum KeptFor {
    #[default]
    All,
    /// Those before this entry of the log, with which the inode lost its last name. Later ones must not keep its content.
    Before(u64),
    /// Times of access and counts for quotas: else one `grep -r` would copy every inode.
    None,
}

/// The state of saving during one entry of the log.
#[derive(Default)]
pub(super) struct Saving {
    pub(super) kept_for: KeptFor,
    /// The extents that were saved: each is one more reference to its chunk.
    pub(super) extents: Vec<ExtentRecord>,
    /// Why a row could not be read. Writing a row does not fail; the entry as a whole does.
    pub(super) fault: Option<StorageFault>,
}

impl Saving {
    /// Returns the entry of the history that must be written before a row gets the value `new`, if any.
    pub(super) fn entry_for(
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
        if !moment.shows(table, row, before.as_deref())? && !moment.shows(table, row, new.as_deref())? {
            return Ok(None);
        }
        let key = HistoryKey {
            table,
            row: row.clone(),
            until: moment.id,
        };
        // The entry of a later snapshot serves this one too, even if that is deleted. Mostly there was none, and a look for one key
        // is cheaper than a scan.
        let is_saved = match moment.id == summary.snapshot_counter.last {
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
