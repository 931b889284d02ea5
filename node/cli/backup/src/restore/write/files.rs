//! Writes one entry that is not a directory, from the backup or from a file that the target already has.
//!
//! Invariants: a file gets its name only when it is complete, and a corrupt one replaces nothing.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};

use anyhow::{Context as _, ensure};
use quorumfs_api::transfer::Details;
use quorumfs_local::file_errors::if_exists;
use quorumfs_local::tree::{Directory, Draft, Entry, Place, split};
use quorumfs_proto::FileKind;
use rustix::fs::{AtFlags, CWD, Mode, OFlags};

use super::{Final, UNSTORED, Writer};
use crate::local::{BLOCK_BYTES, copy_ranges, create_private, create_special, data_from, is_zero, open_own};
use crate::manifest::Record;
use crate::restore::plan::Action::{Add, Replace};
use crate::restore::plan::Outcome::{Added, Replaced};
use crate::restore::plan::State::{Done, Planned};
use crate::restore::plan::{HAS_ENTRIES, Item, State};
use crate::restore::sharing::Origin;
use crate::restore::source::MISSING;
use crate::restore::views::{Live as _, Status};
use crate::{digest, metadata};

/// Another restore may remove a smaller draft, which then costs less to write again than to lock.
const LOCKED_BYTES_MIN: u64 = 1 << 20;

impl Writer<'_, '_> {
    /// Writes an entry that is not a directory into `live`.
    pub(super) fn write(&mut self, live: &Directory, record: &Record, item: &Item) -> anyhow::Result<State> {
        let path = self.target.path_of(&record.path);
        let place = live.place(split(&path).1)?;
        if item.is_over_quota
            && item.state == Planned(Replace)
            && self.write_in_place(&place, &path, record)?
        {
            return Ok(Done(Replaced));
        }
        let draft = live.draft()?;
        let (entry, is_intact) = self.create(&draft, record)?;
        ensure!(
            is_intact || item.state == Planned(Add),
            Final("it is corrupt in the backup, so the existing entry stays; try another generation".into())
        );
        // On a mount, each status costs a request.
        let is_plain = self.target.storage.stores_any_status() && record.details.xattrs.is_empty();
        let is_stored = is_plain || self.check_stored(&record.details, &entry)?;
        let found = self
            .plan
            .origins
            .needs(record)
            .then(|| entry.file().metadata())
            .transpose()?;
        entry.close()?;
        let old = match item.state {
            Planned(Replace) => if_exists(place.symlink_metadata())?,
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
            self.plan.origins.add(record, &path, Status::of(&found));
        }
        ensure!(is_stored, Final(UNSTORED.into()));
        Ok(if old.is_some() {
            Done(Replaced)
        } else {
            Done(Added)
        })
    }

    /// Creates the entry `record` as a `draft`. Also returns whether its data is intact.
    fn create(&self, draft: &Draft, record: &Record) -> anyhow::Result<(Entry, bool)> {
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
        if record.version.kind != FileKind::Symlink || self.target.abilities.links {
            metadata::set(&record.details, &entry)?;
        }
        Ok((entry, is_intact))
    }

    /// Opens `origin`, unless it has changed.
    fn open(&self, origin: &Origin) -> Option<Entry> {
        let entry = Entry::open(&self.target.root.place(&origin.path).ok()?).ok()?;
        origin
            .is(Status::of(&entry.file().metadata().ok()?))
            .then_some(entry)
    }

    /// Writes the data of `record` to the empty `file`, and returns whether it is intact.
    fn fill(&self, file: &File, record: &Record) -> anyhow::Result<bool> {
        if self.target.shares_data()
            && let Some(origin) = self.plan.origins.data_for(record)
            && let Some(entry) = self.open(origin)
        {
            let shared =
                File::open(entry.path()).and_then(|from| copy_data(&from, file, record.version.size));
            if shared.is_ok() && origin.is(Status::of(&entry.file().metadata()?)) {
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
        let is_cloned = self.target.storage.clone_file(&saved, file);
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
        let is_own_file = old.is_file()
            && origins.replaces_all_names(record, Status::of(&old))
            && origins.link_for(record).is_none();
        if !self.target.shares_data() || !is_own_file || record.version.kind != FileKind::File {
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
        self.plan.origins.add(record, path, Status::of(&file.metadata()?));
        Ok(true)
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
