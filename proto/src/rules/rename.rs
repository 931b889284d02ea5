//! The rules of renameat2(2), including exchange and whiteout.

use crate::command::{NewInode, NewKind, OpenBySender, RenameMode, Target};
use crate::{FileKind, FsError, InodeNumber, Name, OperationResult};

use crate::rules::names::{add_entry, add_named, directory, drop_link, remove_entry, require_empty};
use crate::rules::{Accounting, Entry, Rows};

/// The inode that RENAME_WHITEOUT leaves under the old name.
const WHITEOUT: NewInode = NewInode {
    kind: NewKind::CharacterDevice(0),
    mode: 0,
    uid: 0,
    gid: 0,
};

pub(crate) fn rename<R: Rows>(
    rows: &mut R,
    from_parent: Target,
    from_name: &Name,
    to_parent: Target,
    to_name: &Name,
    mode: RenameMode,
    held: OpenBySender,
) -> Result<OperationResult, R::Error> {
    let from = directory(rows, from_parent)?;
    let to = directory(rows, to_parent)?;
    let moved = rows.entry(from, from_name)?.ok_or(FsError::NotFound)?;
    let other = rows.entry(to, to_name)?;
    match (mode, other) {
        (RenameMode::NoReplace, Some(_)) => return Err(FsError::Exists.into()),
        (RenameMode::Exchange, None) => return Err(FsError::NotFound.into()),
        (_, None) => rows.account(Accounting::NewName(to_name))?,
        _ => {}
    }
    require_no_cycle(rows, moved, from, to)?;
    let result = OperationResult::Renamed {
        inode: moved.inode,
        other: other.map(|other| other.inode),
    };
    match (mode, other) {
        (_, Some(other)) if other.inode == moved.inode => {
            // Both are names of one file: POSIX keeps both.
            rows.attributes(moved.inode)?;
            return Ok(result);
        }
        (RenameMode::Exchange, Some(other)) => {
            require_no_cycle(rows, other, to, from)?;
            remove_entry(rows, to, to_name, other)?;
            move_entry(rows, from, from_name, to, to_name, moved)?;
            add_entry(rows, from, from_name, other)?;
            settle(rows, other, from)?;
        }
        (_, Some(other)) => {
            let held = match (moved.kind, other.kind) {
                (FileKind::Directory, FileKind::Directory) => {
                    require_empty(rows, other.inode)?;
                    OpenBySender::Yes
                }
                (FileKind::Directory, _) => return Err(FsError::NotDirectory.into()),
                (_, FileKind::Directory) => return Err(FsError::IsDirectory.into()),
                _ => held,
            };
            remove_entry(rows, to, to_name, other)?;
            move_entry(rows, from, from_name, to, to_name, moved)?;
            drop_link(rows, other, held)?;
        }
        (_, None) => move_entry(rows, from, from_name, to, to_name, moved)?,
    }
    if mode == RenameMode::Whiteout {
        add_named(rows, from, from_name, &WHITEOUT)?;
    }
    Ok(result)
}

/// Moves an entry to a name that does not exist.
fn move_entry<R: Rows>(
    rows: &mut R,
    from: InodeNumber,
    from_name: &Name,
    to: InodeNumber,
    to_name: &Name,
    moved: Entry,
) -> Result<(), R::Error> {
    remove_entry(rows, from, from_name, moved)?;
    settle(rows, moved, to)?;
    add_entry(rows, to, to_name, moved)
}

/// Updates the inode of an entry that has moved to `directory`.
fn settle<R: Rows>(rows: &mut R, entry: Entry, directory: InodeNumber) -> Result<(), R::Error> {
    let inode = entry.inode;
    let names_left = rows.attributes(inode)?.links.saturating_sub(1);
    rows.account(Accounting::CountsIn {
        inode,
        directory,
        names_left,
    })?;
    let attributes = rows.change(inode)?;
    if entry.kind == FileKind::Directory {
        attributes.parent = directory;
    }
    Ok(())
}

fn require_no_cycle<R: Rows>(
    rows: &mut R,
    moved: Entry,
    from: InodeNumber,
    into: InodeNumber,
) -> Result<(), R::Error> {
    if moved.kind != FileKind::Directory || from == into {
        return Ok(());
    }
    let directory = moved.inode;
    rows.account(Accounting::Moves { directory, into })
}
