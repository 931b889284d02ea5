//! The file that marks a directory as the destination of a job.
//!
//! Invariant: only `init` creates it. A mount point whose disk is absent therefore has none, and a run writes
//! nothing there.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};
use quorumfs_api::backups::BackupContact;
use quorumfs_local::file_errors::{FileContext as _, if_exists};
use quorumfs_runtime::atomic_file::{self, ORDINARY};
use serde::{Deserialize, Serialize};

use super::local::{LocalJob, Store};

const FILE: &str = "quorumfs-backup.json";

/// The remedy for a backup of something else.
pub const CONSENT: &str = "if this cluster replaces a lost one, first run `quorumfs backup restore`; then use another directory, or add \
    --accept-other-filesystem to let new generations displace the old ones";

/// The contents of the file.
#[derive(Serialize, Deserialize)]
pub struct Marker {
    /// The job's name.
    pub job: String,
    /// The ID of the filesystem that is backed up.
    pub filesystem: String,
    /// The directory that is backed up.
    pub directory: String,
    /// Whether the user has agreed that the next generation follows one of another filesystem.
    pub has_consent: bool,
}

impl Marker {
    /// Returns the marker for what the job backs up now.
    pub fn new(job: &LocalJob, contact: &BackupContact, has_consent: bool) -> Marker {
        Marker {
            job: job.access.name.clone(),
            filesystem: contact.filesystem.clone(),
            directory: contact.job.directory.clone(),
            has_consent,
        }
    }

    /// Reads the marker in `dir`, if it has one.
    pub fn read(dir: &Path) -> anyhow::Result<Option<Marker>> {
        let file = dir.join(FILE);
        let bytes = if_exists(fs::read(&file)).or_cannot("read", &file)?;
        bytes
            .map(|bytes| serde_json::from_slice(&bytes))
            .transpose()
            .or_cannot("parse", &file)
    }

    /// Creates or replaces the marker in `dir`.
    pub fn write(&self, dir: &Path) -> anyhow::Result<()> {
        let file = dir.join(FILE);
        atomic_file::save(&file, &serde_json::to_vec_pretty(self)?, ORDINARY).or_cannot("write", &file)
    }

    /// Fails unless the job of `contact` backs up what `dir` has held so far.
    pub fn require_same_source(&self, dir: &Path, contact: &BackupContact) -> anyhow::Result<()> {
        let dir = dir.display();
        ensure!(
            self.filesystem == contact.filesystem,
            "{dir} is the backup of another filesystem; {CONSENT}"
        );
        ensure!(
            self.directory == contact.job.directory,
            "{dir} is the backup of /{}, but the job covers /{}; use another directory, or add --accept-other-filesystem",
            self.directory,
            contact.job.directory
        );
        Ok(())
    }
}

/// Returns the first of the job's destinations whose disk is there.
pub fn find(job: &LocalJob) -> anyhow::Result<(PathBuf, Marker)> {
    let name = &job.access.name;
    let mut problems = Vec::new();
    ensure!(
        !job.destinations.is_empty(),
        "the job '{name}' has no directory, because another program makes its backups"
    );
    for dir in &job.destinations {
        problems.push(match Marker::read(dir) {
            Ok(Some(marker)) if marker.job == *name => return Ok((dir.clone(), marker)),
            Ok(Some(marker)) => format!("{} belongs to the job '{}'", dir.display(), marker.job),
            Ok(None) => format!(
                "{} has no {FILE}, so its disk is probably not mounted",
                dir.display()
            ),
            Err(error) => format!("{error:#}"),
        });
    }
    bail!(
        "{}; mount the backup disk, or prepare a new one with `quorumfs backup init DIR --job {name}`",
        problems.join("; ")
    )
}

/// Returns the directory that `backup` means, which is a job's name or a path, and that job.
pub fn locate(store: &Store, backup: &Path) -> anyhow::Result<(PathBuf, Option<LocalJob>)> {
    match store.find(&backup.to_string_lossy())? {
        Some(job) => Ok((find(&job)?.0, Some(job))),
        None => {
            ensure!(
                backup.is_dir(),
                "{} is neither a backup job on this machine nor a directory; a job's generations are on its backup machine",
                backup.display()
            );
            Ok((backup.to_path_buf(), None))
        }
    }
}
