//! An inode in the memory of a transaction, with the parts of its earlier state that conditions, quotas and recalls compare it with.

use quorumfs_proto::lease::{ChangedInode, ContentChange, OtherNames};
use quorumfs_proto::{FileKind, Name, Timestamp};

use crate::quotas::queries::Counted;
use crate::tables::InodeRecord;

/// An inode that the mutation has loaded.
pub(crate) struct Loaded {
    pub(crate) record: InodeRecord,
    pub(crate) state: LoadedState,
    /// Its ctime before the mutation.
    pub(crate) ctime_before: Timestamp,
    /// Its content version before the mutation.
    pub(crate) version_before: u64,
    /// Its allocated bytes before the mutation.
    pub(crate) bytes_before: u64,
    /// Its quota usage before the mutation.
    pub(crate) counted_before: Option<Counted>,
}

impl Loaded {
    /// Whether the mutation has created the inode. Content versions begin at 1.
    pub(crate) fn is_new(&self) -> bool {
        self.version_before == 0
    }

    pub(crate) fn kind(&self) -> FileKind {
        self.record.attributes.kind
    }

    pub(crate) fn has_new_content(&self) -> bool {
        self.kind() == FileKind::File && self.record.attributes.content_version != self.version_before
    }

    /// Returns the inode's current quota usage.
    pub(crate) fn counted(&self) -> Option<Counted> {
        match self.state {
            LoadedState::Gone => None,
            LoadedState::AsStored | LoadedState::Changed => Counted::of(&self.record),
        }
    }

    /// Describes the inode's change for lease recalls. `names` are the directory entries that were written in it.
    pub(crate) fn change(&self, names: Vec<Name>) -> Option<ChangedInode> {
        let attributes = &self.record.attributes;
        (self.state != LoadedState::AsStored).then_some(ChangedInode {
            inode: attributes.inode,
            names,
            other_names: match (attributes.kind, attributes.links, self.state) {
                (FileKind::Directory, 1.., LoadedState::Changed) => OtherNames::Kept,
                _ => OtherNames::Gone,
            },
            content: if self.has_new_content() {
                ContentChange::Changed
            } else {
                ContentChange::Same
            },
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoadedState {
    AsStored,
    Changed,
    Gone,
}
