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

/// What a staged file needs before it is linked into the backup.
enum Preparation {
    /// It stays shared with an earlier backup, and has its metadata.
    Nothing,
    /// No name outside this backup shows the change.
    SetMetadata,
    /// It needs an inode of its own, which then gets the metadata.
    Copy,
}

pub(super) struct Inodes<'a> {
    earlier: &'a Backup,
    staging: &'a Staging,
    /// Whether the earlier backup is being updated, instead of a new generation built beside it.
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
        let may_link = local_inode.is_none_or(|number| self.claimed.insert(number));
        if may_link && self.is_in_place && slot.was_taken() {
            return Ok(Placed::Present(record));
        }
        let source = self.earlier.place(&record.path)?;
        if may_link && fs::hard_link(&source, &slot.place).is_ok() {
            return Ok(Placed::Present(record));
        }
        self.copy_to(&source, record, slot)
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
        let is_first_name = !version.is_linked || self.linked.insert(version.inode);
        let source = if version.kind == FileKind::File {
            if is_first_name {
                self.prepare_file(&record, version.inode, &slot.place, from)?;
            }
            // The `files` of a new generation do not outlive an interruption.
            if self.is_in_place {
                self.staging.set_unshared(version.inode, false)?;
            }
            self.staging.place(version.inode)
        } else {
            let source = self.staging.dir.join(format!("special-{}", version.inode));
            if is_first_name {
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
        Ok(if is_first_name && from == Source::Cluster {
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

    /// Gives the staged file `inode`, which is going to `place`, the metadata of `record`.
    fn prepare_file(&mut self, record: &Record, inode: u64, place: &Path, from: Source) -> io::Result<()> {
        let staged = self.staging.place(inode);
        let found = staged.symlink_metadata()?;
        let preparation = if !self.staging.is_shared(inode, &found) {
            Preparation::SetMetadata
        } else if self.claimed.insert(found.ino()) {
            self.preparation_of_shared(record, &staged, &found, place, from)?
        } else {
            // Another file of the snapshot has this inode.
            Preparation::Copy
        };
        match preparation {
            Preparation::Nothing => return Ok(()),
            Preparation::SetMetadata => {}
            Preparation::Copy => self.unshare(record, inode, &staged)?,
        }
        metadata::set(&self.local_details(record), &Entry::open(&staged)?)
    }

    /// Decides on the file `staged`, which has the status `found` and other names.
    fn preparation_of_shared(
        &self,
        record: &Record,
        staged: &Path,
        found: &fs::Metadata,
        place: &Path,
        from: Source,
    ) -> io::Result<Preparation> {
        // If the earlier backup could not store all of the metadata, a copy could not either.
        let has_metadata = (from == Source::EarlierBackup && !record.is_stored)
            || self
                .staging
                .abilities
                .is_at(&self.local_details(record), &Entry::open(staged)?)?;
        if has_metadata && found.nlink() <= SHARED_LINKS_MAX {
            return Ok(Preparation::Nothing);
        }
        // Its only other name is the entry that is being updated.
        if self.is_in_place && found.nlink() == 2 && local_inode(place)? == Some(found.ino()) {
            return Ok(Preparation::SetMetadata);
        }
        Ok(Preparation::Copy)
    }

    /// Replaces the file `staged` with a copy that has no other name.
    fn unshare(&self, record: &Record, inode: u64, staged: &Path) -> io::Result<()> {
        // The copy is not durable yet, so a later run must not trust it.
        self.staging.forget(inode)?;
        self.staging.copy(inode, staged)?;
        if self.is_in_place {
            fs::File::open(staged)?.sync_data()?;
        }
        self.staging.set_ready(inode, record.clone())?;
        Ok(())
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
