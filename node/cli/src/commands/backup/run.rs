//! `quorumfs backup run`: one run of a job.
//!
//! Invariants:
//! - The cluster takes no snapshot for a destination that is absent.
//! - Success is reported only for a backup that is durable and complete. Every failure is reported if the
//!   cluster can be reached; if not, its alarm notices the silence.
//! - A run deletes only the generations that the job does not keep, even if the disk is full.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context as _, ensure};
use bytesize::ByteSize;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use percent_encoding::percent_decode_str;
use quorumfs_api::backups::{BackupBegin, BackupContact, BackupFinish};
use quorumfs_api::endpoints::BeginBackup;
use quorumfs_api_client::Node;
use quorumfs_api_client::files::ATTACHMENTS;
use quorumfs_api_client::node_search::random_text;
use quorumfs_backup::job::connection;
use quorumfs_backup::job::corruption::Corruption;
use quorumfs_backup::job::local::{LocalJob, Running, Store};
use quorumfs_backup::job::marker::{self, CONSENT, Marker};
use quorumfs_backup::{Destination, Generation, OtherFilesystem, Outcome, Pull, overview};
use quorumfs_local::exit_codes::attention_if;
use quorumfs_local::output::{print_json, printable, printable_path, say, say_aside};
use quorumfs_local::temporary_mount::TemporaryMount;
use quorumfs_proto::name::is_plain;
use quorumfs_runtime::mount_string::MountString;
use serde_json::json;

use super::report::files;
use super::{RunJobArgs, RunOptions};

/// Maximum number of nodes from which one run tries to receive.
const NODES_MAX: usize = 3;

struct Run<'a> {
    store: &'a Store,
    job: LocalJob,
    node: Node,
    contact: BackupContact,
    began_s: i64,
    /// The number of the run in the cluster, from its beginning until it is reported as finished.
    id: Option<u64>,
}

pub fn run(store: &Store, wanted: &RunJobArgs, json: bool) -> anyhow::Result<ExitCode> {
    // Locking would create the directory of an unknown job.
    store.get(&wanted.name)?;
    let _lock = match store.lock(&wanted.name) {
        Err(error) if wanted.if_due && error.is::<Running>() => return Ok(ExitCode::SUCCESS),
        locked => locked?,
    };
    let mut job = store.get(&wanted.name)?;
    let began_s = Timestamp::now().as_second();
    // Even an idle check makes contact, so that it notices new nodes before the old ones are gone.
    let connected = connection::connect(&mut job);
    store.save(&job)?;
    if wanted.if_due && !job.schedule.is_due(began_s, &TimeZone::system()) {
        if let Ok((_, contact)) = &connected {
            announce_corruption(store, &mut job, contact);
        }
        return Ok(ExitCode::SUCCESS);
    }
    let (node, contact) = connected?;
    let mut run = Run {
        store,
        job,
        node,
        contact,
        began_s,
        id: None,
    };
    let options = &wanted.options;
    let command = if options.command.is_empty() {
        &run.job.command
    } else {
        &options.command
    };
    let result = match command.clone().split_first() {
        Some((program, arguments)) => run.use_program(program, arguments).map(|()| ExitCode::SUCCESS),
        None => run.copy(options, json),
    };
    if let Err(error) = &result {
        run.report_failure(error);
    }
    announce_corruption(store, &mut run.job, &run.contact);
    result
}

/// Renews the alarm that the report of a run has replaced, or catches up on a change that the cluster missed.
fn announce_corruption(store: &Store, job: &mut LocalJob, contact: &BackupContact) {
    let corruption = Corruption::of(store, job);
    let is_intact = corruption.generations().is_ok_and(|names| names.is_empty());
    if (!is_intact || contact.job.is_corrupt())
        && let Err(error) = corruption.announce(job)
    {
        say_aside!("cannot tell the cluster which generations are corrupt: {error:#}");
    }
}

impl Run<'_> {
    /// Has the cluster take a snapshot, and returns its name.
    fn begin(&mut self, mounts: bool) -> anyhow::Result<String> {
        let request = BackupBegin {
            // JSON numbers are exact up to 53 bits.
            run: rand::random::<u64>() >> 11,
            contact_secret: self.job.next_contact_secret.clone(),
            mount: mounts,
        };
        let name = &self.job.access.name.clone();
        let begun = connection::change(&mut self.job, &self.node, BeginBackup { name, body: &request })?;
        self.id = Some(request.run);
        self.job.contact_secret = request.contact_secret;
        self.job.next_contact_secret = random_text();
        self.store.save(&self.job)?;
        // The name becomes a mount option.
        begun
            .pending
            .filter(|name| is_plain(name, b"-_."))
            .context("the snapshot of this run was deleted; try again")
    }

    /// Records a backup that has been stored.
    fn finish(&mut self, stored: bool, error: Option<String>) -> anyhow::Result<()> {
        let report = BackupFinish {
            run: self.id,
            stored,
            error,
        };
        connection::finish(&mut self.job, &self.node, &report)
            .context("the backup was made, but the cluster does not know that")?;
        self.id = None;
        self.job.schedule.stored_s = Some(self.began_s);
        self.job.schedule.failed_s = None;
        self.store.save(&self.job)
    }

    fn report_failure(&mut self, error: &anyhow::Error) {
        let report = BackupFinish {
            run: self.id,
            stored: false,
            error: Some(format!("{error:#}")),
        };
        let reported = connection::finish(&mut self.job, &self.node, &report);
        if self.id.is_some() {
            self.job.schedule.failed_s = Some(Timestamp::now().as_second());
        }
        if let Err(error) = self.store.save(&self.job).and(reported) {
            say_aside!("cannot record the failure: {error:#}");
        }
    }

    fn copy(&mut self, options: &RunOptions, json: bool) -> anyhow::Result<ExitCode> {
        let (dir, marker) = marker::find(&self.job)?;
        let has_consent = options.accept_other_filesystem || marker.has_consent;
        if !options.accept_other_filesystem {
            marker.require_same_source(&dir, &self.contact)?;
        }
        let destination = Destination::lock(&dir)?;
        let corruption = Corruption::of(self.store, &self.job);
        let retention = self.job.retention;
        let prune = |contact: &BackupContact| {
            let pruned = destination.remove(&destination.expired(retention)?, &contact.needed_generations)?;
            corruption.forget(&pruned).map(|()| pruned)
        };
        // This only makes space. A failure must not stop the backups, and the second attempt reports it.
        let mut pruned = prune(&self.contact).unwrap_or_default();
        let earlier = snapshots_of(&dir);
        let snapshot = self.begin(false)?;
        // Each run would copy all earlier generations. A second cluster may have an older snapshot with the
        // same name.
        ensure!(
            earlier.contains(&snapshot) || !snapshots_of(&dir).contains(&snapshot),
            "{} is inside the filesystem that it should back up; choose another disk with `quorumfs backup init DIR --job {}`",
            printable_path(&dir),
            self.job.access.name
        );
        let pull = Pull {
            snapshot,
            bytes_per_s: Some(options.limit_rate.unwrap_or(self.job.bytes_per_s)).filter(|rate| *rate > 0),
            accepts_other_filesystem: has_consent,
        };
        let (generation, outcome) = self.receive(&destination, &pull)?;
        corruption.note(&outcome.corrupt_generations)?;
        if has_consent {
            Marker::new(&self.job, &self.contact, false).write(&dir)?;
        }
        let skipped = outcome
            .skipped_paths
            .first()
            .map(|first| format!("skipped {}, such as {first}", files(outcome.skipped)));
        self.finish(true, skipped)?;
        // A restore may have begun during this run.
        match connection::connect(&mut self.job) {
            Ok((_, contact)) => pruned.extend(prune(&contact)?),
            Err(error) => say_aside!("the backup is complete, but the next run has to prune: {error:#}"),
        }
        if json {
            print_json(json!({"generation": generation, "outcome": outcome, "pruned": pruned}));
        } else {
            let [size, received] = [outcome.bytes, outcome.received_bytes].map(ByteSize);
            let changes = outcome.changes.as_ref().map_or(String::new(), |changes| {
                format!(
                    "; {} changed, {} disappeared",
                    changes.changed, changes.disappeared
                )
            });
            say!(
                "{}: {} with {size}{changes}; {received} received",
                printable_path(&generation.path),
                files(outcome.files)
            );
        }
        Ok(attention_if(outcome.skipped > 0))
    }

    /// Receives a generation, and resumes on another node if this one stops responding.
    fn receive(&mut self, destination: &Destination, pull: &Pull) -> anyhow::Result<(Generation, Outcome)> {
        let mut received = destination.receive(&self.node, pull);
        for _ in 1..NODES_MAX {
            let Err(error) = &received else { break };
            match connection::connect(&mut self.job) {
                Ok((node, _)) if node.addresses() != self.node.addresses() => self.node = node,
                _ => break,
            }
            say_aside!("{error:#}; continuing with {}", self.node.addresses().join(","));
            received = destination.receive(&self.node, pull);
        }
        received.map_err(|error| {
            if error.is::<OtherFilesystem>() {
                anyhow::anyhow!("{error:#}; {CONSENT}")
            } else {
                error
            }
        })
    }

    fn use_program(&mut self, program: &str, arguments: &[String]) -> anyhow::Result<()> {
        // The program starts in another directory.
        let path = if program.contains('/') {
            std::path::absolute(program)?
        } else {
            PathBuf::from(program)
        };
        let snapshot = self.begin(true)?;
        // An excluded directory looks empty. The node refuses this request if that is the job's entire
        // directory.
        let exclusions = overview(&self.node, &snapshot)?.settings.exclusions;
        for path in exclusions.into_iter().filter(|path| path != ATTACHMENTS) {
            let path = printable(&percent_decode_str(&path).decode_utf8_lossy());
            say_aside!("./{path} is excluded from snapshots, so its contents are not backed up");
        }
        let access = &self.job.access;
        let mount_string = MountString {
            addresses: self.contact.grpc_addresses.clone(),
            authority: access.certificates.clone(),
            token: access.token.clone(),
        };
        let directory = self.store.directory.join(&access.name);
        let mount = TemporaryMount::new(
            &directory,
            &mount_string.encode(),
            &format!("ro,snapshot={snapshot}"),
        )?;
        let status = Command::new(path)
            .args(arguments)
            .current_dir(&mount.point)
            .env("PWD", &mount.point)
            .env("QUORUMFS_SNAPSHOT", &snapshot)
            .status()
            .with_context(|| format!("cannot run {program}"))?;
        drop(mount);
        ensure!(status.success(), "{program} failed ({status})");
        // Programs take files that vanish for files that a user has deleted.
        (self.node, self.contact) = connection::connect(&mut self.job)?;
        ensure!(
            self.contact.job.pending == Some(snapshot),
            "the snapshot was deleted while {program} was reading it"
        );
        self.finish(false, None)
    }
}

/// Returns the names of the snapshots that contain `dir`, if it is on a mount of a cluster.
fn snapshots_of(dir: &Path) -> Vec<String> {
    let entries = dir.join(".snapshots").read_dir().into_iter().flatten();
    Vec::from_iter(entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()))
}
