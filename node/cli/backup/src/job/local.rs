//! The jobs of a backup machine. Each has a private directory with `job.json`, and with a mount point while a
//! program runs.
//!
//! Invariants: no credential is stored with the backup. A job's file is replaced atomically, and only under
//! its lock.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use quorumfs_api::backups::is_job_name;
use quorumfs_local::file_errors::{FileContext as _, if_exists};
use quorumfs_local::temporary_mount;
use quorumfs_runtime::atomic_file::{self, PRIVATE};
use serde::{Deserialize, Serialize};

use super::invitation::JobInvitation;
use super::schedule::Schedule;
use crate::local::create_private_dirs;
use crate::retention::Retention;

const SYSTEM_DIRECTORY: &str = "/var/lib/quorumfs-backup";
const FILE: &str = "job.json";

/// What this machine knows about a job.
#[derive(Serialize, Deserialize)]
pub struct LocalJob {
    /// The invitation, with the addresses and CAs of the last contact.
    pub access: JobInvitation,
    /// The secret whose digest the cluster has confirmed as its contact key.
    pub contact_secret: String,
    /// The secret that replaces it with the next run. The cluster may already have it, if a response was
    /// lost.
    pub next_contact_secret: String,
    /// The ID of the cluster's filesystem.
    pub filesystem: String,
    /// The destinations, newest first. A run uses the first whose disk is there.
    pub destinations: Vec<PathBuf>,
    /// The program that makes the backup instead, with its arguments.
    pub command: Vec<String>,
    /// The generations to keep.
    #[serde(flatten)]
    pub retention: Retention,
    /// Whether the user knows that a destination is on the system disk.
    #[serde(default)]
    pub uses_system_disk: bool,
    /// The rate limit; 0 for none.
    pub bytes_per_s: u64,
    /// When the next backup is due.
    pub schedule: Schedule,
}

/// Another process has the lock of a job.
#[derive(Debug, derive_more::Display)]
#[display(
    "the backup job '{_0}' is running; wait, or stop it, as with `systemctl stop quorumfs-backup@{_0}`; it resumes later"
)]
/// The error for a job that another process has locked.
pub struct Running(String);

/// The directory that contains the jobs.
pub struct Store {
    /// Its path.
    pub directory: PathBuf,
}

impl Store {
    /// Uses the `given` directory, or else the default of this user.
    pub fn new(given: Option<&Path>) -> anyhow::Result<Store> {
        let home = if nix::unistd::geteuid().is_root() {
            None
        } else {
            std::env::home_dir()
        };
        let directory = match (given, home) {
            (Some(given), _) => std::path::absolute(given)?,
            (None, Some(home)) => home.join(".local/state/quorumfs-backup"),
            (None, None) => SYSTEM_DIRECTORY.into(),
        };
        Ok(Store { directory })
    }

    /// Whether the packaged service finds these jobs.
    pub fn is_of_system(&self) -> bool {
        self.directory == Path::new(SYSTEM_DIRECTORY)
    }

    /// Returns the job, unless this machine lacks it or `name` is not the name of a job.
    pub fn find(&self, name: &str) -> anyhow::Result<Option<LocalJob>> {
        if !is_job_name(name) {
            return Ok(None);
        }
        let file = self.directory.join(name).join(FILE);
        let bytes = if_exists(fs::read(&file)).or_cannot("read", &file)?;
        let job = bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose();
        job.with_context(|| {
            format!(
                "{} is corrupt; run `quorumfs backup remove {name}` here and on a node, and then `add` and `init` again",
                file.display()
            )
        })
    }

    /// Like [`Store::find`], but fails if the job is missing.
    pub fn get(&self, name: &str) -> anyhow::Result<LocalJob> {
        self.find(name)?.with_context(|| {
            let place = self.directory.display();
            format!("there is no backup job '{name}' in {place}; run this on the backup machine, as the user who ran `quorumfs backup init`")
        })
    }

    /// Returns all jobs, sorted by name.
    pub fn all(&self) -> anyhow::Result<Vec<LocalJob>> {
        let mut jobs = Vec::new();
        for entry in if_exists(fs::read_dir(&self.directory))
            .or_cannot("read", &self.directory)?
            .into_iter()
            .flatten()
        {
            jobs.extend(self.find(&entry?.file_name().to_string_lossy())?);
        }
        jobs.sort_by(|one, other| one.access.name.cmp(&other.access.name));
        Ok(jobs)
    }

    /// Creates the job's directory, and locks it while the result lives. Fails with [`Running`] instead of
    /// waiting.
    pub fn lock(&self, name: &str) -> anyhow::Result<File> {
        let path = self.directory.join(name);
        let directory = create_private_dirs(&path)
            .and_then(|()| File::open(&path))
            .or_cannot("create", &path)?;
        match directory.try_lock() {
            Err(TryLockError::WouldBlock) => anyhow::bail!(Running(name.to_string())),
            locked => locked.map(|()| directory).or_cannot("lock", &path),
        }
    }

    /// Replaces the job's file. The caller holds its lock.
    pub fn save(&self, job: &LocalJob) -> anyhow::Result<()> {
        let file = self.directory.join(&job.access.name).join(FILE);
        let bytes = serde_json::to_vec_pretty(job)?;
        // The timer calls this all day, and must let a disk sleep.
        if fs::read(&file).is_ok_and(|stored| stored == bytes) {
            return Ok(());
        }
        atomic_file::save(&file, &bytes, PRIVATE).or_cannot("write", &file)
    }

    /// Removes the job's directory. The caller holds its lock.
    pub fn remove(&self, name: &str) -> anyhow::Result<()> {
        let path = self.directory.join(name);
        temporary_mount::clean_up(&path)?;
        fs::remove_dir_all(&path).or_cannot("remove", &path)
    }
}
