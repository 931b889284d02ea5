//! Reaches and replaces the entries of a local tree through descriptors of its directories. Backups, restores
//! and downloads write with this, because others choose their names and links, and may change the tree
//! meanwhile.
//!
//! Invariants: no symbolic link below the top is followed, and no name leads out of its directory. A path may
//! be longer than `PATH_MAX`. A [`Draft`] takes its final name in one step, or disappears.
//!
//! A [`Place`] and an [`Entry`] have short paths below `/proc/self/fd`, so that the standard library's
//! functions apply to them. Those paths mean nothing to a user, and must not appear in messages.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, File, FileTimes, TryLockError};
use std::io::{self, ErrorKind};
use std::ops::Deref;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use rustix::fs::{CWD, Mode, OFlags, RenameFlags};
use rustix::io::Errno;

use crate::file_errors::if_exists;

/// The name of a draft, before its random part.
const DRAFT_PREFIX: &str = ".quorumfs-restoring";

/// An open inode of any kind. Its path leads to this very inode, whatever has become of its name; functions
/// that follow symbolic links must be used on it, and they do not go on to the target of a link.
#[derive(Clone)]
pub struct Entry {
    file: Arc<File>,
    path: PathBuf,
}

impl Entry {
    /// Takes a file that is already open.
    pub fn new(file: impl Into<OwnedFd>) -> Entry {
        let file = File::from(file.into());
        Entry {
            path: format!("/proc/self/fd/{}", file.as_raw_fd()).into(),
            file: Arc::new(file),
        }
    }

    /// Opens the entry at `place` itself, without the right to read or write it.
    pub fn open(place: &Path) -> io::Result<Entry> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(Entry::new(rustix::fs::open(place, flags, Mode::empty())?))
    }

    /// Returns the descriptor, which gives the status in any case.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Returns the path that leads to the inode while this value lives.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Closes a file that was written. A network filesystem may report a failed write only now.
    pub fn close(self) -> io::Result<()> {
        Arc::into_inner(self.file).map_or(Ok(()), |file| Ok(nix::unistd::close(file)?))
    }

    /// Returns the target of a symbolic link.
    pub fn target(&self) -> io::Result<Vec<u8>> {
        Ok(rustix::fs::readlinkat(self.file(), "", Vec::new())?.into_bytes())
    }
}

/// An open directory.
#[derive(Clone)]
pub struct Directory(Entry);

impl Directory {
    /// Opens the top of a tree. The user has chosen `path`, so it may contain symbolic links.
    pub fn open(path: &Path) -> io::Result<Directory> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = Directory(Entry::new(rustix::fs::open(path, flags, Mode::empty())?));
        if !directory.0.path.exists() {
            return Err(io::Error::other("/proc is not mounted; mount it and try again"));
        }
        Ok(directory)
    }

    /// Opens the directory at `place`, which must not be a symbolic link itself.
    pub fn at(place: &Path) -> io::Result<Directory> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(Directory(Entry::new(rustix::fs::open(
            place,
            flags,
            Mode::empty(),
        )?)))
    }

    /// Opens the directory at the relative `path`, which may be empty. Fails with
    /// [`ErrorKind::NotADirectory`] at a symbolic link.
    pub fn below(&self, path: &[u8]) -> io::Result<Directory> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut names = path.split(|byte| *byte == b'/').filter(|_| !path.is_empty());
        names.try_fold(self.clone(), |above, name| {
            let opened = rustix::fs::openat(above.0.file(), checked(name)?, flags, Mode::empty())?;
            Ok(Directory(Entry::new(opened)))
        })
    }

    /// Returns the place of the relative `path`, whose parent must exist. The empty path is the directory
    /// itself.
    pub fn place(&self, path: &[u8]) -> io::Result<Place> {
        let (parent, name) = split(path);
        let directory = self.below(parent)?;
        let name = match path {
            [] => OsStr::new("."),
            [b'/', ..] => checked(b"")?,
            _ => checked(name)?,
        };
        Ok(Place {
            path: directory.0.path.join(name),
            directory,
        })
    }

    /// Returns the place and the status of the entry at `path`, if there is one.
    pub fn find(&self, path: &[u8]) -> io::Result<Option<(Place, fs::Metadata)>> {
        let found = self.place(path).and_then(|place| {
            let found = place.symlink_metadata()?;
            Ok((place, found))
        });
        match found {
            Err(error) if error.kind() == ErrorKind::NotADirectory => Ok(None),
            found => if_exists(found),
        }
    }

    /// Returns the names of all entries.
    pub fn names(&self) -> io::Result<Vec<Vec<u8>>> {
        let entries = self.0.path.read_dir()?;
        entries
            .map(|entry| Ok(entry?.file_name().as_bytes().to_vec()))
            .collect()
    }

    /// Returns the directory's own inode.
    pub fn entry(&self) -> &Entry {
        &self.0
    }

    /// Reserves a unique name in this directory, at which the caller creates an entry.
    pub fn draft(&self) -> io::Result<Draft> {
        let name = format!("{DRAFT_PREFIX}-{:016x}", rand::random::<u64>());
        Ok(Draft(Some(self.place(name.as_bytes())?)))
    }
}

/// Splits a relative path into its parent, which may be empty, and its last name.
pub fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (&[], path),
    }
}

/// Returns `path` without leading, trailing and repeated slashes.
pub fn relative(path: &Path) -> anyhow::Result<PathBuf> {
    anyhow::ensure!(
        path.components().all(|part| part != Component::ParentDir),
        "the path '{}' must not contain `..`",
        path.display()
    );
    Ok(path
        .components()
        .filter(|part| matches!(part, Component::Normal(_)))
        .collect())
}

/// Returns the status of the entry that a new one at `place` would replace. `names` are those in its
/// directory that may be replaced, as [`Directory::names`] spells them. Any other entry there is one whose
/// name only the disk takes for the same, as by its case, and that is a [rejection](is_rejection).
pub fn occupant(place: &Path, names: &HashSet<Vec<u8>>) -> io::Result<Option<fs::Metadata>> {
    match if_exists(place.symlink_metadata())? {
        Some(_) if !names.contains(place.file_name().unwrap_or_default().as_bytes()) => Err(io::Error::new(
            ErrorKind::InvalidFilename,
            "its name collides with another there",
        )),
        found => Ok(found),
    }
}

/// Whether the disk cannot have a name, a size, or the target of a link. sshfs reports a long name as a bad
/// message.
pub fn is_rejection(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::InvalidFilename | ErrorKind::FileTooLarge)
        || matches!(
            Errno::from_io_error(error),
            Some(Errno::ILSEQ | Errno::INVAL | Errno::BADMSG)
        )
}

/// Whether the metadata of a symbolic link can be set, as tried at the free place `probe`. sshfs would change
/// the link's target instead.
pub fn sets_links(probe: &Path) -> bool {
    let tried = std::os::unix::fs::symlink("absent/absent", probe)
        .and_then(|()| fs::set_times_nofollow(probe, FileTimes::new().set_modified(UNIX_EPOCH)));
    !tried.is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

fn checked(name: &[u8]) -> io::Result<&OsStr> {
    if matches!(name, b"" | b"." | b"..") {
        return Err(io::Error::new(
            ErrorKind::InvalidData,
            "the path leads out of its directory",
        ));
    }
    Ok(OsStr::from_bytes(name))
}

/// A name in an open directory, at which an entry may exist. The entry itself may be a symbolic link, so only
/// functions that do not follow one apply to its path.
#[derive(Clone)]
pub struct Place {
    directory: Directory,
    path: PathBuf,
}

impl Place {
    /// Returns the directory that contains the name.
    pub fn directory(&self) -> &Directory {
        &self.directory
    }
}

impl Deref for Place {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}

impl AsRef<Path> for Place {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}

/// The place of an entry that is not a directory and not yet complete. Dropping this removes the entry.
pub struct Draft(Option<Place>);

impl Draft {
    /// Returns the place at which to create the entry.
    pub fn place(&self) -> &Path {
        self.0.as_deref().unwrap_or(Path::new(""))
    }

    /// Renames the entry to `place`, and replaces what is there, unless that is a directory.
    pub fn replace(mut self, place: &Path) -> io::Result<()> {
        fs::rename(self.place(), place)?;
        self.0 = None;
        Ok(())
    }

    /// Renames the entry to `place`, where nothing may exist.
    pub fn publish(mut self, place: &Path) -> io::Result<()> {
        match rustix::fs::renameat_with(CWD, self.place(), CWD, place, RenameFlags::NOREPLACE) {
            // NFS and many FUSE filesystems lack the flag.
            Err(Errno::INVAL | Errno::NOSYS) if place.symlink_metadata().is_err() => {
                return self.replace(place);
            }
            renamed => renamed?,
        }
        self.0 = None;
        Ok(())
    }

    /// Whether `name` is that of a draft.
    pub fn is_name(name: &[u8]) -> bool {
        match name.strip_prefix(DRAFT_PREFIX.as_bytes()) {
            Some([b'-', random @ ..]) => random.len() == 16 && random.iter().all(u8::is_ascii_hexdigit),
            _ => false,
        }
    }

    /// Removes the draft that another process has left at `place`, unless that process has locked it.
    pub fn remove_abandoned(place: &Path) -> io::Result<()> {
        let entry = Entry::open(place)?;
        let file = entry
            .file()
            .metadata()?
            .is_file()
            .then(|| File::open(entry.path()));
        match file.and_then(Result::ok).map(|file| file.try_lock_shared()) {
            Some(Err(TryLockError::WouldBlock)) => Ok(()),
            _ => fs::remove_file(place),
        }
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if let Some(place) = &self.0 {
            let _ = fs::remove_file(place);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_path_leaves_the_tree() {
        let dir = tempfile::tempdir().unwrap();
        let top = Directory::open(dir.path()).unwrap();
        fs::create_dir(top.place(b"a").unwrap()).unwrap();
        std::os::unix::fs::symlink("..", top.place(b"a/up").unwrap()).unwrap();
        for path in ["..", "a/..", "a/../x", "a/up/x", "a/up/", "a//x", "/a", "/a/x"] {
            assert!(top.place(path.as_bytes()).is_err(), "{path}");
        }
    }

    #[test]
    fn paths_may_exceed_path_max() {
        let dir = tempfile::tempdir().unwrap();
        let top = Directory::open(dir.path()).unwrap();
        let mut path = "d".to_string();
        while path.len() < 5_000 {
            fs::create_dir(top.place(path.as_bytes()).unwrap()).unwrap();
            path += &format!("/{}", "d".repeat(200));
        }
        assert!(top.find(split(path.as_bytes()).0).unwrap().is_some());
        assert!(top.find(path.as_bytes()).unwrap().is_none());
    }
}
