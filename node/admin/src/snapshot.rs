//! `quorumfs snapshot`: manages snapshots and their schedule, and sends and receives backups.

use std::io::{self, IsTerminal as _};
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::arguments::{ScheduleChanges, SendArgs, SnapshotAction};
use crate::node::{Node, encoded, has_error_code};
use crate::output::{complain, say};
use crate::{backup, local_time, omissions, progress};

/// A snapshot, as in `GET /snapshots`.
#[derive(Deserialize)]
pub struct ListedSnapshot {
    pub name: String,
    pub time: String,
    kind: String,
}

#[derive(Clone, PartialEq, Eq, Deserialize, Serialize)]
struct Schedule {
    minutes: u16,
    hours: u16,
    days: u16,
    time_zone: Option<String>,
}

/// The response of `GET /snapshots`.
#[derive(Deserialize)]
struct All {
    snapshots: Vec<ListedSnapshot>,
    schedule: Schedule,
}

fn url_of(name: &str) -> String {
    format!("/snapshots/{}", encoded(name).replace('/', "%2F"))
}

/// Runs `action`. The client is created lazily, because `receive` needs no cluster.
pub fn run(
    node: impl Fn() -> anyhow::Result<Node>,
    action: Option<&SnapshotAction>,
    json: bool,
) -> anyhow::Result<()> {
    match action.unwrap_or(&SnapshotAction::List) {
        SnapshotAction::Create { name } => {
            let made: Value = node()?
                .send_json(&Method::POST, "/snapshots", Some(&json!({"name": name})))?
                .json()?;
            if json {
                say!("{made}");
            } else {
                say!("{}", ListedSnapshot::deserialize(made)?.name);
            }
        }
        SnapshotAction::List if json => say!("{}", node()?.get::<Value>("/snapshots")?),
        SnapshotAction::List => {
            let all: All = node()?.get("/snapshots")?;
            say!("{:<19}  {:<14}  NAME", "CREATED", "KIND");
            for ListedSnapshot { name, time, kind } in all.snapshots {
                say!("{}  {kind:<14}  {name}", local_time::shown(&time));
            }
        }
        SnapshotAction::Show { name } if json => say!("{}", node()?.get::<Value>(&url_of(name))?),
        SnapshotAction::Show { name } => {
            let ListedSnapshot { name, time, kind } = node()?.get(&url_of(name))?;
            let stays = match kind.as_str() {
                "manual" => "until it is deleted",
                "automatic" => "according to the schedule, or until its space is needed",
                _ => "for a week, or until its space is needed",
            };
            say!(
                "name:    {name}\ncreated: {} ({kind})\nkept:    {stays}",
                local_time::shown(&time)
            );
            say!("files:   .snapshots/{name}/ in every directory");
        }
        SnapshotAction::Delete { names } => {
            let node = node()?;
            names
                .iter()
                .try_for_each(|name| node.send(&Method::DELETE, &url_of(name)).map(drop))?;
        }
        SnapshotAction::Schedule(changes) => schedule(&node()?, changes, json)?,
        SnapshotAction::Exclude { path } => omissions::exclude(&node()?, path, json)?,
        SnapshotAction::Include { path } => omissions::include(&node()?, path, json)?,
        SnapshotAction::Exclusions => omissions::list(&node()?, json)?,
        SnapshotAction::Purge(options) => omissions::purge(&node()?, options, json)?,
        SnapshotAction::Send(options) => send(&node()?, &options.name, options)?,
        SnapshotAction::Receive { dir, remove_first } => {
            ensure!(
                !io::stdin().is_terminal(),
                "pipe the output of `quorumfs snapshot send` into this command"
            );
            backup::receive(io::stdin().lock(), dir, removal(*remove_first))?;
        }
    }
    Ok(())
}

fn schedule(node: &Node, changes: &ScheduleChanges, json: bool) -> anyhow::Result<()> {
    let before = node.get::<All>("/snapshots")?.schedule;
    let count = |new: Option<u16>, old| if changes.off { 0 } else { new.unwrap_or(old) };
    let now = Schedule {
        minutes: count(changes.minutes, before.minutes),
        hours: count(changes.hours, before.hours),
        days: count(changes.days, before.days),
        time_zone: changes
            .time_zone
            .clone()
            .or(before.time_zone.clone())
            .filter(|zone| !zone.is_empty()),
    };
    // Always send `--off`: a cluster with no schedule yet looks the same, but is about to get the default schedule.
    if now != before || changes.off {
        node.send_json(&Method::PUT, "/snapshot-schedule", Some(&json!(now)))?;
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

fn send(node: &Node, name: &str, options: &SendArgs) -> anyhow::Result<()> {
    let (to, removal) = (options.to.as_deref(), removal(options.remove_first));
    let (mut since, mut reuses) = (options.since.clone(), options.reuse);
    match to {
        Some(dir) => {
            if let Some(earlier) =
                backup::interrupted(dir)?.filter(|earlier| earlier != name && since.is_none())
            {
                send(node, &earlier, options).with_context(|| format!("cannot complete the backup of '{earlier}'; if that snapshot was deleted, start over in a new directory"))?;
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
            .get::<Value>(&url_of(since))
            .is_err_and(|error| has_error_code(&error, "no_snapshot"))
    {
        bail!(
            "the base snapshot '{since}' does not exist; send a full backup, without --since, to a new directory"
        );
    }
    let query = since
        .map(|since| format!("?since={}", encoded(since)))
        .unwrap_or_default();
    let url = format!("{}/stream{query}", url_of(name));
    match transfer(node, &url, to, reuses, removal) {
        Err(error) if reuses && error.is::<backup::Unusable>() => {
            complain!(
                "the backup cannot use its earlier version of a file ({}); resending the changed files in full",
                error.root_cause()
            );
            transfer(node, &url, to, false, removal)
        }
        sent => sent,
    }
}

fn transfer(
    node: &Node,
    url: &str,
    to: Option<&Path>,
    reuses: bool,
    removal: backup::Removal,
) -> anyhow::Result<()> {
    // An older node ignores this header and sends complete files.
    let response = node.send_with(&Method::GET, url, |request| {
        if reuses {
            request.header("accept", "application/x-tar; format=2")
        } else {
            request
        }
    })?;
    let bar = progress::of_bytes(None);
    let mut stream = bar.wrap_read(response);
    let sent = match to {
        Some(dir) => backup::receive(stream, dir, removal),
        // Convert the error to text: `main` treats a broken pipe as success, but here it means that the backup failed.
        None => io::copy(&mut stream, &mut io::stdout().lock())
            .map(drop)
            .map_err(|error| anyhow::Error::msg(error.to_string()))
            .context("the stream is incomplete"),
    };
    bar.finish_and_clear();
    sent
}
