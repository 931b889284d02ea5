//! `quorumfs snapshot exclude`, `include`, `exclusions` and `purge`.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use quorumfs_api::endpoints::{AddExclusion, GetPurgeProgress, ListExclusions, PurgePath, RemoveExclusion};
use quorumfs_api::snapshots::{ExclusionsView, PurgeProgress, PurgeRequest, Purged};
use quorumfs_api_client::files::exclusion_of;
use quorumfs_api_client::{Node, present};
use quorumfs_local::local_time;
use quorumfs_local::output::Column::Left;
use quorumfs_local::output::{confirm, print, printable, say, say_aside, table};
use quorumfs_local::progress::poll;

use super::PurgeArgs;
use crate::commands::status::Status;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The number of polls after which the command explains why it waits.
const SILENT_POLLS: u32 = 20;

/// What the cluster does in the background after a change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    Exclusion,

    Purge,
}

impl Work {
    fn description(self) -> &'static str {
        match self {
            Work::Exclusion => "applying the exclusion to existing files",
            Work::Purge => "freeing the purged data",
        }
    }

    fn progress(self, node: &Node) -> anyhow::Result<PurgeProgress> {
        match self {
            Work::Exclusion => Ok(PurgeProgress {
                in_progress: node.call(ListExclusions)?.in_progress,
                obstacle: None,
            }),
            Work::Purge => node.call(GetPurgeProgress),
        }
    }
}

pub fn list(node: &Node, json: bool) -> anyhow::Result<()> {
    present(&node.reply(ListExclusions)?, json, |all: ExclusionsView| {
        let rows = all.exclusions.iter().map(|exclusion| {
            [
                local_time::shown(&exclusion.since),
                format!("/{}", printable(&exclusion.path)),
            ]
        });
        print(&table(2, [Left("EXCLUDED", 19), Left("DIRECTORY", 0)], rows));
    })
}

pub fn exclude(node: &Node, path: &str, json: bool) -> anyhow::Result<()> {
    node.call(AddExclusion {
        path: path.as_bytes(),
    })?;
    wait(node, Work::Exclusion)?;
    if json {
        return list(node, json);
    }
    say!(
        "The contents of /{} are excluded from future snapshots and backups.",
        printable(path.trim_matches('/'))
    );
    say!("Existing snapshots keep them; `quorumfs snapshot purge` removes them there too.");
    Ok(())
}

pub fn include(node: &Node, path: &str, json: bool) -> anyhow::Result<()> {
    node.call(RemoveExclusion {
        path: path.as_bytes(),
    })?;
    if json {
        return list(node, json);
    }
    let path = path.trim_matches('/');
    match exclusion_of(node, path)? {
        Some(above) => say!(
            "/{} is still excluded as part of /{}.",
            printable(path),
            printable(&above)
        ),
        None => say!("/{} is included in future snapshots.", printable(path)),
    }
    Ok(())
}

pub fn purge(node: &Node, options: &PurgeArgs, json: bool) -> anyhow::Result<()> {
    let request = |dry_run| {
        let body = PurgeRequest {
            dry_run,
            skip_locked: options.skip_locked,
        };
        node.reply(PurgePath {
            path: options.path.as_bytes(),
            body: &body,
        })
    };
    let mut result = request(true)?;
    if !options.dry_run {
        let preview = result.decode()?;
        ensure!(
            preview.locked.is_empty() || options.skip_locked,
            "nothing was purged, because the path is locked in {}; wait until the locks end, or use --skip-locked",
            snapshots(&preview.locked)
        );
        if !options.yes {
            ensure!(
                io::stdin().is_terminal(),
                "a purge cannot be undone; check it with --dry-run, and confirm it with --yes"
            );
            ensure!(
                confirm(&format!("{}\nThis cannot be undone.", describe(&preview)))?,
                "nothing was purged"
            );
        }
        result = request(false)?;
    }
    present(&result, json, |purged| say!("{}", describe(&purged)))?;
    if !options.dry_run {
        wait(node, Work::Purge)?;
    }
    Ok(())
}

fn describe(purged: &Purged) -> String {
    let verb = if purged.dry_run { "would be" } else { "was" };
    let path = printable(&purged.path);
    let mut text = match (&purged.snapshots[..], purged.in_journal) {
        ([], true) => format!("/{path} {verb} purged from the log of changes."),
        (names, true) => format!(
            "/{path} {verb} purged from {}.\nIt {verb} removed from the log of changes too.",
            snapshots(names)
        ),
        (names, false) => format!("/{path} {verb} purged from {}.", snapshots(names)),
    };
    if !purged.locked.is_empty() {
        text += &format!("\nIt is locked, and stays, in {}.", snapshots(&purged.locked));
    }
    if purged.live {
        text += "\nIt still exists in the live filesystem. Future snapshots contain it, unless it is deleted or excluded.";
    }
    if !purged.other_names.is_empty() {
        text += "\nThe same files have other names, which must be purged separately:";
    }
    for name in &purged.other_names {
        text += &format!("\n  /{}", printable(name));
    }
    if !purged.other_names_complete {
        text += "\nThe search for other names of the same files reached its limit, and may have missed some.";
    }
    text
}

fn snapshots(names: &[String]) -> String {
    printable(&match names {
        [] => "no snapshot".to_string(),
        [only] => format!("1 snapshot ({only})"),
        [first, _, _, _, .., last] => format!("{} snapshots ({first} to {last})", names.len()),
        _ => format!("{} snapshots ({})", names.len(), names.join(", ")),
    })
}

/// Waits until `work` is complete.
fn wait(node: &Node, work: Work) -> anyhow::Result<()> {
    let doing = work.description();
    let mut polls = 0;
    poll(POLL_INTERVAL, || {
        let state = work
            .progress(node)
            .with_context(|| format!("the change was made, but the cluster may still be {doing}"))?;
        if !state.in_progress {
            return Ok(Some(()));
        }
        if work == Work::Purge
            && polls % SILENT_POLLS == SILENT_POLLS - 1
            && let Some(obstacle) = state.obstacle.or_else(|| obstacle_at_leader(node))
        {
            bail!("{obstacle}. These bytes may belong to an earlier purge. The cluster keeps trying");
        }
        // Cron and scripts take any text on standard error for a problem, and a purge can normally take this
        // long.
        if polls == SILENT_POLLS && io::stderr().is_terminal() {
            say_aside!("the cluster is {doing}; it continues if you interrupt this command");
        }
        polls += 1;
        Ok(None)
    })
}

/// Returns why purged data remains, or `None` if the leader is still working or cannot be reached.
fn obstacle_at_leader(node: &Node) -> Option<String> {
    let leader = node.member(Status::fetch(node).ok()?.leader()?).ok()?;
    leader.call(GetPurgeProgress).ok()?.obstacle
}
