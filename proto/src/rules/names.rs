//! The rules of create, link, unlink and rmdir.
//!
//! Invariants:
//!
//! - An inode's `links` is the number of entries that refer to it. For a directory, it is 2 plus the number
//!   of subdirectories.
//! - A directory's `size` is the number of its entries.
//! - The `parent` pointers of directories lead to the root.

use crate::command::{IfExists, NewInode, NewKind, OpenBySender, Target};
use crate::limits::LINKS_MAX;
use crate::{Attributes, FileKind, FsError, InodeNumber, Name, OperationResult};

use crate::rules::{Accounting, Entry, Rows};

pub(crate) fn create<R: Rows>(
    rows: &mut R,
    parent: Target,
    name: &Name,
    new: &NewInode,
    existing: IfExists,
) -> Result<OperationResult, R::Error> {
    let parent = directory(rows, parent)?;
    if let Some(entry) = rows.entry(parent, name)? {
        return match (existing, &new.kind, entry.kind) {
            (IfExists::Refuse, ..) => Err(FsError::Exists.into()),
            (IfExists::Open, NewKind::Directory, kind) if kind != FileKind::Directory => {
                Err(FsError::NotDirectory.into())
            }
            (IfExists::Open, kind, FileKind::Directory) if *kind != NewKind::Directory => {
                Err(FsError::IsDirectory.into())
            }
            (IfExists::Open, ..) => {
                rows.attributes(entry.inode)?;
                Ok(OperationResult::found(entry.inode))
            }
        };
    }
    rows.account(Accounting::NewName(name))?;
    let inode = add_named(rows, parent, name, new)?;
    Ok(OperationResult::Entry { inode, created: true })
}

/// Creates an inode under a name that is not in use.
pub(crate) fn add_named<R: Rows>(
    rows: &mut R,
    parent: InodeNumber,
    name: &Name,
    new: &NewInode,
) -> Result<InodeNumber, R::Error> {
    let inode = rows.add_inode(new, parent)?;
    let kind = rows.attributes(inode)?.kind;
    add_entry(rows, parent, name, Entry { inode, kind })?;
    Ok(inode)
}

pub(crate) fn link<R: Rows>(
    rows: &mut R,
    target: Target,
    parent: Target,
    name: &Name,
    existing: IfExists,
) -> Result<OperationResult, R::Error> {
    let parent = directory(rows, parent)?;
    let inode = rows.number(target)?;
    let Attributes { kind, mut links, .. } = *rows.attributes(inode)?;
    if kind == FileKind::Directory {
        rows.account(Accounting::LinkedDirectory(inode))?;
        // A detached directory has a nonzero link count although it has no name.
        links = 0;
    }
    let entry = rows.entry(parent, name)?;
    match (entry, existing) {
        (Some(_), IfExists::Refuse) => return Err(FsError::Exists.into()),
        (Some(entry), IfExists::Open) if entry.inode == inode => return Ok(OperationResult::found(inode)),
        (Some(entry), IfExists::Open) if entry.kind == FileKind::Directory => {
            return Err(FsError::IsDirectory.into());
        }
        (Some(_), IfExists::Open) => {}
        (None, _) => rows.account(Accounting::NewName(name))?,
    }
    if links >= LINKS_MAX {
        return Err(FsError::TooManyLinks.into());
    }
    if links == 0 {
        rows.account(Accounting::FirstName(inode))?;
    }
    rows.account(Accounting::CountsIn {
        inode,
        directory: parent,
        names_left: links,
    })?;
    if let Some(entry) = entry {
        remove_entry(rows, parent, name, entry)?;
        // The operation does not say whether the sender has the replaced file open, so the sender is queried
        // too.
        drop_link(rows, entry, OpenBySender::Yes)?;
    }
    let attributes = rows.change(inode)?;
    match kind {
        FileKind::Directory => attributes.parent = parent,
        _ => attributes.links += 1,
    }
    add_entry(rows, parent, name, Entry { inode, kind })?;
    Ok(OperationResult::found(inode))
}

pub(crate) fn unlink<R: Rows>(
    rows: &mut R,
    parent: Target,
    name: &Name,
    held: OpenBySender,
) -> Result<OperationResult, R::Error> {
    let parent = directory(rows, parent)?;
    let entry = rows.entry(parent, name)?.ok_or(FsError::NotFound)?;
    if entry.kind == FileKind::Directory {
        return Err(FsError::IsDirectory.into());
    }
    remove_entry(rows, parent, name, entry)?;
    let inode = entry.inode;
    let last = drop_link(rows, entry, held)?;
    Ok(OperationResult::Removed { inode, last })
}

pub(crate) fn remove_directory<R: Rows>(
    rows: &mut R,
    parent: Target,
    name: &Name,
) -> Result<OperationResult, R::Error> {
    let parent = directory(rows, parent)?;
    let entry = rows.entry(parent, name)?.ok_or(FsError::NotFound)?;
    if entry.kind != FileKind::Directory {
        return Err(FsError::NotDirectory.into());
    }
    require_empty(rows, entry.inode)?;
    remove_entry(rows, parent, name, entry)?;
    // The directory may be the working directory of a process, so all sessions are queried, as for files.
    let inode = entry.inode;
    let last = drop_link(rows, entry, OpenBySender::Yes)?;
    Ok(OperationResult::Removed { inode, last })
}

/// Returns a directory whose entries can be looked up and changed.
///
/// # Errors
/// [`FsError::NotFound`] if the directory has been removed; `NotDirectory` if `target` is not a directory.
pub fn directory<R: Rows>(rows: &mut R, target: Target) -> Result<InodeNumber, R::Error> {
    let inode = rows.number(target)?;
    let attributes = rows.attributes(inode)?;
    match (attributes.kind, attributes.links) {
        (FileKind::Directory, 0) => Err(FsError::NotFound.into()),
        (FileKind::Directory, _) => Ok(inode),
        _ => Err(FsError::NotDirectory.into()),
    }
}

pub(crate) fn require_empty<R: Rows>(rows: &mut R, directory: InodeNumber) -> Result<(), R::Error> {
    match rows.attributes(directory)?.size {
        0 => Ok(()),
        _ => Err(FsError::NotEmpty.into()),
    }
}

/// Adds an entry under an unused name. The caller updates the inode's link count.
pub(crate) fn add_entry<R: Rows>(
    rows: &mut R,
    directory: InodeNumber,
    name: &Name,
    entry: Entry,
) -> Result<(), R::Error> {
    rows.set_entry(directory, name, Some(entry));
    let attributes = change_directory(rows, directory)?;
    attributes.size += 1;
    attributes.links += u32::from(entry.kind == FileKind::Directory);
    Ok(())
}

/// Removes an existing entry. The caller updates the inode's link count.
pub fn remove_entry<R: Rows>(
    rows: &mut R,
    directory: InodeNumber,
    name: &Name,
    entry: Entry,
) -> Result<(), R::Error> {
    rows.set_entry(directory, name, None);
    let attributes = change_directory(rows, directory)?;
    attributes.size -= 1;
    attributes.links -= u32::from(entry.kind == FileKind::Directory);
    Ok(())
}

/// Removes one link of the inode of `entry`. Returns whether it was the last; a directory has only one.
pub fn drop_link<R: Rows>(rows: &mut R, entry: Entry, held: OpenBySender) -> Result<bool, R::Error> {
    let attributes = rows.change(entry.inode)?;
    attributes.links = match entry.kind {
        FileKind::Directory => 0,
        _ => attributes.links - 1,
    };
    let last = attributes.links == 0;
    if last {
        rows.account(Accounting::LastName(entry.inode, held))?;
    }
    Ok(last)
}

/// Updates the mtime, ctime and content version of a directory whose entries are being changed, and returns
/// its attributes.
fn change_directory<R: Rows>(rows: &mut R, directory: InodeNumber) -> Result<&mut Attributes, R::Error> {
    let now = rows.now();
    let attributes = rows.change(directory)?;
    attributes.mtime = now;
    attributes.content_version += 1;
    Ok(attributes)
}
