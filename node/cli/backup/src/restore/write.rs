//! Carries out the plan of a restore: writes the entries, deletes the extra ones, and finishes the
//! directories.
//!
//! An entry that the target rejects stays pending, and is compared and tried again while others make
//! progress. That covers a quota that later entries free, and another restore that works in the same
//! directory. A fault of the backup is final.

mod files;

use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileTypeExt as _;

use anyhow::{Context as _, anyhow, ensure};
use quorumfs_api::transfer::Details;
use quorumfs_local::file_errors::if_exists;
use quorumfs_local::tree::{Draft, Entry, split};

use super::access;
use super::plan::Action::{Replace, Update};
use super::plan::Outcome::{Added, Equal, Failed, Kept, Own, Replaced};
use super::plan::State::{Done, Planned};
use super::plan::{COLLIDES, Extra, Group, Item, Listed, Plan, State};
use super::source::Source;
use super::target::Target;
use super::views::{Live as _, Saved as _};
use crate::connection::Progress;
use crate::local::child;
use crate::manifest::Record;
use crate::metadata;
use crate::omissions::rest_of;

const UNSTORED: &str = "it was restored, but the cluster has not stored all its metadata";

/// An error that another attempt cannot cure.
#[derive(Debug, derive_more::Display)]
struct Final(String);

impl std::error::Error for Final {}

pub(super) struct Writer<'a, 'b> {
    source: &'b Source<'b>,
    target: &'b Target<'b>,
    pub(super) plan: &'a mut Plan<'b>,
    /// The paths and errors of the entries that the current pass has left pending.
    errors: Vec<(Vec<u8>, String)>,
    /// Whether one of them has a cause that no deletion removes.
    has_lasting_error: bool,
    /// The error after which nothing more can be written.
    fatal: Option<anyhow::Error>,
    /// The directories that cannot be created. Their paths may lead to other directories.
    absent: HashSet<Vec<u8>>,
    /// The paths of the entries that are in the target, but not from the backup, once all are written.
    unrestored: BTreeSet<Vec<u8>>,
    unstored: Unstored,
}

/// The entries whose metadata a local disk has not stored completely.
#[derive(Default)]
struct Unstored {
    count: u64,
    /// Whether that includes an ACL or a user's extended attribute, and not only owners, modes and times.
    has_attributes: bool,
}

impl<'a, 'b> Writer<'a, 'b> {
    pub(super) fn new(plan: &'a mut Plan<'b>) -> Self {
        plan.progress = Box::new(Progress::new("restored", Some(plan.written_bytes)));
        Writer {
            source: plan.source,
            target: plan.target,
            plan,
            errors: Vec::new(),
            has_lasting_error: false,
            fatal: None,
            absent: HashSet::new(),
            unrestored: BTreeSet::new(),
            unstored: Unstored::default(),
        }
    }

    /// Writes and deletes what it can, and names the rest. New directories are still closed afterwards.
    pub(super) fn write_entries(&mut self) -> anyhow::Result<()> {
        self.prepare()?;
        self.pass(Pass::First);
        let mut has_deleted = self.delete_extras();
        while self.fatal.is_none() && !self.errors.is_empty() && self.pass(Pass::Later) {
            has_deleted = has_deleted || self.delete_extras();
        }
        self.give_up();
        Ok(())
    }

    /// Creates the ancestors, and closes the existing directories that admit more users than they will.
    fn prepare(&mut self) -> anyhow::Result<()> {
        let root = &self.target.root;
        if self.plan.claims_root {
            access::make_unfinished(root.entry())?;
        }
        for (path, saved) in &self.plan.ancestors {
            let created = root.place(path).and_then(|place| match saved {
                Some(_) => access::create_unfinished(&place),
                None => crate::local::create_private_dirs(&place),
            });
            unless_exists(created)
                .and_then(|()| {
                    saved
                        .iter()
                        .try_for_each(|saved| self.target.block_public_access(path, saved))
                })
                .with_context(|| format!("cannot create {}", self.target.shown(path)))?;
        }
        for path in &self.plan.drafts {
            let _ = root.place(path).and_then(|place| Draft::remove_abandoned(&place));
        }
        let extras = BTreeSet::from_iter(self.plan.extras.keys().chain(&self.plan.skipped).cloned());
        for group in &self.plan.groups {
            if let Some(own) = group.own.as_ref().filter(|own| own.state == Planned(Update)) {
                let saved = self.source.record(own.offset)?.details;
                self.target
                    .block_public_access(&group.path, &saved)
                    .with_context(|| {
                        format!("cannot block public access to {}", self.target.shown(&group.path))
                    })?;
                // Closing forgets the present permissions, which the directory may have to keep.
                if let Some(live) = &group.live
                    && access::is_wider(live, &saved)
                    && !exposes(&saved, live, &group.path, &extras)
                {
                    let _ = root
                        .below(&group.path)
                        .and_then(|found| access::make_unfinished(found.entry()));
                }
            }
        }
        Ok(())
    }

    /// Tries all pending entries, and returns whether any of them is no longer pending.
    fn pass(&mut self, pass: Pass) -> bool {
        let mut groups = std::mem::take(&mut self.plan.groups);
        let before = pending_in(&groups);
        self.errors.clear();
        self.has_lasting_error = false;
        for group in &mut groups {
            if self.write_directory(group) {
                self.write_files(group, pass);
            }
        }
        let has_progress = pending_in(&groups) < before;
        self.plan.groups = groups;
        has_progress
    }

    /// Creates the directory of `group` if that is pending, and returns whether it exists.
    fn write_directory(&mut self, group: &mut Group) -> bool {
        let Some(own) = &mut group.own else {
            return true;
        };
        if self.absent.contains(split(&group.path).0) {
            own.state = Done(Failed);
        }
        self.attempt(own, |writer, own, record| {
            let state = writer.create_directory(&group.path, own.state)?;
            if state == Planned(Update) {
                writer.target.block_public_access(&group.path, &record.details)?;
            }
            Ok(state)
        });
        if own.state == Done(Failed) {
            self.absent.insert(group.path.clone());
        }
        !own.state.is_pending() && own.state != Done(Failed)
    }

    fn write_files(&mut self, group: &mut Group, pass: Pass) {
        if !group.entries.iter().any(|item| item.state.is_pending()) {
            return;
        }
        let mut live = self.target.root.below(&group.path).map(Listed::new);
        if let Ok(live) = &live {
            self.plan.note_unrestored(group.entries.iter(), &live.directory);
        }
        for item in &mut group.entries {
            self.attempt(item, |writer, item, record| {
                let live = live
                    .as_mut()
                    .map_err(|error| io::Error::new(error.kind(), error.to_string()))?;
                if pass == Pass::Later {
                    let is_link = writer.plan.origins.link_for(record).is_some();
                    item.state = match writer.plan.compare(live, record)? {
                        // Its file was written in place, through another name.
                        Done(Equal) if is_link && item.state == Planned(Replace) => Done(Replaced),
                        state => state,
                    };
                }
                if item.state.is_pending() {
                    item.state = writer.write(&live.directory, record, item)?;
                }
                if item.state != Done(Kept) {
                    writer
                        .plan
                        .unrestored_files
                        .remove(&writer.target.path_of(&record.path));
                }
                Ok(item.state)
            });
        }
    }

    /// Applies `action` to `item` if that is pending, and accounts for the result.
    fn attempt(
        &mut self,
        item: &mut Item,
        action: impl FnOnce(&mut Self, &mut Item, &Record) -> anyhow::Result<State>,
    ) {
        if !item.state.is_pending() || self.fatal.is_some() {
            return;
        }
        let record = match self.source.record(item.offset) {
            Ok(record) => record,
            Err(error) => return self.fatal = Some(error),
        };
        let path = self.target.path_of(&record.path);
        let error = match self.plan.outdated_log(&path) {
            // A later pass writes it, if the other file has been restored by then.
            Some(reason) => io::Error::new(ErrorKind::NotFound, reason).into(),
            None => match action(self, item, &record) {
                Ok(state) => return item.state = state,
                Err(error) => error,
            },
        };
        match error.root_cause().downcast_ref().map(io::Error::kind) {
            _ if error.is::<Final>() => item.state = self.plan.fail(&path, &error),
            Some(ErrorKind::StorageFull | ErrorKind::ReadOnlyFilesystem | ErrorKind::NotConnected) => {
                self.fatal = Some(error.context(format!("cannot write {}", self.target.shown(&path))));
            }
            Some(ErrorKind::QuotaExceeded) => {
                item.is_over_quota = true;
                self.errors.push((
                    path,
                    format!("{error:#}; raise the quota or delete files, and repeat the restore"),
                ));
            }
            kind => {
                // Extra entries are in its way, or its parent is still pending.
                let waits = [
                    ErrorKind::DirectoryNotEmpty,
                    ErrorKind::NotFound,
                    ErrorKind::NotADirectory,
                ];
                self.has_lasting_error |= !kind.is_some_and(|kind| waits.contains(&kind));
                self.errors.push((path, format!("{error:#}")));
            }
        }
    }

    /// Names and counts the entries that are still pending.
    fn give_up(&mut self) {
        self.unrestored = BTreeSet::from_iter(self.plan.extras.keys().chain(&self.plan.skipped).cloned());
        for (path, error) in std::mem::take(&mut self.errors) {
            self.plan.fail(&path, &anyhow!(error));
        }
        if let Some(error) = &self.fatal {
            self.plan.progress.warn(&format!(
                "the restore has stopped, and can be repeated: {error:#}"
            ));
        }
        for group in &mut self.plan.groups {
            for item in group.own.iter_mut().chain(&mut group.entries) {
                if item.state.is_pending() {
                    item.state = Done(Failed);
                }
                if matches!(item.state, Done(Failed | Kept))
                    && let Ok(record) = self.source.record(item.offset)
                    && let path = self.target.path_of(&record.path)
                    && self.fatal.is_none()
                    && self.target.root.find(&path).is_ok_and(|found| found.is_some())
                {
                    self.unrestored.insert(path);
                }
            }
        }
    }

    fn create_directory(&self, path: &[u8], state: State) -> anyhow::Result<State> {
        let place = self.target.root.place(path)?;
        if state == Planned(Replace)
            && let Some(found) = if_exists(place.symlink_metadata())?.filter(|found| !found.is_dir())
        {
            self.target.require_saved(path, &found)?;
            fs::remove_file(&place)?;
        }
        match access::create_unfinished(&place) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                ensure!(
                    Listed::new(place.directory().clone()).has(split(path).1),
                    Final(COLLIDES.into())
                );
                // Somebody has created it since the plan. It keeps its metadata, unless that was a restore.
                let live = metadata::read(self.target.root.below(path)?.entry())?;
                Ok(if access::is_unfinished(&live, &live) {
                    Planned(Update)
                } else {
                    Done(Own)
                })
            }
            created => Ok(created.map(|()| Planned(Update))?),
        }
    }

    /// Returns `false` without deleting while an entry may yet stay as it is.
    fn delete_extras(&mut self) -> bool {
        if self.fatal.is_some() || self.has_lasting_error || !self.plan.may_delete() {
            return false;
        }
        for path in Vec::from_iter(self.plan.unwanted().cloned()) {
            match self.delete(&path) {
                Ok(true) => {
                    self.plan.extras.remove(&path);
                    self.plan.deleted += 1;
                }
                Ok(false) => drop(self.plan.extras.insert(path, Extra::Spared)),
                Err(error) => {
                    self.plan.faults += 1;
                    self.plan.fail(&path, &error.context("cannot delete it"));
                }
            }
        }
        true
    }

    /// Removes `top` with everything below it. Returns `false` if it has to stay for an entry that is spared.
    fn delete(&mut self, top: &[u8]) -> anyhow::Result<bool> {
        let root = &self.target.root;
        let mut spared = Vec::new();
        let mut directories = Vec::new();
        let mut left = vec![top.to_vec()];
        while let Some(path) = left.pop() {
            let Some((place, found)) = root.find(&path)? else {
                continue;
            };
            if self.target.is_excluded(&path) || found.file_type().is_socket() {
                spared.push(path);
                continue;
            }
            self.target
                .require_saved(&path, &found)
                .with_context(|| self.target.shown(&path))?;
            if found.is_dir() {
                left.extend(root.below(&path)?.names()?.iter().map(|name| child(&path, name)));
                directories.push(path);
            } else {
                if_exists(fs::remove_file(&place))?;
            }
            self.plan.progress.add(0);
        }
        for path in directories.iter().rev() {
            if !spared.iter().any(|spared| rest_of(spared, path).is_some()) {
                if_exists(root.place(path).and_then(fs::remove_dir))?;
            }
        }
        Ok(spared.is_empty())
    }

    /// Sets the metadata of the directories, children first, because a mode may deny this user access.
    pub(super) fn finish_directories(mut self) {
        let mut groups = std::mem::take(&mut self.plan.groups);
        for group in groups.iter_mut().rev() {
            let Some(own) = &group.own else {
                continue;
            };
            let state = self.finish(group, own);
            let state = state.unwrap_or_else(|error| match self.fatal {
                Some(_) => Done(Failed),
                None => self.plan.fail(&group.path, &error),
            });
            group.own.iter_mut().for_each(|own| own.state = state);
        }
        self.plan.groups = groups;
        for (path, saved) in std::mem::take(&mut self.plan.ancestors).into_iter().rev() {
            if let Some(Err(error)) = saved.map(|saved| self.set_directory(&path, &saved)) {
                self.plan.faults += 1;
                self.plan.fail(&path, &error);
            }
        }
        let Unstored {
            count,
            has_attributes,
        } = self.unstored;
        if count > 0 {
            let lost = if has_attributes {
                "ACLs, extended attributes, "
            } else {
                ""
            };
            self.plan.faults += u64::from(has_attributes);
            self.plan.progress.warn(&format!(
                "this disk or user cannot store all {lost}owners, modes or times, so {count} entries have their data but not all \
                 their metadata; check who can reach them"
            ));
        }
    }

    fn finish(&mut self, group: &Group, own: &Item) -> anyhow::Result<State> {
        if !matches!(own.state, Planned(Update) | Done(Equal)) {
            return Ok(own.state);
        }
        let saved = self.source.record(own.offset)?.details;
        if own.state == Done(Equal) {
            // Writing has changed its time, which is right for a directory that has other entries.
            if self.plan.options.overwrite || !has_entry_below(&self.unrestored, &group.path) {
                let _ = self.target.root.below(&group.path).and_then(|found| {
                    let is_changed = metadata::mtime_of(&found.entry().file().metadata()?) != saved.mtime;
                    is_changed
                        .then(|| metadata::set_mtime(saved.mtime, found.entry()))
                        .transpose()
                });
            }
            return Ok(Done(Equal));
        }
        if let Some(live) = &group.live
            && exposes(&saved, live, &group.path, &self.unrestored)
        {
            self.plan.progress.warn(&format!(
                "{}: the directory keeps its owner, mode and attributes, because those in the backup may open entries that are not \
                 from the backup; move these away or use --delete, and repeat the restore",
                self.target.shown(&group.path)
            ));
            return Ok(Done(Kept));
        }
        self.set_directory(&group.path, &saved)?;
        Ok(Done(Added))
    }

    fn set_directory(&mut self, path: &[u8], saved: &Details) -> anyhow::Result<()> {
        let directory = self.target.root.below(path)?;
        let saved = access::keeping_block(saved, &metadata::read(directory.entry())?);
        metadata::set(&saved, directory.entry())?;
        self.target.note_finished(path);
        // Another restore may be adding entries, which changes the time.
        let mtime = metadata::mtime_of(&directory.entry().file().metadata()?);
        ensure!(
            self.check_stored(&Details { mtime, ..saved }, directory.entry())?,
            UNSTORED
        );
        Ok(())
    }

    /// Returns `false` if a cluster has not stored all of `saved` in `entry`. A local disk may be unable to,
    /// which one warning reports for all entries.
    fn check_stored(&mut self, saved: &Details, entry: &Entry) -> io::Result<bool> {
        let is_stored = metadata::is_stored(saved, entry)?;
        if is_stored || self.target.storage.stores_any_status() {
            return Ok(is_stored);
        }
        let stored = metadata::read(entry).map(|live| live.xattrs).unwrap_or_default();
        let mut lost = saved
            .xattrs
            .iter()
            .filter(|attribute| !stored.contains(attribute));
        self.unstored.count += 1;
        self.unstored.has_attributes |=
            lost.any(|(name, _)| name.starts_with(b"user.") || name.starts_with(b"system."));
        Ok(true)
    }
}

fn pending_in(groups: &[Group]) -> usize {
    groups
        .iter()
        .flat_map(Group::items)
        .filter(|item| item.state.is_pending())
        .count()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    First,
    Later,
}

/// Whether giving the directory `path` the permissions `saved` may open one of the `others`.
fn exposes(saved: &Details, live: &Details, path: &[u8], others: &BTreeSet<Vec<u8>>) -> bool {
    access::is_wider(saved, live) && has_entry_below(others, path)
}

fn has_entry_below(paths: &BTreeSet<Vec<u8>>, directory: &[u8]) -> bool {
    let prefix = child(directory, b"");
    let next = paths.range(prefix.clone()..).find(|path| !path.is_empty());
    next.is_some_and(|path| path.starts_with(&prefix))
}

fn unless_exists(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}
