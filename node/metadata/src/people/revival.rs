//! Gives deleted folders, and the deleted directories of API tokens, the copies that a restore has made.
//!
//! Invariant: nobody gets a copy that has been given to somebody else meanwhile, or one of what the directory
//! was under another path before it became theirs.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{InodeNumber, Name, Timestamp, level};

use super::folders::live_part;
use super::records::FolderRecord;
use super::roster::PeopleEdit;
use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::tokens::anchor::Anchor;
use crate::view::View;

/// The directories that one command reports as restored.
struct Copies<'a> {
    view: &'a View,
    /// The copies that are nobody's yet, by their originals.
    free: BTreeMap<InodeNumber, InodeNumber>,
    /// The time of the snapshot; `None` for a backup, whose restore has compared the paths.
    source: Option<Timestamp>,
}

impl Copies<'_> {
    /// Moves `anchor`, which was resolved from `path`, to its copy. Returns whether there is one.
    fn revive(&self, path: &[Name], anchor: &mut Anchor) -> Result<bool, StorageFault> {
        let at_path = || self.view.directory_at(live_part(path).0);
        let is_earlier = |source: Timestamp| source < anchor.resolved;
        let copy = match anchor.inode() {
            // The directory was missing already when its path was resolved.
            None if self.source.is_none_or(is_earlier) => {
                at_path()?.filter(|found| self.free.values().any(|copy| copy == found))
            }
            None => None,
            Some(present) => match anchor.inodes.iter().find_map(|inode| self.free.get(inode)) {
                Some(_) if !self.view.is_deleted(present)? => None,
                Some(copy) if self.source.is_some_and(is_earlier) => at_path()?.filter(|found| found == copy),
                copy => copy.copied(),
            },
        };
        match copy {
            Some(copy) if !self.view.is_deleted(copy)? => {
                anchor.move_to(copy);
                Ok(true)
            }
            _ => Ok(false),
        }
    }

    /// Returns `folder` at its copy, if there is one.
    fn revived(&self, folder: &FolderRecord) -> Result<Option<FolderRecord>, StorageFault> {
        let mut folder = folder.clone();
        Ok(self.revive(&folder.path, &mut folder.anchor)?.then_some(folder))
    }

    fn edit_of_people(&self) -> Result<PeopleEdit, StorageFault> {
        let people = &self.view.summary.people;
        let mut edit = PeopleEdit {
            epoch: people.epoch + 1,
            ..PeopleEdit::default()
        };
        for (name, before) in &people.groups {
            if let Some(folder) = &before.directory
                && let Some(folder) = self.revived(folder)?
            {
                let mut group = before.clone();
                group.directory = Some(folder);
                edit.groups.insert(name.clone(), Some(group));
            }
        }
        for (name, before) in &people.users {
            let mut user = before.clone();
            let parts = user
                .groups
                .values_mut()
                .filter_map(|membership| membership.part.as_mut());
            for folder in parts.chain([&mut user.home.directory]) {
                self.revive(&folder.path, &mut folder.anchor)?;
            }
            if user != *before {
                edit.users.insert(name.clone(), Some(user));
            }
        }
        Ok(edit)
    }
}

impl RowWriter {
    /// The part of [`quorumfs_proto::Operation::RebindScopes`] for anchors. It must precede that for mount
    /// tokens, after which the copies would no longer look free.
    pub(crate) fn revive_anchors(
        &mut self,
        copies: &[(InodeNumber, InodeNumber)],
        source: Option<SnapshotId>,
    ) -> Result<(), Failure> {
        if self.feature_level() < level::FOLDERS {
            return Ok(());
        }
        let mut tokens = self.tokens()?;
        tokens.retain(|(_, token)| !token.directory.is_empty());
        let of_tokens = BTreeSet::from_iter(tokens.iter().filter_map(|(_, token)| token.anchor.inode()));
        let is_free = |copy: InodeNumber| {
            copy != InodeNumber::ROOT
                && !of_tokens.contains(&copy)
                && !self.summary.scopes.has_tokens(copy)
                && self.summary.people.folder_owner(copy).is_none()
        };
        let time_of = |id| {
            self.snapshots()
                .find(|snapshot| snapshot.id == id)
                .map(|snapshot| snapshot.time)
        };
        let copies = Copies {
            view: self,
            free: copies
                .iter()
                .copied()
                .filter(|(_, copy)| is_free(*copy))
                .collect(),
            source: source.map(|id| time_of(id).unwrap_or_default()),
        };
        let edit = copies.edit_of_people()?;
        let mut revived = Vec::new();
        for (id, mut token) in tokens {
            if copies.revive(&token.directory, &mut token.anchor)? {
                revived.push((id, token.anchor));
            }
        }
        for (id, anchor) in revived {
            self.change_credential(id, |credential| credential.anchor = anchor)?;
        }
        if !edit.users.is_empty() || !edit.groups.is_empty() {
            self.put_people(&edit);
        }
        Ok(())
    }
}
