//! Carries out the plan: builds `files` from the earlier backup and the staging directory, and writes the
//! lists that describe it. This needs no network, and copies data only if a file that is shared must get
//! other metadata.
//!
//! Invariants: nothing outside `files` is reached, whatever paths and links the listing has. The metadata of
//! a file that has a name outside this backup, as in a published generation, never changes. An entry never
//! replaces one whose name only the disk takes for the same.

use std::borrow::Cow;
use std::collections::HashSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};
use quorumfs_api::transfer::{Details, Version};
use quorumfs_local::file_errors::{FileContext as _, if_exists};
use quorumfs_local::output::complain;
use quorumfs_local::tree::{Directory, Entry, split};
use quorumfs_proto::FileKind;
use rustix::io::Errno;

use super::description::MANIFEST;
use super::local::{
    below, close, copy_sparse, create_private_dirs, create_special, is_root, open_up, remove, shown,
};
use super::manifest::{Backup, Record, UNKNOWN};
use super::records::{self, Writer};
use super::staging::Staging;
use super::survey::{PLAN, Step};
use super::{metadata, s3_list, side_file};

/// The maximum number of skipped paths that are named.
pub(super) const NAMED_MAX: usize = 100;
/// The lists beside `files`. They are written under [`draft_of`] their names.
const LISTS: [&str; 3] = [MANIFEST, side_file::NAME, s3_list::COMPLETE];
/// The maximum number of entries for which the side file is mentioned.
const WARNINGS_MAX: u64 = 10;
/// A file with more links is copied, so that all its names fit: ext4 allows 65,000, in all generations
/// together.
const SHARED_LINKS_MAX: u64 = 32_000;

fn draft_of(dir: &Path, list: &str) -> PathBuf {
    dir.join(format!("{list}.new"))
}

/// Replaces the lists in `dir` with their drafts. An empty list is left out.
pub(super) fn publish_lists(dir: &Path) -> io::Result<()> {
    for list in LISTS {
        let draft = draft_of(dir, list);
        let place = dir.join(list);
        if draft.metadata()?.len() == 0 {
            remove(&draft).and(remove(&place))?;
        } else {
            fs::rename(draft, place)?;
        }
    }
    Ok(())
}

/// The directory whose steps are being taken.
struct Current {
    directory: Directory,
    /// For messages.
    place: PathBuf,
    /// The names that it had before, and that the plan has not kept so far.
    others: HashSet<Vec<u8>>,
}

impl Current {
    fn open(backup: &Backup, path: &[u8]) -> io::Result<Current> {
        let place = backup.place(path)?;
        let directory = Directory::at(&place)?;
        open_up(directory.entry().path(), &directory.entry().file().metadata()?)?;
        Ok(Current {
            others: HashSet::from_iter(directory.names()?),
            place: below(&backup.files, path),
            directory,
        })
    }

    /// Removes the other entries, except `staging` and the `lost+found` of its filesystem.
    fn remove_others(&mut self, staging: &Path) -> anyhow::Result<()> {
        for name in self.others.drain() {
            let place = below(&self.place, &name);
            if place != staging && place != staging.with_file_name("lost+found") {
                remove(&self.directory.place(&name)?).or_cannot("remove", &place)?;
            }
        }
        Ok(())
    }
}

fn path_of(step: &Step) -> &[u8] {
    let (Step::Directory(path, ..)
    | Step::Subdirectory(path)
    | Step::Kept(Record { path, .. }, _)
    | Step::Staged(path, _)
    | Step::Unchanged(path, _)) = step;
    path
}

/// Removes everything from `earlier` that the plan does not keep there, to make space before anything is
/// fetched.
pub(super) fn remove_first(earlier: &Backup, staging: &Staging) -> anyhow::Result<()> {
    let leave = |left: Option<Current>| left.map_or(Ok(()), |mut left| left.remove_others(&staging.dir));
    let mut current = None;
    for step in records::read_all(&staging.dir.join(PLAN))? {
        match (step?.1, &mut current) {
            (Step::Directory(path, ..), _) => {
                leave(current.take())?;
                current = Current::open(earlier, &path).ok();
            }
            (Step::Staged(_, version), _) if !staging.has(&version)? => {}
            (step, Some(current)) => drop(current.others.remove(split(path_of(&step)).1)),
            (_, None) => {}
        }
    }
    leave(current)
}

#[derive(Default)]
pub(super) struct Totals {
    pub(super) entries: u64,
    pub(super) files: u64,
    pub(super) bytes: u64,
    /// The entries that are left out with everything below them, because the disk cannot have their names.
    pub(super) rejected: Vec<Vec<u8>>,
}

pub(super) struct Installer<'a> {
    earlier: &'a Backup,
    staging: &'a Staging,
    new: Backup,
    is_in_place: bool,
    /// Whether the metadata of a symbolic link can be set. sshfs would change the link's target instead.
    sets_links: bool,
    /// Whether an entry that exists under the name of the current step has exactly that name.
    may_replace: bool,
    manifest: Writer,
    side_file: Writer,
    s3_list: Writer,
    totals: Totals,
    unstored: u64,
    /// The local inodes in use. Two files of the snapshot must not share one, even if both have its data.
    claimed: HashSet<u64>,
    /// The inodes with several names that have their final metadata.
    linked: HashSet<u64>,
    /// The directories that are rejected, or below one that is.
    absent: HashSet<Vec<u8>>,
}

impl Installer<'_> {
    /// Builds the backup in `dir`, which is that of `earlier` or has no `files` yet, and removes the staging
    /// directory.
    pub(super) fn run(earlier: &Backup, staging: &Staging, dir: &Path) -> anyhow::Result<Totals> {
        let [manifest, side_file, s3_list] = LISTS.map(|list| Writer::create(&draft_of(dir, list)));
        let mut installer = Installer {
            earlier,
            staging,
            new: Backup::open(dir, None),
            sets_links: metadata::sets_links(&staging.dir.join("probe")),
            may_replace: false,
            absent: HashSet::new(),
            is_in_place: earlier.dir == dir,
            manifest: manifest?,
            side_file: side_file?,
            s3_list: s3_list?,
            totals: Totals::default(),
            unstored: 0,
            claimed: HashSet::new(),
            linked: HashSet::new(),
        };
        create_private_dirs(&installer.new.files)?;
        // The top may contain the staging directory, and a directory without search permission would hide its
        // subdirectories.
        let mut last = Vec::new();
        let mut steps = records::read_all(&staging.dir.join(PLAN))?.peekable();
        while let Some(step) = steps.next() {
            let Step::Directory(path, version, known) = step?.1 else {
                bail!("the listing has no top directory");
            };
            let entries =
                std::iter::from_fn(|| steps.next_if(|step| !matches!(step, Ok((_, Step::Directory(..))))));
            if !installer.fill(&path, entries.map(|step| Ok(step?.1)))? {
                continue;
            }
            let record = installer.record_of(path, version, known)?;
            if record.path.is_empty() || (!is_root() && record.details.mode & 0o100 == 0) {
                last.push(record);
            } else {
                installer.set_directory(record)?;
            }
        }
        drop(steps);
        staging.close()?;
        if staging.dir.starts_with(&installer.new.files) {
            remove(&staging.dir)?;
        }
        for record in last.into_iter().rev() {
            installer.set_directory(record)?;
        }
        if installer.unstored > WARNINGS_MAX {
            complain!(
                "the same applies to {} more entries",
                installer.unstored - WARNINGS_MAX
            );
        }
        for list in [installer.manifest, installer.side_file, installer.s3_list] {
            list.finish()?;
        }
        Ok(installer.totals)
    }

    /// Takes the steps within the directory at `path`. Returns `false` if the backup lacks it.
    fn fill(&mut self, path: &[u8], steps: impl Iterator<Item = io::Result<Step>>) -> anyhow::Result<bool> {
        if self.absent.contains(path) {
            for step in steps {
                if let Step::Subdirectory(path) = step? {
                    self.absent.insert(path);
                }
            }
            return Ok(false);
        }
        let place = below(&self.new.files, path);
        ensure!(
            !place.starts_with(&self.staging.dir),
            "{} is not a directory of the backup",
            shown(path)
        );
        let mut current = Current::open(&self.new, path).or_cannot("write", &place)?;
        let mut rejected = Vec::new();
        for step in steps {
            let step = step?;
            if self.take(&step, &mut current)?.is_some() {
                rejected.push(step);
            }
        }
        current.remove_others(&self.staging.dir)?;
        // A name may have collided with one that is gone now, as after a change of its case.
        for step in rejected {
            let Some(reason) = self.take(&step, &mut current)? else {
                continue;
            };
            let path = path_of(&step);
            if self.totals.rejected.len() < NAMED_MAX {
                complain!(
                    "skipped {}, because the backup's disk rejects it ({reason}); rename it",
                    shown(path)
                );
            }
            self.totals.rejected.push(path.to_vec());
            if matches!(step, Step::Subdirectory(_)) {
                self.absent.insert(path.to_vec());
            }
        }
        Ok(true)
    }

    fn record_of(&self, path: Vec<u8>, version: Version, known: Option<Record>) -> io::Result<Record> {
        let staged = match known {
            None => self.staging.record(&version)?,
            known => known,
        };
        // The directory's metadata was unreadable, and the next run tries again.
        let unknown = || Record {
            path: Vec::new(),
            version: Version {
                fingerprint: UNKNOWN,
                ..version
            },
            details: self.earlier.at_path(&path).map_or(
                Details {
                    mode: 0o700,
                    ..Details::default()
                },
                |earlier| earlier.details,
            ),
            digest: None,
            is_stored: false,
        };
        let record = staged.unwrap_or_else(unknown);
        Ok(Record { path, ..record })
    }

    fn set_directory(&mut self, mut record: Record) -> anyhow::Result<()> {
        let details = self.local_details(&record);
        let set = self.new.place(&record.path).and_then(|place| {
            let directory = Directory::at(&place)?;
            if !self.is_in_place || !metadata::is_at(&details, directory.entry())? {
                metadata::set(&details, directory.entry())?;
            }
            metadata::is_stored(&record.details, directory.entry())
        });
        record.is_stored = set.or_cannot("write", &below(&self.new.files, &record.path))?;
        if self
            .earlier
            .of_inode(&record.version)
            .iter()
            .all(|earlier| earlier.is_stored)
        {
            self.warn_unless_stored(&record);
        }
        Ok(self.list(&record)?)
    }

    /// Returns the metadata for the local entry. An ordinary user must be able to read a generation without
    /// changing it.
    fn local_details<'a>(&self, record: &'a Record) -> Cow<'a, Details> {
        let needed = if record.version.kind == FileKind::Directory {
            0o500
        } else {
            0o400
        };
        let mut details = Cow::Borrowed(&record.details);
        if !is_root() && !self.is_in_place && details.mode & needed != needed {
            details.to_mut().mode |= needed;
        }
        details
    }

    /// Takes a step within `current`. Returns the reason if the disk rejects the entry.
    fn take(&mut self, step: &Step, current: &mut Current) -> anyhow::Result<Option<io::Error>> {
        let name = split(path_of(step)).1;
        let shown_place = below(&current.place, name);
        ensure!(
            shown_place != self.staging.dir,
            "the snapshot contains {}, a name that this backup needs; rename it",
            shown(path_of(step))
        );
        let place = current.directory.place(name)?;
        self.may_replace = current.others.contains(name);
        let is_placed = match step {
            Step::Directory(..) | Step::Subdirectory(_) => self.subdirectory(&place).map(|()| true),
            Step::Kept(record, local_inode) => self.keep(record, *local_inode, &place),
            Step::Staged(path, version) => self.take_staged(path, version, &place, false),
            Step::Unchanged(path, version) => self.take_staged(path, version, &place, true),
        };
        match is_placed {
            Err(error) if is_rejection(&error) => return Ok(Some(error)),
            Ok(true) => drop(current.others.remove(name)),
            other => drop(other.or_cannot("write", &shown_place)?),
        }
        Ok(None)
    }

    /// Returns the status of the entry that the current step replaces.
    fn replaced(&self, place: &Path) -> io::Result<Option<fs::Metadata>> {
        match if_exists(place.symlink_metadata())? {
            Some(_) if !self.may_replace => Err(io::Error::new(
                ErrorKind::InvalidFilename,
                "its name collides with another there",
            )),
            found => Ok(found),
        }
    }

    /// Renames `from`, which is not a directory, over whatever is at `place`.
    fn replace(&self, from: &Path, place: &Path) -> io::Result<()> {
        if self.replaced(place)?.is_some_and(|found| found.is_dir()) {
            remove(place)?;
        }
        fs::rename(from, place)
    }

    fn subdirectory(&self, place: &Path) -> io::Result<()> {
        match self.replaced(place)? {
            Some(found) if found.is_dir() => Ok(()),
            Some(_) => remove(place).and_then(|()| create_private_dirs(place)),
            None => create_private_dirs(place),
        }
    }

    fn keep(&mut self, record: &Record, local_inode: Option<u64>, place: &Path) -> io::Result<bool> {
        let is_own = local_inode.is_none_or(|number| self.claimed.insert(number));
        if !(is_own && self.is_in_place && self.may_replace) {
            let source = self.earlier.place(&record.path)?;
            if !is_own || fs::hard_link(&source, place).is_err() {
                return self.copy_to(&source, &mut record.clone(), place);
            }
        }
        self.list(record).map(|()| true)
    }

    /// Creates a symbolic link, a FIFO or a device with its metadata. Returns whether that was possible.
    fn create_special(&self, record: &Record, place: &Path) -> io::Result<bool> {
        let kind = record.version.kind;
        remove(place)?;
        let is_created = create_special(place, kind, &record.details.target, record.details.device)?;
        if is_created && (self.sets_links || kind != FileKind::Symlink) {
            metadata::set(&self.local_details(record), &Entry::open(place)?)?;
        }
        Ok(is_created)
    }

    /// Creates a new inode at `place`, with the data of `source` if it is a regular file. Returns whether
    /// that was possible.
    fn copy_to(&mut self, source: &Path, record: &mut Record, place: &Path) -> io::Result<bool> {
        let copy = self.staging.dir.join("copy");
        let is_created = if record.version.kind == FileKind::File {
            remove(&copy)?;
            close(copy_sparse(source, &copy)?)?;
            metadata::set(&self.local_details(record), &Entry::open(&copy)?).map(|()| true)?
        } else {
            self.create_special(record, &copy)?
        };
        if is_created {
            self.replace(&copy, place)?;
        }
        record.is_stored = is_created && metadata::is_stored(&record.details, &Entry::open(place)?)?;
        self.list(record).map(|()| is_created)
    }

    /// Returns `false` if the entry was unreadable and has no earlier copy, or cannot be created here.
    fn take_staged(
        &mut self,
        path: &[u8],
        version: &Version,
        place: &Path,
        is_unchanged: bool,
    ) -> io::Result<bool> {
        let Some(record) = self.staging.record(version)? else {
            return Ok(false);
        };
        let mut record = Record {
            path: path.to_vec(),
            ..record
        };
        let is_first = !version.is_linked || self.linked.insert(version.inode);
        let source = if version.kind == FileKind::File {
            if is_first {
                self.prepare_file(&record, version.inode, place, is_unchanged)?;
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
        match self.link(&source, place) {
            Ok(()) => {}
            Err(error) if is_rejection(&error) => return Err(error),
            // The filesystem has no hard links, or no more for this file.
            Err(_) if !version.is_linked && version.kind == FileKind::File => self.replace(&source, place)?,
            Err(_) => return self.copy_to(&source, &mut record, place),
        }
        record.is_stored = metadata::is_stored(&record.details, &Entry::open(place)?)?;
        if is_first && !is_unchanged {
            self.warn_unless_stored(&record);
        }
        self.list(&record).map(|()| true)
    }

    /// Gives the staged file `inode` its metadata, after copying it if it is shared.
    fn prepare_file(
        &mut self,
        record: &Record,
        inode: u64,
        place: &Path,
        is_unchanged: bool,
    ) -> io::Result<()> {
        let source = self.staging.place(inode);
        let details = self.local_details(record);
        let found = source.symlink_metadata()?;
        if self.staging.is_shared(inode, &found) {
            let is_own = self.claimed.insert(found.ino());
            // A copy could not store more of the metadata.
            let is_final =
                (is_unchanged && !record.is_stored) || metadata::is_at(&details, &Entry::open(&source)?)?;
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

    /// Makes `place` a name of the file at `source`.
    fn link(&self, source: &Path, place: &Path) -> io::Result<()> {
        match fs::hard_link(source, place) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            linked => return linked,
        }
        if local_inode(source)? == self.replaced(place)?.map(|found| found.ino()) {
            return Ok(());
        }
        let link = self.staging.dir.join("link");
        remove(&link)?;
        fs::hard_link(source, &link)?;
        self.replace(&link, place)
    }

    fn warn_unless_stored(&mut self, record: &Record) {
        // Without root, no entry has its owner.
        if is_root() && !record.is_stored {
            self.unstored += 1;
            if self.unstored <= WARNINGS_MAX {
                complain!(
                    "this filesystem cannot store all metadata of {}; it is saved in `{}`, for `quorumfs backup restore`",
                    shown(&record.path),
                    side_file::NAME
                );
            }
        }
    }

    fn list(&mut self, record: &Record) -> io::Result<()> {
        self.totals.entries += 1;
        self.totals.files += u64::from(record.version.kind != FileKind::Directory);
        self.totals.bytes = self.totals.bytes.saturating_add(record.version.size);
        if !record.is_stored {
            let line = side_file::line(&record.path, Some((record.version.kind, &record.details)));
            self.side_file.push_bytes(&line)?;
        }
        if let Some(value) = &record.details.s3
            && !record.path.is_empty()
        {
            self.s3_list
                .push_bytes(s3_list::line(&record.path, value).as_bytes())?;
        }
        self.manifest.push(record)
    }
}

fn local_inode(place: &Path) -> io::Result<Option<u64>> {
    Ok(if_exists(place.symlink_metadata())?.map(|found| found.ino()))
}

/// Whether the disk cannot have a name, or the target of a link. sshfs reports a long name as a bad message.
fn is_rejection(error: &io::Error) -> bool {
    error.kind() == ErrorKind::InvalidFilename
        || matches!(
            Errno::from_io_error(error),
            Some(Errno::ILSEQ | Errno::INVAL | Errno::BADMSG)
        )
}
