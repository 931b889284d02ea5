//! Excludes directories from snapshots. [`crate::snapshots::presence`] explains how snapshots treat the
//! *exclusion marks* that are set here.
//!
//! An inode that is created in an excluded directory, or moves into one, is marked with the innermost
//! exclusion. Existing trees are marked in the background. Ending an exclusion changes only its own record,
//! which ends the effect of all its marks.
//!
//! Invariant: while an exclusion is in force, all names of an inode with its mark are below its directory. A
//! missing mark only costs space, but a wrong one would lose data. A file is therefore left unmarked if it
//! may have a name elsewhere, and a non-empty directory cannot be moved out.

use quorumfs_proto::omission::OMISSIONS_MAX;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{FileKind, FsError, InodeNumber};

use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::omissions::index::OmissionIndex;
use crate::omissions::tables::{Omissions, WalkKind, Walks};
use crate::snapshots::presence::ancestors;
use crate::tables::{
    DirentKey, Dirents, InodeRecord, Inodes, OPEN_END, OmissionKey, OmissionRecord, SnapshotSet, WalkRecord,
};

impl RowWriter {
    /// Excludes a directory. Repeating this marks the files that had several names during the previous walk.
    pub(crate) fn exclude(&mut self, directory: InodeNumber) -> Result<(), Failure> {
        if directory == InodeNumber::ROOT || directory.is_past() {
            return Err(FsError::InvalidArgument.into());
        }
        let record = self
            .get::<Inodes>(&directory)?
            .filter(|record| record.attributes.links > 0);
        let attributes = record.ok_or(FsError::NotFound)?.attributes;
        if attributes.kind != FileKind::Directory {
            return Err(FsError::NotDirectory.into());
        }
        if self.summary.omissions.exclusion_of(directory, OPEN_END).is_none() {
            self.require_room_for_omissions(1)?;
            let next = SnapshotId(self.summary.snapshots.last_id().0 + 1);
            let record = OmissionRecord {
                name: None,
                snapshots: SnapshotSet(vec![(next, OPEN_END)]),
                time: self.now,
            };
            self.put_omission(
                OmissionKey {
                    directory,
                    index: self.index,
                },
                record,
            );
        }
        if attributes.size > 0 {
            self.begin_marking(directory);
        }
        Ok(())
    }

    pub(crate) fn include(&mut self, directory: InodeNumber) -> Result<(), FsError> {
        if !self.end_exclusion(directory) {
            return Err(FsError::NoAttribute);
        }
        self.note_change();
        if self.summary.omissions.has_exclusions() {
            // An enclosing exclusion may take over.
            self.begin_marking(directory);
        }
        Ok(())
    }

    /// Ends the directory's own exclusion, and returns whether it had one.
    pub(crate) fn end_exclusion(&mut self, directory: InodeNumber) -> bool {
        let Some(key) = self.summary.omissions.exclusion_of(directory, OPEN_END) else {
            return false;
        };
        let mut record = self.summary.omissions.records[&key].clone();
        for (_, end) in &mut record.snapshots.0 {
            *end = self.summary.snapshots.last_id();
        }
        self.put_omission(key, record);
        self.forget_omissions();
        true
    }

    pub(super) fn require_room_for_omissions(&self, count: usize) -> Result<(), FsError> {
        if self.summary.omissions.count() + count > OMISSIONS_MAX {
            return Err(FsError::TooManyLinks);
        }
        Ok(())
    }

    pub(super) fn put_omission(&mut self, key: OmissionKey, record: OmissionRecord) {
        self.put::<Omissions>(&key, &record);
        self.omissions_mut().insert(key, record);
    }

    /// Removes the records that ended before the oldest snapshot. Snapshots from before an omission still
    /// need its record, because the rows of inodes that are absent from them were not saved while the record
    /// existed.
    pub(crate) fn forget_omissions(&mut self) {
        let oldest = self.summary.snapshots.ids().next().unwrap_or(OPEN_END);
        let mut records = self.summary.omissions.records.clone();
        for (key, record) in &records.clone() {
            if record.snapshots.end() < oldest {
                self.remove::<Omissions>(key);
                records.remove(key);
            }
        }
        *self.omissions_mut() = OmissionIndex::new(records);
    }

    fn begin_marking(&mut self, directory: InodeNumber) {
        self.put::<Walks>(&(WalkKind::Mark, directory), &WalkRecord::default());
    }

    /// Returns the inode's mark if its exclusion is in force.
    pub(crate) fn current_mark(&self, record: &InodeRecord) -> Option<OmissionKey> {
        record
            .exclusion
            .filter(|mark| self.summary.omissions.covers(Some(*mark), OPEN_END))
    }

    /// Returns the mark that the entries of `directory` inherit.
    pub(super) fn mark_within(&self, directory: &InodeRecord) -> Option<OmissionKey> {
        let own = self
            .summary
            .omissions
            .exclusion_of(directory.attributes.inode, OPEN_END);
        own.or(self.current_mark(directory))
    }

    /// Marks the inode of an existing entry. Clients cannot see marks, so no lease is recalled.
    pub(super) fn mark_entry(&mut self, key: &DirentKey, mark: OmissionKey) -> Result<(), StorageFault> {
        if let Some(entry) = self.get::<Dirents>(key)?
            && let Some(mut record) = self.get::<Inodes>(&entry.inode)?
        {
            let is_directory = entry.kind == FileKind::Directory;
            if is_directory && record.attributes.size > 0 {
                self.begin_marking(entry.inode);
            }
            if (is_directory || record.attributes.links == 1) && record.exclusion.replace(mark) != Some(mark)
            {
                self.put::<Inodes>(&entry.inode, &record);
            }
        }
        Ok(())
    }
}

/// Updates the mark of an inode that is being linked into `directory`. The inode keeps `names_left` other
/// names.
///
/// # Errors
/// [`FsError::CrossesQuota`] (EXDEV) if a non-empty directory would leave an exclusion. Mounts never defer
/// such a move.
pub(crate) fn inherit_exclusion(
    transaction: &mut Transaction,
    inode: InodeNumber,
    directory: InodeNumber,
    names_left: u32,
) -> Result<(), Failure> {
    if !transaction.writer.summary.omissions.has_exclusions() {
        return Ok(());
    }
    let inherited = transaction
        .peek(directory)?
        .and_then(|directory| transaction.writer.mark_within(&directory));
    let record = transaction.inode(inode)?.clone();
    let before = transaction.writer.current_mark(&record);
    let is_directory = record.attributes.kind == FileKind::Directory;
    let may_inherit = is_directory || names_left == 0 || inherited == before;
    let mark = if may_inherit { inherited } else { None };
    if is_directory && record.attributes.size > 0 {
        if record.attributes.parent != directory || mark != before {
            require_same_exclusions(transaction, &record, directory)?;
        }
        if mark.is_some() && mark != before {
            transaction.writer.begin_marking(inode);
        }
    }
    if mark != before {
        transaction.inode_mut(inode)?.exclusion = mark;
    }
    Ok(())
}

/// Checks that the directory `moved` stays below all of its exclusions. Marks may be incomplete, so this
/// compares ancestors.
fn require_same_exclusions(
    transaction: &Transaction,
    moved: &InodeRecord,
    into: InodeNumber,
) -> Result<(), Failure> {
    let omissions = &transaction.writer.summary.omissions;
    let mut to = ancestors(into, |inode| transaction.peek(inode))?.unwrap_or_default();
    to.push(into);
    let mut from = match ancestors(moved.attributes.inode, |inode| transaction.peek(inode))? {
        Some(from) => from,
        None if moved.attributes.parent == into => Vec::new(),
        None => return Err(FsError::CrossesQuota.into()),
    };
    // The parent of a detached directory may have been moved out while it was empty.
    from.extend(transaction.writer.current_mark(moved).map(|mark| mark.directory));
    let is_left =
        |above: &InodeNumber| omissions.exclusion_of(*above, OPEN_END).is_some() && !to.contains(above);
    if from.iter().any(is_left) {
        return Err(FsError::CrossesQuota.into());
    }
    Ok(())
}
