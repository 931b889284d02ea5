//! Plans the selected entries that are not directories: [`Plan::examine`] finds out what is in an entry's
//! place, and [`Plan::compare`] draws the consequences.
//!
//! Invariant: an inode of the target stands for at most one inode of the backup.

use anyhow::{Context as _, ensure};
use quorumfs_local::tree::split;
use quorumfs_proto::FileKind;

use super::Action::{Add, Replace};
use super::Outcome::{Equal, Kept};
use super::State::{Done, Planned};
use super::listed::Listed;
use super::{COLLIDES, Extra, Group, HAS_ENTRIES, Plan, State};
use crate::manifest::Record;
use crate::restore::sharing::Space;
use crate::restore::views::{Found as _, Live, Saved, Status, Tree as _};

/// What the target has in the place of a saved entry.
enum Occupant {
    Nothing,
    /// A directory that is excluded from snapshots.
    ExcludedDirectory,
    /// A directory with entries, which `--overwrite` would have to remove.
    BlockingDirectory,
    /// An entry of another kind or with other data, or one that cannot be read.
    Different,
    /// The right data, but other metadata or other hard links.
    SameData(Status),
    /// The entry as the backup has it.
    Exact(Status),
    /// Another name of the inode that already stands for the saved one.
    SameInode,
}

impl<S: Saved, T: Live> Plan<'_, S, T> {
    pub(super) fn compare_entries(
        &mut self,
        group: &mut Group,
        live: &mut Listed<T::Tree>,
    ) -> anyhow::Result<()> {
        for item in &mut group.entries {
            let record = self.source.record(item.offset)?;
            let state = self.compare(live, &record);
            item.state = state.unwrap_or_else(|error| self.fail(&self.target.path_of(&record.path), &error));
        }
        Ok(())
    }

    /// Decides what becomes of `record`, whose place is in `live`.
    pub(in crate::restore) fn compare(
        &mut self,
        live: &mut Listed<T::Tree>,
        record: &Record,
    ) -> anyhow::Result<State> {
        let path = self.target.path_of(&record.path);
        Ok(match self.examine(live, record, &path)? {
            Occupant::Nothing => Planned(Add),
            Occupant::ExcludedDirectory => self.skip(&path),
            Occupant::BlockingDirectory => {
                ensure!(self.options.delete, HAS_ENTRIES);
                self.extras.insert(path, Extra::Unwanted);
                Planned(Replace)
            }
            Occupant::Different => self.replace_or_keep(&path),
            Occupant::SameData(status) => {
                self.origins.add_data(record, &path, status);
                if self.options.overwrite {
                    Planned(Replace)
                } else {
                    Done(Equal)
                }
            }
            Occupant::Exact(status) => {
                if status.links != 1 {
                    self.claimed.insert(status.inode);
                }
                self.origins.add(record, &path, status);
                Done(Equal)
            }
            Occupant::SameInode => Done(Equal),
        })
    }

    /// Decides what becomes of a different entry at `path`.
    pub(super) fn replace_or_keep(&self, path: &[u8]) -> State {
        if self.options.overwrite {
            return Planned(Replace);
        }
        self.warn(
            path,
            "a different entry exists there, or cannot be read; --overwrite replaces it",
        );
        Done(Kept)
    }

    /// Returns what `live` has at `path`, the place of `record`.
    fn examine(&self, live: &mut Listed<T::Tree>, record: &Record, path: &[u8]) -> anyhow::Result<Occupant> {
        let name = split(path).1;
        let Some(found) = live.directory.look_up(name)? else {
            return Ok(Occupant::Nothing);
        };
        ensure!(live.has(name), COLLIDES);
        let status = found.status();
        if status.is_directory() {
            if self.target.is_excluded(path) {
                return Ok(Occupant::ExcludedDirectory);
            }
            if self.options.overwrite && !live.directory.subdirectory(name)?.is_empty()? {
                return Ok(Occupant::BlockingDirectory);
            }
        }
        let other_name = self.origins.link_for(record);
        if other_name.is_some_and(|origin| origin.is(status)) {
            return Ok(Occupant::SameInode);
        }
        if !self.has_content(&found, record)? {
            return Ok(Occupant::Different);
        }
        let is_unclaimed = status.links == 1 || !self.claimed.contains(&status.inode);
        if self.target.has_details(&found, &record.details)? && other_name.is_none() && is_unclaimed {
            return Ok(Occupant::Exact(status));
        }
        Ok(Occupant::SameData(status))
    }

    /// Whether `found` has the kind of `record`, and its data, link target or device.
    fn has_content(&self, found: &T::Found, record: &Record) -> anyhow::Result<bool> {
        let status = found.inode_status()?;
        if status.kind != record.version.kind {
            return Ok(false);
        }
        if status.kind != FileKind::File {
            let live = found.details()?;
            let saved = &record.details;
            let is_device = matches!(status.kind, FileKind::CharacterDevice | FileKind::BlockDevice);
            return Ok(live.target == saved.target && (!is_device || live.device == saved.device));
        }
        if status.bytes != record.version.size {
            return Ok(false);
        }
        let saved = match record.digest {
            Some(digest) => digest,
            None => self
                .source
                .read_digest(&record.path)
                .context("cannot read it in the backup")?,
        };
        Ok(found.digest(&*self.progress) == Some(saved))
    }

    /// Withholds the outdated logs among the pending entries of `group`, which is `path` in the backup, and
    /// adds the others to `space`.
    pub(super) fn plan_writes(
        &mut self,
        path: &[u8],
        group: &mut Group,
        live: Option<&T::Tree>,
        space: &mut Space,
    ) -> anyhow::Result<()> {
        if let Some(live) = live {
            self.note_unrestored(group.entries.iter().filter(|item| !item.state.is_pending()), live);
        }
        let saved = self.source.files().subdirectory(path).ok();
        for item in group.entries.iter_mut().filter(|item| item.state.is_pending()) {
            let record = self.source.record(item.offset)?;
            let path = self.target.path_of(&record.path);
            item.state = self.unless_outdated(&path, item.state);
            let replaced = match item.state {
                Planned(Replace) => live.and_then(|live| live.look_up(split(&path).1).ok()?),
                Planned(_) => None,
                Done(_) => continue,
            };
            let replaced = replaced.map(|found| found.status());
            if let Err(error) = space.add(&record, saved.as_ref(), replaced, self.source, self.target) {
                item.state = self.fail(&path, &error);
            } else if let Some(replaced) = replaced {
                self.origins.add_replaced(&record, replaced);
            }
        }
        Ok(())
    }
}
