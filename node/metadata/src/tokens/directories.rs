//! Finds out what has become of the directories of scopes: where they are now, and which a restore has
//! brought back.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::durability::RECOVERY_DIRECTORY;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{FileKind, InodeNumber, Name};

use crate::fault::{Failure, StorageFault};
use crate::namespace::names::Budget;
use crate::snapshots::presence::{ANCESTORS_MAX, ancestors};
use crate::tables::{InodePlace, InodeRecord, Inodes};
use crate::view::View;

impl View {
    /// Returns the current path of a directory, or `None` if it was deleted. That takes one read for each
    /// name. Until the places have been filled in after an upgrade, a name that is not among `earlier` may
    /// cost a scan of its parent.
    pub fn directory_path(
        &self,
        directory: InodeNumber,
        earlier: &[Name],
    ) -> Result<Option<Vec<Name>>, StorageFault> {
        let mut path = Vec::new();
        let mut at = directory;
        let mut earlier = earlier.iter().rev();
        while at != InodeNumber::ROOT {
            let is_linked = |record: &InodeRecord| record.attributes.links > 0 && path.len() < ANCESTORS_MAX;
            let Some(record) = self.get::<Inodes>(&at)?.filter(is_linked) else {
                return Ok(None);
            };
            let parent = record.attributes.parent;
            let guess = earlier.next();
            if let Some(InodePlace::Directory { name, .. }) = record.place {
                path.push(name);
            } else if let Some(name) = guess
                && Failure::split(self.lookup(parent, name))?.is_ok_and(|found| found.inode == at)
            {
                path.push(name.clone());
            } else if let Some((_, name)) =
                self.name_of_directory(None, at, &mut Budget { rows: u64::MAX })?
            {
                path.push(name);
            } else {
                return Ok(None);
            }
            at = parent;
        }
        path.reverse();
        Ok(Some(path))
    }

    /// Returns each recovery directory that has incidents, and their number. A confined mount uses the one in
    /// the root of its scope.
    pub fn recovery_directories(&self) -> Vec<(InodeNumber, u64)> {
        let roots = self.summary.scopes.roots.keys().copied();
        let tops = BTreeSet::from_iter(roots.chain([InodeNumber::ROOT]));
        let found = tops
            .into_iter()
            .filter_map(|top| self.lookup(top, &Name::new(RECOVERY_DIRECTORY).ok()?).ok());
        found
            .filter(|found| found.kind == FileKind::Directory && found.size > 0)
            .map(|directory| (directory.inode, directory.size))
            .collect()
    }

    /// Returns the roots of the scopes that have no tokens.
    pub fn unused_scopes(&self) -> impl Iterator<Item = InodeNumber> {
        let roots = self.summary.scopes.roots.keys().copied();
        roots.filter(|root| !self.summary.scopes.has_tokens(*root))
    }

    /// Returns the present and the new root of each scope that [`quorumfs_proto::Operation::RebindScopes`]
    /// would move.
    pub fn restored_scopes(
        &self,
        copies: &[(InodeNumber, InodeNumber)],
    ) -> Result<BTreeMap<InodeNumber, InodeNumber>, StorageFault> {
        let scopes = &self.summary.scopes;
        let mut successors = BTreeMap::new();
        for (root, origin) in &scopes.origins {
            successors.extend(origin.former_roots.iter().map(|(former, _)| (*former, *root)));
        }
        let mut restored = BTreeMap::new();
        for (original, copy) in copies {
            let root = *successors.get(original).unwrap_or(original);
            // A directory with tokens of its own has been given to somebody else, whose files and history
            // must stay private.
            let is_free = *copy != InodeNumber::ROOT && !scopes.has_tokens(*copy);
            if scopes.has_tokens(root) && is_free && self.is_deleted(root)? && !self.is_deleted(*copy)? {
                restored.insert(root, *copy);
            }
        }
        Ok(restored)
    }

    /// Whether the tokens of `root` may have `copy`, which was restored from `source`. Before the directory
    /// was given to them, it may have served another purpose under another path.
    pub(crate) fn may_follow(
        &self,
        root: InodeNumber,
        copy: InodeNumber,
        source: SnapshotId,
    ) -> Result<bool, StorageFault> {
        let scopes = &self.summary.scopes;
        for token in scopes.tokens.values().filter(|token| token.scope.root == root) {
            if Failure::split(self.resolve(InodeNumber::ROOT, &token.directory))?
                .is_ok_and(|found| found.inode == copy)
            {
                return Ok(true);
            }
        }
        Ok(scopes.root_in(root, source).is_some())
    }

    /// Whether a directory, or one above it, has been removed.
    pub(crate) fn is_deleted(&self, directory: InodeNumber) -> Result<bool, StorageFault> {
        Ok(ancestors(directory, |inode| self.get::<Inodes>(&inode))?.is_none())
    }
}
