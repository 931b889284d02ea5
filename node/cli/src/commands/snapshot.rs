//! `quorumfs snapshot`: manages snapshots and their schedule, locks and settings, and sends and receives
//! backups.

mod omissions;
mod report;
mod s3_metadata;

use std::io::{self, IsTerminal as _};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, bail, ensure};
use clap::builder::BoolishValueParser;
use clap::{Args, Subcommand};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use quorumfs_api::endpoints::{
    ChangeSnapshotSettings, CreateSnapshot, DeleteSnapshot, GetSnapshot, GetSnapshotSettings,
    GetSnapshotSpace, ListSnapshots, LockSnapshot, SetSnapshotSchedule, StreamSnapshot,
};
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::snapshots::{
    CreatedSnapshot, NewSnapshot, NewSnapshotLock, NewSnapshotSettings, ScheduleView, SnapshotsView,
};
use quorumfs_api_client::{Node, has_error_code, present};
use quorumfs_local::exit_codes::attention_if;
use quorumfs_local::output::{print_json, say, say_aside};
use quorumfs_local::progress;
use serde_json::json;

use crate::values::rate;

#[derive(Debug, Subcommand)]
pub enum SnapshotAction {
    /// Create a snapshot and print its name. It is kept until you delete it.
    Create {
        /// Snapshot name; defaults to the current time in the schedule's time zone.
        name: Option<String>,
    },
    /// List all snapshots, oldest first.
    ///
    /// UNIQUE is the space that deleting the snapshot frees. SHARED is deleted or overwritten data that other
    /// snapshots contain too. A protected snapshot is never deleted early to free space.
    List {
        /// Show space, locks and protection even if the output is not a terminal.
        #[arg(short, long)]
        long: bool,
    },
    /// Show the details of a snapshot.
    Show {
        /// Snapshot name.
        name: String,
    },
    /// Show the directories whose deleted or overwritten data a snapshot retains.
    Space {
        /// Snapshot name.
        name: String,
    },
    /// Lock a snapshot, or extend its lock. Nobody can delete it before the lock ends, or shorten the lock.
    Lock(LockArgs),
    /// Show or change the daily locks, the cap on space, and whether mounts may delete automatic snapshots.
    Settings(SettingsChanges),
    /// Delete snapshots. Their space is reclaimed in the background.
    Delete {
        /// Snapshot names.
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Show or change the retention schedule of automatic snapshots.
    Schedule(ScheduleChanges),
    /// Exclude the contents of a directory from future snapshots and backups.
    Exclude {
        /// Directory, from the root of the filesystem.
        path: String,
    },
    /// Include an excluded directory in future snapshots again.
    Include {
        /// Directory, from the root of the filesystem.
        path: String,
    },
    /// List the excluded directories.
    Exclusions,
    /// Permanently remove a file or directory from all snapshots and from the log of changes. The live
    /// filesystem is not changed.
    Purge(PurgeArgs),
    /// Write a full or incremental backup of a snapshot to standard output, as a tar stream.
    Send(SendArgs),
    /// Update a local backup from a `send` stream on standard input.
    ///
    /// Afterwards, DIR/files matches the snapshot. This command does not connect to a cluster.
    Receive {
        /// Backup directory; must be new or empty for the first stream.
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// Delete removed and replaced files immediately, to save space. If the transfer is interrupted,
        /// renamed files may be missing from the backup.
        #[arg(long)]
        remove_first: bool,
    },
    /// Restore the ETags, content types and user metadata of S3 objects whose files were copied from a
    /// backup.
    #[command(name = "restore-s3-metadata")]
    RestoreS3Metadata(S3MetadataArgs),
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("end").required(true))]
pub struct LockArgs {
    /// Snapshot name.
    pub name: String,
    /// Lock it for this many days from now.
    #[arg(long, value_name = "COUNT", group = "end")]
    pub days: Option<u32>,
    /// Lock it until this local time, such as '2027-06-30 18:00'. A date alone means the start of that day.
    #[arg(long, value_name = "TIME", group = "end", value_parser = date)]
    pub until: Option<Timestamp>,
    /// Confirm a lock of more than a year.
    #[arg(long)]
    pub allow_long: bool,
}

/// Changes to the snapshot settings. Omitted settings keep their values.
#[derive(Debug, Args)]
pub struct SettingsChanges {
    /// Lock each daily snapshot for this many days, up to 366; 0 stops locking. Locks cannot be undone, even
    /// when the disks are full.
    #[arg(long, value_name = "COUNT")]
    pub lock_days: Option<u16>,
    /// Limit the space that automatic snapshots retain to this percentage of the capacity.
    #[arg(long, value_name = "PERCENT", value_parser = percent)]
    pub cap: Option<u8>,
    /// Remove the cap.
    #[arg(long, conflicts_with = "cap")]
    pub no_cap: bool,
    /// Whether root on a mount may delete automatic and before-restore snapshots.
    #[arg(long, value_name = "yes|no", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub mounts_may_delete: Option<bool>,
}

/// Changes to the snapshot schedule. Omitted settings keep their values.
#[derive(Debug, Args)]
pub struct ScheduleChanges {
    /// Keep one snapshot per minute for this many minutes.
    #[arg(long, value_name = "COUNT")]
    pub minutes: Option<u16>,
    /// Keep one snapshot per hour for this many hours.
    #[arg(long, value_name = "COUNT")]
    pub hours: Option<u16>,
    /// Keep one snapshot per day for this many days.
    #[arg(long, value_name = "COUNT")]
    pub days: Option<u16>,
    /// Time zone for snapshot names and day boundaries, such as Europe/Berlin. An empty value selects the
    /// present leader's system time zone.
    #[arg(long, value_name = "ZONE")]
    pub time_zone: Option<String>,
    /// Disable automatic snapshots. Existing ones still expire.
    #[arg(long, conflicts_with_all = ["minutes", "hours", "days"])]
    pub off: bool,
}

#[derive(Debug, Args)]
pub struct PurgeArgs {
    /// File or directory, from the root of the filesystem. It may have been deleted.
    pub path: String,
    /// Show what would be purged, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Leave the path in locked snapshots, instead of failing.
    #[arg(long)]
    pub skip_locked: bool,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct SendArgs {
    /// Snapshot name.
    pub name: String,
    /// Send only the changes since this snapshot, which the receiver must have. --to ignores this, and
    /// finds the changes itself.
    #[arg(long, value_name = "BASE")]
    pub since: Option<String>,
    /// Update the backup in this local directory, as `receive` does, instead of writing to standard output.
    #[arg(long, value_name = "DIR")]
    pub to: Option<PathBuf>,
    /// Send only the changed ranges of files, and no data for renamed files. Plain tar cannot unpack such a
    /// stream. --to does this automatically when it can.
    #[arg(long, requires = "since", conflicts_with = "to")]
    pub reuse: bool,
    /// Delete removed and replaced files immediately, to save space. If the transfer is interrupted, renamed
    /// files may be missing from the backup.
    #[arg(long, requires = "to")]
    pub remove_first: bool,
    /// Maximum bytes per second, such as 5MB; 0 for no limit.
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    pub limit_rate: Option<u64>,
    /// Replace the backup even if it was made of another cluster. Files that this cluster lacks are deleted
    /// from it.
    #[arg(long, requires = "to")]
    pub accept_other_filesystem: bool,
}

#[derive(Debug, Args)]
pub struct S3MetadataArgs {
    /// Backup directory.
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// The file or directory that was copied, relative to DIR/files; everything by default.
    #[arg(long, value_name = "PATH")]
    pub only: Option<String>,
    /// The path of the copy, from the root of the filesystem; the original path by default.
    #[arg(long, value_name = "PATH")]
    pub to: Option<String>,
}

/// Runs `action`. The client is created lazily, because `receive` needs no cluster.
pub fn run(
    node: impl Fn() -> anyhow::Result<Node>,
    action: Option<&SnapshotAction>,
    json: bool,
) -> anyhow::Result<ExitCode> {
    match action.unwrap_or(&SnapshotAction::List { long: false }) {
        SnapshotAction::Create { name } => {
            let made = node()?.reply(CreateSnapshot {
                body: &NewSnapshot {
                    name: name.clone(),
                    before_restore: false,
                },
            })?;
            present(&made, json, |made: CreatedSnapshot| {
                for token in made.unfinished_tokens {
                    say_aside!(
                        "the snapshot lacks changes that a mount with the token '{token}' is still committing; take another one later to include them"
                    );
                }
                say!("{}", made.snapshot.name);
            })?;
        }
        SnapshotAction::List { long } => {
            present(&node()?.reply(ListSnapshots)?, json, |all: SnapshotsView| {
                if *long || io::stdout().is_terminal() {
                    report::list(&all.snapshots);
                } else {
                    report::short_list(&all.snapshots);
                }
            })?
        }
        SnapshotAction::Show { name } => {
            present(&node()?.reply(GetSnapshot { name })?, json, report::details)?
        }
        SnapshotAction::Space { name } => {
            present(&node()?.reply(GetSnapshotSpace { name })?, json, report::space)?
        }
        SnapshotAction::Lock(lock) => {
            let until = lock.until.map(|time| time.to_string());
            let body = NewSnapshotLock {
                until,
                days: lock.days,
                allow_long: lock.allow_long,
            };

            let locked = node()?.reply(LockSnapshot {
                name: &lock.name,
                body: &body,
            })?;
            present(&locked, json, report::lock)?;
        }
        SnapshotAction::Settings(changes) => settings(&node()?, changes, json)?,
        SnapshotAction::Delete { names } => {
            let node = node()?;
            names
                .iter()
                .try_for_each(|name| node.call(DeleteSnapshot { name }))?;
        }
        SnapshotAction::Schedule(changes) => schedule(&node()?, changes, json)?,
        SnapshotAction::Exclude { path } => omissions::exclude(&node()?, path, json)?,
        SnapshotAction::Include { path } => omissions::include(&node()?, path, json)?,
        SnapshotAction::Exclusions => omissions::list(&node()?, json)?,
        SnapshotAction::Purge(options) => omissions::purge(&node()?, options, json)?,
        SnapshotAction::Send(options) => return send(&node()?, options),
        SnapshotAction::RestoreS3Metadata(options) => s3_metadata::restore(&node()?, options, json)?,
        SnapshotAction::Receive { dir, remove_first } => {
            ensure!(
                !io::stdin().is_terminal(),
                "pipe the output of `quorumfs snapshot send` into this command"
            );
            quorumfs_backup::receive(io::stdin().lock(), dir, removal(*remove_first))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn settings(node: &Node, changes: &SettingsChanges, json: bool) -> anyhow::Result<()> {
    let body = NewSnapshotSettings {
        lock_days: changes.lock_days,
        cap_percent: (changes.cap.is_some() || changes.no_cap).then_some(changes.cap),
        mounts_may_delete: changes.mounts_may_delete,
    };
    if body != NewSnapshotSettings::default() {
        node.call(ChangeSnapshotSettings { body: &body })?;
    }
    present(&node.reply(GetSnapshotSettings)?, json, report::settings)
}

fn schedule(node: &Node, changes: &ScheduleChanges, json: bool) -> anyhow::Result<()> {
    let before = node.call(ListSnapshots)?.schedule;
    let count = |new: Option<u16>, old| if changes.off { 0 } else { new.unwrap_or(old) };
    let now = ScheduleView {
        minutes: count(changes.minutes, before.minutes),
        hours: count(changes.hours, before.hours),
        days: count(changes.days, before.days),
        time_zone: changes
            .time_zone
            .clone()
            .or(before.time_zone.clone())
            .filter(|zone| !zone.is_empty()),
    };
    // Always send `--off`: a cluster with no schedule yet looks the same, but is about to get the default
    // schedule.
    if now != before || changes.off {
        node.call(SetSnapshotSchedule { body: &now })?;
    }
    let minutes = now.minutes;
    let hours = now.hours;
    let days = now.days;
    if json {
        print_json(json!(now));
    } else if [minutes, hours, days] == [0; 3] {
        say!("Automatic snapshots are disabled.");
    } else {
        let zone = now.time_zone.as_deref();
        say!(
            "One snapshot is kept for each of the last {minutes} minutes, {hours} hours and {days} days, if anything changed."
        );
        say!("Time zone: {}", zone.unwrap_or("the leader's system time zone"));
    }
    Ok(())
}

fn removal(is_first: bool) -> quorumfs_backup::Removal {
    if is_first {
        quorumfs_backup::Removal::First
    } else {
        quorumfs_backup::Removal::Last
    }
}

fn send(node: &Node, options: &SendArgs) -> anyhow::Result<ExitCode> {
    if let Some(dir) = &options.to {
        let pull = quorumfs_backup::Pull {
            snapshot: options.name.clone(),
            bytes_per_s: options.limit_rate,
            accepts_other_filesystem: options.accept_other_filesystem,
        };
        let outcome = quorumfs_backup::pull_into(node, &pull, dir, removal(options.remove_first))?;
        return Ok(attention_if(outcome.skipped > 0));
    }
    stream(node, options).map(|()| ExitCode::SUCCESS)
}

/// Writes the tar stream to standard output.
fn stream(node: &Node, options: &SendArgs) -> anyhow::Result<()> {
    ensure!(
        !io::stdout().is_terminal(),
        "refusing to write a tar stream to a terminal; use --to DIR, or pipe it into `quorumfs snapshot receive`"
    );
    let since = options.since.as_deref();
    if let Some(since) = since
        && node
            .send(GetSnapshot { name: since })
            .is_err_and(|error| has_error_code(&error, ErrorCode::NoSnapshot))
    {
        bail!(
            "the base snapshot '{since}' does not exist; use --to, or send a full backup to a new directory"
        );
    }
    let name = &options.name;
    let response = node.send_with(StreamSnapshot { name, since }, |request| {
        if options.reuse {
            request.header("accept", "application/x-tar; format=2")
        } else {
            request
        }
    })?;
    let mut stream =
        progress::of_bytes(None).wrap_read(quorumfs_backup::Meter::new(options.limit_rate).wrap(response));
    // Convert the error to text: `main` treats a broken pipe as success, but here it means that the backup
    // failed.
    io::copy(&mut stream, &mut io::stdout().lock())
        .map(drop)
        .map_err(|error| anyhow::Error::msg(error.to_string()))
        .context("the stream is incomplete")
}

fn date(text: &str) -> Result<Timestamp, &'static str> {
    let local = || {
        text.parse::<DateTime>()
            .ok()?
            .to_zoned_datetime(TimeZone::system())
            .ok()
    };
    let time = text.parse().ok().or_else(|| Some(local()?.timestamp()));
    time.ok_or("expected a date such as 2027-06-30 or '2027-06-30 18:00'; for a duration, use --days")
}

fn percent(text: &str) -> Result<u8, &'static str> {
    match text.trim_end_matches('%').parse() {
        Ok(percent @ 1..=100) => Ok(percent),
        _ => Err("expected a whole percentage from 1 to 100; --no-cap removes the cap"),
    }
}
