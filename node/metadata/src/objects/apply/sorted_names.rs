//! Fills and maintains the index of a large directory by name, which [`crate::objects::key_listing`] reads.
//!
//! Invariants:
//! - Every row of an index equals an entry of its directory. A complete index has a row for every entry.
//! - An index is maintained from its first step on, so changes behind the cursor are not missed. It lasts as
//!   long as its directory.
//! - A summary in an index is current. It saves a listing two random reads per key, which miss the cache in a
//!   large directory.
//! - Only the name that was indexed last has the summary of a file, so a write updates one row however many
//!   hard links there are.
//!
//! A listing sorts a directory of up to 4,096 entries in memory. For a larger one, the gateway repeats
//! `SortNames`, which copies 512 entries each time. Listings read only a complete index, and any later
//! listing continues an interrupted fill.

use bytes::Bytes;
use quorumfs_proto::{FileKind, InodeNumber, Name, OperationResult};

use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::limits::{SORTED_PER_STEP, UNSORTED_ENTRIES_MAX};
use crate::store::overlay::{Cell, KeyRange, parse_key};
use crate::tables::{
    DirentRecord, Dirents, Inodes, Key as _, SortedDirectories, SortedEntry, SortedNames, SummarizedFiles,
    Table, decode, key_segment, owner,
};

impl RowWriter {
    /// Applies [`quorumfs_proto::Operation::SortNames`].
    pub(crate) fn sort_names(&mut self, directory: InodeNumber) -> Result<OperationResult, Failure> {
        let is_large = self.get::<Inodes>(&directory)?.is_some_and(|record| {
            record.attributes.kind == FileKind::Directory
                && record.attributes.size > UNSORTED_ENTRIES_MAX as u64
        });
        let entries = KeyRange::prefix(&directory);
        let remaining = match self.summary.objects.sorted_directories.get(&directory) {
            Some(Some(cursor)) => entries.after(&cursor[..]),
            None if is_large => entries,
            _ => return Ok(OperationResult::Done),
        };
        let rows = self.collect::<Dirents>(remaining, SORTED_PER_STEP)?;
        for (key, entry) in &rows {
            self.add_sorted(directory, &key.name, entry)?;
        }
        let cursor = match rows.last() {
            Some((key, _)) if rows.len() == SORTED_PER_STEP => Some(Bytes::from(key.to_key())),
            _ => None,
        };
        self.put::<SortedDirectories>(&directory, &cursor);
        self.objects_mut().sorted_directories.insert(directory, cursor);
        Ok(OperationResult::Done)
    }

    /// Updates the indexes before a row of `dirents` or `inodes` gets the value `cell`.
    pub(crate) fn keep_sorted(&mut self, table: Table, key: &[u8], cell: &Cell) -> Result<(), StorageFault> {
        let Some(directory) =
            owner(key).filter(|inode| self.summary.objects.sorted_directories.contains_key(inode))
        else {
            return Ok(());
        };
        if table == Table::Dirents {
            let key = parse_key::<Dirents>(key)?;
            if let Some(old) = self.get::<Dirents>(&key)? {
                let row = (directory, key_segment(&key.name, old.kind));
                self.remove::<SortedNames>(&row);
                if self.get::<SummarizedFiles>(&old.inode)? == Some(row) {
                    self.remove::<SummarizedFiles>(&old.inode);
                }
            }
            if let Some(value) = cell {
                self.add_sorted(directory, &key.name, &decode(value)?)?;
            }
        } else if cell.is_none() {
            // Only an empty directory is freed, so its index has no rows left.
            self.remove::<SortedDirectories>(&directory);
            self.objects_mut().sorted_directories.remove(&directory);
        }
        Ok(())
    }

    /// Updates the summary of a file after a row of `inodes` or `xattrs` has changed.
    pub(crate) fn keep_summarized(&mut self, key: &[u8]) -> Result<(), StorageFault> {
        if !self.summary.objects.sorted_directories.is_empty()
            && let Some(inode) = owner(key)
            && let Some(row) = self.get::<SummarizedFiles>(&inode)?
        {
            self.put::<SortedNames>(&row, &self.summarized(inode)?);
        }
        Ok(())
    }

    fn add_sorted(
        &mut self,
        directory: InodeNumber,
        name: &Name,
        entry: &DirentRecord,
    ) -> Result<(), StorageFault> {
        let row = (directory, key_segment(name, entry.kind));
        let mut sorted = SortedEntry::new(entry.inode, entry.kind);
        if entry.kind == FileKind::File {
            if let Some(previous) = self.get::<SummarizedFiles>(&entry.inode)? {
                self.put::<SortedNames>(&previous, &sorted);
            }
            self.put::<SummarizedFiles>(&entry.inode, &row);
            sorted = self.summarized(entry.inode)?;
        }
        self.put::<SortedNames>(&row, &sorted);
        Ok(())
    }

    fn summarized(&self, file: InodeNumber) -> Result<SortedEntry, StorageFault> {
        let mut entry = SortedEntry::new(file, FileKind::File);
        // A command writes the entry of a new file before its inode.
        if let Some(record) = self.get::<Inodes>(&file)? {
            let object = Failure::split(self.object(record.reply()))?;
            entry.summary = object.ok().map(|object| object.summary());
        }
        Ok(entry)
    }
}
