//! The source of a move: what is checked in it beforehand, and its removal after it has been copied.
//!
//! Invariant: [`Originals::remove`] removes only what the copy has recorded, and a file only in the recorded
//! version. Whatever was added or written meanwhile stays.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorumfs_proto::fate::Withdrawal;
use quorumfs_proto::query::FILES_ASKED_MAX;
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Operation};

use super::access::{Access, if_visible, unless_outdated};
use super::conditional::{Entry, Version};
use super::error::{ApiError, CallError, ErrorCode};
use super::locate::display_names;
use super::pairs::is_hard_linked;
use super::tree_pages::{TreePages, with_inodes};
use super::tree_permissions::is_readable;

/// Fails with 403 if the request may not read all of the tree `top`.
pub(crate) async fn require_readable(access: &Access, top: &Entry) -> Result<(), ApiError> {
    if access.caller.rights.user().is_none() {
        return Ok(());
    }
    let mut pages = TreePages::of(top.clone());
    while let Some(batch) = pages.next(access).await? {
        for (entry, found) in with_inodes(&batch) {
            if !is_readable(access, found).await? {
                let path = display_names(&entry.path);
                return Err(ErrorCode::NotPermitted
                    .because(format!(
                        "'/{path}' is private to somebody else, so nothing was moved"
                    ))
                    .hint("ask its owner to open it to the team, or to move it away"));
            }
            pages.enter(entry);
        }
    }
    Ok(())
}

/// Whether a file in the tree `top` also has a hard link outside of it.
pub(crate) async fn has_names_elsewhere(access: &Access, top: &Entry) -> Result<bool, CallError> {
    let mut unseen = HashMap::new();
    let mut pages = TreePages::of(top.clone());
    while let Some(batch) = pages.next(access).await? {
        for (entry, found) in with_inodes(&batch) {
            if is_hard_linked(found) {
                let names = unseen.entry(found.inode).or_insert(found.links);
                *names = names.saturating_sub(1);
            }
            pages.enter(entry);
        }
    }
    Ok(unseen.into_values().any(|names| names > 0))
}

/// Fails unless the request may remove all of the tree `top`, and no mount is writing to it. What an
/// application writes to an original after its removal would be lost.
pub(crate) async fn require_removable(access: &Access, top: &Entry) -> Result<(), ApiError> {
    let mut files = Vec::new();
    let mut pages = TreePages::of(top.clone());
    while let Some(batch) = pages.next(access).await? {
        access
            .decide(&Vec::from_iter(batch.iter().map(Entry::unlinking)))
            .await?;
        for (entry, found) in with_inodes(&batch) {
            if found.kind == FileKind::File {
                files.push((found.inode, display_names(&entry.path)));
            }
            if files.len() == FILES_ASKED_MAX {
                require_idle(access, &std::mem::take(&mut files)).await?;
            }
            pages.enter(entry);
        }
    }
    require_idle(access, &files).await
}

async fn require_idle(access: &Access, files: &[(InodeNumber, String)]) -> Result<(), ApiError> {
    match access.use_of(files).await? {
        None => Ok(()),
        Some(used) => Err(ErrorCode::FileInUse
            .because(format!("{}, so nothing was moved", used.description))
            .hint(format!("close the file, and move it again{}", used.advice))),
    }
}

#[derive(Clone, Copy)]
struct Copied {
    copy: InodeNumber,
    /// A content version of the original that is no newer than the copy.
    version: u64,
}

/// The inodes that a move has copied.
#[derive(Clone, Default)]
pub(crate) struct Originals(Arc<Mutex<HashMap<InodeNumber, Copied>>>);

impl Originals {
    /// Records `source` as it was before it was copied to `copy`.
    pub(crate) fn note(&self, source: &Attributes, copy: InodeNumber) {
        let version = source.content_version;
        // Each name of a hard-linked file gets a copy, and the earliest may lack a later write.
        self.0
            .lock()
            .entry(source.inode)
            .or_insert(Copied { copy, version });
    }

    /// Rebuilds the record of an interrupted move of the directory `top` to `copy`. A file counts as copied
    /// if the one at its place there has its size and its modification time, which a move keeps.
    pub(crate) async fn matching(
        access: &Access,
        top: &Entry,
        copy: &Attributes,
    ) -> Result<Originals, CallError> {
        let originals = Originals::default();
        let mut directories = HashMap::new();
        let mut pages = TreePages::of(top.clone());
        while let Some(batch) = pages.next(access).await? {
            for (entry, found) in with_inodes(&batch) {
                let twin = match directories.get(&entry.parent).copied() {
                    Some(parent) => if_visible(access.lookup(None, parent, &entry.name()).await)?,
                    None => Some(copy.clone()),
                };
                let Some(twin) = twin.filter(|twin| twin.kind == found.kind) else {
                    continue;
                };
                let is_copied = match found.kind {
                    FileKind::File => (twin.size, twin.mtime) == (found.size, found.mtime),
                    FileKind::Symlink => {
                        access.read_link(twin.inode).await? == access.read_link(found.inode).await?
                    }
                    _ => twin.rdev == found.rdev,
                };
                if is_copied {
                    originals.note(found, twin.inode);
                }
                if found.kind == FileKind::Directory {
                    directories.insert(found.inode, twin.inode);
                    pages.enter(entry);
                }
            }
        }
        Ok(originals)
    }

    /// Returns `inode` with its copy, unless that lacks some of its data.
    fn withdrawal_of(&self, inode: &Attributes) -> Option<Withdrawal> {
        let Copied { copy, version } = *self.0.lock().get(&inode.inode)?;
        let original = inode.inode;
        (inode.kind == FileKind::Directory || version == inode.content_version)
            .then_some(Withdrawal { original, copy })
    }

    /// Removes the originals from the tree `top`, with commands that begin with `required`.
    ///
    /// # Errors
    /// 409 if something else remains.
    pub(crate) async fn remove(
        &self,
        access: &Access,
        mut top: Entry,
        required: &[Operation],
    ) -> Result<(), ApiError> {
        let path = display_names(&top.path);
        // A file may have been copied in a later version than the request has seen.
        top.found = Some(access.lookup(None, top.parent, &top.name()).await?);
        let mut is_complete = true;
        let mut directories = Vec::new();
        let mut pages = TreePages::of(top);
        while let Some(batch) = pages.next(access).await? {
            let (mut files, mut withdrawals) = (Vec::new(), Vec::new());
            for (entry, found) in with_inodes(&batch) {
                let Some(withdrawal) = self.withdrawal_of(found) else {
                    is_complete = false;
                    continue;
                };
                withdrawals.push(withdrawal);
                if found.kind == FileKind::Directory {
                    pages.enter(entry);
                    directories.push(entry.clone());
                } else {
                    files.push(entry.clone());
                }
            }
            // Otherwise whoever loses the files would still find them among the deleted ones.
            access.withdraw(&withdrawals).await?;
            if !remove_all(access, &files, Version::Same, required).await? {
                for file in files.chunks(1) {
                    is_complete &= remove_all(access, file, Version::Same, required).await?;
                }
            }
        }
        for directory in directories.rchunks(1) {
            is_complete &= remove_all(access, directory, Version::Any, required).await?;
        }
        is_complete.ok_or_else(|| {
            ErrorCode::ChangedMeanwhile.because(format!(
                "'/{path}' has changed while it was being moved, so the changed files are still there"
            ))
        })
    }
}

/// Removes `entries` with one command. Returns `false`, and removes none, if one has changed or is not empty.
async fn remove_all(
    access: &Access,
    entries: &[Entry],
    version: Version,
    required: &[Operation],
) -> Result<bool, CallError> {
    if entries.is_empty() {
        return Ok(true);
    }
    let mut operations = required.to_vec();
    for entry in entries {
        operations.extend([entry.unchanged(version), entry.unlinking()]);
    }
    Ok(unless_outdated(access.apply(operations).await)?.is_some())
}
