//! The names in the directory that is being filled: which of them a step may replace, and which are left
//! over.
//!
//! Invariant: an entry never replaces one whose name only the disk takes for the same.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use quorumfs_local::file_errors::FileContext as _;
use quorumfs_local::tree::{Directory, Place, occupant};

use crate::local::{below, create_private_dirs, open_up, remove};
use crate::manifest::Backup;

/// The directory whose steps are being taken.
pub(super) struct Current {
    directory: Directory,
    /// For messages.
    pub(super) place: PathBuf,
    /// The names that it had before, and that the plan has not kept so far.
    others: HashSet<Vec<u8>>,
}

impl Current {
    pub(super) fn open(backup: &Backup, path: &[u8]) -> io::Result<Current> {
        let place = backup.place(path)?;
        let directory = Directory::at(&place)?;
        open_up(&place, &directory.entry().file().metadata()?)?;
        Ok(Current {
            others: HashSet::from_iter(directory.names()?),
            place: below(&backup.files, path),
            directory,
        })
    }

    pub(super) fn slot(&self, name: &[u8]) -> io::Result<Slot<'_>> {
        Ok(Slot {
            place: self.directory.place(name)?,
            replaceable: &self.others,
        })
    }

    /// Spares `name` from being removed or replaced.
    pub(super) fn keep(&mut self, name: &[u8]) {
        self.others.remove(name);
    }

    /// Removes the other entries, except `staging` and the `lost+found` of its filesystem.
    pub(super) fn remove_others(&mut self, staging: &Path) -> anyhow::Result<()> {
        for name in self.others.drain() {
            let place = below(&self.place, &name);
            if place != staging && place != staging.with_file_name("lost+found") {
                remove(&self.directory.place(&name)?).or_cannot("remove", &place)?;
            }
        }
        Ok(())
    }
}

/// The place of one step's entry.
pub(super) struct Slot<'a> {
    pub(super) place: Place,
    replaceable: &'a HashSet<Vec<u8>>,
}

impl Slot<'_> {
    /// Whether the directory had an entry with exactly this name.
    pub(super) fn was_taken(&self) -> bool {
        self.replaceable
            .contains(self.place.file_name().unwrap_or_default().as_bytes())
    }

    /// Returns the status of the entry that the step replaces.
    pub(super) fn occupant(&self) -> io::Result<Option<fs::Metadata>> {
        occupant(&self.place, self.replaceable)
    }

    /// Renames `from`, which is not a directory, over whatever is here.
    pub(super) fn replace(&self, from: &Path) -> io::Result<()> {
        if self.occupant()?.is_some_and(|found| found.is_dir()) {
            remove(&self.place)?;
        }
        fs::rename(from, &self.place)
    }

    pub(super) fn make_directory(&self) -> io::Result<()> {
        match self.occupant()? {
            Some(found) if found.is_dir() => Ok(()),
            Some(_) => remove(&self.place).and_then(|()| create_private_dirs(&self.place)),
            None => create_private_dirs(&self.place),
        }
    }
}
