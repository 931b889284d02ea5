//! Carries out the plan of a restore: writes the entries, deletes the extra ones, and finishes the
//! directories.
//!
//! An entry that the target rejects stays pending, and is compared and tried again while others make
//! progress. That covers a quota that later entries free, and another restore that works in the same
//! directory. A fault of the backup is final.

mod files;

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileTypeExt as _;

use anyhow::{Context as _, anyhow, ensure};
use quorumfs_api::transfer::Details;
use quorumfs_local::file_errors::if_exists;
use quorumfs_local::tree::Draft;

use super::access;
use super::plan::Action::{Replace, Update};
use super::plan::Outcome::{Added, Equal, Failed, Kept, Own, Replaced};
use super::plan::State::{Done, Planned};
use super::plan::{Extra, Group, Item, Plan, State};
use super::source::Source;
use super::target::Target;
use crate::connection::Progress;
use crate::generations::Generation;
use crate::local::{child, is_root};
use crate::manifest::Record;
use crate::metadata;
use crate::omissions::rest_of;

/// An error that another attempt cannot cure.
#[derive(Debug, derive_more::Display)]
struct Final(String);

impl std::error::Error for Final {}

pub(super) struct Writer<'a, 'b> {
    generation: &'a Generation,
    source: &'a Source,
    target: &'a Target<'a>,
    plan: &'a mut Plan<'b>,
    /// The paths and errors of the entries that the current pass has left pending.
    errors: Vec<(Vec<u8>, String)>,
    /// Whether one of them has a cause that no deletion removes.
    has_lasting_error: bool,
    /// The error after which nothing more can be written.
    fatal: Option<anyhow::Error>,
}

impl<'a, 'b> Writer<'a, 'b> {
    pub(super) fn new(
        generation: &'a Generation,
        source: &'a Source,
        target: &'a Target<'a>,
        plan: &'a mut Plan<'b>,
    ) -> Self {
        plan.progress = Progress::new("restored", Some(plan.written_bytes));
        Writer {
            generation,
            source,
            target,
            plan,
            errors: Vec::new(),
            has_lasting_error: false,
            fatal: None,
        }
    }

    pub(super) fn run(mut self) -> anyhow::Result<()> {
        self.prepare()?;
        self.pass(Pass::First);
        let mut has_deleted = self.delete_extras();
        if self.plan.options.overwrite && self.plan.items().any(|item| item.is_over_quota) {
            // The saved quotas may be larger than the present ones.
            self.target.raise_quotas(self.generation, &self.plan.options.only);
        }
        while self.fatal.is_none() && !self.errors.is_empty() && self.pass(Pass::Later) {
            has_deleted = has_deleted || self.delete_extras();
        }
        let unrestored = self.give_up()?;
        self.finish_directories(&unrestored);
        self.target.sync()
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
        let pending = |groups: &[Group]| {
            let items = groups
                .iter()
                .flat_map(|group| group.own.iter().chain(&group.entries));
            items.filter(|item| item.state.is_pending()).count()
        };
        let before = pending(&groups);
        self.errors.clear();
        self.has_lasting_error = false;
        for group in &mut groups {
            if let Some(own) = &mut group.own {
                self.attempt(own, |writer, own, record| {
                    let state = writer.create_directory(&group.path, own.state)?;
                    if state == Planned(Update) {
                        writer.target.block_public_access(&group.path, &record.details)?;
                    }
                    Ok(state)
                });
            }
            if group.own.as_ref().is_some_and(|own| own.state.is_pending()) {
                continue;
            }
            let mut opened = None;
            for item in &mut group.entries {
                self.attempt(item, |writer, item, record| {
                    let live = match &mut opened {
                        Some(live) => live,
                        None => opened.insert(writer.target.root.below(&group.path)?),
                    };
                    if pass == Pass::Later {
                        let is_link = writer.plan.origins.link_for(record).is_some();
                        item.state = match writer.plan.compare(writer.source, writer.target, live, record)? {
                            // Its file was written in place, through another name.
                            Done(Equal) if is_link && item.state == Planned(Replace) => Done(Replaced),
                            state => state,
                        };
                    }
                    if !item.state.is_pending() {
                        return Ok(item.state);
                    }
                    writer.write(live, record, item)
                });
            }
        }
        let has_progress = pending(&groups) < before;
        self.plan.groups = groups;
        has_progress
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
        let error = match action(self, item, &record) {
            Ok(state) => return item.state = state,
            Err(error) => error,
        };
        let path = self.target.path_of(&record.path);
        match error.root_cause().downcast_ref().map(io::Error::kind) {
            _ if error.is::<Final>() => item.state = self.plan.fail(self.target, &path, &error),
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

    /// Names and counts the entries that are still pending. Returns the paths of all entries that are in the
    /// target, but not from the backup.
    fn give_up(&mut self) -> anyhow::Result<BTreeSet<Vec<u8>>> {
        let mut unrestored = BTreeSet::from_iter(self.plan.extras.keys().chain(&self.plan.skipped).cloned());
        for (path, error) in std::mem::take(&mut self.errors) {
            self.plan.fail(self.target, &path, &anyhow!(error));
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
                if item.state == Done(Failed)
                    && let Ok(record) = self.source.record(item.offset)
                    && let path = self.target.path_of(&record.path)
                    && self.fatal.is_none()
                    && self.target.root.find(&path).is_ok_and(|found| found.is_some())
                {
                    unrestored.insert(path);
                }
            }
        }
        Ok(unrestored)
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
                    self.plan
                        .fail(self.target, &path, &error.context("cannot delete it"));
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
    fn finish_directories(&mut self, unrestored: &BTreeSet<Vec<u8>>) {
        let mut groups = std::mem::take(&mut self.plan.groups);
        for group in groups.iter_mut().rev() {
            let Some(own) = &group.own else {
                continue;
            };
            let state = self.finish(group, own, unrestored);
            let state = state.unwrap_or_else(|error| match self.fatal {
                Some(_) => Done(Failed),
                None => self.plan.fail(self.target, &group.path, &error),
            });
            group.own.iter_mut().for_each(|own| own.state = state);
        }
        self.plan.groups = groups;
        for (path, saved) in std::mem::take(&mut self.plan.ancestors).into_iter().rev() {
            if let Some(Err(error)) = saved.map(|saved| self.set_directory(&path, &saved)) {
                self.plan.faults += 1;
                self.plan.fail(self.target, &path, &error);
            }
        }
    }

    fn finish(&mut self, group: &Group, own: &Item, unrestored: &BTreeSet<Vec<u8>>) -> anyhow::Result<State> {
        if !matches!(own.state, Planned(Update) | Done(Equal)) {
            return Ok(own.state);
        }
        let saved = self.source.record(own.offset)?.details;
        if own.state == Done(Equal) {
            // Writing has changed its time, which is right for a directory that has other entries.
            if self.plan.options.overwrite || !has_entry_below(unrestored, &group.path) {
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
            && exposes(&saved, live, &group.path, unrestored)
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
        self.plan.opened_up.remove(path);
        // Another restore may be adding entries, which changes the time.
        let mtime = metadata::mtime_of(&directory.entry().file().metadata()?);
        ensure!(
            !is_root() || metadata::is_stored(&Details { mtime, ..saved }, directory.entry())?,
            "it was restored, but this filesystem cannot store all its metadata"
        );
        Ok(())
    }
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
