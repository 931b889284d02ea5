//! `quorumfs snapshot exclude`, `include`, `exclusions` and `purge`.

use std::io::{self, IsTerminal as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::arguments::PurgeArgs;
use crate::local_time;
use crate::node::{Node, encoded};
use crate::output::{complain, confirm, printable, say};
use crate::status::Status;

const EXCLUSIONS: &str = "/snapshot-exclusions";
const PURGE: &str = "/snapshot-purge";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The number of polls after which the command explains why it waits.
const SILENT_POLLS: u32 = 20;

#[derive(Deserialize)]
struct Exclusions {
    exclusions: Vec<Exclusion>,
}

#[derive(Deserialize)]
struct Exclusion {
    path: String,
    since: String,
}

/// The response of `POST /snapshot-purge`.
#[derive(Deserialize)]
struct Purged {
    path: String,
    dry_run: bool,
    snapshots: Vec<String>,
    locked: Vec<String>,
    live: bool,
    other_names: Vec<String>,
    other_names_complete: bool,
}

pub fn list(node: &Node, json: bool) -> anyhow::Result<()> {
    let all: Value = node.get(EXCLUSIONS)?;
    if json {
        say!("{all}");
        return Ok(());
    }
    say!("{:<19}  DIRECTORY", "EXCLUDED");
    for Exclusion { path, since } in Exclusions::deserialize(all)?.exclusions {
        say!("{}  /{}", local_time::shown(&since), printable(&path));
    }
    Ok(())
}

pub fn exclude(node: &Node, path: &str, json: bool) -> anyhow::Result<()> {
    node.send(&Method::PUT, &format!("{EXCLUSIONS}/{}", encoded(path)))?;
    wait(node, EXCLUSIONS, "applying the exclusion to existing files")?;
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
    node.send(&Method::DELETE, &format!("{EXCLUSIONS}/{}", encoded(path)))?;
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

/// Returns the outermost excluded directory that is `path` or contains it.
pub fn exclusion_of(node: &Node, path: &str) -> anyhow::Result<Option<String>> {
    let path = Path::new(path.trim_matches('/'));
    let all = node.get::<Exclusions>(EXCLUSIONS)?.exclusions.into_iter();
    Ok(all
        .map(|exclusion| exclusion.path)
        .find(|above| path.starts_with(above)))
}

pub fn purge(node: &Node, options: &PurgeArgs, json: bool) -> anyhow::Result<()> {
    let request = |dry_run: bool| -> anyhow::Result<Value> {
        let body = json!({"dry_run": dry_run, "skip_locked": options.skip_locked});
        let url = format!("{PURGE}/{}", encoded(&options.path));
        Ok(node.send_json(&Method::POST, &url, Some(&body))?.json()?)
    };
    let mut result = request(true)?;
    if !options.dry_run {
        let preview = Purged::deserialize(&result)?;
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
                confirm(&format!("{}\nThis cannot be undone.", preview.describe()))?,
                "nothing was purged"
            );
        }
        result = request(false)?;
    }
    if json {
        say!("{result}");
    } else {
        say!("{}", Purged::deserialize(result)?.describe());
    }
    if !options.dry_run {
        wait(node, PURGE, "freeing the purged data")?;
    }
    Ok(())
}

impl Purged {
    fn describe(&self) -> String {
        let verb = if self.dry_run { "would be" } else { "was" };
        let mut text = format!(
            "/{} {verb} purged from {}.",
            printable(&self.path),
            snapshots(&self.snapshots)
        );
        if !self.locked.is_empty() {
            text += &format!("\nIt is locked, and stays, in {}.", snapshots(&self.locked));
        }
        if self.live {
            text += "\nIt still exists in the live filesystem. Future snapshots contain it, unless it is deleted or excluded.";
        }
        if !self.other_names.is_empty() {
            text += "\nThe same files have other names, which must be purged separately:";
        }
        for name in &self.other_names {
            text += &format!("\n  /{}", printable(name));
        }
        if !self.other_names_complete {
            text +=
                "\nThe search for other names of the same files reached its limit, and may have missed some.";
        }
        text
    }
}

fn snapshots(names: &[String]) -> String {
    match names {
        [] => "no snapshot".to_string(),
        [only] => format!("1 snapshot ({only})"),
        [first, _, _, _, .., last] => format!("{} snapshots ({first} to {last})", names.len()),
        _ => format!("{} snapshots ({})", names.len(), names.join(", ")),
    }
}

/// Waits until the background work that `url` reports is complete.
fn wait(node: &Node, url: &str, work: &str) -> anyhow::Result<()> {
    for polls in 0.. {
        let state: Value = node
            .get(url)
            .with_context(|| format!("the change was made, but the cluster may still be {work}"))?;
        if state["in_progress"] != true {
            break;
        }
        if url == PURGE
            && polls % SILENT_POLLS == SILENT_POLLS - 1
            && let Some(obstacle) = purge_obstacle(node, &state)
        {
            bail!("{obstacle}. These bytes may belong to an earlier purge. The cluster keeps trying");
        }
        // Cron and scripts take any text on standard error for a problem, and a purge can normally take this long.
        if polls == SILENT_POLLS && io::stderr().is_terminal() {
            complain!("the cluster is {work}; it continues if you interrupt this command");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Returns why purged data remains, according to the `state` from `node` or else to the leader. Returns `None` if the leader is still
/// working or cannot be reached.
fn purge_obstacle(node: &Node, state: &Value) -> Option<String> {
    let obstacle = |state: &Value| state["obstacle"].as_str().map(String::from);
    obstacle(state).or_else(|| {
        let state: Value = node.at(Status::fetch(node).ok()?.leader()?).get(PURGE).ok()?;
        obstacle(&state)
    })
}
