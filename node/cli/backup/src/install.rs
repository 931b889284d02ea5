//! Carries out the plan: walks its directories, and builds `files` from the earlier backup and the staging
//! directory. This needs no network. [`current`] decides on names, [`inodes`] on data and metadata, and
//! [`lists`] describes the result.
//!
//! Invariant: nothing outside `files` is reached, whatever paths and links the listing has.

mod current;
mod inodes;
mod lists;

use std::collections::HashSet;
use std::io;
use std::path::Path;

use anyhow::{bail, ensure};
use quorumfs_api::transfer::{Details, Version};
use quorumfs_local::file_errors::FileContext as _;
use quorumfs_local::tree::{is_rejection, split};

use self::current::{Current, Slot};
use self::inodes::{Inodes, Placed, Source};
pub(super) use self::lists::publish_lists;
use self::lists::{Lists, Totals};
use super::local::{below, create_private_dirs, remove, shown};
use super::manifest::{Backup, Record, UNKNOWN};
use super::records;
use super::staging::Staging;
use super::survey::{PLAN, Step};

/// The maximum number of skipped paths that are named.
pub(super) const NAMED_MAX: usize = 100;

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
            (step, Some(current)) => current.keep(split(path_of(&step)).1),
            (_, None) => {}
        }
    }
    leave(current)
}

pub(super) struct Installer<'a> {
    earlier: &'a Backup,
    staging: &'a Staging,
    new: Backup,
    inodes: Inodes<'a>,
    lists: Lists,
    /// The directories that are rejected, or below one that is.
    absent: HashSet<Vec<u8>>,
}

impl Installer<'_> {
    /// Builds the backup in `dir`, which is that of `earlier` or has no `files` yet, and removes the staging
    /// directory.
    pub(super) fn run(earlier: &Backup, staging: &Staging, dir: &Path) -> anyhow::Result<Totals> {
        let mut installer = Installer {
            earlier,
            staging,
            lists: Lists::create(dir)?,
            new: Backup::open(dir, None),
            inodes: Inodes::new(earlier, staging, dir),
            absent: HashSet::new(),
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
            if record.path.is_empty() || record.details.mode & 0o100 == 0 {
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
        Ok(installer.lists.finish()?)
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
            self.lists.add_rejected(path, &reason);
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
        let place = self.new.place(&record.path);
        let set = place.and_then(|place| self.inodes.set_directory(&record, &place));
        record.is_stored = set.or_cannot("write", &below(&self.new.files, &record.path))?;
        let earlier = self.earlier.of_inode(&record.version);
        if earlier.iter().all(|earlier| earlier.is_stored) {
            self.lists.warn_unless_stored(&record);
        }
        Ok(self.lists.add(&record)?)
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
        let is_placed = self.place(step, &current.slot(name)?);
        match is_placed {
            Err(error) if is_rejection(&error) => return Ok(Some(error)),
            Ok(true) => current.keep(name),
            other => drop(other.or_cannot("write", &shown_place)?),
        }
        Ok(None)
    }

    /// Places and lists the entry of `step`. Returns whether `slot` has it now.
    fn place(&mut self, step: &Step, slot: &Slot) -> io::Result<bool> {
        let inodes = &mut self.inodes;
        let placed = match step {
            Step::Directory(..) | Step::Subdirectory(_) => return slot.make_directory().map(|()| true),
            Step::Kept(record, local_inode) => inodes.keep(record.clone(), *local_inode, slot)?,
            Step::Staged(path, version) => inodes.take_staged(path, version, Source::Cluster, slot)?,
            Step::Unchanged(path, version) => {
                inodes.take_staged(path, version, Source::EarlierBackup, slot)?
            }
        };
        match placed {
            Placed::Changed(record) => {
                self.lists.warn_unless_stored(&record);
                self.lists.add(&record).map(|()| true)
            }
            Placed::Present(record) => self.lists.add(&record).map(|()| true),
            Placed::OnlyListed(record) => self.lists.add(&record).map(|()| false),
            Placed::Missing => Ok(false),
        }
    }
}
