//! Recognizes the operations with which a file gets a new inode as its next version.
//!
//! An upload links the new inode over the old one. An editor either renames it over the old one, or renames
//! the old one aside, fills the name, and then removes the old one.
//!
//! Invariant: a replacement does not open the earlier versions of a file to somebody who could not read it.

use std::time::Duration;

use quorumfs_proto::command::{IfExists, RenameMode, Target};
use quorumfs_proto::fate::{Guard, Withdrawal};
use quorumfs_proto::permissions::READ;
use quorumfs_proto::rules::Rows as _;
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name, Operation, level};

use super::tables::Predecessors;
use crate::apply::transaction::Transaction;
use crate::fault::{Failure, StorageFault};
use crate::store::overlay::KeyRange;
use crate::tables::{Dirents, InodeRecord, Inodes};

/// A file that is removed longer than this after its last change was not put aside for a save.
const SAVE_TIME_MAX: Duration = Duration::from_secs(60);
/// Maximum number of a file's inodes that are looked up in the newest snapshot.
const SEARCHED_MAX: usize = 16;

/// Returns the old and the new inode if `operation` is about to remove a file that has a new version.
pub(crate) fn new_version(
    transaction: &mut Transaction,
    operation: &Operation,
) -> Result<Option<Withdrawal>, Failure> {
    if transaction.level() < level::PLACES || transaction.writer.snapshots().next_back().is_none() {
        return Ok(None);
    }
    let (parent, name) = match operation {
        Operation::Link {
            parent,
            name,
            existing: IfExists::Open,
            ..
        }
        | Operation::Rename {
            to_parent: parent,
            to_name: name,
            mode: RenameMode::Replace,
            ..
        }
        | Operation::Unlink { parent, name, .. }
        | Operation::Remove { parent, name } => (*parent, name),
        _ => return Ok(None),
    };
    let Some(old) = file_at(transaction, parent, name)?.filter(|old| old.attributes.links == 1) else {
        return Ok(None);
    };
    let new = match operation {
        Operation::Link { inode, .. } => {
            let uploaded = transaction.peek(transaction.resolve(*inode)?)?;
            // An upload keeps the owner.
            uploaded.filter(|new| new.attributes.links == 0 && new.attributes.uid == old.attributes.uid)
        }
        Operation::Rename {
            from_parent,
            from_name,
            ..
        } => file_at(transaction, *from_parent, from_name)?,
        _ => at_former_name(transaction, &old.attributes, transaction.resolve(parent)?, name)?,
    };
    let Some(new) = new.map(|new| new.attributes) else {
        return Ok(None);
    };
    let (original, copy) = (old.attributes.inode, new.inode);
    let is_version = new.kind == FileKind::File
        && original != copy
        && (new.links == 0 || is_saved_as(transaction, &old, &new)?);
    Ok(is_version.then_some(Withdrawal { original, copy }))
}

/// Returns the regular file that has `name`.
fn file_at(
    transaction: &mut Transaction,
    parent: Target,
    name: &Name,
) -> Result<Option<InodeRecord>, Failure> {
    let parent = transaction.resolve(parent)?;
    match transaction.entry(parent, name)? {
        Some(entry) if entry.kind == FileKind::File => Ok(transaction.peek(entry.inode)?),
        _ => Ok(None),
    }
}

/// If `file` has just been renamed to `name` within `directory`, returns what has the name that it had in
/// the newest snapshot.
fn at_former_name(
    transaction: &Transaction,
    file: &Attributes,
    directory: InodeNumber,
    name: &Name,
) -> Result<Option<InodeRecord>, StorageFault> {
    if file.ctime.plus(SAVE_TIME_MAX) < transaction.now {
        return Ok(None);
    }
    let writer = &*transaction.writer;
    let mut inode = file.inode;
    for _ in 0..SEARCHED_MAX {
        if writer.may_be_in_snapshot(inode)
            && let Some(then) = writer.get_at::<Inodes>(writer.snapshots().next_back(), &inode)?
            && then.attributes.links > 0
            && let Some(slot) = then.place.map(|place| place.slot())
        {
            if slot.0 != directory || slot.1 == name.cookie() {
                break;
            }
            let found = writer.layers.first::<Dirents>(KeyRange::prefix(&slot))?;
            return found.map_or(Ok(None), |(_, entry)| transaction.peek(entry.inode));
        }
        let Some(earlier) = writer.get::<Predecessors>(&inode)? else {
            break;
        };
        inode = earlier;
    }
    Ok(None)
}

/// Whether an editor can have made `new` from `old`: its owner could read that, a private file has stayed
/// private, and it continues no other file.
fn is_saved_as(transaction: &Transaction, old: &InodeRecord, new: &Attributes) -> Result<bool, StorageFault> {
    let writer = &*transaction.writer;
    let is_shared = |file: &Attributes| file.mode & 0o044 != 0;
    let guard = Guard {
        attributes: old.attributes.clone(),
        acl: writer.access_acl(None, old)?,
    };
    Ok(guard.permits(Some(new.uid), |gid| gid == new.gid, READ)
        && (is_shared(&old.attributes) || !is_shared(new))
        && !writer.contains::<Predecessors>(&new.inode)?)
}
