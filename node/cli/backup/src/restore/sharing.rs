//! Finds the files that can share an inode or their data, and adds up the space that the others need.
//!
//! Invariant: an [`Origin`] may change at any time, so its user checks it first.

use std::collections::{HashMap, HashSet};

use anyhow::Context as _;
use quorumfs_local::tree::split;
use quorumfs_proto::FileKind;

use super::source::MISSING;
use super::views::{Found as _, Live, Saved, Status, Tree as _};
use crate::digest::Digest;
use crate::manifest::Record;

/// A file in the target that has the right data.
#[derive(Clone)]
pub(super) struct Origin {
    pub(super) path: Vec<u8>,
    status: Status,
}

impl Origin {
    fn new(path: &[u8], found: Status) -> Origin {
        Origin {
            path: path.to_vec(),
            status: found,
        }
    }

    /// Whether `found` is still that file, unmodified.
    pub(super) fn is(&self, found: Status) -> bool {
        self.status.inode == found.inode
            && self.status.bytes == found.bytes
            && self.status.mtime == found.mtime
    }
}

/// The inode and the fingerprint in the backup. Carried-over files may repeat an inode number.
type LinkKey = (u64, [u8; 8]);

fn link_key(record: &Record) -> LinkKey {
    (record.version.inode, record.version.fingerprint)
}

/// The files from which others get their inode or their data.
pub(super) struct Origins<'a, S> {
    source: &'a S,
    links: HashMap<LinkKey, Origin>,
    data: HashMap<Digest, Origin>,
    /// For each inode of the target with several names, and its counterpart in the backup, how many of these
    /// names the plan replaces.
    replaced_names: HashMap<(u64, LinkKey), u64>,
}

impl<'a, S: Saved> Origins<'a, S> {
    pub(super) fn new(source: &'a S) -> Self {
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
    pub(super) fn add_replaced(&mut self, record: &Record, old: Status) {
        if record.version.is_linked && old.links > 1 {
            *self
                .replaced_names
                .entry((old.inode, link_key(record)))
                .or_default() += 1;
        }
    }

    /// Whether all names of `old` are to be names of the file `record`.
    pub(super) fn replaces_all_names(&self, record: &Record, old: Status) -> bool {
        old.links == 1 || self.replaced_names.get(&(old.inode, link_key(record))) == Some(&old.links)
    }

    /// Notes that `found` has the data and the metadata of `record`.
    pub(super) fn add(&mut self, record: &Record, path: &[u8], found: Status) {
        if record.version.is_linked {
            self.links
                .entry(link_key(record))
                .or_insert_with(|| Origin::new(path, found));
        }
        self.add_data(record, path, found);
    }

    pub(super) fn add_data(&mut self, record: &Record, path: &[u8], found: Status) {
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
    pub(super) fn add<S: Saved>(
        &mut self,
        record: &Record,
        saved: Option<&S::Tree>,
        old: Option<Status>,
        source: &S,
        target: &impl Live,
    ) -> anyhow::Result<()> {
        if record.version.kind != FileKind::File {
            return Ok(());
        }
        let found = saved
            .map(|saved| saved.look_up(split(&record.path).1))
            .transpose();
        let found = found.context("cannot read it in the backup")?.flatten();
        let found = found.map(|found| found.status());
        let found = found
            .filter(|found| found.kind == FileKind::File)
            .context(MISSING)?;
        self.written_bytes = self.written_bytes.saturating_add(record.version.size);
        if let Some(old) = old.filter(|_| target.frees_replaced_files()) {
            self.freed_bytes += old.stored_bytes;
            self.freed_bytes_max = self.freed_bytes_max.max(old.stored_bytes);
        }
        match source.shared_digest(record).filter(|_| target.shares_data()) {
            Some(digest) => drop(self.shared.insert(digest, found.stored_bytes)),
            None if record.version.is_linked && !self.linked.insert(record.version.inode) => {}
            None => self.other_bytes += found.stored_bytes,
        }
        Ok(())
    }

    pub(super) fn needed<S>(&self, origins: &Origins<S>) -> u64 {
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
