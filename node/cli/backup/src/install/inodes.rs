//! Gives each entry its local inode and metadata: a link to the earlier backup's file or the staged one, or
//! a copy if a file that is shared must get other metadata.
//!
//! Invariant: the metadata of a file that has a name outside this backup, as in a published generation, never
//! changes.

use std::borrow::Cow;
use std::collections::HashSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use quorumfs_api::transfer::{Details, Version};
use quorumfs_local::file_errors::if_exists;
use quorumfs_local::tree::{Directory, Entry, is_rejection};
use quorumfs_proto::FileKind;

use super::current::Slot;
use crate::local::{close, copy_sparse, create_special, remove};
use crate::manifest::{Backup, Record};
use crate::metadata;
use crate::staging::Staging;

/// A file with more links is copied, so that all its names fit: ext4 allows 65,000, in all generations
/// together.
const SHARED_LINKS_MAX: u64 = 32_000;

/// What has become of an entry that is not a directory.
pub(super) enum Placed {
    /// It has a new version, and this is its first name.
    Changed(Record),
    Present(Record),
    /// It cannot be created here, so only the lists have it.
    OnlyListed(Record),
    /// It was unreadable, and has no earlier copy.
    Missing,
}

/// Where the staged version of an entry comes from.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Source {
    Cluster,
    EarlierBackup,
}

pub(super) struct Inodes<'a> {
    earlier: &'a Backup,
    staging: &'a Staging,
    is_in_place: bool,
    /// The local inodes in use. Two files of the snapshot must not share one, even if both have its data.
    claimed: HashSet<u64>,
    /// The inodes with several names that have their final metadata.
    linked: HashSet<u64>,
}

impl<'a> Inodes<'a> {
    /// Prepares to build the backup in `dir`.
    pub(super) fn new(earlier: &'a Backup, staging: &'a Staging, dir: &Path) -> Self {
        Inodes {
            earlier,
            staging,
            is_in_place: earlier.dir == dir,
            claimed: HashSet::new(),
            linked: HashSet::new(),
        }
    }

    /// Gives the directory at `place` its metadata. Returns whether it has all of it.
    pub(super) fn set_directory(&self, record: &Record, place: &Path) -> io::Result<bool> {
        let details = self.local_details(record);
        let directory = Directory::at(place)?;
        if !self.is_in_place || !self.staging.abilities.is_at(&details, directory.entry())? {
            metadata::set(&details, directory.entry())?;
        }
        metadata::is_stored(&record.details, directory.entry())
    }

    /// Places an entry that the earlier backup has at the same path.
    pub(super) fn keep(
        &mut self,
        record: Record,
        local_inode: Option<u64>,
        slot: &Slot,
    ) -> io::Result<Placed> {
        let is_own = local_inode.is_none_or(|number| self.claimed.insert(number));
        if !(is_own && self.is_in_place && slot.was_taken()) {
            let source = self.earlier.place(&record.path)?;
            if !is_own || fs::hard_link(&source, &slot.place).is_err() {
                return self.copy_to(&source, record, slot);
            }
        }
        Ok(Placed::Present(record))
    }

    /// Places an entry from the staging directory.
    pub(super) fn take_staged(
        &mut self,
        path: &[u8],
        version: &Version,
        from: Source,
        slot: &Slot,
    ) -> io::Result<Placed> {
        let Some(mut record) = self.staging.record(version)? else {
            return Ok(Placed::Missing);
        };
        record.path = path.to_vec();
        let is_first = !version.is_linked || self.linked.insert(version.inode);
        let source = if version.kind == FileKind::File {
            if is_first {
                self.prepare_file(&record, version.inode, &slot.place, from)?;
            }
            // The `files` of a new generation do not outlive an interruption.
            if self.is_in_place {
                self.staging.set_unshared(version.inode, false)?;
            }
            self.staging.place(version.inode)
        } else {
            let source = self.staging.dir.join(format!("special-{}", version.inode));
            if is_first {
                self.create_special(&record, &source)?;
            }
            source
        };
        match self.link(&source, slot) {
            Ok(()) => {}
            Err(error) if is_rejection(&error) => return Err(error),
            // The filesystem has no hard links, or no more for this file.
            Err(_) if !version.is_linked && version.kind == FileKind::File => slot.replace(&source)?,
            Err(_) => return self.copy_to(&source, record, slot),
        }
        record.is_stored = metadata::is_stored(&record.details, &Entry::open(&slot.place)?)?;
        Ok(if is_first && from == Source::Cluster {
            Placed::Changed(record)
        } else {
            Placed::Present(record)
        })
    }

    /// Returns the metadata for the local entry. A user whom modes bind must be able to read a generation
    /// without changing it.
    fn local_details<'r>(&self, record: &'r Record) -> Cow<'r, Details> {
        let needed = if record.version.kind == FileKind::Directory {
            0o500
        } else {
            0o400
        };
        let mut details = Cow::Borrowed(&record.details);
        if !self.staging.abilities.owners && !self.is_in_place && details.mode & needed != needed {
            details.to_mut().mode |= needed;
        }
        details
    }

    /// Creates a symbolic link, a FIFO or a device with its metadata. Returns whether that was possible.
    fn create_special(&self, record: &Record, place: &Path) -> io::Result<bool> {
        let kind = record.version.kind;
        remove(place)?;
        let is_created = create_special(place, kind, &record.details.target, record.details.device)?;
        if is_created && (self.staging.abilities.links || kind != FileKind::Symlink) {
            metadata::set(&self.local_details(record), &Entry::open(place)?)?;
        }
        Ok(is_created)
    }

    /// Creates a new inode in `slot`, with the data of `source` if it is a regular file.
    fn copy_to(&self, source: &Path, mut record: Record, slot: &Slot) -> io::Result<Placed> {
        let copy = self.staging.dir.join("copy");
        if record.version.kind == FileKind::File {
            remove(&copy)?;
            close(copy_sparse(source, &copy)?)?;
            metadata::set(&self.local_details(&record), &Entry::open(&copy)?)?;
        } else if !self.create_special(&record, &copy)? {
            record.is_stored = false;
            return Ok(Placed::OnlyListed(record));
        }
        slot.replace(&copy)?;
        record.is_stored = metadata::is_stored(&record.details, &Entry::open(&slot.place)?)?;
        Ok(Placed::Present(record))
    }

    /// Gives the staged file `inode` its metadata, after copying it if it is shared.
    fn prepare_file(&mut self, record: &Record, inode: u64, place: &Path, from: Source) -> io::Result<()> {
        let source = self.staging.place(inode);
        let details = self.local_details(record);
        let found = source.symlink_metadata()?;
        if self.staging.is_shared(inode, &found) {
            let is_own = self.claimed.insert(found.ino());
            // A copy could not store more of the metadata.
            let is_final = (from == Source::EarlierBackup && !record.is_stored)
                || self.staging.abilities.is_at(&details, &Entry::open(&source)?)?;
            if is_own && is_final && found.nlink() <= SHARED_LINKS_MAX {
                return Ok(());
            }
            let is_only_here =
                self.is_in_place && found.nlink() == 2 && local_inode(place)? == Some(found.ino());
            if !(is_own && is_only_here) {
                // The copy is not durable yet, so a later run must not trust it.
                self.staging.forget(inode)?;
                self.staging.copy(inode, &source)?;
                if self.is_in_place {
                    fs::File::open(&source)?.sync_data()?;
                }
                self.staging.set_ready(inode, record.clone())?;
            }
        }
        metadata::set(&details, &Entry::open(&source)?)
    }

    /// Makes `slot` a name of the file at `source`.
    fn link(&self, source: &Path, slot: &Slot) -> io::Result<()> {
        match fs::hard_link(source, &slot.place) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            linked => return linked,
        }
        if local_inode(source)? == slot.occupant()?.map(|found| found.ino()) {
            return Ok(());
        }
        let link = self.staging.dir.join("link");
        remove(&link)?;
        fs::hard_link(source, &link)?;
        slot.replace(&link)
    }
}

fn local_inode(place: &Path) -> io::Result<Option<u64>> {
    Ok(if_exists(place.symlink_metadata())?.map(|found| found.ino()))
}
