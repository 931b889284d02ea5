//! Remembers which generations of a job are corrupt, and keeps the cluster's alarm raised meanwhile.
//!
//! Each such generation has an empty file in the job's directory, which is not on the failing disk and needs
//! no lock. The cluster learns of them through the job's last error, which nodes of every release store.
//!
//! Invariant: a note ends only when its generation is pruned or found intact, or when the user acknowledges
//! it. A generation that is merely absent may be on the job's other disk.

use std::fs;
use std::path::PathBuf;

use quorumfs_api::backups::{BackupFinish, CORRUPT_GENERATIONS};
use quorumfs_local::file_errors::{FileContext as _, if_exists};
use quorumfs_runtime::atomic_file::{self, PRIVATE};

use super::connection;
use super::local::{LocalJob, Store};
use crate::description::time_of;
use crate::local::create_private_dirs;

/// The notes of one job.
pub struct Corruption {
    dir: PathBuf,
}

impl Corruption {
    /// Returns the notes of `job`.
    pub fn of(store: &Store, job: &LocalJob) -> Corruption {
        Corruption {
            dir: store.directory.join(&job.access.name).join("corrupt"),
        }
    }

    /// Returns the names of the corrupt generations.
    pub fn generations(&self) -> anyhow::Result<Vec<String>> {
        let entries = if_exists(self.dir.read_dir()).or_cannot("read", &self.dir)?;
        let mut names = Vec::new();
        for entry in entries.into_iter().flatten() {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.retain(|name| time_of(name).is_some());
        Ok(names)
    }

    /// Notes that these generations are corrupt.
    pub fn note(&self, generations: &[String]) -> anyhow::Result<()> {
        generations.iter().try_for_each(|name| {
            create_private_dirs(&self.dir)
                .and_then(|()| atomic_file::save(&self.dir.join(name), b"", PRIVATE))
                .or_cannot("write to", &self.dir)
        })
    }

    /// Removes the notes of these generations.
    pub fn forget(&self, generations: &[String]) -> anyhow::Result<()> {
        for file in generations.iter().map(|name| self.dir.join(name)) {
            if_exists(fs::remove_file(&file)).or_cannot("remove", &file)?;
        }
        Ok(())
    }

    /// Raises or ends the cluster's alarm, and keeps any other error of the job.
    pub fn announce(&self, job: &mut LocalJob) -> anyhow::Result<()> {
        let (node, contact) = connection::connect(job)?;
        let is_corrupt = !self.generations()?.is_empty();
        if is_corrupt == contact.job.is_corrupt() {
            return Ok(());
        }
        let error = match (is_corrupt, contact.job.last_error) {
            (true, None) => CORRUPT_GENERATIONS.to_string(),
            (true, Some(other)) => format!("{CORRUPT_GENERATIONS}; {other}"),
            (false, known) => {
                let other = known.as_ref().and_then(|known| known.split_once("; "));
                format!(
                    "corruption was found and dealt with{}",
                    other.map_or(String::new(), |(_, other)| format!("; {other}"))
                )
            }
        };
        let report = BackupFinish {
            run: None,
            stored: false,
            error: Some(error),
        };
        connection::finish(job, &node, &report)
    }
}
