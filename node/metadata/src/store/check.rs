//! Scrubs the database in bounded steps, to find corruption before a query runs into it.

use std::ops::Bound;

use quorumfs_proto::codec::DecodeError;

use super::MetadataStore;
use super::overlay::Base;
use super::raft_snapshot::has_valid_checksum;
use crate::fault::StorageFault;
use crate::tables::Table;

/// The position of a check. Rows before it may change meanwhile; a changed row is written with a new
/// checksum.
#[derive(Clone, Debug)]
pub struct CheckCursor {
    table: usize,
    after: Vec<u8>,
}

/// The result of one step of a check.
#[derive(Clone, Debug, Default)]
pub struct Checked {
    /// Number of intact rows.
    pub rows: u64,
    /// Bytes of these rows.
    pub bytes: u64,
    /// Where the next step starts; `None` if the check is complete.
    pub next: Option<CheckCursor>,
}

impl MetadataStore {
    /// Verifies about `bytes_max` bytes of rows, starting at `from` or at the beginning. The last step also
    /// verifies redb's internal pages. Corruption raises the corruption signal, as for any reader. Blocks on
    /// disk I/O.
    ///
    /// # Errors
    /// The first [`StorageFault`] encountered.
    pub fn check(&self, from: Option<CheckCursor>, bytes_max: u64) -> Result<Checked, StorageFault> {
        let checked = self.base().visit(from, bytes_max, |_, _, _| {})?;
        if checked.next.is_none() {
            self.commit_nothing()?;
        }
        Ok(checked)
    }
}

impl Base {
    /// Verifies about `bytes_max` bytes of rows, and passes the table, key and value of each to `visit`.
    pub(super) fn visit(
        &self,
        from: Option<CheckCursor>,
        bytes_max: u64,
        mut visit: impl FnMut(Table, &[u8], &[u8]),
    ) -> Result<Checked, StorageFault> {
        let (first, mut after) = from.map_or((0, None), |cursor| (cursor.table, Some(cursor.after)));
        let mut checked = Checked::default();
        for (at, table) in Table::ALL.iter().enumerate().skip(first) {
            self.database().guarded(|| {
                let begin = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                let rows = self.table(*table).range_owned((begin, Bound::Unbounded))?;
                for row in rows {
                    let (key, value) = row?;
                    if !has_valid_checksum(value.value()) {
                        return Err(DecodeError::Checksum { what: "a row" }.into());
                    }
                    visit(*table, key.value(), value.value());
                    checked.rows += 1;
                    checked.bytes += (key.value().len() + value.value().len()) as u64;
                    if checked.bytes >= bytes_max {
                        checked.next = Some(CheckCursor {
                            table: at,
                            after: key.value().to_vec(),
                        });
                        break;
                    }
                }
                Ok(())
            })?;
            if checked.next.is_some() {
                return Ok(checked);
            }
            after = None;
        }
        Ok(checked)
    }
}
