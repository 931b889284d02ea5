//! What a plan may ask about the backup and the target. A restore answers from the disks, and the tests of
//! the plan from tables.
//!
//! Invariant: no question changes anything, except [`Live::open_up`].

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::{fs, io};

use quorumfs_api::transfer::{Details, SavedSettings};
use quorumfs_proto::{FileKind, Timestamp};

use crate::digest::Digest;
use crate::local::{child, kind_of};
use crate::manifest::Record;
use crate::metadata::mtime_of;
use crate::omissions::{Omissions, without_slash};

/// The backup, of which a restore has selected a part.
pub(super) trait Saved {
    type Tree: Tree;

    /// Returns the selected path.
    fn top(&self) -> &[u8];

    /// Returns the selected entries by directory. Parents sort before their subdirectories.
    fn listings(&self) -> &BTreeMap<Vec<u8>, Listing>;

    fn record(&self, offset: u64) -> anyhow::Result<Record>;

    /// Whether `path` is a selected entry.
    fn contains(&self, path: &[u8]) -> bool;

    /// Returns the metadata of the directory at `path`, selected or not, if the backup has it.
    fn directory(&self, path: &[u8]) -> Option<Details>;

    /// Returns the digest of `record` if another selected file may have it too, and can share its data. Only
    /// these digests are worth remembering.
    fn shared_digest(&self, record: &Record) -> Option<Digest>;

    /// Reads the file at `path`, for a record that has no digest.
    fn read_digest(&self, path: &[u8]) -> io::Result<Digest>;

    /// Returns the files that the backup really has, whatever its records say.
    fn files(&self) -> &Self::Tree;

    fn omissions(&self) -> &Omissions;

    fn settings(&self) -> Option<&SavedSettings>;
}

/// The offsets of the records of one directory.
#[derive(Default)]
pub(super) struct Listing {
    /// The directory itself; `None` for the parent of a single selected file.
    pub(super) own: Option<u64>,
    /// Its entries other than directories.
    pub(super) entries: Vec<u64>,
}

/// The target as it is now. Paths are relative to its root.
pub(super) trait Live {
    type Found: Found;
    type Tree: Tree<Found = Self::Found>;

    fn root(&self) -> &Self::Tree;

    /// Returns the path of the copy.
    fn to(&self) -> &[u8];

    /// Returns the length of the selected path in the backup.
    fn top_bytes(&self) -> usize;

    /// Returns the path of the copy of the selected entry `path`.
    fn path_of(&self, path: &[u8]) -> Vec<u8> {
        match without_slash(&path[self.top_bytes()..]) {
            [] => self.to().to_vec(),
            rest => child(self.to(), rest),
        }
    }

    /// Returns where a cluster's `path` is in the backup, if the backup mirrors it.
    fn in_backup<'p>(&self, path: &'p [u8]) -> Option<&'p [u8]>;

    /// Returns `path` as text for a message.
    fn shown(&self, path: &[u8]) -> String;

    /// Whether the directory `path` is itself excluded from snapshots.
    fn is_excluded(&self, path: &[u8]) -> bool;

    /// Returns the buckets that anybody can read, parents first.
    fn public_buckets(&self) -> &[Vec<u8>];

    /// Whether a copy of a file in the target takes no space, and reads no data.
    fn shares_data(&self) -> bool;

    /// Whether a replaced file gives its space back. In a cluster, the snapshot keeps it.
    fn frees_replaced_files(&self) -> bool;

    /// Whether `found` has `details`, apart from anything that the target cannot store.
    fn has_details(&self, found: &Self::Found, details: &Details) -> io::Result<bool>;

    /// Lets this user into its own closed directory `found`, which is at `path`, until the restore ends.
    fn open_up(&self, path: &[u8], found: &Self::Found) -> io::Result<()>;
}

/// An open directory. No path below it follows a symbolic link.
pub(super) trait Tree: Sized {
    type Found: Found;

    fn subdirectory(&self, path: &[u8]) -> io::Result<Self>;

    fn look_up(&self, path: &[u8]) -> io::Result<Option<Self::Found>>;

    fn list(&self) -> io::Result<Vec<Vec<u8>>>;

    fn is_empty(&self) -> io::Result<bool>;

    fn details(&self) -> io::Result<Details>;
}

/// An entry that a lookup has found. All methods but `status` concern one inode, even if the name changes.
pub(super) trait Found {
    /// Returns the status at the time of the lookup.
    fn status(&self) -> Status;

    fn inode_status(&self) -> io::Result<Status>;

    fn details(&self) -> io::Result<Details>;

    /// Reads a regular file. Returns `None` if that is impossible.
    fn digest(&self, progress: &dyn Report) -> Option<Digest>;
}

/// The part of an inode's status on which decisions depend.
#[derive(Clone, Copy)]
pub(super) struct Status {
    pub(super) kind: FileKind,
    pub(super) inode: u64,
    pub(super) links: u64,
    pub(super) bytes: u64,
    /// The size without holes.
    pub(super) stored_bytes: u64,
    pub(super) mtime: Timestamp,
}

impl Status {
    pub(super) fn of(found: &fs::Metadata) -> Status {
        Status {
            kind: kind_of(found),
            inode: found.ino(),
            links: found.nlink(),
            bytes: found.len(),
            stored_bytes: found.len().min(found.blocks().saturating_mul(512)),
            mtime: mtime_of(found),
        }
    }

    pub(super) fn is_directory(self) -> bool {
        self.kind == FileKind::Directory
    }
}

/// Tells the user how a restore is going.
pub(super) trait Report {
    /// Counts bytes that were compared or written.
    fn add(&self, bytes: u64);

    fn warn(&self, text: &str);
}

/// Returns the paths above `path`, beginning with the root.
pub(super) fn ancestors_of(path: &[u8]) -> Vec<&[u8]> {
    let slashes = (0..path.len()).filter(|index| path[*index] == b'/');
    let ends = (!path.is_empty()).then_some(0).into_iter().chain(slashes);
    ends.map(|end| &path[..end]).collect()
}
