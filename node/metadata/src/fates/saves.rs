//! Recognizes the operations with which a file gets a new inode as its next version.
//!
//! An upload links the new inode over the old one. An editor either renames it over the old one, or renames
//! the old one aside, fills the name, and then removes the old one. An old one that it keeps as a backup is a
//! file of its own.
//!
//! Invariant: a replacement does not open the earlier versions of a file to somebody who could not read it.

use std::time::Duration;

use quorumfs_proto::command::{IfExists, RenameMode, Target};
use quorumfs_proto::fate::{Guard, Withdrawal};
use quorumfs_proto::permissions::READ;
use quorumfs_proto::rules::Rows as _;
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name, Operation, level};

use super::tables::{Predecessors, VacatedPlaces};
use crate::apply::transaction::Transaction;
use crate::fault::{Failure, StorageFault};
use crate::store::overlay::KeyRange;
use crate::tables::{Dirents, InodeRecord, Inodes, PlaceChange};

/// The longest pause between two steps of a save.
const SAVE_PAUSE_MAX: Duration = Duration::from_secs(60);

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

/// Remembers the names that files with earlier versions have left, by the place changes from `first` on.
pub(crate) fn note_vacated(transaction: &mut Transaction, first: usize) -> Result<(), StorageFault> {
    let changes = &transaction.place_changes[first..];
    let writer = &mut *transaction.writer;
    if writer.snapshots().next_back().is_none() {
        return Ok(());
    }
    for PlaceChange { inode, place, .. } in changes.iter().filter(|change| !change.is_added) {
        let loaded = transaction.inodes.get(inode);
        if !loaded.is_some_and(|file| file.kind() == FileKind::File && file.record.attributes.links > 0) {
            continue;
        }
        let has_left_directory = changes
            .iter()
            .any(|other| other.inode == *inode && other.place.slot().0 != place.slot().0);
        if has_left_directory {
            writer.remove_existing::<VacatedPlaces>(inode)?;
        } else if writer.may_be_in_snapshot(*inode) || writer.contains::<Predecessors>(inode)? {
            writer.put::<VacatedPlaces>(inode, place);
        }
    }
    Ok(())
}

/// If `file` has just been put aside as `name` in `directory`, returns what has its former name.
fn at_former_name(
    transaction: &Transaction,
    file: &Attributes,
    directory: InodeNumber,
    name: &Name,
) -> Result<Option<InodeRecord>, StorageFault> {
    let writer = &*transaction.writer;
    let former = writer.get::<VacatedPlaces>(&file.inode)?;
    let Some(slot) = former
        .map(|place| place.slot())
        .filter(|slot| slot.0 == directory)
    else {
        return Ok(None);
    };
    // What a snapshot shows under its new name is a file of its own.
    if writer.may_be_in_snapshot(file.inode)
        && let Some(then) = writer.get_at::<Inodes>(writer.snapshots().next_back(), &file.inode)?
        && then.place.map(|place| place.slot()) == Some((directory, name.cookie()))
    {
        return Ok(None);
    }
    let Some((_, entry)) = writer.layers.first::<Dirents>(KeyRange::prefix(&slot))? else {
        return Ok(None);
    };
    let (now, deadline) = (transaction.now, file.ctime.plus(SAVE_PAUSE_MAX));
    // A large file takes longer to write, but it is begun at once, and has only just been finished.
    let is_slow_save = |new: &Attributes| new.birth_time <= deadline && now <= new.ctime.plus(SAVE_PAUSE_MAX);
    let new = transaction.peek(entry.inode)?;
    Ok(new.filter(|new| now <= deadline || is_slow_save(&new.attributes)))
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
