//! Visits the entries of a live tree in batches, parents before their children.
//!
//! Invariant: only the directories that the caller enters are read, and one that has been removed meanwhile
//! counts as empty. The caller may change or remove the entries that it has received.

use std::collections::VecDeque;

use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name};

use super::access::{Access, if_present};
use super::conditional::Entry;
use super::entries::Entries;
use super::error::CallError;

/// The number of entries in a batch. Five operations for each fit into one command.
const BATCH_ENTRIES_MAX: usize = 48;

/// A directory that is being read.
struct Listing {
    path: Vec<Name>,
    inode: InodeNumber,
    entries: Entries,
}

/// A reader of a tree.
pub(crate) struct TreePages {
    ready: VecDeque<Entry>,
    /// The directories that were entered, and have not been read to their end.
    left: Vec<Listing>,
}

impl TreePages {
    /// The first batch will consist of `top`.
    pub(crate) fn of(top: Entry) -> TreePages {
        TreePages {
            ready: [top].into(),
            left: Vec::new(),
        }
    }

    /// Lets later batches have the entries of `entry`, if that is a directory.
    pub(crate) fn enter(&mut self, entry: &Entry) {
        if let Some(found) = entry
            .found
            .as_ref()
            .filter(|found| found.kind == FileKind::Directory)
        {
            self.left.push(Listing {
                path: entry.path.clone(),
                inode: found.inode,
                entries: Entries::of(found.inode),
            });
        }
    }

    /// Returns some entries of one directory, or `None` at the end.
    pub(crate) async fn next(&mut self, access: &Access) -> Result<Option<Vec<Entry>>, CallError> {
        while self.ready.is_empty() {
            let Some(listing) = self.left.last_mut() else {
                return Ok(None);
            };
            match if_present(listing.entries.next_page(access).await)?.flatten() {
                Some(page) => self.ready.extend(page.into_iter().map(|listed| Entry {
                    path: [&listing.path[..], &[listed.name]].concat(),
                    parent: listing.inode,
                    found: listed.attributes,
                })),
                None => drop(self.left.pop()),
            }
        }
        let count = self.ready.len().min(BATCH_ENTRIES_MAX);
        Ok(Some(self.ready.drain(..count).collect()))
    }
}

/// Returns the entries of a batch together with their inodes.
pub(crate) fn with_inodes(batch: &[Entry]) -> impl Iterator<Item = (&Entry, &Attributes)> {
    batch
        .iter()
        .filter_map(|entry| Some((entry, entry.found.as_ref()?)))
}
