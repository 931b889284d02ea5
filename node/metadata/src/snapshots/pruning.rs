//! Finds history entries that no snapshot needs.
//!
//! Deleting a snapshot removes only its own row. The leader then scans the history and proposes bounded lists
//! of rows to prune. `apply` checks each row again with the same function, so a crash leaves no partial
//! state.

use bytes::Bytes;
use quorumfs_proto::snapshot::SnapshotId;

use super::past::RowHistory;
use super::tables::HistoryKey;
use crate::fault::StorageFault;
use crate::simulation::step_limit;
use crate::store::overlay::KeyRange;
use crate::tables::{ExtentRecord, Table, decode};
use crate::view::View;

/// The number of entries after which a search stops: roughly ten milliseconds of work.
const SEARCHED_ENTRIES_MAX: usize = if cfg!(test) { 7 } else { 16 << 10 };
/// The number of entries after which no more rows are added to a command: a few milliseconds in `apply`.
const PRUNED_ENTRIES_MAX: usize = if cfg!(test) { 3 } else { 512 };

/// The result of one search for garbage.
#[derive(Clone, Debug, Default)]
pub struct Garbage {
    /// The rows that have unneeded entries, for [`crate::LogBody::PruneHistory`].
    pub rows: Vec<Bytes>,
    /// Where the next search begins; `None` after the last row.
    pub goes_on_at: Option<Bytes>,
    /// The fraction of the searched entries that belong to rows without garbage. The next pass will read them
    /// again.
    pub needed_part: f64,
}

impl RowHistory {
    /// Returns the entries that can be removed without changing any snapshot.
    pub(crate) fn garbage(&self, view: &View) -> Result<Vec<&(SnapshotId, Option<Bytes>)>, StorageFault> {
        let mut garbage = Vec::new();
        // Go from newest to oldest. Once an entry is removed, snapshots read the next remaining entry or the
        // live row instead.
        let mut later: Option<&Option<Bytes>> = None;
        for (at, entry) in self.entries.iter().enumerate().rev() {
            let after = at
                .checked_sub(1)
                .map_or(SnapshotId(0), |before| self.entries[before].0);
            let shows = |value: &Option<Bytes>| {
                let newest = view.newest_showing(self.table, &self.row, value.as_deref(), after, entry.0);
                newest.map(|newest| newest.is_some())
            };
            if view.summary.newest_between(after, entry.0).is_none() {
                garbage.push(entry);
                continue;
            }
            let hides_later = || match later {
                Some(later) => shows(later),
                None => shows(&view.layers.encoded(self.table, &self.row)?),
            };
            match shows(&entry.1)? || hides_later()? {
                true => later = Some(&entry.1),
                false => garbage.push(entry),
            }
        }
        Ok(garbage)
    }
}

/// Returns the extent in a history entry, if it references a chunk. Snapshots do not retain reserved space.
pub(crate) fn kept_extent(table: Table, value: Option<&[u8]>) -> Result<Option<ExtentRecord>, StorageFault> {
    if table != Table::Extents {
        return Ok(None);
    }
    let extent = value.map(decode::<ExtentRecord>);
    Ok(extent.transpose()?.filter(|extent| !extent.is_reserved()))
}

impl View {
    /// Searches a bounded part of the history. Pass an empty `from` to start at the beginning.
    pub fn garbage(&self, from: &[u8]) -> Result<Garbage, StorageFault> {
        let mut found = Garbage::default();
        let mut searched = 0;
        let mut pruned = 0;
        for history in self.histories(KeyRange::ALL.starting_at(from))? {
            let history = history?;
            let beginning = || Bytes::from(HistoryKey::beginning(history.table, &history.row));
            if searched >= step_limit(SEARCHED_ENTRIES_MAX, 32)
                || pruned >= step_limit(PRUNED_ENTRIES_MAX, 16)
            {
                found.goes_on_at = Some(beginning());
                break;
            }
            searched += history.entries.len();
            if !history.garbage(self)?.is_empty() {
                pruned += history.entries.len();
                found.rows.push(beginning());
            }
        }
        found.needed_part = (searched - pruned) as f64 / searched.max(1) as f64;
        Ok(found)
    }

    /// Returns about how many entries the history has.
    pub fn history_rows(&self) -> Result<u64, StorageFault> {
        self.layers.estimated_rows(Table::History)
    }

    /// Returns how many snapshots were ever deleted.
    pub fn snapshots_deleted(&self) -> usize {
        self.summary.snapshots.last_id().0 as usize - self.summary.snapshots.count()
    }
}
