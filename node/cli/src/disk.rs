//! `quorumfs disk`: lists and changes the disks of one node.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use quorumfs_api::nodes::{DiskRequest, LocalDisks};
use serde_json::Value;

use crate::arguments::{Arguments, DiskAction};
use crate::node::{Node, decode};
use crate::output::Column::{Left, Right};
use crate::output::{print, say, table};
use crate::progress;
use crate::progress::poll;
use crate::status::size;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub fn run(arguments: &Arguments, action: Option<&DiskAction>) -> anyhow::Result<()> {
    // After a failover, a request would change another machine's disk of the same name.
    ensure!(
        arguments.node.len() <= 1,
        "disks belong to one node; name only that node with --node HOST:PORT"
    );
    let node = &Node::of(arguments)?;
    let response = match action {
        None | Some(DiskAction::List) => node.json("/disks")?,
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
    let LocalDisks { slot, disks } = decode(&response)?;
    let mut rows = Vec::new();
    for disk in disks {
        let [capacity, stored, free] =
            [disk.capacity_bytes, disk.stored_bytes, disk.available_bytes].map(size);
        let note = if disk.home { " (data directory)" } else { "" };
        rows.push([
            slot.to_string(),
            disk.state,
            capacity,
            stored,
            free,
            disk.path + note,
        ]);
        let errors =
            (disk.errors > 0).then(|| format!("corrupt or unreadable replicas so far: {}", disk.errors));
        let remarks = disk.problem.into_iter().chain(errors);
        rows.extend(remarks.map(|remark| ["", &remark, "", "", "", ""].map(String::from)));
    }
    let columns = [
        Left("NODE", 5),
        Left("STATE", 9),
        Right("SIZE", 10),
        Right("STORED", 10),
        Right("FREE", 10),
        Left("DIRECTORY", 0),
    ];
    print(&table(1, columns, rows));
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
    node.post(
        &format!("/disks/{verb}"),
        &DiskRequest {
            path: path.into(),
            force,
        },
    )
}

/// Returns the list of disks once the disk at `directory` is empty.
fn wait_until_drained(node: &Node, directory: &Path) -> anyhow::Result<Value> {
    let path = std::path::absolute(directory)?;
    let mut shown = None;
    poll(POLL_INTERVAL, || {
        let response = node.json("/disks")?;
        let disks = decode::<LocalDisks>(&response)?.disks;
        let disk = disks.into_iter().find(|disk| Path::new(&disk.path) == path);
        let disk = disk.context("the disk was forgotten during its drain")?;
        let (bar, total) =
            shown.get_or_insert_with(|| (progress::of_bytes(Some(disk.stored_bytes)), disk.stored_bytes));
        bar.set_position(total.saturating_sub(disk.stored_bytes));
        match (disk.state.as_str(), disk.problem) {
            (_, Some(problem)) => bail!("the disk is not drained: {problem}"),
            ("drained", None) => Ok(Some(response)),
            ("draining", None) => Ok(None),
            _ => bail!("the drain was cancelled"),
        }
    })
}
