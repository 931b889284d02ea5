//! Writes the members of a snapshot's stream into a folder. Taking one twice does no harm, unless it has a [`Base`].
//!
//! The crate `tar` unpacks too, but not devices, nanoseconds, holes, or an entry in the place of one of another kind. Nothing
//! outside `files` and the staging directory is touched, whatever paths and links the stream has.
//!
//! Invariant: an interrupted backup has every file that it had before. An entry is complete before it replaces another, and nothing
//! is removed before the end of the stream, because it may have been renamed. Only [`Removal::First`] gives that up.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io::{self, BufRead as _, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, bail, ensure};
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, UTIME_OMIT, XattrFlags};
use tar::{Entry, EntryType};

use super::base::{Base, Unusable, copy_ranges, copy_sparse};
use super::metadata::{Metadata, replaceable_xattrs};
use crate::output::complain;

/// Zeros of this length, at a multiple of it, become a hole.
const BLOCK_BYTES: usize = 64 << 10;
/// The maximum size of the description of a stream, and of a removed path.
pub(super) const TEXT_BYTES_MAX: u64 = 1 << 20;
/// The name of the entry that is being received, in the staging directory.
const INCOMING: &str = "incoming";
/// What a directory permits while it is changed.
const OWNER_ALL: u32 = 0o700;

/// When the files that a stream removes or replaces are deleted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Removal {
    /// At the end of the stream.
    Last,
    /// As early as possible, for a disk that cannot hold both versions.
    First,
}

/// The folder of a backup while it is changed.
pub struct Tree {
    folder: PathBuf,
    /// Holds the entry that is being received and those that were replaced. It is beside `files`, unless that is a mount point.
    staging: PathBuf,
    /// The time of `files`, if the staging directory is in it and so changes that time.
    top_mtime: Option<SystemTime>,
    removal: Removal,
    is_root: bool,
    /// They get their times and permissions when nothing is put into them any more.
    directories: Vec<(PathBuf, Metadata)>,
    /// The paths of the stream that are removed at its end.
    removed: Vec<Vec<u8>>,
    /// Devices, extended attributes and long paths that this user, or this filesystem, cannot have.
    left_out: u64,
}

impl Tree {
    /// `staging` is a name that the snapshot does not contain.
    pub fn new(folder: &Path, staging: &str, removal: Removal) -> io::Result<Tree> {
        let folder = folder.canonicalize()?;
        let files = folder.join("files");
        // The kernel compares the mounts before it looks for the name, which no entry has.
        let absent = format!("{staging}.absent");
        let is_mount_point = fs::rename(files.join(&absent), folder.join(&absent))
            .is_err_and(|error| error.kind() == ErrorKind::CrossesDevices);
        let (staging, top_mtime) = match is_mount_point {
            true => (files.join(staging), Some(files.metadata()?.modified()?)),
            false => (folder.join(staging), None),
        };
        if removal == Removal::First {
            remove(&staging)?;
        }
        Ok(Tree {
            folder,
            staging,
            top_mtime,
            removal,
            is_root: nix::unistd::geteuid().is_root(),
            directories: Vec::new(),
            removed: Vec::new(),
            left_out: 0,
        })
    }

    /// Takes an entry, or a list of removed ones.
    pub fn take(&mut self, mut member: Entry<'_, impl Read>) -> anyhow::Result<()> {
        if !member.path_bytes().starts_with(b"removed/") {
            let first_name = member
                .link_name_bytes()
                .filter(|_| member.header().entry_type().is_hard_link());
            if self.is_too_long(&member.path_bytes())
                || first_name.is_some_and(|first| self.is_too_long(&first))
            {
                self.left_out += 1;
                return Ok(());
            }
            let path = self.inside(&member.path_bytes())?;
            return self
                .write(&path, &mut member)
                .with_context(|| format!("writing {}", path.display()));
        }
        let (mut list, mut line) = (io::BufReader::new(member), Vec::new());
        while (&mut list).take(TEXT_BYTES_MAX).read_until(0, &mut line)? > 0 {
            // The beginning of a path may be the path of something that stays.
            let path = line
                .strip_suffix(&[0])
                .context("the stream ends too early, or has a path of more than 1 MiB")?;
            if !self.is_too_long(path) {
                self.removed.push(path.to_vec());
            }
            line.clear();
        }
        match self.removal {
            Removal::First => self.remove_listed(),
            Removal::Last => Ok(()),
        }
    }

    fn remove_listed(&mut self) -> anyhow::Result<()> {
        for path in std::mem::take(&mut self.removed) {
            let path = self.inside(&path)?;
            remove(&path).with_context(|| format!("removing {}", path.display()))?;
        }
        Ok(())
    }

    pub fn finish(mut self) -> anyhow::Result<()> {
        // A power failure must not keep the removal of an old name and lose the content under the new one.
        let disk = File::open(self.folder.join("files")).or_else(|_| File::open(&self.folder))?;
        rustix::fs::syncfs(&disk)?;
        self.remove_listed()?;
        remove(&self.staging).with_context(|| format!("removing {}", self.staging.display()))?;
        if let Some(mtime) = self.top_mtime {
            disk.set_modified(mtime)?;
        }
        while let Some((path, metadata)) = self.directories.pop() {
            ensure!(
                path.canonicalize()? == path,
                "{} has become a link",
                path.display()
            );
            self.set(&path, &metadata)
                .with_context(|| format!("writing {}", path.display()))?;
        }
        if self.left_out > 0 {
            complain!(
                "{} devices, extended attributes or paths of over 4,095 bytes are left out: this user or filesystem cannot have them",
                self.left_out
            );
        }
        Ok(rustix::fs::syncfs(&disk)?)
    }

    fn is_too_long(&self, path: &[u8]) -> bool {
        self.folder.as_os_str().len() + 1 + path.len() >= nix::libc::PATH_MAX as usize
    }

    /// Returns the place of a path of the stream.
    fn inside(&self, path: &[u8]) -> anyhow::Result<PathBuf> {
        let path = plain(path)?;
        // Without a slash at its end, which would follow a link.
        let place: PathBuf = self.folder.components().chain(path.components()).collect();
        let is_inside = place
            .parent()
            .is_some_and(|above| above.canonicalize().is_ok_and(|real| real == above));
        ensure!(is_inside, "{} is in no directory of the backup", path.display());
        Ok(place)
    }

    fn write(&mut self, path: &Path, member: &mut Entry<'_, impl Read>) -> anyhow::Result<()> {
        let (metadata, kind) = (Metadata::of(member)?, member.header().entry_type());
        ensure!(
            kind.is_dir() || path != self.folder.join("files"),
            "the top of a snapshot must be a directory"
        );
        let found = path.symlink_metadata().ok();
        let was_directory = found.as_ref().is_some_and(fs::Metadata::is_dir);
        if was_directory {
            fs::set_permissions(path, Permissions::from_mode(OWNER_ALL))?;
        }
        if found.is_some() && was_directory != kind.is_dir() {
            self.keep(path, |from, to| fs::rename(from, to))?;
            remove(path)?;
        }
        if kind.is_dir() {
            if !was_directory {
                fs::DirBuilder::new().mode(OWNER_ALL).create(path)?;
            }
            self.directories.push((path.to_path_buf(), metadata));
            return Ok(());
        }
        let incoming = self.staged(INCOMING)?;
        remove(&incoming)?;
        let created = self.create(&incoming, member, &metadata, found.is_some());
        // A part of a file is of no use, and may have filled the disk.
        let is_created = created.inspect_err(|_| drop(remove(&incoming)))?;
        if found.is_some() && !was_directory {
            // The old content may belong to a name that comes later, as after the rotation of logs. Not every filesystem has links.
            self.keep(path, |from, to| {
                fs::hard_link(from, to).or_else(|_| fs::rename(from, to))
            })?;
        }
        if !is_created {
            self.left_out += 1;
            return Ok(remove(path)?);
        }
        fs::rename(&incoming, path)?;
        // A rename does nothing if both names are links to one file.
        Ok(remove(&incoming)?)
    }

    /// Returns the path of `name` in the staging directory, which exists afterwards.
    fn staged(&self, name: &str) -> io::Result<PathBuf> {
        let mut directories = fs::DirBuilder::new();
        directories
            .recursive(true)
            .mode(OWNER_ALL)
            .create(&self.staging)?;
        Ok(self.staging.join(name))
    }

    /// Keeps the entry at `path` until the end of the stream, unless an earlier attempt has kept what was there.
    fn keep(&self, path: &Path, transfer: impl FnOnce(&Path, &Path) -> io::Result<()>) -> io::Result<()> {
        if self.removal == Removal::First {
            return Ok(());
        }
        let kept = self.kept_at(path);
        let mut directories = fs::DirBuilder::new();
        directories
            .recursive(true)
            .mode(OWNER_ALL)
            .create(kept.with_file_name(""))?;
        match kept.symlink_metadata() {
            Ok(_) => Ok(()),
            Err(_) => transfer(path, &kept),
        }
    }

    fn kept_at(&self, path: &Path) -> PathBuf {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(path);
        self.staging
            .join(format!("{hash:016x}"))
            .join(path.file_name().unwrap_or_default())
    }

    /// Returns where `base` is now: it, or a directory above it, may have been replaced by this stream.
    fn find(&self, base: &Base) -> anyhow::Result<PathBuf> {
        let mut place = self.folder.clone();
        let mut original = self.folder.clone();
        for name in plain(&base.path)? {
            original.push(name);
            let kept = self.kept_at(&original);
            place = if kept.symlink_metadata().is_ok() {
                kept
            } else {
                place.join(name)
            };
        }
        ensure!(place.canonicalize()? == place, "its path has a link");
        base.verify(&place)?;
        Ok(place)
    }

    /// Creates a file at `path` with the content of `base`, to which `metadata` will be given.
    fn reuse(&self, base: &Base, path: &Path, metadata: &Metadata) -> anyhow::Result<()> {
        let place = self.find(base)?;
        let found = place.metadata()?;
        // Its other names may be in older generations of the backup, made by `cp -al`, which must not change.
        if found.nlink() > 1 && !metadata.is_at(&place, self.is_root)? {
            let copy = write_file(path, 0, &mut io::empty())?;
            copy_sparse(&open_own(&place)?, &copy)?;
            return Ok(copy.sync_data()?);
        }
        fs::hard_link(place, path)?;
        // An ordinary user can change extended attributes only with write permission.
        if !self.is_root {
            fs::set_permissions(path, Permissions::from_mode(found.mode() | 0o200))?;
        }
        Ok(())
    }

    /// Creates the regular file `member` at `path`.
    fn create_file(
        &self,
        path: &Path,
        member: &mut Entry<'_, impl Read>,
        metadata: &Metadata,
        replaces: bool,
    ) -> anyhow::Result<()> {
        let base = Base::of(member)?;
        let unusable = |base: &Base| Unusable(String::from_utf8_lossy(&base.path).into_owned());
        if let Some(base) = base.as_ref().filter(|base| base.kept.is_none()) {
            return self.reuse(base, path, metadata).with_context(|| unusable(base));
        }
        let earlier = base.as_ref().map(|base| {
            let opened = self.find(base).and_then(|place| Ok(open_own(&place)?));
            opened.with_context(|| unusable(base))
        });
        let earlier = earlier.transpose()?;
        let file = match member.header().entry_type() {
            EntryType::GNUSparse => {
                // Only this way of reading skips the holes.
                member.unpack(path)?;
                fs::set_permissions(path, Permissions::from_mode(0o600))?;
                File::options().write(true).open(path)?
            }
            _ => write_file(path, member.size(), member)?,
        };
        if let (Some(earlier), Some(kept)) = (earlier, base.and_then(|base| base.kept)) {
            copy_ranges(&earlier, &file, &kept)?;
        }
        if replaces {
            file.sync_data()?;
        }
        Ok(())
    }

    /// Creates `member`, which is not a directory, at `path`. Returns `false` if this user cannot have it.
    fn create(
        &mut self,
        path: &Path,
        member: &mut Entry<'_, impl Read>,
        metadata: &Metadata,
        replaces: bool,
    ) -> anyhow::Result<bool> {
        let (kind, target) = (
            member.header().entry_type(),
            member.link_name_bytes().unwrap_or_default().into_owned(),
        );
        match kind {
            // Another name of a device.
            EntryType::Link if !self.is_root && self.inside(&target)?.symlink_metadata().is_err() => {
                return Ok(false);
            }
            EntryType::Link => {
                fs::hard_link(self.inside(&target)?, path)?;
                return Ok(true);
            }
            EntryType::Symlink => std::os::unix::fs::symlink(OsStr::from_bytes(&target), path)?,
            EntryType::Regular | EntryType::GNUSparse => {
                self.create_file(path, member, metadata, replaces)?
            }
            EntryType::Char | EntryType::Block if !self.is_root => return Ok(false),
            EntryType::Fifo => rustix::fs::mknodat(CWD, path, FileType::Fifo, Mode::empty(), 0)?,
            EntryType::Char | EntryType::Block => {
                let kind = if kind == EntryType::Char {
                    FileType::CharacterDevice
                } else {
                    FileType::BlockDevice
                };
                let (major, minor) = (member.header().device_major()?, member.header().device_minor()?);
                let device = rustix::fs::makedev(major.unwrap_or(0), minor.unwrap_or(0));
                rustix::fs::mknodat(CWD, path, kind, Mode::empty(), device)?;
            }
            other => bail!("no snapshot has an entry of the kind {other:?}"),
        }
        self.set(path, metadata)?;
        Ok(true)
    }

    fn set(&mut self, path: &Path, metadata: &Metadata) -> io::Result<()> {
        if self.is_root {
            std::os::unix::fs::lchown(path, Some(metadata.owner.0), Some(metadata.owner.1))?;
        }
        for name in replaceable_xattrs(path) {
            rustix::fs::lremovexattr(path, name)?;
        }
        // From the last name on: an access control list may forbid the owner to set `user.` attributes.
        for (name, value) in metadata.xattrs.iter().rev() {
            self.left_out +=
                u64::from(rustix::fs::lsetxattr(path, &name[..], value, XattrFlags::empty()).is_err());
        }
        if let Some(mode) = metadata.mode_for(self.is_root) {
            fs::set_permissions(path, Permissions::from_mode(mode))?;
        }
        let times = Timestamps {
            last_access: Timespec {
                tv_sec: 0,
                tv_nsec: UTIME_OMIT,
            },
            last_modification: metadata.mtime,
        };
        Ok(rustix::fs::utimensat(
            CWD,
            path,
            &times,
            AtFlags::SYMLINK_NOFOLLOW,
        )?)
    }
}

/// Returns a path of the stream, if it begins with `files` and has only ordinary names.
fn plain(path: &[u8]) -> anyhow::Result<&Path> {
    let path = Path::new(OsStr::from_bytes(path));
    let is_plain =
        path.starts_with("files") && path.components().all(|part| matches!(part, Component::Normal(_)));
    ensure!(is_plain, "{} is in no directory of the backup", path.display());
    Ok(path)
}

/// Opens a file of this user for reading, whatever its mode is.
fn open_own(path: &Path) -> io::Result<File> {
    match File::open(path) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let permissions = path.metadata()?.permissions();
            fs::set_permissions(path, Permissions::from_mode(permissions.mode() | 0o400))?;
            let opened = File::open(path);
            fs::set_permissions(path, permissions).and(opened)
        }
        opened => opened,
    }
}

fn write_file(path: &Path, size: u64, content: &mut impl Read) -> anyhow::Result<File> {
    static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    let mut block = vec![0; size.min(BLOCK_BYTES as u64) as usize];
    for offset in (0..size).step_by(BLOCK_BYTES) {
        block.truncate(usize::try_from(size - offset).unwrap_or(BLOCK_BYTES));
        content
            .read_exact(&mut block)
            .context("the stream ends too early")?;
        if !ZEROS.starts_with(&block) {
            file.write_all_at(&block, offset)?;
        }
    }
    file.set_len(size)?;
    Ok(file)
}

/// Removes whatever is at `path`, also directories that their owner may not write to.
fn remove(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Ok(found) if found.is_dir() => {
            fs::set_permissions(path, Permissions::from_mode(OWNER_ALL))?;
            let below: Vec<PathBuf> = path
                .read_dir()?
                .map(|entry| Ok(entry?.path()))
                .collect::<io::Result<_>>()?;
            below.iter().try_for_each(|path| remove(path))?;
            fs::remove_dir(path)
        }
        _ => fs::remove_file(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_path_of_a_stream_leads_out_of_the_backup() {
        let folder = tempfile::tempdir().unwrap();
        let tree = Tree::new(folder.path(), "staging", Removal::Last).unwrap();
        fs::create_dir(tree.inside(b"files").unwrap()).unwrap();
        std::os::unix::fs::symlink("..", tree.inside(b"files/up").unwrap()).unwrap();
        for path in [
            "",
            "snapshot.json",
            "/files",
            "files/../x",
            "files/..",
            "files/up/x",
        ] {
            assert!(tree.inside(path.as_bytes()).is_err(), "{path}");
        }
        remove(&tree.inside(b"files/up/").unwrap()).unwrap();
        assert!(folder.path().join("files").is_dir());
    }
}
