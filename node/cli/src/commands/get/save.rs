//! Writes a download to a local file.
//!
//! Invariant: an existing file stays intact until the complete download is on disk, unless its directory is
//! not writable or the path refers to an open file descriptor, such as `/dev/stdout`. A new file gets its
//! name only when it is complete.

use std::fs::File;
use std::io::{self, Read, Seek as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::Path;
use std::time::SystemTime;

use anyhow::Context as _;
use quorumfs_local::tree::Directory;
use tempfile::NamedTempFile;

use super::unpack::{remove_abandoned, require_own_name};

/// The attributes of the downloaded file.
#[derive(Default)]
pub(super) struct Original {
    /// A new file gets these permissions.
    pub mode: Option<u32>,
    pub mtime: Option<SystemTime>,
}

pub(super) fn save(content: &mut impl Read, to: &Path, original: &Original) -> anyhow::Result<()> {
    // These paths refer to an open file descriptor. Write in place, because its holder would not see a
    // replacement file.
    let is_descriptor = ["/dev/stdout", "/dev/stderr", "/dev/fd", "/proc"]
        .iter()
        .any(|prefix| to.starts_with(prefix));
    if is_descriptor {
        write(content, &mut File::create(to)?)?;
    } else if to.is_file() {
        require_own_name(to)?;
        replace(content, to, original)?;
    } else if to.symlink_metadata().is_ok() {
        write(content, &mut create(to, original)?)?;
    } else {
        let directory = Directory::open(&std::path::absolute(to)?.with_file_name(""))?;
        remove_abandoned(&directory, &directory.names().unwrap_or_default());
        let draft = directory.draft()?;
        let mut file = create(draft.place(), original)?;
        // Otherwise, another download would take the draft for an abandoned one.
        let _ = file.try_lock();
        write(content, &mut file)?;
        draft.publish(to)?;
    }
    if let Some(mtime) = original.mtime.filter(|_| !is_descriptor && to.is_file()) {
        // Only its owner may set the time of a file.
        let _ = File::open(to).and_then(|file| file.set_modified(mtime));
    }
    Ok(())
}

fn create(to: &Path, original: &Original) -> io::Result<File> {
    let is_new = !to.exists();
    let mode = original.mode.unwrap_or(0o666) & 0o777;
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(to)?;
    if is_new && original.mode.is_some() {
        // This undoes the umask, on a filesystem that has modes.
        let _ = file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(mode));
    }
    Ok(file)
}

fn replace(content: &mut impl Read, to: &Path, original: &Original) -> anyhow::Result<()> {
    // Open the file first to check write permission, which a rename would bypass. The earlier copy of a
    // read-only file is read-only too.
    let mut earlier = match File::options().write(true).open(to) {
        Err(_) if original.mode == Some(to.metadata()?.mode() & 0o555) => File::open(to)?,
        opened => opened?,
    };
    let to = to.canonicalize()?;
    let mut staged = match NamedTempFile::new_in(to.with_file_name("")) {
        Ok(staged) => staged,
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem
            ) =>
        {
            return Ok(overwrite(content, &mut earlier)?);
        }
        Err(error) => return Err(error.into()),
    };
    write(content, staged.as_file_mut())?;
    if takes_place_of(staged.as_file(), &earlier)? {
        match staged.persist(&to) {
            Ok(_) => return Ok(()),
            // The rename fails if the destination is a mount point.
            Err(failed) => staged = failed.file,
        }
    }
    // Keep the temporary file until the in-place copy has succeeded.
    let (mut staged, path) = staged.keep()?;
    staged.rewind()?;
    overwrite(&mut staged, &mut earlier)
        .with_context(|| format!("the complete download is in {}", path.display()))?;
    Ok(std::fs::remove_file(path)?)
}

/// Gives `new` the owner and permission bits of `earlier`, but not its setuid, setgid or sticky bit. Returns
/// `false` if that fails, or if renaming `new` over `earlier` would break hard links or change extended
/// attributes.
fn takes_place_of(new: &File, earlier: &File) -> io::Result<bool> {
    let about = earlier.metadata()?;
    let has_xattrs = |file: &File| rustix::fs::flistxattr(file, &mut [0_u8; 0]).is_ok_and(|bytes| bytes > 0);
    Ok(about.nlink() == 1
        && !has_xattrs(earlier)
        && !has_xattrs(new)
        && fchown(new, Some(about.uid()), Some(about.gid())).is_ok()
        && new
            .set_permissions(std::os::unix::fs::PermissionsExt::from_mode(about.mode() & 0o777))
            .is_ok())
}

fn overwrite(content: &mut impl Read, file: &mut File) -> io::Result<()> {
    file.set_len(0)?;
    write(content, file)
}

fn write(content: &mut impl Read, file: &mut File) -> io::Result<()> {
    io::copy(content, file)?;
    // A device or a pipe cannot be synced.
    if file.metadata()?.is_file() {
        file.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    struct Broken;

    impl Read for Broken {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::ErrorKind::ConnectionReset.into())
        }
    }

    #[test]
    fn broken_download_keeps_earlier_copy() {
        for has_other_name in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let file = directory.path().join("file");
            let other = directory.path().join("other");
            fs::write(&file, "the earlier copy").unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
            if has_other_name {
                fs::hard_link(&file, &other).unwrap();
            }
            assert!(save(&mut b"part".chain(Broken), &file, &Original::default()).is_err());
            assert_eq!(fs::read(&file).unwrap(), b"the earlier copy");
            save(&mut &b"new"[..], &file, &Original::default()).unwrap();
            assert_eq!(
                fs::read(if has_other_name { &other } else { &file }).unwrap(),
                b"new"
            );
            assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o640);
            assert_eq!(
                fs::read_dir(directory.path()).unwrap().count(),
                1 + usize::from(has_other_name)
            );
        }
    }
}
