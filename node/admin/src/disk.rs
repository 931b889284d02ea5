//! `quorumfs disk`: lists and changes the disks of one node.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytesize::ByteSize;
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::arguments::{Arguments, DiskAction};
use crate::node::Node;
use crate::output::say;
use crate::progress;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const UNPARSABLE: &str = "cannot parse the list of disks";

#[derive(Deserialize)]
struct Disks {
    slot: u16,
    disks: Vec<Disk>,
}

#[derive(Deserialize)]
struct Disk {
    path: PathBuf,
    home: bool,
    state: String,
    problem: Option<String>,
    capacity_bytes: u64,
    available_bytes: u64,
    stored_bytes: u64,
}

pub fn run(arguments: &Arguments, action: Option<&DiskAction>) -> anyhow::Result<()> {
    // After a failover, a request would change another machine's disk of the same name.
    ensure!(
        arguments.node.len() <= 1,
        "disks belong to one node; name only that node with --node HOST:PORT"
    );
    let node = &Node::of(arguments)?;
    let response = match action {
        None | Some(DiskAction::List) => node.get("/disks")?,
        Some(DiskAction::Add { directory, force }) => change(node, "add", directory, *force)?,
        Some(DiskAction::Forget { directory, force }) => change(node, "forget", directory, *force)?,
        Some(DiskAction::Drain { directory, wait }) => {
            let begun = change(node, "drain", directory, false)?;
            if *wait {
                wait_until_drained(node, directory)?
            } else {
                begun
            }
        }
    };
    if arguments.json {
        say!("{response}");
        return Ok(());
    }
    let Disks { slot, disks } = serde_json::from_value(response).context(UNPARSABLE)?;
    say!(
        "{:<5} {:<9} {:>10} {:>10} {:>10}  DIRECTORY",
        "NODE",
        "STATE",
        "SIZE",
        "STORED",
        "FREE"
    );
    for disk in &disks {
        let [size, stored, free] = [disk.capacity_bytes, disk.stored_bytes, disk.available_bytes]
            .map(|bytes| ByteSize(bytes).display().iec().to_string());
        let (state, path) = (&disk.state, disk.path.display());
        let note = if disk.home { " (data directory)" } else { "" };
        say!("{slot:<5} {state:<9} {size:>10} {stored:>10} {free:>10}  {path}{note}");
        if let Some(problem) = &disk.problem {
            say!("      {problem}");
        }
    }
    match action {
        Some(DiskAction::Drain { wait: false, .. }) => {
            say!("When `quorumfs disk list` shows the disk as drained, run `quorumfs disk forget`.");
        }
        Some(DiskAction::Forget { .. }) => {
            say!("The disk can be unmounted. If the node's settings name it, remove it from them.");
        }
        _ => {}
    }
    Ok(())
}

fn change(node: &Node, verb: &str, directory: &Path, force: bool) -> anyhow::Result<Value> {
    let path = std::path::absolute(directory)?;
    let path = path.to_str().context("the path of a disk must be valid UTF-8")?;
    let body = json!({"path": path, "force": force});
    let response = node.send_json(&Method::POST, &format!("/disks/{verb}"), Some(&body))?;
    response.json().context(UNPARSABLE)
}

/// Returns the list of disks once the disk at `directory` is empty.
fn wait_until_drained(node: &Node, directory: &Path) -> anyhow::Result<Value> {
    let path = std::path::absolute(directory)?;
    let mut shown = None;
    loop {
        let response: Value = node.get("/disks")?;
        let disks = Disks::deserialize(&response).context(UNPARSABLE)?.disks;
        let disk = disks.into_iter().find(|disk| disk.path == path);
        let disk = disk.context("the disk was forgotten during its drain")?;
        let (bar, total) =
            shown.get_or_insert_with(|| (progress::of_bytes(Some(disk.stored_bytes)), disk.stored_bytes));
        bar.set_position(total.saturating_sub(disk.stored_bytes));
        match (disk.state.as_str(), disk.problem) {
            (_, Some(problem)) => bail!("the disk is not drained: {problem}"),
            ("drained", None) => return Ok(response),
            ("draining", None) => std::thread::sleep(POLL_INTERVAL),
            _ => bail!("the drain was cancelled"),
        }
    }
}
