//! Writes directory entries, including those of entire trees: one command removes a tree, or links one that
//! was built detached.
//!
//! Removing a tree only unlinks its top directory. [`crate::LogBody::Reclaim`] then frees the rest in bounded
//! steps, by unlinking the entries of each unlinked directory. A file that is open or has a hard link outside
//! the tree therefore survives.
//!
//! Until these steps reach a subdirectory, processes inside it can still create entries. These are removed
//! like the others.
//!
//! Invariant: every non-empty directory without a name is in `Reclaimable`, unless it is detached and its
//! session still holds it.

use quorumfs_proto::command::{OpenBySender, Target};
use quorumfs_proto::key_listing::UPLOADS_DIRECTORY;
use quorumfs_proto::rules::Rows as _;
use quorumfs_proto::rules::names::{directory, drop_link, remove_entry};
use quorumfs_proto::{FileKind, FsError, InodeNumber, Name, OperationResult, level};

use crate::apply::transaction::Transaction;
use crate::fault::Failure;
use crate::objects::tables::UploadBuckets;
use crate::places::apply::note_place;
use crate::quotas::apply::links::note_name;
use crate::quotas::apply::recount::keep_in_recount;
use crate::store::overlay::KeyRange;
use crate::tables::{DirentKey, DirentRecord, Dirents, Unlinked};

/// Writes or removes the row of a directory entry, and keeps places and [`UploadBuckets`] in step with it.
pub(crate) fn write_entry(transaction: &mut Transaction, key: &DirentKey, entry: Option<DirentRecord>) {
    match entry.map_or_else(|| transaction.writer.get::<Dirents>(key), |added| Ok(Some(added))) {
        Ok(Some(changed)) => {
            note_name(transaction, key, changed);
            note_place(transaction, key, changed, entry.is_some());
        }
        Ok(None) => {}
        Err(fault) => transaction.writer.fault = Some(fault),
    }
    match entry {
        Some(entry) => transaction.writer.put::<Dirents>(key, &entry),
        None => transaction.writer.remove::<Dirents>(key),
    }
    if key.name.as_bytes() == UPLOADS_DIRECTORY.as_bytes()
        && transaction.writer.summary.feature_level >= level::OBJECTS
    {
        match entry {
            Some(_) => transaction.writer.put::<UploadBuckets>(&key.directory, &()),
            None => transaction.writer.remove::<UploadBuckets>(&key.directory),
        }
    }
}

pub(crate) fn remove_tree(
    transaction: &mut Transaction,
    parent: Target,
    name: &Name,
) -> Result<OperationResult, Failure> {
    let parent = directory(transaction, parent)?;
    let entry = transaction.entry(parent, name)?.ok_or(FsError::NotFound)?;
    remove_entry(transaction, parent, name, entry)?;
    let last = drop_tree(transaction, &entry)?;
    Ok(OperationResult::Removed {
        inode: entry.inode,
        last,
    })
}

/// Drops one link to the entry's inode, and returns whether it was the last.
fn drop_tree(transaction: &mut Transaction, entry: &DirentRecord) -> Result<bool, Failure> {
    let last = drop_link(transaction, *entry, OpenBySender::Yes)?;
    if entry.kind == FileKind::Directory && transaction.inode(entry.inode)?.attributes.size > 0 {
        transaction.writer.put_reclaimable(entry.inode);
        keep_in_recount(transaction, entry.inode)?;
    }
    Ok(last)
}

/// Checks that `directory` is a detached directory of this session, and may therefore be linked.
///
/// # Errors
/// [`FsError::NotPermitted`] otherwise, because a directory can have only one name.
pub(crate) fn require_detached(transaction: &mut Transaction, directory: InodeNumber) -> Result<(), Failure> {
    let record = transaction.writer.get::<Unlinked>(&directory)?;
    let is_detached = transaction.inode(directory)?.attributes.links > 0;
    if record.is_some_and(|record| is_detached && record.maker == transaction.sender()) {
        Ok(())
    } else {
        Err(FsError::NotPermitted.into())
    }
}

/// Removes entries of an unlinked directory, within this command's budget. Returns whether it is empty.
pub(crate) fn empty(transaction: &mut Transaction, directory: InodeNumber) -> Result<bool, Failure> {
    let attributes = &transaction.inode(directory)?.attributes;
    if attributes.kind != FileKind::Directory || attributes.size == 0 {
        return Ok(true);
    }
    if transaction.extents_left == 0 {
        return Ok(false);
    }
    let record = transaction.inode_mut(directory)?;
    // This prevents new entries.
    record.attributes.links = 0;
    let mut range = KeyRange::prefix(&directory);
    // Resume at the cursor, because a scan from the start would have to skip every unflushed tombstone.
    if let Some(first) = record.removal_cursor {
        range = range.starting_at(&(directory, first));
    }
    let rows = transaction
        .writer
        .collect::<Dirents>(range, transaction.extents_left as usize)?;
    transaction.extents_left -= rows.len() as u32;
    for (key, entry) in &rows {
        write_entry(transaction, key, None);
        drop_tree(transaction, entry)?;
    }
    let attributes = transaction.change(directory)?;
    attributes.size -= rows.len() as u64;
    let is_empty = attributes.size == 0;
    let record = transaction.inode_mut(directory)?;
    record.removal_cursor = match rows.last() {
        Some((key, _)) if !is_empty => Some(key.cookie),
        _ => None,
    };
    Ok(is_empty)
}
