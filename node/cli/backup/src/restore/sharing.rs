//! Finds the files that can share an inode or their data, and adds up the space that the others need.
//!
//! Invariant: an [`Origin`] may change at any time, so its user checks it first.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;

use anyhow::Context as _;
use quorumfs_local::tree::{Directory, split};
use quorumfs_proto::{FileKind, Timestamp};

use super::source::{MISSING, Source};
use super::target::Target;
use crate::digest::Digest;
use crate::manifest::Record;
use crate::metadata::mtime_of;

/// A file in the target that has the right data.
#[derive(Clone)]
pub(super) struct Origin {
    pub(super) path: Vec<u8>,
    status: (u64, u64, Timestamp),
}

impl Origin {
    fn new(path: &[u8], found: &fs::Metadata) -> Origin {
        Origin {
            path: path.to_vec(),
            status: (found.ino(), found.len(), mtime_of(found)),
        }
    }

    /// Whether `found` is still that file, unmodified.
    pub(super) fn is(&self, found: &fs::Metadata) -> bool {
        self.status == (found.ino(), found.len(), mtime_of(found))
    }
}

/// The inode and the fingerprint in the backup. Carried-over files may repeat an inode number.
type LinkKey = (u64, [u8; 8]);

fn link_key(record: &Record) -> LinkKey {
    (record.version.inode, record.version.fingerprint)
}

/// The files from which others get their inode or their data.
pub(super) struct Origins<'a> {
    source: &'a Source<'a>,
    links: HashMap<LinkKey, Origin>,
    data: HashMap<Digest, Origin>,
    /// For each inode of the target with several names, and its counterpart in the backup, how many of these
    /// names the plan replaces.
    replaced_names: HashMap<(u64, LinkKey), u64>,
}

impl<'a> Origins<'a> {
    pub(super) fn new(source: &'a Source<'a>) -> Origins<'a> {
        Origins {
            source,
            links: HashMap::new(),
            data: HashMap::new(),
            replaced_names: HashMap::new(),
        }
    }

    pub(super) fn link_for(&self, record: &Record) -> Option<&Origin> {
        self.links
            .get(&link_key(record))
            .filter(|_| record.version.is_linked)
    }

    pub(super) fn data_for(&self, record: &Record) -> Option<&Origin> {
        self.data.get(record.digest.as_ref()?)
    }

    /// Notes that `record` replaces one name of `old`.
    pub(super) fn add_replaced(&mut self, record: &Record, old: &fs::Metadata) {
        if record.version.is_linked && old.nlink() > 1 {
            *self
                .replaced_names
                .entry((old.ino(), link_key(record)))
                .or_default() += 1;
        }
    }

    /// Whether all names of `old` are to be names of the file `record`.
    pub(super) fn replaces_all_names(&self, record: &Record, old: &fs::Metadata) -> bool {
        old.nlink() == 1 || self.replaced_names.get(&(old.ino(), link_key(record))) == Some(&old.nlink())
    }

    /// Notes that `found` has the data and the metadata of `record`.
    pub(super) fn add(&mut self, record: &Record, path: &[u8], found: &fs::Metadata) {
        if record.version.is_linked {
            self.links
                .entry(link_key(record))
                .or_insert_with(|| Origin::new(path, found));
        }
        self.add_data(record, path, found);
    }

    pub(super) fn add_data(&mut self, record: &Record, path: &[u8], found: &fs::Metadata) {
        if let Some(digest) = self.source.shared_digest(record) {
            self.data.insert(digest, Origin::new(path, found));
        }
    }

    /// Whether other entries may get their inode or their data from the copy of `record`.
    pub(super) fn needs(&self, record: &Record) -> bool {
        record.version.is_linked || self.source.shared_digest(record).is_some()
    }
}

/// Adds up the space that the plan needs.
#[derive(Default)]
pub(super) struct Space {
    /// The data that is written once for all files with its digest.
    shared: HashMap<Digest, u64>,
    linked: HashSet<u64>,
    other_bytes: u64,
    /// The sum and the maximum of the replaced files that give their space back.
    freed_bytes: u64,
    freed_bytes_max: u64,
    pub(super) written_bytes: u64,
}

impl Space {
    /// Adds a pending entry of the backup's directory `saved`, which replaces `old`. Fails if its data is
    /// missing.
    pub(super) fn add(
        &mut self,
        record: &Record,
        saved: Option<&Directory>,
        old: Option<&fs::Metadata>,
        source: &Source,
        target: &Target,
    ) -> anyhow::Result<()> {
        if record.version.kind != FileKind::File {
            return Ok(());
        }
        let found = saved.map(|saved| saved.find(split(&record.path).1)).transpose();
        let found = found.context("cannot read it in the backup")?.flatten();
        let (_, found) = found.filter(|(_, found)| found.is_file()).context(MISSING)?;
        let stored = |found: &fs::Metadata| found.len().min(found.blocks().saturating_mul(512));
        self.written_bytes = self.written_bytes.saturating_add(record.version.size);
        if let Some(old) = old.filter(|_| target.storage.frees_replaced_files()) {
            self.freed_bytes += stored(old);
            self.freed_bytes_max = self.freed_bytes_max.max(stored(old));
        }
        match source
            .shared_digest(record)
            .filter(|_| target.storage.shares_data())
        {
            Some(digest) => drop(self.shared.insert(digest, stored(&found))),
            None if record.version.is_linked && !self.linked.insert(record.version.inode) => {}
            None => self.other_bytes += stored(&found),
        }
        Ok(())
    }

    pub(super) fn needed(&self, origins: &Origins) -> u64 {
        let is_new = |digest: &Digest| !origins.data.contains_key(digest);
        let shared: u64 = self
            .shared
            .iter()
            .filter(|(digest, _)| is_new(digest))
            .map(|(_, bytes)| bytes)
            .sum();
        (shared + self.other_bytes + self.freed_bytes_max).saturating_sub(self.freed_bytes)
    }
}
