//! Plans the selected entries that are not directories.

use std::collections::HashSet;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};

use anyhow::{Context as _, ensure};
use quorumfs_local::tree::{Directory, Entry, Place, split};

use super::Action::{Add, Replace};
use super::Outcome::{Equal, Failed, Kept};
use super::State::{Done, Planned};
use super::{COLLIDES, Extra, Group, HAS_ENTRIES, Item, Plan, State};
use crate::local::{kind_of, open_own};
use crate::manifest::Record;
use crate::restore::sharing::Space;
use crate::{digest, metadata};

/// A directory of the target, which may take several names for the same, as exFAT does.
pub(in crate::restore) struct Listed {
    pub(in crate::restore) directory: Directory,
    names: HashSet<Vec<u8>>,
}

impl Listed {
    pub(in crate::restore) fn new(directory: Directory) -> Listed {
        Listed::with_names(directory, Vec::new())
    }

    pub(super) fn with_names(directory: Directory, names: Vec<Vec<u8>>) -> Listed {
        let names = HashSet::from_iter(names);
        Listed { directory, names }
    }

    /// Whether the entry that was found under `name` has exactly that name, as far as this user can tell.
    pub(in crate::restore) fn has(&mut self, name: &[u8]) -> bool {
        if !self.names.contains(name) {
            let Ok(names) = self.directory.names() else {
                return true;
            };
            self.names = HashSet::from_iter(names);
        }
        self.names.contains(name)
    }
}

impl Plan<'_> {
    pub(super) fn compare_entries(&mut self, group: &mut Group, live: &mut Listed) -> anyhow::Result<()> {
        for item in &mut group.entries {
            let record = self.source.record(item.offset)?;
            let state = self.compare(live, &record);
            item.state = state.unwrap_or_else(|error| self.fail(&self.target.path_of(&record.path), &error));
        }
        Ok(())
    }

    /// Notes those of the `items` that exist in `live`, unless they are known to be as in the backup.
    pub(in crate::restore) fn note_unrestored<'i>(
        &mut self,
        items: impl Iterator<Item = &'i Item>,
        live: &Directory,
    ) {
        for item in items.filter(|item| matches!(item.state, Planned(Replace) | Done(Kept | Failed))) {
            if let Ok(record) = self.source.record(item.offset)
                && let path = self.target.path_of(&record.path)
                && !matches!(live.find(split(&path).1), Ok(None))
            {
                self.unrestored_files.insert(path);
            }
        }
    }

    /// If `path` is named `X-*` or `X.*` after an unrestored file `X`, says why it must not be written.
    /// SQLite would apply an old `-wal` or `-journal` to the newer database.
    pub(in crate::restore) fn outdated_log(&self, path: &[u8]) -> Option<String> {
        let mut ends = path.len() - split(path).1.len()..path.len();
        let end =
            ends.find(|end| b"-.".contains(&path[*end]) && self.unrestored_files.contains(&path[..*end]))?;
        Some(format!(
            "not restored, because it may be an outdated log of {}, which stays; if it is not, restore it alone with --only",
            self.target.shown(&path[..end])
        ))
    }

    /// Returns `state`, unless that would write an outdated log at `path`.
    pub(super) fn unless_outdated(&self, path: &[u8], state: State) -> State {
        let Some(reason) = self.outdated_log(path).filter(|_| state.is_pending()) else {
            return state;
        };
        self.warn(path, &reason);
        Done(Kept)
    }

    /// Withholds the outdated logs among the pending entries of `group`, which is `path` in the backup, and
    /// adds the others to `space`.
    pub(super) fn plan_writes(
        &mut self,
        path: &[u8],
        group: &mut Group,
        live: Option<&Listed>,
        space: &mut Space,
    ) -> anyhow::Result<()> {
        let live = live.map(|live| &live.directory);
        if let Some(live) = live {
            self.note_unrestored(group.entries.iter().filter(|item| !item.state.is_pending()), live);
        }
        let saved = self.source.files.below(path).ok();
        for item in group.entries.iter_mut().filter(|item| item.state.is_pending()) {
            let record = self.source.record(item.offset)?;
            let path = self.target.path_of(&record.path);
            let name = split(&path).1;
            item.state = self.unless_outdated(&path, item.state);
            if !item.state.is_pending() {
                continue;
            }
            let old = live.filter(|_| item.state == Planned(Replace));
            let old = old.and_then(|live| live.find(name).ok()?).map(|(_, old)| old);
            match (
                space.add(&record, saved.as_ref(), old.as_ref(), self.source, self.target),
                &old,
            ) {
                (Ok(()), Some(old)) => self.origins.add_replaced(&record, old),
                (Ok(()), None) => {}
                (Err(error), _) => item.state = self.fail(&path, &error),
            }
        }
        Ok(())
    }

    pub(super) fn differs(&self, path: &[u8]) -> State {
        if self.options.overwrite {
            return Planned(Replace);
        }
        self.warn(
            path,
            "a different entry exists there, or cannot be read; --overwrite replaces it",
        );
        Done(Kept)
    }

    /// Compares `record`, which is not a directory, with the entry of its name in `live`.
    pub(in crate::restore) fn compare(
        &mut self,
        live: &mut Listed,
        record: &Record,
    ) -> anyhow::Result<State> {
        let path = self.target.path_of(&record.path);
        let name = split(&path).1;
        let Some((place, found)) = live.directory.find(name)? else {
            return Ok(Planned(Add));
        };
        ensure!(live.has(name), COLLIDES);
        if found.is_dir() && self.target.is_excluded(&path) {
            return Ok(self.skip(&path));
        }
        if found.is_dir() && self.options.overwrite && place.read_dir()?.next().is_some() {
            ensure!(self.options.delete, HAS_ENTRIES);
            self.extras.insert(path.clone(), Extra::Unwanted);
        }
        let link = self.origins.link_for(record).map(|origin| origin.is(&found));
        if link == Some(true) {
            return Ok(Done(Equal));
        }
        let entry = Entry::open(&place)?;
        if !self.has_content(record, &place, &entry)? {
            return Ok(self.differs(&path));
        }
        let is_exact = self.target.abilities.is_at(&record.details, &entry)?
            && link.is_none()
            && (found.nlink() == 1 || self.claimed.insert(found.ino()));
        if is_exact {
            self.origins.add(record, &path, &found);
        } else {
            self.origins.add_data(record, &path, &found);
        }
        Ok(if is_exact || !self.options.overwrite {
            Done(Equal)
        } else {
            Planned(Replace)
        })
    }

    fn has_content(&self, record: &Record, place: &Place, entry: &Entry) -> anyhow::Result<bool> {
        let found = entry.file().metadata()?;
        if kind_of(&found) != record.version.kind {
            return Ok(false);
        }
        if !found.is_file() {
            let live = metadata::read(entry)?;
            let is_device = found.file_type().is_char_device() || found.file_type().is_block_device();
            return Ok(
                live.target == record.details.target && (!is_device || live.device == record.details.device)
            );
        }
        if found.len() != record.version.size {
            return Ok(false);
        }
        let saved = match record.digest {
            Some(digest) => digest,
            None => {
                let file = self
                    .source
                    .files
                    .place(&record.path)
                    .and_then(|place| open_own(&place));
                file.and_then(|file| digest::of_file(&file))
                    .context("cannot read it in the backup")?
            }
        };
        let file = match File::open(entry.path()) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => open_own(place),
            opened => opened,
        };
        let live = file.and_then(|file| {
            digest::while_reading(&file, |_, block| {
                self.progress.add(block.len() as u64);
                Ok(())
            })
        });
        self.progress.add(0);
        Ok(live.is_ok_and(|live| live == saved))
    }
}
