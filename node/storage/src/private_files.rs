//! Keeps a node's files private to its user, because anyone who can read the log, metadata or segments can
//! read every stored file.
//!
//! New files are created without access for other users ([`keep_new_files_private`]). The permissions of
//! files from older versions are corrected when the data directory is opened ([`make_private`]).
//!
//! Directories get mode 0700 and files 0600. The correction goes up to four levels deep, and follows symbolic
//! links.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use nix::sys::stat::{Mode, umask};
use nix::unistd::{Uid, setgid, setuid};
use tracing::warn;

use super::admission::STORE_DIRECTORY;

/// Mode of a directory.
pub const DIRECTORY_MODE: u32 = 0o700;
/// Mode of a file.
pub const FILE_MODE: u32 = 0o600;

/// Maximum depth to visit. A data directory has two levels, and quarantined files are one level deeper.
const DEPTH_MAX: usize = 4;

/// Sets the umask so that only this user can access new files and directories. Must be called before any
/// thread is started.
pub fn keep_new_files_private() {
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
}

/// Like [`File::create`], but only this user can access a new file.
pub fn create_private(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.write(true).create(true).truncate(true);
    options.mode(FILE_MODE).open(path)
}

/// If the process runs as root, permanently switches to the owner of `file`. Otherwise the service could not
/// open the files that this process creates.
pub fn become_owner_of(file: &Path) -> io::Result<()> {
    let owner = fs::metadata(file)?;
    if Uid::effective().is_root() {
        setgid(owner.gid().into())?;
        setuid(owner.uid().into())?;
    }
    Ok(())
}

/// Removes the permissions of other users from `directory` and everything in it. A file that cannot be
/// examined or changed is logged and left unchanged: a node must start even on a failing disk.
///
/// The files of a chunk store below `directory` are left to a call of their own, because a start must not
/// wait until a hard disk has found them all.
pub fn make_private(directory: &Path) {
    let mut failures = Failures::default();
    failures.note(directory, restrict(directory, DIRECTORY_MODE));
    let listed = failures.walk(directory, DEPTH_MAX);
    failures.note(directory, listed);
    if let Some((path, error)) = failures.first {
        warn!(
            path, %error, failures = failures.count,
            "cannot change permissions in the data directory: other users of this machine may be able to read the files of this cluster"
        );
    }
}

/// The failures, to be logged once.
#[derive(Debug, Default)]
struct Failures {
    count: u64,
    first: Option<(String, io::Error)>,
}

impl Failures {
    fn note(&mut self, path: &Path, result: io::Result<()>) {
        let Err(error) = result else { return };
        self.count += 1;
        self.first.get_or_insert((path.display().to_string(), error));
    }

    /// Stops at the first error of the listing, because a failing one may return errors forever.
    fn walk(&mut self, directory: &Path, depth: usize) -> io::Result<()> {
        let entries = match fs::read_dir(directory) {
            // Root's `lost+found` cannot be listed, but other users cannot enter it either: the caller has
            // checked its mode.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            let path = entry?.path();
            // Follow symlinks, because the chunk store may be on another disk. Skip files that have been
            // deleted.
            let result = match fs::metadata(&path) {
                Ok(found) if found.is_dir() => {
                    self.note(&path, restrict(&path, DIRECTORY_MODE));
                    if depth > 1 && !(depth == DEPTH_MAX && path.ends_with(STORE_DIRECTORY)) {
                        self.walk(&path, depth - 1)
                    } else {
                        Ok(())
                    }
                }
                Ok(found) if found.is_file() => restrict(&path, FILE_MODE),
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            };
            self.note(&path, result);
        }
        Ok(())
    }
}

fn restrict(path: &Path, mode: u32) -> io::Result<()> {
    const OTHERS: u32 = 0o077;
    if fs::metadata(path)?.permissions().mode() & OTHERS == 0 {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(mode))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o7777
    }

    #[test]
    fn loose_permissions_are_tightened() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("data");
        let elsewhere = parent.path().join("other-disk");
        for (path, mode) in [
            (directory.join("wal"), 0o755),
            (directory.join("damaged-1/wal"), 0o775),
            (elsewhere.clone(), 0o777),
        ] {
            fs::create_dir_all(&path).unwrap();
            fs::write(path.join("file"), "content").unwrap();
            fs::set_permissions(path.join("file"), Permissions::from_mode(0o644)).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        }
        std::os::unix::fs::symlink(&elsewhere, directory.join("content")).unwrap();
        std::os::unix::fs::symlink("nowhere", directory.join("dangling")).unwrap();
        fs::set_permissions(&directory, Permissions::from_mode(0o755)).unwrap();
        make_private(&directory);
        for path in ["", "wal", "damaged-1", "damaged-1/wal", "content"] {
            assert_eq!(mode(&directory.join(path)), DIRECTORY_MODE, "{path}");
        }
        assert_eq!(mode(&directory.join("content/file")), 0o644);
        make_private(&directory.join("content"));
        for path in ["wal/file", "damaged-1/wal/file", "content/file"] {
            assert_eq!(mode(&directory.join(path)), FILE_MODE, "{path}");
        }
    }
}
