//! Unpacks the archive of a directory, possibly over an earlier copy. An entry that the disk rejects is named
//! and skipped.
//!
//! Invariants: nothing is written through a symbolic link. The earlier copy may contain a link where the
//! archive now has a file or directory, and anyone with write access to the source could have chosen its
//! target. A file gets its name only when it is complete, and replaces only an entry of exactly that name.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, FileTimes, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use nix::libc::{S_IRWXU, S_ISGID};
use quorumfs_local::file_errors::FileContext as _;
use quorumfs_local::output::{printable, say_aside};
use quorumfs_local::tar_members::TarStream;
use quorumfs_local::tree::{Directory, Draft, Entry, Place, is_rejection, occupant, sets_links};
use tar::Header;

/// Names the entry at `path` if `result` says that the disk cannot have it, and passes on any other error.
/// Returns whether the entry was written.
pub fn unless_rejected(result: anyhow::Result<()>, path: &Path) -> anyhow::Result<bool> {
    let cause = result
        .as_ref()
        .err()
        .and_then(anyhow::Error::downcast_ref::<io::Error>);
    let Some(reason) = cause.filter(|error| concerns_entry(error)) else {
        return result.map(|()| true).or_cannot("write", path);
    };
    say_aside!(
        "skipped {}, because the disk rejects it ({reason})",
        printable(&path.to_string_lossy())
    );
    Ok(false)
}

/// Whether `error` concerns only one entry, and not the whole disk. exFAT reports a forbidden character as a
/// missing file, and a link as forbidden or unsupported.
fn concerns_entry(error: &io::Error) -> bool {
    use ErrorKind::{AlreadyExists, IsADirectory, NotFound, PermissionDenied, TooManyLinks, Unsupported};

    is_rejection(error)
        || matches!(
            error.kind(),
            AlreadyExists | IsADirectory | NotFound | PermissionDenied | TooManyLinks | Unsupported
        )
}

/// Unpacks the single top-level directory in `stream`. Like `cp -r`, places it inside `to` if that exists,
/// and otherwise names it `to`. Returns its path, and the number of skipped entries.
pub fn unpack(stream: impl Read, to: &Path) -> anyhow::Result<(PathBuf, usize)> {
    let mut stream = TarStream::new(stream);
    let mut members = stream.members()?;
    let first = members.next().context("the archive is empty")??;
    let name = PathBuf::from_iter(&*first.path()?);
    ensure!(
        first.header().entry_type().is_dir() && name.file_name() == Some(name.as_os_str()),
        "{} is outside the downloaded directory",
        name.display()
    );
    let path = if to.exists() {
        to.join(&name)
    } else {
        to.to_path_buf()
    };
    // A new copy gets its name only at the end, so that the command can be repeated.
    let built = if to.exists() {
        ensure!(
            !path.is_symlink(),
            "{} is a symbolic link; specify its target instead, or remove it",
            path.display()
        );
        path.clone()
    } else {
        let beside = std::path::absolute(to)?.with_file_name("");
        tempfile::Builder::new()
            .prefix("quorumfs-incomplete-")
            .permissions(Permissions::from_mode(S_IRWXU))
            .tempdir_in(beside)?
            .keep()
    };
    let created = require_own_name(&built).and_then(|()| make_directory(&built));
    if !unless_rejected(created.map_err(Into::into), &path)? {
        return Ok((path, 1));
    }
    let mut copy = Unpacker {
        top: Directory::at(&built)?,
        name,
        directories: Vec::new(),
        replaceable: HashMap::new(),
        skipped: HashSet::new(),
    };
    copy.enter(PathBuf::new(), first.header())?;
    let mut unpacked = members.try_for_each(|member| copy.take(&mut member?, &path));
    if unpacked.is_ok() && built != path {
        unpacked = fs::rename(&built, &path).map_err(Into::into);
    }
    let finished = copy.finish_directories();
    unpacked.with_context(|| {
        format!(
            "the copy is incomplete; what has arrived is in {}",
            built.display()
        )
    })?;
    finished?;
    Ok((path, copy.skipped.len()))
}

/// Fails if the disk has an entry at `path` only because it takes another name for the same.
pub fn require_own_name(path: &Path) -> io::Result<()> {
    if path.symlink_metadata().is_err() {
        return Ok(());
    }
    match Directory::open(&std::path::absolute(path)?.with_file_name("")).and_then(|parent| parent.names()) {
        Ok(names) => occupant(path, &HashSet::from_iter(names)).map(drop),
        // A drop box cannot be listed.
        Err(_) => Ok(()),
    }
}

/// Removes the drafts among `names` that a killed download has left. An empty one may not be locked yet.
pub fn remove_abandoned(directory: &Directory, names: &[Vec<u8>]) {
    for name in names.iter().filter(|name| Draft::is_name(name)) {
        if let Ok(Some((place, found))) = directory.find(name)
            && found.is_file()
            && found.len() > 0
        {
            let _ = Draft::remove_abandoned(&place);
        }
    }
}

/// A copy that is being written. Its paths are relative to its top.
struct Unpacker {
    top: Directory,
    /// The top's name in the archive.
    name: PathBuf,
    /// Parents first, with the mode and times to set once all their entries are written.
    directories: Vec<(PathBuf, u32, FileTimes)>,
    /// The names that each of them had before the download.
    replaceable: HashMap<PathBuf, HashSet<Vec<u8>>>,
    skipped: HashSet<PathBuf>,
}

impl Unpacker {
    fn relative(&self, path: &Path) -> anyhow::Result<PathBuf> {
        let below = path
            .strip_prefix(&self.name)
            .ok()
            .filter(|below| below.file_name().is_some());
        below
            .map(PathBuf::from_iter)
            .with_context(|| format!("{} is outside the downloaded directory", path.display()))
    }

    fn place(&self, path: &Path) -> io::Result<Place> {
        self.top.place(path.as_os_str().as_bytes())
    }

    fn is_skipped(&self, path: &Path) -> bool {
        path.ancestors().any(|part| self.skipped.contains(part))
    }

    /// Writes or skips `member`. Messages name the top `shown_top`.
    fn take(&mut self, member: &mut tar::Entry<'_, impl Read>, shown_top: &Path) -> anyhow::Result<()> {
        let path = self.relative(&member.path()?)?;
        if !self.is_skipped(&path) && !unless_rejected(self.write(&path, member), &shown_top.join(&path))? {
            self.skipped.insert(path);
        }
        Ok(())
    }

    fn write(&mut self, path: &Path, member: &mut tar::Entry<'_, impl Read>) -> anyhow::Result<()> {
        let names = path.parent().and_then(|parent| self.replaceable.get(parent));
        let place = self.place(path)?;
        let found = occupant(&place, names.context("the archive lacks its directory")?)?;
        let kind = member.header().entry_type();
        if kind.is_dir() {
            if found.is_some_and(|found| found.is_symlink()) {
                fs::remove_file(&place)?;
            }
            make_directory(&place)?;
            return Ok(self.enter(path.to_path_buf(), member.header())?);
        }
        let draft = place.directory().draft()?;
        let target = member.link_name()?.unwrap_or_default().into_owned();
        if kind.is_hard_link() {
            let first = self.relative(&target)?;
            // Its name may lead to the file with which it has collided.
            ensure!(!self.is_skipped(&first), io::Error::from(ErrorKind::NotFound));
            fs::hard_link(self.place(&first)?, draft.place())?;
        } else if kind.is_symlink() {
            std::os::unix::fs::symlink(target, draft.place())?;
            if sets_links(place.directory().draft()?.place()) {
                let _ = fs::set_times_nofollow(draft.place(), times_of(member.header())?);
            }
        } else {
            write_file(member, &draft)?;
        }
        Ok(match found {
            Some(_) => draft.replace(&place),
            None => draft.publish(&place),
        }?)
    }

    /// Prepares the existing directory at `path` for its entries.
    fn enter(&mut self, path: PathBuf, header: &Header) -> io::Result<()> {
        let directory = self.top.below(path.as_os_str().as_bytes())?;
        let present = directory.entry().file().metadata()?.permissions().mode();
        if present & S_IRWXU != S_IRWXU {
            let _ = fs::set_permissions(
                directory.entry().path(),
                Permissions::from_mode(present | S_IRWXU),
            );
        }
        let mode = (header.mode()? & 0o777) | (present & S_ISGID);
        self.directories.push((path.clone(), mode, times_of(header)?));
        let names = directory.names()?;
        remove_abandoned(&directory, &names);
        self.replaceable.insert(path, HashSet::from_iter(names));
        Ok(())
    }

    /// Sets the modes of the directories, children first, because a mode may deny the owner access.
    fn finish_directories(&self) -> io::Result<()> {
        for (path, mode, times) in self.directories.iter().rev() {
            set_status(
                self.top.below(path.as_os_str().as_bytes())?.entry(),
                *mode,
                *times,
            );
        }
        Ok(())
    }
}

/// Creates a directory unless there is one. It stays private while it is filled.
fn make_directory(place: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(S_IRWXU).create(place)
}

fn write_file(member: &mut tar::Entry<'_, impl Read>, draft: &Draft) -> io::Result<()> {
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(draft.place())?;
    // Otherwise, another download would take the draft for an abandoned one.
    let _ = file.try_lock();
    if io::copy(member, &mut file)? != member.size() {
        return Err(io::Error::other("the download has ended early"));
    }
    let entry = Entry::new(file);
    set_status(
        &entry,
        member.header().mode()? & 0o777,
        times_of(member.header())?,
    );
    entry.close()
}

fn times_of(header: &Header) -> io::Result<FileTimes> {
    let mtime = UNIX_EPOCH.checked_add(Duration::from_secs(header.mtime()?));
    Ok(mtime.into_iter().fold(FileTimes::new(), FileTimes::set_modified))
}

/// Sets what it can: the disk may have no modes, or a directory may belong to another user.
fn set_status(entry: &Entry, mode: u32, times: FileTimes) {
    let _ = fs::set_times(entry.path(), times);
    let _ = fs::set_permissions(entry.path(), Permissions::from_mode(mode));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unpacking_preserves_directories_and_earlier_files() {
        let mut archive = tar::Builder::new(Vec::new());
        for (path, kind, size) in [
            ("top", tar::EntryType::Directory, 0),
            ("top/file", tar::EntryType::Regular, 5_000),
        ] {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_mode(0o750);
            header.set_mtime(1_000);
            header.set_size(size);
            archive
                .append_data(&mut header, path, io::repeat(7).take(size))
                .unwrap();
        }
        let stream = archive.into_inner().unwrap();
        let to = tempfile::tempdir().unwrap();
        fs::set_permissions(to.path(), Permissions::from_mode(0o2770)).unwrap();
        unpack(&stream[..], to.path()).unwrap();
        let top = to.path().join("top");
        let found = top.metadata().unwrap();
        assert_eq!(found.modified().unwrap(), UNIX_EPOCH + Duration::from_secs(1_000));
        assert_eq!(found.permissions().mode() & 0o7777, 0o2750);

        unpack(&stream[..3_000], to.path()).unwrap_err();
        assert_eq!(fs::read(top.join("file")).unwrap(), [7; 5_000]);
        assert_eq!(top.read_dir().unwrap().count(), 1);

        // The stream breaks in the header after the file.
        let broken = [&stream[..6_144], b"x"].concat();
        let error = unpack(&broken[..], &top.join("new")).unwrap_err().to_string();
        let kept = Path::new(error.split_once("is in ").unwrap().1);
        assert_eq!(fs::read(kept.join("file")).unwrap(), [7; 5_000]);
        assert!(!top.join("new").exists());
    }
}
