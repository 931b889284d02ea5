//! The rules of setattr: chmod, chown, truncate and utimens.

use crate::command::{AttributeChanges, Privileges, SetTime, Target};
use crate::rules::{Accounting, Rows};
use crate::{Attributes, FileKind, FsError, InodeNumber, OperationResult, Timestamp};

const SET_USER_ID: u16 = 0o4000;
const SET_GROUP_ID: u16 = 0o2000;
const GROUP_EXECUTE: u16 = 0o0010;
const MODE_BITS: u16 = 0o7777;

/// Applies the changes in this order: truncation, owner (which drops privileges), then the mode and the times
/// as given.
pub(crate) fn set<R: Rows>(
    rows: &mut R,
    target: Target,
    changes: &AttributeChanges,
) -> Result<OperationResult, R::Error> {
    let inode = rows.number(target)?;
    let now = rows.now();
    rows.attributes(inode)?;
    if let Some(size) = changes.size {
        rows.account(Accounting::Resized(inode, size))?;
        rows.change(inode)?.mtime = now;
    }
    let chown = changes.uid.is_some() || changes.gid.is_some();
    if chown {
        let attributes = rows.change(inode)?;
        attributes.uid = changes.uid.unwrap_or(attributes.uid);
        attributes.gid = changes.gid.unwrap_or(attributes.gid);
    }
    if chown || changes.privileges == Some(Privileges::Drop) {
        drop_privileges(rows, inode)?;
    }
    if let Some(mode) = changes.mode {
        if mode & !MODE_BITS != 0 {
            return Err(FsError::InvalidArgument.into());
        }
        rows.change(inode)?.mode = mode;
        super::xattrs::follow_mode(rows, inode)?;
    }
    let time = |set: SetTime| match set {
        SetTime::Now => Ok(now),
        SetTime::At(time) => valid_time(time),
    };
    if let Some(atime) = changes.atime {
        rows.change(inode)?.atime = time(atime)?;
    }
    if let Some(mtime) = changes.mtime {
        rows.change(inode)?.mtime = time(mtime)?;
    }
    Ok(OperationResult::found(inode))
}

/// Clears the setuid and setgid bits and the file capabilities, as a write, truncation or chown requires.
/// Directories are left unchanged, and setgid is cleared only if the file is group-executable.
pub fn drop_privileges<R: Rows>(rows: &mut R, inode: InodeNumber) -> Result<(), R::Error> {
    let Attributes {
        kind,
        mode,
        has_capability,
        ..
    } = *rows.attributes(inode)?;
    if kind == FileKind::Directory {
        return Ok(());
    }
    if has_capability {
        rows.account(Accounting::LosesCapability(inode))?;
    }
    if mode != without_privileges(mode) {
        rows.change(inode)?.mode = without_privileges(mode);
    }
    Ok(())
}

/// Returns `mode` without setuid, and without setgid if the file is group-executable. As on Linux, setgid is
/// otherwise kept, because that combination used to request mandatory locking.
pub fn without_privileges(mode: u16) -> u16 {
    match mode & GROUP_EXECUTE {
        0 => mode & !SET_USER_ID,
        _ => mode & !(SET_USER_ID | SET_GROUP_ID),
    }
}

/// Updates ctime for a change at `now`. The result is always later than `before`, the ctime before the
/// command, because clients use ctime to decide which attributes are newer.
pub fn stamp(attributes: &mut Attributes, now: Timestamp, before: Timestamp) {
    attributes.ctime = now.max(before.plus_nanoseconds(1)).max(attributes.ctime);
}

/// Validates a timestamp supplied by a client.
///
/// # Errors
/// [`FsError::InvalidArgument`] if its nanoseconds amount to a second or more.
pub fn valid_time(time: Timestamp) -> Result<Timestamp, FsError> {
    match time.nanoseconds < 1_000_000_000 {
        true => Ok(time),
        false => Err(FsError::InvalidArgument),
    }
}
