//! `quorumfs du`: shows the disk usage of a directory and its subdirectories.

pub mod in_mount;

use clap::Args;
use quorumfs_api::endpoints::GetUsage;
use quorumfs_api::files::{DirectoryUsage, UsageReport};
use quorumfs_api_client::{Node, present};
use quorumfs_local::output::Column::{Left, Right};
use quorumfs_local::output::{print, size, table};
use reqwest::header::CACHE_CONTROL;

#[derive(Debug, Args)]
pub struct DuArgs {
    /// Directory to show; defaults to the root of the filesystem. On a client, a path in a mount.
    #[arg(default_value = "")]
    pub directory: String,
    /// Bypass the cache, in which totals for large directories can be up to a minute old.
    #[arg(long)]
    pub fresh: bool,
}

/// Prints the disk usage of `directory` and its subdirectories.
pub fn run(node: &Node, directory: &str, fresh: bool, json: bool) -> anyhow::Result<()> {
    let asked = node.reply_with(
        GetUsage {
            path: directory.as_bytes(),
        },
        |request| {
            if fresh {
                request.header(CACHE_CONTROL, "max-age=0")
            } else {
                request
            }
        },
    );
    present(&asked?, json, print_usage)
}

fn print_usage(report: UsageReport) {
    let row = |usage: &DirectoryUsage, name| [size(usage.bytes), usage.files.to_string(), name];
    let below = report
        .largest
        .iter()
        .rev()
        .map(|below| row(below, format!("{}/", below.name)));
    let rows = below.chain([row(&report.total, "total".into())]);
    print(&table(
        1,
        [Right("SIZE", 10), Right("FILES", 10), Left("DIRECTORY", 0)],
        rows,
    ));
}
