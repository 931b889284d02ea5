//! The manifest, which has a record for each entry of a pulled backup, and lookups in an existing backup.
//!
//! A manifest only saves work: without one, or beyond a corrupt record, files are compared with the cluster
//! by their data. Memory holds 32 bytes for each record.
//!
//! Invariant: a lookup never follows a symbolic link, so it finds nothing outside the backup.

use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use quorumfs_api::transfer::{Details, Version};
use quorumfs_local::tree::{Directory, Entry, Place, split};
use quorumfs_proto::FileKind;
use serde::{Deserialize, Serialize};

use super::description::{Description, FILES, MANIFEST};
use super::digest::{self, Digest};
use super::local::{child, kind_of, open_own};
use super::metadata::{self, MTIME_ERROR_S};
use super::records;

/// The maximum number of names of one inode that are tried.
const NAMES_MAX: usize = 8;
/// A fingerprint that no version has, so that the entry is fetched again.
pub(super) const UNKNOWN: [u8; 8] = [0; 8];

/// An entry of a backup. Manifests store this, so a change needs a new format of [`records`].
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Record {
    /// Relative to `files`.
    pub(super) path: Vec<u8>,
    pub(super) version: Version,
    pub(super) details: Details,
    /// Present for a regular file.
    pub(super) digest: Option<Digest>,
    /// Whether the local entry has all of `details`.
    pub(super) is_stored: bool,
}

impl Record {
    /// Whether `found` looks like the entry that this record describes.
    pub(super) fn matches(&self, found: &fs::Metadata) -> bool {
        let error_s = metadata::mtime_of(found)
            .seconds
            .abs_diff(self.details.mtime.seconds);
        // A filesystem may be unable to store the time.
        let has_time = error_s <= MTIME_ERROR_S || !self.is_stored;
        kind_of(found) == self.version.kind
            && (!found.is_file() || (found.len() == self.version.size && has_time))
    }

    /// Reads the file at `place`, and returns whether it has the recorded data.
    pub(super) fn has_data_at(&self, place: &Path) -> bool {
        let found = || open_own(place).and_then(|file| digest::of_file(&file)).ok();
        self.digest.is_none() || self.digest == found()
    }
}

/// An existing backup, which may be empty.
pub(super) struct Backup {
    /// The canonical path of the directory that contains `files`.
    pub(super) dir: PathBuf,
    pub(super) files: PathBuf,
    manifest: Option<File>,
    /// Inode numbers and hashes of paths, sorted, with the offsets of their records.
    by_inode: Vec<(u64, u64)>,
    by_path: Vec<(u64, u64)>,
    hasher: RandomState,
    /// The directory of the last lookup, with its path relative to `dir`.
    current: Mutex<Option<(Vec<u8>, Directory)>>,
}

impl Backup {
    pub(super) fn open(dir: &Path, description: Option<&Description>) -> Backup {
        let is_pulled = description.is_some_and(|description| description.pulled.is_some());
        let mut backup = Backup {
            dir: dir.to_path_buf(),
            files: dir.join(FILES),
            manifest: if is_pulled {
                File::open(dir.join(MANIFEST)).ok()
            } else {
                None
            },
            by_inode: Vec::new(),
            by_path: Vec::new(),
            hasher: RandomState::new(),
            current: Mutex::default(),
        };
        for (offset, record) in backup.records() {
            backup.by_inode.push((record.version.inode, offset));
            backup
                .by_path
                .push((backup.hasher.hash_one(&record.path[..]), offset));
        }
        backup.by_inode.sort_unstable();
        backup.by_path.sort_unstable();
        backup
    }

    pub(super) fn record_count(&self) -> u64 {
        self.by_inode.len() as u64
    }

    /// Returns the intact records, with their offsets.
    pub(super) fn records(&self) -> impl Iterator<Item = (u64, Record)> + use<> {
        let all = self
            .manifest
            .as_ref()
            .and_then(|_| records::read_all(&self.dir.join(MANIFEST)).ok());
        all.into_iter().flatten().map_while(Result::ok)
    }

    fn matching<'a>(&'a self, index: &'a [(u64, u64)], key: u64) -> impl Iterator<Item = Record> + 'a {
        let from = &index[index.partition_point(|(other, _)| *other < key)..];
        let found = from
            .iter()
            .take_while(move |(other, _)| *other == key)
            .take(NAMES_MAX);
        found.filter_map(|(_, offset)| records::read_at(self.manifest.as_ref()?, *offset).ok())
    }

    /// Returns records of the inode that has `version` now.
    pub(super) fn of_inode(&self, version: &Version) -> Vec<Record> {
        let all = self.matching(&self.by_inode, version.inode);
        all.filter(|record| record.version.kind == version.kind).collect()
    }

    pub(super) fn at_path(&self, path: &[u8]) -> Option<Record> {
        self.matching(&self.by_path, self.hasher.hash_one(path))
            .find(|record| record.path == path)
    }

    /// Returns the place and the status of the entry at `path`, if there is one.
    /// A place keeps its directory open, so only a few may be held.
    pub(super) fn locate(&self, path: &[u8]) -> Option<(Place, fs::Metadata)> {
        let place = self.place(path).ok()?;
        let found = place.symlink_metadata().ok()?;
        Some((place, found))
    }

    /// Returns the place of `path`, whose parent must exist.
    pub(super) fn place(&self, path: &[u8]) -> io::Result<Place> {
        let path = match path {
            [] => FILES.into(),
            _ => child(FILES.as_bytes(), path),
        };
        let (parent, name) = split(&path);
        let mut current = self.current.lock();
        match &*current {
            Some((known, directory)) if known == parent => directory.place(name),
            _ => {
                let directory = Directory::open(&self.dir)?.below(parent)?;
                current.insert((parent.to_vec(), directory)).1.place(name)
            }
        }
    }

    /// Returns a record for the entry at `path`, which is made from the entry itself if the manifest has
    /// none.
    pub(super) fn describe(&self, path: &[u8]) -> io::Result<Option<Record>> {
        let Some((place, found)) = self.locate(path) else {
            return Ok(None);
        };
        if let Some(record) = self.at_path(path).filter(|record| record.matches(&found)) {
            return Ok(Some(record));
        }
        let kind = kind_of(&found);
        let digest = found.is_file().then(|| digest::of_file(&open_own(&place)?));
        let record = Record {
            path: path.to_vec(),
            version: Version {
                inode: 0,
                kind,
                size: if found.is_file() { found.len() } else { 0 },
                is_linked: false,
                content_version: 0,
                fingerprint: UNKNOWN,
            },
            details: metadata::read(&Entry::open(&place)?)?,
            digest: digest.transpose()?,
            is_stored: true,
        };
        Ok((kind != FileKind::Socket).then_some(record))
    }
}
