//! `snapshot.json`, which says what a backup directory contains, and `receiving.json`, which exists while
//! `files` mixes two snapshots.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use crate::local::create_private_dirs;
use anyhow::{Context as _, bail, ensure};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use quorumfs_api::transfer::SavedSettings;
use quorumfs_local::file_errors::{FileContext as _, if_exists};
use serde::{Deserialize, Serialize};

use super::local::below;
use super::omissions::{Contents, Excluded, Omissions};

pub(super) const COMPLETE: &str = "snapshot.json";
pub(super) const IN_FLIGHT: &str = "receiving.json";
pub(super) const FILES: &str = "files";
pub(super) const MANIFEST: &str = "manifest";
/// In the destination of a job, a symbolic link to the newest generation.
pub(super) const LATEST: &str = "latest";
/// The file that `backup init` writes there, and the format of the generations' names.
const MARKER: &str = "quorumfs-backup.json";
pub(super) const NAME_FORMAT: &str = "%Y-%m-%dT%H%M%SZ";
/// The stream formats: format 1 carries complete files, while format 2 may carry deltas against their earlier
/// versions.
pub(super) const FORMAT_WHOLE: u32 = 1;
pub(super) const FORMAT_REUSING: u32 = 2;

/// The contents of either file, and the first member of a stream.
#[derive(Deserialize, Serialize)]
pub(super) struct Description {
    pub(super) format: u32,
    pub(super) snapshot: Identity,
    pub(super) since: Option<Identity>,
    /// The directories whose contents the snapshot lacks.
    #[serde(default)]
    pub(super) excluded: Vec<String>,
    /// The suffix of the name of a stream's staging directory. The receiver picks it after the snapshot was
    /// taken, so that no file in the snapshot has that name.
    pub(super) staging: Option<u64>,
    /// The ID of the filesystem; earlier releases did not record it.
    pub(super) filesystem: Option<String>,
    /// Present if the backup was pulled. A manifest is valid only then, because a stream does not update it.
    pub(super) pulled: Option<Pulled>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Pulled {
    /// Counts the runs, so that each verifies other files.
    pub(super) run: u64,
    pub(super) is_generation: bool,
    /// The directory in the cluster that `files` mirrors.
    pub(super) directory: String,
    /// The number of records in the manifest.
    pub(super) entries: u64,
    pub(super) files: u64,
    pub(super) bytes: u64,
    /// The number of entries that could not be read, and the first of them.
    pub(super) skipped: u64,
    pub(super) skipped_paths: Vec<String>,
    pub(super) settings: SavedSettings,
    /// Earlier releases did not record them.
    pub(super) omissions: Option<Omissions>,
}

/// Identifies a snapshot. The time is included because names can be reused.
#[derive(Clone, PartialEq, Eq, Deserialize, Serialize, derive_more::Display)]
#[display("'{name}' (created {})", quorumfs_local::local_time::shown(time))]
pub(super) struct Identity {
    pub(super) name: String,
    pub(super) time: String,
}

impl Description {
    pub(super) fn read(file: &Path) -> anyhow::Result<Option<Description>> {
        let read = || match if_exists(fs::read(file))? {
            Some(text) => anyhow::Ok(serde_json::from_slice(&text)?),
            None => Ok(None),
        };
        read().or_cannot("read", file)
    }

    /// Returns the last snapshot that `dir` has received completely, or else the one that it was receiving.
    pub(super) fn of(dir: &Path) -> anyhow::Result<Option<Description>> {
        match Description::read(&dir.join(COMPLETE))? {
            None => Description::read(&dir.join(IN_FLIGHT)),
            complete => Ok(complete),
        }
    }

    /// Returns the omissions of the backup in `dir`, which this describes.
    pub(super) fn omissions(&self, dir: &Path) -> Omissions {
        let pulled = self.pulled.as_ref();
        if let Some(recorded) = pulled.and_then(|pulled| pulled.omissions.clone()) {
            return recorded;
        }
        let relative = |path: &String| path.trim_matches('/').as_bytes().to_vec();
        let excluded = self.excluded.iter().map(relative).map(|path| {
            let entries = below(&dir.join(FILES), &path).read_dir();
            let contents = if entries.is_ok_and(|mut entries| entries.next().is_none()) {
                Contents::Empty
            } else {
                Contents::UnknownAge
            };
            Excluded { path, contents }
        });
        let skipped = pulled.iter().flat_map(|pulled| &pulled.skipped_paths);
        Omissions {
            excluded: excluded.collect(),
            paths: skipped.map(relative).collect(),
            ..Omissions::default()
        }
    }

    /// Replaces `dir/name` atomically and durably.
    pub(super) fn write(&self, dir: &Path, name: &str) -> anyhow::Result<()> {
        let mut note = tempfile::NamedTempFile::new_in(dir)?;
        note.write_all(&serde_json::to_vec(self)?)?;
        note.as_file().sync_all()?;
        note.persist(dir.join(name))?;
        Ok(File::open(dir)?.sync_all()?)
    }
}

/// Returns the time in the name of a generation.
pub(super) fn time_of(name: &str) -> Option<Timestamp> {
    let time = jiff::fmt::strtime::parse(NAME_FORMAT, name)
        .ok()?
        .to_datetime()
        .ok()?;
    TimeZone::UTC.to_timestamp(time).ok()
}

/// Returns the canonical form of the part of `path` that exists.
pub(super) fn existing_part(path: &Path) -> anyhow::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    Ok(path
        .ancestors()
        .find_map(|part| part.canonicalize().ok())
        .unwrap_or_default())
}

/// Whether the canonical path `place` is a generation of a job, or is inside one. An adopted generation does
/// not say so itself.
pub(super) fn is_in_generation(place: &Path) -> bool {
    place.ancestors().any(|dir| {
        let time = dir.file_name().and_then(|name| time_of(name.to_str()?));
        time.is_some() && dir.with_file_name(MARKER).exists()
    })
}

/// Creates and locks a directory for `snapshot send --to` or `receive`.
pub(super) fn lock_plain(dir: &Path) -> anyhow::Result<File> {
    const IS_GENERATION: &str =
        "it is a generation of a backup job, which must not change; choose a new directory";
    ensure!(!is_in_generation(&existing_part(dir)?), IS_GENERATION);
    // Keep other users out: the backup contains setuid programs and device nodes from other machines.
    create_private_dirs(dir)?;
    let locked = File::open(dir)?;
    locked.try_lock().ok().context(
        "another stream is already being received there, or a restore or verification is reading it",
    )?;
    match Description::of(dir)? {
        None if is_plain_backup(&dir.join(LATEST)) => {
            bail!("it belongs to a backup job; use `quorumfs backup run`, or choose a new directory")
        }
        None => ensure!(
            dir.join(FILES).symlink_metadata().is_err(),
            "it contains `files`, which is not a backup; choose a new directory"
        ),
        Some(has) => ensure!(
            !has.pulled.is_some_and(|pulled| pulled.is_generation),
            IS_GENERATION
        ),
    }
    Ok(locked)
}

/// Whether `dir` contains one backup, as `snapshot send --to` and `receive` write it.
pub fn is_plain_backup(dir: &Path) -> bool {
    [COMPLETE, IN_FLIGHT].iter().any(|name| dir.join(name).exists())
}
