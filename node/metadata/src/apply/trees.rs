//! Operations on entire trees: removing one with a single command, and building a detached one before linking it.
//!
//! Removing a tree only unlinks its top directory. [`super::LogBody::Reclaim`] then frees the rest in bounded steps, by unlinking
//! the entries of each unlinked directory. A file that is open or has a hard link outside the tree therefore survives.
//!
//! Until these steps reach a subdirectory, processes inside it can still create entries. These are removed like the others.
//!
//! Invariant: every non-empty directory without a name is in `Reclaimable`, unless it is detached and its session still holds it.

use quorumfs_proto::command::{Held, NewInode, NewKind, Target};
use quorumfs_proto::{FileKind, FsError, InodeNumber, Name, OperationResult, level};
use quorumfs_rules::Rows as _;
use quorumfs_rules::names::{directory, drop_link, remove_entry};

use super::super::fault::Failure;
use super::super::overlay::KeyRange;
use super::super::tables::{DirentRecord, Dirents, Unlinked};
use super::transaction::Transaction;

impl Transaction<'_> {
    pub(super) fn remove_tree(&mut self, parent: Target, name: &Name) -> Result<OperationResult, Failure> {
        let parent = directory(self, parent)?;
        let entry = self.entry(parent, name)?.ok_or(FsError::NotFound)?;
        remove_entry(self, (parent, name), entry)?;
        let last = self.drop_tree(&entry)?;
        Ok(OperationResult::Removed {
            inode: entry.inode,
            last,
        })
    }

    /// Drops one link to the entry's inode, and returns whether it was the last.
    fn drop_tree(&mut self, entry: &DirentRecord) -> Result<bool, Failure> {
        let last = drop_link(self, *entry, Held::Open)?;
        if entry.kind == FileKind::Directory && self.inode(entry.inode)?.attributes.size > 0 {
            self.writer.put_reclaimable(entry.inode);
        }
        Ok(last)
    }

    pub(super) fn create_detached(
        &mut self,
        parent: Target,
        new: &NewInode,
    ) -> Result<OperationResult, Failure> {
        let is_file = new.kind == NewKind::File && self.writer.summary.feature_level >= level::RECORDS;
        if !is_file && new.kind != NewKind::Directory {
            return Err(FsError::InvalidArgument.into());
        }
        let maker = self.session()?;
        let parent = directory(self, parent)?;
        let inode = self.make_inode(new, Some(parent))?;
        let quotas = self.quotas_for_unnamed(inode)?;
        if is_file {
            self.make_unnamed(inode)?;
        }
        self.hold_unnamed(inode, maker, quotas);
        Ok(OperationResult::Entry { inode, created: true })
    }

    /// Checks that `directory` is a detached directory of this session, and may therefore be linked.
    ///
    /// # Errors
    /// [`FsError::NotPermitted`] otherwise, because a directory can have only one name.
    pub(super) fn require_detached(&mut self, directory: InodeNumber) -> Result<(), Failure> {
        let record = self.writer.get::<Unlinked>(&directory)?;
        let is_detached = self.inode(directory)?.attributes.links > 0;
        if record.is_some_and(|record| is_detached && record.maker == self.session) {
            Ok(())
        } else {
            Err(FsError::NotPermitted.into())
        }
    }

    /// Removes entries of an unlinked directory, within this command's budget. Returns whether it is empty.
    pub(super) fn empty(&mut self, directory: InodeNumber) -> Result<bool, Failure> {
        let attributes = &self.inode(directory)?.attributes;
        if attributes.kind != FileKind::Directory || attributes.size == 0 {
            return Ok(true);
        }
        if self.extents_left == 0 {
            return Ok(false);
        }
        let record = self.inode_mut(directory)?;
        // This prevents new entries.
        record.attributes.links = 0;
        let mut range = KeyRange::prefix(&directory.0.to_be_bytes());
        // Resume at the cursor, because a scan from the start would have to skip every unflushed tombstone.
        if let Some(first) = record.removal_cursor {
            range = range.starting_at(&[directory.0.to_be_bytes(), first.to_be_bytes()].concat());
        }
        let rows = self
            .writer
            .collect::<Dirents>(range, self.extents_left as usize)?;
        self.extents_left -= rows.len() as u32;
        for (key, entry) in &rows {
            self.write_entry(key, None);
            self.drop_tree(entry)?;
        }
        let attributes = self.change(directory)?;
        attributes.size -= rows.len() as u64;
        let is_empty = attributes.size == 0;
        let record = self.inode_mut(directory)?;
        record.removal_cursor = rows.last().filter(|_| !is_empty).map(|(key, _)| key.cookie);
        Ok(is_empty)
    }
}
