//! The place of an inode, which is a part of its record. [`crate::places`] has the rules.

use quorumfs_proto::{FileKind, InodeNumber, Name};
use serde::{Deserialize, Serialize};

use super::DirentKey;

/// Where one name of an inode is. The order of the variants is part of the encoding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum InodePlace {
    /// Any kind but a directory has only the cookie, which is short, and finds the entry in one read.
    File { directory: InodeNumber, cookie: u64 },
    /// A directory has its name, so a path costs one read for each component.
    Directory { parent: InodeNumber, name: Name },
}

impl InodePlace {
    pub(crate) fn of(key: &DirentKey, kind: FileKind) -> InodePlace {
        if kind == FileKind::Directory {
            InodePlace::Directory {
                parent: key.directory,
                name: key.name.clone(),
            }
        } else {
            InodePlace::File {
                directory: key.directory,
                cookie: key.cookie,
            }
        }
    }

    /// Returns the directory and the cookie of the entry.
    pub(crate) fn slot(&self) -> (InodeNumber, u64) {
        match self {
            InodePlace::File { directory, cookie } => (*directory, *cookie),
            InodePlace::Directory { parent, name } => (*parent, name.cookie()),
        }
    }
}

/// An entry that a transaction has added or removed.
pub(crate) struct PlaceChange {
    pub(crate) inode: InodeNumber,
    pub(crate) kind: FileKind,
    pub(crate) name: Name,
    pub(crate) place: InodePlace,
    pub(crate) is_added: bool,
}

impl PlaceChange {
    pub(crate) fn directory(&self) -> InodeNumber {
        match self.place {
            InodePlace::File { directory, .. } => directory,
            InodePlace::Directory { parent, .. } => parent,
        }
    }

    /// Whether both concern the same name in the same directory.
    pub(crate) fn has_name_of(&self, other: &PlaceChange) -> bool {
        self.directory() == other.directory() && self.name == other.name
    }
}
