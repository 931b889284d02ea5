//! `quorumfs snapshot`: manages snapshots and their schedule, locks and settings, and sends and receives
//! backups.

mod report;
mod s3_metadata;

use std::io::{self, IsTerminal as _};
use std::process::ExitCode;

use anyhow::{Context as _, bail, ensure};
use quorumfs_api::snapshots::{
    CreatedSnapshot, NewSnapshot, NewSnapshotLock, NewSnapshotSettings, ScheduleView, SnapshotsView,
};
use reqwest::Method;
use serde_json::json;

use crate::arguments::{ScheduleChanges, SendArgs, SettingsChanges, SnapshotAction};
use crate::backup::url_of;
use crate::node::{Node, encoded, has_error_code, json_of, present};
use crate::output::{complain, say};
use crate::{ATTENTION, backup, omissions, progress};

/// Runs `action`. The client is created lazily, because `receive` needs no cluster.
pub fn run(
    node: impl Fn() -> anyhow::Result<Node>,
    action: Option<&SnapshotAction>,
    json: bool,
) -> anyhow::Result<ExitCode> {
    match action.unwrap_or(&SnapshotAction::List { long: false }) {
        SnapshotAction::Create { name } => {
            let made = node()?.post("/snapshots", &NewSnapshot { name: name.clone() })?;
            present(&made, json, |made: CreatedSnapshot| {
                for token in made.unfinished_tokens {
                    complain!(
                        "the snapshot lacks changes that a mount with the token '{token}' is still committing; take another one later to include them"
                    );
                }
                say!("{}", made.snapshot.name);
            })?;
        }
        SnapshotAction::List { long } => {
            present(&node()?.json("/snapshots")?, json, |all: SnapshotsView| {
                if *long || io::stdout().is_terminal() {
                    report::list(&all.snapshots);
                } else {
                    report::short_list(&all.snapshots);
                }
            })?
        }
        SnapshotAction::Show { name } => present(&node()?.json(&url_of(name))?, json, report::details)?,
        SnapshotAction::Space { name } => {
            present(&node()?.json(&(url_of(name) + "/space"))?, json, report::space)?
        }
        SnapshotAction::Lock(lock) => {
            let until = lock.until.map(|time| time.to_string());
            let body = NewSnapshotLock {
                until,
                days: lock.days,
                allow_long: lock.allow_long,
            };
            let url = format!("{}/lock", url_of(&lock.name));
            let locked = node()?.put(&url, &body)?;
            present(&json_of(locked)?, json, report::lock)?;
        }
        SnapshotAction::Settings(changes) => settings(&node()?, changes, json)?,
        SnapshotAction::Delete { names } => {
            let node = node()?;
            names.iter().try_for_each(|name| node.delete(&url_of(name)))?;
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
            backup::receive(io::stdin().lock(), dir, removal(*remove_first))?;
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
        node.put("/snapshot-settings", &body)?;
    }
    present(&node.json("/snapshot-settings")?, json, report::settings)
}

fn schedule(node: &Node, changes: &ScheduleChanges, json: bool) -> anyhow::Result<()> {
    let before = node.get::<SnapshotsView>("/snapshots")?.schedule;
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
        node.put("/snapshot-schedule", &now)?;
    }
    let (minutes, hours, days) = (now.minutes, now.hours, now.days);
    if json {
        say!("{}", json!(now));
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

fn removal(is_first: bool) -> backup::Removal {
    if is_first {
        backup::Removal::First
    } else {
        backup::Removal::Last
    }
}

fn send(node: &Node, options: &SendArgs) -> anyhow::Result<ExitCode> {
    if let (Some(dir), None) = (&options.to, &options.since) {
        let pull = backup::Pull {
            snapshot: options.name.clone(),
            bytes_per_s: options.limit_rate,
            accepts_other_filesystem: options.accept_other_filesystem,
        };
        match backup::pull_into(node, &pull, dir, removal(options.remove_first)) {
            // A node of an earlier release can only stream.
            Err(error) if has_error_code(&error, "no_such_endpoint") => {}
            pulled if pulled.as_ref().is_ok_and(|outcome| outcome.skipped > 0) => return Ok(ATTENTION.into()),
            pulled => return pulled.map(|_| ExitCode::SUCCESS),
        }
    }
    stream(node, &options.name, options).map(|()| ExitCode::SUCCESS)
}

fn stream(node: &Node, name: &str, options: &SendArgs) -> anyhow::Result<()> {
    let (to, removal) = (options.to.as_deref(), removal(options.remove_first));
    let (mut since, mut reuses) = (options.since.clone(), options.reuse);
    match to {
        Some(dir) => {
            if let Some(earlier) =
                backup::interrupted(dir)?.filter(|earlier| earlier != name && since.is_none())
            {
                stream(node, &earlier, options).with_context(|| format!("cannot complete the backup of '{earlier}'; if that snapshot was deleted, start over in a new directory"))?;
            }
            since = since.or(backup::last_received(dir)?);
            reuses = removal == backup::Removal::Last && backup::interrupted(dir)?.is_none();
        }
        None => ensure!(
            !io::stdout().is_terminal(),
            "refusing to write a tar stream to a terminal; use --to DIR, or pipe it into `quorumfs snapshot receive`"
        ),
    }
    if let Some(since) = &since
        && node
            .json(&url_of(since))
            .is_err_and(|error| has_error_code(&error, "no_snapshot"))
    {
        bail!(
            "the base snapshot '{since}' does not exist; use --to without --since, or send a full backup to a new directory"
        );
    }
    let query = since
        .map(|since| format!("?since={}", encoded(since)))
        .unwrap_or_default();
    let url = format!("{}/stream{query}", url_of(name));
    let transfer = |reuses: bool| {
        // An older node ignores this header and sends complete files.
        let response = node.send_with(&Method::GET, &url, |request| {
            if reuses {
                request.header("accept", "application/x-tar; format=2")
            } else {
                request
            }
        })?;
        let mut stream =
            progress::of_bytes(None).wrap_read(backup::Meter::new(options.limit_rate).wrap(response));
        match to {
            Some(dir) => backup::receive(stream, dir, removal),
            // Convert the error to text: `main` treats a broken pipe as success, but here it means that the
            // backup failed.
            None => io::copy(&mut stream, &mut io::stdout().lock())
                .map(drop)
                .map_err(|error| anyhow::Error::msg(error.to_string()))
                .context("the stream is incomplete"),
        }
    };
    match transfer(reuses) {
        Err(error) if reuses && error.is::<backup::Unusable>() => {
            complain!(
                "the backup cannot use its earlier version of a file ({}); resending the changed files in full",
                error.root_cause()
            );
            transfer(false)
        }
        sent => sent,
    }
}
