//! `quorumfs backup`: backup jobs, which a backup machine pulls on a schedule and of which the cluster keeps
//! track.
//!
//! `add` creates the job in the cluster and prints an invitation, and `init` stores that on the backup
//! machine ([`quorumfs_backup::job`]). Each `run` has the cluster take a snapshot, lets [`quorumfs_backup`]
//! or another program copy it, and reports the result.
//!
//! Invariant: the cluster chooses neither a local path nor a command.

mod init;
mod prune;
mod report;
mod restore;
mod run;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand, value_parser};
use jiff::civil::Time;
use quorumfs_api::backups::{BackupJobRequest, NAME_RULE, NewBackupJob, is_job_name};
use quorumfs_api::endpoints::{AddBackupJob, GetBackupJob, RemoveBackupJob};
use quorumfs_api_client::{Connection, Node};
use quorumfs_backup::Retention;
use quorumfs_backup::job::connection::knows_cluster;
use quorumfs_backup::job::invitation::JobInvitation;
use quorumfs_backup::job::local::Store;
use quorumfs_backup::job::{schedule, timer};
use quorumfs_local::output::{print_json, say, say_aside};
use serde_json::json;

pub use self::report::status_line;
use crate::values::{rate, whole_seconds};

#[derive(Debug, Args)]
pub struct BackupArgs {
    /// Where the backup machine keeps its jobs' credentials. Defaults to /var/lib/quorumfs-backup for root,
    /// and otherwise to ~/.local/state/quorumfs-backup.
    #[arg(long, global = true, env = "QUORUMFS_BACKUP_STATE", value_name = "DIR")]
    pub state: Option<PathBuf>,
    #[command(subcommand)]
    pub action: Option<BackupAction>,
}

#[derive(Debug, Subcommand)]
pub enum BackupAction {
    /// On a node: add a backup job, and print its invitation.
    Add(AddJobArgs),
    /// On the backup machine: set up a job with the invitation from standard input, and schedule it.
    ///
    /// Repeat it for each disk that takes turns with the first. A directory that `snapshot send --to` has
    /// filled becomes the first generation. The job keeps a --node that works, such as the end of a tunnel.
    Init(InitJobArgs),
    /// On the backup machine: make a backup now. Exits with 1 if files were skipped.
    Run(RunJobArgs),
    /// List the jobs (the default), or the generations of one backup. Exits with 1 if a job is overdue.
    List {
        /// A job on this machine, or a backup directory.
        #[arg(value_name = "NAME|DIR")]
        backup: Option<PathBuf>,
    },
    /// Read a generation, and compare it with its checksums. Exits with 1 if files are corrupt.
    Verify {
        #[command(flatten)]
        source: GenerationArgs,
        /// If this generation is intact, end the cluster's alarm about the job's corrupt ones, and keep them.
        #[arg(long)]
        acknowledge: bool,
    },
    /// On the backup machine: delete generations now, to make space. The job's settings stay as they are.
    ///
    /// Without options, it deletes those that the job does not keep. The newest generation and the newest
    /// complete one always stay.
    Prune(PruneArgs),
    /// Copy a generation into a cluster, with its quotas, settings and S3 metadata, or into a local
    /// directory.
    ///
    /// Restoring into a cluster needs root, the package quorumfs-mount and an administrator's credential.
    /// It takes a snapshot first. An interrupted restore can be repeated. Exits with 1 if a file has failed,
    /// is in use, or differs and was kept.
    Restore(RestoreBackupArgs),
    /// Remove a job: on a node, with its token and snapshots; on the backup machine, with its timer. The
    /// generations stay.
    Remove {
        /// The job's name.
        #[arg(value_parser = job_name)]
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct AddJobArgs {
    /// A name for the job, such as that of the backup machine.
    #[arg(value_parser = job_name)]
    pub name: String,
    /// Time between backups, such as 6h or 7d. The cluster raises an alarm after twice this time without a
    /// success.
    #[arg(long, default_value = "1d", value_name = "TIME", value_parser = whole_seconds)]
    pub every: u32,
    /// Back up only this directory, given from the root of the filesystem.
    #[arg(long, value_name = "PATH")]
    pub directory: Option<String>,
    /// Let the job mount that directory for a program such as restic. As with a mount token, files are then
    /// copied instead of moved across its boundary.
    #[arg(long, requires = "directory")]
    pub allow_mount: bool,
}

#[derive(Debug, Args)]
#[command(mut_arg("command", |command| command.conflicts_with("KeepArgs")))]
pub struct InitJobArgs {
    /// Directory for the generations. It is created if its parent exists.
    #[arg(required_unless_present_any = ["command", "job"], conflicts_with = "command")]
    pub dir: Option<PathBuf>,
    /// Change a job that this machine already has, instead of reading an invitation.
    #[arg(long, value_name = "NAME", value_parser = job_name)]
    pub job: Option<String>,
    #[command(flatten)]
    pub keep: KeepArgs,
    /// Let an existing job write to the disk of the operating system.
    #[arg(long)]
    pub accept_system_disk: bool,
    /// Local time at which a daily backup is due; 02:00 for a new job. Other intervals are counted from this
    /// time.
    #[arg(long, value_name = "HH:MM", value_parser = time_of_day)]
    pub at: Option<Time>,
    /// Enable no timer, and print no cron line.
    #[arg(long)]
    pub no_timer: bool,
    #[command(flatten)]
    pub options: RunOptions,
}

#[derive(Debug, Args)]
pub struct KeepArgs {
    /// Keep this many of the newest generations, and only the weekly and monthly ones that are given with it.
    /// By default, a new job keeps 30, plus 8 weekly and 12 monthly ones.
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u32).range(1..))]
    pub keep: Option<u32>,
    /// Also keep the first generation of this many weeks.
    #[arg(long, value_name = "COUNT")]
    pub keep_weekly: Option<u32>,
    /// Also keep the first generation of this many months.
    #[arg(long, value_name = "COUNT")]
    pub keep_monthly: Option<u32>,
}

impl KeepArgs {
    fn applied_to(&self, known: Retention) -> Retention {
        let base = self.keep.map_or(known, Retention::newest);
        Retention {
            keep: base.keep,
            keep_weekly: self.keep_weekly.unwrap_or(base.keep_weekly),
            keep_monthly: self.keep_monthly.unwrap_or(base.keep_monthly),
        }
    }
}

#[derive(Debug, Args)]
pub struct PruneArgs {
    /// The job's name.
    #[arg(value_parser = job_name)]
    pub name: String,
    #[command(flatten)]
    pub keep: KeepArgs,
    /// Delete only this generation. May be repeated.
    #[arg(long, value_name = "NAME", conflicts_with = "KeepArgs")]
    pub generation: Vec<String>,
    /// Show what would be deleted, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub struct RunJobArgs {
    /// The job's name.
    #[arg(value_parser = job_name)]
    pub name: String,
    /// Do nothing unless a backup is due and none is running. The timer uses this.
    #[arg(long)]
    pub if_due: bool,
    #[command(flatten)]
    pub options: RunOptions,
}

/// The options that `init` stores, and that `run` overrides.
#[derive(Debug, Args)]
pub struct RunOptions {
    /// Maximum bytes per second, such as 5MB; 0 for no limit.
    #[arg(long, value_name = "SIZE", value_parser = rate, conflicts_with = "command")]
    pub limit_rate: Option<u64>,
    /// Continue a backup that was made of another cluster or directory. Its generations are then pruned as
    /// new ones arrive.
    #[arg(long)]
    pub accept_other_filesystem: bool,
    /// A program that makes the backup instead, such as `restic backup .`. Its working directory is a mount
    /// of the snapshot, always at the same path.
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

#[derive(Debug, Args)]
pub struct GenerationArgs {
    /// A job on this machine, or a backup directory.
    #[arg(value_name = "NAME|DIR")]
    pub backup: PathBuf,
    /// A generation that `backup list` shows; defaults to the newest.
    #[arg(long, value_name = "NAME")]
    pub generation: Option<String>,
}

#[derive(Debug, Args)]
pub struct RestoreBackupArgs {
    /// A job on this machine, or a backup directory.
    #[arg(value_name = "NAME|DIR", required_unless_present = "abandon")]
    pub backup: Option<PathBuf>,
    /// Copy only the files, to this local path. No cluster is needed.
    pub target: Option<PathBuf>,
    /// A generation that `backup list` shows. Defaults to that of an unfinished restore with these options,
    /// and otherwise to the newest in which the selected part is not half restored.
    #[arg(long, value_name = "NAME")]
    pub generation: Option<String>,
    /// Restore only this file or directory, given from the top of the backup.
    #[arg(long, value_name = "PATH")]
    pub only: Option<String>,
    /// Restore to this path in the cluster instead of the original one.
    #[arg(long, value_name = "PATH", conflicts_with = "target")]
    pub to: Option<String>,
    /// Replace existing files that differ, and the permissions of directories. Their quotas and other
    /// settings stay.
    #[arg(long)]
    pub overwrite: bool,
    /// Add no users and groups, and restore the files even if their IDs mean other people in the cluster.
    #[arg(long)]
    pub without_users: bool,
    /// Also delete what the generation lacks, except what the backup has omitted. Works only in a cluster,
    /// where a snapshot keeps the deleted files.
    #[arg(long)]
    pub delete: bool,
    /// List what would be added, replaced and deleted, without changing anything.
    #[arg(long)]
    pub dry_run: bool,
    /// Give up the unfinished restores with this --only and --to, or else all of them. No file is changed.
    #[arg(long, conflicts_with_all = ["target", "dry_run"])]
    pub abandon: bool,
}

pub fn run(connection: &Connection, wanted: &BackupArgs, json: bool) -> anyhow::Result<ExitCode> {
    let store = &Store::new(wanted.state.as_deref())?;
    match wanted
        .action
        .as_ref()
        .unwrap_or(&BackupAction::List { backup: None })
    {
        BackupAction::Add(job) => add(&Node::of(connection)?, job, json)?,
        BackupAction::Init(job) => init::run(store, job, &connection.node, json)?,
        BackupAction::Run(job) => return run::run(store, job, json),
        BackupAction::List { backup: None } => return report::jobs(connection, store, json),
        BackupAction::List { backup: Some(backup) } => report::generations(store, backup, json)?,
        BackupAction::Verify { source, acknowledge } => {
            return report::verify(store, source, *acknowledge, json);
        }
        BackupAction::Prune(wanted) => return prune::run(store, wanted, json),
        BackupAction::Restore(options) => return restore::run(connection, store, options, json),
        BackupAction::Remove { name } => remove(connection, store, name)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn add(node: &Node, wanted: &AddJobArgs, json: bool) -> anyhow::Result<()> {
    let request = BackupJobRequest {
        name: wanted.name.clone(),
        interval_s: wanted.every,
        directory: wanted.directory.clone().unwrap_or_default(),
        allow_mount: wanted.allow_mount,
    };
    let NewBackupJob { token, contact } = node.call(AddBackupJob { body: &request })?;
    let invitation = JobInvitation {
        name: request.name,
        token,
        addresses: contact.http_addresses,
        certificates: contact.certificates,
    };
    if wanted.every < schedule::CHECK_INTERVAL_S {
        say_aside!(
            "the timer starts a backup at most every 15 minutes, so this job needs a schedule of your own"
        );
    }
    if json {
        print_json(json!({"invitation": invitation.encode()?, "job": contact.job}));
    } else {
        say_aside!(
            "on the backup machine, run `quorumfs backup init DIR` and paste this invitation. Keep it secret: it can read the files."
        );
        say!("{}", invitation.encode()?);
    }
    Ok(())
}

fn remove(connection: &Connection, store: &Store, name: &str) -> anyhow::Result<()> {
    // A job whose file is corrupt is removed from this machine only.
    let Some(local) = store.find(name).transpose() else {
        return Node::of(connection)?.call(RemoveBackupJob { name });
    };
    // This machine may be a node of a second cluster, which has its own job of this name.
    let is_source = |node: &Node| {
        node.call(GetBackupJob { name, mount: None }).is_ok_and(|found| {
            local
                .as_ref()
                .is_ok_and(|local| found.filesystem == local.filesystem)
        })
    };
    let source = knows_cluster(connection)
        .then(|| Node::of(connection))
        .transpose()?
        .filter(is_source);
    timer::disable(store, name)?;
    let _lock = store.lock(name)?;
    if let Some(node) = &source {
        node.call(RemoveBackupJob { name })?;
    }
    store.remove(name)?;
    if source.is_none() {
        say_aside!(
            "the job was removed from this machine; unless that is done, also run `quorumfs backup remove {name}` on a node"
        );
    }
    Ok(())
}

fn job_name(text: &str) -> Result<String, &'static str> {
    is_job_name(text).then(|| text.to_string()).ok_or(NAME_RULE)
}

fn time_of_day(text: &str) -> Result<Time, &'static str> {
    Time::strptime("%H:%M", text).map_err(|_| "expected a time of day such as 02:00")
}
