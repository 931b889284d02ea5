//! Carries out the plan: builds `files` from the earlier backup and the staging directory, and writes the
//! lists that describe it. This needs no network, and copies data only if a file that is shared must get
//! other metadata.
//!
//! Invariants: only a directory with no symbolic link on its way is written to, whatever paths and links the
//! listing has. The metadata of a file that has a name outside this backup, as in a published generation,
//! never changes.

use std::borrow::Cow;
use std::collections::HashSet;
use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use quorumfs_api::transfer::{Details, Version};
use quorumfs_local::file_errors::{FileContext as _, if_exists};
use quorumfs_local::output::complain;
use quorumfs_local::tree::Entry;
use quorumfs_proto::FileKind;

use super::description::{FILES, MANIFEST};
use super::local::{
    below, close, copy_sparse, create_private_dirs, create_special, is_real_directory, is_root, open_up,
    remove, shown,
};
use super::manifest::{Backup, Record, UNKNOWN};
use super::records::{self, Writer};
use super::staging::Staging;
use super::survey::{PLAN, Step};
use super::{metadata, s3_list, side_file};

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
        let (draft, place) = (draft_of(dir, list), dir.join(list));
        if draft.metadata()?.len() == 0 {
            remove(&draft).and(remove(&place))?;
        } else {
            fs::rename(draft, place)?;
        }
    }
    Ok(())
}

/// The names that a directory must keep, as hashes.
#[derive(Default)]
struct Names(HashSet<u64>, RandomState);

impl Names {
    fn add(&mut self, place: &Path) {
        self.0.insert(self.1.hash_one(place.file_name()));
    }

    /// Removes the other entries of `directory`, except `staging` and the `lost+found` of its filesystem.
    fn remove_others(&self, directory: &Path, staging: &Path) -> anyhow::Result<()> {
        let spared = [staging, &staging.with_file_name("lost+found")];
        for entry in directory.read_dir().or_cannot("read", directory)? {
            let place = entry?.path();
            if !self.0.contains(&self.1.hash_one(place.file_name())) && !spared.contains(&place.as_path()) {
                remove(&place).or_cannot("remove", &place)?;
            }
        }
        Ok(())
    }
}

/// Removes everything from `earlier` that the plan does not keep there, to make space before anything is
/// fetched.
pub(super) fn remove_first(earlier: &Backup, staging: &Staging) -> anyhow::Result<()> {
    let mut current = None::<(PathBuf, Names)>;
    let steps = records::read_all(&staging.dir.join(PLAN))?;
    for step in steps.map(|step| step.map(Some)).chain([Ok(None)]) {
        let next = match (step?.map(|(_, step)| step), &mut current) {
            (None, _) => None,
            (Some(Step::Directory(path, ..)), _) => Some((below(&earlier.files, &path), Names::default())),
            (Some(Step::Staged(_, version)), _) if !staging.has(&version)? => continue,
            (
                Some(
                    Step::Subdirectory(path)
                    | Step::Staged(path, _)
                    | Step::Unchanged(path, _)
                    | Step::Kept(Record { path, .. }, _),
                ),
                Some((_, names)),
            ) => {
                names.add(&below(&earlier.files, &path));
                continue;
            }
            (_, None) => continue,
        };
        if let Some((place, names)) = std::mem::replace(&mut current, next)
            && is_real_directory(&place)
        {
            names.remove_others(&place, &staging.dir)?;
        }
    }
    Ok(())
}

#[derive(Default)]
pub(super) struct Totals {
    pub(super) entries: u64,
    pub(super) files: u64,
    pub(super) bytes: u64,
}

pub(super) struct Installer<'a> {
    earlier: &'a Backup,
    staging: &'a Staging,
    files: PathBuf,
    is_in_place: bool,
    manifest: Writer,
    side_file: Writer,
    s3_list: Writer,
    totals: Totals,
    unstored: u64,
    /// The local inodes in use. Two files of the snapshot must not share one, even if both have its data.
    claimed: HashSet<u64>,
    /// The inodes with several names that have their final metadata.
    linked: HashSet<u64>,
}

impl Installer<'_> {
    /// Builds the backup in `dir`, which is that of `earlier` or has no `files` yet, and removes the staging
    /// directory.
    pub(super) fn run(earlier: &Backup, staging: &Staging, dir: &Path) -> anyhow::Result<Totals> {
        let [manifest, side_file, s3_list] = LISTS.map(|list| Writer::create(&draft_of(dir, list)));
        let mut installer = Installer {
            earlier,
            staging,
            files: dir.join(FILES),
            is_in_place: earlier.dir == dir,
            manifest: manifest?,
            side_file: side_file?,
            s3_list: s3_list?,
            totals: Totals::default(),
            unstored: 0,
            claimed: HashSet::new(),
            linked: HashSet::new(),
        };
        create_private_dirs(&installer.files)?;
        // The top may contain the staging directory, and a directory without search permission would hide its
        // subdirectories.
        let mut last = Vec::new();
        let mut current = None::<(Record, Names)>;
        for step in records::read_all(&staging.dir.join(PLAN))? {
            match step?.1 {
                Step::Directory(path, version, known) => {
                    installer.leave(current.take(), &mut last)?;
                    current = Some((installer.enter(path, version, known)?, Names::default()));
                }
                step => {
                    let (_, names) = current.as_mut().context("the listing has no top directory")?;
                    installer.take(step, names)?;
                }
            }
        }
        installer.leave(current, &mut last)?;
        if staging.dir.starts_with(&installer.files) {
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

    fn directory_at(&self, path: &[u8]) -> anyhow::Result<PathBuf> {
        let place = below(&self.files, path);
        ensure!(
            is_real_directory(&place) && !place.starts_with(&self.staging.dir),
            "{} is not a directory of the backup",
            shown(path)
        );
        Ok(place)
    }

    fn enter(&self, path: Vec<u8>, version: Version, known: Option<Record>) -> anyhow::Result<Record> {
        let place = self.directory_at(&path)?;
        open_up(&place, &place.symlink_metadata()?)?;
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

    fn leave(&mut self, current: Option<(Record, Names)>, last: &mut Vec<Record>) -> anyhow::Result<()> {
        let Some((record, names)) = current else {
            return Ok(());
        };
        if self.is_in_place {
            names.remove_others(&self.directory_at(&record.path)?, &self.staging.dir)?;
        }
        if record.path.is_empty() || (!is_root() && record.details.mode & 0o100 == 0) {
            last.push(record);
            return Ok(());
        }
        self.set_directory(record)
    }

    fn set_directory(&mut self, mut record: Record) -> anyhow::Result<()> {
        let (place, details) = (self.directory_at(&record.path)?, self.local_details(&record));
        if !self.is_in_place || !metadata::is_at(&details, &Entry::open(&place)?)? {
            metadata::set(&details, &Entry::open(&place)?).or_cannot("write", &place)?;
        }
        record.is_stored = metadata::is_stored(&record.details, &Entry::open(&place)?)?;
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

    /// Takes a step within the current directory.
    fn take(&mut self, step: Step, names: &mut Names) -> anyhow::Result<()> {
        let (Step::Directory(path, ..)
        | Step::Subdirectory(path)
        | Step::Kept(Record { path, .. }, _)
        | Step::Staged(path, _)
        | Step::Unchanged(path, _)) = &step;
        let is_unchanged = matches!(step, Step::Unchanged(..));
        let place = below(&self.files, path);
        ensure!(
            place != self.staging.dir,
            "the snapshot contains {}, a name that this backup needs; rename it",
            shown(path)
        );
        let is_placed = match step {
            Step::Directory(..) | Step::Subdirectory(_) => self.subdirectory(&place).map(|()| true),
            Step::Kept(record, local_inode) => self.keep(record, local_inode, &place),
            Step::Staged(path, version) | Step::Unchanged(path, version) => {
                self.take_staged(path, &version, &place, is_unchanged)
            }
        };
        if is_placed.or_cannot("write", &place)? && self.is_in_place {
            names.add(&place);
        }
        Ok(())
    }

    fn subdirectory(&self, place: &Path) -> io::Result<()> {
        if !place.symlink_metadata().is_ok_and(|found| found.is_dir()) {
            remove(place)?;
            create_private_dirs(place)?;
        }
        Ok(())
    }

    fn keep(&mut self, mut record: Record, local_inode: Option<u64>, place: &Path) -> io::Result<bool> {
        let source = below(&self.earlier.files, &record.path);
        let is_own = local_inode.is_none_or(|number| self.claimed.insert(number));
        if !(is_own && (self.is_in_place || fs::hard_link(&source, place).is_ok())) {
            return self.copy_to(&source, &mut record, place);
        }
        self.list(&record).map(|()| true)
    }

    /// Creates a new inode at `place`, with the data of `source` if it is a regular file. Returns whether
    /// that was possible.
    fn copy_to(&mut self, source: &Path, record: &mut Record, place: &Path) -> io::Result<bool> {
        let (copy, Details { target, device, .. }) = (self.staging.dir.join("copy"), &record.details);
        remove(&copy)?;
        let is_created = match record.version.kind {
            FileKind::File => close(copy_sparse(source, &copy)?).map(|()| true)?,
            kind => create_special(&copy, kind, target, *device)?,
        };
        if is_created {
            metadata::set(&self.local_details(record), &Entry::open(&copy)?)?;
            replace(&copy, place)?;
        }
        record.is_stored = is_created && metadata::is_stored(&record.details, &Entry::open(place)?)?;
        self.list(record).map(|()| is_created)
    }

    /// Returns `false` if the entry was unreadable and has no earlier copy, or cannot be created here.
    fn take_staged(
        &mut self,
        path: Vec<u8>,
        version: &Version,
        place: &Path,
        is_unchanged: bool,
    ) -> io::Result<bool> {
        let Some(record) = self.staging.record(version)? else {
            return Ok(false);
        };
        let mut record = Record { path, ..record };
        let is_first = !version.is_linked || self.linked.insert(version.inode);
        let source = if version.kind == FileKind::File {
            if is_first {
                self.prepare_file(&record, version.inode, place, is_unchanged)?;
            }
            self.staging.place(version.inode)
        } else {
            let source = self.staging.dir.join(format!("special-{}", version.inode));
            if is_first {
                remove(&source)?;
                if create_special(
                    &source,
                    version.kind,
                    &record.details.target,
                    record.details.device,
                )? {
                    metadata::set(&self.local_details(&record), &Entry::open(&source)?)?;
                }
            }
            source
        };
        let is_placed = match self.link(&source, place) {
            Ok(()) => true,
            // The filesystem has no hard links, or no more for this file.
            Err(_) if !version.is_linked && version.kind == FileKind::File => {
                replace(&source, place).map(|()| true)?
            }
            Err(_) => return self.copy_to(&source, &mut record, place),
        };
        record.is_stored = metadata::is_stored(&record.details, &Entry::open(place)?)?;
        if is_first && !is_unchanged {
            self.warn_unless_stored(&record);
        }
        self.list(&record).map(|()| is_placed)
    }

    /// Gives the staged file `inode` its metadata, after copying it if it is shared.
    fn prepare_file(
        &mut self,
        record: &Record,
        inode: u64,
        place: &Path,
        is_unchanged: bool,
    ) -> io::Result<()> {
        let (source, details) = (self.staging.place(inode), self.local_details(record));
        let found = source.symlink_metadata()?;
        if found.nlink() > 1 {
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
        if local_inode(source)? == local_inode(place)? {
            return Ok(());
        }
        let link = self.staging.dir.join("link");
        remove(&link)?;
        fs::hard_link(source, &link)?;
        replace(&link, place)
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

/// Renames `from`, which is not a directory, over whatever is at `place`.
fn replace(from: &Path, place: &Path) -> io::Result<()> {
    if place.symlink_metadata().is_ok_and(|found| found.is_dir()) {
        remove(place)?;
    }
    fs::rename(from, place)
}
