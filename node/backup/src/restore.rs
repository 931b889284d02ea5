//! Copies the files of a backup to a directory, as `cp -a` would, with the metadata in the side file. Data is
//! checked against the manifest if there is one.
//!
//! Invariants: a file gets its name only when it is complete, so a restore can be repeated after an
//! interruption. An existing entry that differs is replaced only on request, and never by a corrupt file. A
//! directory with entries is never removed.

use std::collections::HashMap;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use quorumfs_api::transfer::Details;
use quorumfs_local::file_errors::{FileContext as _, if_exists};
use quorumfs_local::tree::Entry;
use quorumfs_proto::FileKind;
use serde::Serialize;

use super::connection::Progress;
use super::description::{Description, IN_FLIGHT, existing_part, is_in_generation};
use super::generations::Generation;
use super::local::{
    below, child, close, copy_sparse, create_private_dirs, create_special, is_disk_full, is_root, kind_of,
    open_own, open_up, remove, shown, sync,
};
use super::manifest::Backup;
use super::{digest, metadata, side_file};

/// The name of the file that is being copied.
const PARTIAL: &str = ".quorumfs-restoring";

/// The options of a restore.
pub struct Restore {
    /// The part of the backup to copy; empty for all of it.
    pub only: PathBuf,
    /// Whether to replace existing entries that differ.
    pub overwrite: bool,
}

/// What a restore has done.
#[derive(Default, Serialize)]
pub struct Restored {
    /// The number of files that were restored.
    pub files: u64,
    /// Their total size.
    pub bytes: u64,
    /// The number of entries that could not be restored.
    pub failed: u64,
}

/// Returns `only` as a path relative to `files`.
pub(super) fn relative(only: &Path) -> anyhow::Result<PathBuf> {
    ensure!(
        only.components().all(|part| part != Component::ParentDir),
        "the path to restore must not contain `..`"
    );
    Ok(only
        .components()
        .filter(|part| matches!(part, Component::Normal(_)))
        .collect())
}

/// The side file of a backup, with an index in memory.
#[derive(Default)]
struct SideFile {
    file: Option<File>,
    /// The offset and length of the last line for each hash of a path.
    lines: HashMap<u64, (u64, usize)>,
    hasher: RandomState,
    /// The paths of special files, which may exist only here.
    special: Vec<Vec<u8>>,
    corrupt_lines: u64,
}

impl SideFile {
    fn open(path: &Path) -> io::Result<SideFile> {
        let (mut side, mut offset) = (SideFile::default(), 0);
        let file = if_exists(File::open(path))?;
        for line in file.iter().flat_map(|file| BufReader::new(file).split(b'\n')) {
            let line = line?;
            match side_file::parse(&line) {
                Some((path, saved)) => {
                    side.lines
                        .insert(side.hasher.hash_one(&path[..]), (offset, line.len()));
                    if saved.is_some_and(|(kind, _)| {
                        ![FileKind::File, FileKind::Directory, FileKind::Symlink].contains(&kind)
                    }) {
                        side.special.push(path);
                    }
                }
                None => side.corrupt_lines += u64::from(!line.is_empty()),
            }
            offset += line.len() as u64 + 1;
        }
        Ok(SideFile { file, ..side })
    }

    fn get(&self, path: &[u8]) -> Option<(FileKind, Details)> {
        let (offset, length) = *self.lines.get(&self.hasher.hash_one(path))?;
        let mut line = vec![0; length];
        self.file.as_ref()?.read_exact_at(&mut line, offset).ok()?;
        side_file::parse(&line).filter(|(found, _)| found == path)?.1
    }
}

struct Restorer<'a> {
    backup: Backup,
    side: SideFile,
    options: &'a Restore,
    /// The local inodes that have several names in the backup, with the first copy of each.
    linked: HashMap<u64, Option<PathBuf>>,
    progress: Progress,
    result: Restored,
}

/// Copies `options.only` of `generation` to `to`. The copy is durable when this returns.
pub fn restore_files(generation: &Generation, to: &Path, options: &Restore) -> anyhow::Result<Restored> {
    let only = relative(&options.only)?;
    let top = only.as_os_str().as_bytes();
    // After an interrupted update, files may be newer than the manifest.
    let mut description = Description::of(&generation.path)?;
    if generation.path.join(IN_FLIGHT).exists() {
        description = None;
    }
    let backup = Backup::open(&generation.path, description.as_ref());
    let (source, found) = backup.locate(top).with_context(|| {
        format!(
            "the backup does not contain {}; give a path relative to {}",
            shown(top),
            backup.files.display()
        )
    })?;
    let mut to = std::path::absolute(to)?;
    // A symbolic link is followed only to a directory, and otherwise replaced.
    let existing = existing_part(match to.parent() {
        Some(parent) if !to.is_dir() => parent,
        _ => &to,
    })?;
    ensure!(
        !existing.starts_with(&generation.path) && !is_in_generation(&existing),
        "{} is inside the backup, which must not change; choose another directory",
        to.display()
    );
    fs::create_dir_all(to.parent().unwrap_or(&to)).or_cannot("create", &to)?;
    if to.is_dir() {
        to = to.canonicalize()?;
        if !found.is_dir() {
            to.push(source.file_name().unwrap_or_default());
        }
    }
    let parent = to.parent().unwrap_or(&to).canonicalize()?;
    let side = generation.path.join(side_file::NAME);
    let (linked, total_bytes) = survey(&source).or_cannot("read", &source)?;
    let mut restorer = Restorer {
        side: SideFile::open(&side).or_cannot("read", &side)?,
        progress: Progress::new("restored", Some(total_bytes)),
        result: Restored::default(),
        backup,
        options,
        linked,
    };
    if restorer.side.corrupt_lines > 0 {
        restorer.fail(
            b"",
            &format!(
                "{} has corrupt lines, so some metadata may be missing",
                side.display()
            ),
        );
    }
    restorer.restore(top, &to)?;
    for (_, record) in restorer.backup.records() {
        let is_covered = Path::new(std::ffi::OsStr::from_bytes(&record.path)).starts_with(&only);
        if is_covered
            && record.digest.is_some()
            && generation.is_complete
            && restorer.backup.locate(&record.path).is_none()
        {
            restorer.fail(
                &record.path,
                "it is missing from the backup; try another generation",
            );
        }
    }
    sync(&File::open(if found.is_dir() { &to } else { &parent })?).or_cannot("write", &to)?;
    Ok(restorer.result)
}

/// Returns the inodes that have several names below `top`, and the size of all files. Link counts include
/// other generations.
fn survey(top: &Path) -> io::Result<(HashMap<u64, Option<PathBuf>>, u64)> {
    let (mut inodes, mut bytes) = (Vec::new(), 0_u64);
    let mut left = Vec::from_iter(top.symlink_metadata()?.is_dir().then(|| top.to_path_buf()));
    while let Some(directory) = left.pop() {
        // The copy reports an unreadable directory.
        for entry in directory.read_dir().into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(found) if found.is_dir() => left.push(entry.path()),
                Ok(found) => {
                    inodes.push(found.ino());
                    bytes = bytes.saturating_add(found.len());
                }
                Err(_) => {}
            }
        }
    }
    inodes.sort_unstable();
    let shared = inodes.windows(2).filter(|pair| pair[0] == pair[1]);
    Ok((shared.map(|pair| (pair[0], None)).collect(), bytes))
}

impl Restorer<'_> {
    fn fail(&mut self, path: &[u8], reason: &str) {
        self.result.failed += 1;
        self.progress.warn(&format!("{}: {reason}", shown(path)));
    }

    /// Restores `path` with everything below it. Fails only if going on is pointless.
    fn restore(&mut self, path: &[u8], to: &Path) -> anyhow::Result<()> {
        match self.entry(path, to) {
            Err(error) if is_fatal(&error) => return Err(error),
            Err(error) => self.fail(path, &format!("{error:#}")),
            Ok(()) => {}
        }
        Ok(())
    }

    fn entry(&mut self, path: &[u8], to: &Path) -> anyhow::Result<()> {
        let (source, saved) = (below(&self.backup.files, path), self.side.get(path));
        let found = if_exists(source.symlink_metadata())?;
        let (kind, details) = match (&found, saved) {
            (Some(found), saved) => {
                let (kind, own) = (kind_of(found), metadata::read(&Entry::open(&source)?)?);
                match saved.filter(|(saved, _)| *saved == kind) {
                    Some((_, saved)) => (
                        kind,
                        Details {
                            target: own.target,
                            ..saved
                        },
                    ),
                    None => (kind, own),
                }
            }
            (None, Some(saved)) => saved,
            (None, None) => return Ok(()),
        };
        let existing = if_exists(to.symlink_metadata())?;
        if kind == FileKind::Directory {
            match existing {
                Some(existing) if existing.is_dir() => {
                    let closed = open_up(to, &existing)?;
                    if !self.options.overwrite && is_customized(to, &details)? {
                        self.progress.warn(&format!(
                            "{}: the existing directory keeps its owner, mode and attributes; --overwrite restores them",
                            shown(path)
                        ));
                        self.entries(path, &source, to)?;
                        return Ok(closed.map_or(Ok(()), |closed| fs::set_permissions(to, closed))?);
                    }
                }
                _ => {
                    self.may_replace(existing.as_ref())?;
                    remove(to).and_then(|()| create_private_dirs(to))?;
                }
            }
            self.entries(path, &source, to)?;
            return self.set(&details, to);
        }
        let size = found.as_ref().map_or(0, fs::Metadata::len);
        let mut is_same = existing.as_ref().is_some_and(|existing| {
            (kind_of(existing), existing.len(), metadata::mtime_of(existing)) == (kind, size, details.mtime)
        });
        if is_same && self.options.overwrite {
            // An earlier restore may have copied a corrupt file, which has the right size and time.
            let digest = |place: &Path| digest::of_file(&open_own(place)?);
            is_same = kind == FileKind::File
                && metadata::is_at(&details, &Entry::open(to)?)?
                && digest(to)? == digest(&source)?;
        }
        let number = found.map(|found| found.ino());
        let mut checked = Ok(());
        if !is_same {
            self.may_replace(existing.as_ref())?;
            let is_directory = existing.as_ref().is_some_and(fs::Metadata::is_dir);
            ensure!(
                !is_directory || to.read_dir()?.next().is_none(),
                "a directory with entries exists there; move it away first"
            );
            let first = number.and_then(|number| self.linked.get(&number)?.as_ref());
            let is_corrupt = kind == FileKind::File
                && (first.is_none() || existing.is_some())
                && self
                    .backup
                    .at_path(path)
                    .is_some_and(|record| !record.has_data_at(&source));
            ensure!(
                !is_corrupt || existing.is_none(),
                "it is corrupt in the backup, so the existing entry stays; try another generation"
            );
            let partial = to.with_file_name(PARTIAL);
            remove(&partial)?;
            match (first, kind) {
                (Some(first), _) => fs::hard_link(first, &partial)?,
                (None, FileKind::File) => {
                    close(copy_sparse(&source, &partial)?)?;
                    checked = self.set(&details, &partial);
                    if is_corrupt {
                        checked = Err(anyhow::anyhow!(
                            "it was restored, but is corrupt in the backup; try another generation with --overwrite"
                        ));
                    }
                }
                (None, _) => {
                    let is_created = create_special(&partial, kind, &details.target, details.device)?;
                    ensure!(is_created, "only root can create a device");
                    checked = self.set(&details, &partial);
                }
            }
            if is_directory {
                fs::remove_dir(to)?;
            }
            fs::rename(partial, to)?;
        }
        if let Some(first) = number.and_then(|number| self.linked.get_mut(&number)) {
            first.get_or_insert_with(|| to.to_path_buf());
        }
        self.result.files += 1;
        self.result.bytes += if kind == FileKind::File { size } else { 0 };
        self.progress.add(size);
        checked
    }

    fn entries(&mut self, path: &[u8], source: &Path, to: &Path) -> anyhow::Result<()> {
        // Subdirectories wait, so that only one directory is open at a time.
        let mut later = Vec::new();
        for entry in source.read_dir().or_cannot("read", source)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                later.push(entry.file_name().as_bytes().to_vec());
            } else {
                self.restore(
                    &child(path, entry.file_name().as_bytes()),
                    &to.join(entry.file_name()),
                )?;
            }
        }
        let prefix = child(path, b"");
        let special = self
            .side
            .special
            .iter()
            .filter_map(|special| special.strip_prefix(&prefix[..]));
        later.extend(
            special
                .filter(|name| !name.contains(&b'/') && below(source, name).symlink_metadata().is_err())
                .map(Vec::from),
        );
        later
            .iter()
            .try_for_each(|name| self.restore(&child(path, name), &below(to, name)))
    }

    fn may_replace(&self, existing: Option<&fs::Metadata>) -> anyhow::Result<()> {
        if existing.is_some() && !self.options.overwrite {
            bail!("a different entry exists there; --overwrite replaces it");
        }
        Ok(())
    }

    fn set(&self, details: &Details, place: &Path) -> anyhow::Result<()> {
        metadata::set(details, &Entry::open(place)?)?;
        ensure!(
            !is_root() || metadata::is_stored(details, &Entry::open(place)?)?,
            "it was restored, but this filesystem cannot store all its metadata"
        );
        Ok(())
    }
}

/// Whether the directory at `place` is in use, with permissions that differ from `details`. Those with which
/// a restore creates directories and their parents do not count, so that it can be repeated.
fn is_customized(place: &Path, details: &Details) -> io::Result<bool> {
    let own = metadata::read(&Entry::open(place)?)?;
    let is_as_created =
        own.owner.0 == nix::unistd::geteuid().as_raw() && [0o700, 0o755].contains(&(own.mode & 0o1777));
    let is_same = metadata::is_at(
        &Details {
            mtime: own.mtime,
            ..details.clone()
        },
        &Entry::open(place)?,
    )?;
    Ok(!is_as_created && !is_same && place.read_dir()?.next().is_some())
}

/// Whether the destination is full, read-only or gone.
fn is_fatal(error: &anyhow::Error) -> bool {
    let cause = error.root_cause().downcast_ref().map(io::Error::kind);
    is_disk_full(error)
        || matches!(
            cause,
            Some(io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::NotConnected)
        )
}
