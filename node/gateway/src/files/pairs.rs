//! Compares two versions of a tree, for restores, their dry runs and backups.
//!
//! The two versions of a directory are read in step, pairing entries by name. Only one page of each is kept
//! in memory.

use std::cmp::Ordering;

use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name};

use super::entries::{Directories, Entries};
use super::error::CallError;

/// A name and its inode in each version. At least one of the two exists.
pub(crate) struct Pair {
    pub(crate) name: Name,
    /// The inode in the version that is being restored or sent.
    pub(crate) wanted: Option<Attributes>,
    /// The inode in the version that is being replaced.
    pub(crate) other: Option<Attributes>,
}

impl Pair {
    /// Returns both inodes if both are directories, in which case their entries must be compared.
    pub(crate) fn directories(&self) -> Option<(&Attributes, &Attributes)> {
        let both = self.wanted.as_ref().zip(self.other.as_ref());
        both.filter(|(wanted, other)| [wanted.kind, other.kind] == [FileKind::Directory; 2])
    }

    /// Returns both inodes if this is a hard-linked file that restoring a tree leaves in place.
    pub(crate) fn kept_hard_link(&self) -> Option<(&Attributes, &Attributes)> {
        let both = self.wanted.as_ref().zip(self.other.as_ref());
        both.filter(|(wanted, present)| {
            is_hard_linked(wanted) && (self.is_unchanged() || differs_only_in_names(wanted, present))
        })
    }

    pub(crate) fn is_unchanged(&self) -> bool {
        self.wanted
            .as_ref()
            .is_some_and(|wanted| is_unchanged(wanted, self.other.as_ref()))
    }
}

/// Whether both are the same inode, with no change between the two versions.
pub(crate) fn is_unchanged(one: &Attributes, other: Option<&Attributes>) -> bool {
    let state = |of: &Attributes| (of.inode.in_present(), of.ctime, of.content_version);
    other.is_some_and(|other| state(one) == state(other))
}

pub(crate) fn is_hard_linked(inode: &Attributes) -> bool {
    inode.kind != FileKind::Directory && inode.links > 1
}

/// Whether both are the same file, unchanged except for its hard links. Extended attributes are not compared,
/// so it must have none.
fn differs_only_in_names(wanted: &Attributes, present: &Attributes) -> bool {
    let state = |of: &Attributes| {
        (
            of.inode.in_present(),
            of.content_version,
            of.mtime,
            of.mode,
            of.uid,
            of.gid,
            of.xattr_count,
        )
    };
    wanted.xattr_count == 0 && state(wanted) == state(present)
}

/// The entries of both versions, in cookie order. The caller may modify entries that have already been
/// returned.
pub(crate) struct Pairs {
    /// The directory in the version that is being restored or sent.
    pub(crate) wanted: InodeNumber,
    listings: [Entries; 2],
}

impl Pairs {
    /// If `other` is `None`, `wanted` is compared with an empty directory.
    pub(crate) fn of(wanted: InodeNumber, other: Option<InodeNumber>) -> Pairs {
        let listings = [Entries::of(wanted), other.map(Entries::of).unwrap_or_default()];
        Pairs { wanted, listings }
    }

    pub(crate) async fn next(&mut self, source: &impl Directories) -> Result<Option<Pair>, CallError> {
        let [wanted, other] = &mut self.listings;
        let first = [wanted.peek(source).await?, other.peek(source).await?];
        let (order, name) = match first.map(|entry| entry.map(|entry| (entry.cookie, &entry.name))) {
            [None, None] => return Ok(None),
            [Some((_, name)), None] => (Ordering::Less, name.clone()),
            [None, Some((_, name))] => (Ordering::Greater, name.clone()),
            [Some(wanted), Some(other)] => (wanted.cmp(&other), wanted.min(other).1.clone()),
        };
        let take = |listing: &mut Entries, has_it: bool| has_it.then(|| listing.pop())??.attributes;
        Ok(Some(Pair {
            name,
            wanted: take(wanted, order.is_le()),
            other: take(other, order.is_ge()),
        }))
    }
}

/// A directory whose two versions remain to be compared.
pub(crate) struct Compared<Place> {
    /// Where the directory goes: its path, or the live inode that is being filled.
    pub(crate) place: Place,
    pub(crate) wanted: Attributes,
    /// `None` compares `wanted` with an empty directory.
    pub(crate) other: Option<Attributes>,
}

impl<Place> Compared<Place> {
    pub(crate) fn new(place: Place, wanted: &Attributes, other: Option<&Attributes>) -> Self {
        Compared {
            place,
            wanted: wanted.clone(),
            other: other.cloned(),
        }
    }

    pub(crate) fn pairs(&self) -> Pairs {
        Pairs::of(self.wanted.inode, self.other.as_ref().map(|other| other.inode))
    }
}

/// A depth-first walk of both versions. Its user decides which subdirectories to enter; they follow the last
/// entry of their parent.
#[derive(Default)]
pub(crate) struct Comparison {
    left: Vec<Compared<Vec<u8>>>,
}

impl Comparison {
    pub(crate) fn enter(&mut self, path: Vec<u8>, wanted: &Attributes, other: Option<&Attributes>) {
        self.left.push(Compared::new(path, wanted, other));
    }

    /// Returns the number of directories that remain to be compared.
    pub(crate) fn pending(&self) -> usize {
        self.left.len()
    }

    pub(crate) fn next_directory(&mut self) -> Option<Compared<Vec<u8>>> {
        self.left.pop()
    }
}
