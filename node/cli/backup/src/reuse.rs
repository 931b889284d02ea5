//! Finds files that are back in the cluster, as after a restore, in the generations that still have them.
//!
//! Invariant: a file is reused only after its data has been read and compared. Generations are only read.

use std::collections::HashSet;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use jiff::Timestamp;
use quorumfs_local::tree::Place;

use super::local::below;
use super::manifest::{Backup, Record};

/// The generations of a job, newest first, with the times of their snapshots in seconds.
#[derive(Default)]
pub(super) struct Reusable(Vec<(Backup, i64)>);

impl Reusable {
    /// Takes the directories and snapshot times of the generations, oldest first.
    pub(super) fn of<'a>(generations: impl DoubleEndedIterator<Item = (&'a Path, &'a str)>) -> Reusable {
        let open = |(dir, time): (&Path, &str)| {
            let time_s = time.parse().map_or(i64::MAX, Timestamp::as_second);
            (Backup::open(dir, None), time_s)
        };
        Reusable(generations.rev().map(open).collect())
    }

    /// Returns the index of the newest generation that has a file of this size at `path`.
    pub(super) fn with_size(&self, path: &[u8], size: u64) -> Option<usize> {
        self.0
            .iter()
            .position(|(backup, _)| file_in(backup, path, size).is_some())
    }

    pub(super) fn get(&self, index: usize) -> Option<&Backup> {
        self.0.get(index).map(|(backup, _)| backup)
    }

    /// Returns the generations that are not older than the data of a file. For the changes of an ordinary
    /// day, there are none.
    pub(super) fn since(&self, mtime_s: i64) -> impl Iterator<Item = &Backup> {
        let later = self.0.iter().filter(move |(_, time_s)| *time_s >= mtime_s);
        later.map(|(backup, _)| backup)
    }

    /// Returns the place of a file with the path, data and time of `record`. One with another time could not
    /// be shared.
    pub(super) fn twin_of(&self, record: &Record) -> Option<Place> {
        record.digest?;
        let mut tried = HashSet::new();
        self.since(record.details.mtime.seconds).find_map(|backup| {
            let (place, found) = file_in(backup, &record.path, record.version.size)?;
            let is_new = found.mtime() == record.details.mtime.seconds && tried.insert(found.ino());
            (is_new && record.has_data_at(&place)).then_some(place)
        })
    }
}

fn file_in(backup: &Backup, path: &[u8], size: u64) -> Option<(Place, fs::Metadata)> {
    // Most lookups fail, which one system call shows unless the path is too long for it.
    let fits = |found: &fs::Metadata| found.is_file() && found.len() == size;
    let may_fit = below(&backup.files, path).symlink_metadata().map_or_else(
        |error| error.kind() == ErrorKind::InvalidFilename,
        |found| fits(&found),
    );
    may_fit
        .then(|| backup.locate(path))?
        .filter(|(_, found)| fits(found))
}
