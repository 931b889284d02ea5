//! Tracks the hard links that cross a boundary, because they are older than it or were restored. It begins at
//! [`level::IDENTITIES`].
//!
//! A file records one boundary, which is charged for it. Its names within other boundaries are *foreign*.
//! Scopes need to know them: a confined session reaches a file that has any name inside, and changes it only
//! if all are.
//!
//! Invariants:
//! - Each foreign name has a row in [`ForeignNames`], unless a recount has yet to visit it.
//! - A file's [`HiddenRow::Links`] counts those rows by boundary. Snapshots preserve it.
//! - Not all names of a file are foreign.

use std::collections::BTreeSet;

use quorumfs_proto::{FileKind, InodeNumber, codec, level};

use super::ledger::{move_charge, quota_within};
use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::fault::Failure;
use crate::quotas::queries::NameCounts;
use crate::quotas::tables::ForeignNames;
use crate::store::overlay::KeyRange;
use crate::tables::{DirentKey, DirentRecord, Dirents, HiddenRow, Rows as _, Xattrs};

/// Remembers a name that is about to be added or removed.
pub(crate) fn note_name(transaction: &mut Transaction, key: &DirentKey, entry: DirentRecord) {
    if transaction.writer.summary.feature_level >= level::IDENTITIES && entry.kind != FileKind::Directory {
        transaction.charges.file_names.push((entry.inode, key.clone()));
    }
}

/// Records the names that the mutation has changed, now that the link counts are final.
pub(crate) fn track_names(transaction: &mut Transaction) -> Result<(), Failure> {
    let mut files = BTreeSet::new();
    for (file, key) in std::mem::take(&mut transaction.charges.file_names) {
        let Some(loaded) = transaction
            .inodes
            .get(&file)
            .filter(|loaded| loaded.charge.is_hard_linked)
        else {
            continue;
        };
        let exists = transaction
            .writer
            .get::<Dirents>(&key)?
            .is_some_and(|entry| entry.inode == file);
        let boundary = exists
            .then(|| quota_within(transaction, key.directory))
            .transpose()?;
        let foreign = boundary.filter(|boundary| *boundary != loaded.record.quota_directory);
        transaction.writer.set_foreign(file, key, foreign)?;
        files.insert(file);
    }
    files
        .into_iter()
        .try_for_each(|file| follow_names(transaction, file).map(drop))
}

/// Whether rows that a recount has yet to visit may still give `directory` as the boundary of names that have
/// left it. They would enter a scope with it. A directory that never had entries is still at its first
/// version.
pub(crate) fn may_have_stale_names(
    transaction: &mut Transaction,
    directory: InodeNumber,
) -> Result<bool, Failure> {
    let summary = &transaction.writer.summary;
    Ok(summary.feature_level >= level::IDENTITIES
        && summary.quotas.is_counting
        && transaction.inode(directory)?.attributes.content_version > 1)
}

/// Moves a file whose names are all foreign to the boundary of one of them. Returns the number of names that
/// this has read.
pub(super) fn follow_names(transaction: &mut Transaction, file: InodeNumber) -> Result<u32, Failure> {
    let mut counts = transaction.writer.foreign_names(None, file)?;
    let links = transaction
        .peek(file)?
        .map_or(0, |record| record.attributes.links);
    let are_all_foreign = counts.values().sum::<u32>() == links;
    let chosen = match counts.pop_last() {
        Some((chosen, _)) if are_all_foreign => chosen,
        _ => return Ok(0),
    };
    let names = KeyRange::prefix(&[ForeignNames::PREFIX, &file.0.to_be_bytes()].concat());
    for (key, boundary) in transaction
        .writer
        .collect::<ForeignNames>(names, links as usize)?
    {
        if boundary == chosen {
            transaction.writer.remove::<ForeignNames>(&key);
        }
    }
    transaction.writer.put_name_counts(file, &counts);
    // The boundary may have ended since the name was visited.
    let is_charged = |at| transaction.writer.summary.quotas.records.contains_key(&at);
    let towards = transaction.writer.find_boundary(None, chosen, is_charged)?;
    move_charge(transaction, file, towards)?;
    Ok(links)
}

impl RowWriter {
    /// Records the boundary of a name of `file`; `None` if the name is gone or not foreign. Returns whether
    /// this is a change.
    pub(super) fn set_foreign(
        &mut self,
        file: InodeNumber,
        name: DirentKey,
        boundary: Option<InodeNumber>,
    ) -> Result<bool, Failure> {
        let key = (file, name);
        let before = self.get::<ForeignNames>(&key)?;
        if before == boundary {
            return Ok(false);
        }
        let mut counts = self.foreign_names(None, file)?;
        if let Some(count) = before.and_then(|before| counts.get_mut(&before)) {
            *count -= 1;
        }
        match boundary {
            Some(boundary) => {
                *counts.entry(boundary).or_default() += 1;
                self.put::<ForeignNames>(&key, &boundary);
            }
            None => self.remove::<ForeignNames>(&key),
        }
        counts.retain(|_, count| *count > 0);
        self.put_name_counts(file, &counts);
        Ok(true)
    }

    fn put_name_counts(&mut self, file: InodeNumber, counts: &NameCounts) {
        let key = HiddenRow::Links.key(file);
        if counts.is_empty() {
            self.remove::<Xattrs>(&key);
        } else {
            self.put::<Xattrs>(&key, &codec::encode(counts));
        }
    }
}
