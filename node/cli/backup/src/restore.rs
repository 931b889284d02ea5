//! Restores a generation into a cluster or a local directory.
//!
//! 1. [`choose`] finds the generation, and [`Source`] selects entries from its manifest.
//! 2. [`Plan`] compares each with the target, and finds the entries that only the target has. [`Settings`]
//!    does the same for a cluster's quotas, exclusions and public buckets.
//! 3. The plan is checked against the free space and the files in use, and a cluster takes a snapshot.
//! 4. [`Writer`] writes the entries, most settings are applied, and then the directories get their metadata.
//! 5. Once all of that is committed, the exclusions and mount tokens follow.
//!
//! Invariants:
//! - Every selected entry ends in exactly one of the [`Counts`].
//! - In a cluster, an entry is replaced or deleted only if that snapshot has it as it is.
//! - An entry is private until it has its data and its final permissions, so an interrupted restore can be
//!   repeated, and opens nothing.
//! - A cluster has recorded the [`Attempt`] before anything is compared, and until everything is committed.

mod access;
mod attempt;
mod choice;
mod cluster;
mod disk;
mod local_attempt;
mod people;
mod plan;
mod settings;
mod sharing;
mod source;
mod summary;
mod target;
mod users;
mod views;
mod write;

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use bytesize::ByteSize;
use quorumfs_api_client::Node;
use quorumfs_local::output::say_aside;
use quorumfs_local::tree::relative;
use serde::Serialize;

use self::attempt::Attempt;
pub use self::attempt::abandon_restores;
pub use self::choice::{begun_in_cluster, choose};
use self::cluster::Cluster;
pub use self::local_attempt::LocalAttempt;
use self::plan::Plan;
use self::settings::Settings;
use self::source::Source;
use self::target::Target;
pub use self::users::is_in_use;
use self::views::Live as _;
use self::write::Writer;
use super::connection::Progress;
use super::generations::Generation;
use super::local::{below, shown};
use super::omissions::overlaps;
use super::s3_restore;

/// The options of a restore.
pub struct Restore {
    /// The part of the backup to copy, without `..`; empty for all of it.
    pub only: PathBuf,
    /// The path of the copy in a cluster, without `..`, unless that is the original one.
    pub to: Option<PathBuf>,
    /// Whether to replace existing entries that differ.
    pub overwrite: bool,
    /// Whether to remove the entries that the generation lacks.
    pub delete: bool,
    /// Whether to neither compare nor add the users and groups of the backup.
    pub without_users: bool,
    /// Whether to write, or only to plan.
    pub mode: Mode,
}

impl Restore {
    fn top(&self) -> &[u8] {
        self.only.as_os_str().as_bytes()
    }

    fn place_in_cluster(&self, generation: &Generation) -> anyhow::Result<PathBuf> {
        let original = || relative(&Path::new(&generation.directory).join(&self.only));
        self.to.clone().map_or_else(original, Ok)
    }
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

/// What has become of the selected entries, including directories, or of their settings.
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
    /// The fates of the quotas, exclusions, public buckets, mount tokens and snapshot settings.
    pub settings: Counts,
    /// A sentence about each setting that differs from the backup, and stays.
    pub kept_settings: Vec<String>,
    /// Whether the cluster reports the restore as unfinished.
    pub is_unfinished: bool,
}

/// Copies `options.only` of `generation` to the local path of `attempt`. The copy is durable when this
/// returns.
pub fn restore_locally(
    generation: &Generation,
    attempt: &LocalAttempt,
    options: &Restore,
) -> anyhow::Result<Restored> {
    ensure!(
        !options.delete,
        "--delete works only in a cluster, where a snapshot keeps the deleted files; restore into an empty directory instead"
    );
    let source = Source::open(generation, options.top())?;
    let target = Target::local(generation, &source, &attempt.to)?;
    let mut plan = planned(&source, &target, options)?;
    require_feasible(&plan)?;
    if options.mode != Mode::Write {
        return Ok(plan.summary());
    }
    attempt.begin_writing(generation);
    let mut writer = Writer::new(&mut plan);
    writer.write_entries()?;
    writer.finish_directories();
    target.sync()?;
    let restored = plan.summary();
    if restored.entries.failed == 0 {
        attempt.finish()?;
    }
    Ok(restored)
}

/// Copies `options.only` of `generation` into the cluster of `node`, through a mount below the private
/// directory `state`. The copy is committed when this returns.
pub fn restore_into_cluster(
    generation: &Generation,
    node: &Node,
    state: &Path,
    options: &Restore,
) -> anyhow::Result<Restored> {
    let source = Source::open(generation, options.top())?;
    ensure!(
        !options.delete
            || (generation.is_complete && source.has_manifest && generation.omissions.is_exhaustive),
        "--delete needs a complete generation with an intact manifest and a list of all that it omits, which earlier releases \
         did not record; choose another generation, or restore without --delete"
    );
    let mut cluster = Cluster::mount(node, state)?;
    let target = Target::in_cluster(&source, &cluster, &options.place_in_cluster(generation)?)?;
    let mut attempt = Attempt::begin(node, &cluster, &source, &target.to, options.mode)?;
    let mut plan = planned(&source, &target, options)?;
    people::require_same_people(&cluster, &plan)?;
    let mut settings = Settings::plan(&cluster, &plan, &attempt)?;
    require_feasible(&plan)?;
    if options.mode != Mode::Write {
        if options.mode == Mode::Show {
            users::override_locks(&plan, true)?;
        }
        return Ok(settings.added_to(plan.summary()));
    }
    let snapshot = if plan.changes_anything() {
        target.save(plan.replaces_anything())?
    } else {
        None
    };
    users::override_locks(&plan, false)?;
    attempt.begin_writing();
    let mut writer = Writer::new(&mut plan);
    writer.write_entries()?;
    // Here no quota can reject a file any more, and the new directories are still recognizable.
    settings.apply_early(writer.plan, &attempt);
    attempt.owe(settings.owed())?;
    writer.finish_directories();
    settings.withhold_from_incomplete(&plan);
    let mut restored = Restored {
        snapshot,
        ..plan.summary()
    };
    let has_faults = plan.faults > 0;

    let absolute = |path: &Vec<u8>| below(Path::new("/"), path);
    let to = absolute(&target.to);
    let skipped = Vec::from_iter(plan.skipped.iter().map(absolute));
    // Their descriptors would keep the mount busy.
    drop(plan);
    drop(target);
    cluster.commit()?;
    restored.failed += s3_restore::restore(node, &generation.path, &options.only, &to, &skipped)?.failed;
    settings.apply_late();
    let owed = settings.owed();
    let mut restored = settings.added_to(restored);
    restored.is_unfinished = restored.entries.failed + restored.settings.failed > 0 || has_faults;
    if restored.is_unfinished {
        attempt.owe(owed)?;
    } else {
        attempt.finish(&source)?;
    }
    Ok(restored)
}

/// Makes the plan, and says what the copy will lack.
fn planned<'a>(source: &'a Source, target: &'a Target, options: &'a Restore) -> anyhow::Result<Plan<'a>> {
    for excluded in &source.generation.omissions.excluded {
        if overlaps(&excluded.path, &source.top) {
            say_aside!("{excluded}");
        }
    }
    for path in source.half_restored() {
        say_aside!(
            "this generation was taken while a restore of {} was unfinished, so files may be missing or damaged there; restore \
             that path from an older generation",
            shown(path)
        );
    }
    if let Some(private) = target.missing_private_ancestor(source) {
        say_aside!(
            "in the backup, {} keeps other users out, but it is not part of the copy; check who can reach {}",
            shown(private),
            target.shown(&target.to)
        );
    }
    let mut plan = Plan::new(source, target, options, Box::new(Progress::new("compared", None)))?;
    plan.faults += source.faults;
    if options.mode == Mode::Show {
        plan.show()?;
    }
    Ok(plan)
}

fn require_feasible(plan: &Plan) -> anyhow::Result<()> {
    if let Some(free) = plan.target.free_bytes(plan.source) {
        ensure!(
            plan.needed_bytes <= free,
            "the restore needs {}, but only {} is free; nothing was changed. Add or free some space, or restore a part with --only",
            ByteSize(plan.needed_bytes),
            ByteSize(free)
        );
    }
    users::require_none(plan)
}
