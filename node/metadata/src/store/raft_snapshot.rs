//! Raft snapshots: exports the durable state as a sequence of rows, and loads such a sequence into a new
//! database.
//!
//! A snapshot contains all rows sorted by table and key, including `meta` with the log position. Rows are
//! copied byte for byte.
//!
//! The receiver writes into a file with the suffix `.install-N`, and rejects unknown tables, corrupt values
//! and rows out of order. It aborts if the free space falls below
//! `1.5 * row bytes received - file size`, plus a margin of 1 to 4 MiB. The task that applies entries
//! installs the file while no flush is running: it makes the file durable and renames it into place. A file
//! that was not installed is removed at the next start.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use quorumfs_blocks::disk::reserve::FLUSH_MARGIN_BYTES;
use quorumfs_blocks::disk::within_quota;
use quorumfs_proto::codec::DecodeError;
use quorumfs_proto::crc::crc32c;

use super::database::Database;
use super::files::{TemporaryFile, require_space, sync_directory_of, sync_file};
use super::overlay::Base;
use super::room::LAST_BYTES;
use super::{MetadataStore, StoreState};
use crate::fault::StorageFault;
use crate::tables::{Position, Table};
use crate::view::View;

impl MetadataStore {
    /// Begins a stable read of the durable state; applies and flushes continue meanwhile.
    pub fn snapshot(&self) -> RaftSnapshot {
        let state = self.state.lock();
        RaftSnapshot {
            base: state.view.layers.base.clone(),
            position: state.durable_position.clone(),
        }
    }

    /// Begins to receive a Raft snapshot into a new file beside the database.
    pub fn begin_install(&self) -> Result<Installation, StorageFault> {
        let file = self.temporary_file();
        // Corruption in that file does not concern this state until it is installed.
        let database = Database::create(&file.0, self.options.cache_bytes)?;
        let installation = Installation {
            transaction: database.begin_durable()?,
            database,
            file,
            bytes: 0,
        };
        installation.check_space()?;
        Ok(installation)
    }

    /// Replaces the state with a received snapshot. The caller must be the one that applies entries, and must
    /// have no batch open. Waits for a running flush, drops the overlays, and durably renames the new file
    /// over the old one, which needs no free space. Existing views keep the old state.
    pub fn install(&self, received: Received) -> Result<Position, StorageFault> {
        let mut shrinking = self.flushing.lock();
        shrinking.forget_file();
        let Received {
            state: mut next,
            file,
        } = received;
        within_quota(|| std::fs::rename(&file.0, &self.path))
            .map_err(StorageFault::io("put the snapshot in place"))?;
        sync_directory_of(&self.path)?;
        let position = next.durable_position.clone();
        self.adopt_corruption_of(next.view.layers.base.database());
        let replaced = {
            let mut state = self.state.lock();
            next.freezes = state.freezes + 1;
            next.view.summary.named_change.generation = state.view.summary.named_change.generation + 1;
            std::mem::replace(&mut *state, next)
        };
        drop(replaced);
        Ok(position)
    }
}

/// A row of any table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The table's number.
    pub table: u8,
    /// The key as stored in the table.
    pub key: Bytes,
    /// The value with its checksum.
    pub value: Bytes,
}

/// A durable state of the database, which stays readable until this value is dropped.
pub struct RaftSnapshot {
    base: Arc<Base>,
    position: Position,
}

impl RaftSnapshot {
    /// Returns the log position of the snapshot.
    pub fn position(&self) -> &Position {
        &self.position
    }

    /// Returns the number of rows, without reading them.
    pub fn row_count(&self) -> Result<u64, StorageFault> {
        self.base.row_count()
    }

    /// Returns all rows, sorted by table and key, up to the first corrupt one.
    pub fn rows(&self) -> impl Iterator<Item = Result<Row, StorageFault>> + Send + '_ {
        Table::ALL.into_iter().flat_map(|table| {
            let database = self.base.database();
            let (mut rows, failed) = match database.guarded(|| Ok(self.base.table(table).range_owned(..)?)) {
                Ok(rows) => (Some(rows), None),
                Err(fault) => (None, Some(Err(fault))),
            };
            let rows = std::iter::from_fn(move || {
                let row = database.guarded(|| {
                    let row = rows.as_mut().and_then(Iterator::next).transpose()?;
                    row.map(|(key, value)| copy_row(table, key.value(), value.value()))
                        .transpose()
                });
                if row.is_err() {
                    rows = None;
                }
                row.transpose()
            });
            rows.chain(failed)
        })
    }
}

fn copy_row(table: Table, key: &[u8], value: &[u8]) -> Result<Row, StorageFault> {
    if !has_valid_checksum(value) {
        return Err(DecodeError::Checksum { what: "a row" }.into());
    }
    Ok(Row {
        table: table.number(),
        key: Bytes::copy_from_slice(key),
        value: Bytes::copy_from_slice(value),
    })
}

/// A snapshot that is being received into a file of its own. The file is removed on drop unless it is
/// installed.
pub struct Installation {
    /// Declared before the database: an open transaction must not outlive it.
    transaction: redb::WriteTransaction,
    database: Database,
    file: TemporaryFile,
    /// Bytes of the rows received so far.
    bytes: u64,
}

/// A completely received snapshot in its own durable file. The file is removed on drop unless it is
/// installed.
pub struct Received {
    state: StoreState,
    file: TemporaryFile,
}

impl Received {
    /// Returns a view of the state after installation.
    pub fn view(&self) -> View {
        self.state.view.clone()
    }
}

impl Installation {
    /// Adds rows that follow those added before.
    ///
    /// # Errors
    /// [`StorageFault::BadSnapshot`] for rows that are corrupt, out of order or of an unknown table.
    pub fn add(&mut self, rows: &[Row]) -> Result<(), StorageFault> {
        self.bytes += rows
            .iter()
            .map(|row| (row.key.len() + row.value.len()) as u64)
            .sum::<u64>();
        self.check_space()?;
        self.database.guarded(|| add_rows(&self.transaction, rows))
    }

    /// Makes the file durable and checks that it contains a valid state. A failure, even a full disk, affects
    /// only this snapshot.
    pub fn finish(self) -> Result<Received, StorageFault> {
        self.check_space()?;
        let database = self.database;
        let transaction = self.transaction;
        database.guarded(|| Ok(transaction.commit()?))?;
        sync_file(&self.file.0)?;
        Ok(Received {
            state: StoreState::open(Arc::new(database))?,
            file: self.file,
        })
    }

    /// Fails before the snapshot uses up the disk space that the log and flushes need.
    fn check_space(&self) -> Result<(), StorageFault> {
        let written_bytes = std::fs::metadata(&self.file.0)
            .map_err(StorageFault::io("get the size of a snapshot's file"))?
            .len();
        // A small snapshot may use the margin: it is what frees a node that deletions could no longer reach.
        let margin_bytes = FLUSH_MARGIN_BYTES.min(2 * LAST_BYTES + self.bytes);
        // Pages are two thirds full; the bytes already in the file are not needed again.
        let needed_bytes = (self.bytes * 3 / 2).saturating_sub(written_bytes) + margin_bytes;
        require_space(&self.file.0, self.bytes, needed_bytes)
    }
}

fn add_rows(transaction: &redb::WriteTransaction, rows: &[Row]) -> Result<(), StorageFault> {
    for of_one_table in rows.chunk_by(|one, next| one.table == next.table) {
        let number = of_one_table[0].table;
        let table = Table::from_number(number).ok_or_else(|| StorageFault::BadSnapshot {
            reason: format!("table {number} is unknown; upgrade QuorumFS"),
        })?;
        let mut into = transaction.open_table(table.definition())?;
        let mut end = into.upper_bound_mut(Bound::<&[u8]>::Unbounded)?;
        for row in of_one_table {
            if !has_valid_checksum(&row.value) {
                return Err(StorageFault::BadSnapshot {
                    reason: format!("a row of {table:?} is corrupt"),
                });
            }
            end.insert_before(&row.key[..], &row.value[..])
                .map_err(|error| match error {
                    redb::CursorError::UnorderedKey => StorageFault::BadSnapshot {
                        reason: format!("rows of {table:?} are out of order"),
                    },
                    other => other.into(),
                })?;
        }
        end.close()?;
    }
    Ok(())
}

pub(super) fn has_valid_checksum(value: &[u8]) -> bool {
    value
        .split_last_chunk::<4>()
        .is_some_and(|(body, crc)| crc32c(body) == u32::from_le_bytes(*crc))
}
