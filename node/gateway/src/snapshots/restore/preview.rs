//! The dry run of a restore: lists and counts the changes that the survey finds, without making them.

use std::collections::HashMap;

use quorumfs_api::snapshots::{RestoreAction, RestoreChange};
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name};

use super::spared::Spared;
use super::survey::{Survey, Tally};
use crate::files::access::Access;
use crate::files::entries::visit_tree;
use crate::files::error::CallError;
use crate::files::locate::display_names;
use crate::files::pairs::{Pair, is_hard_linked};

/// Maximum number of changes that are listed.
const CHANGES_MAX: usize = 1000;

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
    /// The size of each hard-linked file to restore. It counts once, and only if no unchanged link to it remains.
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
        // A preview ignores the parent, which may not exist yet.
        let survey = Survey::of(access, spared, InodeNumber::ROOT, path, top, &mut preview).await?;
        preview
            .linked_bytes
            .retain(|inode, _| !survey.kept_links.contains_key(inode));
        preview.bytes += preview.linked_bytes.values().sum::<u64>();
        Ok(preview)
    }

    fn count(&mut self, wanted: &Attributes) {
        self.entries += 1;
        match wanted.kind {
            FileKind::File if is_hard_linked(wanted) => {
                self.linked_bytes.insert(wanted.inode, wanted.size);
            }
            FileKind::File => self.bytes += wanted.size,
            _ => {}
        }
    }
}

impl Tally for Preview {
    async fn add(
        &mut self,
        access: &Access,
        _: InodeNumber,
        path: &[Name],
        pair: &Pair,
    ) -> Result<(), CallError> {
        let action = match (&pair.wanted, &pair.other) {
            (None, _) => RestoreAction::Remove,
            (_, None) => RestoreAction::Add,
            _ => RestoreAction::Replace,
        };
        match &pair.wanted {
            None => self.removed += 1,
            Some(wanted) => visit_tree(access, wanted, |entry| self.count(entry)).await?,
        }
        if self.changes.len() < CHANGES_MAX {
            let path = display_names(path);
            self.changes.push(RestoreChange { path, action });
        }
        Ok(())
    }
}
