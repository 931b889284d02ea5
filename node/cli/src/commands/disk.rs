//! `quorumfs disk`: lists and changes the disks of one node.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Subcommand;
use quorumfs_api::endpoints::{AddDisk, DrainDisk, ForgetDisk, ListDisks};
use quorumfs_api::nodes::{DiskRequest, LocalDisks};
use quorumfs_api_client::{Connection, Node, Reply};
use quorumfs_local::output::Column::{Left, Right};
use quorumfs_local::output::{print, say, size, table};
use quorumfs_local::progress::{self, poll};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub enum DiskAction {
    /// List the node's disks with their state and usage.
    List,
    /// Store file data on another disk; also reopens a failed or replaced disk, and cancels a drain.
    Add {
        /// Directory on the node at which the disk is mounted; the node's user must own it.
        directory: PathBuf,
        /// Accept a directory on the root filesystem.
        #[arg(long)]
        force: bool,
    },
    /// Move a disk's data to the node's other disks, in the background.
    Drain {
        /// Directory of the disk.
        directory: PathBuf,
        /// Show the progress, and return when the disk is empty.
        #[arg(long)]
        wait: bool,
    },
    /// Stop using a drained, failed or missing disk. Its files are left unchanged.
    Forget {
        /// Directory of the disk.
        directory: PathBuf,
        /// Forget a disk that still has data. The node fetches that data again, provided that other nodes
        /// have it.
        #[arg(long)]
        force: bool,
    },
}

pub fn run(connection: &Connection, action: Option<&DiskAction>, json: bool) -> anyhow::Result<()> {
    // After a failover, a request would change another machine's disk of the same name.
    ensure!(
        connection.node.len() <= 1,
        "disks belong to one node; name only that node with --node HOST:PORT"
    );
    let node = &Node::of(connection)?;
    let response = match action {
        None | Some(DiskAction::List) => node.reply(ListDisks)?,
        Some(DiskAction::Add { directory, force }) => node.reply(AddDisk {
            body: &request_for(directory, *force)?,
        })?,
        Some(DiskAction::Forget { directory, force }) => node.reply(ForgetDisk {
            body: &request_for(directory, *force)?,
        })?,
        Some(DiskAction::Drain { directory, wait }) => {
            let begun = node.reply(DrainDisk {
                body: &request_for(directory, false)?,
            })?;
            if *wait {
                wait_until_drained(node, directory)?
            } else {
                begun
            }
        }
    };
    if json {
        say!("{}", response.json);
        return Ok(());
    }
    let LocalDisks { slot, disks } = response.decode()?;
    let mut rows = Vec::new();
    for disk in disks {
        let [capacity, stored, free] =
            [disk.capacity_bytes, disk.stored_bytes, disk.available_bytes].map(size);
        let stored = if disk.state == "opening" {
            "unknown".into()
        } else {
            stored
        };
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

fn request_for(directory: &Path, force: bool) -> anyhow::Result<DiskRequest> {
    let path = std::path::absolute(directory)?;
    let path = path.to_str().context("the path of a disk must be valid UTF-8")?;
    Ok(DiskRequest {
        path: path.into(),
        force,
    })
}

/// Returns the list of disks once the disk at `directory` is empty.
fn wait_until_drained(node: &Node, directory: &Path) -> anyhow::Result<Reply<LocalDisks>> {
    let path = std::path::absolute(directory)?;
    let mut shown = None;
    poll(POLL_INTERVAL, || {
        let response = node.reply(ListDisks)?;
        let disks = response.decode()?.disks;
        let disk = disks.into_iter().find(|disk| Path::new(&disk.path) == path);
        let disk = disk.context("the disk was forgotten during its drain")?;
        let (bar, total) =
            shown.get_or_insert_with(|| (progress::of_bytes(Some(disk.stored_bytes)), disk.stored_bytes));
        bar.set_position(total.saturating_sub(disk.stored_bytes));
        match (disk.state.as_str(), disk.problem) {
            (_, Some(problem)) => bail!("the disk is not drained: {problem}"),
            ("drained", None) => Ok(Some(response)),
            ("draining" | "opening", None) => Ok(None),
            _ => bail!("the drain was cancelled"),
        }
    })
}
