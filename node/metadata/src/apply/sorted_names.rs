//! Fills and maintains the index of a large directory by name, which [`crate::key_listing`] reads.
//!
//! Invariants:
//! - Every row of an index equals an entry of its directory. A complete index has a row for every entry.
//! - An index is maintained from its first step on, so changes behind the cursor are not missed. It lasts as long as its directory.

use bytes::Bytes;
use quorumfs_proto::{FileKind, InodeNumber, OperationResult};

use super::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::limits::{SORTED_PER_STEP, UNSORTED_ENTRIES_MAX};
use crate::overlay::{Cell, KeyRange, parse_key};
use crate::tables::{
    DirentRecord, Dirents, Inodes, Rows as _, SortedDirectories, SortedNames, Table, decode, key_segment,
};

impl RowWriter {
    /// Applies [`quorumfs_proto::Operation::SortNames`].
    pub(super) fn sort_names(&mut self, directory: InodeNumber) -> Result<OperationResult, Failure> {
        let is_large = self.get::<Inodes>(&directory)?.is_some_and(|record| {
            record.attributes.kind == FileKind::Directory
                && record.attributes.size > UNSORTED_ENTRIES_MAX as u64
        });
        let entries = KeyRange::prefix(&directory.0.to_be_bytes());
        let remaining = match self.summary.sorted_directories.get(&directory) {
            Some(Some(cursor)) => entries.after(cursor),
            None if is_large => entries,
            _ => return Ok(OperationResult::Done),
        };
        let rows = self.collect::<Dirents>(remaining, SORTED_PER_STEP)?;
        for (key, entry) in &rows {
            self.put::<SortedNames>(&(directory, key_segment(&key.name, entry.kind)), entry);
        }
        let last = rows.last().filter(|_| rows.len() == SORTED_PER_STEP);
        let cursor = last.map(|(key, _)| Bytes::copy_from_slice(&Dirents::key(key)));
        self.put::<SortedDirectories>(&directory, &cursor);
        self.summary.sorted_directories.insert(directory, cursor);
        Ok(OperationResult::Done)
    }

    /// Updates the indexes before a row of `dirents` or `inodes` gets the value `cell`.
    pub(super) fn keep_sorted(&mut self, table: Table, key: &[u8], cell: &Cell) -> Result<(), StorageFault> {
        let owner = key
            .first_chunk()
            .map(|inode| InodeNumber(u64::from_be_bytes(*inode)));
        let Some(directory) = owner.filter(|inode| self.summary.sorted_directories.contains_key(inode))
        else {
            return Ok(());
        };
        if table == Table::Dirents {
            let key = parse_key::<Dirents>(key)?;
            if let Some(old) = self.get::<Dirents>(&key)? {
                self.remove::<SortedNames>(&(directory, key_segment(&key.name, old.kind)));
            }
            if let Some(value) = cell {
                let new: DirentRecord = decode(value)?;
                self.put::<SortedNames>(&(directory, key_segment(&key.name, new.kind)), &new);
            }
        } else if cell.is_none() {
            // Only an empty directory is freed, so its index has no rows left.
            self.remove::<SortedDirectories>(&directory);
            self.summary.sorted_directories.remove(&directory);
        }
        Ok(())
    }
}
