//! The dry run of a restore: compares the trees as `rebuild` does, without changing anything.

use std::collections::HashMap;

use quorumfs_proto::{FileKind, InodeNumber, Name};
use serde::Serialize;
use utoipa::ToSchema;

use super::pairs::{Pair, Pairs, is_hard_linked};
use super::spared::Spared;
use crate::files::access::Access;
use crate::files::error::CallError;
use crate::files::locate::display_names;

/// Maximum number of changes that are listed.
const CHANGES_MAX: usize = 1000;

/// The action that a restore would take on an entry.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(in crate::files) enum RestoreAction {
    /// The entry exists only in the snapshot. A directory's contents are not listed separately.
    Add,
    /// The entry differs from its version in the snapshot.
    Replace,
    /// The entry is not in the snapshot. A directory's contents are not listed separately.
    Remove,
}

/// A change that a restore would make.
#[derive(Debug, Serialize, ToSchema)]
pub(in crate::files) struct RestoreChange {
    /// The path from the root.
    path: String,
    /// The action that the restore would take.
    action: RestoreAction,
}

/// The result of the comparison.
#[derive(Debug, Default)]
pub(super) struct Preview {
    /// The number of files and directories that would be restored.
    pub(super) entries: u64,
    /// The total size of those files, in bytes.
    pub(super) bytes: u64,
    /// The number of entries that would be removed.
    pub(super) removed: u64,
    /// The first [`CHANGES_MAX`] changes.
    pub(super) changes: Vec<RestoreChange>,
    /// The bytes that each hard-linked file contributes: its size, counted once, or 0 if an unchanged link to it remains.
    linked_bytes: HashMap<InodeNumber, u64>,
}

impl Preview {
    /// Compares the two states of `top`, which is at `path`, and everything below it.
    pub(super) async fn of(
        access: &Access,
        spared: &Spared,
        path: &[Name],
        top: &Pair,
    ) -> Result<Preview, CallError> {
        let mut preview = Preview::default();
        preview.count(path, top, true);
        let mut left =
            Vec::from_iter(below(top).map(|pairs| (path.to_vec(), pairs, top.directories().is_some())));
        while let Some((mut path, mut pairs, is_listed)) = left.pop() {
            while let Some(pair) = spared.next(&mut pairs, access).await? {
                if let Some(wanted) = pair.wanted.as_ref().filter(|_| pair.is_kept_hard_link()) {
                    preview.linked_bytes.insert(wanted.inode, 0);
                    continue;
                }
                path.push(pair.name.clone());
                preview.count(&path, &pair, is_listed);
                left.extend(below(&pair).map(|pairs| (path.clone(), pairs, pair.directories().is_some())));
                path.pop();
            }
        }
        preview.bytes += preview.linked_bytes.values().sum::<u64>();
        Ok(preview)
    }

    fn count(&mut self, path: &[Name], pair: &Pair, is_listed: bool) {
        if pair.directories().is_some() || pair.is_unchanged() {
            return;
        }
        let action = match (&pair.wanted, &pair.other) {
            (None, _) => RestoreAction::Remove,
            (_, None) => RestoreAction::Add,
            _ => RestoreAction::Replace,
        };
        match &pair.wanted {
            None => self.removed += 1,
            Some(wanted) => {
                self.entries += 1;
                let bytes = if wanted.kind == FileKind::File {
                    wanted.size
                } else {
                    0
                };
                if is_hard_linked(wanted) {
                    self.linked_bytes.entry(wanted.inode).or_insert(bytes);
                } else {
                    self.bytes += bytes;
                }
            }
        }
        if is_listed && self.changes.len() < CHANGES_MAX {
            let path = display_names(path);
            self.changes.push(RestoreChange { path, action });
        }
    }
}

/// Returns the paired entries inside `pair`, if it is a directory in the snapshot.
fn below(pair: &Pair) -> Option<Pairs> {
    let wanted = pair
        .wanted
        .as_ref()
        .filter(|wanted| wanted.kind == FileKind::Directory)?;
    Some(Pairs::of(
        wanted.inode,
        pair.directories().map(|(_, present)| present.inode),
    ))
}
