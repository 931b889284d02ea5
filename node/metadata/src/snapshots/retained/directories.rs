//! Attributes the data that one snapshot retains to the directories of that snapshot.
//!
//! Files have no parent pointer, so the snapshot's directory entries are scanned once for each batch of
//! files. Every byte is counted once, even if its file has several names or clones.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::ops::AddAssign;

use quorumfs_proto::snapshot::{Snapshot, SnapshotId};
use quorumfs_proto::{FsError, InodeNumber};

use super::scan::Scan;
use crate::fault::{Failure, StorageFault};
use crate::namespace::names::Budget;
use crate::store::overlay::KeyRange;
use crate::tables::Dirents;
use crate::view::View;

/// The number of files in a batch, which takes 50 MiB.
const FILES_MAX: usize = if cfg!(test) { 3 } else { 1_800_000 };
/// Maximum number of directories in memory. When it is reached, the smaller half is added to the remainder.
const DIRECTORIES_MAX: usize = 200_000;

/// The data that a snapshot retains for the files directly in one directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetainingDirectory {
    /// The absolute path in the snapshot. `None` stands for the remainder: all other directories, and files
    /// without a name.
    pub path: Option<Vec<u8>>,
    /// The bytes that only this snapshot retains.
    pub bytes: u64,
    /// The bytes that it retains together with other snapshots.
    pub shared_bytes: u64,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Sizes {
    alone: u64,
    shared: u64,
}

impl AddAssign for Sizes {
    fn add_assign(&mut self, other: Sizes) {
        self.alone += other.alone;
        self.shared += other.shared;
    }
}

#[derive(Default)]
struct Sums {
    files: HashMap<InodeNumber, Sizes>,
    directories: HashMap<InodeNumber, Sizes>,
    remainder: Sizes,
}

impl Sums {
    fn move_files_to_directories(&mut self, view: &View, snapshot: &Snapshot) -> Result<(), StorageFault> {
        for row in view.scan_at::<Dirents>(Some(snapshot), KeyRange::ALL)? {
            if self.files.is_empty() {
                break;
            }
            let (key, entry) = row?;
            if let Some(sizes) = entry.and_then(|entry| self.files.remove(&entry.inode)) {
                if self.directories.len() == DIRECTORIES_MAX {
                    self.directories = self.take_largest(DIRECTORIES_MAX / 2).into_iter().collect();
                }
                *self.directories.entry(key.directory).or_default() += sizes;
            }
        }
        self.files.drain().for_each(|(_, sizes)| self.remainder += sizes);
        Ok(())
    }

    /// Returns the largest directories, and adds the others to the remainder.
    fn take_largest(&mut self, count_max: usize) -> Vec<(InodeNumber, Sizes)> {
        let mut all: Vec<_> = self.directories.drain().collect();
        all.sort_by_key(|(directory, sizes)| (Reverse(sizes.alone + sizes.shared), *directory));
        for (_, sizes) in all.drain(count_max.min(all.len())..) {
            self.remainder += sizes;
        }
        all
    }
}

impl View {
    /// Returns the `count_max` directories for which a snapshot retains the most data, largest first,
    /// followed by the remainder if there is one. Reads the history of all extents and the snapshot's
    /// directory entries, and blocks on disk I/O.
    ///
    /// # Errors
    /// [`FsError::NotFound`] if the snapshot does not exist.
    pub fn retaining_directories(
        &self,
        id: SnapshotId,
        count_max: usize,
    ) -> Result<Vec<RetainingDirectory>, Failure> {
        let snapshot = self.summary.snapshots.get(id).ok_or(FsError::NotFound)?;
        let mut sums = Sums::default();
        let mut outcome = Ok(());
        Scan::new(self).data_of(id, |file, bytes, holders| {
            if outcome.is_err() {
                return;
            }
            let sizes = sums.files.entry(file).or_default();
            match holders {
                1 => sizes.alone += bytes,
                _ => sizes.shared += bytes,
            }
            if sums.files.len() == FILES_MAX {
                outcome = sums.move_files_to_directories(self, snapshot);
            }
        })?;
        outcome?;
        sums.move_files_to_directories(self, snapshot)?;

        let mut found = Vec::new();
        let mut budget = Budget { rows: u64::MAX };
        let mut known = BTreeMap::from([(InodeNumber::ROOT, b"/".to_vec())]);
        for (directory, sizes) in sums.take_largest(count_max) {
            match self.path_of_directory(Some(snapshot), directory, &mut known, &mut budget)? {
                Some(mut path) => {
                    path.pop_if(|_| directory != InodeNumber::ROOT);
                    found.push((Some(path), sizes));
                }
                None => sums.remainder += sizes,
            }
        }
        if sums.remainder != Sizes::default() {
            found.push((None, sums.remainder));
        }
        let found = found.into_iter().map(|(path, sizes)| RetainingDirectory {
            path,
            bytes: sizes.alone,
            shared_bytes: sizes.shared,
        });
        Ok(found.collect())
    }
}
