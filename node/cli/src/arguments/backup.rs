//! The arguments of `quorumfs backup`.

use std::path::PathBuf;

use bytesize::ByteSize;
use clap::{Args, Subcommand, value_parser};
use jiff::civil::Time;
use quorumfs_api::backups::{NAME_RULE, is_job_name};

use super::durations::whole_seconds;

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
    Verify(GenerationArgs),
    /// Copy a generation into a cluster, with its quotas, settings and S3 metadata, or into a local
    /// directory.
    ///
    /// Restoring into a cluster needs root, the package quorumfs-mount and an administrator's credential.
    /// Nothing is deleted, and an interrupted restore can be repeated.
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
pub struct InitJobArgs {
    /// Directory for the generations. It is created if its parent exists.
    #[arg(required_unless_present_any = ["command", "job"], conflicts_with = "command")]
    pub dir: Option<PathBuf>,
    /// Change a job that this machine already has, instead of reading an invitation.
    #[arg(long, value_name = "NAME", value_parser = job_name)]
    pub job: Option<String>,
    /// Number of generations to keep; 30 for a new job.
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u32).range(1..), conflicts_with = "command")]
    pub keep: Option<u32>,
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
    #[command(flatten)]
    pub source: GenerationArgs,
    /// Copy only the files, to this local path. No cluster is needed.
    pub target: Option<PathBuf>,
    /// Restore only this file or directory, given from the top of the backup.
    #[arg(long, value_name = "PATH")]
    pub only: Option<String>,
    /// Restore to this path in the cluster instead of the original one.
    #[arg(long, value_name = "PATH", conflicts_with = "target")]
    pub to: Option<String>,
    /// Replace existing files that differ, the modes of directories, and the cluster's present settings.
    #[arg(long)]
    pub overwrite: bool,
}

fn job_name(text: &str) -> Result<String, &'static str> {
    is_job_name(text).then(|| text.to_string()).ok_or(NAME_RULE)
}

fn time_of_day(text: &str) -> Result<Time, &'static str> {
    Time::strptime("%H:%M", text).map_err(|_| "expected a time of day such as 02:00")
}

pub(super) fn rate(text: &str) -> Result<u64, &'static str> {
    match text.trim_end_matches("/s").parse() {
        // A rate such as 0.5 must not be rounded down to "no limit".
        Ok(ByteSize(bytes)) if bytes > 0 || text == "0" => Ok(bytes),
        _ => Err("expected bytes per second, such as 500KB or 5MiB, or 0 for no limit"),
    }
}
