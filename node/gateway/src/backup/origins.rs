//! Detects renames for incremental backups, by finding the paths that moved files had in the receiver's
//! snapshot.
//!
//! A file's inode does not record its directory. The sender therefore collects the names that have
//! disappeared and, after comparing all directories, searches them for the moved inodes. Memory is bounded; a
//! file whose old path is not found is sent in full.

use std::collections::{HashMap, HashSet};

use quorumfs_proto::{Attributes, FileKind, InodeNumber, Timestamp};

use crate::files::access::Access;
use crate::files::entries::StreamedPages;
use crate::files::walk::{Descendants, WalkEntry};

/// Maximum number of entries in each table, about 30 MiB. Once a table of files is half full, it accepts only
/// large files.
const ENTRIES_MAX: usize = 128 << 10;
const LARGE_BYTES: u64 = 1 << 20;
/// A file of at most this size is sent again: a reference to it would not be much shorter.
const SMALL_BYTES: u64 = 2048;
/// The allowance for clock skew, because a file's birth time may come from a mount's clock.
const CLOCK_ERROR_S: i64 = 3600;

#[derive(Default)]
pub(super) struct Origins {
    since: Timestamp,
    files: HashMap<InodeNumber, WalkEntry>,
    directories: Vec<(Vec<u8>, InodeNumber)>,
}

/// Whether `file` is large enough to be added to a table that already has `count` entries.
fn is_worthwhile(file: &Attributes, count: usize) -> bool {
    let count_max = if file.size >= LARGE_BYTES {
        ENTRIES_MAX
    } else {
        ENTRIES_MAX / 2
    };
    file.kind == FileKind::File && file.size > SMALL_BYTES && count < count_max
}

impl Origins {
    /// `since` is the time of the receiver's snapshot.
    pub(super) fn new(since: Timestamp) -> Origins {
        Origins {
            since,
            ..Origins::default()
        }
    }

    pub(super) fn entry_count(&self) -> usize {
        self.files.len() + self.directories.len()
    }

    /// Whether to search for an earlier path of `file`, given that `waiting` files are already queued for the
    /// search.
    pub(super) fn may_have_moved(&self, file: &Attributes, waiting: usize) -> bool {
        file.birth_time.seconds <= self.since.seconds.saturating_add(CLOCK_ERROR_S)
            && is_worthwhile(file, waiting)
    }

    /// Notes that the receiver has `earlier` at `path`, where the new snapshot has something else.
    pub(super) fn note(&mut self, path: &[u8], earlier: &Attributes) {
        if earlier.kind == FileKind::Directory && self.directories.len() < ENTRIES_MAX {
            self.directories.push((path.to_vec(), earlier.inode));
        } else if is_worthwhile(earlier, self.files.len()) {
            let path = path.to_vec();
            let attributes = earlier.clone();
            self.files
                .insert(earlier.inode.in_present(), WalkEntry { path, attributes });
        }
    }

    /// Returns the earlier versions of the files `sought`, keyed by their inode numbers in the live
    /// filesystem.
    pub(super) async fn find(
        mut self,
        access: &Access,
        mut sought: HashSet<InodeNumber>,
    ) -> anyhow::Result<HashMap<InodeNumber, WalkEntry>> {
        self.files.retain(|inode, _| sought.remove(inode));
        let mut below = Descendants::of(self.directories);
        while !sought.is_empty()
            && let Some(entry) = below.next(&StreamedPages(access)).await?
        {
            let inode = entry.attributes.inode.in_present();
            if sought.remove(&inode) {
                self.files.insert(inode, entry);
            }
        }
        Ok(self.files)
    }
}
