//! Carries out the plan of a restore: writes the entries, deletes the extra ones, and finishes the
//! directories.
//!
//! An entry that the target rejects stays pending, and is compared and tried again while others make
//! progress. That covers a quota that later entries free, and another restore that works in the same
//! directory. A fault of the backup is final.
//!
//! Invariants: a file gets its name only when it is complete, and a corrupt one replaces nothing.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _, PermissionsExt as _};

use anyhow::{Context as _, anyhow, ensure};
use quorumfs_api::transfer::Details;
use quorumfs_local::file_errors::if_exists;
use quorumfs_local::tree::{Directory, Draft, Entry, Place, split};
use quorumfs_proto::FileKind;
use rustix::fs::{AtFlags, CWD, Mode, OFlags};

use super::access;
use super::plan::{Extra, Group, HAS_ENTRIES, Item, Plan, State};
use super::sharing::{Origin, may_be_origin};
use super::source::{MISSING, Source};
use super::target::Target;
use crate::connection::Progress;
use crate::generations::Generation;
use crate::local::{
    BLOCK_BYTES, child, copy_ranges, create_private, create_special, data_from, is_root, is_zero, open_own,
    sync,
};
use crate::manifest::Record;
use crate::omissions::rest_of;
use crate::{digest, metadata, settings};

/// Another restore may remove a smaller draft, which then costs less to write again than to lock.
const LOCKED_BYTES_MIN: u64 = 1 << 20;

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
    is_hindered: bool,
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
            is_hindered: false,
            fatal: None,
        }
    }

    pub(super) fn run(mut self) -> anyhow::Result<()> {
        self.prepare()?;
        self.pass(Pass::First);
        let mut has_deleted = self.delete_extras();
        if let Some(cluster) = self.target.cluster
            && self.plan.options.overwrite
            && self.plan.items().any(|item| item.is_over_quota)
        {
            // The saved quotas may be larger than the present ones.
            settings::raise_quotas(
                cluster.node,
                self.generation,
                &self.plan.options.only,
                &self.target.to,
            );
        }
        while self.fatal.is_none() && !self.errors.is_empty() && self.pass(Pass::Later) {
            has_deleted = has_deleted || self.delete_extras();
        }
        let unrestored = self.give_up()?;
        self.finish_directories(&unrestored);
        if self.target.cluster.is_none() {
            let synced = File::open(self.target.root.entry().path()).map(|root| sync(&root));
            // A directory that this user cannot read gives no descriptor for its filesystem.
            synced
                .unwrap_or_else(|_| {
                    rustix::fs::sync();
                    Ok(())
                })
                .context("cannot write the restored files")?;
        }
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
                .and_then(|()| saved.iter().try_for_each(|saved| self.block_early(path, saved)))
                .with_context(|| format!("cannot create {}", self.target.shown(path)))?;
        }
        for path in &self.plan.drafts {
            let _ = root.place(path).and_then(|place| Draft::remove_abandoned(&place));
        }
        let extras = BTreeSet::from_iter(self.plan.extras.keys().chain(&self.plan.skipped).cloned());
        for group in &self.plan.groups {
            if let Some(own) = group.own.as_ref().filter(|own| own.state == State::Update) {
                let saved = self.source.record(own.offset)?.details;
                self.block_early(&group.path, &saved).with_context(|| {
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

    fn block_early(&self, path: &[u8], saved: &Details) -> io::Result<()> {
        if self.target.cluster.is_none() || saved.xattrs.is_empty() {
            return Ok(());
        }
        access::block_early(self.target.root.below(path)?.entry(), saved)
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
        self.is_hindered = false;
        for group in &mut groups {
            if let Some(own) = &mut group.own {
                self.attempt(own, |writer, own, record| {
                    let state = writer.create_directory(&group.path, own.state)?;
                    if state == State::Update {
                        writer.block_early(&group.path, &record.details)?;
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
                        item.state = writer.plan.compare(writer.source, writer.target, live, record)?;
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
                self.is_hindered |= !kind.is_some_and(|kind| waits.contains(&kind));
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
                    item.state = State::Failed;
                }
                if item.state == State::Failed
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
        if state == State::Replace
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
                    State::Update
                } else {
                    State::Own
                })
            }
            created => Ok(created.map(|()| State::Update)?),
        }
    }

    /// Writes an entry that is not a directory into `live`.
    fn write(&mut self, live: &Directory, record: &Record, item: &Item) -> anyhow::Result<State> {
        let path = self.target.path_of(&record.path);
        let place = live.place(split(&path).1)?;
        if item.is_over_quota && item.state == State::Replace && self.write_in_place(&place, &path, record)? {
            return Ok(State::Replaced);
        }
        let draft = live.draft()?;
        let (entry, is_intact) = self.create(live, &draft, record)?;
        ensure!(
            is_intact || item.state == State::Add,
            Final("it is corrupt in the backup, so the existing entry stays; try another generation".into())
        );
        // On a mount, each status costs a request. A cluster can store any mode, owner and time.
        let is_plain = self.target.cluster.is_some() && record.details.xattrs.is_empty();
        let is_stored = is_plain || !is_root() || metadata::is_stored(&record.details, &entry)?;
        let found = may_be_origin(record)
            .then(|| entry.file().metadata())
            .transpose()?;
        entry.close()?;
        let old = match item.state {
            State::Replace => if_exists(place.symlink_metadata())?,
            _ => None,
        };
        match &old {
            None => draft.publish(&place)?,
            Some(old) => {
                self.target.require_saved(&path, old)?;
                if old.is_dir() {
                    fs::remove_dir(&place).context(HAS_ENTRIES)?;
                }
                draft.replace(&place)?;
            }
        }
        ensure!(
            is_intact,
            Final(
                "it was restored, but is corrupt in the backup; try another generation with --overwrite"
                    .into()
            )
        );
        if let Some(found) = found {
            self.plan.origins.add(record, &path, &found);
        }
        ensure!(
            is_stored,
            Final("it was restored, but this filesystem cannot store all its metadata".into())
        );
        Ok(if old.is_some() {
            State::Replaced
        } else {
            State::Added
        })
    }

    /// Creates the entry `record` as a `draft` in `live`. Also returns whether its data is intact.
    fn create(&self, live: &Directory, draft: &Draft, record: &Record) -> anyhow::Result<(Entry, bool)> {
        if let Some(origin) = self
            .plan
            .origins
            .link_for(record)
            .and_then(|origin| self.open(origin))
        {
            match rustix::fs::linkat(CWD, origin.path(), CWD, draft.place(), AtFlags::SYMLINK_FOLLOW) {
                Ok(()) => {
                    self.target.note_link(&origin.file().metadata()?);
                    self.plan.progress.add(record.version.size);
                    return Ok((origin, true));
                }
                Err(error) => self.plan.progress.warn(&format!(
                    "{} becomes a copy instead of a hard link: {error}",
                    self.target.shown(&self.target.path_of(&record.path))
                )),
            }
        }
        let Details { target, device, .. } = &record.details;
        let (entry, is_intact) = if record.version.kind == FileKind::File {
            let file = create_private(draft.place())?;
            if record.version.size >= LOCKED_BYTES_MIN {
                let _ = file.try_lock();
            }
            let is_intact = self.fill(&file, record)?;
            (Entry::new(file), is_intact)
        } else {
            let is_created = create_special(draft.place(), record.version.kind, target, *device)?;
            ensure!(
                is_created,
                Final("only root can create a device, and this filesystem must support its kind".into())
            );
            let entry = Entry::open(draft.place())?;
            // In a directory that others can write, the name may lead to another inode by now.
            let found = entry.file().metadata()?;
            ensure!(
                crate::local::kind_of(&found) == record.version.kind && found.nlink() == 1,
                "another process has replaced its temporary file"
            );
            (entry, true)
        };
        let is_settable = record.version.kind != FileKind::Symlink
            || self.target.cluster.is_some()
            || metadata::sets_links(live.draft()?.place());
        if is_settable {
            metadata::set(&record.details, &entry)?;
        }
        Ok((entry, is_intact))
    }

    /// Opens `origin`, unless it has changed.
    fn open(&self, origin: &Origin) -> Option<Entry> {
        let entry = Entry::open(&self.target.root.place(&origin.path).ok()?).ok()?;
        origin.is(&entry.file().metadata().ok()?).then_some(entry)
    }

    /// Writes the data of `record` to the empty `file`, and returns whether it is intact.
    fn fill(&self, file: &File, record: &Record) -> anyhow::Result<bool> {
        if let Some(origin) = self
            .plan
            .origins
            .data_for(record)
            .filter(|_| self.target.cluster.is_some())
            && let Some(entry) = self.open(origin)
        {
            // The cluster shares the data, and reads none of it.
            let shared =
                File::open(entry.path()).and_then(|from| copy_data(&from, file, record.version.size));
            if shared.is_ok() && origin.is(&entry.file().metadata()?) {
                self.plan.progress.add(record.version.size);
                return Ok(true);
            }
            file.set_len(0)?;
        }
        let unreadable = |error: io::Error| match error.kind() {
            ErrorKind::NotFound => Final(MISSING.into()),
            _ => Final(format!("cannot read it in the backup: {error}")),
        };
        let saved = self
            .source
            .files
            .place(&record.path)
            .and_then(|place| open_own(&place));
        let saved = saved.map_err(unreadable)?;
        let size = saved.metadata().map_err(unreadable)?.len();
        let is_cloned = self.target.cluster.is_none() && rustix::fs::ioctl_ficlone(file, &saved).is_ok();
        let mut write_error = None;
        let mut end = 0;
        let found = digest::while_reading(&saved, |offset, block| {
            self.plan.progress.add(block.len() as u64);
            if !is_cloned {
                end = write_data(file, offset, block, end).map_err(|error| {
                    write_error = Some(error);
                    ErrorKind::Interrupted
                })?;
            }
            Ok(())
        });
        write_error.map_or(Ok(()), Err)?;
        let found = found.map_err(unreadable)?;
        if end < size {
            file.set_len(size)?;
        }
        self.plan.progress.add(0);
        Ok(record.digest.is_none_or(|saved| saved == found))
    }

    /// Replaces the data of the file at `place`, for which its quota has no second copy's worth of room.
    /// Returns `false` if the entries are not of that kind.
    ///
    /// A file without a name has a budget of its own, and the cluster shares its data with the old inode.
    fn write_in_place(&mut self, place: &Place, path: &[u8], record: &Record) -> anyhow::Result<bool> {
        let entry = Entry::open(place)?;
        let old = entry.file().metadata()?;
        let origins = &self.plan.origins;
        let is_own_file =
            old.is_file() && origins.replaces_all_names(record, &old) && origins.link_for(record).is_none();
        if self.target.cluster.is_none() || !is_own_file || record.version.kind != FileKind::File {
            return Ok(false);
        }
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let new = File::from(
            rustix::fs::open(place.directory().entry().path(), flags, Mode::RUSR).map_err(io::Error::from)?,
        );
        ensure!(
            self.fill(&new, record)?,
            Final("it is corrupt in the backup, so the existing entry stays; try another generation".into())
        );
        new.sync_data()?;
        self.target.require_saved(path, &entry.file().metadata()?)?;
        let file = File::options().write(true).open(entry.path())?;
        // If the result does not fit either, this fails, and the file stays as it was.
        file.set_len(record.version.size)?;
        file.set_permissions(Permissions::from_mode(0o000))?;
        copy_ranges(&new, &file, std::slice::from_ref(&(0..record.version.size)))?;
        metadata::set(&record.details, &entry)?;
        file.sync_all()?;
        self.plan.origins.add(record, path, &file.metadata()?);
        Ok(true)
    }

    /// Returns `false` without deleting while an entry may yet stay as it is.
    fn delete_extras(&mut self) -> bool {
        if self.fatal.is_some() || self.is_hindered || !self.plan.may_delete() {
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
                Some(_) => State::Failed,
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
        if !matches!(own.state, State::Update | State::Equal) {
            return Ok(own.state);
        }
        let saved = self.source.record(own.offset)?.details;
        if own.state == State::Equal {
            // Writing has changed its time, which is right for a directory that has other entries.
            if self.plan.options.overwrite || !has_entry_below(unrestored, &group.path) {
                let _ = self.target.root.below(&group.path).and_then(|found| {
                    let is_changed = metadata::mtime_of(&found.entry().file().metadata()?) != saved.mtime;
                    is_changed
                        .then(|| metadata::set_mtime(saved.mtime, found.entry()))
                        .transpose()
                });
            }
            return Ok(State::Equal);
        }
        if let Some(live) = &group.live
            && exposes(&saved, live, &group.path, unrestored)
        {
            self.plan.progress.warn(&format!(
                "{}: the directory keeps its owner, mode and attributes, because those in the backup may open entries that are not \
                 from the backup; move these away or use --delete, and repeat the restore",
                self.target.shown(&group.path)
            ));
            return Ok(State::Kept);
        }
        self.set_directory(&group.path, &saved)?;
        Ok(State::Added)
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

/// Copies `size` bytes, and leaves holes as they are.
fn copy_data(from: &File, to: &File, size: u64) -> io::Result<()> {
    let mut end = 0;
    while let Some(range) = data_from(from, end)? {
        end = range.end;
        copy_ranges(from, to, &[range])?;
    }
    to.set_len(size)
}

/// Writes `bytes` at `offset`, except blocks of zeros. Returns the size of the file, which was `end`.
fn write_data(file: &File, mut offset: u64, mut bytes: &[u8], mut end: u64) -> io::Result<u64> {
    while !bytes.is_empty() {
        let data = bytes.chunks(BLOCK_BYTES).take_while(|block| !is_zero(block));
        let length: usize = data.map(<[u8]>::len).sum();
        if length > 0 {
            file.write_all_at(&bytes[..length], offset)?;
            end = offset + length as u64;
        }
        let passed = bytes.len().min(length + BLOCK_BYTES);
        offset += passed as u64;
        bytes = &bytes[passed..];
    }
    Ok(end)
}
