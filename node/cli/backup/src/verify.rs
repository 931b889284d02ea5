//! Rereads a backup, and compares it with its manifest. This needs no cluster.

use std::io::Write as _;

use anyhow::Context as _;
use quorumfs_local::output::say_aside;
use quorumfs_proto::FileKind;
use serde::Serialize;

use super::connection::Progress;
use super::description::{Description, IN_FLIGHT, MANIFEST};
use super::generations::{Generation, sharing};
use super::local::shown;
use super::manifest::Backup;
use super::pull::CORRUPT;
use super::survey::{CORRUPT_PATHS_MAX, is_altered};

/// The maximum number of corrupt paths that are named.
const NAMED_MAX: usize = 100;

/// The result of rereading a backup.
#[derive(Default, Serialize)]
pub struct Verification {
    /// The number of files that were read.
    pub files: u64,
    /// Their total size.
    pub bytes: u64,
    /// The number of entries that are missing or differ, and the first of them.
    pub corrupt: u64,
    /// The first of the corrupt paths.
    pub corrupt_paths: Vec<String>,
    /// If it is a corrupt generation, its name and those of the generations that share its corrupt files.
    pub corrupt_generations: Vec<String>,
}

/// Verifies `generation`, names its corrupt files, and notes them for the next run, which fetches them again.
pub fn verify(generation: &Generation) -> anyhow::Result<Verification> {
    let description = Description::of(&generation.path)?;
    let pulled = match &description {
        Some(description) if !generation.path.join(IN_FLIGHT).exists() => description.pulled.as_ref(),
        _ => None,
    };
    let pulled = pulled.with_context(|| {
        format!(
            "{} has no manifest to verify against, because it was received as a stream or was interrupted; the next backup writes one",
            generation.path.display()
        )
    })?;
    let backup = Backup::open(&generation.path, description.as_ref());
    let progress = Progress::new("verified", Some(pulled.bytes));
    let mut result = Verification::default();
    let mut inodes = String::new();
    let mut entries = 0;
    let mut paths = Vec::new();
    for (_, record) in backup.records() {
        let is_intact = match backup.locate(&record.path) {
            Some((place, found)) => {
                record.matches(&found) && !is_altered(&record, &place) && record.has_data_at(&place)
            }
            // A device that could not be created is only in the side file.
            None => {
                !record.is_stored
                    && ![FileKind::File, FileKind::Directory, FileKind::Symlink]
                        .contains(&record.version.kind)
            }
        };
        entries += 1;
        result.files += u64::from(record.version.kind != FileKind::Directory);
        result.bytes = result.bytes.saturating_add(record.version.size);
        progress.add(record.version.size);
        if !is_intact {
            result.corrupt += 1;
            inodes += &format!("{}\n", record.version.inode);
            if result.corrupt_paths.len() < NAMED_MAX {
                progress.warn(&format!(
                    "{} is corrupt, modified or missing",
                    shown(&record.path)
                ));
                result.corrupt_paths.push(shown(&record.path));
            }
            if paths.len() < CORRUPT_PATHS_MAX {
                paths.push(record.path);
            }
        }
    }
    if entries != pulled.entries {
        // An entry that cannot be verified does not count as intact.
        result.corrupt += pulled.entries.abs_diff(entries);
        result.files = pulled.files.max(result.corrupt);
        progress.warn(&format!(
            "the {MANIFEST} is corrupt, so only {entries} of {} entries could be verified",
            pulled.entries
        ));
    }
    if !inodes.is_empty() {
        let list = std::fs::File::options()
            .append(true)
            .create(true)
            .open(generation.destination().join(CORRUPT));
        if let Err(error) = list.and_then(|mut list| list.write_all(inodes.as_bytes())) {
            say_aside!(
                "cannot note the corrupt files for the next run, so it may take 30 runs to repair them: {error}"
            );
        }
    }
    if result.corrupt > 0 && generation.destination() != generation.path {
        result.corrupt_generations = sharing(&generation.path, &paths)?;
    }
    Ok(result)
}
