//! Sends the S3 metadata in a backup to a node, which checks it against the restored files.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use parking_lot::Mutex;
use quorumfs_api::endpoints::RestoreS3Metadata;
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::snapshots::SavedMetadata;
use quorumfs_api_client::{Node, has_any_error_code};
use quorumfs_local::output::say_aside;

use super::s3_list;

/// The number of concurrent requests, which share log flushes.
const REQUESTS_MAX: usize = 8;
/// The error codes that concern only one path. Any other error ends the command.
const PATH_ERRORS: [ErrorCode; 4] = [
    ErrorCode::NotFound,
    ErrorCode::DiffersFromBackup,
    ErrorCode::InvalidMetadata,
    ErrorCode::InvalidPath,
];

#[derive(Default)]
struct Tally {
    restored: u64,
    kept: u64,
    /// An interrupted backup has several lines for a path, which has failed only if none of them matches.
    failures: BTreeMap<PathBuf, String>,
    fatal: Option<anyhow::Error>,
}

/// What became of the entries in the list.
pub struct Counts {
    /// Objects that got their metadata back.
    pub restored: u64,
    /// Objects that the node has left as they are.
    pub kept: u64,
    /// Objects whose metadata could not be restored.
    pub failed: u64,
}

/// Restores the metadata below the relative path `only` of the backup in `dir`, whose copy is at `to`. Names
/// the failures, and leaves the cluster's directories `skipped` alone.
pub fn restore(
    node: &Node,
    dir: &Path,
    only: &Path,
    to: &Path,
    skipped: &[PathBuf],
) -> anyhow::Result<Counts> {
    let tally = Mutex::new(Tally::default());
    for list in s3_list::lists_in(dir) {
        let unreadable = || format!("cannot read {}", list.display());
        let lines = Mutex::new(s3_list::lines(&list).with_context(unreadable)?);
        let next = || {
            if tally.lock().fatal.is_some() {
                None
            } else {
                lines.lock().next()
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..REQUESTS_MAX {
                scope.spawn(|| {
                    while let Some(line) = next() {
                        let line = line.with_context(unreadable);
                        if let Err(error) =
                            line.and_then(|line| restore_line(node, only, to, skipped, &line, &tally))
                        {
                            tally.lock().fatal.get_or_insert(error);
                        }
                    }
                });
            }
        });
    }
    let mut tally = tally.into_inner();
    if let Some(error) = tally.fatal.take() {
        return Err(error.context("not all S3 metadata is restored; run the command again to continue"));
    }
    for (path, error) in &tally.failures {
        say_aside!("{}: {error}", path.display());
    }
    Ok(Counts {
        restored: tally.restored,
        kept: tally.kept,
        failed: tally.failures.len() as u64,
    })
}

fn restore_line(
    node: &Node,
    only: &Path,
    to: &Path,
    skipped: &[PathBuf],
    line: &[u8],
    tally: &Mutex<Tally>,
) -> anyhow::Result<()> {
    let (path, value) = s3_list::parse(line);
    let Ok(below) = Path::new(OsStr::from_bytes(&path)).strip_prefix(only) else {
        return Ok(());
    };
    let path: PathBuf = to.components().chain(below.components()).collect();
    // The root is never an object.
    if path.parent().is_none() || skipped.iter().any(|skipped| path.starts_with(skipped)) {
        return Ok(());
    }

    let body = SavedMetadata {
        metadata: String::from_utf8_lossy(value).into(),
    };
    match node.call(RestoreS3Metadata {
        path: path.as_os_str().as_bytes(),
        body: &body,
    }) {
        Ok(result) => {
            let mut tally = tally.lock();
            tally.failures.remove(&path);
            if result.restored {
                tally.restored += 1;
            } else {
                tally.kept += 1;
            }
        }
        Err(error) if has_any_error_code(&error, &PATH_ERRORS) => {
            tally.lock().failures.insert(path, error.to_string());
        }
        Err(error) => return Err(error.context(path.display().to_string())),
    }
    Ok(())
}
