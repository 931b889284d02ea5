//! Restores a generation into a cluster or a local directory.
//!
//! 1. [`Source`] selects entries from the manifest.
//! 2. [`Plan`] compares each with the target, and finds the entries that only the target has.
//! 3. The plan is compared with the free space, and a cluster takes a snapshot.
//! 4. [`Writer`] carries out the plan.
//!
//! Invariants:
//! - Every selected entry ends in exactly one of the [`Counts`].
//! - In a cluster, an entry is replaced or deleted only if that snapshot has it as it is.
//! - An entry is private until it has its data and its final permissions, so an interrupted restore can be
//!   repeated, and opens nothing.

mod access;
mod cluster;
mod plan;
mod sharing;
mod source;
mod summary;
mod target;
mod write;

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use bytesize::ByteSize;
use quorumfs_local::output::complain;
use serde::Serialize;

pub use self::cluster::Cluster;
use self::plan::Plan;
use self::source::Source;
use self::target::Target;
use self::write::Writer;
use super::generations::Generation;
use super::local::shown;
use super::omissions::rest_of;
use super::settings::Copied;

/// The options of a restore.
pub struct Restore {
    /// The part of the backup to copy, without `..`; empty for all of it.
    pub only: PathBuf,
    /// Whether to replace existing entries that differ.
    pub overwrite: bool,
    /// Whether to remove the entries that the generation lacks.
    pub delete: bool,
    /// Whether to write, or only to plan.
    pub mode: Mode,
}

/// How far a restore goes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Carry out the plan.
    Write,
    /// Print the plan.
    Show,
    /// Only count.
    Count,
}

/// What has become of the selected entries, including directories.
#[derive(Default, Serialize)]
pub struct Counts {
    /// Written from the backup.
    pub restored: u64,
    /// Already as in the backup.
    pub equal: u64,
    /// Different, and left as they are.
    pub kept: u64,
    /// In a directory that the cluster excludes from snapshots.
    pub skipped: u64,
    /// Missing, corrupt or impossible to write.
    pub failed: u64,
}

/// What a restore has done, or would do.
#[derive(Default, Serialize)]
pub struct Restored {
    /// The number of entries other than directories that are now as in the backup.
    pub files: u64,
    /// Their total size.
    pub bytes: u64,
    /// The number of those entries that were not already equal.
    pub written_files: u64,
    /// Their total size.
    pub written_bytes: u64,
    /// The number of entries, deletions and settings that need attention.
    pub failed: u64,
    /// The fates of the selected entries.
    pub entries: Counts,
    /// The number of entries that were removed. A directory counts as one, with its contents.
    pub deleted: u64,
    /// The number of remaining entries that the generation lacks, counted in the same way.
    pub extra: u64,
    /// The snapshot that has the earlier state of the cluster.
    pub snapshot: Option<String>,
    /// The place of the copy, for its settings.
    #[serde(skip)]
    pub copied: Copied,
}

/// Copies `options.only` of `generation` to the local path `to`. The copy is durable when this returns.
pub fn restore_locally(generation: &Generation, to: &Path, options: &Restore) -> anyhow::Result<Restored> {
    ensure!(
        !options.delete,
        "--delete works only in a cluster, where a snapshot keeps the deleted files; restore into an empty directory instead"
    );
    let source = Source::open(generation, options.only.as_os_str().as_bytes())?;
    run(
        generation,
        &source,
        Target::local(generation, &source, to)?,
        options,
    )
}

/// Copies `options.only` of `generation` to the path `to` of `cluster`. The caller must commit the mount.
pub fn restore_into_cluster(
    generation: &Generation,
    cluster: &Cluster,
    to: &Path,
    options: &Restore,
) -> anyhow::Result<Restored> {
    let source = Source::open(generation, options.only.as_os_str().as_bytes())?;
    ensure!(
        !options.delete
            || (generation.is_complete && source.has_manifest && generation.omissions.is_exhaustive),
        "--delete needs a complete generation with an intact manifest and a list of all that it omits, which earlier releases \
         did not record; choose another generation, or restore without --delete"
    );
    run(
        generation,
        &source,
        Target::in_cluster(generation, &source, cluster, to)?,
        options,
    )
}

fn run(
    generation: &Generation,
    source: &Source,
    mut target: Target,
    options: &Restore,
) -> anyhow::Result<Restored> {
    for excluded in &generation.omissions.excluded {
        if rest_of(&excluded.path, &source.top).is_some() || rest_of(&source.top, &excluded.path).is_some() {
            complain!("{excluded}");
        }
    }
    if let Some(private) = target.missing_private_ancestor(source) {
        complain!(
            "in the backup, {} keeps other users out, but it is not part of the copy; check who can reach {}",
            shown(private),
            target.shown(&target.to)
        );
    }
    let mut plan = Plan::new(source, &target, &generation.omissions, options)?;
    if options.mode == Mode::Show {
        plan.show(source, &target)?;
    }
    if let Some(free) = target.free_bytes(source) {
        ensure!(
            plan.needed_bytes <= free,
            "the restore needs {}, but only {} is free; nothing was changed. Add or free some space, or restore a part with --only",
            ByteSize(plan.needed_bytes),
            ByteSize(free)
        );
    }
    let mut snapshot = None;
    if options.mode == Mode::Write {
        if plan.changes_anything() {
            snapshot = target.save(plan.replaces_anything())?;
        }
        Writer::new(generation, source, &target, &mut plan).run()?;
    }
    Ok(Restored {
        snapshot,
        ..plan.summary(source, &target)?
    })
}
