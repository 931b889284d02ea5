//! Applies the members of a backup stream to a local directory. Applying a member is idempotent, unless it
//! has a [`Base`].
//!
//! The `tar` crate's unpacker does not handle devices, nanosecond timestamps, holes, or entries that change
//! type, so this module has its own. It touches only `files`, the staging directory, the side file and the
//! [`S3List`], whatever paths and links the stream contains.
//!
//! Invariant: an interrupted backup still contains every file that it had before. An entry is written
//! completely before it replaces another. Removals wait until the end of the stream, because a removed file
//! may reappear under a new name. Only [`Removal::First`] gives up this guarantee.
//!
//! The tar stream is frozen: it keeps working as released, and gets no new features. Those go into the pull.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io::{self, BufRead as _, Read, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorumfs_api::transfer::Details;
use quorumfs_local::file_errors::FileContext as _;
use quorumfs_local::output::say_aside;
use quorumfs_local::tree::{self, Directory, Place};
use quorumfs_proto::{FileKind, Timestamp};
use tar::{Entry, EntryType};

use super::base::{Base, Unusable};
use super::local::{
    BLOCK_BYTES, copy_ranges, copy_sparse, create_private, create_private_dirs, create_special,
    has_own_filesystem, is_zero, kind_of, open_own, open_up, remove, sync,
};
use super::metadata::Abilities;
use super::s3_list::S3List;
use super::{metadata, side_file};

/// The name of the staging directory, before its number.
pub(super) const STAGING_PREFIX: &str = ".quorumfs-receiving-";
/// The maximum size of `snapshot.json`, and of each path in a removal list.
pub(super) const TEXT_BYTES_MAX: u64 = 1 << 20;
/// The name of the entry that is being received, in the staging directory.
const INCOMING: &str = "incoming";

/// When the files that a stream removes or replaces are deleted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Removal {
    /// At the end of the stream.
    Last,
    /// As early as possible, for a disk that cannot hold both versions.
    First,
}

/// A backup directory to which a stream is being applied.
pub struct Tree {
    dir: PathBuf,
    top: Directory,
    /// Holds the entry that is being received and those that were replaced. Located next to `files`, or
    /// inside it if `files` is a mount point.
    staging: PathBuf,
    /// The original mtime of `files`, saved if the staging directory is inside it and therefore changes it.
    top_mtime: Option<SystemTime>,
    removal: Removal,
    abilities: Abilities,
    /// Directories whose timestamps and permissions are set at the end, once all their entries are written.
    directories: Vec<(PathBuf, Details)>,
    /// The paths to remove at the end of the stream.
    removed: Vec<Vec<u8>>,
    s3_list: S3List,
    /// The number of devices and long paths that were skipped because this user or filesystem cannot create
    /// them.
    skipped: u64,
    has_side_file: bool,
    first_unstored: Option<PathBuf>,
}

impl Tree {
    /// `staging` is a name that the snapshot does not contain.
    pub fn new(dir: &Path, staging: &str, removal: Removal) -> io::Result<Tree> {
        let dir = dir.canonicalize()?;
        let files = dir.join("files");
        let (staging, top_mtime) = if has_own_filesystem(&dir) {
            (files.join(staging), Some(files.metadata()?.modified()?))
        } else {
            (dir.join(staging), None)
        };
        if removal == Removal::First {
            remove(&staging)?;
        }
        Ok(Tree {
            abilities: Abilities::probe(&Directory::open(&staging.with_file_name(""))?),
            s3_list: S3List::new(&dir)?,
            has_side_file: dir.join(side_file::NAME).try_exists()?,
            top: Directory::open(&dir)?,
            dir,
            staging,
            top_mtime,
            removal,
            directories: Vec::new(),
            removed: Vec::new(),
            skipped: 0,
            first_unstored: None,
        })
    }

    /// Applies one member: either an entry or a list of removed paths.
    pub fn take(&mut self, mut member: Entry<'_, impl Read>) -> anyhow::Result<()> {
        if !member.path_bytes().starts_with(b"removed/") {
            let is_hard_link = member.header().entry_type().is_hard_link();
            let first_name = if is_hard_link {
                member.link_name_bytes()
            } else {
                None
            };
            if self.is_too_long(&member.path_bytes())
                || first_name.is_some_and(|first| self.is_too_long(&first))
            {
                self.skipped += 1;
                return Ok(());
            }
            let path = self.inside(&member.path_bytes())?;
            return self.write(&path, &mut member).or_cannot("write", &path);
        }
        let mut list = io::BufReader::new(member);
        let mut line = Vec::new();
        while (&mut list).take(TEXT_BYTES_MAX).read_until(0, &mut line)? > 0 {
            // Never act on a truncated path: it could name a file that must be kept.
            let path = line
                .strip_suffix(&[0])
                .context("the stream is truncated, or contains a path longer than 1 MiB")?;
            if !self.is_too_long(path) {
                self.s3_list.note(path, false, None)?;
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
            remove(&self.place(&path)?).or_cannot("remove", &path)?;
        }
        Ok(())
    }

    pub fn finish(mut self) -> anyhow::Result<()> {
        // Sync before removing. Otherwise a power failure could persist the removal of a renamed file's old
        // name but lose its new copy.
        let disk = File::open(self.dir.join("files")).or_else(|_| File::open(&self.dir))?;
        sync(&disk)?;
        self.remove_listed()?;
        remove(&self.staging).or_cannot("remove", &self.staging)?;
        if let Some(mtime) = self.top_mtime {
            disk.set_modified(mtime)?;
        }
        self.set_directories()?;
        self.s3_list
            .finish()
            .context("cannot write the list of S3 metadata")?;
        if let Some(path) = &self.first_unstored {
            side_file::mention(&path.to_string_lossy());
        }
        if self.skipped > 0 {
            say_aside!(
                "skipped {} devices, extended attributes or paths longer than 4,095 bytes, which this user or filesystem cannot create",
                self.skipped
            );
        }
        Ok(sync(&disk)?)
    }

    fn set_directories(&mut self) -> anyhow::Result<()> {
        while let Some((path, details)) = self.directories.pop() {
            let place = self.place(&path)?;
            Directory::at(&place)
                .and_then(|directory| metadata::set(&details, directory.entry()))
                .or_cannot("write", &path)?;
            self.note_metadata(&path, &place, &details)?;
        }
        Ok(())
    }

    /// Saves the metadata of the entry at `path` in the side file if the entry lacks some of it, and
    /// otherwise cancels earlier lines.
    fn note_metadata(&mut self, path: &Path, place: &Path, details: &Details) -> anyhow::Result<()> {
        let is_stored = metadata::is_stored(details, &tree::Entry::open(place)?)?;
        if is_stored && !self.has_side_file {
            return Ok(());
        }
        self.has_side_file = true;
        if !is_stored {
            self.first_unstored.get_or_insert_with(|| path.to_path_buf());
        }
        let saved = (!is_stored).then_some((kind_of(&place.symlink_metadata()?), details));
        let line = side_file::line(
            path.strip_prefix(self.dir.join("files"))?.as_os_str().as_bytes(),
            saved,
        );
        let place = self.dir.join(side_file::NAME);
        let file = File::options().append(true).create(true).mode(0o600).open(&place);
        file.and_then(|mut file| file.write_all(&line))
            .or_cannot("write", &place)
    }

    fn is_too_long(&self, path: &[u8]) -> bool {
        self.dir.as_os_str().len() + 1 + path.len() >= nix::libc::PATH_MAX as usize
    }

    /// Maps a path in the stream to the local path that names it in messages and in the staging directory.
    fn inside(&self, path: &[u8]) -> anyhow::Result<PathBuf> {
        Ok(self.dir.components().chain(plain(path)?.components()).collect())
    }

    fn place(&self, path: &Path) -> anyhow::Result<Place> {
        let below = path.strip_prefix(&self.dir)?;
        let place = self.top.place(below.as_os_str().as_bytes());
        place.with_context(|| format!("{} is not inside a directory of the backup", below.display()))
    }

    fn write(&mut self, path: &Path, member: &mut Entry<'_, impl Read>) -> anyhow::Result<()> {
        let metadata = details_of(member)?;
        let kind = member.header().entry_type();
        ensure!(
            kind.is_dir() || path != self.dir.join("files"),
            "the root of a snapshot must be a directory"
        );
        let place = self.place(path)?;
        self.s3_list
            .note(&member.path_bytes(), kind.is_dir(), metadata.s3.as_deref())?;
        let found = place.symlink_metadata().ok();
        let was_directory = found.as_ref().is_some_and(fs::Metadata::is_dir);
        if was_directory
            && !self.abilities.owners
            && let Some(found) = &found
        {
            open_up(&place, found)?;
        }
        if found.is_some() && was_directory != kind.is_dir() {
            self.keep(path, |to| fs::rename(&place, to))?;
            remove(&place)?;
        }
        if kind.is_dir() {
            if !was_directory {
                create_private_dirs(&place)?;
                // Where modes do not bind this user, even a killed receiver leaves the directory with its
                // own.
                if self.abilities.owners {
                    metadata::set(&metadata, &tree::Entry::open(&place)?)?;
                }
            }
            self.directories.push((path.to_path_buf(), metadata));
            return Ok(());
        }
        let incoming = self.staged(INCOMING)?;
        remove(&incoming)?;
        let created = self.create(&incoming, member, &metadata, found.is_some());
        // Remove a partial file: it is useless, and may have filled the disk.
        let is_created = created.inspect_err(|_| drop(remove(&incoming)))?;
        if found.is_some() && !was_directory {
            // The old file may reappear under another name later in the stream, as after log rotation. Fall
            // back to a rename on filesystems without hard links.
            self.keep(path, |to| {
                fs::hard_link(&place, to).or_else(|_| fs::rename(&place, to))
            })?;
        }
        if !is_created {
            self.skipped += 1;
            return Ok(remove(&place)?);
        }
        fs::rename(&incoming, &place)?;
        // A rename does nothing if both names are links to one file.
        remove(&incoming)?;
        self.note_metadata(path, &place, &metadata)
    }

    /// Returns the path of `name` in the staging directory, creating that directory if necessary.
    fn staged(&self, name: &str) -> io::Result<PathBuf> {
        create_private_dirs(&self.staging)?;
        Ok(self.staging.join(name))
    }

    /// Saves the entry at `path` in the staging directory until the stream ends, unless an earlier attempt
    /// already saved that path. Does nothing with `Removal::First`.
    fn keep(&self, path: &Path, transfer: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
        if self.removal == Removal::First {
            return Ok(());
        }
        let kept = self.kept_at(path);
        create_private_dirs(&kept.with_file_name(""))?;
        match kept.symlink_metadata() {
            Ok(_) => Ok(()),
            Err(_) => transfer(&kept),
        }
    }

    fn kept_at(&self, path: &Path) -> PathBuf {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(path);
        self.staging
            .join(format!("{hash:016x}"))
            .join(path.file_name().unwrap_or_default())
    }

    /// Locates `base`, which is in the staging directory if this stream has replaced it or one of its
    /// ancestors.
    fn find(&self, base: &Base) -> anyhow::Result<Place> {
        let mut place = self.dir.clone();
        let mut original = self.dir.clone();
        for name in plain(&base.path)? {
            original.push(name);
            let kept = self.kept_at(&original);
            place = if kept.symlink_metadata().is_ok() {
                kept
            } else {
                place.join(name)
            };
        }
        let place = self.place(&place)?;
        base.verify(&place)?;
        Ok(place)
    }

    /// Creates a file at `path` with the data of the base at `place`. The caller applies `metadata`
    /// afterwards.
    fn reuse(&self, place: &Path, path: &Path, metadata: &Details) -> anyhow::Result<()> {
        let found = place.metadata()?;
        // The base may be hard-linked into older generations of the backup (`cp -al`), which must not change.
        if found.nlink() > 1 && !self.abilities.is_at(metadata, &tree::Entry::open(place)?)? {
            return Ok(copy_sparse(place, path)?.sync_data()?);
        }
        fs::hard_link(place, path)?;
        Ok(())
    }

    /// Creates the regular file `member` at `path`.
    fn create_file(
        &self,
        path: &Path,
        member: &mut Entry<'_, impl Read>,
        metadata: &Details,
        replaces: bool,
    ) -> anyhow::Result<()> {
        let mut earlier = None;
        if let Some(base) = Base::of(member)? {
            let unusable = || Unusable(String::from_utf8_lossy(&base.path).into_owned());
            let place = self.find(&base).with_context(unusable)?;
            let Some(kept) = base.kept else {
                return self.reuse(&place, path, metadata).with_context(unusable);
            };
            earlier = Some((open_own(&place).with_context(unusable)?, kept));
        }
        let file = match member.header().entry_type() {
            EntryType::GNUSparse => {
                // Only `unpack` seeks over holes; reading the member would expand them to zeros.
                member.unpack(path)?;
                fs::set_permissions(path, Permissions::from_mode(0o600))?;
                File::options().write(true).open(path)?
            }
            _ => write_file(path, member.size(), member)?,
        };
        if let Some((earlier, kept)) = earlier {
            copy_ranges(&earlier, &file, &kept)?;
        }
        if replaces {
            file.sync_data()?;
        }
        Ok(())
    }

    /// Creates `member`, which is not a directory, at `path`. Returns `false` if this user is not allowed to
    /// create it.
    fn create(
        &mut self,
        path: &Path,
        member: &mut Entry<'_, impl Read>,
        metadata: &Details,
        replaces: bool,
    ) -> anyhow::Result<bool> {
        let kind = member.header().entry_type();
        let target = member.link_name_bytes().unwrap_or_default().into_owned();
        match kind {
            EntryType::Link => {
                let first = self.place(&self.inside(&target)?)?;
                // A hard link to a device that was skipped.
                if (self.skipped > 0 || !self.abilities.owners) && first.symlink_metadata().is_err() {
                    return Ok(false);
                }
                fs::hard_link(first, path)?;
                return Ok(true);
            }
            EntryType::Regular | EntryType::GNUSparse => {
                self.create_file(path, member, metadata, replaces)?
            }
            EntryType::Symlink | EntryType::Fifo | EntryType::Char | EntryType::Block => {
                let kind = match kind {
                    EntryType::Symlink => FileKind::Symlink,
                    EntryType::Fifo => FileKind::Fifo,
                    EntryType::Char => FileKind::CharacterDevice,
                    _ => FileKind::BlockDevice,
                };
                if !create_special(path, kind, &target, metadata.device)? {
                    return Ok(false);
                }
            }
            other => bail!("the stream contains an entry of the unsupported type {other:?}"),
        }
        let entry = tree::Entry::open(path)?;
        // A reused file may be part of an older generation, which must not even gain what it lacks.
        let is_final = entry.file().metadata()?.nlink() > 1 && self.abilities.is_at(metadata, &entry)?;
        if !is_final && (self.abilities.links || !kind.is_symlink()) {
            metadata::set(metadata, &entry)?;
        }
        Ok(true)
    }
}

/// An interrupted backup must have its directories' permissions too, because it may be the last one.
impl Drop for Tree {
    fn drop(&mut self) {
        while self.set_directories().is_err() {}
    }
}

/// Returns the metadata in the headers of `member`.
fn details_of(member: &mut Entry<'_, impl Read>) -> anyhow::Result<Details> {
    const NS_PER_S: i128 = 1_000_000_000;
    let header = member.header();
    let mut details = Details {
        mode: header.mode()? & 0o7777,
        owner: (header.uid()?.try_into()?, header.gid()?.try_into()?),
        mtime: Timestamp::from_seconds(header.mtime()?.try_into()?),
        ..Details::default()
    };
    if matches!(header.entry_type(), EntryType::Char | EntryType::Block) {
        details.device = (
            header.device_major()?.unwrap_or(0),
            header.device_minor()?.unwrap_or(0),
        );
    }
    for record in member.pax_extensions()?.into_iter().flatten() {
        let record = record?;
        if let Some(name) = record.key_bytes().strip_prefix(b"LIBARCHIVE.xattr.") {
            let name = percent_encoding::percent_decode(name).collect();
            details
                .xattrs
                .push((name, BASE64_STANDARD.decode(record.value_bytes())?));
        } else if record.key_bytes() == b"QUORUMFS.s3" {
            details.s3 = Some(record.value()?.to_string());
        } else if let (b"mtime", Some((seconds, part))) =
            (record.key_bytes(), record.value()?.split_once('.'))
        {
            let all_ns: i128 = format!("{seconds}{part:0<9.9}").parse()?;
            details.mtime.seconds = all_ns.div_euclid(NS_PER_S).try_into()?;
            details.mtime.nanoseconds = all_ns.rem_euclid(NS_PER_S).try_into()?;
        }
    }
    Ok(details)
}

/// Validates a path from the stream: it must start with `files` and must not contain `..`.
fn plain(path: &[u8]) -> anyhow::Result<&Path> {
    let path = Path::new(OsStr::from_bytes(path));
    let is_plain =
        path.starts_with("files") && path.components().all(|part| matches!(part, Component::Normal(_)));
    ensure!(
        is_plain,
        "{} is not inside a directory of the backup",
        path.display()
    );
    Ok(path)
}

fn write_file(path: &Path, size: u64, content: &mut impl Read) -> anyhow::Result<File> {
    let file = create_private(path)?;
    let mut block = vec![0; size.min(BLOCK_BYTES as u64) as usize];
    for offset in (0..size).step_by(BLOCK_BYTES) {
        block.truncate(usize::try_from(size - offset).unwrap_or(BLOCK_BYTES));
        content
            .read_exact(&mut block)
            .context("the stream is truncated")?;
        if !is_zero(&block) {
            file.write_all_at(&block, offset)?;
        }
    }
    file.set_len(size)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_path_of_a_stream_leads_out_of_the_backup() {
        let dir = tempfile::tempdir().unwrap();
        let tree = Tree::new(dir.path(), "staging", Removal::Last).unwrap();
        let place = |path: &[u8]| tree.place(&tree.inside(path)?);
        fs::create_dir(place(b"files").unwrap()).unwrap();
        std::os::unix::fs::symlink("..", place(b"files/up").unwrap()).unwrap();
        for path in [
            "",
            "snapshot.json",
            "/files",
            "files/../x",
            "files/..",
            "files/up/x",
        ] {
            assert!(place(path.as_bytes()).is_err(), "{path}");
        }
        remove(&place(b"files/up/").unwrap()).unwrap();
        assert!(dir.path().join("files").is_dir());
    }
}
