//! `quorumfs backup init`: sets up a job on the backup machine, or changes it.
//!
//! Invariants: it may be interrupted and repeated. It changes nothing before the cluster has accepted the
//! job's token.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use itertools::Itertools as _;
use nix::unistd::{AccessFlags, access};
use quorumfs_api::backups::BackupContact;
use quorumfs_api::endpoints::{GetBackupJob, GetSnapshot};
use quorumfs_api_client::Node;
use quorumfs_api_client::node_search::random_text;
use quorumfs_backup::job::invitation::JobInvitation;
use quorumfs_backup::job::local::{LocalJob, Store};
use quorumfs_backup::job::marker::{CONSENT, Marker};
use quorumfs_backup::job::schedule::Schedule;
use quorumfs_backup::job::{connection, probe, timer};
use quorumfs_backup::{Destination, Retention};
use quorumfs_local::invitation::BACKUP_PREFIX;
use quorumfs_local::output::{print_json, printable, printable_path, say, say_aside};
use quorumfs_local::paste;
use quorumfs_local::programs::mount_program;
use serde_json::json;

use super::{InitJobArgs, report};

const DEFAULT_OFFSET_S: i32 = 2 * 3600;

pub fn run(store: &Store, wanted: &InitJobArgs, addresses: &[String], json: bool) -> anyhow::Result<()> {
    ensure!(
        !wanted
            .dir
            .as_ref()
            .is_some_and(|dir| dir.to_string_lossy().starts_with(BACKUP_PREFIX)),
        "give the backup directory as the argument, and paste the invitation afterwards, because every local user can see arguments"
    );
    let invitation = match &wanted.job {
        Some(name) => store.get(name)?.access,
        None => JobInvitation::decode(&paste::read_until(|text| JobInvitation::decode(text).is_ok())?)?,
    };
    let name = invitation.name.clone();
    let options = &wanted.options;
    let lock = store.lock(&name)?;
    let mut job = invited(store.find(&name)?, invitation);
    // The advertised addresses may be outdated, or unreachable without a tunnel.
    let given = addresses.iter().filter(|address| !address.is_empty());
    job.access.addresses = given.chain(&job.access.addresses).unique().cloned().collect();
    let (node, contact) = connection::connect(&mut job)?;
    ensure!(
        job.filesystem.is_empty() || job.filesystem == contact.filesystem || options.accept_other_filesystem,
        "this machine's job '{name}' backs up another filesystem; give the new job another name, or {CONSENT}"
    );
    job.filesystem.clone_from(&contact.filesystem);
    if let Some(dir) = &wanted.dir {
        let dir = std::path::absolute(dir)?;
        require_unused(store, &name, &dir)?;
        check_system_disk(&mut job, &dir, wanted.accept_system_disk)?;
        prepare(&dir, &job, &node, &contact, options.accept_other_filesystem)?;
        job.destinations.retain(|known| *known != dir);
        job.destinations.insert(0, dir);
        job.command.clear();
    } else if let Some(program) = options.command.first() {
        mount_program()?;
        // This fails unless the job may mount.
        node.call(GetBackupJob {
            name: &name,
            mount: Some(true),
        })?;
        job.command.clone_from(&options.command);
        job.command[0] = absolute_program(program)?;
    }
    if wanted.dir.is_some() || !options.command.is_empty() {
        job.schedule.stored_s = None;
        job.schedule.failed_s = None;
    }
    job.retention = wanted.keep.applied_to(job.retention);
    job.bytes_per_s = options.limit_rate.unwrap_or(job.bytes_per_s);
    job.schedule.interval_s = contact.job.interval_s;
    if let Some(at) = wanted.at {
        job.schedule.offset_s = i32::from(at.hour()) * 3600 + i32::from(at.minute()) * 60;
    }
    store.save(&job)?;
    // The timer's first run needs the lock.
    drop(lock);
    let instructions = (!wanted.no_timer)
        .then(|| timer::enable(store, &name))
        .transpose()?;
    if json {
        print_json(json!({"job": contact.job, "instructions": instructions}));
        return Ok(());
    }
    let target = match job.destinations.first() {
        Some(dir) if job.command.is_empty() => {
            format!("to {}, and keeps {}", dir.display(), job.retention)
        }
        _ => format!("with {}", job.command.first().map_or("", String::as_str)),
    };
    say!(
        "The job {name} backs up /{} every {} {}.",
        printable(&contact.job.directory),
        report::interval(&contact.job),
        printable(&target)
    );
    say!(
        "{}",
        instructions.unwrap_or_else(|| format!("`quorumfs backup run {name}` makes a backup."))
    );
    Ok(())
}

/// Returns the job for an invitation. It keeps the settings of an earlier job with the same name.
fn invited(known: Option<LocalJob>, access: JobInvitation) -> LocalJob {
    let contact_secret = access.token_parts().1.to_string();
    let next_contact_secret = random_text();
    match known {
        // The stored addresses and CAs are newer than those of the invitation.
        Some(known) if known.access.token == access.token => known,
        Some(known) => LocalJob {
            access,
            contact_secret,
            next_contact_secret,
            ..known
        },
        None => LocalJob {
            access,
            contact_secret,
            next_contact_secret,
            filesystem: String::new(),
            destinations: Vec::new(),
            command: Vec::new(),
            retention: Retention::DEFAULT,
            uses_system_disk: false,
            bytes_per_s: 0,
            schedule: Schedule {
                offset_s: DEFAULT_OFFSET_S,
                ..Schedule::default()
            },
        },
    }
}

/// Returns the absolute path of `program`, because the timer has another working directory and `PATH`.
fn absolute_program(program: &str) -> anyhow::Result<String> {
    let search = if program.contains('/') {
        None
    } else {
        std::env::var_os("PATH")
    };
    // An empty search path has one empty entry, which leaves `program` as it is.
    let found = std::env::split_paths(&search.unwrap_or_default())
        .map(|directory| directory.join(program))
        .find(|path| path.is_file() && access(path, AccessFlags::X_OK).is_ok())
        .with_context(|| format!("cannot find an executable program '{program}'"))?;
    let path = std::path::absolute(found)?;
    let text = path
        .to_str()
        .with_context(|| format!("{} is not valid UTF-8", path.display()))?;
    Ok(text.to_string())
}

/// Fails if another job of this machine writes to `dir`, because each would prune the other's generations.
fn require_unused(store: &Store, name: &str, dir: &Path) -> anyhow::Result<()> {
    let is_same = |known: &PathBuf| known.canonicalize().ok() == dir.canonicalize().ok();
    if let Ok(Some(Marker { job: other, .. })) = Marker::read(dir)
        && other != name
        && let Ok(Some(job)) = store.find(&other)
    {
        ensure!(
            !job.command.is_empty() || !job.destinations.iter().any(is_same),
            "{} belongs to the job '{other}'; use another directory, or first run `quorumfs backup remove {other}`",
            printable_path(dir)
        );
    }
    Ok(())
}

/// Warns if `dir` is on the system disk, and fails if the job has so far used others: the likely cause is
/// that its disk is not mounted.
fn check_system_disk(job: &mut LocalJob, dir: &Path, has_consent: bool) -> anyhow::Result<()> {
    if !probe::is_on_system_disk(dir) {
        job.uses_system_disk = false;
        return Ok(());
    }
    let is_there =
        |known: &PathBuf| probe::is_on_system_disk(known) && matches!(Marker::read(known), Ok(Some(_)));
    let dir = printable_path(dir);
    ensure!(
        has_consent
            || job.uses_system_disk
            || job.destinations.is_empty()
            || job.destinations.iter().any(is_there),
        "{dir} is on the system disk, unlike the job's backups so far; mount the backup disk, or add --accept-system-disk"
    );
    say_aside!(
        "{dir} is on the system disk, which the backup may fill; if it should be on another disk, mount that and repeat this"
    );
    job.uses_system_disk = true;
    Ok(())
}

/// Creates or adopts the destination, and marks it.
fn prepare(
    dir: &Path,
    job: &LocalJob,
    node: &Node,
    contact: &BackupContact,
    has_consent: bool,
) -> anyhow::Result<()> {
    let is_new = !dir.is_dir();
    if is_new {
        // A backup contains every user's setuid programs and devices.
        let created = DirBuilder::new().mode(0o700).create(dir);
        created.with_context(|| {
            format!(
                "cannot create {}; check that its disk is mounted",
                printable_path(dir)
            )
        })?;
    }
    let destination = Destination::lock(dir)?;
    probe::require_suitable(dir).inspect_err(|_| {
        if is_new {
            let _ = std::fs::remove_dir(dir);
        }
    })?;
    let mut marker = Marker::new(job, contact, has_consent);
    if !has_consent {
        if let Ok(Some(old)) = Marker::read(dir) {
            old.require_same_source(dir, contact)?;
            marker.has_consent = old.has_consent;
        } else if let Ok(newest) = quorumfs_backup::newest(dir) {
            // An older version did not record the filesystem, but its script kept the last snapshot.
            let has_snapshot = || {
                let found = node.call(GetSnapshot {
                    name: &newest.snapshot,
                });
                found.is_ok_and(|found| found.snapshot.time == newest.time)
            };
            let is_same = newest
                .filesystem
                .as_ref()
                .map_or_else(has_snapshot, |id| *id == contact.filesystem);
            ensure!(
                is_same && newest.directory == contact.job.directory,
                "{} may be the backup of another filesystem or directory; {CONSENT}",
                printable_path(dir)
            );
        }
    }
    destination.adopt()?;
    marker.write(dir)
}
