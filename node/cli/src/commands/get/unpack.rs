//! Unpacks the archive of a directory, possibly over an earlier copy.
//!
//! Invariant: nothing is written through a symbolic link. The earlier copy may contain a link where the
//! archive now has a file or directory, and anyone with write access to the source could have chosen its
//! target. When a regular file replaces another, the old file stays intact until the new one is complete.

use std::borrow::Cow;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{anyhow, ensure};
use nix::libc::{S_IRWXU, S_ISGID};
use quorumfs_local::file_errors::{FileContext as _, if_exists};
use quorumfs_local::tar_members::TarStream;
use quorumfs_local::tree::{Directory, Draft, Place};

/// An unpacked directory, with the attributes to set once all its entries are written.
struct Unpacked {
    path: PathBuf,
    mode: u32,
    mtime: Option<SystemTime>,
}

impl Unpacked {
    fn finish(&self, place: &Path) -> io::Result<()> {
        let timed = self
            .mtime
            .map_or(Ok(()), |mtime| File::open(place)?.set_modified(mtime));
        let inherited = place.metadata()?.permissions().mode() & S_ISGID;
        match timed.and_then(|()| fs::set_permissions(place, Permissions::from_mode(self.mode | inherited))) {
            // The directory already existed and belongs to another user.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
            done => done,
        }
    }
}

/// Unpacks the single top-level directory in `stream`. Like `cp -r`, places it inside `to` if that exists,
/// and otherwise names it `to`. Returns its path.
pub fn unpack(stream: impl Read, to: &Path) -> anyhow::Result<PathBuf> {
    let mut directories;
    let path = if to.exists() {
        directories = unpack_into(stream, to)?;
        to.join(&directories[0].path)
    } else {
        // Unpack into a temporary directory, so that the copy appears atomically.
        let beside = tempfile::tempdir_in(std::path::absolute(to)?.parent().unwrap_or(to))?;
        directories = unpack_into(stream, beside.path())?;
        fs::rename(beside.path().join(&directories[0].path), to)?;
        to.to_path_buf()
    };
    // Set directory modes last, children first, because a mode may deny the owner access.
    let top = Directory::at(&path)?;
    while let Some(directory) = directories.pop() {
        let below_top: PathBuf = directory.path.components().skip(1).collect();
        directory.finish(top.below(below_top.as_os_str().as_bytes())?.entry().path())?;
    }
    Ok(path)
}

fn place_of(dir: &Directory, path: &Path) -> io::Result<Place> {
    dir.place(PathBuf::from_iter(path).as_os_str().as_bytes())
}

/// Unpacks `stream` into `to`, and returns the archive's directories, parents first. There is at least one.
fn unpack_into(stream: impl Read, to: &Path) -> anyhow::Result<Vec<Unpacked>> {
    let dir = Directory::open(to)?;
    let mut directories = Vec::<Unpacked>::new();
    for member in TarStream::new(stream).members()? {
        let mut member = member?;
        let path = member.path()?.into_owned();
        let kind = member.header().entry_type();
        // Attributes are later applied by path relative to the first directory, so it must be the only
        // top-level entry.
        let is_in_top = match directories.first() {
            Some(top) => path.starts_with(&top.path),
            None => kind.is_dir() && path.components().count() == 1,
        };
        ensure!(
            is_in_top,
            "{} is outside the downloaded directory",
            path.display()
        );
        let place = place_of(&dir, &path).or_cannot("write", &path)?;
        let found = if_exists(place.symlink_metadata()).or_cannot("write", &path)?;
        if !kind.is_dir() {
            let draft = found.map(|_| place.directory().draft()).transpose()?;
            let new = draft.as_ref().map_or(&*place, Draft::place);
            let first = member.link_name()?.map(Cow::into_owned);
            match first.filter(|_| kind.is_hard_link()) {
                Some(first) => fs::hard_link(place_of(&dir, &first)?, new).or_cannot("write", &path)?,
                // The library's messages contain the place.
                None => drop(member.unpack(new).map_err(|error| {
                    let text = format!("{:#}", anyhow!(error));
                    anyhow!(text.replace(&*new.to_string_lossy(), &to.join(&path).to_string_lossy()))
                })?),
            }
            draft
                .map_or(Ok(()), |draft| draft.replace(&place))
                .or_cannot("write", &path)?;
            continue;
        }
        if place.is_symlink() {
            ensure!(
                !directories.is_empty(),
                "{} is a symbolic link; specify its target instead, or remove it",
                to.join(PathBuf::from_iter(&path)).display()
            );
            fs::remove_file(&place)?;
        }
        let mode = member.header().mode()? & 0o777;
        fs::create_dir_all(&place).or_cannot("create", &path)?;
        let present = place.metadata()?.permissions().mode();
        // A new private directory must not be open to others while it is filled.
        let is_new = !found.is_some_and(|found| found.is_dir());
        let open = S_IRWXU
            | if is_new {
                mode | (present & S_ISGID)
            } else {
                present
            };
        if open != present {
            fs::set_permissions(
                Directory::at(&place)?.entry().path(),
                Permissions::from_mode(open),
            )?;
        }
        let mtime = UNIX_EPOCH.checked_add(Duration::from_secs(member.header().mtime()?));
        directories.push(Unpacked { path, mode, mtime });
    }
    ensure!(!directories.is_empty(), "the archive is empty");
    Ok(directories)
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
    }
}
