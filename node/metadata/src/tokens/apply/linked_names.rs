//! Decides after each operation what becomes of the share links of the names that it has changed.
//!
//! The links of a file go on if another file takes the name in one step, or if an editor renames the file
//! within its directory and fills the name again. Every other change of the name ends them. Those of a
//! directory end whenever it leaves its name.
//!
//! Invariants:
//! - Each deferred operation is a step of its own, so it does not matter which of them share a command.
//! - An operation reads no row here, unless its directory has a link or it moves a directory.
//! - A link that waits for the rest of a save delivers nothing, and only that save lets it go on.

use std::collections::BTreeMap;

use quorumfs_proto::command::{Condition, NameUse, RenameMode};
use quorumfs_proto::rules::Rows as _;
use quorumfs_proto::{Command, FileKind, InodeNumber, Name, Operation, OperationResult, Timestamp, trash};

use crate::apply::transaction::Transaction;
use crate::fault::{Failure, StorageFault};
use crate::limits::TRASHED_ROWS_MAX;
use crate::sessions::deferral::Deferred;
use crate::tables::{InodePlace, Inodes};
use crate::tokens::links::{Act, Editor, LinkedName, Vacancy, is_private};
use crate::tokens::tables::LinkedNames;

/// A directory, and a name in it.
type Place = (InodeNumber, Name);

/// An operation that has just been applied.
pub(crate) struct Step<'c> {
    pub(crate) command: &'c Command,
    /// One of the operations of `command`.
    pub(crate) operation: &'c Operation,
    pub(crate) result: &'c OperationResult,
    pub(crate) deferred: Option<Deferred>,
    /// The leader's clock. The effective time would stand still after a wrong date.
    pub(crate) stamp: Timestamp,
}

/// Ends or updates the links that `step` affects.
pub(crate) fn settle_links(transaction: &mut Transaction, step: &Step<'_>) -> Result<(), Failure> {
    if transaction.writer.summary.links.is_empty() {
        return Ok(());
    }
    for (parent, name, _) in step.operation.signature().names() {
        let directory = transaction.resolve(parent)?;
        if !transaction.writer.summary.links.contains(directory) {
            continue;
        }
        let place = (directory, name.clone());
        let Some(before) = transaction.writer.get::<LinkedNames>(&place)? else {
            continue;
        };
        match successor(transaction, step, &place, &before)? {
            Some(after) if after == before => {}
            Some(after) => transaction.writer.put::<LinkedNames>(&place, &after),
            None => transaction.writer.end_links_at(&place),
        }
    }
    if let Operation::SetAttributes { inode, changes } = step.operation
        && changes.mode.is_some()
    {
        let file = transaction.resolve(*inode)?;
        release_withheld(transaction, step, file)?;
    }
    if let OperationResult::Renamed { inode, .. } = step.result
        && let Some(moved) = transaction.inodes.get(inode)
        && moved.kind() == FileKind::Directory
        && let into = moved.record.attributes.parent
        && is_trash(transaction, into)?
    {
        end_links_below(transaction, *inode)?;
    }
    Ok(())
}

/// Lets the links of `file` go on, if `step` has opened it as the end of a save.
fn release_withheld(
    transaction: &mut Transaction,
    step: &Step<'_>,
    file: InodeNumber,
) -> Result<(), Failure> {
    let loaded = transaction.inodes.get(&file);
    let Some(loaded) = loaded.filter(|loaded| !is_private(&loaded.record.attributes)) else {
        return Ok(());
    };
    // The record learns of a rename only at the end of its command.
    let mut changes = transaction.place_changes.iter();
    let added = changes.rfind(|change| change.is_added && change.inode == file);
    let place = added.map(|change| &change.place).or(loaded.record.place.as_ref());
    let Some(slot) = place.map(InodePlace::slot) else {
        return Ok(());
    };
    if transaction.writer.summary.links.contains(slot.0)
        && let Some(name) = transaction.writer.name_in(None, slot, file)?
        && let place = (slot.0, name)
        && let Some(mut linked) = transaction.writer.get::<LinkedNames>(&place)?
        && let Some(rename) = linked.withheld.take()
        && rename.is_continued_by(&act(transaction, step)?)
    {
        transaction.writer.put::<LinkedNames>(&place, &linked);
    }
    Ok(())
}

/// Returns the record of a name after `step`, or `None` if its links end.
fn successor(
    transaction: &mut Transaction,
    step: &Step<'_>,
    place: &Place,
    before: &LinkedName,
) -> Result<Option<LinkedName>, Failure> {
    let entry = transaction.entry(place.0, &place.1)?;
    if before.vacancy.is_none() && entry.is_some_and(|entry| entry.inode == before.inode) {
        return Ok(Some(before.clone()));
    }
    if before.kind != FileKind::File || before.withheld.is_some() {
        return Ok(None);
    }
    let Some(entry) = entry else {
        return vacated(transaction, step, place, before);
    };
    let is_other = entry.inode != before.inode;
    if let Some(vacancy) = &before.vacancy {
        let aside = transaction.entry(place.0, &vacancy.aside)?;
        let is_kept = !is_other || aside.is_some_and(|aside| aside.inode == before.inode);
        if !is_kept || !vacancy.rename.is_continued_by(&act(transaction, step)?) {
            return Ok(None);
        }
    }
    let has_left = matches!(
        step.operation,
        Operation::Rename { mode: RenameMode::Exchange, from_parent, to_parent, .. }
            if transaction.resolve(*from_parent)? != transaction.resolve(*to_parent)?
    );
    if entry.kind != FileKind::File || has_left {
        return Ok(None);
    }
    let exposes = is_other && exposes_private_file(transaction, step, place.0, before, entry.inode)?;
    let withheld = exposes.then(|| act(transaction, step)).transpose()?;
    Ok(Some(LinkedName {
        inode: entry.inode,
        is_replaced: before.is_replaced || is_other,
        vacancy: None,
        withheld,
        ..before.clone()
    }))
}

/// Like [`successor`], for a name that no longer exists.
fn vacated(
    transaction: &Transaction,
    step: &Step<'_>,
    place: &Place,
    before: &LinkedName,
) -> Result<Option<LinkedName>, Failure> {
    Ok(match step.operation {
        Operation::Rename {
            to_parent, to_name, ..
        } if transaction.resolve(*to_parent)? == place.0 => Some(LinkedName {
            vacancy: Some(Vacancy {
                aside: to_name.clone(),
                rename: act(transaction, step)?,
            }),
            ..before.clone()
        }),
        // A restore replaces a file with two operations, of which the second decides.
        Operation::Unlink { .. } | Operation::Remove { .. } if step.deferred.is_none() => {
            let operations = step.command.operations.iter();
            let rest = operations.skip_while(|other| !std::ptr::eq(*other, step.operation));
            let mut names = rest.flat_map(|other| other.signature().names());
            let is_filled = names.any(|(parent, name, used)| {
                used != NameUse::Removed && *name == place.1 && transaction.resolve(parent) == Ok(place.0)
            });
            is_filled.then(|| before.clone())
        }
        _ => None,
    })
}

fn act(transaction: &Transaction, step: &Step<'_>) -> Result<Act, StorageFault> {
    let over_webdav = (step.command.operations.iter()).find_map(|operation| match operation {
        Operation::Require(Condition::OnBehalfOf { client }) => Some(Editor::WebDav(*client)),
        _ => None,
    });
    Ok(Act {
        editor: over_webdav.unwrap_or(Editor::Session(transaction.session()?)),
        at: step.deferred.map_or(step.stamp, |deferred| deferred.at),
        logged: step.stamp,
    })
}

/// Whether `step` has put a private file in the place of a shared one, in a directory that others may change.
/// They need no permission on a file to rename it, and could then read it through the link.
fn exposes_private_file(
    transaction: &Transaction,
    step: &Step<'_>,
    directory: InodeNumber,
    before: &LinkedName,
    new: InodeNumber,
) -> Result<bool, StorageFault> {
    let attributes = |inode| match transaction.inodes.get(&inode) {
        // This also has an inode that the operation has freed.
        Some(loaded) => Ok(Some(loaded.record.attributes.clone())),
        None => Ok::<_, StorageFault>(
            transaction
                .writer
                .get::<Inodes>(&inode)?
                .map(|old| old.attributes),
        ),
    };
    let Some(new) = attributes(new)?.filter(is_private) else {
        return Ok(false);
    };
    let old = attributes(before.inode)?;
    let had_name = matches!(step.operation, Operation::Rename { .. }) || new.links > 1;
    Ok(had_name
        && attributes(directory)?.is_some_and(|directory| directory.mode & 0o022 != 0)
        && !old.is_some_and(|old| is_private(&old) && old.uid == new.uid))
}

/// Whether `directory` is where a file manager puts what it deletes.
fn is_trash(transaction: &mut Transaction, directory: InodeNumber) -> Result<bool, Failure> {
    let Some(above) = transaction
        .peek(directory)?
        .map(|record| record.attributes.parent)
    else {
        return Ok(false);
    };
    // Finding a path may take scans, so the two entries that every trash has come first.
    let files = transaction.entry(above, &Name::new(trash::FILES)?)?;
    if files.is_none_or(|files| files.inode != directory)
        || transaction.entry(above, &Name::new(trash::INFO)?)?.is_none()
    {
        return Ok(false);
    }
    // A trash that this command has created has no path yet.
    let path = transaction.writer.directory_path(above, &[])?;
    Ok(path.is_none_or(|path| trash::contains(path.iter().map(Name::as_bytes))))
}

/// Ends the links in the tree `top`, so that they do not return with it. Any that this does not reach within
/// [`TRASHED_ROWS_MAX`] still deliver nothing while the tree is in the trash.
fn end_links_below(transaction: &mut Transaction, top: InodeNumber) -> Result<(), StorageFault> {
    let mut is_below = BTreeMap::from([(top, true), (InodeNumber::ROOT, false)]);
    let mut rows_left = TRASHED_ROWS_MAX;
    let directories = transaction.writer.summary.links.clone();
    for directory in directories.inodes() {
        let (mut at, mut passed) = (directory, Vec::new());
        let is_inside = loop {
            if let Some(known) = is_below.get(&at) {
                break *known;
            }
            if rows_left == 0 {
                return Ok(());
            }
            rows_left -= 1;
            passed.push(at);
            match transaction.peek(at)? {
                Some(record) if record.attributes.links > 0 => at = record.attributes.parent,
                _ => break false,
            }
        };
        is_below.extend(passed.into_iter().map(|inode| (inode, is_inside)));
        if is_inside {
            let writer = &mut *transaction.writer;
            for place in writer.collect_keys::<LinkedNames>(LinkedNames::of(directory), rows_left)? {
                writer.end_links_at(&place);
                rows_left -= 1;
            }
        }
    }
    Ok(())
}
